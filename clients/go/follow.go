package holdfast

import (
	"context"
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
// states in between may be skipped. There is at most one state per 100 ms.
//
// It keeps the keys in memory, applies the events of one watch, and has the cluster confirm each state. If
// the keys change too fast for that, it reads the prefix again. It always does so with more than 100,000
// keys, and before Holdfast 0.4.0. Otherwise it also confirms the state after every 10 s without an event.
//
// After the first state, it reconnects for as long as ctx lasts. An error is the last element. To notice
// an outage meanwhile, use [Client.FollowWithStatus].
func (c *Client) Follow(ctx context.Context, prefix string) iter.Seq2[[]Entry, error] {
	states, _ := c.FollowWithStatus(ctx, prefix)
	return states
}

// FollowWithStatus is like [Client.Follow], and also returns a function that reports whether the latest
// state is outdated. That function sends no request, and any goroutine can call it at any time. It
// describes one loop over the states, so do not run several at once.
func (c *Client) FollowWithStatus(ctx context.Context, prefix string) (iter.Seq2[[]Entry, error], func() FollowStatus) {
	tracker := &statusTracker{since: time.Now()}
	return func(yield func([]Entry, error) bool) {
		f := &follower{client: c, prefix: prefix, tracker: tracker}
		if err := f.run(ctx, yield); err != nil {
			yield(nil, err)
		}
	}, tracker.status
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

func sleep(ctx context.Context, pause time.Duration) error {
	select {
	case <-time.After(pause):
	case <-ctx.Done():
	}
	return ctx.Err()
}
