package holdfast

import (
	"fmt"
	"time"
)

// The limits of the server, which the client checks before it sends a request. A cluster can be
// configured with lower limits.
const (
	MaxKeyBytes     = 4 << 10
	MaxValueBytes   = 10 << 20
	MaxRequestBytes = 16 << 20
)

const (
	// maxResponseBytes exceeds the largest message that a node sends.
	maxResponseBytes = 128 << 20
	// maxTimeout bounds the retries of a request. A range remembers an expired session for longer,
	// so a retry cannot be mistaken for a new write.
	maxTimeout = 60 * time.Second
	// maxGrantValueBytes bounds the value of a lock, leadership or permit.
	maxGrantValueBytes = 1024
	minTTL             = time.Second
)

func checkSize(what string, size, limit int) error {
	if size <= limit {
		return nil
	}
	message := fmt.Sprintf("the %s has %d bytes, and the limit is %d", what, size, limit)
	return &Error{kind: ErrTooLarge, Message: message, Bound: uint64(limit)}
}

func checkKey(key string) error {
	if key == "" {
		return invalid("the key must not be empty")
	}
	return checkSize("key", len(key), MaxKeyBytes)
}

func checkTTL(ttl time.Duration) error {
	if ttl < minTTL {
		return invalid("the TTL must be at least %v, but is %v", minTTL, ttl)
	}
	return nil
}

func toMillis(d time.Duration) uint64 { return uint64(d.Milliseconds()) }

func fromMillis(ms uint64) time.Duration {
	const longest = uint64(1<<63-1) / uint64(time.Millisecond)
	return time.Duration(min(ms, longest)) * time.Millisecond
}
