package holdfast

import (
	"cmp"
	"context"
	"strings"
)

// lowestKey stands for an empty start, at which no session could be opened.
const lowestKey = "\x00"

// OpGetPrefix reads up to limit keys that start with prefix in a transaction, like [OpGetInterval].
func OpGetPrefix(prefix string, limit int) Op {
	end := prefixEnd(prefix)
	if end == "" {
		end = strings.Repeat("\xff", MaxKeyBytes+1)
	}
	return OpGetInterval(cmp.Or(prefix, lowestKey), end, limit)
}

// OpDeleteInterval deletes the keys from start up to but excluding end in a transaction. An empty end
// means no upper bound. With more than 100,000 keys, the transaction fails with [ErrTooLarge].
func OpDeleteInterval(start, end string) Op {
	return Op{kind: opDeleteInterval, key: cmp.Or(start, lowestKey), end: end}
}

// OpDeletePrefix deletes the keys that start with prefix, which must not be empty, like
// [OpDeleteInterval].
func OpDeletePrefix(prefix string) Op {
	if prefix == "" {
		return Op{err: invalid("the prefix must not be empty")}
	}
	return OpDeleteInterval(prefix, prefixEnd(prefix))
}

// DeletePrefixAtomic deletes all keys that start with prefix in one transaction, and returns their
// number. With more than 100,000 keys, it fails with [ErrTooLarge] and deletes nothing.
func (c *Client) DeletePrefixAtomic(ctx context.Context, prefix string) (uint64, error) {
	details, err := c.TxnDetailed(ctx, Txn{Then: []Op{OpDeletePrefix(prefix)}})
	if err != nil {
		return 0, err
	}
	return details.Counts[0], nil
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
