package holdfast

import (
	"context"
	"time"
)

const (
	// cleanupTimeout is the time for giving something up after the caller's context has ended. It allows
	// for a second node.
	cleanupTimeout = 2 * time.Second
	// settleTimeout is how long a canceled request for a grant still waits for its response. Otherwise
	// the client would not know what to give up, or would do so before it is granted.
	settleTimeout = 500 * time.Millisecond
)

// linger returns a context without a deadline that is canceled some time after ctx has ended.
func linger(ctx context.Context, grace time.Duration) (context.Context, context.CancelFunc) {
	lingering, cancel := context.WithCancel(context.WithoutCancel(ctx))
	stop := context.AfterFunc(ctx, func() {
		_ = sleep(lingering, grace)
		cancel()
	})
	return lingering, func() { stop(); cancel() }
}

// forCleanup returns the context for a request that gives something up. That is often deferred, and
// runs when ctx has ended, so it gets cleanupTimeout in any case.
func forCleanup(ctx context.Context) (context.Context, context.CancelFunc) {
	deadline, hasDeadline := ctx.Deadline()
	ctx, cancel := linger(ctx, cleanupTimeout)
	if !hasDeadline {
		return ctx, cancel
	}
	ctx, stop := context.WithTimeout(ctx, max(time.Until(deadline), cleanupTimeout))
	return ctx, func() { stop(); cancel() }
}

// withdrawing is the context key of requests that Close waits for, instead of ending them.
type withdrawing struct{}

// contend begins an acquisition. Close cancels its context and waits for finish, so that it can withdraw.
func (s *shared) contend(ctx context.Context) (_ context.Context, finish func(), _ *Error) {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	if s.life.Err() != nil {
		return nil, nil, closedClient()
	}
	s.contenders.Add(1)
	ctx, cancel := joined(ctx, s.life)
	return ctx, func() { cancel(); s.contenders.Done() }, nil
}

// forWithdrawal returns the context in which a contender gives up what it has obtained.
func forWithdrawal(ctx context.Context) (context.Context, context.CancelFunc) {
	return context.WithTimeout(context.WithValue(context.WithoutCancel(ctx), withdrawing{}, true), cleanupTimeout)
}

// joined returns a child of ctx that is also canceled when other ends.
func joined(ctx, other context.Context) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancel(ctx)
	stop := context.AfterFunc(other, cancel)
	return ctx, func() { stop(); cancel() }
}

// interruption returns an error if the client is closed or ctx has ended. kind is that of the latter.
func (s *shared) interruption(ctx context.Context, kind error, message string) *Error {
	cause := ctx.Err()
	if deadline, ok := ctx.Deadline(); ok && cause == nil && !time.Now().Before(deadline) {
		cause = context.DeadlineExceeded
	}
	switch {
	case s.life.Err() != nil:
		return closedClient()
	case cause != nil:
		return &Error{kind: kind, cause: cause, Message: message}
	}
	return nil
}

func closedClient() *Error { return &Error{kind: ErrClosed, Message: "the client was closed"} }
