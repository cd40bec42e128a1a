package holdfast

import (
	"cmp"
	"context"
	"math/rand/v2"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"

	pb "holdfast.example/holdfast/holdfastpb"
)

const (
	// An attempt gets this long before the next endpoint is tried. The time doubles whenever it runs
	// out, so that a slow request completes eventually.
	firstPatience  = time.Second
	patiencePerMiB = 500 * time.Millisecond
	minPatience    = 200 * time.Millisecond
	// minAttempt is the least time in which a retry is worth the risk of an unknown outcome.
	minAttempt = 20 * time.Millisecond
	// maxTravel is the most by which a node's deadline precedes the client's.
	maxTravel  = 50 * time.Millisecond
	firstPause = 4 * time.Millisecond
	maxPause   = 200 * time.Millisecond
	// maxRejection is how long a call tolerates that all nodes reject the TLS handshake, or belong to
	// another cluster. It allows for new connections, with the current files and to other nodes.
	maxRejection = 2 * time.Second
	// never is the time limit of a call that only its context ends.
	never = 100 * 365 * 24 * time.Hour
)

type response interface{ GetHeader() *pb.Header }

// A call is the state of one request across its attempts.
type call struct {
	client *Client
	ctx    context.Context
	// life is that of the client, unless Close waits for this call.
	life     context.Context
	deadline time.Time
	patience time.Duration
	pause    time.Duration
	// endpoint got the latest attempt, which was sent at sentAt.
	endpoint *endpoint
	sentAt   time.Time
	// isEndless says that the call is a wait, which only its context limits.
	isEndless bool
	// settles says that an attempt in flight gets settleTimeout after ctx has ended.
	settles bool
	// failures counts the attempts that have failed. After the first, the others go to the endpoints.
	failures int
	// rejections counts the consecutive rejections, of which the first was at rejectedAt.
	rejections int
	rejectedAt time.Time
	// reauthenticatedAt is when a rejected token was last followed by another attempt.
	reauthenticatedAt time.Time
	// last is the most informative failure so far.
	last *Error
}

// newCall starts a request of about size bytes.
func (c *Client) newCall(ctx context.Context, size int) call {
	now := time.Now()
	limit := c.config.timeout
	if deadline, ok := ctx.Deadline(); ok {
		limit = min(deadline.Sub(now), maxTimeout)
	}
	patience := firstPatience + time.Duration(size>>20)*patiencePerMiB
	life := c.life
	if ctx.Value(withdrawing{}) != nil {
		life = context.Background()
	}
	return call{client: c, ctx: ctx, life: life, deadline: now.Add(limit), patience: patience, pause: firstPause}
}

// newEndlessCall starts a request that is retried for as long as its context lasts.
func (c *Client) newEndlessCall(ctx context.Context) call {
	k := c.newCall(ctx, 0)
	k.deadline, k.isEndless = time.Now().Add(never), true
	if deadline, ok := ctx.Deadline(); ok {
		k.deadline = deadline
	}
	return k
}

// ended returns an error if no further attempt may be made.
func (k *call) ended(now time.Time) *Error {
	if k.life.Err() != nil {
		return closedClient()
	}
	cause := k.ctx.Err()
	// Only the wall clock shows that the machine was suspended, perhaps for longer than a session lasts.
	if cause == nil && (!now.Before(k.deadline) || now.Round(0).Sub(k.deadline.Round(0)) > maxTimeout) {
		cause = context.DeadlineExceeded
	}
	if cause == nil {
		return nil
	}
	e := &Error{kind: ErrUnavailable, cause: cause}
	if k.last != nil {
		e.Message, e.RetryAfter = k.last.Message, k.last.RetryAfter
		if k.last.kind == ErrOverloaded || k.last.kind == ErrLockHeld || k.last.kind == ErrWrongCluster {
			e.kind = k.last.kind
		}
	}
	return e
}

// begin chooses the endpoint and the time limit of the next attempt.
func (k *call) begin() (time.Duration, *Error) {
	k.sentAt = time.Now()
	if e := k.ended(k.sentAt); e != nil {
		return 0, e
	}
	if e := checkKeyspace(k.client.keyspace); e != nil {
		return 0, e.(*Error)
	}
	k.endpoint = k.client.pick()
	left := k.deadline.Sub(k.sentAt)
	if k.patience >= never {
		return left, nil
	}
	return min(k.patience, max(left/2, minPatience), left), nil
}

// earlier makes gRPC announce an earlier deadline than it enforces. A node that gives up can then
// still report that it did not execute the request.
type earlier struct {
	context.Context
	deadline time.Time
	// peer is filled in by gRPC once the request has a stream, which precedes sending it.
	peer    peer.Peer
	trailer metadata.MD
}

func (e *earlier) Deadline() (time.Time, bool) { return e.deadline, !e.deadline.IsZero() }

// attempt sends the request once.
func (k *call) attempt(method string, request any, reply response) *Error {
	limit, e := k.begin()
	if e != nil {
		return e
	}
	usual := k.endpoint
	if k.failures == 0 {
		k.endpoint = cmp.Or(k.client.router.route(k.client.keyspace, request), usual)
	}
	if failure := k.exchange(limit, method, request, reply); failure != nil {
		if k.endpoint != usual && failure.dependsOnRoute() {
			failure.transient = true
		}
		return failure
	}
	if renewal, ok := reply.(*pb.LeaseKeepAliveResponse); ok && renewal.Error != nil {
		return fromInfo(renewal.Error)
	}
	k.client.router.learn(k.client.keyspace, reply.GetHeader(), k.endpoint)
	return nil
}

