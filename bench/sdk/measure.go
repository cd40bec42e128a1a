package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

const (
	keyCount = 100_000
	// putTimeout is the deadline of each put, as an application would set one.
	putTimeout = 10 * time.Second
	// tick is the unit of CPU time in /proc.
	tick = 10 * time.Millisecond
)

// A sample has the puts per second of one round, and the CPU time per put in microseconds.
type sample struct{ rate, client, servers float64 }

func measure(ctx context.Context, o options, nodes *cluster, c *contender) (sample, error) {
	self := []string{"self"}
	clientBefore, err1 := cpuTime(self)
	serversBefore, err2 := cpuTime(nodes.pids)
	begun := time.Now()
	puts, err := load(ctx, o, c)
	elapsed := time.Since(begun)
	client, err3 := cpuTime(self)
	servers, err4 := cpuTime(nodes.pids)
	perPut := func(d time.Duration) float64 { return float64(d.Microseconds()) / puts }
	s := sample{puts / elapsed.Seconds(), perPut(client - clientBefore), perPut(servers - serversBefore)}
	return s, errors.Join(err, err1, err2, err3, err4)
}

// load writes random keys for one round, and returns the number of puts.
func load(ctx context.Context, o options, c *contender) (float64, error) {
	ctx, fail := context.WithCancelCause(ctx)
	defer fail(nil)
	var puts atomic.Int64
	var writers sync.WaitGroup
	end := time.Now().Add(o.duration)
	for range o.writers {
		writers.Go(func() {
			for time.Now().Before(end) {
				ctx, cancel := context.WithTimeout(ctx, putTimeout)
				err := c.put(ctx, "bench/"+strconv.Itoa(rand.N(keyCount)))
				cancel()
				if err != nil {
					fail(err)
					return
				}
				puts.Add(1)
			}
		})
	}
	writers.Wait()
	return float64(puts.Load()), context.Cause(ctx)
}

// cpuTime sums the user and system time of processes.
func cpuTime(pids []string) (total time.Duration, _ error) {
	for _, pid := range pids {
		stat, err := os.ReadFile("/proc/" + pid + "/stat")
		if err != nil {
			return 0, err
		}
		// The name of the command, in parentheses, may contain spaces.
		fields := strings.Fields(string(stat[strings.LastIndexByte(string(stat), ')')+1:]))
		var user, system time.Duration
		if _, err := fmt.Sscan(fields[11]+" "+fields[12], &user, &system); err != nil {
			return 0, err
		}
		total += (user + system) * tick
	}
	return total, nil
}
