package holdfast

import (
	"context"
	"iter"
	"time"

	pb "holdfast.example/holdfast/holdfastpb"
)

// An Election chooses one leader at a time, in the order in which candidates of any language arrive. It
// is safe for concurrent use, and each campaign is a separate candidate.
type Election struct{ queue queue }

// A Leadership is an election that this client has won. The client renews it in the background until it
// is released or lost. A lost leadership reports [ErrLockLost].
type Leadership struct{ *heldSlot }

// A Leader describes the leader of an election.
type Leader struct {
	// Value is what it passed to [Election.Campaign].
	Value []byte
	// Token is its fencing token.
	Token uint64

	_ struct{}
}

// Election returns the election with a name of 1 to 200 bytes. A leadership expires ttl after its last
// renewal; only Campaign uses it. While it has candidates, the election has keys below "election/{name}/".
func (c *Client) Election(name string, ttl time.Duration) *Election {
	return &Election{c.newQueue("election", name, 1, ttl)}
}

// Campaign waits to become the leader for as long as ctx lasts, and publishes a value of at most 1,024
// bytes, such as an address. ctx does not affect the leadership once it is held. After
// [ErrOutcomeUnknown], the election may be blocked until the TTL is over.
func (e *Election) Campaign(ctx context.Context, value []byte) (*Leadership, error) {
	held, err := e.queue.take(ctx, value, true)
	if err != nil {
		return nil, err
	}
	return &Leadership{held}, nil
}

// Leader returns the current leader, or nil if there is none.
func (e *Election) Leader(ctx context.Context) (*Leader, error) {
	leader, _, err := e.look(ctx)
	return leader, err
}

// Observe returns the current leader and then every change, with nil while there is none. After an
// outage that outlasts the keyspace's history, it skips to the current leader.
//
// After the first element, it reconnects for as long as ctx lasts. An error is the last element.
func (e *Election) Observe(ctx context.Context) iter.Seq2[*Leader, error] {
	return func(yield func(*Leader, error) bool) {
		hasYielded, last := false, uint64(0)
		report := func(leader *Leader) bool {
			var token uint64
			if leader != nil {
				token = leader.Token
			}
			isKnown := hasYielded && token == last
			hasYielded, last = true, token
			return isKnown || yield(leader, nil)
		}
		for {
			err := e.follow(ctx, report)
			if err == nil {
				return
			}
			if hasYielded && (isOutage(err) || isOutOfHistory(err)) {
				err = sleep(ctx, minScanInterval)
			}
			if err != nil {
				yield(nil, err)
				return
			}
		}
	}
}

// follow reports the leaders until report returns false, or an error occurs.
func (e *Election) follow(ctx context.Context, report func(*Leader) bool) error {
	leader, revision, err := e.look(ctx)
	if err != nil || !report(leader) {
		return err
	}
	watcher, err := e.queue.client.Watch(ctx, Watch{Key: e.queue.slotKey(0), FromRevision: revision + 1})
	if err != nil {
		return err
	}
	defer watcher.Close()
	for event, err := range watcher.Events(ctx) {
		if leader = nil; !event.Deleted {
			leader = &Leader{Value: event.Value, Token: event.Revision}
		}
		if err != nil || !report(leader) {
			return err
		}
	}
	return nil
}

// look returns the leader, and the revision of the read.
func (e *Election) look(ctx context.Context) (*Leader, uint64, error) {
	q := &e.queue
	if q.err != nil {
		return nil, 0, q.err
	}
	var reply pb.GetResponse
	err := q.client.read(ctx, methodGet, &pb.GetRequest{Keyspace: q.client.keyspace, Key: []byte(q.slotKey(0))}, &reply)
	if err != nil || !reply.Found {
		return nil, reply.Header.GetRevision(), err
	}
	return &Leader{Value: reply.Entry.GetValue(), Token: reply.Entry.GetRevision()}, reply.Header.GetRevision(), nil
}
