package holdfast

import (
	"context"
	"crypto/rand"
	"sync"
	"sync/atomic"
	"time"

	"holdfast.example/holdfast/internal/pb"
)

const (
	// maxSessions bounds the sessions in which a write that provably did not run is tried.
	maxSessions = 4
	// maxOpens bounds how often one write opens the same session.
	maxOpens = 3
	// checkTimeout bounds the check of a session for a write that could use a new one instead.
	checkTimeout = 2 * time.Second
	closeTimeout = 500 * time.Millisecond
)

// A session is one client ID with its numbers. It is opened in each range on first use.
//
// A session must never be opened in a keyspace that replaced the one in which it began, because the
// retry of a write would run there again. Range IDs are not reused, so a range in which the session
// is still open proves that the keyspace is the same.
type session struct {
	id     []byte
	window *window
	// anchor is the range in which the session was opened last, or 0.
	anchor atomic.Uint64
	// ranges has the IDs of all ranges in which it was opened, as keys.
	ranges sync.Map
}

// A place selects a range by a key or a lease.
type place struct {
	key   []byte
	lease LeaseID
}

func newSession() *session { return &session{id: randomID(), window: newWindow()} }

func randomID() []byte {
	id := make([]byte, 16)
	rand.Read(id)
	return id
}

// retire makes new writes use another session. Writes in flight keep theirs.
func (c *Client) retire(s *session) { c.session.CompareAndSwap(s, newSession()) }

// open opens the session in the ranges of the places. If the session can no longer be used, it is
// retired, and the error satisfies isSessionExpired. needed says that the caller has no alternative.
func (k *call) open(s *session, needed bool, places ...place) *Error {
	anchor := s.anchor.Load()
	if e := k.checkAnchor(s, anchor, needed); e != nil {
		return e
	}
	for _, p := range places {
		request := &pb.SessionOpenRequest{Keyspace: k.client.keyspace, ClientId: s.id, Key: p.key, LeaseId: uint64(p.lease)}
		var reply pb.SessionOpenResponse
		if _, e := k.repeat(methodSessionOpen, request, &reply); e != nil {
			if e.isSessionExpired() {
				k.client.retire(s)
			}
			return e.withoutEffect()
		}
		s.ranges.Store(reply.Header.GetRangeId(), nil)
		s.anchor.Store(reply.Header.GetRangeId())
	}
	if needed {
		// The keyspace may have been replaced since the first check.
		return k.checkAnchor(s, anchor, needed)
	}
	return nil
}

// checkAnchor retires the session unless it is still open in the range anchor.
func (k *call) checkAnchor(s *session, anchor uint64, needed bool) *Error {
	if anchor == 0 {
		return nil
	}
	check := *k
	if left := time.Until(k.deadline); !needed {
		check.deadline = time.Now().Add(min(checkTimeout, left/2))
	}
	request := &pb.SessionKeepAliveRequest{Keyspace: k.client.keyspace, RangeId: anchor, ClientId: s.id}
	_, failure := check.repeat(methodSessionKeepAlive, request, &pb.SessionKeepAliveResponse{})
	if failure == nil {
		return nil
	}
	if e := k.ended(time.Now()); e != nil {
		return e
	}
	k.client.retire(s)
	message := "the session has ended, or the keyspace was replaced: " + failure.Message
	return &Error{kind: ErrUnavailable, code: pb.ErrorCode_ERROR_CODE_SESSION_EXPIRED, Message: message}
}

// withoutEffect returns the error of an auxiliary request, whose own outcome does not matter.
func (e *Error) withoutEffect() *Error {
	plain := *e
	plain.mayHaveRun = false
	return &plain
}

// write executes a request exactly once. tag is the request's session field.
func (k *call) write(method string, request any, tag *pb.SessionTag, p place, reply response) error {
	var e *Error
	for range maxSessions {
		var mayHaveRun bool
		if mayHaveRun, e = k.writeIn(k.client.session.Load(), method, request, tag, p, reply); e == nil {
			return nil
		}
		if mayHaveRun || !e.isSessionExpired() {
			return e.ofWrite(mayHaveRun)
		}
	}
	return e
}

// writeIn sends a request under one number of one session.
func (k *call) writeIn(s *session, method string, request any, tag *pb.SessionTag, p place, reply response) (bool, *Error) {
	if s.anchor.Load() == 0 {
		if e := k.open(s, false, p); e != nil {
			return false, e
		}
	}
	seq, watermark, e := s.window.take(k, 1)
	if e != nil {
		return false, e
	}
	defer s.window.finish(seq, 1)
	tag.ClientId, tag.Seq, tag.Watermark = s.id, seq, watermark
	mayHaveRun := false
	for opens := 0; ; opens++ {
		unanswered, e := k.repeat(method, request, reply)
		mayHaveRun = mayHaveRun || unanswered
		if e == nil || !e.isSessionExpired() || opens == maxOpens {
			return mayHaveRun, e
		}
		if e := k.open(s, mayHaveRun, p); e != nil {
			return mayHaveRun, e
		}
	}
}

// closeSession frees the stored results early. If it fails, they expire by themselves.
func (c *Client) closeSession() {
	ctx, cancel := context.WithTimeout(context.Background(), closeTimeout)
	defer cancel()
	s := c.session.Load()
	var requests sync.WaitGroup
	for id := range s.ranges.Range {
		request := &pb.SessionCloseRequest{Keyspace: c.keyspace, RangeId: id.(uint64), ClientId: s.id}
		requests.Go(func() { _ = c.pick().conn.Invoke(ctx, methodSessionClose, request, &pb.SessionCloseResponse{}) })
	}
	requests.Wait()
}
