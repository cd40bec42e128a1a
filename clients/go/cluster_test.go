package holdfast

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"
)

func TestCluster(t *testing.T) {
	nodes := startCluster(t)
	for _, test := range []struct {
		name string
		run  func(*testing.T, *cluster, *Client)
	}{
		{"keys", testKeys}, {"transactions", testTransactions}, {"batches", testBatches},
		{"large values", testLargeValues}, {"leases", testLeases}, {"locks", testLocks},
		{"guards", testGuards}, {"queues", testQueues}, {"stubs", testStubs},
		{"across ranges", testAcrossRanges}, {"routing", testRouting},
		{"contention", testContention}, {"prefixes", testPrefixes}, {"initial TTL", testInitialTTL}, {"follow", testFollow},
		{"re-created keyspace", testRecreatedKeyspace}, {"README", testReadme}, {"faults", testFaults},
	} {
		before := runtime.NumGoroutine()
		t.Run(test.name, func(t *testing.T) { test.run(t, nodes, connect(t, nodes.endpoints, WithTimeout(30*time.Second))) })
		for limit := time.Now().Add(5 * time.Second); runtime.NumGoroutine() > before; time.Sleep(10 * time.Millisecond) {
			if time.Now().After(limit) {
				t.Fatalf("%s left %d goroutines behind", test.name, runtime.NumGoroutine()-before)
			}
		}
	}
}

func testKeys(t *testing.T, _ *cluster, c *Client) {
	ctx := t.Context()
	first := must(c.Put(ctx, "k", []byte("a"), IfAbsent(), WithTTL(time.Hour)))
	equal(t, must(c.Get(ctx, "k", WithLevel(LeaderLease))).ExpiresAt.IsZero(), false)
	var failed *ConditionError
	equal(t, errors.As(failure(c.CompareAndSwap(ctx, "k", []byte("x"), nil)), &failed), true)
	equal(t, failed.Current.Revision, first.Revision)
	equal(t, string(must(c.Put(ctx, "k", []byte("b"), IfRevision(first.Revision), ReturnPrevious())).Previous.Value), "a")
	equal(t, string(must(c.Get(ctx, "k", AtRevision(first.Revision))).Value), "a")
	is(t, failure(c.Get(ctx, "absent", WithMaxStaleness(time.Minute))), ErrNotFound)
	is(t, failure(c.Increment(ctx, "k", 1)), ErrNotANumber)
	equal(t, must(c.Delete(ctx, "k")).Deleted, true)
	equal(t, must(c.Delete(ctx, "k")).Deleted, false)
	is(t, failure(c.Keyspace("absent").Put(ctx, "k", nil)), ErrUnknownKeyspace)
}

func testTransactions(t *testing.T, _ *cluster, c *Client) {
	txn := Txn{
		If:   []Compare{Absent("{t}a")},
		Then: []Op{OpPut("{t}a", []byte("x")), OpIncrement("{t}n", 5)},
		Else: []Op{OpGetInterval("{t}", "{t}z", 0), OpDelete("{t}a")},
	}
	equal(t, must(c.Txn(t.Context(), txn)).Results[1].Value, 5)
	second := must(c.Txn(t.Context(), txn))
	equal(t, fmt.Sprint(second.Succeeded, len(second.Results[0].Entries), second.Results[1].Deleted), "false 2 true")
	equal(t, must(c.Txn(t.Context(), Txn{If: []Compare{CompareValue("{t}n", Greater, []byte("4"))}})).Succeeded, true)
}

func scanAll(t *testing.T, c *Client, scan Scan) (entries []Entry) {
	for entry, err := range c.Scan(t.Context(), scan) {
		entries = append(entries, must(entry, err))
	}
	return entries
}

func testBatches(t *testing.T, _ *cluster, c *Client) {
	const count = 2500
	var ops []Op
	var keys []string
	for i := range count {
		keys = append(keys, fmt.Sprintf("b/%04d", i))
		ops = append(ops, OpIncrement(keys[i], int64(i)))
	}
	results := must(c.BatchWrite(t.Context(), append(ops, OpPut(keys[0], nil, IfAbsent()))...))
	is(t, results[count].Err, ErrConditionFailed)
	scanned := scanAll(t, c, Scan{Prefix: "b/"})
	for i, got := range must(c.BatchGet(t.Context(), keys)) {
		equal(t, must(results[i], results[i].Err).Value, int64(i))
		equal(t, string(got.Value), fmt.Sprint(i))
		equal(t, scanned[i].Key, keys[i])
	}
	equal(t, len(scanAll(t, c, Scan{Prefix: "b/", Limit: 1200, Reverse: true})), 1200)
	equal(t, must(c.DeletePrefix(t.Context(), "b/")), count)
	equal(t, len(scanAll(t, c, Scan{Prefix: "b/"})), 0)
}

func testLargeValues(t *testing.T, _ *cluster, c *Client) {
	ctx, value := t.Context(), bytes.Repeat([]byte("x"), MaxValueBytes)
	w := must(c.Watch(ctx, Watch{Prefix: "{large}", Previous: true}))
	must(c.Put(ctx, "{large}a", value))
	for _, result := range must(c.BatchWrite(ctx, OpPut("{large}a", value), OpPut("{large}b", value))) {
		equal(t, result.Err, nil)
	}
	batch, scanned := must(c.BatchGet(ctx, []string{"{large}a", "{large}b"})), scanAll(t, c, Scan{Prefix: "{large}"})
	entries := []Entry{must(c.Get(ctx, "{large}a")), batch[0].Entry, batch[1].Entry, scanned[0], scanned[1]}
	for event, err := range w.Events(within(t, 30*time.Second)) {
		if entries = append(entries, must(event, err).Entry); event.Key == "{large}b" {
			break
		}
	}
	equal(t, len(entries), 8)
	for _, entry := range entries {
		equal(t, bytes.Equal(entry.Value, value), true)
	}
	w.Close()
	is(t, failure(w.Next(ctx)), ErrClosed)
}

