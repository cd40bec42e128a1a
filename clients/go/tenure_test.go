package holdfast

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"

	pb "holdfast.example/holdfast/holdfastpb"
)

func TestLossIsVisibleBeforeTheRenewalWakes(t *testing.T) {
	c := connect(t, fake(t, nil))
	for _, isLost := range []func(*tenure, context.Context) bool{
		func(held *tenure, _ context.Context) bool { return held.Err() != nil },
		func(_ *tenure, ctx context.Context) bool { return ctx.Err() != nil },
	} {
		var now atomic.Int64
		clock := func() time.Duration { return time.Duration(now.Load()) }
		held := c.newTenure("l", ErrLockLost, term{0, time.Hour}, clock, func(context.Context) (term, *Error) {
			return term{clock(), time.Hour}, nil
		})
		ctx := held.Context()
		equal(t, isLost(held, ctx), false)
		now.Store(int64(time.Hour))
		equal(t, isLost(held, ctx), true)
		is(t, context.Cause(ctx), ErrLockLost)
	}
}

func TestLockIsLostWithoutAResponse(t *testing.T) {
	c := connect(t, fake(t, map[string]handler{
		methodLockAcquire: func(_ int, s grpc.ServerStream) error {
			return s.SendMsg(&pb.LockAcquireResponse{Acquired: true, FencingToken: 1})
		},
		methodLockKeepAlive: hang,
	}))
	lock := must(c.Lock(t.Context(), "l", time.Second))
	select {
	case <-lock.Lost():
	case <-time.After(3 * time.Second):
		t.Fatal("the lock outlived its TTL")
	}
	is(t, lock.Release(t.Context()), ErrLockLost)
}

func TestLateGrantIsConfirmed(t *testing.T) {
	c := connect(t, fake(t, map[string]handler{
		methodLockAcquire: func(n int, s grpc.ServerStream) error {
			if n == 2 {
				time.Sleep(400 * time.Millisecond)
			}
			return s.SendMsg(&pb.LockAcquireResponse{Acquired: n > 1, FencingToken: uint64(n)})
		},
		methodLockKeepAlive: func(_ int, s grpc.ServerStream) error {
			if received(s, &pb.LockKeepAliveRequest{}).FencingToken == 2 {
				return refuse(pb.ErrorCode_ERROR_CODE_LOCK_NOT_HELD)
			}
			return s.SendMsg(&pb.LockKeepAliveResponse{TtlMs: 1000})
		},
	}))
	equal(t, must(c.Lock(t.Context(), "l", time.Second)).Token(), 3)
}

// A delayed copy of the first request can be granted before the second is sent, which then finds the
// grant without extending it.
func TestGrantIsCountedFromTheFirstRequest(t *testing.T) {
	const delay = 50 * time.Millisecond
	c := connect(t, fake(t, map[string]handler{methodLockAcquire: func(n int, s grpc.ServerStream) error {
		if n == 1 {
			return errBroken
		} else if n == 2 {
			time.Sleep(delay)
		}
		return s.SendMsg(&pb.LockAcquireResponse{Acquired: n > 2, FencingToken: 1})
	}}))
	if left := must(c.Lock(t.Context(), "l", time.Hour)).Remaining(); left > time.Hour-delay {
		t.Fatalf("the lock is assumed to last for %v", left)
	}
}

func TestGivingUpWithItsOwnContext(t *testing.T) {
	reply := func(message any) handler {
		return func(_ int, s grpc.ServerStream) error { return s.SendMsg(message) }
	}
	c := connect(t, fake(t, map[string]handler{
		methodLockAcquire: reply(&pb.LockAcquireResponse{Acquired: true, FencingToken: 1}),
		methodLockRelease: reply(&pb.LockReleaseResponse{Released: true}),
		methodLeaseGrant:  reply(&pb.LeaseGrantResponse{LeaseId: 1, TtlMs: 60_000}),
		methodLeaseRevoke: reply(&pb.LeaseRevokeResponse{}),
	}))
	lock := must(c.Lock(t.Context(), "l", time.Minute))
	equal(t, lock.Release(lock.Context()), nil)
	lease := must(c.GrantLease(t.Context(), "k", time.Minute))
	ctx, cancel := context.WithTimeout(lease.Context(), time.Minute)
	defer cancel()
	equal(t, lease.Revoke(ctx), nil)
}
