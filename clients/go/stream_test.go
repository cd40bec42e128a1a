package holdfast

import (
	"fmt"
	"testing"

	"google.golang.org/grpc"

	pb "holdfast.example/holdfast/holdfastpb"
)

func TestWatchRepeatsAnIncompleteRevisionWhole(t *testing.T) {
	var tokens record[string]
	event := func(key string) []*pb.WatchEvent { return []*pb.WatchEvent{{Entry: &pb.Entry{Key: []byte(key)}}} }
	c := connect(t, fake(t, map[string]handler{methodWatch: func(n int, s grpc.ServerStream) error {
		tokens.add(string(received(s, &pb.WatchRequest{}).GetCreate().GetResumeToken()))
		_ = s.SendMsg(&pb.WatchResponse{Created: true, ResumeToken: []byte("start")})
		_ = s.SendMsg(&pb.WatchResponse{Events: event("a"), More: true})
		if n == 1 {
			return errBroken
		}
		_ = s.SendMsg(&pb.WatchResponse{Events: event("b"), ResumeToken: []byte("end")})
		return s.SendMsg(&pb.WatchResponse{Canceled: true, CancelError: &pb.ErrorInfo{Code: pb.ErrorCode_ERROR_CODE_COMPACTED}})
	}}))
	w := must(c.Watch(t.Context(), Watch{}))
	for _, want := range []string{"a start", "b end"} {
		for event, err := range w.Events(t.Context()) {
			equal(t, must(event, err).Key+" "+string(w.ResumeToken()), want)
			break
		}
	}
	is(t, failure(w.Next(t.Context())), ErrCompacted)
	equal(t, fmt.Sprintf("%q", tokens.all()), `["" "start"]`)
}

func TestScanResumesWithTheRestOfItsLimit(t *testing.T) {
	c := connect(t, fake(t, map[string]handler{methodScan: func(_ int, s grpc.ServerStream) error {
		request := received(s, &pb.ScanRequest{})
		key := fmt.Appendf(request.ResumeToken, "%d", request.Limit)
		_ = s.SendMsg(&pb.ScanResponse{Entries: []*pb.Entry{{Key: key}}, ResumeToken: key})
		return errBroken
	}}))
	var keys []string
	for entry, err := range c.Scan(t.Context(), Scan{Limit: 3}) {
		keys = append(keys, must(entry, err).Key)
	}
	equal(t, fmt.Sprint(keys), "[3 32 321]")
}

// A node that cannot start a watch confirms it without a token, and cancels it at once.
func TestWatchThatCannotStartIsRetried(t *testing.T) {
	codes := []pb.ErrorCode{pb.ErrorCode_ERROR_CODE_NO_QUORUM, 0, pb.ErrorCode_ERROR_CODE_UNKNOWN_KEYSPACE}
	c := connect(t, fake(t, map[string]handler{methodWatch: func(n int, s grpc.ServerStream) error {
		if codes[n-1] == 0 {
			_ = s.SendMsg(&pb.WatchResponse{Created: true, ResumeToken: []byte("start")})
		} else {
			_ = s.SendMsg(&pb.WatchResponse{Created: true})
			_ = s.SendMsg(&pb.WatchResponse{Canceled: true, CancelError: &pb.ErrorInfo{Code: codes[n-1]}})
		}
		return hang(n, s)
	}}))
	w, err := c.Watch(t.Context(), Watch{})
	equal(t, err, nil)
	equal(t, string(w.ResumeToken()), "start")
	is(t, failure(c.Watch(t.Context(), Watch{})), ErrUnknownKeyspace)
}

func confirmed(n int, s grpc.ServerStream) error {
	_ = s.SendMsg(&pb.WatchResponse{Created: true, ResumeToken: []byte("start")})
	return hang(n, s)
}

func TestWatchLeavesAnOverloadedNode(t *testing.T) {
	full := fake(t, map[string]handler{methodWatch: func(_ int, s grpc.ServerStream) error {
		_ = s.SendMsg(&pb.WatchResponse{Created: true})
		reason := &pb.ErrorInfo{Code: pb.ErrorCode_ERROR_CODE_OVERLOADED}
		return s.SendMsg(&pb.WatchResponse{Canceled: true, CancelError: reason})
	}})
	c := connect(t, full+","+fake(t, map[string]handler{methodWatch: func(n int, s grpc.ServerStream) error {
		_ = s.SendMsg(&pb.WatchResponse{Created: true, ResumeToken: []byte("start")})
		_ = s.SendMsg(&pb.WatchResponse{Events: []*pb.WatchEvent{{Entry: &pb.Entry{}}}})
		return hang(n, s)
	}}))
	for _, token := range []string{"", "start", ""} {
		c.preferred.Store(0)
		w := must(c.Watch(t.Context(), Watch{ResumeToken: []byte(token)}))
		equal(t, len(must(w.Next(within(t, defaultTimeout)))), 1)
	}
}

func TestWatchesLeaveStreamsForOtherRequests(t *testing.T) {
	handlers := map[string]handler{methodWatch: confirmed, methodPut: puts(&record[*pb.SessionTag]{})}
	c := connect(t, fake(t, handlers, grpc.MaxConcurrentStreams(maxStreams+8)))
	var last *Watcher
	for range maxStreams + 16 {
		last = must(c.Watch(t.Context(), Watch{}))
	}
	must(c.Put(t.Context(), "a", nil))
	equal(t, c.Close(), nil)
	is(t, failure(last.Next(within(t, defaultTimeout))), ErrClosed)
}

func TestGroupsAreWholeRevisionsAndTheTokenNeverSkips(t *testing.T) {
	at := func(revisions ...uint64) (events []*pb.WatchEvent) {
		for _, revision := range revisions {
			events = append(events, &pb.WatchEvent{Entry: &pb.Entry{Revision: revision}})
		}
		return events
	}
	c := connect(t, fake(t, map[string]handler{methodWatch: func(n int, s grpc.ServerStream) error {
		_ = s.SendMsg(&pb.WatchResponse{Created: true, ResumeToken: []byte("start")})
		_ = s.SendMsg(&pb.WatchResponse{Events: at(4, 5), More: true})
		_ = s.SendMsg(&pb.WatchResponse{Events: at(5, 5), ResumeToken: []byte("first")})
		_ = s.SendMsg(&pb.WatchResponse{Header: &pb.Header{RangeId: 2}, Events: at(5), ResumeToken: []byte("second")})
		return hang(n, s)
	}}))
	w := must(c.Watch(t.Context(), Watch{}))
	for _, want := range []string{"1 start", "3 first", "1 second"} {
		equal(t, fmt.Sprintf("%d %s", len(must(w.NextGroup(t.Context()))), w.ResumeToken()), want)
	}
}
