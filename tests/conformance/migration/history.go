package migration

import (
	"fmt"
	"math/rand/v2"
	"slices"

	clientv3 "go.etcd.io/etcd/client/v3"

	"holdfast/conformance/rig"
)

const (
	// historySeed makes every run write the same history.
	historySeed = 1
	// names is the number of keys under each prefix: few, so that they are rewritten and deleted.
	names = 40
	// leaseSeconds outlasts every case.
	leaseSeconds = 3_600
	// longestKeyBytes is Holdfast's limit.
	longestKeyBytes = 4 << 10
)

// prefixes of the keys: text, bytes that are no text, and what Holdfast's own API reads as a tag.
var prefixes = []string{"app/", "\x00\xff\x80", "\xff\xff", "{tag}/"}

var (
	root  = rig.Login{Name: "root", Password: "secret"}
	alice = rig.Login{Name: "alice", Password: "wönderland"}
)

// writer generates a history.
type writer struct {
	t      *rig.T
	client *clientv3.Client
	random *rand.Rand
	leases []clientv3.LeaseID
}

// writeHistory makes random changes, compacts the first third, and returns the compacted revision.
// The last change is a deletion, whose revision no live key has.
func writeHistory(t *rig.T, client *clientv3.Client, steps int) (compacted int64) {
	w := &writer{t: t, client: client, random: rand.New(rand.NewPCG(historySeed, 0))}
	w.grant()
	for step := range steps {
		w.step()
		if step == steps/3 {
			compacted = revision(t, client)
		}
	}
	// Values of many pages of etcd's file, and both ends of what a key and a value can be.
	w.do(clientv3.OpPut("large/1", w.bytes(1<<20)))
	w.do(clientv3.OpPut("large/1", w.bytes(300_000)))
	w.do(clientv3.OpPut(w.bytes(longestKeyBytes), ""))
	w.do(clientv3.OpPut("\x00", "first"))
	w.do(clientv3.OpPut("leased", "", clientv3.WithLease(w.grant())))
	w.grant()
	w.do(clientv3.OpPut("gone", "soon"))
	w.do(clientv3.OpDelete("gone"))
	_, err := client.Compact(t.Ctx, compacted, clientv3.WithCompactPhysical())
	t.Must("compact", err)
	return compacted
}

func (w *writer) step() {
	prefix := prefixes[w.random.IntN(len(prefixes))]
	first := w.random.IntN(names)
	switch dice := w.random.IntN(100); {
	case dice < 50:
		w.do(w.put(key(prefix, first)))
	case dice < 72:
		w.do(w.transaction(prefix))
	case dice < 82:
		w.do(clientv3.OpDelete(key(prefix, first)))
	case dice < 90:
		w.do(clientv3.OpDelete(key(prefix, first), clientv3.WithRange(key(prefix, first+6))))
	case dice < 97 || len(w.leases) == 1:
		w.grant()
	default:
		i := w.random.IntN(len(w.leases))
		_, err := w.client.Revoke(w.t.Ctx, w.leases[i])
		w.t.Must("revoke a lease", err)
		w.leases = slices.Delete(w.leases, i, i+1)
	}
}

// transaction changes several keys in one revision, and not in the order of the keys.
func (w *writer) transaction(prefix string) clientv3.Op {
	var changes []clientv3.Op
	for _, name := range w.random.Perm(names)[:7] {
		if w.random.IntN(4) == 0 {
			changes = append(changes, clientv3.OpDelete(key(prefix, name)))
		} else {
			changes = append(changes, w.put(key(prefix, name)))
		}
	}
	exists := clientv3.Compare(clientv3.Version(key(prefix, w.random.IntN(names))), ">", 0)
	return clientv3.OpTxn([]clientv3.Cmp{exists}, changes[:5], changes[5:])
}

func (w *writer) put(key string) clientv3.Op {
	sizes := []int{0, 1, 20, 20, 200, 200, 2_000, 20_000}
	value := w.bytes(sizes[w.random.IntN(len(sizes))])
	if w.random.IntN(4) == 0 {
		lease := w.leases[w.random.IntN(len(w.leases))]
		return clientv3.OpPut(key, value, clientv3.WithLease(lease))
	}
	return clientv3.OpPut(key, value)
}

func (w *writer) grant() clientv3.LeaseID {
	lease, err := w.client.Grant(w.t.Ctx, leaseSeconds+w.random.Int64N(1_000))
	w.t.Must("grant a lease", err)
	w.leases = append(w.leases, lease.ID)
	return lease.ID
}

func (w *writer) do(operation clientv3.Op) {
	_, err := w.client.Do(w.t.Ctx, operation)
	w.t.Must("write the history", err)
}

func (w *writer) bytes(count int) string {
	content := make([]byte, count)
	for i := range content {
		content[i] = byte(w.random.Uint32())
	}
	return string(content)
}

func key(prefix string, name int) string { return fmt.Sprintf("%s%02d", prefix, name) }
