package holdfast

import (
	"context"
	"fmt"

	pb "holdfast.example/holdfast/holdfastpb"
)

// Put sets the value of a key. If a condition does not hold, the error is a [*ConditionError].
func (c *Client) Put(ctx context.Context, key string, value []byte, options ...WriteOption) (Result, error) {
	op := OpPut(key, value, options...)
	if err := op.check(); err != nil {
		return Result{}, err
	}
	// The three messages share one allocation.
	m := &struct {
		request pb.PutRequest
		tag     pb.SessionTag
		reply   pb.PutResponse
	}{}
	m.request = pb.PutRequest{
		Keyspace: c.keyspace, Key: []byte(key), Value: value, TtlMs: op.ttlMillis(), LeaseId: uint64(op.lease),
		ReturnPrevious: op.previous, KeepExpiry: op.keepExpiry, InitialTtlMs: op.initialTTL, Session: &m.tag,
	}
	var home place
	m.request.Condition, home = op.guarded(m.request.Key)
	k := c.newCall(ctx, op.size())
	if err := k.write(methodPut, &m.request, &m.tag, home, &m.reply); err != nil {
		return Result{}, explainRefusal(err, op.recentFeature())
	}
	if !m.reply.Applied {
		return Result{}, &ConditionError{Current: optionalEntry(m.reply.Current)}
	}
	return Result{Revision: m.reply.Revision, Previous: optionalEntry(m.reply.Previous)}, nil
}

// CompareAndSwap sets the key to value if it has the value expected. It is [Client.Put] with [IfValue].
// Use that form to add options, such as [KeepExpiry] or [WithGuard].
func (c *Client) CompareAndSwap(ctx context.Context, key string, expected, value []byte) (Result, error) {
	return c.Put(ctx, key, value, IfValue(expected))
}

// Delete deletes a key. A missing key is not an error. If a condition does not hold, the error is a
// [*ConditionError].
func (c *Client) Delete(ctx context.Context, key string, options ...WriteOption) (Result, error) {
	op := OpDelete(key, options...)
	if err := op.check(); err != nil {
		return Result{}, err
	}
	request := &pb.DeleteRequest{Keyspace: c.keyspace, Key: []byte(key), ReturnPrevious: op.previous, Session: &pb.SessionTag{}}
	var home place
	request.Condition, home = op.guarded(request.Key)
	var reply pb.DeleteResponse
	k := c.newCall(ctx, op.size())
	if err := k.write(methodDelete, request, request.Session, home, &reply); err != nil {
		return Result{}, err
	}
	if !reply.Applied {
		return Result{}, &ConditionError{Current: optionalEntry(reply.Current)}
	}
	return Result{Revision: reply.Header.GetRevision(), Deleted: reply.Deleted > 0, Previous: optionalEntry(reply.Previous)}, nil
}

// Increment adds delta to a number that is stored as decimal text, and returns the sum in
// [Result.Value]. A missing key counts as 0. It takes [WithGuard], and either [WithTTL], which restarts
// the TTL with every call, or [InitialTTL]. With a guard, a TTL requires Holdfast 0.4.0.
func (c *Client) Increment(ctx context.Context, key string, delta int64, options ...WriteOption) (Result, error) {
	op := OpIncrement(key, delta).with(options)
	if err := op.check(); err != nil {
		return Result{}, err
	}
	if guard := op.guard; guard != nil {
		op.guard = nil
		result, err := c.Txn(ctx, Txn{If: []Compare{CompareGuard(*guard)}, Then: []Op{op}})
		return Result{Revision: result.Revision, Value: head(result.Results).Value}, err
	}
	request := &pb.IncrementRequest{
		Keyspace: c.keyspace, Key: []byte(key), Delta: delta, TtlMs: op.ttlMillis(), InitialTtlMs: op.initialTTL,
		Session: &pb.SessionTag{},
	}
	var reply pb.IncrementResponse
	k := c.newCall(ctx, 0)
	if err := k.write(methodIncrement, request, request.Session, place{key: request.Key}, &reply); err != nil {
		if op.initialTTL != 0 {
			err = explainRefusal(err, op.recentFeature())
		}
		return Result{}, err
	}
	return Result{Revision: reply.Revision, Value: reply.Value}, nil
}

// DeletePrefix deletes all keys that start with prefix, which must not be empty, and returns their
// number. It works in steps of up to 100,000 keys per range, so it is not atomic, unlike
// [Client.DeletePrefixAtomic].
//
// A step that may have run is not retried, because it could delete keys that were written since. After
// [ErrOutcomeUnknown], some of the keys may have been deleted, and you can call it again.
func (c *Client) DeletePrefix(ctx context.Context, prefix string) (uint64, error) {
	if prefix == "" {
		return 0, invalid("the prefix must not be empty")
	}
	if err := checkKey(prefix); err != nil {
		return 0, err
	}
	request := &pb.DeleteRequest{Keyspace: c.keyspace, Key: []byte(prefix), Prefix: true}
	var deleted uint64
	for {
		var reply pb.DeleteResponse
		k := c.newCall(ctx, 0)
		if e := k.atMostOnce(methodDelete, request, &reply); e != nil {
			if deleted > 0 {
				e.Message = fmt.Sprintf("after deleting %d keys: %s", deleted, e.Message)
			}
			return deleted, e.ofWrite(deleted > 0)
		}
		if deleted += reply.Deleted; !reply.More {
			return deleted, nil
		}
	}
}

// atMostOnce retries a request only as long as it has certainly not run.
func (k *call) atMostOnce(method string, request any, reply response) *Error {
	for {
		// An attempt that was sent cannot be replaced, so it gets all the time there is.
		k.patience = never
		failure := k.attempt(method, request, reply)
		if failure == nil {
			return nil
		}
		e := k.backOff(failure)
		if failure.mayHaveRun {
			if e != nil {
				failure.cause = e.cause
			}
			return failure
		}
		if e != nil {
			return e
		}
	}
}
