package main

import (
	"context"
	"errors"
	"time"

	"holdfast.example/holdfast"
)

type object = map[string]any

// A request is also used for its steps and compares, which have a subset of its fields.
type request struct {
	ID, Handle, Request                int64
	Op, Key, Value, Name, Append       string
	If                                 *condition
	TTLMs                              int64  `json:"ttl_ms"`
	InitialTTLMs                       int64  `json:"initial_ttl_ms"`
	TimeoutMs                          int64  `json:"timeout_ms"`
	KeepExpiry                         bool   `json:"keep_expiry"`
	ResumeToken                        string `json:"resume_token"`
	Guard                              string
	Permits                            int
	Lease                              holdfast.LeaseID
	Delta                              int64
	Snapshot, Grouped                  bool
	Keys                               []string
	Compares, Then, Else, Items, Steps []request
	// Prefix is a boolean for a watch, and otherwise a string.
	Prefix any
	// guard is Guard after parsing.
	guard holdfast.Guard
}

type condition struct {
	Revision *uint64
	Value    *string
}

func (r request) ttl() time.Duration { return time.Duration(r.TTLMs) * time.Millisecond }

func (r request) options() (options []holdfast.WriteOption) {
	if r.TTLMs != 0 {
		options = append(options, holdfast.WithTTL(r.ttl()))
	}
	if r.InitialTTLMs != 0 {
		options = append(options, holdfast.InitialTTL(time.Duration(r.InitialTTLMs)*time.Millisecond))
	}
	if r.Lease != 0 {
		options = append(options, holdfast.WithLease(r.Lease))
	}
	if r.KeepExpiry {
		options = append(options, holdfast.KeepExpiry())
	}
	if r.Guard != "" {
		options = append(options, holdfast.WithGuard(r.guard))
	}
	switch {
	case r.If == nil:
		return options
	case r.If.Revision != nil:
		return append(options, holdfast.IfRevision(*r.If.Revision))
	case r.If.Value != nil:
		return append(options, holdfast.IfValue([]byte(*r.If.Value)))
	}
	return append(options, holdfast.IfAbsent())
}

func (r request) compare() holdfast.Compare {
	switch {
	case r.If.Revision != nil:
		return holdfast.CompareRevision(r.Key, holdfast.Equal, *r.If.Revision)
	case r.If.Value != nil:
		return holdfast.CompareValue(r.Key, holdfast.Equal, []byte(*r.If.Value))
	}
	return holdfast.Absent(r.Key)
}

func (r request) op() holdfast.Op {
	switch r.Op {
	case "put":
		return holdfast.OpPut(r.Key, []byte(r.Value), r.options()...)
	case "delete":
		return holdfast.OpDelete(r.Key, r.options()...)
	case "increment":
		return holdfast.OpIncrementWith(r.Key, r.Delta, r.options()...)
	}
	return holdfast.OpGet(r.Key)
}

func each[From, To any](from []From, convert func(From) To) []To {
	to := make([]To, len(from))
	for i, item := range from {
		to[i] = convert(item)
	}
	return to
}

func entry(e holdfast.Entry) object {
	o := object{"key": e.Key, "value": string(e.Value), "revision": e.Revision, "create_revision": e.CreateRevision, "version": e.Version}
	if e.Lease != 0 {
		o["lease"] = e.Lease
	}
	if !e.ExpiresAt.IsZero() {
		o["expires_at_ms"] = e.ExpiresAt.UnixMilli()
	}
	return o
}

func event(e holdfast.Event) object {
	o := entry(e.Entry)
	if o["type"] = "put"; e.Deleted {
		o["type"] = "delete"
	}
	return o
}

func leader(l *holdfast.Leader) object {
	if l == nil {
		return nil
	}
	return object{"value": string(l.Value), "token": l.Token}
}

func read(e holdfast.Entry, err error) (object, error) {
	if errors.Is(err, holdfast.ErrNotFound) {
		return object{}, nil
	}
	return object{"entry": entry(e)}, err
}

func written(result holdfast.Result, err error) (object, error) {
	var failed *holdfast.ConditionError
	if errors.As(err, &failed) {
		ok := object{"condition_failed": true}
		if failed.Current != nil {
			ok["entry"] = entry(*failed.Current)
		}
		return ok, nil
	}
	return object{"revision": result.Revision, "value": result.Value, "deleted": count(result.Deleted)}, err
}

func count(deleted bool) int {
	if deleted {
		return 1
	}
	return 0
}

func outcome(ok object, err error) object {
	if err == nil {
		return object{"ok": ok}
	}
	code := "FAILED"
	switch {
	case errors.Is(err, holdfast.ErrCompacted):
		code = "COMPACTED"
	case errors.Is(err, holdfast.ErrLockLost):
		code = "LOCK_NOT_HELD"
	case errors.Is(err, context.Canceled):
		code = "CANCELED"
	case errors.Is(err, holdfast.ErrContention):
		code = "CONTENTION"
	}
	unknown := errors.Is(err, holdfast.ErrOutcomeUnknown)
	return object{"error": object{"code": code, "message": err.Error(), "outcome_unknown": unknown}}
}
