package holdfast

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"

	pb "holdfast.example/holdfast/holdfastpb"
)

// Calls on one key run one after the other, so a cluster gets fewer of them.
func testContention(t *testing.T, _ *cluster, c *Client) { checkTurns(t, c, 2) }

func TestCallersOfOneClientTakeTurns(t *testing.T) {
	checkTurns(t, inMemory(t), 30)
}

// checkTurns has 64 callers change the same keys, and checks that none fails and few runs are wasted.
func checkTurns(t *testing.T, c *Client, calls int) {
	const callers = 64
	for name, test := range map[string]struct {
		call func(caller int, run func()) error
		// runsPerCall is above 1 if a caller reads another key before it finds the queue.
		runsPerCall int
	}{
		"update": {func(_ int, run func()) error {
			return failure(c.Update(t.Context(), "update", func(old []byte) ([]byte, error) {
				run()
				if old == nil {
					return []byte("1"), nil
				}
				return fmt.Append(nil, number(old)+1), nil
			}))
		}, 1},
		"transact": {func(_ int, run func()) error {
			return c.Transact(t.Context(), func(tx *Transaction) error {
				run()
				return failure(tx.Increment("transact", 1))
			})
		}, 1},
		"{orders}a": {func(caller int, run func()) error {
			keys := []string{"{orders}a", "{orders}b"}
			return c.Transact(t.Context(), func(tx *Transaction) error {
				run()
				return errors.Join(failure(tx.Increment(keys[caller%2], 1)), failure(tx.Increment(keys[1-caller%2], 1)))
			})
		}, 2},
	} {
		var runs atomic.Int64
		var group sync.WaitGroup
		for caller := range callers {
			group.Go(func() {
				for range calls {
					if err := test.call(caller, func() { runs.Add(1) }); err != nil {
						t.Error(name, err)
					}
				}
			})
		}
		group.Wait()
		t.Log(name, runs.Load(), "runs")
		equal(t, number(must(c.Get(t.Context(), name)).Value), callers*calls)
		equal(t, int(runs.Load()) <= test.runsPerCall*callers*calls+4*callers, true)
	}
}

// A memoryNode stores keys, and supports the requests of Update and of increments in Transact.
type memoryNode struct {
	mutex   sync.Mutex
	entries map[string]*pb.Entry
}

func inMemory(t *testing.T) *Client {
	node := &memoryNode{entries: map[string]*pb.Entry{}}
	return connect(t, fake(t, map[string]handler{methodGet: node.get, methodPut: node.put, methodTxn: node.txn}))
}

func (m *memoryNode) get(_ int, s grpc.ServerStream) error {
	request := received(s, &pb.GetRequest{})
	m.mutex.Lock()
	defer m.mutex.Unlock()
	entry := m.entries[string(request.Key)]
	return s.SendMsg(&pb.GetResponse{Found: entry != nil, Entry: entry})
}

func (m *memoryNode) put(_ int, s grpc.ServerStream) error {
	request := received(s, &pb.PutRequest{})
	m.mutex.Lock()
	defer m.mutex.Unlock()
	holds := m.entries[string(request.Key)].GetRevision() == request.Condition.GetIfRevision()
	if holds {
		m.store(request.Key, request.Value)
	}
	return s.SendMsg(&pb.PutResponse{Applied: holds})
}

func (m *memoryNode) txn(_ int, s grpc.ServerStream) error {
	request := received(s, &pb.TxnRequest{})
	m.mutex.Lock()
	defer m.mutex.Unlock()
	for _, compare := range request.Compares {
		if m.entries[string(compare.Key)].GetRevision() != compare.GetRevision() {
			return s.SendMsg(&pb.TxnResponse{})
		}
	}
	reply := &pb.TxnResponse{Succeeded: true}
	for _, step := range request.Success {
		result := &pb.TxnResult{}
		if put := step.GetPut(); put != nil {
			m.store(put.Key, put.Value)
		} else if add := step.GetIncrement(); add != nil {
			m.store(add.Key, fmt.Append(nil, number(m.entries[string(add.Key)].Value)+int(add.Delta)))
		} else if entry := m.entries[string(step.GetGet().Key)]; entry != nil {
			result.Entries = []*pb.Entry{entry}
		}
		reply.Results = append(reply.Results, result)
	}
	return s.SendMsg(reply)
}

func (m *memoryNode) store(key, value []byte) {
	m.entries[string(key)] = &pb.Entry{Key: key, Value: value, Revision: m.entries[string(key)].GetRevision() + 1}
}

