package main

import (
	"context"
	"fmt"
	"os"
	"runtime"
	"slices"
	"sync"
	"time"
)

// sessionLimit stops a workload of an application that hangs.
const sessionLimit = 20 * time.Minute

// A session is the run of one workload. As in a Go test, the first failure stops all of it, and its
// cleanups run in any case.
type session struct {
	options
	ctx      context.Context
	fail     context.CancelCauseFunc
	cleanups []func()
	figures  []figure
	// verdicts counts the limits that were met and missed.
	verdicts map[string]int
	// result, if set, is written for -json instead of the figures.
	result object
	// peerDelay is added to each direction between the nodes of the clusters that start.
	peerDelay time.Duration
}

// run calls measure in a new directory, and returns the first failure.
func (s *session) run(ctx context.Context, measure func(*session)) (err error) {
	if s.directory, err = os.MkdirTemp(s.directory, "workload-"); err != nil {
		return err
	}
	defer os.RemoveAll(s.directory)
	s.ctx, s.fail = context.WithCancelCause(ctx)
	var done sync.WaitGroup
	done.Go(func() { measure(s) })
	done.Wait()
	err = context.Cause(s.ctx)
	s.fail(nil)
	for _, cleanup := range slices.Backward(s.cleanups) {
		cleanup()
	}
	return err
}

// part runs measure in a session of its own, whose clusters are removed when it returns.
func (s *session) part(measure func(*session)) error {
	return (&session{options: s.options}).run(s.ctx, measure)
}

// check fails the session and exits the goroutine, unless err is nil.
func (s *session) check(err error) {
	if err != nil {
		s.fail(err)
		runtime.Goexit()
	}
}

// require is like check for a condition.
func (s *session) require(holds bool, format string, arguments ...any) {
	if !holds {
		s.check(fmt.Errorf(format, arguments...))
	}
}

// deadline fails the session unless the timer is stopped in time.
func (s *session) deadline(limit time.Duration, what string) *time.Timer {
	return time.AfterFunc(limit, func() { s.fail(fmt.Errorf("%s did not finish within %v", what, limit)) })
}

// cleanup releases a resource after the workload, when an error no longer affects a figure.
func (s *session) cleanup(release func() error) {
	s.cleanups = append(s.cleanups, func() { _ = release() })
}

// parallel calls f with 0 to count-1, on the given number of goroutines.
func (s *session) parallel(count, goroutines int, f func(i int)) {
	var all sync.WaitGroup
	for first := range goroutines {
		all.Go(func() {
			for i := first; i < count; i += goroutines {
				f(i)
			}
		})
	}
	all.Wait()
	s.check(s.ctx.Err())
}

func (s *session) sleep(d time.Duration) {
	select {
	case <-time.After(d):
	case <-s.ctx.Done():
		s.check(s.ctx.Err())
	}
}

// together runs the functions concurrently.
func (s *session) together(functions ...func()) {
	s.parallel(len(functions), len(functions), func(i int) { functions[i]() })
}
