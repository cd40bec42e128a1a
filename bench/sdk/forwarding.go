package main

import (
	"encoding/json"
	"math/rand/v2"
	"slices"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/types/known/emptypb"
)

const forwardedKeys, forwardedInFlight = 4000, 32

// forwardRequests compares requests to the leader of a range with requests to a node without a replica.
func forwardRequests(s *session) {
	c := s.startHoldfast(4, "cluster.balance_leaders=false")
	keyspace := c.createKeyspace(1)
	s.fill(s.sdk(keyspace, c.endpoints...), forwardedKeys)
	leader, outsider := c.placement(keyspace)
	via := func(endpoint, method string, more ...string) contender {
		return c.loops(forwardedInFlight, s.unrouted(endpoint, method, keyspace, more))
	}
	value := string(s.value())
	all := s.alternate(via(outsider, "Get"), via(leader, "Get"), via(outsider, "Put", value), via(leader, "Put", value))
	leaderAfter, outsiderAfter := c.placement(keyspace)
	s.require(leader == leaderAfter && outsider == outsiderAfter, "the range has moved; repeat the workload")
	s.compare("Forwarded get", "µs", all[0].cpu(), "direct", all[1].cpu(), limit{AtMost: 1.8})
	s.compare("Forwarded put", "µs", all[2].cpu(), "direct", all[3].cpu(), limit{})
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

// unrouted sends native requests for random keys without an SDK, which would look for the leader. Their
// first fields are the keyspace, the key, and then more.
func (s *session) unrouted(endpoint, method, keyspace string, more []string) request {
	connection := s.etcdClient(endpoint).ActiveConnection()
	return func(int) int {
		var fields []byte
		for i, field := range append([]string{keyspace, key(rand.N(forwardedKeys))}, more...) {
			fields = protowire.AppendTag(fields, protowire.Number(i+1), protowire.BytesType)
			fields = protowire.AppendString(fields, field)
		}
		var request, response emptypb.Empty
		request.ProtoReflect().SetUnknown(fields)
		s.check(connection.Invoke(s.ctx, "/holdfast.v1.Kv/"+method, &request, &response))
		s.require(len(fields)+len(response.ProtoReflect().GetUnknown()) > s.valueBytes, "a get returned no value")
		return 1
	}
}
