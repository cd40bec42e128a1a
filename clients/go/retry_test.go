package holdfast

import (
	"bytes"
	"context"
	"fmt"
	"net"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	pb "holdfast.example/holdfast/holdfastpb"
)

func TestRetryKeepsItsNumber(t *testing.T) {
	var tags record[*pb.SessionTag]
	noQuorum := refuse(pb.ErrorCode_ERROR_CODE_NO_QUORUM)
	c := connect(t, fake(t, map[string]handler{methodPut: puts(&tags, errBroken, noQuorum, errExpired)}))
	must(c.Put(t.Context(), "k", nil))
	equal(t, len(tags.all()), 4)
	for _, tag := range tags.all() {
		equal(t, proto.Equal(tag, tags.all()[0]), true)
	}
}

func TestEndedSession(t *testing.T) {
	secondOpenFails := func(n int, s grpc.ServerStream) error {
		if n == 2 {
			return errExpired
		}
		return opened(s)
	}
	replaced := func(int, grpc.ServerStream) error { return refuse(pb.ErrorCode_ERROR_CODE_UNKNOWN_KEYSPACE) }
	for method, ends := range map[string]handler{methodSessionOpen: secondOpenFails, methodSessionKeepAlive: replaced} {
		// A range that refuses Open may have inherited the session, so the write is sent once more.
		expired := []error{errExpired}
		if method == methodSessionOpen {
			expired = append(expired, errExpired)
		}
		var tags, unsure record[*pb.SessionTag]
		c := connect(t, fake(t, map[string]handler{method: ends, methodPut: puts(&tags, expired...)}))
		must(c.Put(t.Context(), "k", nil))
		equal(t, bytes.Equal(tags.all()[0].ClientId, tags.all()[len(expired)].ClientId), false)

		failures := append([]error{errBroken}, expired...)
		c = connect(t, fake(t, map[string]handler{method: ends, methodPut: puts(&unsure, failures...)}))
		is(t, failure(c.Put(t.Context(), "k", nil)), ErrOutcomeUnknown)
		equal(t, len(unsure.all()), len(failures))
		must(c.Put(t.Context(), "k", nil))
	}
}

func TestRefusalAfterALostResponse(t *testing.T) {
	for code, want := range map[pb.ErrorCode]error{
		pb.ErrorCode_ERROR_CODE_PERMISSION_DENIED: ErrOutcomeUnknown,
		pb.ErrorCode_ERROR_CODE_UNKNOWN_KEYSPACE:  ErrOutcomeUnknown,
		pb.ErrorCode_ERROR_CODE_LEASE_NOT_FOUND:   ErrLeaseNotFound,
	} {
		c := connect(t, fake(t, map[string]handler{methodPut: puts(&record[*pb.SessionTag]{}, errBroken, refuse(code))}))
		is(t, failure(c.Put(t.Context(), "k", nil)), want)
	}
}

func TestAbandonedWriteIsUnknownAndMovesTheWatermark(t *testing.T) {
	var tags record[*pb.SessionTag]
	ctx, cancel := context.WithCancel(t.Context())
	c := connect(t, fake(t, map[string]handler{methodPut: func(n int, s grpc.ServerStream) error {
		if n == 1 {
			cancel()
			return hang(n, s)
		}
		return puts(&tags)(n, s)
	}}))
	is(t, failure(c.Put(ctx, "k", nil)), ErrOutcomeUnknown, context.Canceled)
	is(t, failure(c.Put(ctx, "k", nil)), context.Canceled)
	must(c.Put(t.Context(), "k", nil))
	equal(t, tags.all()[0].Watermark, tags.all()[0].Seq)
	equal(t, tags.all()[0].Seq > 1, true)
}

func TestWindow(t *testing.T) {
	c, w := connect(t, fake(t, nil)), newWindow()
	take := func(count int, limit time.Duration) (uint64, uint64, *Error) {
		k := c.newCall(within(t, limit), 0)
		return w.take(&k, count)
	}
	take(1, time.Second)
	take(windowSize-1, time.Second)
	w.finish(2, windowSize-1)
	_, _, e := take(1, 20*time.Millisecond)
	is(t, e, context.DeadlineExceeded)
	time.AfterFunc(20*time.Millisecond, func() { w.finish(1, 1) })
	first, watermark, _ := take(maxBatchItems, 5*time.Second)
	equal(t, [2]uint64{first, watermark}, [2]uint64{windowSize + 1, windowSize + 1})
}

