package holdfast

import (
	"cmp"
	"context"
)

// lowestKey stands for an empty start, at which no session could be opened.
const lowestKey = "\x00"

// OpGetRange reads up to limit keys from start up to but excluding end in a transaction, from all
// ranges. An empty end means no upper bound, and a limit of 0 means 1,000.
func OpGetRange(start, end string, limit int) Op {
	if limit < 0 || limit > 1<<30 {
		return Op{err: invalid("the limit must be from 0 to 2^30, but is %d", limit)}
	}
	return Op{kind: opGetRange, key: cmp.Or(start, lowestKey), end: end, limit: limit}
}

// OpGetPrefix reads up to limit keys that start with prefix, like [OpGetRange].
func OpGetPrefix(prefix string, limit int) Op { return OpGetRange(prefix, prefixEnd(prefix), limit) }

// OpDeleteRange deletes the keys from start up to but excluding end in a transaction. An empty end
// means no upper bound. With more than 100,000 keys, the transaction fails with [ErrInvalid].
// From Holdfast 0.4.0, later operations can put keys of the interval, and so replace its contents.
func OpDeleteRange(start, end string) Op {
	return Op{kind: opDeleteRange, key: cmp.Or(start, lowestKey), end: end}
}

// OpDeletePrefix deletes the keys that start with prefix, which must not be empty, like
// [OpDeleteRange].
func OpDeletePrefix(prefix string) Op {
	if prefix == "" {
		return Op{err: invalid("the prefix must not be empty")}
	}
	return OpDeleteRange(prefix, prefixEnd(prefix))
}

// DeletePrefixAtomic deletes all keys that start with prefix in one transaction, and returns their
// number. With more than 100,000 keys, it fails with [ErrInvalid] and deletes nothing.
func (c *Client) DeletePrefixAtomic(ctx context.Context, prefix string) (uint64, error) {
	return c.deletePrefixIf(ctx, prefix)
}

// DeletePrefixGuarded is like [Client.DeletePrefixAtomic], but deletes only while the grant holds.
func (c *Client) DeletePrefixGuarded(ctx context.Context, prefix string, guard Guard) (uint64, error) {
	return c.deletePrefixIf(ctx, prefix, CompareGuard(guard))
}

func (c *Client) deletePrefixIf(ctx context.Context, prefix string, guard ...Compare) (uint64, error) {
	details, err := c.TxnDetailed(ctx, Txn{If: guard, Then: []Op{OpDeletePrefix(prefix)}})
	if err != nil {
		return 0, err
	}
	return head(details.Counts), nil
}

// deletesInInterval reports whether op deletes an interval that contains key.
func (op Op) deletesInInterval(key string) bool {
	return op.kind == opDeleteRange && op.key <= key && (op.end == "" || key < op.end)
}

// prefixEnd returns the first key after all that start with prefix, or "" if there is none.
func prefixEnd(prefix string) string {
	for i := len(prefix) - 1; i >= 0; i-- {
		if prefix[i] != 0xff {
			return prefix[:i] + string([]byte{prefix[i] + 1})
		}
	}
	return ""
}
