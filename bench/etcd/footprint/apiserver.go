package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const (
	// writers is the number of writes in flight.
	writers = 32
	// namespaces over which the objects are spread.
	namespaces = 20
	// pageKeys is the size of a page of a list.
	pageKeys = 500
	// eventsWithin is how long the watches may take to deliver all writes of a phase.
	eventsWithin = time.Minute
)

// resource is one kind of object.
type resource struct {
	prefix     string
	valueBytes int
	// revisions holds the revision of each object's last write, or 0.
	revisions []int64
}

func (r *resource) key(object int) string {
	return fmt.Sprintf("%snamespace-%d/object-%d", r.prefix, object%namespaces, object)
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
	client                           *clientv3.Client
	configMaps, pods, events, leases *resource
	rest                             time.Duration
	// unseen counts the writes to watched resources that no watch has delivered yet.
	unseen atomic.Int64
}

// connect also starts the watches. Like kube-apiserver, it watches everything but events.
func connect(ctx context.Context, endpoints []string, o options) (*apiServer, error) {
	client, err := clientv3.New(clientv3.Config{Endpoints: endpoints, Logger: zap.NewNop()})
	if err != nil {
		return nil, err
	}
	kind := func(name string, objects, valueBytes int) *resource {
		return &resource{"/registry/" + name + "/", valueBytes, make([]int64, objects*o.scale/100)}
	}
	a := &apiServer{
		client:     client,
		configMaps: kind("configmaps", 10_000, 1_900),
		pods:       kind("pods", 5_000, 3_400),
		events:     kind("events", 5_000, 600),
		leases:     kind("leases", 100, 500),
		rest:       o.rest,
	}
	for _, watched := range []*resource{a.configMaps, a.pods, a.leases} {
		responses := client.Watch(ctx, watched.prefix, clientv3.WithPrefix(), clientv3.WithPrevKV(),
			clientv3.WithProgressNotify(), clientv3.WithRev(1))
		go func() {
			for response := range responses {
				a.unseen.Add(-int64(len(response.Events)))
			}
		}()
	}
	return a, nil
}

// writeAll writes every object of a resource, as often as rounds says. With leases, each object is
// attached to one of them.
func (a *apiServer) writeAll(ctx context.Context, r *resource, rounds int, leases []clientv3.LeaseID) error {
	failures := make([]error, writers)
	var running sync.WaitGroup
	for writer := range writers {
		running.Go(func() {
			failures[writer] = repeat(rounds, func() error {
				for object := writer; object < len(r.revisions); object += writers {
					lease := clientv3.NoLease
					if leases != nil {
						lease = leases[object/eventsPerLease]
					}
					if err := a.write(ctx, r, object, lease); err != nil {
						return err
					}
				}
				return nil
			})
		})
	}
	running.Wait()
	return errors.Join(failures...)
}

// write creates or updates an object, on the condition that nobody else has changed it.
func (a *apiServer) write(ctx context.Context, r *resource, object int, lease clientv3.LeaseID) error {
	key, revision := r.key(object), r.revisions[object]
	txn := a.client.Txn(ctx).If(clientv3.Compare(clientv3.ModRevision(key), "=", revision)).
		Then(clientv3.OpPut(key, r.value(), clientv3.WithLease(lease)))
	if revision != 0 {
		txn = txn.Else(clientv3.OpGet(key))
	}
	response, err := txn.Commit()
	if err != nil {
		return fmt.Errorf("writing %s: %w", key, err)
	}
	if !response.Succeeded {
		return fmt.Errorf("%s is not at revision %d", key, revision)
	}
	r.revisions[object] = response.Header.Revision
	if r != a.events {
		a.unseen.Add(1)
	}
	return nil
}

// list reads all objects of a resource in pages, at the revision of the first page.
func (a *apiServer) list(ctx context.Context, r *resource) error {
	from, end := r.prefix, clientv3.WithRange(clientv3.GetPrefixRangeEnd(r.prefix))
	var revision int64
	for left := len(r.revisions); left > 0; {
		page, err := a.client.Get(ctx, from, end, clientv3.WithLimit(pageKeys), clientv3.WithRev(revision))
		if err != nil {
			return err
		}
		if page.Count != int64(left) || len(page.Kvs) != min(left, pageKeys) {
			return fmt.Errorf("a page has %d of %d keys, but %d are left", len(page.Kvs), page.Count, left)
		}
		if revision == 0 {
			revision = page.Header.Revision
		}
		left -= len(page.Kvs)
		from = string(page.Kvs[len(page.Kvs)-1].Key) + "\x00"
	}
	return nil
}

// awaitEvents returns once the watches have delivered every write.
func (a *apiServer) awaitEvents(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, eventsWithin)
	defer cancel()
	for a.unseen.Load() != 0 {
		if err := pause(ctx, 10*time.Millisecond); err != nil {
			return fmt.Errorf("the watches are missing %d events: %w", a.unseen.Load(), err)
		}
	}
	return nil
}
