package holdfast

import (
	"cmp"
	"context"
	"time"

	"github.com/zeebo/xxh3"

	pb "holdfast.example/holdfast/holdfastpb"
)

// requeuePause follows a wait that a node ended without a grant.
const requeuePause = 100 * time.Millisecond

// A Lock is a distributed lock that this client holds. The client renews it in the background until it
// is released or lost. A process can be paused at any time, so protect writes with [Lock.Guard], and
// other resources with [Lock.Token].
type Lock struct {
	*tenure
	claim *claim
}

// Lock acquires a lock that expires ttl after its last renewal, waiting in its queue for as long as ctx
// lasts. ctx does not affect the lock once it is held. After [ErrOutcomeUnknown], the lock may have been
// granted, and is then blocked until its TTL is over. A request that a paused node executes after the
// call has returned can block it for as long.
func (c *Client) Lock(ctx context.Context, name string, ttl time.Duration) (*Lock, error) {
	return c.acquire(ctx, name, ttl, nil, true)
}

// TryLock is like [Client.Lock], but returns [ErrLockHeld] instead of waiting.
func (c *Client) TryLock(ctx context.Context, name string, ttl time.Duration) (*Lock, error) {
	return c.acquire(ctx, name, ttl, nil, false)
}

// LockWithValue is like [Client.Lock], and publishes a value of at most 1,024 bytes in [LockDetails.Value].
func (c *Client) LockWithValue(ctx context.Context, name string, ttl time.Duration, value []byte) (*Lock, error) {
	return c.acquire(ctx, name, ttl, value, true)
}

// TryLockWithValue is like [Client.LockWithValue], but returns [ErrLockHeld] instead of waiting.
func (c *Client) TryLockWithValue(ctx context.Context, name string, ttl time.Duration, value []byte) (*Lock, error) {
	return c.acquire(ctx, name, ttl, value, false)
}

// Guard returns the guard for writes that must be applied only while this grant holds.
func (l *Lock) Guard() Guard {
	return Guard{lockGuard, string(l.claim.name), l.claim.token, xxh3.Hash(l.claim.owner)}
}

// Token returns the fencing token, which is higher than that of every earlier grant of this lock. Send
// it with every request to the protected resource, which should reject tokens below the highest it saw.
func (l *Lock) Token() uint64 { return l.claim.token }

// Release passes the lock to the next waiter. It returns [ErrLockLost] if the lock was lost before, so
// that the work under it may have overlapped with another holder's. After any other error, the lock
// expires by itself. Releasing it again does no harm. It gets at least 2 s, even if ctx has ended.
func (l *Lock) Release(ctx context.Context) error {
	ctx, cancel := l.outlive(ctx)
	defer cancel()
	wasHeld := l.Err() == nil
	lost := l.giveUp()
	released, mayHaveRun, e := l.claim.release(ctx)
	switch {
	case lost != nil:
		return lost
	case e != nil:
		return e.ofWrite(mayHaveRun)
	case wasHeld && !released && !mayHaveRun:
		return grantWasGone()
	}
	return nil
}

func grantWasGone() *Error {
	return &Error{kind: ErrLockLost, Message: "the cluster no longer had this grant"}
}

// A claim is one contender for a lock. Its random owner ID makes its requests safe to repeat.
type claim struct {
	client *Client
	name   []byte
	owner  []byte
	value  []byte
	ttl    time.Duration
	token  uint64
	// since is a time on the clock of uptime before the first request. A delayed copy of any request
	// can be granted, and a later request finds that grant without extending it.
	since time.Duration
	// isOpen says that the claim may hold the lock or a place in its queue.
	isOpen bool
}

func (c *Client) acquire(ctx context.Context, name string, ttl time.Duration, value []byte, wait bool) (*Lock, error) {
	if err := cmp.Or(checkTTL(ttl), checkSize("value", len(value), maxGrantValueBytes)); err != nil {
		return nil, err
	}
	ctx, finish, e := c.contend(ctx)
	if e != nil {
		return nil, e
	}
	defer finish()
	m := &claim{client: c, name: []byte(name), owner: randomID(), value: value, ttl: ttl.Truncate(time.Millisecond), since: uptime()}
	// The first request does not wait, so that an unreachable cluster is reported within the timeout.
	k := c.newCall(ctx, 0)
	k.settles = true
	first, e := m.ask(&k, false)
	for wait && e != nil && e.kind == ErrLockHeld && e.cause == nil {
		k = c.newEndlessCall(ctx)
		k.patience, k.last = never, e
		if first, e = m.ask(&k, true); e != nil && e.kind == ErrLockHeld && e.cause == nil {
			_ = sleep(ctx, requeuePause)
		}
	}
	if e == nil {
		e = c.interruption(ctx, ErrUnavailable, "")
	}
	if e != nil {
		return nil, m.withdraw(ctx, e)
	}
	return &Lock{c.newTenure(name, ErrLockLost, first, uptime, m.renew), m}, nil
}