// contested returns a client whose first put has a conflict, and counts the puts.
func contested(t *testing.T, get handler) (*Client, *atomic.Int64) {
	var puts atomic.Int64
	return connect(t, fake(t, map[string]handler{methodGet: get, methodPut: func(n int, s grpc.ServerStream) error {
		puts.Add(1)
		return s.SendMsg(&pb.PutResponse{Applied: n > 1})
	}})), &puts
}

// aside waits for f on another goroutine, where its calls do not count as nested.
func aside(f func()) func() {
	return func() {
		done := make(chan struct{})
		go func() {
			defer close(done)
			f()
		}()
		<-done
	}
}

// withTurn runs f in the second run of an update of "k" by a contested client.
func withTurn(ctx context.Context, c *Client, f func()) error {
	runs := 0
	return failure(c.Update(ctx, "k", func([]byte) ([]byte, error) {
		if runs++; runs == 2 {
			f()
		}
		return nil, nil
	}))
}

func queueCount(c *Client) int {
	c.contention.mutex.Lock()
	defer c.contention.mutex.Unlock()
	return len(c.contention.queues)
}

func TestCallsPassAStalledTurnAtMostInPairs(t *testing.T) {
	c, _ := contested(t, responds(&pb.GetResponse{}))
	var running, overlaps atomic.Int64
	equal(t, withTurn(t.Context(), c, func() {
		var group sync.WaitGroup
		for range 16 {
			group.Go(func() {
				must(c.Update(t.Context(), "k", func([]byte) ([]byte, error) {
					overlaps.Add(max(running.Add(1)-2, 0))
					defer running.Add(-1)
					return nil, sleep(t.Context(), time.Millisecond)
				}))
			})
		}
		group.Wait()
	}), nil)
	equal(t, overlaps.Load(), 0)
	equal(t, queueCount(c), 0)
}

// meeting returns a function that waits until it has been called count times, or until ctx ends.
func meeting(ctx context.Context, count int64) func() error {
	var arrived atomic.Int64
	complete := make(chan struct{})
	return func() error {
		if arrived.Add(1) == count {
			close(complete)
		}
		select {
		case <-complete:
			return nil
		case <-ctx.Done():
			return fmt.Errorf("only %d of %d runs were concurrent", arrived.Load(), count)
		}
	}
}

func TestChangeOfASharedKeyDoesNotSerializeItsReaders(t *testing.T) {
	const callers = 32
	for _, readsOwnKey := range []bool{true, false} {
		c, ctx := inMemory(t), within(t, defaultTimeout)
		serialRuns := int64(maxReadOnlyTurns)
		if readsOwnKey {
			serialRuns = 0
		}
		first, second := meeting(ctx, callers), meeting(ctx, callers-serialRuns)
		change := sync.OnceFunc(func() { must(c.Put(ctx, "config", nil)) })
		var runs atomic.Int64
		var group sync.WaitGroup
		for caller := range callers {
			group.Go(func() {
				keys := []string{"config", fmt.Sprint("user/", caller)}
				if err := c.Transact(ctx, func(tx *Transaction) error {
					if readsOwnKey {
						must(tx.GetMany(keys...))
					}
					must(tx.GetMany("config"))
					tx.Put(keys[1], nil)
					switch run := runs.Add(1); {
					case run <= callers:
						defer change()
						return first()
					case run <= callers+serialRuns:
						// A caller that meets its conflict after the queue has dissolved would start another.
						return sleep(ctx, 100*time.Millisecond)
					}
					return second()
				}); err != nil {
					t.Error(err)
				}
			})
		}
		group.Wait()
		equal(t, runs.Load(), 2*callers)
	}
}

func TestNestedCallsShareTheTurn(t *testing.T) {
	const callers = 16
	c := inMemory(t)
	first := meeting(within(t, defaultTimeout), callers)
	var runs atomic.Int64
	var group sync.WaitGroup
	for range callers {
		group.Go(func() {
			if err := c.Transact(t.Context(), func(tx *Transaction) error {
				must(tx.Increment("k", 1))
				runs.Add(1)
				for range maxReadOnlyTurns {
					if err := c.Transact(t.Context(), func(tx *Transaction) error { return failure(tx.GetMany("k")) }); err != nil {
						return err
					}
				}
				return first()
			}); err != nil {
				t.Error(err)
			}
		})
	}
	group.Wait()
	equal(t, runs.Load(), 2*callers-1)
}

