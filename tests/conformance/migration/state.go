package migration

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"holdfast/conformance/rig"
)

// state is what a client can read of a store at its newest revision, one line per item.
type state struct {
	revision            int64
	keys, leases, users []string
}

func stateOf(t *rig.T, client *clientv3.Client) state {
	return state{revision(t, client), keysAt(t, client, 0), leases(t, client), users(t, client)}
}

// compare checks that another store has the same state.
func (want state) compare(t *rig.T, store string, got state) {
	t.Check(want.revision == got.revision,
		"%s: want revision %d, got %d", store, want.revision, got.revision)
	t.Equal(store+": keys", want.keys, got.keys)
	t.Equal(store+": leases", want.leases, got.leases)
	t.Equal(store+": users", want.users, got.users)
}

func revision(t *rig.T, client *clientv3.Client) int64 {
	response, err := client.Get(t.Ctx, "any")
	t.Must("read the revision", err)
	return response.Header.Revision
}

// keysAt describes all keys at a revision, or at the newest one for 0.
func keysAt(t *rig.T, client *clientv3.Client, revision int64) []string {
	response, err := client.Get(t.Ctx, "", clientv3.WithPrefix(), clientv3.WithRev(revision))
	t.Must(fmt.Sprintf("read all keys at revision %d", revision), err)
	// With a limit, the count does not come from the keys that are returned.
	page, err := client.Get(t.Ctx, "", clientv3.WithPrefix(), clientv3.WithRev(revision),
		clientv3.WithLimit(1), clientv3.WithKeysOnly())
	t.Must("count the keys", err)
	var lines []string
	for _, pair := range response.Kvs {
		lines = append(lines, describe(pair))
	}
	return append(lines, fmt.Sprintf("a count of %d", page.Count))
}

func describe(pair *mvccpb.KeyValue) string {
	if pair == nil {
		return "no key"
	}
	hash := sha256.Sum256(slices.Concat(pair.Key, pair.Value))
	return fmt.Sprintf("%.40q (%d bytes, hash %x, created %d, modified %d, version %d, lease %x)",
		pair.Key, len(pair.Value), hash[:6], pair.CreateRevision, pair.ModRevision, pair.Version,
		pair.Lease)
}

// leases describes all leases with their keys.
func leases(t *rig.T, client *clientv3.Client) (lines []string) {
	for _, id := range leaseIDs(t, client) {
		lease, err := client.TimeToLive(t.Ctx, id, clientv3.WithAttachedKeys())
		t.Must("read a lease", err)
		slices.SortFunc(lease.Keys, slices.Compare)
		lines = append(lines, fmt.Sprintf("lease %x of %d s (alive: %t) with %q",
			id, lease.GrantedTTL, lease.TTL > 0, lease.Keys))
	}
	return lines
}

func leaseIDs(t *rig.T, client *clientv3.Client) (ids []clientv3.LeaseID) {
	list, err := client.Leases(t.Ctx)
	t.Must("list the leases", err)
	for _, lease := range list.Leases {
		ids = append(ids, lease.ID)
	}
	slices.Sort(ids)
	return ids
}

// replay describes the events of all keys from the revision first to the revision last.
func replay(t *rig.T, client *clientv3.Client, first, last int64) (lines []string) {
	ctx, cancel := context.WithTimeout(t.Ctx, rig.Patience)
	defer cancel()
	for response := range client.Watch(ctx, "",
		clientv3.WithPrefix(), clientv3.WithRev(first), clientv3.WithPrevKV()) {
		t.Must("replay the history", response.Err())
		reached := int64(0)
		for _, event := range response.Events {
			lines = append(lines, fmt.Sprintf("%v %s after %s",
				event.Type, describe(event.Kv), describe(event.PrevKv)))
			reached = event.Kv.ModRevision
		}
		if reached >= last {
			return lines
		}
	}
	t.Fatalf("the replay ended after %d events, before revision %d", len(lines), last)
	return nil
}

// checkCompacted checks that reads and watches at a revision fail as compacted.
func checkCompacted(t *rig.T, client *clientv3.Client, revision int64) {
	_, err := client.Get(t.Ctx, "any", clientv3.WithRev(revision))
	t.Check(errors.Is(err, rpctypes.ErrCompacted), "read at compacted revision %d: %v", revision, err)
	ctx, cancel := context.WithTimeout(t.Ctx, rig.Patience)
	defer cancel()
	response := <-client.Watch(ctx, "", clientv3.WithPrefix(), clientv3.WithRev(revision))
	t.Check(errors.Is(response.Err(), rpctypes.ErrCompacted),
		"watch from compacted revision %d: %v", revision, response.Err())
}

// checkNextWrite checks that a write gets the revision after last.
func checkNextWrite(t *rig.T, store string, client *clientv3.Client, last int64) {
	response, err := client.Put(t.Ctx, "next", store)
	t.Must("write to "+store, err)
	t.Check(response.Header.Revision == last+1,
		"%s: the write after revision %d got revision %d", store, last, response.Header.Revision)
}