func TestUnsentWriteIsNotUnknown(t *testing.T) {
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	c := connect(t, listener.Addr().String())
	// With an open session, the put itself is what fails.
	c.session.Load().anchor.Store(7)
	is(t, failure(c.Put(within(t, 100*time.Millisecond), "k", nil)), ErrUnavailable, context.DeadlineExceeded)
	listener.Close()
	err := failure(c.Put(within(t, time.Second), "k", nil))
	is(t, err, ErrUnavailable, context.DeadlineExceeded)
	equal(t, strings.Contains(err.Error(), "connection refused"), true)
	c.Close()
	is(t, failure(c.Put(t.Context(), "k", nil)), ErrClosed)
}

func TestSilentNodeDoesNotUseUpTheDeadline(t *testing.T) {
	var tags record[*pb.SessionTag]
	c := connect(t, fake(t, map[string]handler{methodPut: hang})+","+fake(t, map[string]handler{methodPut: puts(&tags)}))
	c.preferred.Store(0)
	for !c.endpoints[0].isReady() {
		time.Sleep(time.Millisecond)
	}
	must(c.Put(within(t, time.Second), "k", nil))
	equal(t, tags.all()[0].Seq, 1)
}

func TestPrefixDeleteIsNotRepeated(t *testing.T) {
	c := connect(t, fake(t, map[string]handler{methodDelete: func(n int, s grpc.ServerStream) error {
		if n <= 2 {
			return []error{refuse(pb.ErrorCode_ERROR_CODE_NOT_READY), errBroken}[n-1]
		}
		return s.SendMsg(&pb.DeleteResponse{})
	}}))
	is(t, failure(c.DeletePrefix(t.Context(), "p")), ErrOutcomeUnknown)
}

func TestBatchRepeatsOnlyUnansweredItems(t *testing.T) {
	var sent record[uint64]
	c := connect(t, fake(t, map[string]handler{methodBatchWrite: func(n int, s grpc.ServerStream) error {
		var reply pb.BatchWriteResponse
		for _, item := range received(s, &pb.BatchWriteRequest{}).Items {
			sent.add(item.Seq)
			result := &pb.BatchWriteResult{Applied: true, Revision: item.Seq}
			if n == 1 && item.Seq > 1 {
				result.Status = &pb.ItemStatus{GrpcCode: 10, Error: &pb.ErrorInfo{Code: pb.ErrorCode_ERROR_CODE_OUTCOME_UNKNOWN}}
			} else if item.Seq == 3 {
				result.Status = &pb.ItemStatus{GrpcCode: 7, Error: &pb.ErrorInfo{Code: pb.ErrorCode_ERROR_CODE_PERMISSION_DENIED}}
			}
			reply.Results = append(reply.Results, result)
		}
		return s.SendMsg(&reply)
	}}))
	results := must(c.BatchWrite(t.Context(), OpDelete("a"), OpDelete("b"), OpDelete("c")))
	equal(t, fmt.Sprint(sent.all()), "[1 2 3 2 3]")
	equal(t, results[1].Revision, 2)
	is(t, results[2].Err, ErrOutcomeUnknown)
}

func TestBadInputIsRejectedBeforeSending(t *testing.T) {
	address := fake(t, nil)
	c, ctx := connect(t, address), t.Context()
	is(t, failure(c.Put(ctx, "k", make([]byte, MaxValueBytes+1))), ErrTooLarge)
	large := make([]byte, MaxValueBytes)
	is(t, failure(c.Txn(ctx, Txn{Then: []Op{OpPut("a", large), OpPut("b", large)}})), ErrTooLarge)
	for _, err := range []error{
		failure(c.Put(ctx, "", nil)),
		failure(c.Put(ctx, "k", nil, WithTTL(0))),
		failure(c.Put(ctx, "k", nil, IfAbsent(), IfRevision(1))),
		failure(c.Increment(ctx, "k", 1, IfAbsent())),
		failure(c.DeletePrefix(ctx, "")),
		failure(c.Txn(ctx, Txn{Then: []Op{OpPut("k", nil, IfAbsent())}})),
		failure(c.Txn(ctx, Txn{If: []Compare{{}}})),
		failure(c.BatchWrite(ctx, OpGet("k"))),
		failure(c.Keyspace("\xff").Put(ctx, "k", nil)),
		failure(Connect("")),
		failure(Connect("http://" + address)),
		failure(Connect(address, WithToken("secret"))),
	} {
		is(t, err, ErrInvalid)
	}
}
