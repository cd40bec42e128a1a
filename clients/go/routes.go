package holdfast

import (
	"cmp"
	"slices"
	"sort"

	pb "holdfast.example/holdfast/holdfastpb"
)

// routes is a copy of the cluster map, whose leaders the responses keep current. The zero value knows
// nothing.
type routes struct {
	cluster  []byte
	revision uint64
	// addresses has all nodes. An address is empty if several advertise it, as with a load balancer.
	addresses map[uint64]string
	keyspaces map[string]uint64
	// rings has the ranges of each keyspace, by position.
	rings  map[uint64][]*pb.Range
	ranges map[uint64]*pb.Range
}

func newRoutes(m *pb.MapResponse) routes {
	r := routes{
		cluster: m.ClusterId, revision: m.Revision, addresses: map[uint64]string{},
		keyspaces: map[string]uint64{}, rings: map[uint64][]*pb.Range{}, ranges: map[uint64]*pb.Range{},
	}
	owners := map[string]uint64{}
	for _, node := range m.Nodes {
		if other, isShared := owners[node.ClientAddress]; isShared {
			r.addresses[other], r.addresses[node.Id] = "", ""
		} else {
			owners[node.ClientAddress], r.addresses[node.Id] = node.Id, node.ClientAddress
		}
	}
	for _, keyspace := range m.Keyspaces {
		r.keyspaces[keyspace.Name] = keyspace.Id
	}
	slices.SortFunc(m.Ranges, func(a, b *pb.Range) int { return cmp.Compare(a.Start, b.Start) })
	for _, one := range m.Ranges {
		r.ranges[one.Id] = one
		r.rings[one.KeyspaceId] = append(r.rings[one.KeyspaceId], one)
	}
	return r
}

// find returns the range at a position, or nil.
func (r *routes) find(keyspace string, position uint64) *pb.Range {
	id, isKnown := r.keyspaces[cmp.Or(keyspace, "default")]
	ring := r.rings[id]
	after := sort.Search(len(ring), func(i int) bool { return ring[i].Start > position })
	if !isKnown || after == 0 {
		return nil
	}
	return ring[after-1]
}

// learn records the leader in a response, and reports whether the map agrees with the rest of it.
func (r *routes) learn(keyspace string, header *pb.Header) bool {
	id, isKnown := r.keyspaces[cmp.Or(keyspace, "default")]
	if !isKnown || header.GetRangeId() == 0 {
		return isKnown
	}
	served := r.ranges[header.RangeId]
	if served == nil || served.KeyspaceId != id {
		return false
	}
	served.LeaderNodeId = cmp.Or(header.LeaderNodeId, served.LeaderNodeId)
	_, isKnown = r.addresses[served.LeaderNodeId]
	return isKnown && header.RangeEpoch <= served.Epoch
}
