package main

import (
	"slices"
	"time"
)

// stepLimit is the time that a step of a workload may take beyond its planned duration.
const stepLimit = 2 * time.Minute

// A contender takes one sample of about the given duration.
type contender func(time.Duration) sample

// A sample is the work and the cost of one contender in one round.
type sample struct {
	usage
	operations int
	// latencies are sorted.
	latencies []time.Duration
}

// samples has one sample for each round.
type samples []sample

// alternate runs the contenders in rounds whose order rotates, after a shorter round that warms up.
func (s *session) alternate(contenders ...contender) []samples {
	for _, c := range contenders {
		s.take(c, s.duration/2)
	}
	return s.rotate(s.duration, contenders...)
}

func (s *session) take(c contender, d time.Duration) sample {
	defer s.deadline(d+stepLimit, "a round").Stop()
	return c(d)
}

// rotate runs each contender for d in each round. Each round begins with the next contender.
func (s *session) rotate(d time.Duration, contenders ...contender) []samples {
	all := make([]samples, len(contenders))
	for round := range s.rounds {
		for turn := range contenders {
			i := (round + turn) % len(contenders)
			all[i] = append(all[i], s.take(contenders[i], d))
		}
	}
	return all
}

// A request is sent by one of several closed loops, and returns the number of its operations.
type request func(loop int) int

// loops returns a contender that keeps count requests in flight.
func (c *cluster) loops(count int, send request) contender {
	return func(d time.Duration) sample {
		end := time.Now().Add(d)
		return c.loopWhile(count, send, func() bool { return time.Now().Before(end) })
	}
}

func (c *cluster) loopWhile(count int, send request, continues func() bool) sample {
	parts := make([]sample, count)
	before := c.read()
	c.parallel(count, count, func(loop int) {
		for part := &parts[loop]; part.operations == 0 || continues(); {
			begun := time.Now()
			part.operations += send(loop)
			part.latencies = append(part.latencies, time.Since(begun))
		}
	})
	sum := sample{usage: c.read().since(before)}
	for _, part := range parts {
		sum.operations += part.operations
		sum.latencies = append(sum.latencies, part.latencies...)
	}
	slices.Sort(sum.latencies)
	return sum
}

func (all samples) each(value func(sample) float64) (values series) {
	for _, one := range all {
		values = append(values, value(one))
	}
	return values
}

// cpu returns the CPU time of all nodes per operation, in microseconds.
func (all samples) cpu() series {
	return all.each(func(s sample) float64 { return s.total() * 1e6 / float64(s.operations) })
}

// rate returns the operations per second.
func (all samples) rate() series {
	return all.each(func(s sample) float64 { return float64(s.operations) / s.elapsed })
}

// latency returns a percentile below 100, in microseconds.
func (all samples) latency(percentile int) series {
	return all.each(func(s sample) float64 { return s.percentile(percentile).Seconds() * 1e6 })
}

func (s sample) percentile(percent int) time.Duration {
	return s.latencies[len(s.latencies)*percent/100]
}
