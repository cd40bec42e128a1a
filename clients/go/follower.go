package holdfast

import (
	"bytes"
	"context"
	"errors"
	"maps"
	"slices"
	"time"
)

const (
	// maxConfirmations is how often in a row a state may fail to be confirmed before the prefix is scanned.
	maxConfirmations = 3
	// eventPatience is how long to wait for the events that an unconfirmed state lacks.
	eventPatience = 50 * time.Millisecond
)

// idleConfirmationInterval is how often a state without events is confirmed, because a watch can stay open
// while one of its ranges no longer delivers. Tests shorten it.
var idleConfirmationInterval = 10 * time.Second

// A follower is one loop over [Client.Follow].
//
// A watch delivers each range at its own pace, so the result of applying events may have half a
// transaction. A state is therefore returned only if it comes from a snapshot scan, or if the cluster has
// confirmed that the prefix has its digest. Both are linearizable, so no state is older than the previous.
type follower struct {
	client  *Client
	prefix  string
	tracker *statusTracker
	entries map[string]Entry
	digest  keysDigest
	// buffer has the events that entries lacks. It is nil if the next state needs a scan.
	buffer *eventBuffer
	// scansOnly says that the cluster cannot confirm the states of this prefix.
	scansOnly bool
	// hasChanged says that entries may differ from the state that was returned last.
	hasChanged bool
}

// run yields states until the program leaves the loop, or returns the error that ends it.
func (f *follower) run(ctx context.Context, yield func([]Entry, error) bool) (err error) {
	defer func() {
		f.stopWatch()
		f.tracker.outdate(err)
	}()
	f.hasChanged = true
	for hasState := false; ; {
		err := f.refresh(ctx)
		next := time.Now().Add(minScanInterval)
		if err == nil {
			f.tracker.publish()
			if hasState = true; f.hasChanged && !yield(f.state(), nil) {
				return nil
			}
			f.hasChanged = false
			f.buffer.await(f.idleLimit())
		} else if errors.Is(err, ErrCompacted) || isOutage(err) && hasState {
			f.tracker.outdate(err)
		} else {
			return err
		}
		if err := sleep(ctx, time.Until(next)); err != nil {
			return err
		}
	}
}

// idleLimit is how long to wait for events before the state is confirmed without any.
func (f *follower) idleLimit() time.Duration {
	if f.scansOnly {
		return never
	}
	return idleConfirmationInterval
}

// refresh brings entries to a state that has existed since the call began.
func (f *follower) refresh(ctx context.Context) error {
	if f.buffer != nil && !f.scansOnly {
		if isConfirmed, err := f.applyAndConfirm(ctx); isConfirmed || err != nil {
			return err
		}
	}
	if f.buffer != nil && f.buffer.hasStopped() {
		err := f.buffer.err
		f.stopWatch()
		if f.hasChanged = true; err != nil && !errors.Is(err, ErrCompacted) && !isOutage(err) {
			return err
		}
	}
	return f.scan(ctx)
}

// applyAndConfirm applies events until the cluster confirms the result, and reports whether it did.
func (f *follower) applyAndConfirm(ctx context.Context) (bool, error) {
	for attempt := range maxConfirmations {
		if attempt > 0 && !f.buffer.await(eventPatience) || f.buffer.hasStopped() {
			break
		}
		f.apply(f.buffer.take())
		result, err := f.confirm(ctx)
		switch {
		case isOutage(err):
			return false, err
		case err != nil:
			// If the error is not about the condition, the scan reports it.
			f.scansOnly = isRefusal(err)
			return false, nil
		case result.Succeeded:
			return true, nil
		}
		f.tracker.outdate(nil)
	}
	return false, nil
}

// confirm asks whether the prefix has the digest of entries.
func (f *follower) confirm(ctx context.Context) (TxnResult, error) {
	// A distant deadline of ctx would replace the client's timeout, and hide a failure until then.
	ctx, cancel := context.WithTimeout(ctx, f.client.config.timeout)
	defer cancel()
	// A node shares one read among identical requests, so this one must have nothing else.
	return f.client.Txn(ctx, Txn{If: []Compare{f.digest.compare(f.prefix, prefixEnd(f.prefix))}})
}

func (f *follower) apply(events []Event) {
	for _, event := range events {
		f.hasChanged = true
		if old, exists := f.entries[event.Key]; exists {
			f.digest.remove(old)
			delete(f.entries, event.Key)
		}
		if !event.Deleted {
			f.digest.add(event.Entry)
			f.entries[event.Key] = event.Entry
		}
	}
}

// scan replaces entries with a snapshot, and restarts the watch from there.
func (f *follower) scan(ctx context.Context) error {
	f.stopWatch()
	f.tracker.catchUp()
	watch := Watch{Prefix: f.prefix}
	entries, err := f.client.collect(ctx, &watch, Snapshot())
	if err != nil {
		return err
	}
	digest := digestOf(entries)
	f.hasChanged = f.hasChanged || digest != f.digest
	f.entries, f.digest = make(map[string]Entry, len(entries)), digest
	for _, entry := range entries {
		f.entries[entry.Key] = entry
	}
	maxBytes := maxBufferedBytes
	if f.scansOnly {
		// The first event stops the watch, which leads to the next scan.
		maxBytes = 0
	}
	f.buffer = f.client.bufferEvents(ctx, watch, maxBytes, f.tracker)
	return nil
}

// state returns a sorted copy of entries, which the program may modify.
func (f *follower) state() []Entry {
	state := slices.Grow([]Entry(nil), len(f.entries))
	for _, key := range slices.Sorted(maps.Keys(f.entries)) {
		entry := f.entries[key]
		entry.Value = bytes.Clone(entry.Value)
		state = append(state, entry)
	}
	return state
}

func (f *follower) stopWatch() {
	if f.buffer != nil {
		f.buffer.close()
		f.buffer = nil
	}
}

// isRefusal reports whether the cluster does not support or permit a request, so that a retry is useless.
func isRefusal(err error) bool {
	kinds := []error{ErrInvalid, ErrFailedPrecondition, ErrTooLarge, ErrUnimplemented, ErrPermissionDenied}
	return slices.ContainsFunc(kinds, func(kind error) bool { return errors.Is(err, kind) })
}
