package holdfast

import (
	"encoding/hex"
	"fmt"
	"strconv"
	"strings"

	pb "holdfast.example/holdfast/holdfastpb"
)

// A Guard identifies one grant of a [Lock], [Leadership] or [Permit]. A write with a guard is applied
// only if the cluster finds that the grant still holds. Otherwise it fails with [ErrLockLost], and
// changes nothing. The write can have any keys of the grant's keyspace. It requires Holdfast 0.3.0.
//
// Its text form can be passed to other processes, the REST API and the CLI.
type Guard struct {
	// kind is lockGuard or slotGuard.
	kind  string
	name  string
	token uint64
	// holder is the hash of a lock's owner, or the lease of a slot.
	holder uint64
}

const (
	lockGuard = "lock"
	slotGuard = "slot"
)

// ParseGuard parses the text form of a guard, such as HOLDFAST_GUARD under `holdfast lock`.
func ParseGuard(text string) (Guard, error) {
	if parts := strings.Split(text, "."); len(parts) == 4 && (parts[0] == lockGuard || parts[0] == slotGuard) {
		token, _ := strconv.ParseUint(parts[1], 10, 64)
		holder, _ := strconv.ParseUint(parts[2], 16, 64)
		name, _ := hex.DecodeString(parts[3])
		// A part that is malformed does not format to the same text.
		if g := (Guard{parts[0], string(name), token, holder}); g.String() == text && g.name != "" && token != 0 {
			return g, nil
		}
	}
	return Guard{}, invalid("%.80q is not a guard, which has the form lock.TOKEN.OWNER.NAME or slot.TOKEN.LEASE.KEY", text)
}

// Token returns the fencing token of the grant.
func (g Guard) Token() uint64 { return g.token }

// String returns the text form.
func (g Guard) String() string {
	return fmt.Sprintf("%s.%d.%016x.%x", g.kind, g.token, g.holder, g.name)
}

// MarshalText returns the text form.
func (g Guard) MarshalText() ([]byte, error) { return []byte(g.String()), g.check() }

// UnmarshalText parses the text form.
func (g *Guard) UnmarshalText(text []byte) (err error) {
	*g, err = ParseGuard(string(text))
	return err
}

// WithGuard applies a put, delete, increment or update only while the grant holds. It can be combined
// with a condition. For a transaction, use [CompareGuard]. A batch cannot be guarded.
func WithGuard(guard Guard) WriteOption {
	return func(op Op) Op {
		if err := guard.check(); err != nil {
			op.err = err
		} else if op.guard != nil {
			op.err = invalid("a write can have only one guard")
		}
		op.guard = &guard
		return op
	}
}

// CompareGuard guards a transaction. Unlike other conditions, it does not select a branch: if the grant
// no longer holds, the transaction fails with [ErrLockLost], and neither branch runs.
func CompareGuard(guard Guard) Compare {
	return Compare{&pb.Compare{Target: &pb.Compare_Guard{Guard: guard.encode()}}}
}

func (g Guard) check() error {
	if g.name == "" {
		return invalid("the guard is empty; get one from a lock, a leadership, a permit or ParseGuard")
	}
	return nil
}

func (g Guard) encode() *pb.Guard {
	message := &pb.Guard{Name: []byte(g.name), FencingToken: g.token, Holder: &pb.Guard_OwnerHash{OwnerHash: g.holder}}
	if g.kind == slotGuard {
		message.Holder = &pb.Guard_LeaseId{LeaseId: g.holder}
	}
	return message
}
