//go:build !linux && !darwin

package holdfast

import "time"

// uptime reads the best monotonic clock that is available here.
func uptime() time.Duration { return sinceStart() }
