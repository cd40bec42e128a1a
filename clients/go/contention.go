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
	maxBackoff   = time.Second
	maxQueueIdle = 2 * time.Second
	// maxTurn is how long one call can hold up a queue. It may be slow, or wait for a nested call.
	maxTurn = time.Second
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
// stall adds one competitor instead of all waiters.
type keyQueue struct {
	key     contendedKey
	holder  *queueTicket
	waiters []*queueTicket
	// advancedAt is when the turn was last granted or released.
	advancedAt time.Time
	// stall admits the first waiter after maxTurn.
	stall *time.Timer
	// backoff is the window from which the pause before a run is drawn, against other clients.
	backoff time.Duration
}

// A queueTicket is the place of one call in a queue.
type queueTicket struct {
	table *contentionTable
	queue *keyQueue
	// admitted is closed when the call gets the turn.
	admitted chan struct{}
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

func (t *contentionTable) enqueue(q *keyQueue) *queueTicket {
	ticket := &queueTicket{table: t, queue: q, admitted: make(chan struct{})}
	q.waiters = append(q.waiters, ticket)
	t.advance(q)
	return ticket
}

// advance admits the first waiter if the turn is free or overdue, and sets the timer for the next one.
func (t *contentionTable) advance(q *keyQueue) {
	if len(q.waiters) > 0 && (q.holder == nil || time.Since(q.advancedAt) >= maxTurn) {
		q.holder, q.waiters, q.advancedAt = q.waiters[0], q.waiters[1:], time.Now()
		close(q.holder.admitted)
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
	} else if i := slices.Index(q.waiters, ticket); i >= 0 {
		q.waiters = slices.Delete(q.waiters, i, i+1)
	}
	t.advance(q)
	if q.isObsolete() && t.queues[q.key] == q {
		delete(t.queues, q.key)
	}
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
