package holdfast

import (
	"context"
	"time"

	"google.golang.org/grpc/connectivity"
)

const (
	// A connection is not replaced before it has a minimum age, which grows while connections keep
	// failing, and starts over after one has lasted for stableAge.
	firstRedialAge = 500 * time.Millisecond
	maxRedialAge   = 2 * time.Second
	stableAge      = 10 * time.Second
)

// A candidate replaces a live connection only once it is ready, because an expired certificate, a DNS
// outage or a full load balancer blocks only new connections.
type candidate struct {
	*connection
	// trial ends when it has been adopted or given up.
	trial context.Context
	end   context.CancelFunc
}

// redial dials again after the failure of a request that was sent at sentAt, unless it is too early for
// that. It reports whether it did.
func (e *endpoint) redial(sentAt time.Time) bool {
	e.mutex.Lock()
	defer e.mutex.Unlock()
	age, limit, state := time.Since(e.dialedAt), maxRedialAge, e.main.Load().GetState()
	if e.isClosed || age < e.redialAge || e.swappedAt.After(sentAt) {
		return false
	}
	if state == connectivity.Connecting || e.candidate != nil {
		// A slow handshake must be able to finish eventually.
		limit = connectTimeout
	}
	if e.redialAge = min(e.redialAge*3/2, limit); age >= stableAge {
		e.redialAge = firstRedialAge
	}
	e.replace(state != connectivity.Ready)
	return true
}

// replace dials a successor for main, which gets the new requests at once if main is dead. The mutex must
// be held.
func (e *endpoint) replace(isDead bool) {
	fresh, err := e.connect()
	if err != nil {
		return
	}
	if e.candidate != nil {
		e.candidate.end()
	}
	if e.candidate, e.dialedAt = nil, time.Now(); isDead {
		e.adopt(fresh)
		return
	}
	// Until it is adopted, its trial is its only user.
	fresh.users, fresh.isRetired = 1, true
	e.candidate = &candidate{connection: fresh}
	e.candidate.trial, e.candidate.end = context.WithTimeout(context.Background(), connectTimeout)
	go e.try(e.candidate)
}

// try adopts a candidate that becomes ready, and closes any other.
func (e *endpoint) try(c *candidate) {
	defer c.end()
	defer e.release(c.connection, false)
	state := c.GetState()
	for (state == connectivity.Idle || state == connectivity.Connecting) && c.WaitForStateChange(c.trial, state) {
		state = c.GetState()
	}
	e.mutex.Lock()
	defer e.mutex.Unlock()
	if e.candidate != c || e.isClosed {
		return
	}
	if e.candidate = nil; state == connectivity.Ready {
		e.adopt(c.connection)
	} else {
		go e.config.logger.Warn("holdfast: cannot connect again, so the old connection stays", "endpoint", e.address)
	}
}

// adopt gives new requests another connection. Those in flight keep theirs. The mutex must be held.
func (e *endpoint) adopt(fresh *connection) {
	for _, c := range e.connections {
		c.isRetired = c != fresh
	}
	e.swappedAt = time.Now()
	e.closeIfUnused(e.main.Swap(fresh))
}

// awaitCandidate spares a retry the connection that is about to be replaced.
func (e *endpoint) awaitCandidate(ctx context.Context, limit time.Duration) {
	e.mutex.Lock()
	c := e.candidate
	e.mutex.Unlock()
	if c != nil {
		select {
		case <-c.trial.Done():
		case <-ctx.Done():
		case <-time.After(limit):
		}
	}
}
