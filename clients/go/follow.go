package holdfast

import (
	"context"
	"errors"
	"iter"
	"time"
)

// minScanInterval limits the load that [Client.Follow] causes on a busy prefix.
const minScanInterval = 100 * time.Millisecond

// ScanAndWatch returns the keys that start with watch.Prefix, and a watcher of exactly the later
// changes. The options apply to the scan. Key, FromRevision and ResumeToken must not be set.
func (c *Client) ScanAndWatch(ctx context.Context, watch Watch, options ...ReadOption) ([]Entry, *Watcher, error) {
	if watch.Key != "" || watch.FromRevision != 0 || len(watch.ResumeToken) > 0 {
		return nil, nil, invalid("a watch that follows a scan cannot have a Key, FromRevision or ResumeToken")
	}
	entries, err := c.collect(ctx, &watch, options...)
	if err != nil {
		return nil, nil, err
	}
	watcher, err := c.Watch(ctx, watch)
	if err != nil {
		return nil, nil, err
	}
	return entries, watcher, nil
}

// Follow returns all keys that start with prefix, sorted: now, and again after every change. Each state
// existed at one moment, so it never has half a transaction. None is older than the one before, but
// states in between may be skipped. The prefix is read again for each, at most every 100 ms.
//
// After the first state, it reconnects for as long as ctx lasts. An error is the last element.
func (c *Client) Follow(ctx context.Context, prefix string) iter.Seq2[[]Entry, error] {
	return func(yield func([]Entry, error) bool) {
		for hasState := false; ; {
			next := time.Now().Add(minScanInterval)
			watch := Watch{Prefix: prefix}
			entries, err := c.collect(ctx, &watch, Snapshot())
			if err == nil {
				if hasState = true; !yield(entries, nil) {
					return
				}
				err = c.awaitChange(ctx, watch)
			}
			if err == nil || errors.Is(err, ErrCompacted) || isOutage(err) && hasState {
				err = sleep(ctx, time.Until(next))
			}
			if err != nil {
				yield(nil, err)
				return
			}
		}
	}
}

// collect reads the prefix of watch, and makes watch start after that scan.
func (c *Client) collect(ctx context.Context, watch *Watch, options ...ReadOption) (entries []Entry, _ error) {
	options = append([]ReadOption{SaveWatchToken(&watch.ResumeToken)}, options...)
	for entry, err := range c.Scan(ctx, Scan{Prefix: watch.Prefix}, options...) {
		if err != nil {
			return nil, err
		}
		entries = append(entries, entry)
	}
	return entries, nil
}

func (c *Client) awaitChange(ctx context.Context, watch Watch) error {
	watcher, err := c.Watch(ctx, watch)
	if err != nil {
		return err
	}
	defer watcher.Close()
	_, err = watcher.Next(ctx)
	return err
}

func sleep(ctx context.Context, pause time.Duration) error {
	select {
	case <-time.After(pause):
	case <-ctx.Done():
	}
	return ctx.Err()
}
