package main

import (
	"fmt"
	"net/http"
	"strconv"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"holdfast/conformance/rig"
)

// listedObjects is the size of the collection that is listed in pages.
const listedObjects = 30

// everyday uses an API server on Holdfast. It has no watch cache, so every list and watch reaches
// the store, and it keeps events in a keyspace of their own.
func (b binaries) everyday(t *rig.T) {
	holdfast := t.Holdfast(b.holdfast, nodes, holdfastPorts)
	holdfast.Start("keyspace", "create", "events", "--kind", "etcd").Succeeds()
	var eventEndpoints []string
	for node := 1; node <= nodes; node++ {
		address := fmt.Sprint("127.0.0.1:", eventPorts+node)
		holdfast.Local("restart", strconv.Itoa(node), "--set", "etcd.listen="+address+"=events")
		eventEndpoints = append(eventEndpoints, address)
	}
	s := b.startServer(t, holdfast.Endpoints, "--watch-cache=false", "--etcd-compaction-interval=15s",
		"--etcd-servers-overrides=/events#"+rig.URLs(eventEndpoints, ";"))
	store := t.Client(holdfast.Endpoints, rig.Login{})

	s.lifeOfAnObject()
	first := s.pagesDuringChanges()
	s.eventsAreApart(store, t.Client(eventEndpoints, rig.Login{}))

	traffic := s.startTraffic(configMaps)
	holdfast.Local("kill", strconv.Itoa(leader(t, store)))
	traffic.AwaitProgress("after the leader was killed")
	t.Notef("after the leader was killed, no write was acknowledged for %v",
		traffic.LongestGap().Round(time.Millisecond))
	traffic.check()

	s.awaitExpiry(secrets, first.Metadata.Continue)
	s.watch(secrets, first.Metadata.ResourceVersion-1).
		expect(t, "a watch from a compacted version", []string{"ERROR 410"})
	s.await("/readyz")
}

// lifeOfAnObject creates, updates, patches and deletes an object while it is watched.
func (s *server) lifeOfAnObject() {
	t, path := s.t, configMaps+"/one"
	fails := func(code int, method, path string, body any) {
		err := s.call(t.Ctx, method, path, body, nil)
		t.Check(hasStatus(err, code), "%s %s: want status %d, got %v", method, path, code, err)
	}
	watch := s.watch(configMaps, s.list(configMaps).Metadata.ResourceVersion)
	created := s.must(http.MethodPost, configMaps, newObject("one"))
	fails(http.StatusConflict, http.MethodPost, configMaps, newObject("one"))
	change := object{created.Metadata, map[string]string{"state": "used"}}
	updated := s.must(http.MethodPut, path, change)
	fails(http.StatusConflict, http.MethodPut, path, created)
	patched := s.must(http.MethodPatch, path, object{Data: map[string]string{"more": "data"}})
	t.Check(patched.Data["state"] == "used" && patched.Data["more"] == "data", "patched: %v", patched)
	t.Equal("the object", []string{patched.String()},
		[]string{s.must(http.MethodGet, path, nil).String()})
	s.must(http.MethodDelete, path, nil)
	fails(http.StatusNotFound, http.MethodGet, path, nil)

	// The event of a deletion has the last content, and the revision of the deletion.
	deleted := patched
	deleted.Metadata.ResourceVersion = s.deletionRevision(patched)
	watch.expect(t, "the watch of one object", []string{"ADDED " + created.String(),
		"MODIFIED " + updated.String(), "MODIFIED " + patched.String(), "DELETED " + deleted.String()})
}

// deletionRevision returns the first version at which a deleted ConfigMap is no longer listed.
func (s *server) deletionRevision(last object) int64 {
	version := last.Metadata.ResourceVersion
	s.t.Until("the object is gone from the list", func() bool {
		version++
		return len(s.list(fmt.Sprintf("%s?resourceVersionMatch=Exact&resourceVersion=%d",
			configMaps, version)).Items) == 0
	})
	return version
}

// pagesDuringChanges lists objects that have several versions, while others come and go. It
// returns the first page.
func (s *server) pagesDuringChanges() page {
	name := func(i int) string { return fmt.Sprintf("listed-%02d", i) }
	for i := range listedObjects {
		s.must(http.MethodPost, secrets, newObject(name(i)))
	}
	live := listedObjects
	for i := range listedObjects {
		if i%5 == 0 {
			s.must(http.MethodDelete, secrets+"/"+name(i), nil)
			live--
		} else if i%2 == 0 {
			s.must(http.MethodPatch, secrets+"/"+name(i), object{Data: map[string]string{"a": "more"}})
		}
	}
	first, all := s.startList(secrets)
	s.t.Check(len(all.Items) == live, "%d objects are listed, not %d", len(all.Items), live)
	s.must(http.MethodDelete, secrets+"/"+name(listedObjects-1), nil)
	s.must(http.MethodPost, secrets, newObject(name(listedObjects)))
	s.must(http.MethodPost, secrets, newObject(name(listedObjects-5)))
	s.finishList(secrets, first, all)
	return first
}

// eventsAreApart checks that an event is stored with a lease, and only in the keyspace for events.
func (s *server) eventsAreApart(store, eventStore *clientv3.Client) {
	t := s.t
	subject := map[string]string{"kind": "ConfigMap", "namespace": "default", "name": "one"}
	s.must(http.MethodPost, events, map[string]any{
		"metadata": metadata{Name: "seen"}, "reason": "Tested", "involvedObject": subject})
	s.must(http.MethodGet, events+"/seen", nil)
	get := func(client *clientv3.Client, prefix string) *clientv3.GetResponse {
		response, err := client.Get(t.Ctx, prefix, clientv3.WithPrefix())
		t.Must("read "+prefix, err)
		return response
	}
	event := get(eventStore, "/registry/events/default/seen")
	t.Check(event.Count == 1 && event.Kvs[0].Lease != 0, "the keyspace events has %v", event.Kvs)
	t.Check(get(store, "/registry/events/").Count == 0, "the keyspace etcd has events")
	t.Check(get(store, "/registry/secrets/").Count > 0, "the keyspace etcd has no Secrets")
	t.Check(get(eventStore, "/registry/secrets/").Count == 0, "the keyspace events has Secrets")
}

// leader returns the number of the node that leads the client's keyspace.
func leader(t *rig.T, client *clientv3.Client) (node int) {
	t.Until("a node leads", func() bool {
		for i, endpoint := range client.Endpoints() {
			status, err := client.Status(t.Ctx, endpoint)
			if err == nil && status.Leader == status.Header.MemberId {
				node = i + 1
			}
		}
		return node > 0
	})
	return node
}
