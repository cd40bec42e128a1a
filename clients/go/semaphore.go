package holdfast

import (
	"bytes"
	"context"
	"maps"
	"slices"
	"time"
)

// A Semaphore grants a limited number of permits, in the order in which clients of any language ask for
// them. It is safe for concurrent use, and each acquisition is a separate holder.
type Semaphore struct {
	queue queue
	value []byte
}

// A Permit is a permit that this client holds. The client renews it in the background until it is
// released or lost. A lost permit reports [ErrLockLost].
type Permit struct{ *heldSlot }

// A SemaphoreState describes a semaphore.
type SemaphoreState struct {
	// Permits is the number of permits that its clients use, or 0 if it has no clients.
	Permits int
	// Holders are sorted by slot.
	Holders []Holder
	// Waiters is the number of clients in the queue that have no permit.
	Waiters int

	_ struct{}
}

// A Holder describes a permit that is held.
type Holder struct {
	Slot  int
	Token uint64
	Value []byte

	_ struct{}
}

// Semaphore returns the semaphore with a name of 1 to 200 bytes, and 1 to 1,000 permits. A permit expires
// ttl after its last renewal. While it is in use, the semaphore has keys below "semaphore/{name}/".
func (c *Client) Semaphore(name string, permits int, ttl time.Duration) *Semaphore {
	return &Semaphore{queue: c.newQueue("semaphore", name, permits, ttl)}
}

// WithValue returns a copy whose permits publish a value of at most 1,024 bytes in [Holder.Value].
func (s *Semaphore) WithValue(value []byte) *Semaphore {
	return &Semaphore{s.queue, bytes.Clone(value)}
}

// Acquire waits for a permit for as long as ctx lasts. ctx does not affect the permit once it is held.
// It fails with [ErrFailedPrecondition] if other clients use another number of permits, and with
// [ErrOverloaded] if 2,000 are in the queue. After [ErrOutcomeUnknown], a permit or a place in the queue
// may be blocked until its TTL is over.
func (s *Semaphore) Acquire(ctx context.Context) (*Permit, error) { return s.acquire(ctx, true) }

// TryAcquire is like [Semaphore.Acquire], but returns [ErrLockHeld] instead of waiting.
func (s *Semaphore) TryAcquire(ctx context.Context) (*Permit, error) { return s.acquire(ctx, false) }

func (s *Semaphore) acquire(ctx context.Context, wait bool) (*Permit, error) {
	held, err := s.queue.take(ctx, s.value, wait)
	if err != nil {
		return nil, err
	}
	return &Permit{held}, nil
}

// Inspect returns the holders and the number of waiters.
func (s *Semaphore) Inspect(ctx context.Context) (SemaphoreState, error) {
	if s.queue.err != nil {
		return SemaphoreState{}, s.queue.err
	}
	view, err := s.queue.look(ctx)
	state := SemaphoreState{Permits: head(view.places).slots, Waiters: view.waiting(view.places)}
	for _, slot := range slices.Sorted(maps.Keys(view.slots)) {
		state.Holders = append(state.Holders, Holder{Slot: slot, Token: view.slots[slot].Revision, Value: view.slots[slot].Value})
	}
	return state, err
}

// Slot returns a number below that of the permits, which no other holder has at the same time.
func (p *Permit) Slot() int { return p.slot }
