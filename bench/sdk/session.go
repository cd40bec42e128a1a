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

// sessionLimit stops a workload that hangs.
const sessionLimit = 20 * time.Minute

// A session is the run of one workload. As in a Go test, the first failure stops all of it, and its
// cleanups run in any case.
type session struct {
	options
	ctx      context.Context
	fail     context.CancelCauseFunc
	cleanups []func()
	figures  []figure
}

// runSession returns the figures that the workload has reported, also if it then failed.
func runSession(ctx context.Context, o options, w workload) (_ []figure, err error) {
	if o.directory, err = os.MkdirTemp(o.directory, "sdk-"); err != nil {
		return nil, err
	}
	defer os.RemoveAll(o.directory)
	s := &session{options: o}
	s.ctx, s.fail = context.WithCancelCause(ctx)
	defer s.deadline(sessionLimit, "the workload").Stop()
	var done sync.WaitGroup
	done.Go(func() { w.measure(s) })
	done.Wait()
	err = context.Cause(s.ctx)
	s.fail(nil)
	for _, cleanup := range slices.Backward(s.cleanups) {
		cleanup()
	}
	return s.figures, err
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
