package holdfast

import (
	"context"
	"sync"
	"time"
)

const (
	// maxBufferedBytes bounds the events that wait for a slow loop over [Client.Follow].
	maxBufferedBytes = 16 << 20
	// eventOverheadBytes is about the size of an [Event] without its key and value.
	eventOverheadBytes = 128
)

// An eventBuffer runs the watch of a follower in the background, so that the status is maintained while
// the program handles a state. The watch stops if its events exceed the limit.
type eventBuffer struct {
	tracker  *statusTracker
	maxBytes int
	cancel   context.CancelFunc
	// news has an element if events have arrived, or the watch has resumed, since the last take.
	news chan struct{}
	// stopped is closed after err was set. err is nil if the limit was exceeded.
	stopped chan struct{}
	err     error

	// mutex guards the fields below, and orders their changes with those of tracker.
	mutex     sync.Mutex
	events    []Event
	bytes     int
	isFailing bool
	// isSealed says that the buffer accepts no further events and reports.
	isSealed bool
}

func (c *Client) bufferEvents(ctx context.Context, watch Watch, maxBytes int, tracker *statusTracker) *eventBuffer {
	b := &eventBuffer{tracker: tracker, maxBytes: maxBytes, news: make(chan struct{}, 1), stopped: make(chan struct{})}
	ctx, b.cancel = context.WithCancel(ctx)
	go func() {
		defer close(b.stopped)
		b.err = b.run(ctx, c, watch)
		b.mutex.Lock()
		defer b.mutex.Unlock()
		if !b.isSealed {
			b.isSealed = true
			tracker.outdate(b.err)
		}
	}()
	return b
}

func (b *eventBuffer) run(ctx context.Context, c *Client, watch Watch) error {
	watcher, err := c.watch(ctx, watch, b.report)
	if err != nil {
		return err
	}
	defer watcher.Close()
	for {
		events, err := watcher.Next(ctx)
		if err != nil || !b.add(events) {
			return err
		}
	}
}

// add buffers events, and reports whether they fit.
func (b *eventBuffer) add(events []Event) bool {
	b.mutex.Lock()
	defer b.mutex.Unlock()
	b.tracker.outdate(nil)
	for _, event := range events {
		b.bytes += len(event.Key) + len(event.Value) + eventOverheadBytes
	}
	if b.bytes > b.maxBytes {
		b.events, b.isSealed = nil, true
		return false
	}
	b.events = append(b.events, events...)
	b.signal()
	return true
}

// report records a failure of the watch, or with nil that it is open. A resumed watch may have a backlog,
// so the state counts as outdated until the follower has checked it.
func (b *eventBuffer) report(err error) {
	b.mutex.Lock()
	defer b.mutex.Unlock()
	if b.isSealed {
		return
	}
	if err != nil {
		b.isFailing = true
		b.tracker.outdate(err)
	} else if b.isFailing {
		b.isFailing = false
		b.signal()
	}
}

func (b *eventBuffer) signal() {
	select {
	case b.news <- struct{}{}:
	default:
	}
}

// await waits until there is news or the watch has stopped, and reports whether that was within limit.
func (b *eventBuffer) await(limit time.Duration) bool {
	select {
	case <-b.news:
	case <-b.stopped:
	case <-time.After(limit):
		return false
	}
	return true
}

// take removes and returns the buffered events.
func (b *eventBuffer) take() []Event {
	b.mutex.Lock()
	defer b.mutex.Unlock()
	select {
	case <-b.news:
	default:
	}
	if !b.isFailing && !b.isSealed {
		b.tracker.catchUp()
	}
	events := b.events
	b.events, b.bytes = nil, 0
	return events
}

func (b *eventBuffer) hasStopped() bool {
	select {
	case <-b.stopped:
		return true
	default:
		return false
	}
}

func (b *eventBuffer) close() {
	// Canceling breaks the stream, which must not be reported as a failure.
	b.mutex.Lock()
	b.isSealed = true
	b.mutex.Unlock()
	b.cancel()
	<-b.stopped
}
