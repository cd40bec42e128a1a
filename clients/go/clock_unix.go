//go:build linux || darwin

package holdfast

import (
	"time"

	"golang.org/x/sys/unix"
)

// uptime reads a monotonic clock that keeps counting while the machine is suspended.
func uptime() time.Duration {
	var now unix.Timespec
	if unix.ClockGettime(suspendClock, &now) != nil {
		// A sandbox that lacks the clock lacks it on every call.
		return sinceStart()
	}
	return time.Duration(now.Nano())
}
