package rig

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

// progressWrites is how many acknowledged writes show that a store accepts them.
const progressWrites = 20

// Write stores something under a new number, and returns its name and its revision.
type Write func(ctx context.Context, number int64) (name string, revision int64, err error)

// Load is a set of writers. They remember what was acknowledged, and continue after errors.
type Load struct {
	t       *T
	stopped atomic.Bool
	writers sync.WaitGroup
	begun   time.Time
	// mutex guards the rest, which all writers update.
	mutex        sync.Mutex
	acknowledged map[string]int64
	last         time.Time
	gapMax       time.Duration
	lastError    error
}

// Load starts writers that together attempt up to perSecond writes per second.
func (t *T) Load(writers, perSecond int, write Write) *Load {
	l := &Load{t: t, acknowledged: map[string]int64{}, begun: time.Now(), last: time.Now()}
	ticker := time.NewTicker(time.Second / time.Duration(perSecond))
	var numbers atomic.Int64
	for range writers {
		l.writers.Go(func() {
			for <-ticker.C; !l.stopped.Load(); <-ticker.C {
				ctx, cancel := Attempt(t.Ctx)
				l.record(write(ctx, numbers.Add(1)))
				cancel()
			}
		})
	}
	t.Cleanup(func() error {
		l.Stop()
		ticker.Stop()
		return nil
	})
	return l
}

func (l *Load) record(name string, revision int64, err error) {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	if err != nil {
		l.lastError = err
		return
	}
	l.acknowledged[name] = revision
	l.gapMax, l.last = max(l.gapMax, time.Since(l.last)), time.Now()
}

// AwaitProgress ends the case unless further writes are acknowledged.
func (l *Load) AwaitProgress(when string) {
	goal := -1
	l.t.Await("writes succeed "+when, func() error {
		l.mutex.Lock()
		defer l.mutex.Unlock()
		if goal < 0 {
			goal = len(l.acknowledged) + progressWrites
		}
		if len(l.acknowledged) >= goal {
			return nil
		}
		return fmt.Errorf("the last error was: %v", l.lastError)
	})
}

// Rate returns the acknowledged writes per second so far.
func (l *Load) Rate() float64 {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	return float64(len(l.acknowledged)) / time.Since(l.begun).Seconds()
}

// LongestGap returns the longest time between two acknowledgments since the previous call.
func (l *Load) LongestGap() time.Duration {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	gap := l.gapMax
	l.gapMax = 0
	return gap
}

// Stop stops the writers, and returns the revision of every acknowledged write by its name.
func (l *Load) Stop() map[string]int64 {
	l.stopped.Store(true)
	l.writers.Wait()
	return maps.Clone(l.acknowledged)
}

// Kept checks that everything that was acknowledged is stored, under the same revision.
func (t *T) Kept(acknowledged, stored map[string]int64) {
	var want, got []string
	for _, name := range slices.Sorted(maps.Keys(acknowledged)) {
		want = append(want, fmt.Sprintf("%s at revision %d", name, acknowledged[name]))
		got = append(got, fmt.Sprintf("%s at revision %d", name, stored[name]))
	}
	t.Equal("acknowledged writes", want, got)
}
