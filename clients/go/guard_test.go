package holdfast

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"

	pb "holdfast.example/holdfast/holdfastpb"
)

func TestGuardText(t *testing.T) {
	for _, text := range []string{"lock.42.00000000deadbeef.6a6f62", "slot.1.ffffffffffffffff.00"} {
		equal(t, must(ParseGuard(text)).String(), text)
	}
	equal(t, must(ParseGuard("lock.42.00000000deadbeef.6a6f62")), Guard{lockGuard, "job", 42, 0xdeadbeef})
	for _, text := range []string{
		"", "lock.42.deadbeef.6a", "lock.42.00000000deadbeef.", "lock.42.00000000deadbeef.6a6", "door.42.00000000deadbeef.6a",
		"lock.-1.00000000deadbeef.6a", "lock.18446744073709551616.00000000deadbeef.6a", "lock.42.00000000deadbeef.6a.6a",
	} {
		is(t, failure(ParseGuard(text)), ErrInvalid)
	}
}

func TestGuardedWriteUsesTheSessionOfItsGuard(t *testing.T) {
	var opens record[string]
	c := connect(t, fake(t, map[string]handler{
		methodSessionOpen: func(_ int, s grpc.ServerStream) error {
			opens.add(string(received(s, &pb.SessionOpenRequest{}).Key))
			return opened(s)
		},
		methodPut:    replying(&pb.PutResponse{Applied: true, Header: &pb.Header{RangeId: 99}}),
		methodDelete: puts(&record[*pb.SessionTag]{}, errBroken, refuse(pb.ErrorCode_ERROR_CODE_LOCK_NOT_HELD)),
	}))
	guard := WithGuard(Guard{lockGuard, "job", 1, 1})
	must(c.Put(t.Context(), "k", nil, guard))
	equal(t, fmt.Sprint(opens.all(), c.session.Load().anchor.Load()), "[job] 7")
	// The refusal is the stored result, so the lost response leaves no doubt.
	is(t, failure(c.Delete(t.Context(), "k", guard)), ErrLockLost)
}

func TestBadGuardsAndOptionsAreRejectedBeforeSending(t *testing.T) {
	c, ctx, guard := connect(t, fake(t, nil)), t.Context(), Guard{lockGuard, "job", 1, 1}
	for _, err := range []error{
		failure(c.Put(ctx, "k", nil, WithGuard(Guard{}))),
		failure(c.Put(ctx, "k", nil, WithGuard(guard), WithGuard(guard))),
		failure(c.Increment(ctx, "k", 1, WithGuard(guard), KeepExpiry())),
		failure(c.BatchWrite(ctx, OpPut("k", nil, WithGuard(guard)))),
		failure(c.Txn(ctx, Txn{Then: []Op{OpPut("k", nil, WithGuard(guard))}})),
		failure(c.Txn(ctx, Txn{If: []Compare{CompareGuard(guard), Absent("k"), CompareGuard(guard)}})),
		failure(c.DeletePrefixGuarded(ctx, "p", Guard{})),
		c.TransactGuarded(ctx, Guard{}, nil),
		failure(c.Put(ctx, "k", nil, KeepExpiry(), WithTTL(time.Hour))),
		failure(c.Delete(ctx, "k", KeepExpiry())),
		failure(c.Update(ctx, "k", nil, IfAbsent())),
	} {
		is(t, err, ErrInvalid)
	}
}

func appending(suffix string) func([]byte) ([]byte, error) {
	return func(old []byte) ([]byte, error) { return append(old, suffix...), nil }
}

