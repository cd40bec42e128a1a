package holdfast

import (
	"cmp"
	"time"

	pb "holdfast.example/holdfast/holdfastpb"
)

type opKind int

const (
	opGet opKind = iota + 1
	opPut
	opDelete
	opIncrement
	opGetRange
	opDeleteRange
)

// An Op is one operation of a transaction or batch.
type Op struct {
	kind       opKind
	key        string
	end        string
	limit      int
	value      []byte
	delta      int64
	ttl        *uint64
	initialTTL uint64
	lease      LeaseID
	condition  *pb.Condition
	previous   bool
	keepExpiry bool
	guard      *Guard
	err        error
}

// A WriteOption modifies a write.
type WriteOption func(Op) Op

// WithTTL makes the key of a put or increment expire after ttl, which is at least 1 s.
func WithTTL(ttl time.Duration) WriteOption {
	return func(op Op) Op {
		ms := toMillis(ttl)
		op.ttl, op.err = &ms, cmp.Or(op.err, checkTTL(ttl))
		return op
	}
}

// InitialTTL makes the key expire after ttl, which is at least 1 s, only if this put, increment or update
// creates it. An existing key keeps its expiry time or lease. It requires Holdfast 0.4.0.
func InitialTTL(ttl time.Duration) WriteOption {
	return func(op Op) Op {
		op.initialTTL, op.err = toMillis(ttl), cmp.Or(op.err, checkTTL(ttl))
		return op
	}
}

// WithLease attaches the key of a put to a lease, so that it is deleted when the lease ends.
func WithLease(id LeaseID) WriteOption {
	return func(op Op) Op {
		if op.lease = id; id == 0 {
			op.err = invalid("0 is not the ID of a lease")
		}
		return op
	}
}

// KeepExpiry makes a put keep the key's expiry time or lease, which it otherwise removes. If the key does
// not exist, the put fails with a [*ConditionError], and a transaction with [ErrFailedPrecondition]. It
// requires Holdfast 0.3.0.
func KeepExpiry() WriteOption {
	return func(op Op) Op {
		op.keepExpiry = true
		return op
	}
}

// ReturnPrevious makes a put or delete return the entry that it replaced.
func ReturnPrevious() WriteOption {
	return func(op Op) Op {
		op.previous = true
		return op
	}
}

// IfAbsent applies a put only if the key does not exist.
func IfAbsent() WriteOption {
	return when(&pb.Condition{Kind: &pb.Condition_IfAbsent{IfAbsent: true}})
}

// IfRevision applies a put or delete only if the key exists and has this revision.
func IfRevision(revision uint64) WriteOption {
	return when(&pb.Condition{Kind: &pb.Condition_IfRevision{IfRevision: revision}})
}

// IfValue applies a put or delete only if the key exists and has this value.
func IfValue(value []byte) WriteOption {
	return when(&pb.Condition{Kind: &pb.Condition_IfValue{IfValue: value}})
}

func when(condition *pb.Condition) WriteOption {
	return func(op Op) Op {
		if op.condition != nil {
			op.err = invalid("a write can have only one condition; use a transaction for several")
		}
		op.condition = condition
		return op
	}
}

// OpPut sets the value of a key.
func OpPut(key string, value []byte, options ...WriteOption) Op {
	return Op{kind: opPut, key: key, value: value}.with(options)
}

// OpDelete deletes a key.
func OpDelete(key string, options ...WriteOption) Op {
	return Op{kind: opDelete, key: key}.with(options)
}

// OpIncrement adds delta to a number that is stored as decimal text.
func OpIncrement(key string, delta int64) Op { return Op{kind: opIncrement, key: key, delta: delta} }

// OpIncrementWith is like [OpIncrement], and takes [WithTTL] or [InitialTTL]. Both require Holdfast 0.4.0
// here.
func OpIncrementWith(key string, delta int64, options ...WriteOption) Op {
	return OpIncrement(key, delta).with(options)
}

// OpGet reads a key in a transaction.
func OpGet(key string) Op { return Op{kind: opGet, key: key} }

