package holdfast

import (
	"maps"
	"slices"
	"sync"
	"time"
)

const (
	// maxContendedKeys bounds the table. A further key gets a queue that other calls do not find.
	maxContendedKeys = 1024
	// An unused queue is forgotten if its backoff window is below minBackoff, or after maxQueueIdle.
	minBackoff   = time.Millisecond
	maxBackoff   = 4 * time.Second
	maxQueueIdle = 2 * time.Second
	// maxTurn is how long one call can hold up a queue. It may be slow, or wait for a nested call.
	maxTurn = time.Second
	// maxReadOnlyTurns is how many calls in a row must succeed without writing a key to dissolve its queue.
	maxReadOnlyTurns = 4
)

// A contentionTable makes the calls of one client take turns for the keys on which they had conflicts.
// Without it, only one of many concurrent runs could commit, and the others would be wasted.
type contentionTable struct {
	// mutex also guards the queues.
	mutex  sync.Mutex
	queues map[contendedKey]*keyQueue
}

type contendedKey struct{ keyspace, key string }

// A keyQueue admits calls in the order of their arrival. It admits the next one when the holder of the
// turn leaves, or after maxTurn. In the latter case the previous holder continues beside the queue, so a
// stall adds few competitors instead of all waiters.
//
// Calls that only read the key do not conflict with each other. So if only such calls have the turn, the
// queue dissolves: it admits all waiters and leaves the table.
type keyQueue struct {
	key     contendedKey
	holder  *queueTicket
	waiters []*queueTicket
	// running has the admitted calls that have not left, except nested ones.
	running []*queueTicket
	// readOnlyTurns counts the successes since the last one that wrote the key.
	readOnlyTurns int
	// advancedAt is when the turn was last granted or released.
	advancedAt time.Time
	// stall advances the queue after maxTurn.
	stall *time.Timer
	// backoff is the window from which the pause before a run is drawn, against other clients.
	backoff time.Duration
}

// A queueTicket is the place of one call in a queue.
type queueTicket struct {
	table *contentionTable
	queue *keyQueue
	// admitted is closed when the call gets the turn.
	admitted  chan struct{}
	goroutine uint64
}

// joinExisting joins the queue of the first key that has one. It returns nil if none has.
func (t *contentionTable) joinExisting(keyspace string, keys []string) *queueTicket {
	t.mutex.Lock()
	defer t.mutex.Unlock()
	for _, key := range keys {
		if q := t.find(contendedKey{keyspace, key}); q != nil {
			return t.enqueue(q)
		}
	}
	return nil
}

// join joins the queue of a key, and creates it if necessary.
func (t *contentionTable) join(key contendedKey) *queueTicket {
	t.mutex.Lock()
	defer t.mutex.Unlock()
	if q := t.find(key); q != nil {
		return t.enqueue(q)
	}
	if t.queues == nil {
		t.queues = map[contendedKey]*keyQueue{}
	}
	if len(t.queues) == maxContendedKeys {
		maps.DeleteFunc(t.queues, func(_ contendedKey, q *keyQueue) bool { return q.isObsolete() })
	}
	q := &keyQueue{key: key}
	if len(t.queues) < maxContendedKeys {
		t.queues[key] = q
	}
	return t.enqueue(q)
}

func (t *contentionTable) find(key contendedKey) *keyQueue {
	q := t.queues[key]
	if q != nil && q.isObsolete() {
		delete(t.queues, key)
		return nil
	}
	return q
}

func (t *contentionTable) forget(q *keyQueue) {
	if t.queues[q.key] == q {
		delete(t.queues, q.key)
	}
}

func (t *contentionTable) enqueue(q *keyQueue) *queueTicket {
	ticket := &queueTicket{table: t, queue: q, admitted: make(chan struct{}), goroutine: goroutineID()}
	isOuter := func(other *queueTicket) bool { return other.goroutine == ticket.goroutine }
	// A nested call shares the turn, which its caller cannot release before it returns.
	if ticket.goroutine != 0 && slices.ContainsFunc(q.running, isOuter) {
		close(ticket.admitted)
		return ticket
	}
	q.waiters = append(q.waiters, ticket)
	t.advance(q)
	return ticket
}

