package main

import (
	"fmt"
	"time"
)

const (
	capacityKeys = 4000
	// idleWindow is the time over which the idle CPU usage of the nodes is measured.
	idleWindow = 3 * time.Second
	// warmUp lets every SDK client fetch the map, connect to the leaders and open its session in all ranges.
	warmUp = 4 * time.Second
)

// A loadedCluster is a cluster whose ranges and requests in flight are proportional to its nodes.
type loadedCluster struct {
	*cluster
	keyspace string
	inFlight int
	idle     usage
}

// scaleOut measures the capacity of 3, 6 and 12 nodes: operations per CPU second of the busiest node.
func scaleOut(s *session) {
	var clusters []*loadedCluster
	for _, nodes := range []int{3, 6, 12} {
		c := s.startHoldfast(nodes)
		keyspace := c.createKeyspace(nodes / 3 * 8)
		s.fill(s.sdk(keyspace, c.endpoints...), capacityKeys)
		clusters = append(clusters, &loadedCluster{cluster: c, keyspace: keyspace, inFlight: nodes * s.perNode})
	}
	s.sleep(quietAfter)
	s.parallel(len(clusters), len(clusters), func(i int) { clusters[i].idle = clusters[i].rest(idleWindow).usage })
	for _, client := range s.clients {
		var puts, gets []contender
		for _, c := range clusters {
			put, get := generators[client](c)
			put(warmUp)
			puts, gets = append(puts, c.lessIdle(put)), append(gets, c.lessIdle(get))
		}
		s.reportCapacity(client+" get", s.alternate(gets...), client != "REST")
		s.reportCapacity(client+" put", s.alternate(puts...), client != "REST")
	}
}

// lessIdle subtracts what the nodes use without requests. It is negligible for a node with cores of its
// own, but not for one that gets a tenth of a core.
func (c *loadedCluster) lessIdle(measure contender) contender {
	return func(d time.Duration) sample {
		measured := measure(d)
		for node, idle := range c.idle.nodes {
			measured.nodes[node] -= min(measured.nodes[node], idle*measured.elapsed/c.idle.elapsed)
		}
		return measured
	}
}

func (s *session) reportCapacity(name string, all []samples, isSDK bool) {
	capacity := func(s sample) float64 { return float64(s.operations) / s.busiest() }
	share := func(s sample) float64 { return 100 * s.busiest() / s.total() }
	for i, measured := range all {
		var gainLimit, shareLimit limit
		if isSDK && i == len(all)-1 {
			gainLimit, shareLimit = limit{AtLeast: 2}, limit{AtMost: 14}
		}
		name := fmt.Sprintf("%s, %d nodes", name, len(measured[0].nodes))
		s.report(name, "/s", measured.each(capacity), limit{})
		s.report(name+", CPU time", "µs", measured.cpu(), limit{})
		s.report(name+", busiest node", "%", measured.each(share), shareLimit)
		if i > 0 {
			s.report(name+" / 3 nodes", "×", measured.each(capacity).over(all[0].each(capacity)), gainLimit)
		}
	}
}
