// Counts with go-redis, as counter.php does with its clients.
package main

import (
	"bufio"
	"encoding/json"
	"fmt"
	"log"
	"os"
	"time"

	"gopkg.in/redis.v5"
)

func addresses(ports []int) (all []string) {
	for _, port := range ports {
		all = append(all, fmt.Sprintf("127.0.0.1:%d", port))
	}
	return all
}

func main() {
	var settings struct {
		Sentinel []int
		Password string
	}
	if err := json.Unmarshal([]byte(os.Args[1]), &settings); err != nil {
		log.Fatal(err)
	}
	failover := func(name string, database int) *redis.Client {
		return redis.NewFailoverClient(&redis.FailoverOptions{
			MasterName: name, SentinelAddrs: addresses(settings.Sentinel), Password: settings.Password, DB: database,
		})
	}
	clients := map[string]interface{ Incr(string) *redis.IntCmd }{
		"go-db1":      failover("db1", 1),
		"go-mymaster": failover("mymaster", 0),
	}
	counts := map[string]int64{}
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); fmt.Println(lines.Text()) {
		for name, client := range clients {
			for n := 0; n < 24; {
				key := fmt.Sprintf("%s:%d", name, n)
				count, err := client.Incr(key).Result()
				if err != nil {
					log.Print(name, ": ", err)
					time.Sleep(50 * time.Millisecond)
					continue
				}
				if count <= counts[key] {
					log.Fatalf("%s fell to %d", key, count)
				}
				counts[key] = count
				n++
			}
		}
	}
}