func testGuards(t *testing.T, nodes *cluster, c *Client) {
	nodes.run(t, "keyspace", "create", "guarded", "--ranges", "4", "--splits", "never")
	c, ctx := c.Keyspace("guarded"), t.Context()
	lock := must(c.LockWithValue(ctx, "job", time.Minute, []byte("host-1")))
	equal(t, string(must(c.InspectLockDetailed(ctx, "job")).Value), "host-1")
	for name, held := range map[string]interface {
		Guard() Guard
		Release(context.Context) error
	}{"lock": lock, "leadership": must(c.Election("e", time.Minute).Campaign(ctx, nil))} {
		guard := must(ParseGuard(held.Guard().String()))
		for _, err := range guardedWrites(t, c, name, guard) {
			equal(t, err, nil)
		}
		equal(t, held.Release(ctx), nil)
		before := fmt.Sprint(scanAll(t, c, Scan{Prefix: name}))
		for _, err := range guardedWrites(t, c, name, guard) {
			is(t, err, ErrLockLost)
		}
		equal(t, fmt.Sprint(scanAll(t, c, Scan{Prefix: name})), before)
	}
	t.Run("a put keeps the expiry", func(t *testing.T) { testKeepExpiry(t, c) })
	t.Run("no update is lost", func(t *testing.T) { testUpdate(t, c) })
}

func guardedWrites(t *testing.T, c *Client, prefix string, guard Guard) []error {
	ctx, option := t.Context(), WithGuard(guard)
	return []error{
		failure(c.Put(ctx, prefix+"/put", nil, option, IfAbsent())),
		failure(c.Delete(ctx, prefix+"/put", option)),
		failure(c.Increment(ctx, prefix+"/count", 1, option)),
		failure(c.Update(ctx, prefix+"/update", appending("x"), option)),
		failure(c.Txn(ctx, Txn{If: []Compare{Exists("absent"), CompareGuard(guard)}, Else: []Op{OpPut(prefix+"/else", nil)}})),
		failure(c.DeletePrefixGuarded(ctx, prefix+"/else", guard)),
		c.TransactGuarded(ctx, guard, func(tx *Transaction) error { return failure(tx.Increment(prefix+"/count", 1)) }),
		c.TransactGuarded(ctx, guard, func(*Transaction) error { return nil }),
	}
}

func testKeepExpiry(t *testing.T, c *Client) {
	ctx := t.Context()
	must(c.Put(ctx, "ttl", nil, WithTTL(time.Hour)))
	expiry := must(c.Get(ctx, "ttl")).ExpiresAt
	must(c.Put(ctx, "ttl", []byte("a"), KeepExpiry()))
	equal(t, must(c.BatchWrite(ctx, OpPut("ttl", []byte("b"), KeepExpiry())))[0].Err, nil)
	equal(t, c.Transact(ctx, func(tx *Transaction) error {
		tx.Put("ttl", []byte("c"), KeepExpiry())
		tx.Put("new", nil, WithTTL(time.Hour))
		tx.Put("new", nil, KeepExpiry())
		return nil
	}), nil)
	equal(t, string(must(c.Update(ctx, "ttl", appending("d")))), "cd")
	equal(t, must(c.Get(ctx, "ttl")).ExpiresAt, expiry)
	equal(t, must(c.Get(ctx, "new")).ExpiresAt.IsZero(), false)
	is(t, failure(c.Put(ctx, "absent", nil, KeepExpiry())), ErrConditionFailed)
	is(t, failure(c.Txn(ctx, Txn{Then: []Op{OpPut("absent", nil, KeepExpiry())}})), ErrFailedPrecondition)
}

func testUpdate(t *testing.T, c *Client) {
	var writers sync.WaitGroup
	for range 8 {
		writers.Go(func() { must(c.Update(t.Context(), "u", appending("x"))) })
	}
	writers.Wait()
	refusal := errors.New("refused")
	is(t, failure(c.Update(t.Context(), "u", func([]byte) ([]byte, error) { return nil, refusal })), refusal)
	equal(t, string(must(c.Get(t.Context(), "u")).Value), "xxxxxxxx")
}

func TestGuardDoesNotCountAsAnOperation(t *testing.T) {
	c := connect(t, fake(t, map[string]handler{methodTxn: func(_ int, s grpc.ServerStream) error {
		return refuse(pb.ErrorCode_ERROR_CODE_LOCK_NOT_HELD)
	}}))
	for writes, want := range map[int]error{maxTxnOps: ErrLockLost, maxTxnOps + 1: ErrTooLarge} {
		is(t, c.TransactGuarded(t.Context(), must(ParseGuard("lock.42.00000000deadbeef.6a6f62")), func(tx *Transaction) error {
			for i := range writes {
				tx.Put(fmt.Sprint(i), nil)
			}
			return nil
		}), want)
	}
}
