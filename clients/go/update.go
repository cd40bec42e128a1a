package holdfast

import (
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"time"
)

const maxConflictPause = 500 * time.Millisecond

// Update replaces the value of a key with what f returns for it, and returns the new value. f gets nil
// only if the key does not exist. If the key changes meanwhile, f runs again after a random pause, so it
// should have no other effects. If f returns an error, nothing is written. The key keeps its TTL or
// lease. The only option is [WithGuard].
//
// The deadline of ctx, or else the client's timeout, covers all runs. After [ErrOutcomeUnknown], the
// value was written once or not at all, and f does not run again.
func (c *Client) Update(
	ctx context.Context, key string, f func(value []byte) ([]byte, error), options ...WriteOption,
) (value []byte, _ error) {
	if op := OpPut(key, nil, options...); op.err != nil {
		return nil, op.err
	} else if op.ttl != nil || op.lease != 0 || op.condition != nil || op.previous || op.keepExpiry {
		return nil, invalid("an update accepts only the option WithGuard")
	}
	err := c.untilNoConflict(ctx, func(ctx context.Context) (bool, error) {
		old, err := c.Get(ctx, key)
		put := []WriteOption{IfRevision(old.Revision)}
		switch {
		case errors.Is(err, ErrNotFound):
			put[0] = IfAbsent()
		case err != nil:
			return false, err
		case old.Value == nil:
			old.Value = []byte{}
		}
		// Older servers lack this option, and need it only for these keys.
		if old.Lease != 0 || !old.ExpiresAt.IsZero() {
			put = append(put, KeepExpiry())
		}
		if value, err = f(old.Value); err != nil {
			return false, err
		}
		_, err = c.Put(ctx, key, value, slices.Concat(put, options)...)
		return errors.Is(err, ErrConditionFailed), err
	})
	if err != nil {
		return nil, err
	}
	return value, nil
}

// untilNoConflict repeats a read and a write that depends on it, within the time of one request.
func (c *Client) untilNoConflict(ctx context.Context, run func(context.Context) (hasConflict bool, _ error)) error {
	ctx, cancel := context.WithDeadline(ctx, c.newCall(ctx, 0).deadline)
	defer cancel()
	for pause := firstPause; ; pause = min(2*pause, maxConflictPause) {
		if hasConflict, err := run(ctx); !hasConflict {
			return err
		}
		if err := sleep(ctx, rand.N(pause)); err != nil {
			return &Error{kind: ErrUnavailable, cause: err, Message: "other clients kept changing the keys; nothing was written"}
		}
	}
}
