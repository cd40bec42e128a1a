package holdfast

import (
	"fmt"
	"iter"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"

	pb "holdfast.example/holdfast/holdfastpb"
)

func testFollow(t *testing.T, nodes *cluster, c *Client) {
	nodes.run(t, "keyspace", "create", "followed", "--ranges", "4", "--splits", "never")
	c, ctx := c.Keyspace("followed"), within(t, time.Minute)
	next, stop := iter.Pull2(c.Follow(ctx, "f/"))
	defer stop()
	for _, ops := range [][]Op{
		{OpPut("f/a", []byte("1"))},
		{OpPut("f/b", []byte("2"), WithTTL(time.Hour)), OpPut("f/c", []byte("3")), OpPut("f/d", nil)},
		{OpDelete("f/b"), OpIncrement("f/c", 1)},
		{OpDeletePrefix("f/")},
	} {
		must(c.Txn(ctx, Txn{Then: ops}))
		state, err, _ := next()
		equal(t, fmt.Sprint(must(state, err)), fmt.Sprint(scanAll(t, c, Scan{Prefix: "f/"})))
		// The program owns a state.
		for _, entry := range state {
			clear(entry.Value)
		}
	}

	// A scan would hide a digest that the cluster does not confirm.
	f := &follower{client: c, prefix: "f/", tracker: &statusTracker{}}
	defer f.stopWatch()
	equal(t, f.scan(ctx), nil)
	for _, op := range []Op{OpPut("f/a", nil), OpPut("f/b", nil), OpPut("f/a", nil), OpDelete("f/b")} {
		must(c.Txn(ctx, Txn{Then: []Op{op}}))
		f.buffer.await(never)
		equal(t, must(f.applyAndConfirm(ctx)), true)
	}
}

// A followedNode is a fake node whose scans return the key "k" with the number of the scan.
type followedNode struct {
	scans, watches, confirmations atomic.Int64
	// responses go to the watch. nil breaks its stream.
	responses chan *pb.WatchResponse
	isDown    atomic.Bool
	next      func() string
	status    func() FollowStatus
}

func follow(t *testing.T, confirm func(digest *pb.KeysDigest) (bool, error), options ...Option) *followedNode {
	node := &followedNode{responses: make(chan *pb.WatchResponse)}
	c := connect(t, fake(t, map[string]handler{
		methodScan: func(n int, s grpc.ServerStream) error {
			entry := &pb.Entry{Key: []byte("k"), Value: fmt.Append(nil, "scan", node.scans.Add(1)), Revision: uint64(n)}
			return s.SendMsg(&pb.ScanResponse{Snapshot: true, WatchToken: []byte("token"), Entries: []*pb.Entry{entry}})
		},
		methodWatch: node.watch,
		methodTxn: func(_ int, s grpc.ServerStream) error {
			node.confirmations.Add(1)
			request := received(s, &pb.TxnRequest{})
			if len(request.Compares) != 1 || request.Session != nil || len(request.Success)+len(request.Failure) > 0 {
				t.Errorf("nodes cannot share the confirmation %v", request)
			}
			holds, err := confirm(request.Compares[0].GetInterval().GetDigest())
			if err != nil {
				return err
			}
			return s.SendMsg(&pb.TxnResponse{Succeeded: holds})
		},
	}), options...)
	states, status := c.FollowWithStatus(within(t, time.Minute), "k")
	equal(t, status().Outdated, true)
	next, stop := iter.Pull2(states)
	t.Cleanup(stop)
	node.status, node.next = status, func() string {
		state, err, _ := next()
		if err != nil {
			return err.Error()
		}
		return stateText(state)
	}
	equal(t, node.next(), "k=scan1")
	equal(t, status(), FollowStatus{})
	return node
}

func (node *followedNode) watch(_ int, s grpc.ServerStream) error {
	node.watches.Add(1)
	if node.isDown.Load() {
		return errBroken
	}
	for reply := (&pb.WatchResponse{Created: true, ResumeToken: []byte("token")}); reply != nil; {
		_ = s.SendMsg(reply)
		select {
		case reply = <-node.responses:
		case <-s.Context().Done():
			return nil
		}
	}
	return errBroken
}

func (node *followedNode) put(key string, value []byte) {
	node.responses <- &pb.WatchResponse{Events: []*pb.WatchEvent{{Entry: &pb.Entry{Key: []byte(key), Value: value, Revision: 9}}}}
}

func (node *followedNode) requests() string {
	return fmt.Sprint(node.scans.Load(), " scans, ", node.confirmations.Load(), " confirmations")
}

func always(holds bool) func(*pb.KeysDigest) (bool, error) {
	return func(*pb.KeysDigest) (bool, error) { return holds, nil }
}

