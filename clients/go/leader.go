package holdfast

import (
	"sync/atomic"

	"holdfast.example/holdfast/internal/pb"
)

// leaderStreak is the number of consecutive responses from one leader after which the client sends its
// requests there, which saves a hop. A client whose keys have many leaders stays where it is.
const leaderStreak = 16

// A leaderHint tracks which node leads the ranges that a client uses.
type leaderHint struct {
	node   atomic.Uint64
	streak atomic.Uint32
	// candidate is an endpoint that may be this node, and gets the next probe.
	candidate atomic.Pointer[endpoint]
}

// follow takes note of the leader that a response names.
func (c *Client) follow(from *endpoint, header *pb.Header) {
	hint, leader := &c.leader, header.GetLeaderNodeId()
	if leader == 0 || len(c.endpoints) == 1 {
		return
	}
	if hint.node.Load() != leader {
		hint.node.Store(leader)
		hint.streak.Store(0)
	}
	if from.node.Load() == leader || hint.streak.Add(1)%leaderStreak != 0 {
		return
	}
	var candidate *endpoint
	for _, e := range c.endpoints {
		usable := !e.isSuspect() && e.isReady()
		if e.node.Load() == leader {
			if usable {
				c.preferred.Store(e.index)
			}
			return
		}
		if usable && (candidate == nil || e.node.Load() == 0) {
			candidate = e
		}
	}
	hint.candidate.Store(candidate)
}

// probe redirects a first attempt to the candidate, and returns the request's direct flag if it did.
//
// A response names the node that executed the request, not the one that forwarded it. Only a write
// that must not be forwarded shows which node an endpoint is. Any other node than the leader rejects
// it without effect, and is then suspect, so that it is not probed again soon.
func (k *call) probe(request any) (direct *bool) {
	if k.last != nil || k.client.leader.candidate.Load() == nil {
		return nil
	}
	switch request := request.(type) {
	case *pb.PutRequest:
		direct = &request.Direct
	case *pb.IncrementRequest:
		direct = &request.Direct
	case *pb.TxnRequest:
		direct = &request.Direct
	default:
		return nil
	}
	candidate := k.client.leader.candidate.Swap(nil)
	if candidate == nil {
		return nil
	}
	k.endpoint = candidate
	return direct
}
