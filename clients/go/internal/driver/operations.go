package main

import (
	"context"
	"errors"
	"fmt"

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
		return written(d.db.Increment(ctx, r.Key, r.Delta))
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
	case "lock":
		lock, err := d.db.Lock(ctx, r.Name, r.ttl())
		if err != nil {
			return nil, err
		}
		d.handles.Store(r.ID, lock)
		return object{"token": lock.Token()}, nil
	case "held":
		handle, _ := d.handles.Load(r.Handle)
		held, exists := handle.(interface{ Err() error })
		return object{"held": exists && held.Err() == nil}, nil
	case "release", "cancel":
		return d.release(ctx, r)
	}
	return nil, fmt.Errorf("unknown operation %q", r.Op)
}

func (d *driver) txn(ctx context.Context, r request) (object, error) {
	txn := holdfast.Txn{If: each(r.Compares, request.compare), Then: each(r.Then, request.op), Else: each(r.Else, request.op)}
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
	case *holdfast.Lock:
		err = handle.Release(ctx)
	case *holdfast.Lease:
		lost := handle.Err()
		err = errors.Join(lost, handle.Revoke(ctx))
	case *holdfast.Watcher:
		handle.Close()
		return object{}, nil
	}
	if errors.Is(err, holdfast.ErrLockLost) || errors.Is(err, holdfast.ErrLeaseLost) || errors.Is(err, holdfast.ErrLeaseNotFound) {
		return object{"held": false}, nil
	}
	return object{"held": exists}, err
}

func (d *driver) watch(r request) {
	watch := holdfast.Watch{Key: r.Key}
	if r.Prefix == true {
		watch = holdfast.Watch{Prefix: r.Key}
	}
	watcher, err := d.db.Watch(context.Background(), watch)
	if err != nil {
		d.respond(r, nil, err)
		return
	}
	d.handles.Store(r.ID, watcher)
	d.respond(r, object{}, nil)
	for event, err := range watcher.Events(context.Background()) {
		if errors.Is(err, holdfast.ErrClosed) {
			return
		} else if err != nil {
			d.write(object{"watch": r.ID, "error": outcome(nil, err)["error"]})
			return
		}
		line := entry(event.Entry)
		if line["type"] = "put"; event.Deleted {
			line["type"] = "delete"
		}
		d.write(object{"watch": r.ID, "event": line})
	}
}
