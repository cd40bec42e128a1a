package holdfast

import (
	"fmt"
	"slices"
	"strings"
)

// A writeSet has the writes that one run of a transaction will commit.
type writeSet struct {
	// prefixes are deleted first. None starts with another.
	prefixes []string
	// keys has one operation for each key. Under a deleted prefix, it has only puts that create the key.
	keys []Op
}

// lookup returns the latest write of a key, which is a delete if its prefix was deleted.
func (s *writeSet) lookup(key string) (_ Op, exists bool) {
	if i := s.indexOf(key); i >= 0 {
		return s.keys[i], true
	}
	return OpDelete(key), s.hasDeleted(key)
}

// hasDeleted reports whether a key, or a whole prefix, lies in a deleted prefix.
func (s *writeSet) hasDeleted(key string) bool {
	return slices.ContainsFunc(s.prefixes, func(prefix string) bool { return strings.HasPrefix(key, prefix) })
}

// touches reports whether any key with the prefix is written or deleted.
func (s *writeSet) touches(prefix string) bool {
	isUnder := func(key string) bool { return strings.HasPrefix(key, prefix) }
	return s.hasDeleted(prefix) || slices.ContainsFunc(s.prefixes, isUnder) ||
		slices.ContainsFunc(s.keys, func(op Op) bool { return isUnder(op.key) })
}

// set replaces an earlier write of the same key.
func (s *writeSet) set(op Op) {
	switch i := s.indexOf(op.key); {
	case op.kind == opDelete && s.hasDeleted(op.key):
		s.keys = slices.DeleteFunc(s.keys, func(earlier Op) bool { return earlier.key == op.key })
	case i >= 0:
		s.keys[i] = op
	default:
		s.keys = append(s.keys, op)
	}
}

func (s *writeSet) deletePrefix(prefix string) {
	s.keys = slices.DeleteFunc(s.keys, func(op Op) bool { return strings.HasPrefix(op.key, prefix) })
	if !s.hasDeleted(prefix) {
		s.prefixes = slices.DeleteFunc(s.prefixes, func(other string) bool { return strings.HasPrefix(other, prefix) })
		s.prefixes = append(s.prefixes, prefix)
	}
}

func (s *writeSet) count() int { return len(s.prefixes) + len(s.keys) }

// ops returns the steps of the commit.
func (s *writeSet) ops() (ops []Op) {
	for _, prefix := range s.prefixes {
		ops = append(ops, OpDeletePrefix(prefix))
	}
	return append(ops, s.keys...)
}

func (s *writeSet) indexOf(key string) int {
	return slices.IndexFunc(s.keys, func(op Op) bool { return op.key == key })
}

// inheritExpiry rewrites a put with KeepExpiry or InitialTTL, so that it alone has the effect of running
// after the earlier write. storedLease is the key's lease in the cluster, which an increment keeps.
func (op Op) inheritExpiry(earlier Op, storedLease LeaseID) Op {
	switch {
	case earlier.kind == opDelete:
		return op.creating()
	case earlier.kind == opPut:
		op.ttl, op.initialTTL, op.lease, op.keepExpiry = earlier.ttl, earlier.initialTTL, earlier.lease, earlier.keepExpiry
	case earlier.ttl != nil:
		op.ttl, op.initialTTL, op.lease, op.keepExpiry = earlier.ttl, 0, storedLease, false
	default:
		// An increment is buffered as such only if the key exists.
		op.initialTTL, op.keepExpiry = 0, true
	}
	return op
}

// creating rewrites a put of a key that does not exist at this point of the run. The cluster may still
// have the key, so the server must not decide which expiry applies.
func (op Op) creating() Op {
	if op.keepExpiry {
		op.err = noExpiryToKeep(op.key)
	}
	if ttl := op.initialTTL; ttl != 0 {
		op.ttl, op.initialTTL = &ttl, 0
	}
	return op
}

func noExpiryToKeep(key string) error {
	return &Error{kind: ErrFailedPrecondition, Message: fmt.Sprintf("%q was deleted or does not exist, so it has no expiry to keep", key)}
}
