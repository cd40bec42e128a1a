package main

import (
	"context"
	"errors"
	"fmt"

	"holdfast.example/holdfast"
)

func (d *driver) update(ctx context.Context, r request) (object, error) {
	runs := 0
	value, err := d.db.Update(ctx, r.Key, func(old []byte) ([]byte, error) {
		runs++
		return append(old, r.Append...), nil
	}, r.options()...)
	return object{"value": string(value), "runs": runs}, err
}

func (d *driver) transact(ctx context.Context, r request) (_ object, err error) {
	runs, results := 0, make([]object, len(r.Steps))
	run := func(tx *holdfast.Transaction) (err error) {
		runs++
		for i, step := range r.Steps {
			if results[i], err = step.runIn(tx); err != nil {
				return err
			}
		}
		return nil
	}
	if r.Guard != "" {
		err = d.db.TransactGuarded(ctx, r.guard, run)
	} else {
		err = d.db.Transact(ctx, run)
	}
	return object{"results": results, "runs": runs}, err
}

func (r request) runIn(tx *holdfast.Transaction) (object, error) {
	prefix, _ := r.Prefix.(string)
	switch r.Op {
	case "get":
		value, err := tx.Get(r.Key)
		if errors.Is(err, holdfast.ErrNotFound) {
			return object{}, nil
		}
		return object{"text": string(value)}, err
	case "increment":
		value, err := tx.IncrementWith(r.Key, r.Delta, r.options()...)
		return object{"value": value}, err
	case "scan":
		pairs, err := tx.Scan(prefix)
		return object{"pairs": each(pairs, func(p holdfast.KeyValue) []string { return []string{p.Key, string(p.Value)} })}, err
	case "put":
		tx.Put(r.Key, []byte(r.Value), r.options()...)
	case "delete":
		tx.Delete(r.Key)
	case "delete_prefix":
		tx.DeletePrefix(prefix)
	default:
		return nil, fmt.Errorf("unknown step %q", r.Op)
	}
	return object{}, nil
}
