package holdfast

import (
	"cmp"
	"context"
	"errors"
	"math/rand/v2"
	"strconv"
	"time"
	"unicode/utf8"
)

const (
	maxSlots          = 1000
	maxParties        = 2000
	maxQueueNameBytes = 200
	maxConflictPause  = 500 * time.Millisecond
	// maxQuiet bounds the wait for an event before the queue is read again, unless the TTL is longer.
	maxQuiet = 10 * time.Minute
)

// A queue grants a number of slots in the order of arrival. All SDKs share its keys and rules:
//
//	KIND/{NAME}/places/LEASE   the number of slots   one for each party
//	KIND/{NAME}/slots/NUMBER   the party's value     one for each party that holds a slot
//
// Both keys of a party are attached to its lease. A party with fewer places ahead of it than there are
// slots takes a free one in a transaction, whose revision is the fencing token.
type queue struct {
	client *Client
	base   string
	slots  int
	ttl    time.Duration
	// err says why the name cannot be used.
	err error
}

func (c *Client) newQueue(kind, name string, slots int, ttl time.Duration) queue {
	q := queue{client: c, base: kind + "/" + name + "/", slots: slots, ttl: ttl}
	if !hasTag(name) {
		q.base = kind + "/{" + name + "}/"
	}
	if q.err = checkSize(kind+" name", len(name), maxQueueNameBytes); !utf8.ValidString(name) || !hasTag(q.base) {
		q.err = invalid("the %s name %q must be UTF-8, and must not be empty or begin with }", kind, name)
	}
	return q
}

// take obtains a slot. Without wait, it fails with ErrLockHeld if others are ahead.
func (q *queue) take(ctx context.Context, value []byte, wait bool) (*heldSlot, error) {
	if q.slots < 1 || q.slots > maxSlots {
		return nil, invalid("a semaphore must have 1 to %d permits, but has %d", maxSlots, q.slots)
	}
	if err := cmp.Or(q.err, checkTTL(q.ttl), checkSize("value", len(value), maxGrantValueBytes)); err != nil {
		return nil, err
	}
	ctx, finish, e := q.client.contend(ctx)
	if e != nil {
		return nil, e
	}
	defer finish()
	if !wait {
		var cancel context.CancelFunc
		ctx, cancel = context.WithDeadline(ctx, q.client.newCall(ctx, 0).deadline)
		defer cancel()
	}
	p := &party{queue: q, value: value, waits: wait}
	for pause := firstPause; ; pause = min(2*pause, maxConflictPause) {
		held, err := p.visit(ctx)
		if held != nil && p.interruption(ctx) == nil {
			return held, nil
		}
		hasLeft := p.leave(ctx)
		// An unreachable cluster is reported within the timeout, but an outage does not end a wait.
		if err != nil && (!isOutage(err) || !p.hasWaited) && q.client.life.Err() == nil {
			return nil, withoutOutcome(err).ofWrite(!hasLeft)
		}
		_ = sleep(ctx, rand.N(pause))
		if e := p.interruption(ctx); e != nil {
			return nil, e.ofWrite(!hasLeft)
		}
	}
}

// A party is one contender for a slot.
type party struct {
	*queue
	value []byte
	waits bool
	// hasWaited says that it has found others ahead of it.
	hasWaited bool
	// lease is that of its current place, or nil.
	lease *Lease
}

func (p *party) interruption(ctx context.Context) *Error {
	if p.hasWaited {
		return p.client.interruption(ctx, ErrLockHeld, "it was not this client's turn yet")
	}
	return p.client.interruption(ctx, ErrUnavailable, "")
}

// visit joins the queue and takes a slot. It returns neither a slot nor an error if the place is lost.
func (p *party) visit(ctx context.Context) (_ *heldSlot, err error) {
	if p.lease, err = p.client.grantLease(ctx, p.base, p.ttl, ErrLockLost); err != nil {
		return nil, err
	}
	alive, cancel := joined(ctx, p.lease.ctx)
	defer cancel()
	var held *heldSlot
	if _, err = p.client.Put(alive, p.placeKey(p.lease.id), []byte(strconv.Itoa(p.slots)), WithLease(p.lease.id)); err == nil {
		held, err = p.advance(alive)
	}
	if p.lease.Err() != nil || errors.Is(err, ErrLeaseNotFound) {
		return nil, nil
	}
	return held, err
}

