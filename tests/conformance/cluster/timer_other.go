//go:build !linux

package cluster

import "time"

// A Timer lets one goroutine sleep. It is precise only on Linux, where the benchmarks run.
type Timer struct{}

// NewTimer returns a timer that must be closed.
func NewTimer() (*Timer, error) { return &Timer{}, nil }

// SleepUntil returns at the time due, or at once if that has passed.
func (*Timer) SleepUntil(due time.Time) error {
	time.Sleep(time.Until(due))
	return nil
}

// Close frees the timer.
func (*Timer) Close() {}
