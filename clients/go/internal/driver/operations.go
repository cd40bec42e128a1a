package main

import (
	"context"
	"errors"
	"fmt"
	"runtime"

	"holdfast.example/holdfast"
)

func (d *driver) run(ctx context.Context, r request) (object, error) {
	switch r.Op {
	case "get":
		return read(d.db.Get(ctx, r.Key))
	case "put":
		return written(d.db.Put(ctx, r.Key, []byte(r.Value), r.options()...))
	case "delete":
		return written(d.db.Delete(ctx, r.Key, r.options()...))
	case "increment":
		return written(d.db.Increment(ctx, r.Key, r.Delta, r.options()...))
	case "update":
		return d.update(ctx, r)
	case "transact":
		return d.transact(ctx, r)
	case "txn":
		return d.txn(ctx, r)
	case "batch_get":
		results, err := d.db.BatchGet(ctx, r.Keys)
		return object{"items": each(results, func(r holdfast.GetResult) object { return outcome(read(r.Entry, r.Err)) })}, err
	case "batch_write":
		results, err := d.db.BatchWrite(ctx, each(r.Items, request.op)...)
		return object{"items": each(results, func(r holdfast.WriteResult) object { return outcome(written(r.Result, r.Err)) })}, err
	case "scan":
		return d.scan(ctx, r)
	case "lease":
		lease, err := d.db.GrantLease(ctx, r.Key, r.ttl())
		if err != nil {
			return nil, err
		}
		d.handles.Store(r.ID, lease)
		return object{"lease": lease.ID()}, nil
	case "lock", "campaign", "acquire":
		return d.acquire(ctx, r)
	case "inspect":
		lock, err := d.db.InspectLockDetailed(ctx, r.Name)
		return object{"held": lock.Held, "token": lock.Token, "value": string(lock.Value), "waiters": lock.Waiters}, err
	case "leader":
		current, err := d.db.Election(r.Name, 0).Leader(ctx)
		return object{"leader": leader(current)}, err
	case "holders":
		state, err := d.db.Semaphore(r.Name, r.Permits, 0).Inspect(ctx)
		holder := func(h holdfast.Holder) object {
			return object{"slot": h.Slot, "token": h.Token, "value": string(h.Value)}
		}
		return object{"holders": each(state.Holders, holder), "waiters": state.Waiters}, err
	case "abort":
		if cancel, exists := d.requests.Load(r.Request); exists {
			cancel.(context.CancelFunc)()
		}
		return object{}, nil
	case "tasks":
		return object{"tasks": runtime.NumGoroutine()}, nil
	case "held":
		handle, _ := d.handles.Load(r.Handle)
		held, exists := handle.(interface{ Err() error })
		return object{"held": exists && held.Err() == nil}, nil
	case "release", "cancel":
		return d.release(ctx, r)
	}
	return nil, fmt.Errorf("unknown operation %q", r.Op)
}

// A grant is a lock, leadership or permit.
type grant interface {
	Token() uint64
	Guard() holdfast.Guard
	Release(context.Context) error
}

func (d *driver) acquire(ctx context.Context, r request) (_ object, err error) {
	var held grant
	switch value := []byte(r.Value); r.Op {
	case "lock":
		held, err = d.db.LockWithValue(ctx, r.Name, r.ttl(), value)
	case "campaign":
		held, err = d.db.Election(r.Name, r.ttl()).Campaign(ctx, value)
	default:
		held, err = d.db.Semaphore(r.Name, r.Permits, r.ttl()).WithValue(value).Acquire(ctx)
	}
	if err != nil {
		return nil, err
	}
	d.handles.Store(r.ID, held)
	ok := object{"token": held.Token(), "guard": held.Guard()}
	if permit, isPermit := held.(*holdfast.Permit); isPermit {
		ok["slot"] = permit.Slot()
	}
	return ok, nil
}

func (d *driver) txn(ctx context.Context, r request) (object, error) {
	txn := holdfast.Txn{If: each(r.Compares, request.compare), Then: each(r.Then, request.op), Else: each(r.Else, request.op)}
	if r.Guard != "" {
		txn.If = append(txn.If, holdfast.CompareGuard(r.guard))
	}
	result, err := d.db.TxnDetailed(ctx, txn)
	results := each(result.Results, func(r holdfast.OpResult) object {
		if len(r.Entries) > 0 {
			return object{"entry": entry(r.Entries[0])}
		}
		return object{"deleted": count(r.Deleted), "value": r.Value}
	})
	for i, revision := range result.Revisions {
		results[i]["revision"] = revision
	}
	return object{"succeeded": result.Succeeded, "revision": result.Revision, "results": results}, err
}

func (d *driver) scan(ctx context.Context, r request) (object, error) {
	prefix, _ := r.Prefix.(string)
	entries := []object{}
	var options []holdfast.ReadOption
	if r.Snapshot {
		options = append(options, holdfast.Snapshot())
	}
	for e, err := range d.db.Scan(ctx, holdfast.Scan{Prefix: prefix}, options...) {
		if err != nil {
			return nil, err
		}
		entries = append(entries, entry(e))
	}
	return object{"entries": entries}, nil
}

func (d *driver) release(ctx context.Context, r request) (object, error) {
	var err error
	handle, exists := d.handles.LoadAndDelete(r.Handle)
	switch handle := handle.(type) {
	case grant:
		err = handle.Release(ctx)
	case *holdfast.Lease:
		lost := handle.Err()
		err = errors.Join(lost, handle.Revoke(ctx))
	case context.CancelFunc:
		handle()
		return object{}, nil
	}
	if errors.Is(err, holdfast.ErrLockLost) || errors.Is(err, holdfast.ErrLeaseLost) || errors.Is(err, holdfast.ErrLeaseNotFound) {
		return object{"held": false}, nil
	}
	return object{"held": exists}, err
}
