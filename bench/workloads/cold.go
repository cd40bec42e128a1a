package main

import (
	"fmt"
	"math/rand/v2"
)

const (
	coldKeys, coldBatchKeys, coldInFlight = 500_000, 1000, 4
	// coldCacheShare is the size of the data divided by that of the smaller cache.
	coldCacheShare = 8
)

// readColdKeys compares a node whose cache holds an eighth of the data with one whose cache holds all of it.
func readColdKeys(s *session) {
	dataBytes := coldKeys * (len(key(0)) + s.valueBytes)
	var batches, gets []contender
	for _, cacheBytes := range []int{dataBytes / coldCacheShare, 2 * dataBytes} {
		c := s.startHoldfast(1, fmt.Sprint("engine.cache_bytes=", cacheBytes), "engine.memtable_bytes=4194304")
		db := s.sdk("default", c.endpoints...)
		s.fillWith(db, coldKeys, s.compressibleValue)
		c.settle()
		batch := func(int) int {
			keys := make([]string, coldBatchKeys)
			for i := range keys {
				keys[i] = key(rand.N(coldKeys))
			}
			results, err := db.BatchGet(s.ctx, keys)
			s.check(err)
			for _, result := range results {
				s.check(result.Err)
			}
			return len(results)
		}
		// This reads each block ten times on average, which fills the cache.
		s.parallel(coldKeys/coldBatchKeys/3, coldInFlight, func(i int) { batch(i) })
		batches = append(batches, c.loops(coldInFlight, batch))
		gets = append(gets, c.loops(s.writers, s.sdkGet(db, coldKeys)))
	}
	all := s.alternate(batches...)
	s.compare("Batched get of cold keys", "µs", all[0].cpu(), "cached", all[1].cpu(), limit{AtMost: 4.7})
	all = s.alternate(gets...)
	s.compare("Get of a cold key", "µs", all[0].cpu(), "cached", all[1].cpu(), limit{})
}

// compressibleValue returns a value in which fixed names alternate with random bytes, eight bytes at a time.
func (s *session) compressibleValue() []byte {
	value := s.value()
	for at := 0; at < len(value); at += 16 {
		copy(value[at:], fmt.Sprintf("%07d:", at))
	}
	return value
}
