package main

import (
	"context"
	"fmt"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"holdfast.example/holdfast"
)

// putBesideWatches measures puts while 10,000 watches wait for keys that are never written.
func putBesideWatches(s *session) {
	var contenders []contender
	for _, c := range s.startBoth(3) {
		puts := c.loops(s.writers, s.etcdPut(s.etcdClient(c.endpoints...), putKeys))
		watcher := s.etcdClient(c.endpoints...)
		beside := func(isPrefix bool) contender {
			return func(d time.Duration) sample {
				watches := s.openWatches(watcher, 10, 1000, func(i int) *pb.WatchCreateRequest {
					// The watched keys lie between the written ones, so an index has to search.
					create := &pb.WatchCreateRequest{Key: []byte(key(10*i) + "/")}
					if isPrefix {
						create.RangeEnd = []byte(clientv3.GetPrefixRangeEnd(string(create.Key)))
					}
					return create
				})
				c.settle()
				measured := puts(d)
				watches.close()
				c.settle()
				return measured
			}
		}
		contenders = append(contenders, puts, beside(false), beside(true))
	}
	all := s.alternate(contenders...)
	ours, etcd := all[:3], all[3:]
	s.compare("Put without watches", "µs", ours[0].cpu(), "etcd", etcd[0].cpu(), limit{AtMost: 1})
	for i, kind := range []string{"key", "prefix"} {
		name, cpu := fmt.Sprintf("Put beside 10,000 %s watches", kind), ours[i+1].cpu()
		s.compare(name, "µs", cpu, "no watches", ours[0].cpu(), limit{AtMost: 1.3})
		s.compare(name, "µs", cpu, "etcd", etcd[i+1].cpu(), limit{AtMost: 1})
	}
}

// deliverEvents writes a key that has 1,000 watches, and waits for all events before the next put.
func deliverEvents(s *session) {
	var contenders []contender
	for _, c := range s.startBoth(3) {
		put := s.etcdPut(c.etcdLeader(), 1)
		watches := s.openWatches(s.etcdClient(c.endpoints...), 10, 100, func(int) *pb.WatchCreateRequest {
			return &pb.WatchCreateRequest{Key: []byte(key(0))}
		})
		contenders = append(contenders, c.loops(1, func(int) int {
			put(0)
			return watches.receiveOneEach()
		}))
	}
	all := s.alternate(contenders...)
	s.compare("Watch event, 1,000 watches", "µs", all[0].cpu(), "etcd", all[1].cpu(), limit{AtMost: 0.6})
}

// holdKeyWatches opens 100,000 key watches on one node, and requires an event from each.
func holdKeyWatches(s *session) {
	const streams, each = 100, 1000
	var kib []series
	both := s.startBoth(1)
	for _, c := range both {
		writer, watcher := s.etcdClient(c.endpoints...), s.etcdClient(c.endpoints...)
		before, _ := c.memory("RssAnon")
		watches := s.openWatches(watcher, streams, each, func(i int) *pb.WatchCreateRequest {
			return &pb.WatchCreateRequest{Key: []byte(key(i))}
		})
		after, _ := c.memory("RssAnon")
		kib = append(kib, series{(after - before) / 1024 / (streams * each)})
		s.together(func() { s.etcdFill(writer, streams*each) }, func() { watches.receiveOneEach() })
		watches.close()
	}
	s.compare("Memory per key watch", "KiB", kib[0], "etcd", kib[1], limit{})
	both[0].reportPeakMemory("Peak memory with 100,000 key watches")
}

// holdPrefixWatches spreads 5,000 watches of one prefix over five nodes, and requires all events from each.
func holdPrefixWatches(s *session) {
	const count, connections, events = 5000, 10, 64
	c := s.startHoldfast(5)
	keyspace := c.createKeyspace(256)
	var clients []*holdfast.Client
	for i := range connections {
		clients = append(clients, s.sdk(keyspace, c.endpoints[i%len(c.endpoints)]))
	}
	c.settle()
	defer s.deadline(stepLimit, "opening the watches and delivering their events").Stop()
	before, _ := c.memory("RssAnon")
	watchers := make([]*holdfast.Watcher, count)
	s.parallel(count, connections, func(i int) {
		var err error
		watchers[i], err = clients[i%connections].Watch(s.ctx, holdfast.Watch{Prefix: "bench/"})
		s.require(err == nil, "watch %d of %d: %v", i+1, count, err)
	})
	after, _ := c.memory("RssAnon")
	s.fill(s.sdk(keyspace, c.endpoints...), events)
	s.parallel(count, count, func(i int) {
		for seen := map[string]bool{}; len(seen) < events; {
			received, err := watchers[i].Next(s.ctx)
			s.check(err)
			for _, event := range received {
				s.require(!seen[event.Key], "a watch delivered %s twice", event.Key)
				seen[event.Key] = true
			}
		}
	})
	s.report("Memory per prefix watch", "KiB", series{(after - before) / 1024 / count}, limit{AtMost: 100})
	c.reportPeakMemory("Peak memory with 5,000 prefix watches")
}

// etcdWatches are streams with the same number of watches each. Like etcd's client, a stream opens one
// watch per round trip. Unlike it, it reports a cancellation.
type etcdWatches struct {
	*session
	streams []pb.Watch_WatchClient
	each    int
	close   context.CancelFunc
}

func (s *session) openWatches(
	client *clientv3.Client, streams, each int, create func(i int) *pb.WatchCreateRequest,
) *etcdWatches {
	defer s.deadline(stepLimit, "opening the watches").Stop()
	ctx, cancel := context.WithCancel(s.ctx)
	w := &etcdWatches{s, make([]pb.Watch_WatchClient, streams), each, cancel}
	s.parallel(streams, streams, func(number int) {
		stream, err := pb.NewWatchClient(client.ActiveConnection()).Watch(ctx)
		s.check(err)
		w.streams[number] = stream
		for i := range each {
			request := &pb.WatchRequest_CreateRequest{CreateRequest: create(number*each + i)}
			s.check(stream.Send(&pb.WatchRequest{RequestUnion: request}))
			s.require(w.receive(number).Created, "a watch was not created")
		}
	})
	return w
}

// receiveOneEach waits for exactly one event of every watch, and returns their number.
func (w *etcdWatches) receiveOneEach() int {
	defer w.deadline(stepLimit, "delivering an event to every watch").Stop()
	w.parallel(len(w.streams), len(w.streams), func(stream int) {
		for seen := make(map[int64]bool, w.each); len(seen) < w.each; {
			response := w.receive(stream)
			for range response.Events {
				w.require(!seen[response.WatchId], "a watch delivered a surplus event")
				seen[response.WatchId] = true
			}
		}
	})
	return len(w.streams) * w.each
}

func (w *etcdWatches) receive(stream int) *pb.WatchResponse {
	response, err := w.streams[stream].Recv()
	w.check(err)
	w.require(!response.Canceled, "a watch was canceled: %s", response.CancelReason)
	return response
}