// ask requests the lock, and returns the term of the grant.
func (m *claim) ask(k *call, wait bool) (term, *Error) {
	request := &pb.LockAcquireRequest{
		Keyspace: m.client.keyspace, Name: m.name, Owner: m.owner, TtlMs: toMillis(m.ttl), Wait: wait, Value: m.value,
	}
	var reply pb.LockAcquireResponse
	granted := term{m.since, m.ttl}
	mayHaveRun, e := k.repeat(methodLockAcquire, request, &reply)
	// A wait that a node ends with an error can leave its place in the queue behind.
	m.isOpen = m.isOpen || mayHaveRun || reply.Acquired || wait
	if e != nil {
		return term{}, e
	}
	held := &Error{kind: ErrLockHeld, code: pb.ErrorCode_ERROR_CODE_FAILED_PRECONDITION, Message: "another client holds the lock"}
	if !reply.Acquired {
		return term{}, held
	}
	m.token = reply.FencingToken
	// After a wait, the time of the grant is unknown. Only a renewal proves that it still lasts.
	if granted.untilDue(uptime()) <= 0 {
		if granted, e = m.renew(k.ctx); e != nil && e.kind == ErrLockLost {
			return term{}, held
		}
	}
	return granted, e
}

// withdraw gives up whatever a failed acquisition may have obtained, and returns the error to report.
func (m *claim) withdraw(ctx context.Context, failure *Error) *Error {
	if !m.isOpen {
		return failure
	}
	ctx, cancel := forWithdrawal(ctx)
	defer cancel()
	m.token = 0
	_, _, e := m.release(ctx)
	return failure.withoutEffect().ofWrite(e != nil)
}

func (m *claim) renew(ctx context.Context) (term, *Error) {
	request := &pb.LockKeepAliveRequest{Keyspace: m.client.keyspace, Name: m.name, Owner: m.owner, FencingToken: m.token}
	var reply pb.LockKeepAliveResponse
	sent, e := m.client.renew(ctx, methodLockKeepAlive, request, &reply)
	return term{sent, fromMillis(reply.TtlMs)}, e
}

func (m *claim) release(ctx context.Context) (released, mayHaveRun bool, _ *Error) {
	request := &pb.LockReleaseRequest{Keyspace: m.client.keyspace, Name: m.name, Owner: m.owner, FencingToken: m.token}
	var reply pb.LockReleaseResponse
	k := m.client.newCall(ctx, 0)
	mayHaveRun, e := k.repeat(methodLockRelease, request, &reply)
	return reply.Released, mayHaveRun, e
}

// A LockState describes a lock.
type LockState struct {
	// Held reports whether the lock has a holder, whose fencing token is Token.
	Held  bool
	Token uint64
	// Remaining is the time until the lock expires, unless it is renewed.
	Remaining time.Duration
	// Waiters is the number of clients in the queue.
	Waiters int
}

// LockDetails is the state of a lock, with its value.
type LockDetails struct {
	LockState
	// Value is what the holder passed to [Client.LockWithValue].
	Value []byte

	_ struct{}
}

// InspectLock returns the state of a lock.
func (c *Client) InspectLock(ctx context.Context, name string) (LockState, error) {
	details, err := c.InspectLockDetailed(ctx, name)
	return details.LockState, err
}

// InspectLockDetailed is like [Client.InspectLock], and also returns the holder's value.
func (c *Client) InspectLockDetailed(ctx context.Context, name string) (LockDetails, error) {
	var reply pb.LockInspectResponse
	if err := c.read(ctx, methodLockInspect, &pb.LockInspectRequest{Keyspace: c.keyspace, Name: []byte(name)}, &reply); err != nil {
		return LockDetails{}, err
	}
	s := reply.State
	state := LockState{s.GetHeld(), s.GetFencingToken(), fromMillis(s.GetRemainingTtlMs()), int(s.GetWaiters())}
	return LockDetails{LockState: state, Value: s.GetValue()}, nil
}
