package holdfast

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
)

// maxTxnOps is the most reads and writes of a [Transaction] together.
const maxTxnOps = 128

// A Transaction has the reads and writes of one run of the function of [Client.Transact]. All reads
// show the same moment, and the writes of this run. It is not safe for concurrent use, and must not be
// used after the function has returned.
type Transaction struct {
	client   *Client
	ctx      context.Context
	compares []Compare
	// values has nil for a key that does not exist.
	values map[string][]byte
	// writes has one operation for each key.
	writes []Op
	// err prevents all further requests, even if the function ignores it.
	err error
}

var errConflict = errors.New("holdfast: a key has changed since it was read; the function will run again")

// Transact runs f, and then commits its writes atomically. If a key that f has read changes before
// that, f runs again after a random pause, so it should have no other effects. If f returns an error,
// nothing is written. Reads and writes together are limited to 128.
//
// The deadline of ctx, or else the client's timeout, covers all runs. After [ErrOutcomeUnknown], the
// writes were applied once or not at all, and f does not run again.
func (c *Client) Transact(ctx context.Context, f func(*Transaction) error) error {
	return c.transact(ctx, f)
}

// TransactGuarded is like [Client.Transact], but commits only while the grant holds. Otherwise it fails
// with [ErrLockLost], even if f has written nothing.
func (c *Client) TransactGuarded(ctx context.Context, guard Guard, f func(*Transaction) error) error {
	if err := guard.check(); err != nil {
		return err
	}
	return c.transact(ctx, f, CompareGuard(guard))
}

func (c *Client) transact(ctx context.Context, f func(*Transaction) error, guard ...Compare) error {
	return c.untilNoConflict(ctx, func(ctx context.Context) (bool, error) {
		tx := &Transaction{client: c, ctx: ctx, values: map[string][]byte{}}
		err := f(tx)
		if err == nil {
			_, err = tx.send(tx.writes, guard...)
		}
		hasConflict := tx.err == errConflict
		tx.err = &Error{kind: ErrClosed, Message: "the transaction was used after its function had returned"}
		return hasConflict, err
	})
}

// Get returns the value of a key, or [ErrNotFound] if it does not exist.
func (tx *Transaction) Get(key string) ([]byte, error) {
	values, err := tx.GetMany(key)
	if err != nil {
		return nil, err
	}
	if values[0] == nil {
		return nil, ErrNotFound
	}
	return values[0], nil
}

// GetMany returns the values of keys in their order, with at most one request. A value is nil only if
// its key does not exist.
func (tx *Transaction) GetMany(keys ...string) ([][]byte, error) {
	var gets []Op
	for _, key := range slices.Compact(slices.Sorted(slices.Values(keys))) {
		if _, known := tx.values[key]; !known {
			gets = append(gets, OpGet(key))
		}
	}
	results, err := tx.send(gets)
	if err != nil {
		return nil, err
	}
	for i, result := range results {
		var found Entry
		if len(result.Entries) > 0 {
			if found = result.Entries[0]; found.Value == nil {
				found.Value = []byte{}
			}
		}
		tx.values[gets[i].key] = found.Value
		tx.compares = append(tx.compares, CompareRevision(gets[i].key, Equal, found.Revision))
	}
	values := make([][]byte, len(keys))
	for i, key := range keys {
		values[i] = bytes.Clone(tx.values[key])
	}
	return values, nil
}

// Put sets a key to a copy of value. The options are [WithTTL], [WithLease] and [KeepExpiry]. An invalid
// argument fails the transaction.
func (tx *Transaction) Put(key string, value []byte, options ...WriteOption) {
	op := OpPut(key, append([]byte{}, value...), options...)
	// The expiry to keep is that of this run's earlier write, which op replaces.
	if i := tx.indexOf(key); i >= 0 && op.keepExpiry && op.check() == nil {
		switch earlier := tx.writes[i]; earlier.kind {
		case opPut:
			op.ttl, op.lease, op.keepExpiry = earlier.ttl, earlier.lease, earlier.keepExpiry
		case opDelete:
			op.err = &Error{kind: ErrFailedPrecondition, Message: fmt.Sprintf("%q was deleted, so it has no expiry to keep", key)}
		}
	}
	tx.write(op)
}

// Delete deletes a key if it exists. An invalid key fails the transaction.
func (tx *Transaction) Delete(key string) { tx.write(OpDelete(key)) }

// Increment reads the decimal number at a key, or 0, adds delta, and returns the sum.
func (tx *Transaction) Increment(key string, delta int64) (int64, error) {
	value, err := tx.Get(key)
	// Unlike a put, an increment keeps the key's TTL and lease.
	op := OpIncrement(key, 0)
	if errors.Is(err, ErrNotFound) {
		value, op.kind = []byte("0"), opPut
	} else if err != nil {
		return 0, err
	}
	if i := tx.indexOf(key); i >= 0 {
		op = tx.writes[i]
	}
	base, err := strconv.ParseInt(string(value), 10, 64)
	if err != nil || value[0] == '+' || overflows(base, delta) || overflows(op.delta, delta) {
		return 0, &Error{kind: ErrNotANumber, Message: fmt.Sprintf("%q has no decimal number, or would overflow 64 bits", key)}
	}
	if op.kind == opIncrement {
		op.delta += delta
	} else {
		op.kind = opPut
	}
	op.value = strconv.AppendInt(nil, base+delta, 10)
	tx.write(op)
	return base + delta, tx.err
}

// write replaces an earlier write of the same key. Later reads return op.value.
func (tx *Transaction) write(op Op) {
	if tx.err != nil {
		return
	}
	_, tx.err = op.step()
	tx.values[op.key] = op.value
	if i := tx.indexOf(op.key); i >= 0 {
		tx.writes[i] = op
	} else if tx.writes = append(tx.writes, op); len(tx.compares)+len(tx.writes) > maxTxnOps {
		tx.err = &Error{kind: ErrTooLarge, Bound: maxTxnOps, Message: fmt.Sprintf("the transaction has more than %d reads and writes", maxTxnOps)}
	}
}

func (tx *Transaction) indexOf(key string) int {
	return slices.IndexFunc(tx.writes, func(op Op) bool { return op.key == key })
}

// send runs ops if no key that was read has changed. Without ops or a guard it needs no request, because
// the last read has confirmed all others.
func (tx *Transaction) send(ops []Op, guard ...Compare) ([]OpResult, error) {
	if tx.err != nil || len(ops)+len(guard) == 0 {
		return nil, tx.err
	}
	result, err := tx.client.Txn(tx.ctx, Txn{If: slices.Concat(guard, tx.compares), Then: ops})
	if err == nil && !result.Succeeded {
		tx.err, err = errConflict, errConflict
	}
	return result.Results, err
}

func overflows(a, b int64) bool { return (a+b < a) != (b < 0) }
