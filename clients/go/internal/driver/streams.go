package main

import (
	"context"
	"encoding/hex"
	"errors"
	"iter"
	"strings"

	"holdfast.example/holdfast"
)

// stream responds at the first element, and writes those that are not nil.
func (d *driver) stream(r request, cancel context.CancelFunc, lines iter.Seq2[object, error]) {
	hasResponded := false
	for line, err := range lines {
		if !hasResponded {
			if hasResponded = true; err != nil {
				d.respond(r, nil, err)
				return
			}
			d.handles.Store(r.ID, cancel)
			d.respond(r, object{}, nil)
		}
		if errors.Is(err, context.Canceled) || errors.Is(err, holdfast.ErrClosed) {
			return
		} else if err != nil {
			d.write(object{"watch": r.ID, "error": outcome(nil, err)["error"]})
			return
		}
		if line != nil {
			line["watch"] = r.ID
			d.write(line)
		}
	}
}

func (d *driver) watch(ctx context.Context, r request) iter.Seq2[object, error] {
	return func(yield func(object, error) bool) {
		token, err := hex.DecodeString(r.ResumeToken)
		watch := holdfast.Watch{Key: r.Key, ResumeToken: token}
		if r.Prefix == true {
			watch.Key, watch.Prefix = "", r.Key
		}
		var watcher *holdfast.Watcher
		if err == nil {
			watcher, err = d.db.Watch(ctx, watch)
		}
		if !yield(nil, err) {
			return
		}
		for r.Grouped {
			events, err := watcher.NextGroup(ctx)
			if !yield(object{"events": each(events, event), "resume_token": hex.EncodeToString(watcher.ResumeToken())}, err) {
				return
			}
		}
		for e, err := range watcher.Events(ctx) {
			if !yield(object{"event": event(e)}, err) {
				return
			}
		}
	}
}

func (d *driver) follow(ctx context.Context, r request) iter.Seq2[object, error] {
	return func(yield func(object, error) bool) {
		prefix, _ := r.Prefix.(string)
		for state, err := range d.db.Follow(ctx, prefix) {
			pairs := each(state, func(e holdfast.Entry) string { return e.Key + "=" + string(e.Value) })
			if !yield(object{"event": object{"type": "state", "key": prefix, "value": strings.Join(pairs, ",")}}, err) {
				return
			}
		}
	}
}

func (d *driver) observe(ctx context.Context, r request) iter.Seq2[object, error] {
	return func(yield func(object, error) bool) {
		for current, err := range d.db.Election(r.Name, 0).Observe(ctx) {
			if !yield(object{"leader": leader(current)}, err) {
				return
			}
		}
	}
}
