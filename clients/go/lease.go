package holdfast

import (
	"context"
	"errors"
	"time"

	pb "holdfast.example/holdfast/holdfastpb"
)

// A Lease keeps the keys that are attached to it alive. The client renews it in the background until
// it is revoked, abandoned or lost.
type Lease struct {
	*tenure
	client *Client
	id     LeaseID
}

// GrantLease creates a lease that expires ttl after its last renewal. key selects its range. You can
// attach any keys, and those with the same {tag} are faster. Before Holdfast 0.4.0, they need that tag. ctx
// applies only to the grant. After [ErrOutcomeUnknown], a lease without keys may exist until its TTL is over.
func (c *Client) GrantLease(ctx context.Context, key string, ttl time.Duration) (*Lease, error) {
	if err := checkKey(key); err != nil {
		return nil, err
	}
	if err := checkTTL(ttl); err != nil {
		return nil, err
	}
	ctx, finish, e := c.contend(ctx)
	if e != nil {
		return nil, e
	}
	defer finish()
	return c.grantLease(ctx, key, ttl, ErrLeaseLost)
}

// grantLease returns a lease that reports its loss as lost. The caller must be a contender.
func (c *Client) grantLease(ctx context.Context, key string, ttl time.Duration, lost error) (*Lease, error) {
	request := &pb.LeaseGrantRequest{Keyspace: c.keyspace, Key: []byte(key), TtlMs: toMillis(ttl), Session: &pb.SessionTag{}}
	var reply pb.LeaseGrantResponse
	k, sent := c.newCall(ctx, 0), uptime()
	k.settles = true
	if err := k.write(methodLeaseGrant, request, request.Session, place{key: request.Key}, &reply); err != nil {
		return nil, err
	}
	id := LeaseID(reply.LeaseId)
	renew := func(ctx context.Context) (term, *Error) { return c.renewLease(ctx, id) }
	first := term{sent, fromMillis(reply.TtlMs)}
	e := c.interruption(ctx, ErrUnavailable, "")
	if e == nil && first.untilDue(uptime()) <= 0 {
		first, e = renew(ctx)
	}
	if e != nil {
		return nil, e.withoutEffect().ofWrite(!c.withdrawLease(ctx, id))
	}
	return &Lease{c.newTenure(key, lost, first, uptime, renew), c, id}, nil
}

// withdrawLease revokes the lease of a contender, and reports whether it has certainly ended.
func (c *Client) withdrawLease(ctx context.Context, id LeaseID) bool {
	ctx, cancel := forWithdrawal(ctx)
	defer cancel()
	err := c.revokeLease(ctx, id)
	return err == nil || errors.Is(err, ErrLeaseNotFound)
}

// ID returns the ID of the lease, for [WithLease].
func (l *Lease) ID() LeaseID { return l.id }

// Revoke ends the lease and deletes its keys. It gets at least 2 s, even if ctx has ended.
func (l *Lease) Revoke(ctx context.Context) error {
	ctx, cancel := l.outlive(ctx)
	defer cancel()
	l.Abandon()
	return l.client.revokeLease(ctx, l.id)
}

// Abandon stops the renewals. The lease expires after its TTL, unless [Client.RenewLease] is called.
func (l *Lease) Abandon() { _ = l.giveUp() }

// RenewLease restarts the TTL of a lease once, and returns how long it is certain to last.
func (c *Client) RenewLease(ctx context.Context, id LeaseID) (time.Duration, error) {
	renewed, e := c.renewLease(ctx, id)
	if e != nil {
		return 0, e
	}
	return max(renewed.left(uptime()), 0), nil
}

func (c *Client) renewLease(ctx context.Context, id LeaseID) (term, *Error) {
	// On the wire, a stream with one request and one response is the same as a unary call.
	var reply pb.LeaseKeepAliveResponse
	sent, e := c.renew(ctx, methodLeaseKeepAlive, &pb.LeaseKeepAliveRequest{Keyspace: c.keyspace, LeaseId: uint64(id)}, &reply)
	if e == nil && reply.TtlMs == 0 {
		e = leaseNotFound()
	}
	return term{sent, fromMillis(reply.TtlMs)}, e
}

func leaseNotFound() *Error {
	return &Error{kind: ErrLeaseNotFound, Message: "the lease has expired or was revoked"}
}

// RevokeLease ends a lease and deletes its keys. It returns [ErrLeaseNotFound] if it has ended already.
// It gets at least 2 s, even if ctx has ended.
func (c *Client) RevokeLease(ctx context.Context, id LeaseID) error {
	ctx, cancel := forCleanup(ctx)
	defer cancel()
	return c.revokeLease(ctx, id)
}

func (c *Client) revokeLease(ctx context.Context, id LeaseID) error {
	if id == 0 {
		return invalid("0 is not the ID of a lease")
	}
	request := &pb.LeaseRevokeRequest{Keyspace: c.keyspace, LeaseId: uint64(id), Session: &pb.SessionTag{}}
	k := c.newCall(ctx, 0)
	return k.write(methodLeaseRevoke, request, request.Session, place{lease: id}, &pb.LeaseRevokeResponse{})
}

// A LeaseState describes a lease.
type LeaseState struct {
	// TTL is what the lease was granted with, and Remaining the time until it expires.
	TTL, Remaining time.Duration
	// Keys are the keys that are attached to it.
	Keys []string
}

// InspectLease returns the state of a lease, or [ErrLeaseNotFound].
func (c *Client) InspectLease(ctx context.Context, id LeaseID) (LeaseState, error) {
	request := &pb.LeaseTimeToLiveRequest{Keyspace: c.keyspace, LeaseId: uint64(id), Keys: true}
	var reply pb.LeaseTimeToLiveResponse
	if err := c.read(ctx, methodLeaseTimeToLive, request, &reply); err != nil {
		return LeaseState{}, err
	}
	if !reply.Found {
		return LeaseState{}, leaseNotFound()
	}
	state := LeaseState{TTL: fromMillis(reply.GrantedTtlMs), Remaining: fromMillis(reply.RemainingTtlMs)}
	for _, key := range reply.Keys {
		state.Keys = append(state.Keys, string(key))
	}
	return state, nil
}
