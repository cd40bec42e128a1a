package main

import (
	"fmt"
	"slices"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	roundTrip     = 20 * time.Millisecond
	distantKeys   = 1000
	distantPerSec = 200
	// writePause would put the range to sleep, if it were not among those that were written last.
	writePause = 4 * time.Second
)

// distantNodes measures latencies in round trips, while the nodes are far apart and the client is near.
func distantNodes(s *session) {
	s.peerDelay = roundTrip / 2
	requests := map[string][]contender{}
	names := []string{"Get at the leader", "Get at a follower", "Put at the leader", "Put at a follower", "Put after a pause"}
	clusters, leaders := s.startBoth(3), []int{}
	for _, c := range clusters {
		index := c.leaderIndex()
		leaders = append(leaders, index)
		leader, follower := s.etcdClient(c.endpoints[index]), s.etcdClient(c.endpoints[(index+1)%len(c.endpoints)])
		s.etcdFill(leader, distantKeys)
		put := s.etcdPut(leader, distantKeys)
		// Reads have to wait for the commits of concurrent writes.
		besidePuts := func(client *clientv3.Client) contender {
			return func(d time.Duration) (gets sample) {
				s.together(func() { gets = c.arrivals(distantPerSec, s.etcdGet(client, distantKeys))(d) },
					func() { c.arrivals(distantPerSec, put)(d) })
				return gets
			}
		}
		afterPause := func(time.Duration) sample {
			s.sleep(writePause)
			return c.loops(1, put)(0)
		}
		for i, one := range []contender{besidePuts(leader), besidePuts(follower), c.arrivals(distantPerSec, put),
			c.arrivals(distantPerSec, s.etcdPut(follower, distantKeys)), afterPause} {
			requests[names[i]] = append(requests[names[i]], one)
		}
	}
	limits := []limit{{AtMost: 1.2}, {AtMost: 1.2}, {AtMost: 1.2}, {}, {AtMost: 1.3}}
	for i, name := range names {
		all := s.alternate(requests[name]...)
		for j, c := range clusters {
			s.require(c.leaderIndex() == leaders[j], "the leader has changed; repeat the workload")
			s.require(slices.Min(all[j].roundTrips()) >= 1, "%s took less than a round trip", name)
		}
		name = fmt.Sprintf("%s, median in round trips", name)
		s.report(name, "×", all[0].roundTrips(), limits[i])
		s.report(name+": etcd", "×", all[1].roundTrips(), limit{})
	}
}

func (all samples) roundTrips() series {
	return all.each(func(s sample) float64 { return s.percentile(50).Seconds() / roundTrip.Seconds() })
}
