package main

import (
	"context"
	"fmt"
	"log"
	"strconv"
	"sync"
	"time"

	"github.com/hibiken/asynq"
)

func asynqModes() map[string]client {
	modes := map[string]asynq.RedisConnOpt{
		"asynq-single":   asynq.RedisClientOpt{Addr: nodes[0], Password: token, DB: 1},
		"asynq-sentinel": asynq.RedisFailoverClientOpt{MasterName: "db1", SentinelAddrs: sentinels, Password: token, DB: 1},
		"asynq-cluster":  asynq.RedisClusterClientOpt{Addrs: seeds, Password: token},
	}
	clients := map[string]client{}
	for name, options := range modes {
		clients[name] = ofAsynq(name, options)
	}
	return clients
}

// Its counter is the number of its last task. The check is that a worker has run every task that was accepted.
//
// A task whose worker missed the reply to its dequeue is *stranded*: it stays active until its lease is recovered, a
// minute or two later. That is reported as a write that was doubled.
func ofAsynq(queue string, options asynq.RedisConnOpt) client {
	var (
		producer, inspector = asynq.NewClient(options), asynq.NewInspector(options)
		last                int64
		// By number, the ids of the tasks that were accepted and not seen to run.
		open = map[int64]string{}
		done sync.Map
	)
	config := asynq.Config{Queues: map[string]int{queue: 1}, Concurrency: 2, TaskCheckInterval: pause}
	err := asynq.NewServer(options, config).Start(asynq.HandlerFunc(func(_ context.Context, task *asynq.Task) error {
		done.Store(string(task.Payload()), true)
		return nil
	}))
	if err != nil {
		log.Fatal(queue, ": ", err)
	}
	hasRun := func(number int64) bool {
		_, isDone := done.Load(strconv.FormatInt(number, 10))
		return isDone
	}
	return client{
		increment: func(string) (int64, error) {
			last++
			task, err := producer.Enqueue(asynq.NewTask("count", strconv.AppendInt(nil, last, 10)), asynq.Queue(queue))
			if err == nil {
				open[last] = task.ID
			}
			return last, err
		},
		read: func(string) (int64, error) { return last, nil },
		check: func(string) error {
			for deadline := time.Now().Add(10 * time.Second); !hasRun(last); time.Sleep(pause) {
				if time.Now().After(deadline) {
					return fmt.Errorf("task %d is not run", last)
				}
			}
			// The other worker may be about to run an earlier one.
			time.Sleep(2 * pause)
			var stranded error
			for number, id := range open {
				if !hasRun(number) {
					task, err := inspector.GetTaskInfo(queue, id)
					if err != nil {
						return fmt.Errorf("task %d: %w", number, err)
					}
					if task.State != asynq.TaskStateActive {
						return fmt.Errorf("task %d is %v", number, task.State)
					}
					stranded = fmt.Errorf("%w: task %d is stranded", errDoubled, number)
				}
				delete(open, number)
			}
			return stranded
		},
	}
}
