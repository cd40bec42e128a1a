package main

import (
	"fmt"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// readQueueHead reads the first job of a queue, a minute after the jobs before it were deleted and
// compacted. Nothing reads the queue during that minute.
func readQueueHead(s *session) {
	const others, deleted, waiting = 350_000, 50_000, 100
	prefix := key(others/2) + "/jobs/"
	job := func(i int) string { return fmt.Sprintf("%s%08d", prefix, i) }
	var contenders []contender
	var compactions []func()
	for _, c := range s.startBoth(1) {
		client := s.etcdClient(c.endpoints...)
		s.etcdFill(client, others)
		s.etcdApply(client, deleted+waiting, func(i int) clientv3.Op { return clientv3.OpPut(job(i), "job") })
		s.etcdApply(client, deleted, func(i int) clientv3.Op { return clientv3.OpDelete(job(i)) })
		compactions = append(compactions, func() {
			last, err := client.Put(s.ctx, key(0), "")
			s.check(err)
			_, err = client.Compact(s.ctx, last.Header.Revision)
			s.check(err)
		})
		contenders = append(contenders, c.loops(1, func(int) int {
			head, err := client.Get(s.ctx, prefix, clientv3.WithFirstKey()...)
			s.check(err)
			s.require(len(head.Kvs) == 1 && string(head.Kvs[0].Key) == job(deleted), "wrong head: %v", head.Kvs)
			return 1
		}))
	}
	s.together(compactions...)
	s.sleep(time.Minute)
	// Reads can trigger an LSM compaction, so the rounds alone could hide a slow first read.
	first := samples{contenders[0](0), contenders[1](0)}.cpu()
	s.compare("Head of a queue, first read", "µs", first[:1], "etcd", first[1:], limit{})
	all := s.alternate(contenders...)
	s.compare("Head of a queue", "µs", all[0].cpu(), "etcd", all[1].cpu(), limit{AtMost: 2})
}
