package main

import (
	clientv3 "go.etcd.io/etcd/client/v3"

	"holdfast.example/holdfast"
)

// scanPageKeys is the size of etcd's pages, which is the default of Holdfast.
const scanKeys, scanPageKeys = 20_000, 1000

// scanRanges scans all keys, and a prefix of ten, on 1, 16 and 256 ranges and in etcd. Each keyspace has a
// cluster of its own, so that one range does not pay for the upkeep of 256.
func scanRanges(s *session) {
	var full, small []contender
	add := func(c *cluster, scan func(prefix string) int) {
		expect := func(prefix string, keys int) contender {
			return c.loops(1, func(int) int {
				found := scan(prefix)
				s.require(found == keys, "a scan returned %d keys instead of %d", found, keys)
				return 1
			})
		}
		middle := key(scanKeys / 2)
		full, small = append(full, expect("bench/", scanKeys)), append(small, expect(middle[:len(middle)-1], 10))
		c.settle()
	}
	for _, ranges := range []int{256, 16, 1} {
		c := s.startHoldfast(3)
		db := s.sdk(c.createKeyspace(ranges), c.endpoints...)
		s.fill(db, scanKeys)
		add(c, func(prefix string) (keys int) {
			for _, err := range db.Scan(s.ctx, holdfast.Scan{Prefix: prefix}) {
				s.check(err)
				keys++
			}
			return keys
		})
	}
	etcd := s.startEtcd(3, quietLog)
	client := s.etcdClient(etcd.endpoints...)
	s.etcdFill(client, scanKeys)
	add(etcd, func(prefix string) int { return s.etcdScan(client, prefix) })

	report := func(name string, all []samples, ofSome, ofMany, ofOneRange limit) {
		many, some, one, etcd := all[0].cpu(), all[1].cpu(), all[2].cpu(), all[3].cpu()
		s.compare(name+", 1 range", "µs", one, "etcd", etcd, limit{AtMost: 1})
		s.compare(name+", 16 ranges", "µs", some, "etcd", etcd, ofSome)
		s.compare(name+", 256 ranges", "µs", many, "etcd", etcd, ofMany)
		s.compare(name+", 256 ranges", "µs", many, "1 range", one, ofOneRange)
	}
	report("Full scan", s.alternate(full...), limit{AtMost: 1}, limit{AtMost: 1}, limit{AtMost: 4})
	report("Small scan", s.alternate(small...), limit{AtMost: 1.2}, limit{AtMost: 4}, limit{AtMost: 12})
}

func (s *session) etcdScan(client *clientv3.Client, prefix string) (keys int) {
	end := clientv3.WithRange(clientv3.GetPrefixRangeEnd(prefix))
	for start := prefix; ; {
		page, err := client.Get(s.ctx, start, end, clientv3.WithLimit(scanPageKeys))
		s.check(err)
		if keys += len(page.Kvs); !page.More {
			return keys
		}
		start = string(page.Kvs[len(page.Kvs)-1].Key) + "\x00"
	}
}