// advance waits for the party's turn. Its lease bounds the loop, because it is lost in an outage.
func (p *party) advance(ctx context.Context) (*heldSlot, error) {
	for pause := firstPause; ; pause = min(2*pause, maxConflictPause) {
		view, err := p.look(ctx)
		if err == nil {
			s, refusal := view.standingOf(p.lease.id, p.slots)
			switch {
			case refusal != nil || s.isGone:
				return nil, refusal
			case s.slot >= 0:
				// After an unknown outcome, only giving up the lease makes sure that it has at most one slot.
				if held, err := p.seize(ctx, s.slot); held != nil || err != nil {
					return held, err
				}
			case !p.waits:
				return nil, &Error{kind: ErrLockHeld, Message: "other clients hold or wait for all permits"}
			default:
				p.hasWaited = true
				if err = p.await(ctx, s.ahead, view.revision); err == nil {
					pause = firstPause
					continue
				}
			}
		}
		if err != nil && !isOutage(err) && !isOutOfHistory(err) {
			return nil, err
		}
		if sleep(ctx, rand.N(pause)) != nil {
			return nil, err
		}
	}
}

// await returns when it may be the party's turn, or its place is gone. seen is the revision of ahead.
func (p *party) await(ctx context.Context, ahead []queuePlace, seen uint64) error {
	watcher, err := p.client.Watch(ctx, Watch{Prefix: p.base, FromRevision: seen + 1, NoPuts: true})
	if err != nil {
		return err
	}
	defer watcher.Close()
	remaining := map[string]bool{}
	for _, other := range ahead {
		remaining[p.placeKey(other.lease)] = true
	}
	for {
		// The node may have fallen behind, so the queue is read again after a TTL for each party that must
		// leave first, and one more.
		quiet := max(min(min(p.ttl, maxQuiet)*time.Duration(max(len(remaining)-p.slots, 0)+2), maxQuiet), p.ttl)
		limited, cancel := context.WithTimeout(ctx, quiet-rand.N(quiet/2))
		events, err := watcher.Next(limited)
		cancel()
		if err == context.DeadlineExceeded || err == context.Canceled {
			return nil
		} else if err != nil {
			return err
		}
		for _, event := range events {
			if delete(remaining, event.Key); event.Key == p.placeKey(p.lease.id) {
				return nil
			}
		}
		if len(remaining) < p.slots {
			return nil
		}
	}
}

// seize returns nil if the slot is taken or the party's place is gone.
func (p *party) seize(ctx context.Context, slot int) (*heldSlot, error) {
	key, lease := p.slotKey(slot), p.lease
	result, err := p.client.Txn(ctx, Txn{
		If:   []Compare{Exists(p.placeKey(lease.id)), Absent(key)},
		Then: []Op{OpPut(key, p.value, WithLease(lease.id))},
	})
	if err != nil || !result.Succeeded {
		return nil, err
	}
	held := &heldSlot{lease.tenure, lease, slot, Guard{slotGuard, key, result.Revision, uint64(lease.id)}}
	go held.verify(p.ttl / renewalsPerTTL)
	return held, nil
}

// leave gives up the party's place and slot, and reports whether the cluster has confirmed that.
func (p *party) leave(ctx context.Context) bool {
	if p.lease == nil {
		return true
	}
	p.lease.Abandon()
	return p.client.withdrawLease(ctx, p.lease.id)
}

// isOutage reports whether a request has failed because the cluster did not serve it in time. A full
// queue is reported at once, and is no outage.
func isOutage(err error) bool {
	var e *Error
	return errors.As(err, &e) &&
		(e.kind == ErrUnavailable || e.kind == ErrOutcomeUnknown || e.kind == ErrOverloaded && e.cause != nil)
}

// isOutOfHistory reports whether a watch cannot continue from where its keys were read.
func isOutOfHistory(err error) bool {
	return errors.Is(err, ErrCompacted) || errors.Is(err, ErrFutureRevision)
}

// withoutOutcome returns the error of a step whose effects, if any, are attached to the party's lease.
func withoutOutcome(err error) *Error {
	var e *Error
	if !errors.As(err, &e) {
		return &Error{kind: ErrInternal, cause: err}
	}
	if e = e.withoutEffect(); e.kind == ErrOutcomeUnknown {
		e.kind = ErrUnavailable
	}
	return e
}
