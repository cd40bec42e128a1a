package holdfast

import (
	"bytes"
	"context"
	"iter"
	"log/slog"
	"slices"
	"sync"

	pb "holdfast.example/holdfast/holdfastpb"
)

// A Watch selects changes. The zero value selects all changes to the keyspace from now on.
type Watch struct {
	// Key selects one key, and Prefix the keys that start with it. Set at most one of them.
	Key, Prefix string
	// FromRevision is the first revision to deliver, or 0 for now. It is deprecated for a prefix without
	// a {tag}: each range has its own revisions, so the watch can skip changes or fail with
	// [ErrFutureRevision]. Use [Client.ScanAndWatch].
	FromRevision uint64
	// ResumeToken continues an earlier watch of the same keys, even one of another process.
	ResumeToken []byte
	// Previous includes the previous entry in each event.
	Previous bool
	// NoPuts and NoDeletes omit events of that kind.
	NoPuts, NoDeletes bool
}

// An Event is a change to one key.
type Event struct {
	// Entry is the entry after the change. After a delete, only Key and Revision are set.
	Entry
	// Deleted reports whether the key was deleted or has expired.
	Deleted bool
	// Previous is the entry before the change, if it was requested, existed and is not compacted.
	Previous *Entry
	// Range is the ID of the key's range. Events of one range arrive in the order of their revisions.
	Range uint64
}

// A Watcher delivers the changes that a [Watch] selects. If a node fails, it continues on another
// without skipping or repeating events. It is safe for concurrent use, and each event is returned once.
type Watcher struct {
	stop    context.CancelCauseFunc
	updates chan update
	// err is set before updates is closed.
	err error
	// reading is held by the caller that takes events, and protects rest.
	reading chan struct{}
	rest    update
	mutex   sync.Mutex
	token   []byte
}

// An update has the events of complete revisions, and the token that covers them.
type update struct {
	events []Event
	token  []byte
}

var warnOfBareRevision = sync.OnceFunc(func() {
	slog.Warn("holdfast: FromRevision is deprecated for a prefix without a {tag}, because the watch can skip " +
		"changes once the keyspace has several ranges; use ScanAndWatch")
})

// Watch starts a watch, which sees every change that is made after Watch returns. It lasts until ctx
// ends or it is closed. The client's timeout applies only to starting it.
func (c *Client) Watch(ctx context.Context, watch Watch) (*Watcher, error) {
	return c.watch(ctx, watch, func(error) {})
}

// watch starts a watch whose feed has the function report.
func (c *Client) watch(ctx context.Context, watch Watch, report func(error)) (*Watcher, error) {
	if watch.Key != "" && watch.Prefix != "" {
		return nil, invalid("a watch can have a key or a prefix, but not both")
	}
	key := watch.Key + watch.Prefix
	if err := checkSize("key", len(key), MaxKeyBytes); err != nil {
		return nil, err
	}
	if watch.FromRevision != 0 && watch.Key == "" && !hasTag(key) {
		warnOfBareRevision()
	}
	ctx, stop := context.WithCancelCause(ctx)
	f := &feed{client: c, report: report, create: &pb.WatchCreate{
		WatchId: 1, Keyspace: c.keyspace, Key: []byte(key), Prefix: watch.Key == "",
		FromRevision: watch.FromRevision, ResumeToken: bytes.Clone(watch.ResumeToken), Previous: watch.Previous,
		NoPuts: watch.NoPuts, NoDeletes: watch.NoDeletes, Parts: true,
	}}
	k := c.newCall(ctx, 0)
	if e := f.open(&k); e != nil {
		stop(nil)
		return nil, e
	}
	w := &Watcher{stop: stop, updates: make(chan update), reading: make(chan struct{}, 1), token: f.create.ResumeToken}
	go func() {
		defer close(w.updates)
		defer stop(nil)
		if w.err = f.run(ctx, w.updates); context.Cause(ctx) == ErrClosed {
			w.err = &Error{kind: ErrClosed, Message: "the watch was closed"}
		}
	}()
	return w, nil
}

// Next waits for the events of one or more complete revisions of one range. If ctx ends first, Next
// returns its error and the watch continues. Any other error ends the watch. After [ErrCompacted], start
// again with [Client.ScanAndWatch].
func (w *Watcher) Next(ctx context.Context) ([]Event, error) {
	return w.take(ctx, func(_, _ *Event) bool { return true })
}

// NextGroup is like [Watcher.Next], but returns the events of exactly one revision: the selected changes
// of one transaction in one range.
func (w *Watcher) NextGroup(ctx context.Context) ([]Event, error) {
	return w.take(ctx, func(first, other *Event) bool { return first.Range == other.Range && first.Revision == other.Revision })
}

// Events returns the events one by one. An error, as from [Watcher.Next], is the last element. Leaving
// the loop loses no event and does not close the watch.
func (w *Watcher) Events(ctx context.Context) iter.Seq2[Event, error] {
	return func(yield func(Event, error) bool) {
		for {
			events, err := w.take(ctx, func(_, _ *Event) bool { return false })
			if err != nil {
				yield(Event{}, err)
				return
			}
			if !yield(events[0], nil) {
				return
			}
		}
	}
}

// take returns the next event, and those after it that belong with it.
func (w *Watcher) take(ctx context.Context, belongs func(first, other *Event) bool) ([]Event, error) {
	select {
	case w.reading <- struct{}{}:
		defer func() { <-w.reading }()
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	for len(w.rest.events) == 0 {
		var open bool
		select {
		case w.rest, open = <-w.updates:
			if !open {
				return nil, w.err
			}
			w.advance()
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
	count := 1
	for count < len(w.rest.events) && belongs(&w.rest.events[0], &w.rest.events[count]) {
		count++
	}
	events := slices.Clip(w.rest.events[:count])
	w.rest.events = w.rest.events[count:]
	w.advance()
	return events, nil
}

// advance publishes the token once all events that it covers have been handed over.
func (w *Watcher) advance() {
	if len(w.rest.events) == 0 {
		w.mutex.Lock()
		defer w.mutex.Unlock()
		w.token = w.rest.token
	}
}

// ResumeToken returns a token for [Watch.ResumeToken]. After [Watcher.Next], it covers exactly the
// events returned so far. [Watcher.Events] and [Watcher.NextGroup] advance it with the last event that
// Next would have returned, so resuming may repeat some events or whole groups, but never skips one.
func (w *Watcher) ResumeToken() []byte {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	return bytes.Clone(w.token)
}

// Close ends the watch.
func (w *Watcher) Close() { w.stop(ErrClosed) }
