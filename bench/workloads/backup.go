package main

import (
	"sync/atomic"
	"time"
)

// putDuringBackup compares the p99 latency of puts during a full backup with that between backups.
func putDuringBackup(s *session) {
	const keys, writers = 300_000, 4
	c := s.startHoldfast(3)
	db := s.sdk(c.createKeyspace(8), c.endpoints...)
	s.fill(db, keys)
	c.settle()
	put := s.sdkPut(db, keys)
	during := func(time.Duration) (measured sample) {
		var done atomic.Bool
		s.together(func() {
			c.cli("backup", "create", "--full", "backups")
			done.Store(true)
		}, func() {
			measured = c.loopWhile(writers, put, func() bool { return !done.Load() })
		})
		return measured
	}
	all := s.alternate(during, c.loops(writers, put))
	s.compare("Put p99 during a backup", "µs", all[0].latency(99), "no backup", all[1].latency(99), limit{AtMost: 2})
	s.report("Duration of the backup", "s", all[0].each(func(s sample) float64 { return s.elapsed }), limit{})
}
