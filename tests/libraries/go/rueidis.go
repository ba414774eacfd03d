package main

import (
	"errors"
	"log"
	"slices"
	"time"

	"github.com/redis/rueidis"
)

func rueidisModes() map[string]client {
	isRead := func(command rueidis.Completed) bool { return command.IsReadOnly() }
	db1 := rueidis.SentinelOption{MasterSet: "db1"}
	modes := map[string]rueidis.ClientOption{
		"rueidis-single": {InitAddress: nodes[:1], SelectDB: 1},
		// It never gives up a replica that is listed, so it gets the one that is not stopped.
		"rueidis-listed-replicas": {
			InitAddress: nodes[:1], SelectDB: 1, SendToReplicas: isRead,
			Standalone: rueidis.StandaloneOption{ReplicaAddress: roles[:1]},
		},
		"rueidis-sentinel":          {InitAddress: sentinels, SelectDB: 1, Sentinel: db1},
		"rueidis-sentinel-replicas": {InitAddress: sentinels, SelectDB: 1, Sentinel: db1, SendToReplicas: isRead},
		"rueidis-cluster":           {InitAddress: seeds},
		"rueidis-cluster-replicas":  {InitAddress: seeds, SendToReplicas: isRead},
	}
	clients := map[string]client{}
	for name, options := range modes {
		// The library may reorder the list.
		options.Password, options.InitAddress = token, slices.Clone(options.InitAddress)
		rdb, err := rueidis.NewClient(options)
		if err != nil {
			log.Fatal(name, ": ", err)
		}
		clients[name] = ofRueidis(rdb)
	}
	return clients
}

func ofRueidis(rdb rueidis.Client) client {
	increment := func(key string) (int64, error) { return rdb.Do(ctx, rdb.B().Incr().Key(key).Build()).AsInt64() }
	cached := func(key string) (int64, error) {
		return rdb.DoCache(ctx, rdb.B().Get().Key(key).Cache(), time.Hour).AsInt64()
	}
	return client{
		increment: increment,
		read:      func(key string) (int64, error) { return rdb.Do(ctx, rdb.B().Get().Key(key).Build()).AsInt64() },
		// Its local cache shows each of two writes.
		check: func(key string) error {
			for range 2 {
				written, err := increment(key + ":cached")
				read, deadline := int64(0), time.Now().Add(10*time.Second)
				for err == nil && read < written {
					time.Sleep(pause)
					if read, err = cached(key + ":cached"); time.Now().After(deadline) {
						err = errors.New("the local cache stays stale")
					}
				}
				if err != nil {
					return err
				}
			}
			return nil
		},
	}
}