// advance admits the first waiter if the turn is free or overdue, and sets the timer for the next one.
func (t *contentionTable) advance(q *keyQueue) {
	if len(q.waiters) > 0 && (q.holder == nil || time.Since(q.advancedAt) >= maxTurn) {
		// A stalled holder may be waiting for a call on another goroutine, which is probably the newest.
		if q.holder != nil && len(q.waiters) > 1 {
			q.admit(len(q.waiters) - 1)
		}
		q.holder, q.advancedAt = q.admit(0), time.Now()
	}
	if q.stall != nil {
		q.stall.Stop()
	}
	if len(q.waiters) > 0 {
		q.stall = time.AfterFunc(maxTurn-time.Since(q.advancedAt), func() {
			t.mutex.Lock()
			defer t.mutex.Unlock()
			t.advance(q)
		})
	}
}

// admit lets the waiter at an index run.
func (q *keyQueue) admit(index int) *queueTicket {
	ticket := q.waiters[index]
	q.waiters, q.running = slices.Delete(q.waiters, index, index+1), append(q.running, ticket)
	close(ticket.admitted)
	return ticket
}

func (q *keyQueue) isDissolved() bool { return q.readOnlyTurns == maxReadOnlyTurns }

func (q *keyQueue) isObsolete() bool {
	return q.holder == nil && (q.backoff < minBackoff || time.Since(q.advancedAt) > maxQueueIdle)
}

// leave gives up the turn, or the place among the waiters.
func (ticket *queueTicket) leave() {
	t, q := ticket.table, ticket.queue
	t.mutex.Lock()
	defer t.mutex.Unlock()
	if q.holder == ticket {
		q.holder, q.advancedAt = nil, time.Now()
	}
	isOwn := func(other *queueTicket) bool { return other == ticket }
	q.waiters, q.running = slices.DeleteFunc(q.waiters, isOwn), slices.DeleteFunc(q.running, isOwn)
	t.advance(q)
	if q.isObsolete() {
		t.forget(q)
	}
}

// recordSuccess counts a call that has succeeded with the turn, and dissolves the queue at the limit.
func (ticket *queueTicket) recordSuccess(hasWrittenKey bool) {
	t, q := ticket.table, ticket.queue
	t.mutex.Lock()
	defer t.mutex.Unlock()
	if q.isDissolved() {
		return
	}
	// A nested read says nothing about its caller, which may still write the key.
	if hasWrittenKey {
		q.readOnlyTurns = 0
	} else if slices.Contains(q.running, ticket) {
		q.readOnlyTurns++
	}
	if q.isDissolved() {
		for _, waiter := range q.waiters {
			close(waiter.admitted)
		}
		q.waiters = nil
		t.forget(q)
	}
}

func (ticket *queueTicket) isDissolved() bool {
	ticket.table.mutex.Lock()
	defer ticket.table.mutex.Unlock()
	return ticket.queue.isDissolved()
}

func (ticket *queueTicket) isAdmitted() bool {
	select {
	case <-ticket.admitted:
		return true
	default:
		return false
	}
}

func (ticket *queueTicket) backoff() time.Duration {
	ticket.table.mutex.Lock()
	defer ticket.table.mutex.Unlock()
	return ticket.queue.backoff
}

// growBackoff follows a run of this duration that had a conflict despite the turn.
func (ticket *queueTicket) growBackoff(run time.Duration) {
	ticket.table.mutex.Lock()
	defer ticket.table.mutex.Unlock()
	ticket.queue.backoff = min(maxBackoff, max(2*ticket.queue.backoff, run))
}

func (ticket *queueTicket) shrinkBackoff() {
	ticket.table.mutex.Lock()
	defer ticket.table.mutex.Unlock()
	ticket.queue.backoff /= 2
}
