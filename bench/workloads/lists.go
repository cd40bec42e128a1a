package main

// The workload `lists` compares the CPU time of lists and counts on one node of each system;
// lists.md has the results. Both nodes get the same transactions, so their responses must be equal,
// including revisions.

import (
	"fmt"
	"slices"
	"syscall"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

const (
	// smallCache is the second size of Holdfast's cache, far below the size of the data.
	smallCache = "32MiB"
	// listSampleTime is the time for which a short request is repeated to get one sample.
	listSampleTime = 200 * time.Millisecond
	// judgedKeysMin is the number of keys from which a row is judged. With fewer, most CPU time goes
	// to the request itself.
	judgedKeysMin = 10_000
)

func compareLists(s *session) {
	fmt.Println("| Keys × versions × bytes | Cache | Request | Holdfast (ms) | etcd (ms) | Ratio |")
	fmt.Println("|---|---|---|--:|--:|--:|")
	var judged series
	for _, data := range dataSets {
		if s.small && data.keys > smallKeysMax {
			continue
		}
		s.check(s.part(func(s *session) {
			if ratios := data.compare(s); data.keys >= judgedKeysMin {
				judged = append(judged, ratios...)
			}
		}))
	}
	name := fmt.Sprintf("Highest ratio from %s keys on", grouped(judgedKeysMin))
	s.report(name, "×", series{slices.Max(judged)}, limit{AtMost: 1})
}

// compare loads the data set into new nodes, and prints a row for each request and each size of the
// cache. It returns the ratios of these rows.
func (d dataSet) compare(s *session) (medians series) {
	// Without syncs etcd loads faster, and reads cost the same.
	both := []*cluster{s.startHoldfast(1), s.startEtcd(1, quietLog, largeQuota, "--unsafe-no-fsync")}
	connect := func(c *cluster) pb.KVClient { return pb.NewKVClient(s.etcdClient(c.endpoints...).ActiveConnection()) }
	clients := []pb.KVClient{connect(both[0]), connect(both[1])}
	s.parallel(2, 2, func(i int) { d.load(s, clients[i]) })
	for _, cache := range []string{"default", smallCache} {
		if cache == smallCache {
			both[0].servers.Terminate(syscall.SIGTERM, 0)
			s.check(both[0].restart("--set", "engine.cache_bytes="+cache))
			clients[0] = connect(both[0])
		}
		// The first read after a load may start a compaction, which is not the cost of a list.
		for _, kv := range clients {
			d.requests[0].send(s, kv)
		}
		for _, c := range both {
			c.awaitIdle(0.05, time.Second, 10*time.Minute)
		}
		for _, request := range d.requests {
			var first *listSummary
			read := func(i int) contender {
				return both[i].loops(1, func(int) int {
					got := request.send(s, clients[i])
					if first == nil {
						first = &got
					}
					s.require(got == *first && got.count == int64(d.keys), "%v, %s: expected equal responses "+
						"with a count of %d, got %+v and %+v", d, request.name, d.keys, *first, got)
					return 1
				})
			}
			all := s.rotate(listSampleTime, read(0), read(1))
			ours, etcd := all[0].cpu(), all[1].cpu()
			ratios := ours.over(etcd)
			fmt.Printf("| %v | %s | %s | %.2f | %.2f | %.2f (%.2f–%.2f) |\n", d, cache, request.name,
				ours.median()/1e3, etcd.median()/1e3, ratios.median(), slices.Min(ratios), slices.Max(ratios))
			medians = append(medians, ratios.median())
		}
	}
	return medians
}
