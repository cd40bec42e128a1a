package main

import "time"

// quietAfter exceeds the ten seconds for which nodes are busier after a change to the cluster.
const quietAfter = 12 * time.Second

// idleNodes measures the mean CPU usage of the nodes of new clusters. They have eight reactors, as on a
// large machine, because each reactor has connections of its own.
func idleNodes(s *session) {
	few, many := s.startHoldfast(3, "runtime.reactors=8"), s.startHoldfast(12, "runtime.reactors=8")
	s.sleep(quietAfter)
	all := s.alternate(many.rest, few.rest)
	percent := func(s sample) float64 { return 100 * s.total() / s.elapsed / float64(len(s.nodes)) }
	s.compare("Idle node among 12", "%", all[0].each(percent), "among 3", all[1].each(percent), limit{AtMost: 1.5})
}
