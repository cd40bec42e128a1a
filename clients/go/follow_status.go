package holdfast

import (
	"sync"
	"time"
)

// A FollowStatus says whether the latest state of [Client.FollowWithStatus] can be relied on.
type FollowStatus struct {
	// Outdated reports that a change was seen and not yet returned, or that the watch or the reads are
	// failing. It is also set before the first state and after the loop. A node that stops responding is
	// noticed after about 5 s, and a range that stops delivering events by the confirmation every 10 s.
	Outdated bool
	// Since is when the state became outdated, or the zero time. On a busy prefix, it is always recent.
	Since time.Time
	// Err is the latest failure since then, or nil.
	Err error

	_ struct{}
}

// A statusTracker maintains a [FollowStatus]. The loop, its watch and the program use it concurrently.
type statusTracker struct {
	mutex sync.Mutex
	since time.Time
	// nextSince is when the state that is being prepared became outdated, or the zero time.
	nextSince time.Time
	err       error
}

func (t *statusTracker) status() FollowStatus {
	t.mutex.Lock()
	defer t.mutex.Unlock()
	return FollowStatus{Outdated: !t.since.IsZero(), Since: t.since, Err: t.err}
}

// outdate records a failure, or with nil a change.
func (t *statusTracker) outdate(err error) {
	t.mutex.Lock()
	defer t.mutex.Unlock()
	now := time.Now()
	if t.since.IsZero() {
		t.since = now
	}
	if t.nextSince.IsZero() {
		t.nextSince = now
	}
	if err != nil {
		t.err = err
	}
}

// catchUp records that the state that is being prepared covers everything that was seen so far.
func (t *statusTracker) catchUp() {
	t.mutex.Lock()
	defer t.mutex.Unlock()
	t.nextSince = time.Time{}
}

// publish records that the prepared state is now the latest.
func (t *statusTracker) publish() {
	t.mutex.Lock()
	defer t.mutex.Unlock()
	if t.since = t.nextSince; t.since.IsZero() {
		t.err = nil
	}
}
