package holdfast

import (
	"cmp"
	"fmt"

	"github.com/zeebo/xxh3"

	pb "holdfast.example/holdfast/holdfastpb"
)

// maxComparedKeys bounds the keys in the compared intervals of one transaction.
const maxComparedKeys = 100_000

// A keysDigest summarizes a set of keys with their revisions, as KeysDigest in kv.proto defines.
type keysDigest struct{ count, sum uint64 }

// PrefixEmpty requires that no key starts with prefix. It requires Holdfast 0.4.0.
func PrefixEmpty(prefix string) Compare { return PrefixUnchanged(prefix, nil) }

// PrefixUnchanged requires that the keys that start with prefix are exactly entries, like [RangeUnchanged].
func PrefixUnchanged(prefix string, entries []Entry) Compare {
	return RangeUnchanged(prefix, prefixEnd(prefix), entries)
}

// RangeUnchanged requires that the keys from start up to but excluding end are exactly entries, with the
// same revisions. So it does not hold if a key was created, changed or deleted since entries were read.
// It covers all ranges, and an empty end means no upper bound. The order and the values of entries do not
// matter.
//
// With more than 100,000 entries in all its conditions, a transaction fails with [ErrTooLarge]. It
// requires Holdfast 0.4.0.
func RangeUnchanged(start, end string, entries []Entry) Compare {
	return digestOf(entries).compare(start, end)
}

func digestOf(entries []Entry) (d keysDigest) {
	for _, entry := range entries {
		d.add(entry)
	}
	return d
}

func (d *keysDigest) add(entry Entry) {
	d.count++
	d.sum += xxh3.HashStringSeed(entry.Key, entry.Revision)
}

func (d *keysDigest) remove(entry Entry) {
	d.count--
	d.sum -= xxh3.HashStringSeed(entry.Key, entry.Revision)
}

// compare returns the condition that an interval has this digest.
func (d keysDigest) compare(start, end string) Compare {
	interval := &pb.CompareInterval{End: []byte(end), Digest: &pb.KeysDigest{Count: d.count, Sum: d.sum}}
	return newCompare(cmp.Or(start, lowestKey), Equal, &pb.Compare{Target: &pb.Compare_Interval{Interval: interval}})
}

func checkComparedKeys(compares []Compare) error {
	var count uint64
	for _, compare := range compares {
		count += compare.message.GetInterval().GetDigest().GetCount()
	}
	if count <= maxComparedKeys {
		return nil
	}
	message := fmt.Sprintf("the transaction depends on more than %d keys in intervals; use a narrower prefix", maxComparedKeys)
	return &Error{kind: ErrTooLarge, Bound: maxComparedKeys, Message: message}
}
