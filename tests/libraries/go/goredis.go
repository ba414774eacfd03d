package main

import (
	"fmt"
	"slices"
	"time"

	"github.com/redis/go-redis/v9"
)

func goRedisModes() map[string]client {
	// These two are the examples of docs/discovery.md.
	sentinel := redis.NewFailoverClient(&redis.FailoverOptions{
		MasterName:       "db1",
		DB:               1,
		SentinelAddrs:    sentinels,
		SentinelPassword: token,
		Password:         token,
		ReadTimeout:      time.Second,
	})
	cluster := redis.NewClusterClient(&redis.ClusterOptions{
		Addrs:                      seeds,
		Password:                   token,
		ReadTimeout:                time.Second,
		ClusterStateReloadInterval: 3 * time.Second,
	})

	// It routes by the tips of COMMAND.
	dynamic := redis.NewClusterClient(&redis.ClusterOptions{Addrs: seeds, Password: token, ReadOnly: true})
	dynamic.SetCommandInfoResolver(dynamic.NewDynamicResolver())
	failover := func(name string, database int) *redis.FailoverOptions {
		return &redis.FailoverOptions{MasterName: name, DB: database, SentinelAddrs: sentinels, Password: token}
	}
	replicaOnly, routed := failover("db1", 1), failover("db1", 1)
	replicaOnly.ReplicaOnly, routed.RouteRandomly = true, true
	// As with Redis, it counts at the master. A planned move holds no write that is sent to a replica.
	viaReplica := ofGoRedis(redis.NewFailoverClient(replicaOnly), true)
	viaReplica.increment = ofGoRedis(redis.NewFailoverClient(failover("db1", 1)), true).increment
	return map[string]client{
		"go-redis-single":          ofGoRedis(redis.NewClient(&redis.Options{Addr: nodes[0], Password: token, DB: 1}), true),
		"go-redis-sentinel":        ofGoRedis(sentinel, true),
		"go-redis-mymaster":        ofGoRedis(redis.NewFailoverClient(failover("mymaster", 0)), true),
		"go-redis-replica-only":    viaReplica,
		"go-redis-sentinel-routed": ofGoRedis(redis.NewFailoverClusterClient(routed), true),
		"go-redis-cluster":         ofGoRedis(cluster, false),
		"go-redis-cluster-dynamic": ofGoRedis(dynamic, true),
	}
}

// listsAll says whether the client's KEYS covers the whole database.
func ofGoRedis(rdb redis.UniversalClient, listsAll bool) client {
	return client{
		increment: func(key string) (int64, error) { return rdb.Incr(ctx, key).Result() },
		read:      func(key string) (int64, error) { return rdb.Get(ctx, key).Int64() },
		check: func(key string) error {
			// These keys are in different shards.
			keys := []string{key + ":{a}", key + ":{b}", key + ":{c}"}
			_, err := rdb.Pipelined(ctx, func(pipe redis.Pipeliner) error {
				for _, key := range keys {
					pipe.Set(ctx, key, "", 0)
				}
				return nil
			})
			if err != nil || !listsAll {
				return err
			}
			listed, err := rdb.Keys(ctx, key+":*").Result()
			if slices.Sort(listed); err == nil && !slices.Equal(listed, keys) {
				return fmt.Errorf("KEYS lists %v", listed)
			}
			return err
		},
	}
}
