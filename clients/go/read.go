package holdfast

import (
	"context"
	"time"

	pb "holdfast.example/holdfast/holdfastpb"
)

// A ReadLevel is the consistency guarantee of a read.
type ReadLevel int

const (
	// Linearizable reads see every write that was acknowledged before they began. This is the default.
	Linearizable ReadLevel = iota
	// LeaderLease reads are served by the leader alone. They are linearizable as long as the clock
	// rates of the nodes differ by less than 10 %.
	LeaderLease
	// Follower reads are served by any replica, and may be stale.
	Follower
)

// A ReadOption modifies a read.
type ReadOption func(*readOptions)

type readOptions struct {
	level        ReadLevel
	maxStaleness time.Duration
	revision     uint64
	after        []*pb.ReadPoint
	snapshot     bool
	watchTokens  []*[]byte
}

// A ReadPoint is a point in the history of one range.
type ReadPoint struct {
	Range, Revision, ClockMillis uint64

	_ struct{}
}

// After makes a follower read reflect at least these points, such as [TxnDetails.Points].
func After(points ...ReadPoint) ReadOption {
	return func(o *readOptions) {
		for _, p := range points {
			o.after = append(o.after, &pb.ReadPoint{RangeId: p.Range, Revision: p.Revision, ClockMs: p.ClockMillis})
		}
	}
}

// WithLevel sets the read level.
func WithLevel(level ReadLevel) ReadOption { return func(o *readOptions) { o.level = level } }

// WithMaxStaleness requests a follower read that is at most this stale. 0 accepts any staleness.
func WithMaxStaleness(bound time.Duration) ReadOption {
	return func(o *readOptions) { o.level, o.maxStaleness = Follower, bound }
}

// AtRevision makes [Client.Get] read the key as of a revision of its range.
func AtRevision(revision uint64) ReadOption { return func(o *readOptions) { o.revision = revision } }

func applyRead(options []ReadOption) (o readOptions) {
	for _, option := range options {
		option(&o)
	}
	return o
}

func (o readOptions) encode() (*pb.ReadOptions, error) {
	switch {
	case o.snapshot || o.watchTokens != nil:
		return nil, invalid("only a scan takes Snapshot and SaveWatchToken; GetTogether reads keys at one moment")
	case o.maxStaleness < 0 || o.maxStaleness > 0 && o.level != Follower:
		return nil, invalid("a maximum staleness must be positive and requires the level Follower")
	case o.level == Linearizable:
		return nil, nil
	case o.level == LeaderLease:
		return &pb.ReadOptions{Level: pb.ReadLevel_READ_LEVEL_LEASE}, nil
	case o.level == Follower:
		bound := toMillis(o.maxStaleness)
		if o.maxStaleness > 0 {
			bound = max(bound, 1)
		}
		return &pb.ReadOptions{Level: pb.ReadLevel_READ_LEVEL_FOLLOWER, MaxStalenessMs: bound, MinPoints: o.after}, nil
	}
	return nil, invalid("%d is not a read level", o.level)
}

// Get reads a key. It returns [ErrNotFound] if the key does not exist.
func (c *Client) Get(ctx context.Context, key string, options ...ReadOption) (Entry, error) {
	if err := checkKey(key); err != nil {
		return Entry{}, err
	}
	o := applyRead(options)
	read, err := o.encode()
	if err != nil {
		return Entry{}, err
	}
	request := &pb.GetRequest{Keyspace: c.keyspace, Key: []byte(key), Read: read, Revision: o.revision}
	var reply pb.GetResponse
	if err := c.read(ctx, methodGet, request, &reply); err != nil {
		return Entry{}, err
	}
	if !reply.Found {
		return Entry{}, ErrNotFound
	}
	return toEntry(reply.Entry, reply.Staleness), nil
}