// OpGetInterval reads up to limit keys from start up to but excluding end. A limit of 0 means 1,000.
// In a keyspace that never splits, an interval without a {tag} covers only the range of the
// transaction's first key. [OpGetRange] always covers all ranges.
func OpGetInterval(start, end string, limit int) Op {
	op := Op{kind: opGet, key: start, end: end, limit: limit}
	if end == "" || limit < 0 || limit > 1<<30 {
		op.err = invalid("an interval needs an end, and a limit from 0 to 2^30")
	}
	return op
}

func (op Op) with(options []WriteOption) Op {
	for _, option := range options {
		op = option(op)
	}
	return op
}

func (op *Op) check() error {
	switch {
	case op.err != nil:
		return op.err
	case op.keepExpiry && (op.kind != opPut || op.ttl != nil || op.lease != 0):
		return invalid("KeepExpiry applies only to a put without WithTTL and WithLease")
	case op.initialTTL != 0 && (op.ttl != nil || op.lease != 0 || op.keepExpiry):
		return invalid("InitialTTL cannot be combined with WithTTL, WithLease or KeepExpiry")
	case op.kind == opDelete && (op.hasTTL() || op.lease != 0):
		return invalid("a delete cannot have a TTL or lease")
	case op.kind == opIncrement && (op.lease != 0 || op.condition != nil || op.previous):
		return invalid("an increment accepts only the options WithTTL, InitialTTL and WithGuard")
	}
	return cmp.Or(
		checkKey(op.key),
		checkSize("value", len(op.value), MaxValueBytes),
		checkSize("request", op.size(), MaxRequestBytes),
	)
}

func (op Op) isRead() bool { return op.kind == opGet || op.kind == opGetRange }

func (op Op) hasTTL() bool { return op.ttl != nil || op.initialTTL != 0 }

// recentFeature returns what a step or batch item needs of Holdfast 0.4.0, for [explainRefusal].
func (op Op) recentFeature() string {
	switch {
	case op.initialTTL != 0:
		return "InitialTTL"
	case op.kind == opIncrement && op.ttl != nil:
		return "WithTTL for an increment in a transaction, in a batch or with a guard"
	}
	return ""
}

func (op Op) hasSingleKey() bool {
	return op.end == "" && op.kind != opGetRange && op.kind != opDeleteRange
}

// size is an upper bound on the encoded size.
func (op *Op) size() int {
	const overhead = 96
	return len(op.key) + len(op.end) + len(op.value) + len(op.condition.GetIfValue()) + overhead
}

// ttlMillis is 0 for KeepExpiry and InitialTTL, so that servers that lack the option reject the write.
func (op *Op) ttlMillis() *uint64 {
	if op.keepExpiry || op.initialTTL != 0 {
		return new(uint64)
	}
	return op.ttl
}

// guarded returns the condition of a single write, and the place of its session.
func (op *Op) guarded(key []byte) (*pb.Condition, place) {
	if op.guard == nil {
		return op.condition, place{key: key}
	}
	guarded := &pb.GuardedCondition{Guard: op.guard.encode(), Condition: op.condition}
	return &pb.Condition{Kind: &pb.Condition_Guarded{Guarded: guarded}}, place{key: guarded.Guard.Name, isGuard: true}
}

func (op *Op) put() *pb.TxnPut {
	return &pb.TxnPut{
		Key: []byte(op.key), Value: op.value, TtlMs: op.ttlMillis(), LeaseId: uint64(op.lease),
		ReturnPrevious: op.previous, KeepExpiry: op.keepExpiry, InitialTtlMs: op.initialTTL,
	}
}

func (op *Op) delete() *pb.TxnDelete {
	return &pb.TxnDelete{Key: []byte(op.key), ReturnPrevious: op.previous}
}

func (op *Op) increment() *pb.TxnIncrement {
	return &pb.TxnIncrement{Key: []byte(op.key), Delta: op.delta}
}

func (op *Op) expiringIncrement() *pb.TxnExpiringIncrement {
	return &pb.TxnExpiringIncrement{Key: []byte(op.key), Delta: op.delta, TtlMs: *op.ttlMillis(), InitialTtlMs: op.initialTTL}
}
