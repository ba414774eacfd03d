// The Go program of test_libraries.py, which describes its input and output.
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"log"
	"maps"
	"os"
	"slices"
	"strings"
	"time"
)

const stepTime = 90 * time.Second

// Each list has HOST:PORT of all nodes, and begins with one that is never stopped.
var (
	token     = os.Getenv("TOKEN")
	nodes     = strings.Split(os.Getenv("REDIS"), ",")
	roles     = strings.Split(os.Getenv("REDIS_ROLE"), ",")
	seeds     = strings.Split(os.Getenv("REDIS_CLUSTER"), ",")
	sentinels = strings.Split(os.Getenv("SENTINEL"), ",")
	ctx       = context.Background()
)

// A client is one mode of a library. Its functions get the key of its counter.
type client struct {
	increment func(key string) (int64, error)
	// It reads from a replica if the mode has any.
	read func(key string) (int64, error)
	// It tries something else that the library offers.
	check func(key string) error
}

func main() {
	counters := map[string]*counter{}
	for _, modes := range []map[string]client{goRedisModes(), rueidisModes(), asynqModes()} {
		for name, client := range modes {
			counters[name] = startCounter(name, client)
		}
	}
	fmt.Println("ready")
	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		log.Print("step: ", input.Text())
		awaited := maps.Clone(counters)
		if names := strings.Fields(input.Text()); len(names) > 0 {
			maps.DeleteFunc(awaited, func(name string, _ *counter) bool { return !slices.Contains(names, name) })
		}
		for _, counter := range awaited {
			counter.challenge()
		}
		deadline, reports := time.Now().Add(stepTime), map[string]map[string]string{}
		for name, counter := range awaited {
			reports[name] = counter.await(deadline)
		}
		if err := json.NewEncoder(os.Stdout).Encode(reports); err != nil {
			log.Fatal(err)
		}
	}
}
