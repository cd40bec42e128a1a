package holdfast

import (
	"bytes"

	"github.com/zeebo/xxh3"

	pb "holdfast.example/holdfast/holdfastpb"
)

// positionOf returns the point on the hash ring whose leader should get a request. For several keys, it
// is that of the guard or else the first. ok is false for a request that belongs at the endpoint.
func positionOf(request any) (position uint64, ok bool) {
	// Follower reads exist to spare the leader, and to be served nearby.
	read, ok := request.(interface{ GetRead() *pb.ReadOptions })
	if ok && read.GetRead().GetLevel() == pb.ReadLevel_READ_LEVEL_FOLLOWER {
		return 0, false
	}
	if key := firstKey(request); len(key) > 0 {
		return keyPosition(key), true
	}
	if lease, ok := request.(interface{ GetLeaseId() uint64 }); ok && lease.GetLeaseId() != 0 {
		return lease.GetLeaseId() >> 32 << 32, true
	}
	return 0, false
}

func keyPosition(key []byte) uint64 { return xxh3.Hash(hashedPart(key)) }

// hashedPart returns the first {tag} of a key, or all of it if that is missing or empty.
func hashedPart(key []byte) []byte {
	_, rest, _ := bytes.Cut(key, []byte("{"))
	if end := bytes.IndexByte(rest, '}'); end > 0 {
		return rest[:end]
	}
	return key
}

func hasTag(key string) bool { return len(hashedPart([]byte(key))) < len(key) }

// guardName returns the name in the guard of a request, or nil.
func guardName(message any) []byte {
	switch m := message.(type) {
	case *pb.TxnRequest:
		return head(m.Compares).GetGuard().GetName()
	case interface{ GetCondition() *pb.Condition }:
		return m.GetCondition().GetGuarded().GetGuard().GetName()
	}
	return nil
}

func firstKey(message any) []byte {
	if name := guardName(message); name != nil {
		return name
	}
	switch m := message.(type) {
	case *pb.DeleteRequest:
		// The deletion of a prefix may not get a second attempt.
		if !m.Prefix {
			return m.Key
		}
	case *pb.BatchGetRequest:
		return head(m.Keys)
	case *pb.BatchWriteRequest:
		item := head(m.Items)
		return anyKey(item.GetPut(), item.GetDelete(), item.GetIncrement(), item.GetExpiringIncrement())
	case *pb.TxnRequest:
		op := head(m.Success)
		return anyKey(firstKeyCompare(m.Compares), op.GetGet(), op.GetPut(), op.GetDelete(), op.GetIncrement(),
			op.GetExpiringIncrement(), head(m.Compares))
	case keyed:
		return m.GetKey()
	case interface{ GetName() []byte }:
		return m.GetName()
	}
	return nil
}

// firstKeyCompare returns the first compare that is not about an interval, or nil.
func firstKeyCompare(compares []*pb.Compare) *pb.Compare {
	for _, compare := range compares {
		if compare.GetInterval() == nil {
			return compare
		}
	}
	return nil
}

type keyed interface{ GetKey() []byte }

func anyKey(messages ...keyed) []byte {
	for _, message := range messages {
		if key := message.GetKey(); len(key) > 0 {
			return key
		}
	}
	return nil
}

func head[T any](items []T) (first T) {
	if len(items) > 0 {
		first = items[0]
	}
	return first
}
