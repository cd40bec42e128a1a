package main

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"math/rand/v2"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	podPrefix                  = "/registry/pods/"
	podBytes, podsPerNamespace = 3_400, 2_000
	podUpdatesPerSecond        = 1_000
	// One in hotPodsDivisor Pods gets all updates but one in coldUpdatesDivisor.
	hotPodsDivisor, coldUpdatesDivisor = 50, 10
	listPause, countPause              = time.Second, 5 * time.Second
	// A request fails the workload unless one of its attempts succeeds within retryLimit.
	attemptLimit, retryLimit, retryPause = 10 * time.Second, time.Minute, 100 * time.Millisecond
	// podStride is a prime, with which the fill visits the Pods in a scattered order.
	podStride = 2_147_483_647
)

const updateRequest, pageRequest, countRequest = "update", "page of a list", "count"

// podStore sends the requests with which kube-apiserver stores Pods.
type podStore struct {
	*session
	client *clientv3.Client
	// revisions has the revision of each Pod's last write.
	revisions        []int64
	updates, retried atomic.Int64
	mutex            sync.Mutex
	latencies        map[string][]time.Duration
}

func newPodStore(c *cluster, pods int) *podStore {
	pods = max(1, pods/podsPerNamespace) * podsPerNamespace
	return &podStore{session: c.session, client: c.etcdClient(c.endpoints...), revisions: make([]int64, pods),
		latencies: map[string][]time.Duration{}}
}

func namespacePrefix(namespace int) string {
	return fmt.Sprintf("%snamespace-%05d/", podPrefix, namespace)
}

func (p *podStore) namespaces() int { return len(p.revisions) / podsPerNamespace }

func (p *podStore) key(pod int) string {
	return fmt.Sprintf("%spod-%08d", namespacePrefix(pod%p.namespaces()), pod)
}

// newPod returns a value that ends with a checksum of itself and its key.
func newPod(key string) []byte {
	text := objectText(rand.New(rand.NewPCG(rand.Uint64(), 0)), podBytes-crc32.Size)
	return binary.BigEndian.AppendUint32(text, podChecksum(key, text))
}

func podChecksum(key string, text []byte) uint32 {
	return crc32.Update(crc32.ChecksumIEEE([]byte(key)), crc32.IEEETable, text)
}

// checkPod fails the workload unless entry has key, and a value that was written to it.
func (p *podStore) checkPod(key string, entry *mvccpb.KeyValue) {
	p.require(entry != nil && string(entry.Key) == key && len(entry.Value) == podBytes, "%s is missing or cut", key)
	text, checksum := entry.Value[:podBytes-crc32.Size], entry.Value[podBytes-crc32.Size:]
	p.require(binary.BigEndian.Uint32(checksum) == podChecksum(key, text), "%s has a wrong value", key)
}

func (p *podStore) fill() {
	podAt := func(i int) int { return i * podStride % len(p.revisions) }
	p.parallel(len(p.revisions)/txnPutsMax, loaders, func(batch int) {
		var puts []clientv3.Op
		for i := range txnPutsMax {
			key := p.key(podAt(batch*txnPutsMax + i))
			puts = append(puts, clientv3.OpPut(key, string(newPod(key))))
		}
		// The compare keeps a late copy of an attempt from writing again.
		first := p.key(podAt(batch * txnPutsMax))
		revision, _ := p.writeIf(first, 0, puts...)
		for i := range txnPutsMax {
			p.revisions[podAt(batch*txnPutsMax+i)] = revision
		}
	})
}

// writeIf applies puts if key is at the expected revision. It returns the revision that key has afterwards, and
// its value if the compare has failed.
func (p *podStore) writeIf(key string, expected int64, puts ...clientv3.Op) (revision int64, found []byte) {
	p.retry(func(ctx context.Context) error {
		response, err := p.client.Txn(ctx).If(clientv3.Compare(clientv3.ModRevision(key), "=", expected)).
			Then(puts...).Else(clientv3.OpGet(key)).Commit()
		if err != nil {
			return err
		}
		if revision = response.Header.Revision; !response.Succeeded {
			entries := response.Responses[0].GetResponseRange().Kvs
			p.require(len(entries) == 1, "%s is missing", key)
			revision, found = entries[0].ModRevision, entries[0].Value
		}
		return nil
	})
	return revision, found
}

// serve sends all kinds of requests until ctx ends, and then waits until the watch has delivered every update.
func (p *podStore) serve(ctx context.Context, compactionInterval time.Duration) {
	first := p.count()
	var delivered atomic.Int64
	delivered.Store(first)
	go p.watch(&delivered, slices.Clone(p.revisions))
	repeat := func(pause time.Duration, work func()) func() {
		return func() {
			for {
				select {
				case <-ctx.Done():
					return
				case <-time.After(pause):
					work()
				}
			}
		}
	}
	previous := first
	p.together(
		func() { p.parallel(apiWriters, apiWriters, func(writer int) { p.keepUpdating(ctx, writer) }) },
		repeat(listPause, p.list),
		repeat(countPause, func() { p.count() }),
		repeat(compactionInterval, func() { previous = p.compact(previous) }),
	)
	last := p.count()
	p.require(last-first == p.updates.Load(), "%d updates have made %d revisions", p.updates.Load(), last-first)
	defer p.deadline(stepLimit, "the delivery of all events").Stop()
	for delivered.Load() < last {
		p.sleep(retryPause)
	}
}