// exchange sends the request to the chosen endpoint, and waits for the response.
func (k *call) exchange(limit time.Duration, method string, request any, reply response) *Error {
	ctx, deadline := k.ctx, k.sentAt.Add(limit)
	if k.settles {
		if !deadline.Before(k.deadline) {
			deadline = deadline.Add(settleTimeout)
		}
		var cancel context.CancelFunc
		ctx, cancel = linger(ctx, settleTimeout)
		defer cancel()
	}
	ctx, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()
	announced := &earlier{Context: ctx}
	if limit < never/2 {
		announced.deadline = k.sentAt.Add(limit - min(limit/10, maxTravel))
	}
	conn := k.endpoint.acquire(k.isEndless)
	defer k.endpoint.release(conn, k.isEndless)
	err := conn.Invoke(announced, method, request, reply, grpc.Peer(&announced.peer), grpc.Trailer(&announced.trailer))
	if err != nil {
		return fromStatus(err, announced.trailer, k.endpoint.address, announced.peer.Addr != nil)
	}
	k.endpoint.forgetShortTimeouts()
	return k.client.config.identity.admit(reply.GetHeader().GetClusterId(), k.endpoint.address)
}

// blame moves on from the endpoint of a failed attempt, and connects again once all have failed.
func (k *call) blame(failure *Error) {
	// A request that runs out of time says something about the node, unlike a wait.
	isCaller := k.ctx.Err() == context.Canceled || k.isEndless && k.ctx.Err() != nil
	if isCaller || !failure.transient || failure.kind == ErrOverloaded || k.life.Err() != nil {
		return
	}
	isCutShort := k.deadline.Sub(k.sentAt) < minPatience && time.Until(k.deadline) < minAttempt
	if isCutShort && k.endpoint.excusesShortTimeout() {
		return
	}
	k.client.avoid(k.endpoint)
	if k.failures++; k.failures >= len(k.client.endpoints) {
		k.client.redial(k.sentAt, failure)
	}
}

// isHopeless reports whether all nodes keep rejecting the client. A wait outlasts rejected handshakes,
// because it has worked before, and a certificate may be about to be renewed.
func (k *call) isHopeless(failure *Error) bool {
	if failure.kind != ErrWrongCluster && (!failure.isHandshake() || k.isEndless) {
		k.rejections = 0
		return false
	}
	if k.rejections++; k.rejections == 1 {
		k.rejectedAt = time.Now()
	}
	return k.rejections >= 2*len(k.client.endpoints) && time.Since(k.rejectedAt) >= maxRejection
}

// reauthenticates reports whether a rejected token gets another attempt, because the token function may
// have a newer one. A wait can outlast many tokens, so only two rejections in quick succession are final.
func (k *call) reauthenticates(failure *Error) bool {
	if failure.kind != ErrUnauthenticated || !k.client.config.identity.canChange || time.Since(k.reauthenticatedAt) < maxRejection {
		return false
	}
	k.reauthenticatedAt = time.Now()
	return true
}

// backOff prepares the next attempt after a failure. It returns the error to report if there is none.
func (k *call) backOff(failure *Error) *Error {
	if !failure.transient && !k.reauthenticates(failure) {
		return failure
	}
	k.blame(failure)
	if k.last == nil || failure.isFromNode() || !k.last.isFromNode() && !k.last.isHandshake() {
		k.last = failure
	}
	if k.isHopeless(failure) {
		return failure
	}
	if k.patience < maxTimeout && time.Since(k.sentAt) > k.patience*3/4 {
		k.patience *= 2
	}
	pause := max(k.pause/2+rand.N(k.pause/2), failure.RetryAfter)
	k.pause = min(2*k.pause, maxPause)
	if left := time.Until(k.deadline); left-minAttempt < pause {
		pause = left
	}
	timer := time.NewTimer(pause)
	defer timer.Stop()
	select {
	case <-timer.C:
	case <-k.ctx.Done():
	case <-k.life.Done():
	}
	k.client.pick().awaitCandidate(k.ctx, min(maxPause, time.Until(k.deadline)/2))
	e := k.ended(time.Now())
	if e == nil {
		k.client.config.logger.DebugContext(k.ctx, "holdfast: retrying", "endpoint", k.endpoint.address, "error", failure)
	}
	return e
}

// repeat sends a request that is safe to repeat until it succeeds or fails permanently. It also reports
// whether an attempt that failed may have been executed.
func (k *call) repeat(method string, request any, reply response) (mayHaveRun bool, _ *Error) {
	return k.repeatUnless(func(*Error) bool { return false }, method, request, reply)
}

// repeatUnless is like repeat, but returns a transient failure that needs the caller's help, after its pause.
func (k *call) repeatUnless(
	needsHelp func(*Error) bool, method string, request any, reply response,
) (mayHaveRun bool, _ *Error) {
	for {
		failure := k.attempt(method, request, reply)
		if failure == nil {
			return mayHaveRun, nil
		}
		mayHaveRun = mayHaveRun || failure.mayHaveRun
		if e := k.backOff(failure); e != nil {
			return mayHaveRun, e
		}
		if needsHelp(failure) {
			return mayHaveRun, failure
		}
	}
}

// read sends a request that changes nothing.
func (c *Client) read(ctx context.Context, method string, request any, reply response) error {
	k := c.newCall(ctx, 0)
	if _, e := k.repeat(method, request, reply); e != nil {
		return e
	}
	return nil
}
