package main

import (
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// renewLeases measures renewals one at a time, and many on one stream. The client connects to the leader,
// because an etcd follower forwards each renewal as an HTTP request of its own.
func renewLeases(s *session) {
	var contenders, timers []contender
	both := s.startBoth(3)
	for _, c := range both {
		client := c.etcdLeader()
		leases := make([]clientv3.LeaseID, s.leases)
		s.parallel(s.leases, s.writers, func(i int) {
			lease, err := client.Grant(s.ctx, int64(sessionLimit.Seconds()))
			s.check(err)
			leases[i] = lease.ID
		})
		next := 0
		lone := func(int) int {
			next++
			_, err := client.KeepAliveOnce(s.ctx, leases[next%s.leases])
			s.check(err)
			return 1
		}
		contenders = append(contenders, c.loops(1, lone), c.loops(1, s.renewAll(client, leases)))
		timers = append(timers, c.loops(1, s.renewSteadily(client, leases)))
	}
	puts := both[0].loops(1, s.etcdPut(both[0].etcdLeader(), putKeys))
	all := s.alternate(append(contenders, puts)...)
	lone, stream, etcdLone, etcdStream, put := all[0], all[1], all[2], all[3], all[4]
	s.compare("Latency of a lone renewal", "µs", lone.latency(50), "a put", put.latency(50), limit{AtMost: 2})
	s.compare("Latency of a lone renewal", "µs", lone.latency(50), "etcd", etcdLone.latency(50), limit{})
	s.compare("Renewals on one stream", "/s", stream.rate(), "etcd", etcdStream.rate(), limit{AtLeast: 1})
	s.compare("Lone renewal", "µs", lone.cpu(), "etcd", etcdLone.cpu(), limit{AtMost: 1})
	s.compare("Streamed renewal", "µs", stream.cpu(), "etcd", etcdStream.cpu(), limit{AtMost: 1})
	steady := s.alternate(timers...)
	s.compare("Steady renewal", "µs", steady[0].cpu(), "etcd", steady[1].cpu(), limit{AtMost: 1})
}

// renewSteadily renews one lease every millisecond, as independent clients do.
func (s *session) renewSteadily(client *clientv3.Client, leases []clientv3.LeaseID) request {
	const count = 200
	stream, err := pb.NewLeaseClient(client.ActiveConnection()).LeaseKeepAlive(s.ctx)
	s.check(err)
	next := 0
	return func(int) int {
		for range count {
			next++
			time.Sleep(time.Millisecond)
			s.check(stream.Send(&pb.LeaseKeepAliveRequest{ID: int64(leases[next%len(leases)])}))
		}
		for range count {
			response, err := stream.Recv()
			s.check(err)
			s.require(response.TTL > 0, "a lease has expired")
		}
		return count
	}
}

// renewAll renews every lease once, without waiting for a response in between.
func (s *session) renewAll(client *clientv3.Client, leases []clientv3.LeaseID) request {
	stream, err := pb.NewLeaseClient(client.ActiveConnection()).LeaseKeepAlive(s.ctx)
	s.check(err)
	return func(int) int {
		s.together(func() {
			for _, id := range leases {
				s.check(stream.Send(&pb.LeaseKeepAliveRequest{ID: int64(id)}))
			}
		}, func() {
			for range leases {
				response, err := stream.Recv()
				s.check(err)
				s.require(response.TTL > 0, "a lease has expired")
			}
		})
		return len(leases)
	}
}
