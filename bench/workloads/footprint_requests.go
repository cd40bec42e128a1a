package main

import (
	"fmt"
	"math/rand/v2"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	// apiWriters is the number of writes in flight.
	apiWriters = 32
	// namespaces over which the objects are spread.
	namespaces = 20
	// eventSeconds is the time to live of an event.
	eventSeconds = 3_600
	// eventsPerLease is the number of events after which the API server asks for another lease.
	eventsPerLease = 1_000
	// leaseWrites is the number of times that the Lease of each Kubernetes node is written.
	leaseWrites = 11
)

// resource is one kind of object.
type resource struct {
	prefix     string
	valueBytes int
	// revisions holds the revision of each object's last write, or 0.
	revisions []int64
}

// value returns random letters, which keep the result independent of compression.
func (r *resource) value() string {
	value := make([]byte, r.valueBytes)
	for i := range value {
		value[i] = 'a' + byte(rand.Uint32()%26)
	}
	return string(value)
}

// apiServer sends the requests that kube-apiserver sends to its store.
type apiServer struct {
	*session
	client                           *clientv3.Client
	configMaps, pods, events, leases *resource
	// unseen counts the writes to watched resources that no watch has delivered yet.
	unseen atomic.Int64
}

// startAPIServer connects and starts the watches. Like kube-apiserver, it watches everything but events.
func (c *cluster) startAPIServer() *apiServer {
	kind := func(name string, objects, valueBytes int) *resource {
		return &resource{"/registry/" + name + "/", valueBytes, make([]int64, objects*c.scale/100)}
	}
	a := &apiServer{
		session:    c.session,
		client:     c.etcdClient(c.endpoints...),
		configMaps: kind("configmaps", 10_000, 1_900),
		pods:       kind("pods", 5_000, 3_400),
		events:     kind("events", 5_000, 600),
		leases:     kind("leases", 100, 500),
	}
	for _, watched := range []*resource{a.configMaps, a.pods, a.leases} {
		responses := a.client.Watch(c.ctx, watched.prefix, clientv3.WithPrefix(), clientv3.WithPrevKV(),
			clientv3.WithProgressNotify(), clientv3.WithRev(1))
		go func() {
			for response := range responses {
				a.unseen.Add(-int64(len(response.Events)))
			}
		}()
	}
	return a
}

func (a *apiServer) writeEventsAndLeases() {
	var leases []clientv3.LeaseID
	for len(leases)*eventsPerLease < len(a.events.revisions) {
		granted, err := a.client.Grant(a.ctx, eventSeconds)
		a.check(err)
		leases = append(leases, granted.ID)
	}
	a.writeAll(a.events, 1, leases)
	a.writeAll(a.leases, leaseWrites, nil)
}

// writeAll writes every object of a resource several times. With leases, each object is attached to
// one of them.
func (a *apiServer) writeAll(r *resource, times int, leases []clientv3.LeaseID) {
	a.parallel(apiWriters, apiWriters, func(writer int) {
		for range times {
			for object := writer; object < len(r.revisions); object += apiWriters {
				lease := clientv3.NoLease
				if leases != nil {
					lease = leases[object/eventsPerLease]
				}
				a.write(r, object, lease)
			}
		}
	})
}

// write creates or updates an object, on the condition that no other client has changed it.
func (a *apiServer) write(r *resource, object int, lease clientv3.LeaseID) {
	key := fmt.Sprintf("%snamespace-%d/object-%d", r.prefix, object%namespaces, object)
	revision := r.revisions[object]
	txn := a.client.Txn(a.ctx).If(clientv3.Compare(clientv3.ModRevision(key), "=", revision)).
		Then(clientv3.OpPut(key, r.value(), clientv3.WithLease(lease)))
	if revision != 0 {
		txn = txn.Else(clientv3.OpGet(key))
	}
	response, err := txn.Commit()
	a.check(err)
	a.require(response.Succeeded, "%s is not at revision %d", key, revision)
	r.revisions[object] = response.Header.Revision
	if r != a.events {
		a.unseen.Add(1)
	}
}

// list reads all objects of a resource in pages, at the revision of the first page.
func (a *apiServer) list(r *resource) {
	from, end := r.prefix, clientv3.WithRange(clientv3.GetPrefixRangeEnd(r.prefix))
	var revision int64
	for left := len(r.revisions); left > 0; {
		page, err := a.client.Get(a.ctx, from, end, clientv3.WithLimit(pageKeys), clientv3.WithRev(revision))
		a.check(err)
		a.require(page.Count == int64(left) && len(page.Kvs) == min(left, pageKeys),
			"a page has %d of %d keys, but %d are left", len(page.Kvs), page.Count, left)
		if revision == 0 {
			revision = page.Header.Revision
		}
		left -= len(page.Kvs)
		from = string(page.Kvs[len(page.Kvs)-1].Key) + "\x00"
	}
}

func (a *apiServer) compactAndRest() {
	newest, err := a.client.Get(a.ctx, "compact_rev_key")
	a.check(err)
	_, err = a.client.Compact(a.ctx, newest.Header.Revision)
	a.check(err)
	a.sleep(a.restTime)
}

// awaitEvents returns once the watches have delivered every write.
func (a *apiServer) awaitEvents() {
	defer a.deadline(time.Minute, "the delivery of all events").Stop()
	for a.unseen.Load() != 0 {
		a.sleep(10 * time.Millisecond)
	}
}
