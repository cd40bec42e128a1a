package holdfast

import (
	"cmp"
	"context"
	"crypto/rand"
	"sync"
	"sync/atomic"
	"time"

	pb "holdfast.example/holdfast/holdfastpb"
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
//
// When a range splits, both halves have its sessions, and one watermark holds for all ranges. But for a
// while the new half reports a session that it lacks as NOT_HERE, and refuses to open one that it has
// inherited. So a session counts as ended only if a write fails again after Open was refused.
type session struct {
	id     []byte
	window *window
	// anchor is the range in which the session was opened or used last, or 0.
	anchor atomic.Uint64
	// ranges has the IDs of all ranges in which it was opened or used, as keys.
	ranges sync.Map
}

// A place selects a range by a key or a lease.
type place struct {
	key   []byte
	lease LeaseID
	// isGuard says that key is the name of a guard, while the response describes another range.
	isGuard bool
}

// An opening is the state of a session in the range of one write.
type opening struct {
	place place
	// expired counts how often the range has reported that the session is not open.
	expired int
	// refused says that the range has refused Open, because the session has ended or is inherited.
	refused bool
}

// hasEnded reports whether the write has failed with e because its session has ended. If no write is in
// doubt, a suspicion is enough: a new session is faster than waiting to find out.
func (o *opening) hasEnded(e *Error, inDoubt bool) bool {
	return o.refused && (e.isSessionExpired() || e.isNotHere() && !inDoubt)
}

func (e *Error) isNotHere() bool { return e.code == pb.ErrorCode_ERROR_CODE_NOT_HERE }

func newSession() *session { return &session{id: randomID(), window: newWindow()} }

func randomID() []byte {
	id := make([]byte, 16)
	rand.Read(id)
	return id
}

// retire makes new writes use another session. Writes in flight keep theirs.
func (c *Client) retire(s *session) { c.session.CompareAndSwap(s, newSession()) }

// end retires a session that can no longer be used, and returns an error that satisfies isSessionExpired.
func (c *Client) end(s *session, message string) *Error {
	c.retire(s)
	return &Error{kind: ErrUnavailable, code: pb.ErrorCode_ERROR_CODE_SESSION_EXPIRED, Message: message}
}

// servedIn moves the anchor to a range that has just served the session. The previous one may be the
// half of a split that is no longer written to, where the session expires.
func (s *session) servedIn(header *pb.Header) {
	if id := header.GetRangeId(); id != 0 && id != s.anchor.Load() {
		s.anchor.Store(id)
		s.ranges.LoadOrStore(id, nil)
	}
}

// open opens the session in the ranges of the openings, in parallel. If the session can no longer be
// used, it is retired, and the error satisfies isSessionExpired. needed says that the caller has no
// alternative.
func (k *call) open(s *session, needed bool, openings ...*opening) *Error {
	anchor := s.anchor.Load()
	if e := k.checkAnchor(s, anchor, needed); e != nil {
		return e
	}
	failures := make([]*Error, len(openings))
	var others sync.WaitGroup
	for i := 1; i < len(openings); i++ {
		own := *k
		others.Go(func() { failures[i] = own.openOne(s, openings[i]) })
	}
	failures[0] = k.openOne(s, openings[0])
	others.Wait()
	if e := cmp.Or(failures...); e != nil {
		return e
	}
	if needed {
		// The keyspace may have been replaced since the first check.
		return k.checkAnchor(s, anchor, needed)
	}
	return nil
}

func (k *call) openOne(s *session, o *opening) *Error {
	request := &pb.SessionOpenRequest{
		Keyspace: k.client.keyspace, ClientId: s.id, Key: o.place.key, LeaseId: uint64(o.place.lease),
	}
	var reply pb.SessionOpenResponse
	switch _, e := k.repeat(methodSessionOpen, request, &reply); {
	case e == nil:
		s.ranges.Store(reply.Header.GetRangeId(), nil)
		s.anchor.Store(reply.Header.GetRangeId())
	case !e.isSessionExpired():
		return e.withoutEffect()
	case s.anchor.Load() == 0:
		// No write is sent without an anchor, so none is in doubt.
		return k.client.end(s, e.Message)
	default:
		o.refused = true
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
	return k.client.end(s, "the session has ended, or the keyspace was replaced: "+failure.Message)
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
		if e := k.open(s, false, &opening{place: p}); e != nil {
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
	var o *opening
	for {
		unanswered, e := k.repeatUnless((*Error).isNotHere, method, request, reply)
		mayHaveRun = mayHaveRun || unanswered
		if e == nil {
			if !p.isGuard {
				s.servedIn(reply.GetHeader())
			}
			return mayHaveRun, nil
		}
		if o == nil {
			o = &opening{place: p}
		}
		switch {
		case o.hasEnded(e, mayHaveRun):
			return mayHaveRun, k.client.end(s, "the session has ended: "+e.Message)
		case e.isSessionExpired() && o.expired < maxOpens:
			o.expired++
		case !e.isNotHere() || !e.transient:
			return mayHaveRun, e
		}
		if e := k.open(s, mayHaveRun, o); e != nil {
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
		requests.Go(func() { _ = c.pick().invoke(ctx, methodSessionClose, request, &pb.SessionCloseResponse{}) })
	}
	requests.Wait()
}
