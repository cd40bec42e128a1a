package main

import (
	cryptorand "crypto/rand"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"holdfast.example/holdfast"
)

const (
	// putKeys is the number of keys among which a put chooses.
	putKeys = 100_000
	// Data is loaded in batches of these sizes, of which loaders are in flight.
	etcdBatch, nativeBatch, loaders = 100, 1000, 4
	// leaderPoll is the pause between two searches for the leader.
	leaderPoll = 50 * time.Millisecond
)

// key has 20 bytes, like the keys of `holdfast bench`.
func key(number int) string { return fmt.Sprintf("bench/%014d", number) }

func (s *session) value() []byte {
	value := make([]byte, s.valueBytes)
	cryptorand.Read(value)
	return value
}

func (s *session) sdk(keyspace string, endpoints ...string) *holdfast.Client {
	db, err := holdfast.Connect(strings.Join(endpoints, ","), holdfast.WithKeyspace(keyspace))
	s.check(err)
	s.cleanup(db.Close)
	return db
}

func (s *session) sdkPut(db *holdfast.Client, keys int) request {
	value := s.value()
	return func(int) int {
		_, err := db.Put(s.ctx, key(rand.N(keys)), value)
		s.check(err)
		return 1
	}
}

func (s *session) sdkGet(db *holdfast.Client, keys int) request {
	return func(int) int {
		_, err := db.Get(s.ctx, key(rand.N(keys)))
		s.check(err)
		return 1
	}
}

// fill writes the first count keys.
func (s *session) fill(db *holdfast.Client, count int) { s.fillWith(db, count, s.value) }

func (s *session) fillWith(db *holdfast.Client, count int, value func() []byte) {
	s.parallel((count+nativeBatch-1)/nativeBatch, loaders, func(batch int) {
		var puts []holdfast.Op
		for i := batch * nativeBatch; i < min(count, (batch+1)*nativeBatch); i++ {
			puts = append(puts, holdfast.OpPut(key(i), value()))
		}
		results, err := db.BatchWrite(s.ctx, puts...)
		s.check(err)
		for _, result := range results {
			s.check(result.Err)
		}
	})
}

// etcdClient connects to either system, and waits until it serves reads.
func (s *session) etcdClient(endpoints ...string) *clientv3.Client {
	defer s.deadline(stepLimit, "the first read").Stop()
	client, err := clientv3.New(clientv3.Config{Endpoints: endpoints, Logger: zap.NewNop()})
	s.check(err)
	s.cleanup(client.Close)
	_, err = client.Get(s.ctx, key(0))
	s.check(err)
	return client
}

// etcdLeader connects only to the node that leads the etcd keyspace.
func (c *cluster) etcdLeader() *clientv3.Client {
	defer c.deadline(stepLimit, "the search for the leader").Stop()
	for client := c.etcdClient(c.endpoints...); ; c.sleep(leaderPoll) {
		for _, endpoint := range c.endpoints {
			status, err := client.Status(c.ctx, endpoint)
			c.check(err)
			if status.Leader == status.Header.MemberId {
				return c.etcdClient(endpoint)
			}
		}
	}
}

// leaderIndex returns the number of the node that etcdLeader finds.
func (c *cluster) leaderIndex() int { return slices.Index(c.endpoints, c.etcdLeader().Endpoints()[0]) }

func (s *session) etcdPut(client *clientv3.Client, keys int) request {
	value := string(s.value())
	return func(int) int {
		_, err := client.Put(s.ctx, key(rand.N(keys)), value)
		s.check(err)
		return 1
	}
}

func (s *session) etcdGet(client *clientv3.Client, keys int) request {
	return func(int) int {
		_, err := client.Get(s.ctx, key(rand.N(keys)))
		s.check(err)
		return 1
	}
}

// etcdFill writes the first count keys.
func (s *session) etcdFill(client *clientv3.Client, count int) {
	s.etcdApply(client, count, func(i int) clientv3.Op { return clientv3.OpPut(key(i), string(s.value())) })
}

// etcdApply sends count operations in transactions.
func (s *session) etcdApply(client *clientv3.Client, count int, operation func(i int) clientv3.Op) {
	s.parallel((count+etcdBatch-1)/etcdBatch, loaders, func(batch int) {
		var operations []clientv3.Op
		for i := batch * etcdBatch; i < min(count, (batch+1)*etcdBatch); i++ {
			operations = append(operations, operation(i))
		}
		_, err := client.Txn(s.ctx).Then(operations...).Commit()
		s.check(err)
	})
}
