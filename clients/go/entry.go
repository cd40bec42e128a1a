package holdfast

import (
	"time"

	pb "holdfast.example/holdfast/holdfastpb"
)

// A LeaseID identifies a lease. 0 means none.
type LeaseID uint64

// An Entry is a key with its value and metadata. Revisions are comparable only within one range.
type Entry struct {
	Key   string
	Value []byte
	// Revision is the revision at which the key was last modified.
	Revision uint64
	// CreateRevision is the revision at which the key was created.
	CreateRevision uint64
	// Version counts the writes since the key was created, starting at 1.
	Version uint64
	// Lease is the lease that the key is attached to, or 0.
	Lease LeaseID
	// ExpiresAt is the time on the range's clock at which the key expires, or the zero time.
	ExpiresAt time.Time
	// Staleness is, for a follower read, an upper bound on how old the entry may be.
	Staleness time.Duration
}

func toEntry(e *pb.Entry, staleness *pb.Staleness) Entry {
	entry := Entry{
		Key:            string(e.GetKey()),
		Value:          e.GetValue(),
		Revision:       e.GetRevision(),
		CreateRevision: e.GetCreateRevision(),
		Version:        e.GetVersion(),
		Lease:          LeaseID(e.GetLeaseId()),
		Staleness:      fromMillis(staleness.GetBoundMs()),
	}
	if ms := e.GetExpiresAtMs(); ms != 0 {
		entry.ExpiresAt = time.UnixMilli(int64(ms))
	}
	return entry
}

func optionalEntry(e *pb.Entry) *Entry {
	if e == nil {
		return nil
	}
	entry := toEntry(e, nil)
	return &entry
}

// A Result describes a write that was applied.
type Result struct {
	// Revision is the revision of the write.
	Revision uint64
	// Deleted reports whether a delete found the key.
	Deleted bool
	// Value is the new value after an increment.
	Value int64
	// Previous is the entry before the write, if [ReturnPrevious] was given and the key existed. After
	// a retry, it is nil if it has been compacted.
	Previous *Entry
}
