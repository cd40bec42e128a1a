package holdfast

import (
	"context"
	"errors"
	"slices"
)

// Update replaces the value of a key with what f returns for it, and returns the new value. f gets nil
// only if the key does not exist. If the key changes meanwhile, f runs again, so it should have no other
// effects. If f returns an error, nothing is written. The key keeps its TTL or lease. The options are
// [InitialTTL] and [WithGuard].
//
// The deadline of ctx, or else the client's timeout, covers all runs. Conflicts are handled as in
// [Client.Transact], and can result in [ErrContention]. After [ErrOutcomeUnknown], the value was written
// once or not at all, and f does not run again.
func (c *Client) Update(
	ctx context.Context, key string, f func(value []byte) ([]byte, error), options ...WriteOption,
) (value []byte, _ error) {
	op := OpPut(key, nil, options...)
	if op.err != nil {
		return nil, op.err
	} else if op.ttl != nil || op.lease != 0 || op.condition != nil || op.previous || op.keepExpiry {
		return nil, invalid("an update accepts only the options InitialTTL and WithGuard")
	}
	var guard []WriteOption
	if op.guard != nil {
		guard = append(guard, WithGuard(*op.guard))
	}
	err := c.untilNoConflict(ctx, func(r *retrier) (bool, error) {
		if err := r.beforeRead(key); err != nil {
			return false, err
		}
		var old Entry
		err := r.request(func() (err error) {
			old, err = c.Get(r.ctx, key)
			return err
		})
		put := []WriteOption{IfRevision(old.Revision)}
		switch {
		case errors.Is(err, ErrNotFound):
			put[0] = IfAbsent()
			// The condition ensures that the put creates the key, so an ordinary TTL has the same effect.
			if op.initialTTL != 0 {
				put = append(put, WithTTL(fromMillis(op.initialTTL)))
			}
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
		r.run.rewritten = []string{key}
		err = r.commit(func() error {
			_, err := c.Put(r.ctx, key, value, slices.Concat(put, guard)...)
			return err
		})
		return errors.Is(err, ErrConditionFailed), err
	})
	if err != nil {
		return nil, err
	}
	return value, nil
}
