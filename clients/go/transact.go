package holdfast

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
)

// maxTxnOps is the most reads and writes of a [Transaction] together.
const maxTxnOps = 128

// A Transaction has the reads and writes of one run of the function of [Client.Transact]. All reads
// show the same moment, and the writes of this run. It is not safe for concurrent use, and must not be
// used after the function has returned.
type Transaction struct {
	retrier *retrier
	reads   readSet
	writes  writeSet
	// err prevents all further requests, even if the function ignores it.
	err error
}

// A KeyValue is one result of [Transaction.Scan].
type KeyValue struct {
	Key   string
	Value []byte

	_ struct{}
}

var errConflict = errors.New("holdfast: a key has changed since it was read; the function will run again")

// Transact runs f, and then commits its writes atomically. If a key that f has read changes before
// that, f runs again, so it should have no other effects. If f returns an error, nothing is written.
// Reads and writes together are limited to 128, and a prefix counts as one.
//
// After a conflict, the calls of this client take turns for the key, until four in a row have only read it.
// A call that f makes on its own goroutine shares the turn. Against other clients, a call pauses for a
// random time, which shrinks as the call gets older.
//
// The deadline of ctx, or else the client's timeout, covers all runs. If conflicts leave too little time
// for a commit, the error is [ErrContention]. After [ErrOutcomeUnknown], the writes were applied once or
// not at all, and f does not run again.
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
	return c.untilNoConflict(ctx, func(r *retrier) (bool, error) {
		tx := &Transaction{retrier: r}
		err := f(tx)
		if err == nil {
			_, err = tx.send(tx.writes.ops(), guard...)
		}
		hasConflict := tx.err == errConflict
		if hasConflict || r.ticket != nil {
			r.run.rewritten = tx.reads.writtenBy(&tx.writes)
		}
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
	unknown := slices.DeleteFunc(slices.Clone(keys), func(key string) bool {
		_, isWritten := tx.writes.lookup(key)
		return isWritten
	})
	if err := tx.load(unknown...); err != nil {
		return nil, err
	}
	values := make([][]byte, len(keys))
	for i, key := range keys {
		if op, isWritten := tx.writes.lookup(key); isWritten {
			values[i] = bytes.Clone(op.value)
		} else {
			values[i] = bytes.Clone(tx.reads.entries[key].Value)
		}
	}
	return values, nil
}

// Scan returns the keys that start with prefix and their values, sorted by key. It includes the writes of
// this run. The function runs again if any key with the prefix is created, changed or deleted before the
// commit. Later reads under the prefix need no request.
//
// The scans of one run can have 100,000 keys in total. Beyond that, Scan fails with [ErrTooLarge]. It
// requires Holdfast 0.4.0.
func (tx *Transaction) Scan(prefix string) ([]KeyValue, error) {
	if tx.err != nil {
		return nil, tx.err
	}
	if !tx.reads.hasScanned(prefix) && !tx.writes.hasDeleted(prefix) {
		if err := tx.loadPrefix(prefix); err != nil {
			return nil, err
		}
	}
	var pairs []KeyValue
	for key, entry := range tx.reads.entries {
		if _, isWritten := tx.writes.lookup(key); !isWritten && strings.HasPrefix(key, prefix) {
			pairs = append(pairs, KeyValue{Key: key, Value: bytes.Clone(entry.Value)})
		}
	}
	for _, op := range tx.writes.keys {
		if op.kind != opDelete && strings.HasPrefix(op.key, prefix) {
			pairs = append(pairs, KeyValue{Key: op.key, Value: bytes.Clone(op.value)})
		}
	}
	slices.SortFunc(pairs, func(a, b KeyValue) int { return strings.Compare(a.Key, b.Key) })
	return pairs, nil
}

// Put sets a key to a copy of value. The options are [WithTTL], [InitialTTL], [WithLease] and [KeepExpiry].
// An invalid argument fails the transaction.
func (tx *Transaction) Put(key string, value []byte, options ...WriteOption) {
	op := OpPut(key, append([]byte{}, value...), options...)
	// These options depend on what this run's earlier write has left, and op replaces that write.
	if earlier, exists := tx.writes.lookup(key); exists && (op.keepExpiry || op.initialTTL != 0) && op.check() == nil {
		op = op.inheritExpiry(earlier, tx.reads.entries[key].Lease)
	}
	tx.write(op)
}

// Delete deletes a key if it exists. An invalid key fails the transaction.
func (tx *Transaction) Delete(key string) { tx.write(OpDelete(key)) }

// DeletePrefix deletes the keys that start with prefix, including those that this run has written. An
// empty prefix fails the transaction, and so do more than 100,000 keys. Later writes under the prefix
// replace its contents, which requires Holdfast 0.4.0.
func (tx *Transaction) DeletePrefix(prefix string) {
	if tx.err != nil {
		return
	}
	op := OpDeletePrefix(prefix)
	if tx.err = op.check(); tx.err == nil {
		tx.writes.deletePrefix(prefix)
		tx.err = tx.checkCount()
	}
}

// Increment reads the decimal number at a key, or 0, adds delta, and returns the sum.
func (tx *Transaction) Increment(key string, delta int64) (int64, error) {
	return tx.IncrementWith(key, delta)
}

// IncrementWith is like [Transaction.Increment], and takes [WithTTL] or [InitialTTL]. WithTTL requires
// Holdfast 0.4.0. An invalid option fails the transaction.
func (tx *Transaction) IncrementWith(key string, delta int64, options ...WriteOption) (int64, error) {
	requested := OpIncrementWith(key, delta, options...)
	if _, err := requested.step(); err != nil && checkKey(key) == nil {
		tx.err = cmp.Or(tx.err, err)
	}
	value, err := tx.Get(key)
	// Unlike a put, an increment keeps the key's TTL and lease.
	op := OpIncrement(key, 0)
	if errors.Is(err, ErrNotFound) {
		value, op = []byte("0"), Op{kind: opPut, key: key, initialTTL: requested.initialTTL}.creating()
	} else if err != nil {
		return 0, err
	} else if earlier, exists := tx.writes.lookup(key); exists {
		op = earlier
	}
	base, err := strconv.ParseInt(string(value), 10, 64)
	if err != nil || value[0] == '+' || overflows(base, delta) || overflows(op.delta, delta) {
		return 0, &Error{kind: ErrNotANumber, Message: fmt.Sprintf("%q has no decimal number, or would overflow 64 bits", key)}
	}
	if requested.ttl != nil {
		if op, err = tx.withTTL(op, requested.ttl); err != nil {
			return 0, err
		}
	}
	if op.kind == opIncrement {
		op.delta += delta
	}
	op.value = strconv.AppendInt(nil, base+delta, 10)
	tx.write(op)
	return base + delta, tx.err
}

// withTTL gives a buffered write the TTL of a later increment. An increment keeps the lease, so a put that
// has both is refused by the server instead of detaching the key.
func (tx *Transaction) withTTL(op Op, ttl *uint64) (Op, error) {
	if op.keepExpiry || op.initialTTL != 0 {
		if err := tx.load(op.key); err != nil {
			return op, err
		}
		stored, exists := tx.reads.entries[op.key]
		if op.keepExpiry && !exists {
			op.err = noExpiryToKeep(op.key)
		}
		op.lease, op.keepExpiry, op.initialTTL = stored.Lease, false, 0
	}
	op.ttl = ttl
	return op, nil
}

// write replaces an earlier write of the same key. Later reads return op.value.
func (tx *Transaction) write(op Op) {
	if tx.err != nil {
		return
	}
	if _, tx.err = op.step(); tx.err == nil {
		tx.writes.set(op)
		tx.err = tx.checkCount()
	}
}

// checkCount fails if the commit would be too large, which also bounds the buffered writes.
func (tx *Transaction) checkCount() error {
	if tx.reads.count()+tx.writes.count() <= maxTxnOps {
		return nil
	}
	return &Error{kind: ErrTooLarge, Bound: maxTxnOps, Message: fmt.Sprintf("the transaction has more than %d reads and writes", maxTxnOps)}
}

// send runs ops if nothing that was read has changed. Without ops or a guard it needs no request, because
// the last read has confirmed all others.
func (tx *Transaction) send(ops []Op, guard ...Compare) ([]OpResult, error) {
	if tx.err != nil || len(ops)+len(guard) == 0 {
		return nil, tx.err
	}
	return tx.run(Txn{If: slices.Concat(guard, tx.reads.compares()), Then: ops})
}

// run sends a transaction, and records a conflict if its conditions do not hold.
func (tx *Transaction) run(txn Txn) ([]OpResult, error) {
	var result TxnResult
	r := tx.retrier
	perform := r.request
	if len(txn.Then) > 0 && !txn.Then[0].isRead() {
		perform = r.commit
	}
	err := perform(func() (err error) {
		result, err = r.client.Txn(r.ctx, txn)
		return err
	})
	if err == nil && !result.Succeeded {
		tx.err, err = errConflict, errConflict
	}
	return result.Results, err
}

func overflows(a, b int64) bool { return (a+b < a) != (b < 0) }
