// Package rig has what the tests of migrations and of Kubernetes share: checks, servers, the
// holdfast command, and TCP forwarders that stand for addresses and networks.
//
// Everything listens on loopback, and only processes that a test has started get signals.
package rig

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"
)

const (
	// caseTime bounds a whole case.
	caseTime = 10 * time.Minute
	// Patience bounds the wait for anything that must happen. It is no target for speed.
	Patience = 90 * time.Second
	// pollInterval is the time between two tests of a condition.
	pollInterval = 20 * time.Millisecond
)

// Outcome is the result of a case.
type Outcome struct {
	// Checks counts the comparisons that were made.
	Checks int
	// Failures describes those that failed, and the error that ended the case, if any.
	Failures []string
	// Notes are measurements. They never fail a case.
	Notes []string
}

// T is a running case. Only the goroutine that runs the case may call its methods.
type T struct {
	// Ctx ends with the case.
	Ctx context.Context
	// Directory is for the files of the case, and is deleted afterward.
	Directory string
	outcome   Outcome
	cleanups  []func() error
}

// abort is the panic that ends a case early.
type abort struct{}

// Run runs a case in a directory of its own, and stops everything that the case has started.
func Run(directory string, body func(*T)) (outcome Outcome) {
	ctx, cancel := context.WithTimeout(context.Background(), caseTime)
	t := &T{Ctx: ctx}
	defer func() {
		cause := recover()
		cancel()
		for _, cleanup := range slices.Backward(t.cleanups) {
			if err := cleanup(); err != nil {
				t.fail("cleaning up: %v", err)
			}
		}
		if _, isAbort := cause.(abort); cause != nil && !isAbort {
			panic(cause)
		}
		outcome = t.outcome
	}()
	var err error
	t.Directory, err = filepath.Abs(directory)
	t.Must("create "+directory, errors.Join(err, os.MkdirAll(directory, 0o755)))
	t.Cleanup(func() error { return os.RemoveAll(t.Directory) })
	body(t)
	return
}

// Cleanup registers a function to call after the case, before those registered earlier.
func (t *T) Cleanup(cleanup func() error) { t.cleanups = append(t.cleanups, cleanup) }

// Path returns the path of a file of the case.
func (t *T) Path(name string) string { return filepath.Join(t.Directory, name) }

// Fatalf fails the case and ends it.
func (t *T) Fatalf(format string, arguments ...any) {
	t.fail(format, arguments...)
	panic(abort{})
}

// Must ends the case if the step has failed.
func (t *T) Must(step string, err error) {
	if err != nil {
		t.Fatalf("%s: %v", step, err)
	}
}

// Check records a failure unless the condition holds. The case continues.
func (t *T) Check(holds bool, format string, arguments ...any) {
	t.outcome.Checks++
	if !holds {
		t.fail(format, arguments...)
	}
}

// Equal compares two lists, and reports the first difference.
func (t *T) Equal(what string, want, got []string) {
	item := func(list []string, i int) string {
		if i < len(list) {
			return list[i]
		}
		return "nothing"
	}
	for i := range max(len(want), len(got), 1) {
		t.outcome.Checks++
		if item(want, i) != item(got, i) {
			t.fail("%s: item %d of %d: want %s, got %s",
				what, i+1, len(want), item(want, i), item(got, i))
			return
		}
	}
}

// Await ends the case unless attempt succeeds within Patience.
func (t *T) Await(what string, attempt func() error) {
	err := attempt()
	for begun := time.Now(); err != nil && time.Since(begun) < Patience; err = attempt() {
		time.Sleep(pollInterval)
	}
	t.Must("wait until "+what, err)
	t.outcome.Checks++
}

// Until is Await for a condition without an error.
func (t *T) Until(what string, holds func() bool) {
	t.Await(what, func() error {
		if holds() {
			return nil
		}
		return fmt.Errorf("it did not happen within %v", Patience)
	})
}

// Notef records a measurement.
func (t *T) Notef(format string, arguments ...any) {
	t.outcome.Notes = append(t.outcome.Notes, fmt.Sprintf(format, arguments...))
}

func (t *T) fail(format string, arguments ...any) {
	t.outcome.Failures = append(t.outcome.Failures, fmt.Sprintf(format, arguments...))
}
