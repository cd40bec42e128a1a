package main

import (
	"math"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	launcher "holdfast/conformance/cluster"
)

const (
	p99Max = 10 * time.Millisecond
	// The search for the highest rate begins at rateMin per second, and stops within rateStep of it.
	rateMin, rateMax, rateStep = 100, 1 << 20, 1.1
	arrivalKeys                = 4000
)

// arrivals returns a contender whose requests begin at random times, and never wait for each other.
// A latency counts from the planned time, so it includes a delay of the client.
func (c *cluster) arrivals(perSecond float64, send request) contender {
	return func(d time.Duration) sample {
		var result sample
		var mutex sync.Mutex
		timer, err := launcher.NewTimer()
		c.check(err)
		defer timer.Close()
		plan := []time.Duration{0}
		for at := time.Duration(0); at < d; {
			at += time.Duration(rand.ExpFloat64() / perSecond * float64(time.Second))
			plan = append(plan, at)
		}
		before, begun := c.read(), time.Now()
		var requests sync.WaitGroup
		for _, at := range plan {
			due := begun.Add(at)
			c.check(timer.SleepUntil(due))
			requests.Go(func() {
				operations := send(0)
				latency := time.Since(due)
				mutex.Lock()
				defer mutex.Unlock()
				result.operations += operations
				result.latencies = append(result.latencies, latency)
			})
		}
		requests.Wait()
		c.check(c.ctx.Err())
		result.usage = c.read().since(before)
		slices.Sort(result.latencies)
		return result
	}
}

// findRates searches for the highest rate of puts and of gets at which p99 stays under p99Max.
func findRates(s *session) {
	clusters := s.startBoth(3)
	var puts, gets []request
	for _, c := range clusters {
		client := s.etcdClient(c.endpoints...)
		s.etcdFill(client, arrivalKeys)
		puts, gets = append(puts, s.etcdPut(client, arrivalKeys)), append(gets, s.etcdGet(client, arrivalKeys))
	}
	report := func(name string, requests []request) {
		rates := make([]series, len(clusters))
		for range s.rounds {
			for i, c := range clusters {
				rates[i] = append(rates[i], c.highestRate(requests[i]))
			}
		}
		s.compare(name+" at a p99 of 10 ms", "/s", rates[0], "etcd", rates[1], limit{})
	}
	report("Puts", puts)
	report("Gets", gets)
}

// highestRate doubles the rate until it misses the limit twice in a row, and then bisects.
func (c *cluster) highestRate(send request) float64 {
	meets := func(rate float64) bool {
		return c.take(c.arrivals(rate, send), c.duration).percentile(99) < p99Max
	}
	low, high := float64(rateMin), math.Inf(1)
	c.require(meets(low) || meets(low), "p99 exceeds %v even at %d requests per second", p99Max, rateMin)
	for high/low > rateStep && low < rateMax {
		if rate := min(2*low, math.Sqrt(low*high)); meets(rate) || meets(rate) {
			low = rate
		} else {
			high = rate
		}
	}
	return low
}