func TestStalledTurnAdmitsTheNewestWaiter(t *testing.T) {
	c, _ := contested(t, responds(&pb.GetResponse{}))
	var runs atomic.Int64
	var group sync.WaitGroup
	defer group.Wait()
	finished := make(chan struct{})
	defer close(finished)
	equal(t, withTurn(t.Context(), c, aside(func() {
		for range 4 {
			group.Go(func() {
				must(c.Update(t.Context(), "k", func([]byte) ([]byte, error) { runs.Add(1); <-finished; return nil, nil }))
			})
		}
		eventually(t, func() bool {
			c.contention.mutex.Lock()
			defer c.contention.mutex.Unlock()
			return len(c.contention.queues[contendedKey{key: "k"}].waiters) == 4
		})
		must(c.Update(t.Context(), "k", appending("x")))
		equal(t, runs.Load() <= 1, true)
	})), nil)
}

func TestShortTimeoutAllowsASecondRun(t *testing.T) {
	var puts atomic.Int64
	c := connect(t, fake(t, map[string]handler{methodGet: responds(&pb.GetResponse{}), methodPut: func(_ int, s grpc.ServerStream) error {
		return s.SendMsg(&pb.PutResponse{Applied: puts.Add(1) > 1})
	}}))
	// A busy machine can use up the timeout, so one success is enough.
	eventually(t, func() bool {
		puts.Store(0)
		return failure(c.Update(within(t, 100*time.Millisecond), "k", appending("x"))) == nil && puts.Load() == 2
	})
}

func TestWaiterFailsWithoutRunningAndOthersDoNotWait(t *testing.T) {
	c, puts := contested(t, responds(&pb.GetResponse{}))
	equal(t, withTurn(t.Context(), c, aside(func() {
		is(t, failure(c.Update(within(t, 300*time.Millisecond), "k", nil)), ErrContention, ErrUnavailable, context.DeadlineExceeded)
		ctx, cancel := context.WithCancel(t.Context())
		cancel()
		err := failure(c.Update(ctx, "k", nil))
		is(t, err, ErrUnavailable, context.Canceled)
		equal(t, errors.Is(err, ErrContention), false)
		equal(t, puts.Load(), 1)
		must(c.Update(within(t, 500*time.Millisecond), "other", appending("x")))
		must(c.Keyspace("other").Update(within(t, 500*time.Millisecond), "k", appending("x")))
	})), nil)
	equal(t, queueCount(c), 0)
}

func TestPanicReleasesTheTurn(t *testing.T) {
	c, _ := contested(t, responds(&pb.GetResponse{}))
	defer func() {
		equal(t, recover(), "failed")
		equal(t, queueCount(c), 0)
	}()
	_ = withTurn(t.Context(), c, func() { panic("failed") })
}

func TestOnlyAContendedCallNeedsTimeForItsCommit(t *testing.T) {
	c, puts := contested(t, responds(&pb.GetResponse{}))
	ctx := within(t, time.Second)
	deadline, _ := ctx.Deadline()
	is(t, withTurn(ctx, c, func() { time.Sleep(time.Until(deadline) - minCommitTime + time.Millisecond) }), ErrContention)
	equal(t, puts.Load(), 1)
	must(c.Update(within(t, minCommitTime), "k", appending("x")))
}

func TestReadAtTheDeadlineIsContentionOnlyAfterAConflict(t *testing.T) {
	c, _ := contested(t, func(n int, s grpc.ServerStream) error {
		if n == 1 {
			return s.SendMsg(&pb.GetResponse{})
		}
		return hang(n, s)
	})
	for _, isContention := range []bool{true, false} {
		err := failure(c.Update(within(t, 500*time.Millisecond), "k", appending("x")))
		is(t, err, ErrUnavailable, context.DeadlineExceeded)
		equal(t, errors.Is(err, ErrContention), isContention)
	}
}

func TestContentionTableIsBoundedAndForgetsIdleKeys(t *testing.T) {
	var table contentionTable
	for i := range maxContendedKeys + 1 {
		ticket := table.join(contendedKey{key: fmt.Sprint(i)})
		ticket.growBackoff(time.Hour)
		equal(t, ticket.backoff(), maxBackoff)
		ticket.leave()
	}
	equal(t, len(table.queues), maxContendedKeys)
	for _, q := range table.queues {
		q.advancedAt = q.advancedAt.Add(-2 * maxQueueIdle)
	}
	equal(t, table.joinExisting("", []string{"0"}), nil)
	table.join(contendedKey{key: "a"})
	table.join(contendedKey{key: "b"})
	equal(t, len(table.queues), 2)
}
