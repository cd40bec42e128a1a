package holdfast

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"

	"holdfast.example/holdfast/internal/pb"
)

func TestLossIsVisibleBeforeTheRenewalWakes(t *testing.T) {
	c := connect(t, fake(t, nil))
	for _, isLost := range []func(*tenure, context.Context) bool{
		func(held *tenure, _ context.Context) bool { return held.Err() != nil },
		func(_ *tenure, ctx context.Context) bool { return ctx.Err() != nil },
	} {
		var now atomic.Int64
		clock := func() time.Duration { return time.Duration(now.Load()) }
		held := c.newTenure(ErrLockLost, term{0, time.Hour}, clock, func(context.Context) (term, *Error) {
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
		methodLockKeepAlive: func(int, grpc.ServerStream) error { return refuse(pb.ErrorCode_ERROR_CODE_LOCK_NOT_HELD) },
	}))
	equal(t, must(c.Lock(t.Context(), "l", time.Second)).Token(), 3)
}