// keepUpdating updates the Pods of one writer at a fixed rate. A writer that is late does not catch up.
func (p *podStore) keepUpdating(ctx context.Context, writer int) {
	interval := time.Second * apiWriters / podUpdatesPerSecond
	p.sleep(rand.N(interval))
	ticker := time.NewTicker(interval)
	defer ticker.Stop()
	for ; ctx.Err() == nil; <-ticker.C {
		choices := len(p.revisions) / apiWriters
		if rand.N(coldUpdatesDivisor) > 0 {
			choices /= hotPodsDivisor
		}
		pod := rand.N(choices)*apiWriters + writer
		value, begun := newPod(p.key(pod)), time.Now()
		revision, found := p.writeIf(p.key(pod), p.revisions[pod], clientv3.OpPut(p.key(pod), string(value)))
		p.record(updateRequest, begun)
		// The compare fails only after an earlier attempt has succeeded.
		p.require(found == nil || bytes.Equal(found, value), "%s is not at revision %d", p.key(pod), p.revisions[pod])
		p.revisions[pod] = revision
		p.updates.Add(1)
	}
}

// watch checks that every revision after `delivered` arrives once, in order and with its previous value.
// revisions has those of the Pods at the start.
func (p *podStore) watch(delivered *atomic.Int64, revisions []int64) {
	options := []clientv3.OpOption{clientv3.WithPrefix(), clientv3.WithPrevKV(), clientv3.WithRev(delivered.Load() + 1)}
	for response := range p.client.Watch(p.ctx, podPrefix, options...) {
		p.check(response.Err())
		for _, event := range response.Events {
			expected := delivered.Add(1)
			p.require(event.Kv.ModRevision == expected, "revision %d came for %d", event.Kv.ModRevision, expected)
			key := string(event.Kv.Key)
			pod, err := strconv.Atoi(key[strings.LastIndexByte(key, '-')+1:])
			p.check(err)
			p.checkPod(p.key(pod), event.Kv)
			p.checkPod(key, event.PrevKv)
			p.require(event.PrevKv.ModRevision == revisions[pod], "revision %d has a wrong previous value", expected)
			revisions[pod] = expected
		}
	}
}

// list reads a random namespace in pages, at the revision of the first page.
func (p *podStore) list() {
	// The first Pod of a namespace has its number.
	pod := rand.N(p.namespaces())
	from := namespacePrefix(pod)
	end, revision := clientv3.WithRange(clientv3.GetPrefixRangeEnd(from)), int64(0)
	for left := podsPerNamespace; left > 0; left -= pageKeys {
		page := p.get(pageRequest, from, end, clientv3.WithLimit(pageKeys), clientv3.WithRev(revision))
		p.require(page.Count == int64(left) && len(page.Kvs) == pageKeys,
			"a page has %d of %d keys, but %d are left", len(page.Kvs), page.Count, left)
		for _, entry := range page.Kvs {
			p.checkPod(p.key(pod), entry)
			pod += p.namespaces()
		}
		if revision == 0 {
			revision = page.Header.Revision
		}
		from = string(page.Kvs[pageKeys-1].Key) + "\x00"
	}
}

// count counts all Pods, and returns the revision.
func (p *podStore) count() int64 {
	response := p.get(countRequest, podPrefix, clientv3.WithPrefix(), clientv3.WithCountOnly())
	p.require(response.Count == int64(len(p.revisions)), "%d of %d Pods were counted", response.Count, len(p.revisions))
	return response.Header.Revision
}

// compact drops the history before revision, and returns the current revision.
func (p *podStore) compact(revision int64) int64 {
	p.retry(func(ctx context.Context) error {
		if _, err := p.client.Compact(ctx, revision); !errors.Is(err, rpctypes.ErrCompacted) {
			return err
		}
		return nil
	})
	return p.count()
}

func (p *podStore) get(kind, key string, options ...clientv3.OpOption) (response *clientv3.GetResponse) {
	defer p.record(kind, time.Now())
	p.retry(func(ctx context.Context) (err error) {
		response, err = p.client.Get(ctx, key, options...)
		return err
	})
	return response
}

func (p *podStore) retry(send func(context.Context) error) {
	for attempt, begun := 0, time.Now(); ; attempt++ {
		ctx, cancel := context.WithTimeout(p.ctx, attemptLimit)
		err := send(ctx)
		cancel()
		if err == nil {
			return
		}
		p.require(time.Since(begun) < retryLimit, "a request has failed for %v: %v", retryLimit, err)
		p.sleep(retryPause)
		if attempt == 0 && p.retried.Add(1)%apiWriters == 1 {
			fmt.Fprintln(os.Stderr, "retrying:", err)
		}
	}
}

func (p *podStore) record(kind string, begun time.Time) {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	p.latencies[kind] = append(p.latencies[kind], time.Since(begun))
}

// reportLatencies reports the requests since its last call.
func (p *podStore) reportLatencies(phase string) {
	p.mutex.Lock()
	all := p.latencies
	p.latencies = map[string][]time.Duration{}
	p.mutex.Unlock()
	for _, kind := range []string{updateRequest, pageRequest, countRequest} {
		latencies := slices.Sorted(slices.Values(all[kind]))
		if len(latencies) == 0 {
			continue
		}
		p.report(fmt.Sprintf("%s, %s: requests", phase, kind), "", series{float64(len(latencies))}, limit{})
		for _, percent := range []int{50, 99, 100} {
			latency := latencies[(len(latencies)-1)*percent/100]
			p.report(fmt.Sprintf("%s, %s: p%d", phase, kind, percent), "ms", series{1e3 * latency.Seconds()}, limit{})
		}
	}
}
