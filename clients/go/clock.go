package holdfast

import "time"

var processStart = time.Now()

// sinceStart reads Go's monotonic clock, which may stand still while the machine is suspended.
func sinceStart() time.Duration { return time.Since(processStart) }