func TestFollowKeepsOneWatchAndSkipsHalfATransaction(t *testing.T) {
	var node *followedNode
	node = follow(t, func(digest *pb.KeysDigest) (bool, error) {
		if digest.Count == 2 {
			node.put("k2", nil)
		}
		return digest.Count != 2, nil
	})
	node.put("k", []byte("event"))
	equal(t, node.next(), "k=event")
	node.put("k1", nil)
	equal(t, node.next(), "k=event k1= k2=")
	equal(t, node.requests(), "1 scans, 3 confirmations")
	equal(t, node.watches.Load(), 1)
}

func TestFollowScansIfNoEventCompletesTheState(t *testing.T) {
	node := follow(t, always(false))
	node.put("k1", nil)
	equal(t, node.next(), "k=scan2")
	equal(t, node.requests(), "2 scans, 1 confirmations")
}

func TestFollowScansAfterThreeFailedConfirmations(t *testing.T) {
	var node *followedNode
	node = follow(t, func(*pb.KeysDigest) (bool, error) { node.put("k1", nil); return false, nil })
	node.put("k1", nil)
	equal(t, node.next(), "k=scan2")
	equal(t, node.requests(), "2 scans, 3 confirmations")
}

func TestFollowOnlyScansAfterARefusal(t *testing.T) {
	for _, code := range []pb.ErrorCode{pb.ErrorCode_ERROR_CODE_INVALID, pb.ErrorCode_ERROR_CODE_FAILED_PRECONDITION} {
		node := follow(t, func(*pb.KeysDigest) (bool, error) { return false, refuse(code) })
		for scan := range int64(2) {
			eventually(t, func() bool { return node.watches.Load() > scan })
			node.put("k1", nil)
			equal(t, node.next(), fmt.Sprint("k=scan", scan+2))
			equal(t, node.status(), FollowStatus{})
		}
		equal(t, node.requests(), "3 scans, 1 confirmations")
	}
}

func shortenIdleConfirmations(t *testing.T) {
	interval := idleConfirmationInterval
	idleConfirmationInterval = time.Millisecond
	t.Cleanup(func() { idleConfirmationInterval = interval })
}

func TestIdleFollowNoticesAChangeWithoutAnEvent(t *testing.T) {
	shortenIdleConfirmations(t)
	var node *followedNode
	node = follow(t, func(*pb.KeysDigest) (bool, error) { return node.confirmations.Load() < 3, nil })
	equal(t, node.next(), "k=scan2")
	equal(t, node.requests(), "2 scans, 3 confirmations")
}

func TestIdleFollowReportsAFailedConfirmation(t *testing.T) {
	shortenIdleConfirmations(t)
	var isDown atomic.Bool
	isDown.Store(true)
	node := follow(t, func(*pb.KeysDigest) (bool, error) {
		if isDown.Load() {
			return false, errBroken
		}
		return true, nil
	}, WithTimeout(time.Second))
	next := make(chan string)
	go func() { next <- node.next() }()
	eventually(t, func() bool { return node.status().Outdated })
	is(t, node.status().Err, ErrUnavailable)
	isDown.Store(false)
	eventually(t, func() bool { return node.status() == FollowStatus{} })
	node.put("k", []byte("event"))
	equal(t, <-next, "k=event")
}

func TestFollowScansInsteadOfBufferingTooMuch(t *testing.T) {
	node := follow(t, always(false))
	node.put("k1", make([]byte, maxBufferedBytes))
	equal(t, node.next(), "k=scan2")
	equal(t, node.requests(), "2 scans, 0 confirmations")
}

func TestFollowStatusReportsChangesAndFailures(t *testing.T) {
	node := follow(t, always(true))
	node.put("k", nil)
	eventually(t, func() bool { return node.status().Outdated })
	equal(t, node.status().Err, nil)
	equal(t, node.next(), "k=")
	equal(t, node.status(), FollowStatus{})

	node.isDown.Store(true)
	node.responses <- nil
	eventually(t, func() bool { return node.status().Err != nil })
	first := node.status()
	is(t, first.Err, ErrUnavailable)
	eventually(t, func() bool { return node.watches.Load() > 3 })
	equal(t, node.status().Since, first.Since)

	// The status recovers without a further state, so the next element is the error.
	last := make(chan string)
	go func() { last <- node.next() }()
	node.isDown.Store(false)
	eventually(t, func() bool { return node.status() == FollowStatus{} })
	node.responses <- &pb.WatchResponse{Canceled: true, CancelError: &pb.ErrorInfo{Code: pb.ErrorCode_ERROR_CODE_PERMISSION_DENIED}}
	equal(t, <-last, "holdfast: permission denied")
	is(t, node.status().Err, ErrPermissionDenied)
}