func testLeases(t *testing.T, _ *cluster, c *Client) {
	ctx := t.Context()
	lease := must(c.GrantLease(ctx, "{w}", 2*time.Second))
	must(c.Put(ctx, "{w}a", nil, WithLease(lease.ID())))
	time.Sleep(2200 * time.Millisecond)
	equal(t, lease.Err(), nil)
	equal(t, fmt.Sprint(must(c.InspectLease(ctx, lease.ID())).Keys), "[{w}a]")
	equal(t, c.RevokeLease(ctx, lease.ID()), nil)
	<-lease.Lost()
	is(t, lease.Err(), ErrLeaseLost)
	is(t, failure(c.Get(ctx, "{w}a")), ErrNotFound)
}

func testLocks(t *testing.T, _ *cluster, c *Client) {
	ctx := t.Context()
	first := must(c.Lock(ctx, "l", 2*time.Second))
	is(t, failure(c.TryLock(ctx, "l", time.Second)), ErrLockHeld)
	is(t, failure(c.Lock(within(t, 700*time.Millisecond), "l", time.Minute)), context.DeadlineExceeded)
	equal(t, must(c.InspectLock(ctx, "l")).Waiters, 0)
	released := make(chan error)
	time.AfterFunc(1500*time.Millisecond, func() { released <- first.Release(ctx) })
	second := must(c.Lock(ctx, "l", time.Second))
	equal(t, second.Err(), nil)
	equal(t, <-released, nil)
	equal(t, second.Token() > first.Token(), true)
	equal(t, second.Release(ctx), nil)
	equal(t, second.Release(ctx), nil)
}

func testRecreatedKeyspace(t *testing.T, nodes *cluster, c *Client) {
	c = c.Keyspace("again")
	var sessions []*session
	for range 2 {
		nodes.run(t, "keyspace", "create", "again", "--ranges", "1")
		equal(t, must(c.Increment(t.Context(), "n", 1)).Value, 1)
		sessions = append(sessions, c.session.Load())
		nodes.run(t, "keyspace", "drop", "again", "--yes")
	}
	equal(t, sessions[0] != sessions[1], true)
}

// testFaults kills and then pauses the node that the client uses, while it counts and watches.
func testFaults(t *testing.T, nodes *cluster, c *Client) {
	must(c.Put(t.Context(), "count", []byte("0")))
	w := must(c.Watch(t.Context(), Watch{Key: "count", FromRevision: must(c.Get(t.Context(), "count")).Revision + 1}))
	var count atomic.Int64
	var done atomic.Bool
	var writers sync.WaitGroup
	defer writers.Wait()
	defer done.Store(true)
	for i := range 8 {
		writers.Go(func() {
			for !done.Load() {
				var err error
				if i == 0 {
					err = must(c.BatchWrite(t.Context(), OpIncrement("count", 1)))[0].Err
				} else {
					_, err = c.Increment(t.Context(), "count", 1)
				}
				if err != nil {
					t.Error(err)
					return
				}
				count.Add(1)
			}
		})
	}
	progress := func() {
		for target := count.Load() + 100; count.Load() < target && !t.Failed(); {
			time.Sleep(5 * time.Millisecond)
		}
	}
	for _, fault := range [][2]string{{"kill", "start"}, {"pause", "resume"}} {
		progress()
		node := fmt.Sprint(c.preferred.Load() + 1)
		nodes.run(t, "local", fault[0], node)
		progress()
		nodes.run(t, "local", fault[1], node)
	}
	done.Store(true)
	writers.Wait()
	equal(t, string(must(c.Get(t.Context(), "count")).Value), fmt.Sprint(count.Load()))
	var seen int64
	for event, err := range w.Events(within(t, 30*time.Second)) {
		seen++
		if equal(t, string(must(event, err).Value), fmt.Sprint(seen)); seen == count.Load() {
			break
		}
	}
}

func TestTLSAndTokens(t *testing.T) {
	nodes, ctx := startCluster(t, "--tls"), t.Context()
	nodes.run(t, "auth", "role", "add", "orders")
	nodes.run(t, "auth", "role", "grant", "orders", "all", "default", "--prefix", "orders/")
	nodes.run(t, "auth", "user", "add", "shop", "--role", "orders")
	nodes.run(t, "cert", "client", "shop", "--dir", nodes.certificate(""))
	key := nodes.run(t, "auth", "key", "add", "shop")
	nodes.run(t, "auth", "enable")
	ca := WithCA(nodes.certificate("ca.crt"))
	certificate := WithCertificate(nodes.certificate("shop/client.crt"), nodes.certificate("shop/client.key"))
	for _, credential := range []Option{certificate, WithToken(key)} {
		c := connect(t, nodes.endpoints, ca, credential)
		must(c.Put(ctx, "orders/1", nil))
		is(t, failure(c.Put(ctx, "other", nil)), ErrPermissionDenied)
	}
	testRenewedFiles(t, nodes)
	is(t, failure(connect(t, nodes.endpoints, ca, WithToken("wrong")).Put(ctx, "orders/1", nil)), ErrUnauthenticated)

	err := failure(connect(t, nodes.endpoints, WithTLS(&tls.Config{RootCAs: x509.NewCertPool()})).Put(ctx, "orders/1", nil))
	is(t, err, ErrUnavailable)
	if errors.Is(err, context.DeadlineExceeded) || !strings.Contains(err.Error(), "unknown authority") {
		t.Fatalf("a wrong CA should be reported before the timeout: %v", err)
	}
}
