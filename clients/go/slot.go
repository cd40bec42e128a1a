package holdfast

import (
	"context"
	"errors"
	"time"
)

// A heldSlot is a slot of a queue that this client holds.
type heldSlot struct {
	*tenure
	lease *Lease
	slot  int
	guard Guard
}

// Token returns the fencing token, which is higher than that of every earlier grant of this election
// or semaphore. A resource should reject tokens below the highest that it saw for the same slot.
func (h *heldSlot) Token() uint64 { return h.guard.token }

// Guard returns the guard for writes that must be applied only while this grant holds.
func (h *heldSlot) Guard() Guard { return h.guard }

// Release passes the grant to the next client in the queue, even if ctx has ended. Its errors are those
// of [Lock.Release].
func (h *heldSlot) Release(ctx context.Context) error {
	wasHeld := h.Err() == nil
	err := h.lease.Revoke(ctx)
	switch lost := h.giveUp(); {
	case lost != nil:
		return lost
	case !errors.Is(err, ErrLeaseNotFound):
		return err
	case wasHeld:
		return grantWasGone()
	}
	return nil
}

// verify ends the tenure if the slot's key is deleted or overwritten, which renewals do not show. A read
// that fails proves nothing.
func (h *heldSlot) verify(interval time.Duration) {
	for sleep(h.ctx, interval) == nil {
		entry, err := h.lease.client.Get(h.ctx, h.guard.name)
		if errors.Is(err, ErrNotFound) || err == nil && entry.Lease != h.lease.id {
			h.lose("the key of its slot was deleted or overwritten")
		}
	}
}
