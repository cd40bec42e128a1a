package holdfast

import (
	"bytes"
	"fmt"
	"sync"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	pb "holdfast.example/holdfast/holdfastpb"
)

var errNotHere = refuse(pb.ErrorCode_ERROR_CODE_NOT_HERE)

// inherited opens the first session, and then refuses like a young child that has inherited it.
func inherited(n int, s grpc.ServerStream) error {
	if n == 2 {
		return errExpired
	}
	return opened(s)
}

func TestWriteInDoubtSurvivesTheRefusalOfAnInheritedSession(t *testing.T) {
	var tags record[*pb.SessionTag]
	put := puts(&tags, errBroken, errExpired, errNotHere)
	c := connect(t, fake(t, map[string]handler{methodSessionOpen: inherited, methodPut: put}))
	must(c.Put(t.Context(), "k", nil))
	equal(t, len(tags.all()), 4)
	for _, tag := range tags.all() {
		equal(t, proto.Equal(tag, tags.all()[0]), true)
	}
}

func TestSessionThatHasEndedInANewChildIsReplaced(t *testing.T) {
	var tags record[*pb.SessionTag]
	c := connect(t, fake(t, map[string]handler{methodSessionOpen: inherited, methodPut: puts(&tags, errNotHere, errNotHere)}))
	must(c.Put(t.Context(), "k", nil))
	equal(t, bytes.Equal(tags.all()[0].ClientId, tags.all()[2].ClientId), false)
}

func TestRetryDoesNotRunInAChildOfANewKeyspace(t *testing.T) {
	var tags record[*pb.SessionTag]
	replaced := func(int, grpc.ServerStream) error { return refuse(pb.ErrorCode_ERROR_CODE_UNKNOWN_KEYSPACE) }
	c := connect(t, fake(t, map[string]handler{methodSessionKeepAlive: replaced, methodPut: puts(&tags, errBroken, errNotHere)}))
	is(t, failure(c.Put(t.Context(), "k", nil)), ErrOutcomeUnknown)
	equal(t, len(tags.all()), 2)
}

func TestAnchorFollowsTheHalfThatIsWrittenTo(t *testing.T) {
	const child = 8
	c := connect(t, fake(t, map[string]handler{
		methodSessionKeepAlive: func(_ int, s grpc.ServerStream) error {
			if received(s, &pb.SessionKeepAliveRequest{}).RangeId != child {
				return errExpired
			}
			return opened(s)
		},
		methodSessionOpen: func(n int, s grpc.ServerStream) error {
			return s.SendMsg(&pb.SessionOpenResponse{Header: &pb.Header{RangeId: uint64(100 + n)}})
		},
		methodPut: func(n int, s grpc.ServerStream) error {
			if n == 2 || n == 3 {
				return []error{errBroken, errExpired}[n-2]
			}
			return s.SendMsg(&pb.PutResponse{Applied: true, Header: &pb.Header{RangeId: child}})
		},
	}))
	must(c.Put(t.Context(), "upper half", nil))
	must(c.Put(t.Context(), "another range", nil))
}

// Each key is in a child of its own, which reports a session that it lacks as NOT_HERE.
func TestNewChildrenGetTheSessionInFewRounds(t *testing.T) {
	var open sync.Map
	var rounds record[int]
	isOpen := func(key []byte) bool { _, found := open.Load(string(key)); return found }
	c := connect(t, fake(t, map[string]handler{
		methodSessionOpen: func(_ int, s grpc.ServerStream) error {
			open.Store(string(received(s, &pb.SessionOpenRequest{}).Key), nil)
			return opened(s)
		},
		methodPut: func(_ int, s grpc.ServerStream) error {
			if !isOpen(received(s, &pb.PutRequest{}).Key) {
				return errNotHere
			}
			return s.SendMsg(&pb.PutResponse{Applied: true})
		},
		methodBatchWrite: func(n int, s grpc.ServerStream) error {
			rounds.add(n)
			var reply pb.BatchWriteResponse
			for _, item := range received(s, &pb.BatchWriteRequest{}).Items {
				result := &pb.BatchWriteResult{Applied: true}
				if !isOpen(item.GetDelete().Key) {
					result.Status = &pb.ItemStatus{GrpcCode: 14, Error: &pb.ErrorInfo{Code: pb.ErrorCode_ERROR_CODE_NOT_HERE}}
				}
				reply.Results = append(reply.Results, result)
			}
			return s.SendMsg(&reply)
		},
	}))
	var ops []Op
	for i := range 200 {
		ops = append(ops, OpDelete(fmt.Sprint(i)))
	}
	for _, result := range must(c.BatchWrite(t.Context(), ops...)) {
		equal(t, result.Err, nil)
	}
	equal(t, len(rounds.all()), 6)
	must(c.Put(t.Context(), "k", nil))
}
