package holdfast

import (
	"context"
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

// GrantLease creates a lease that expires ttl after its last renewal. key selects its range: you can
// attach keys with the same {tag}, or any key if the keyspace has one range that never splits. ctx
// applies only to the grant. After [ErrOutcomeUnknown], a lease without keys may exist until its TTL is over.
func (c *Client) GrantLease(ctx context.Context, key string, ttl time.Duration) (*Lease, error) {
	if err := checkKey(key); err != nil {
		return nil, err
	}
	if err := checkTTL(ttl); err != nil {
		return nil, err
	}
	request := &pb.LeaseGrantRequest{Keyspace: c.keyspace, Key: []byte(key), TtlMs: toMillis(ttl), Session: &pb.SessionTag{}}
	var reply pb.LeaseGrantResponse
	k, sent := c.newCall(ctx, 0), uptime()
	if err := k.write(methodLeaseGrant, request, request.Session, place{key: request.Key}, &reply); err != nil {
		return nil, err
	}
	id := LeaseID(reply.LeaseId)
	renew := func(ctx context.Context) (term, *Error) { return c.renewLease(ctx, id) }
	first := term{sent, fromMillis(reply.TtlMs)}
	if first.untilDue(uptime()) <= 0 {
		var e *Error
		if first, e = renew(ctx); e != nil {
			return nil, e.ofWrite(true)
		}
	}
	return &Lease{c.newTenure(ErrLeaseLost, first, uptime, renew), c, id}, nil
}

// ID returns the ID of the lease, for [WithLease].
func (l *Lease) ID() LeaseID { return l.id }

// Revoke ends the lease and deletes its keys.
func (l *Lease) Revoke(ctx context.Context) error {
	ctx, cancel := l.outlive(ctx)
	defer cancel()
	l.Abandon()
	return l.client.RevokeLease(ctx, l.id)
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
func (c *Client) RevokeLease(ctx context.Context, id LeaseID) error {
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
