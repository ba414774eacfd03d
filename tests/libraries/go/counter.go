package main

import (
	"errors"
	"fmt"
	"log"
	"sync"
	"time"
)

const (
	pause = 300 * time.Millisecond
	// The shortest timeout of a client. After each, it may rightly send an increment again.
	timeout = time.Second
	// Increments that show that a client works.
	rounds = 3
)

// errDoubled is the result of a check that has passed, apart from the effect of a command that was sent twice.
var errDoubled = errors.New("a command has run twice")

// A counter counts with one client for as long as the program runs, and notes what goes wrong.
type counter struct {
	name   string
	client client
	count  int64
	// Increments that have failed or timed out, and that may still count.
	doubts int64

	// It guards the fields below.
	mutex sync.Mutex
	// The increments that are still to succeed before the client's check; below 0 once that has passed.
	owed      int
	lastError string
	report    map[string]string
}

func startCounter(name string, client client) *counter {
	c := &counter{name: name, client: client, owed: -1, lastError: "no reply", report: map[string]string{}}
	go func() {
		for {
			time.Sleep(pause)
			if err := c.round(); err != nil {
				c.note("error", err.Error())
			}
		}
	}()
	return c
}

// challenge asks for proof that the client works.
func (c *counter) challenge() {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	c.owed = rounds
}

// await waits for the proof, and returns what went wrong since the last call.
func (c *counter) await(deadline time.Time) map[string]string {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	for c.owed >= 0 && time.Now().Before(deadline) {
		c.mutex.Unlock()
		time.Sleep(pause)
		c.mutex.Lock()
	}
	report := c.report
	if c.owed >= 0 {
		report["stuck"] = c.lastError
	}
	c.report = map[string]string{}
	return report
}

func (c *counter) round() error {
	start := time.Now()
	next, err := c.client.increment(c.name)
	c.doubts += 1 + int64(time.Since(start)/timeout)
	if err != nil {
		return err
	}
	if change := fmt.Sprintf("from %d to %d", c.count, next); next <= c.count {
		c.note("lost", change)
	} else if next > c.count+c.doubts {
		c.note("doubled", change)
	}
	c.count, c.doubts = next, max(0, c.doubts-(next-c.count))
	read, err := c.client.read(c.name)
	if err != nil {
		return err
	}
	if read < c.count {
		c.note("stale", fmt.Sprintf("%d after %d", read, c.count))
	}
	if c.settle(false) {
		if err := c.client.check(c.name); errors.Is(err, errDoubled) {
			c.note("doubled", err.Error())
		} else if err != nil {
			return err
		}
		c.settle(true)
	}
	return nil
}

// settle counts a success, and returns whether the check is due.
func (c *counter) settle(isCheck bool) bool {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	if isCheck && c.owed == 0 || !isCheck && c.owed > 0 {
		c.owed--
	}
	return c.owed == 0
}

func (c *counter) note(kind, text string) {
	log.Printf("%s: %s: %s", c.name, kind, text)
	c.mutex.Lock()
	defer c.mutex.Unlock()
	if kind == "error" {
		c.lastError = text
	}
	if _, isKnown := c.report[kind]; !isKnown {
		c.report[kind] = text
	}
}
