package holdfast

import (
	"context"
	"sync"
	"time"
)

const (
	// A lock or lease is renewed after this fraction of its time.
	renewalsPerTTL = 3
	// renewalPause follows a renewal that failed.
	renewalPause = 100 * time.Millisecond
	// Go's timers stand still while the machine is suspended. These bound how long it takes a
	// goroutine to look at the clock afterwards.
	maxSleep   = 500 * time.Millisecond
	maxRenewal = 4 * time.Second
)

// A renewal extends a lock or lease, and returns its term.
type renewal func(context.Context) (term, *Error)

// A term is how long a lock or lease lasts, counted from before the request that granted it was sent.
type term struct {
	// from is a time on the clock of uptime.
	from   time.Duration
	length time.Duration
}

func (t term) left(now time.Duration) time.Duration { return t.length - (now - t.from) }

func (t term) untilDue(now time.Duration) time.Duration {
	return t.length/renewalsPerTTL - (now - t.from)
}

// A tenure tracks whether a lock or lease is still valid. Once it is over, it stays over.
type tenure struct {
	// lost is ErrLockLost or ErrLeaseLost.
	lost   error
	clock  func() time.Duration
	ctx    context.Context
	cancel context.CancelCauseFunc
	mutex  sync.Mutex
	term   term
}

// newTenure starts renewing in the background.
func (c *Client) newTenure(name string, lost error, first term, clock func() time.Duration, renew renewal) *tenure {
	t := &tenure{lost: lost, clock: clock, term: first}
	t.ctx, t.cancel = context.WithCancelCause(context.WithValue(context.Background(), t, true))
	go func() {
		t.keep(c.life, renew)
		if e := context.Cause(t.ctx).(*Error); e.kind == lost && c.life.Err() == nil {
			c.config.logger.Warn("holdfast: "+lost.Error(), "name", name, "reason", e.Message)
		}
	}()
	return t
}

func (t *tenure) keep(life context.Context, renew renewal) {
	timer := time.NewTimer(0)
	defer timer.Stop()
	for {
		select {
		case <-timer.C:
		case <-t.ctx.Done():
			return
		case <-life.Done():
			t.lose("the client was closed")
			return
		}
		// Only this goroutine changes the term.
		pause := t.term.untilDue(t.clock())
		if left := t.Remaining(); left > 0 && pause <= 0 {
			pause = t.renewOnce(renew, left)
		}
		timer.Reset(min(pause, maxSleep, t.Remaining()))
	}
}

// renewOnce returns the pause before the next look at the clock.
func (t *tenure) renewOnce(renew renewal, left time.Duration) time.Duration {
	ctx, cancel := context.WithTimeout(t.ctx, min(left, maxRenewal))
	defer cancel()
	next, e := renew(ctx)
	switch {
	case e == nil:
		t.mutex.Lock()
		defer t.mutex.Unlock()
		t.check()
		t.term = next
		return 0
	case e.kind == ErrLockLost || e.kind == ErrLeaseNotFound || e.kind == ErrUnknownKeyspace:
		t.lose(e.Message)
	}
	return renewalPause
}

func (t *tenure) lose(why string) { t.cancel(&Error{kind: t.lost, Message: why}) }

// check ends the tenure if its time is up, and returns the time left. The mutex must be held.
func (t *tenure) check() time.Duration {
	if t.ctx.Err() != nil {
		return 0
	}
	left := t.term.left(t.clock())
	if left <= 0 {
		t.lose("no renewal succeeded in time")
		return 0
	}
	return left
}

// giveUp ends the tenure, and returns the error with which it was lost before, if it was.
func (t *tenure) giveUp() error {
	t.Remaining()
	t.cancel(&Error{kind: ErrClosed, Message: "given up by its holder"})
	if e := context.Cause(t.ctx).(*Error); e.kind == t.lost {
		return e
	}
	return nil
}

// outlive is like forCleanup, for the request that ends the tenure. If ctx is derived from the tenure's
// own context, giving up cancels it, so only its deadline is kept.
func (t *tenure) outlive(ctx context.Context) (context.Context, context.CancelFunc) {
	if ctx.Value(t) != nil {
		deadline, _ := ctx.Deadline()
		ctx = &earlier{Context: context.WithoutCancel(ctx), deadline: deadline}
	}
	return forCleanup(ctx)
}

// Remaining returns how long it is certain to last without another renewal, or 0 if it is over.
func (t *tenure) Remaining() time.Duration {
	t.mutex.Lock()
	defer t.mutex.Unlock()
	return t.check()
}

// Err returns nil while it is valid, [ErrLockLost] or [ErrLeaseLost] once it is lost, and [ErrClosed]
// once it was given up. It reads the clock, so it is right even just after the process was paused.
func (t *tenure) Err() error {
	t.Remaining()
	return context.Cause(t.ctx)
}

// Lost returns a channel that is closed when it is lost or given up.
func (t *tenure) Lost() <-chan struct{} {
	t.Remaining()
	return t.ctx.Done()
}

// Context returns a context that is canceled when it is lost or given up. [context.Cause] says which.
func (t *tenure) Context() context.Context { return tenureContext{t.ctx, t} }

// A tenureContext reads the clock whenever it is asked.
type tenureContext struct {
	context.Context
	tenure *tenure
}

func (c tenureContext) Done() <-chan struct{} { return c.tenure.Lost() }

func (c tenureContext) Err() error {
	c.tenure.Remaining()
	return c.Context.Err()
}

// renew repeats a renewal, and returns the time before its last attempt was sent.
func (c *Client) renew(ctx context.Context, method string, request any, reply response) (time.Duration, *Error) {
	k := c.newCall(ctx, 0)
	for {
		sent := uptime()
		failure := k.attempt(method, request, reply)
		if failure == nil {
			return sent, nil
		}
		if e := k.backOff(failure); e != nil {
			return 0, e
		}
	}
}
