package main

import (
	"encoding/json"
	"slices"

	"holdfast.example/holdfast"
)

const forwardedKeys, forwardedInFlight = 4000, 32

// forwardRequests compares requests to the leader of a range with requests to a node without a replica.
func forwardRequests(s *session) {
	c := s.startHoldfast(4, "cluster.balance_leaders=false")
	keyspace := c.createKeyspace(1)
	s.fill(s.sdk(keyspace, c.endpoints...), forwardedKeys)
	leader, outsider := c.placement(keyspace)
	var contenders []contender
	for _, endpoint := range []string{outsider, leader} {
		db, err := holdfast.Connect(endpoint, holdfast.WithKeyspace(keyspace), holdfast.WithEndpointsOnly())
		s.check(err)
		s.cleanup(db.Close)
		contenders = append(contenders, c.loops(forwardedInFlight, s.sdkGet(db, forwardedKeys)),
			c.loops(forwardedInFlight, s.sdkPut(db, forwardedKeys)))
	}
	all := s.alternate(contenders...)
	leaderAfter, outsiderAfter := c.placement(keyspace)
	s.require(leader == leaderAfter && outsider == outsiderAfter, "the range has moved; repeat the workload")
	s.compare("Forwarded get", "µs", all[0].cpu(), "direct", all[2].cpu(), limit{AtMost: 1.8})
	s.compare("Forwarded put", "µs", all[1].cpu(), "direct", all[3].cpu(), limit{})
}

// placement returns the endpoints of the leader of a keyspace's only range, and of a node without a replica.
func (c *cluster) placement(keyspace string) (leader, outsider string) {
	type replica struct{ Node int }
	var ranges []struct {
		Keyspace string
		Leader   int
		Replicas []replica
	}
	var nodes []struct {
		Node    int
		Address string
	}
	c.check(json.Unmarshal(c.cli("cluster", "ranges"), &ranges))
	c.check(json.Unmarshal(c.cli("cluster", "status"), &nodes))
	for _, r := range ranges {
		for _, n := range nodes {
			if r.Keyspace == keyspace && n.Node == r.Leader {
				leader = n.Address
			} else if r.Keyspace == keyspace && !slices.Contains(r.Replicas, replica{n.Node}) {
				outsider = n.Address
			}
		}
	}
	c.require(leader != "" && outsider != "", "the range has no leader, or a replica on every node")
	return leader, outsider
}

// getAtFollower compares the linearizable gets of one client at a follower with etcd's.
func getAtFollower(s *session) {
	var contenders []contender
	for _, c := range s.startBoth(3) {
		client := s.etcdClient(c.endpoints[(c.leaderIndex()+1)%len(c.endpoints)])
		s.etcdFill(client, forwardedKeys)
		contenders = append(contenders, c.loops(1, s.etcdGet(client, forwardedKeys)))
	}
	all := s.alternate(contenders...)
	s.compare("Lone get at a follower", "µs", all[0].cpu(), "etcd", all[1].cpu(), limit{})
}
