package main

import (
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"math"
	"math/rand/v2"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
)

const (
	// listPrefix begins every key, and listPrefixEnd is the first key after them.
	listPrefix, listPrefixEnd = "/registry/configmaps/", "/registry/configmaps0"
	// pageKeys is the limit of a page, as kubectl sets it.
	pageKeys = 500
	// smallKeysMax is the number of keys up to which a data set counts as small.
	smallKeysMax = 10_000
	// txnPutsMax and txnBytesMax keep a transaction within the default limits of etcd.
	txnPutsMax, txnBytesMax = 100, 1 << 20
)

// dataSet is what both stores hold, with the requests that are measured on it.
type dataSet struct {
	keys, versions, valueBytes int
	requests                   []listRequest
}

// listRequest is a read of all keys.
type listRequest struct {
	name                string
	limit               int64
	keysOnly, countOnly bool
}

var (
	inPages   = listRequest{name: "list in pages", limit: pageKeys}
	countOnly = listRequest{name: "`count_only`", countOnly: true}
	keyPages  = listRequest{name: "`keys_only` in pages", limit: pageKeys, keysOnly: true}
	allKeys   = listRequest{name: "`keys_only` at once", keysOnly: true}
)

var dataSets = []dataSet{
	{10_000, 10, 2_000, []listRequest{inPages, countOnly, keyPages, allKeys}},
	{100_000, 10, 2_000, []listRequest{inPages, countOnly, keyPages, allKeys}},
	// Few keys with a long history, like the Leases of Kubernetes.
	{100, 300, 500, []listRequest{inPages, countOnly, allKeys}},
	// Long values.
	{100, 1, 500_000, []listRequest{countOnly, allKeys}},
}

func (d dataSet) String() string {
	return fmt.Sprintf("%s × %d × %s", grouped(d.keys), d.versions, grouped(d.valueBytes))
}

func grouped(number int) string {
	if number < 1_000 {
		return fmt.Sprint(number)
	}
	return fmt.Sprintf("%s,%03d", grouped(number/1_000), number%1_000)
}

// load writes one version of all keys after the other, each time in another order. Every store gets
// the same transactions.
func (d dataSet) load(s *session, kv pb.KVClient) {
	random := rand.New(rand.NewPCG(1, 2))
	puts := min(txnPutsMax, txnBytesMax/d.valueBytes)
	for range d.versions {
		for numbers := range slices.Chunk(random.Perm(d.keys), puts) {
			txn := &pb.TxnRequest{}
			for _, number := range numbers {
				key := fmt.Appendf(nil, "%snamespace-%03d/object-%06d", listPrefix, number%100, number)
				put := &pb.PutRequest{Key: key, Value: objectText(random, d.valueBytes)}
				step := &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: put}}
				txn.Success = append(txn.Success, step)
			}
			_, err := kv.Txn(s.ctx, txn)
			s.check(err)
		}
	}
}

// commonFields are the text that all objects have in common.
var commonFields = []string{
	`"f:metadata":{"f:annotations":{`, `"app.kubernetes.io/instance":"`, `"containerID":"containerd://`,
	`"lastTransitionTime":"`, `"terminationMessagePath":"/dev/`, `"ownerReferences":[{"uid":"`,
	`"image":"registry.example/`, `"volumeMounts":[{"name":"`,
}

// objectText returns text in which names of fields alternate with random identifiers, so that about half
// of it can be compressed away.
func objectText(random *rand.Rand, bytes int) []byte {
	const digits, identifierBytes = "0123456789abcdef", 16
	text := make([]byte, 0, bytes+64)
	for len(text) < bytes {
		text = append(text, commonFields[random.IntN(len(commonFields))]...)
		bits := random.Uint64()
		for place := range identifierBytes {
			text = append(text, digits[bits>>(4*place)&15])
		}
	}
	return text[:bytes]
}

// listSummary sums up the responses to a request.
type listSummary struct {
	// count is that of the first response.
	count, entries int64
	// checksum covers the entries, and the count and revision of every response.
	checksum uint32
}

func (a *listSummary) add(data []byte, numbers ...int64) {
	var buffer [64]byte
	encoded := buffer[:0]
	for _, number := range numbers {
		encoded = binary.AppendVarint(encoded, number)
	}
	a.checksum = crc32.Update(a.checksum, crc32.IEEETable, data)
	a.checksum = crc32.Update(a.checksum, crc32.IEEETable, encoded)
}

// send reads all pages at the revision of the first one, as kube-apiserver does.
func (r listRequest) send(s *session, kv pb.KVClient) listSummary {
	next := &pb.RangeRequest{
		Key: []byte(listPrefix), RangeEnd: []byte(listPrefixEnd),
		Limit: r.limit, KeysOnly: r.keysOnly, CountOnly: r.countOnly,
	}
	var all listSummary
	for {
		page, err := kv.Range(s.ctx, next, grpc.MaxCallRecvMsgSize(math.MaxInt32))
		s.check(err)
		if next.Revision == 0 {
			next.Revision, all.count = page.Header.Revision, page.Count
		}
		all.entries += int64(len(page.Kvs))
		all.add(nil, page.Count, page.Header.Revision)
		for _, entry := range page.Kvs {
			all.add(entry.Key, entry.CreateRevision, entry.ModRevision, entry.Version)
			all.add(entry.Value, entry.Lease)
		}
		if !page.More {
			return all
		}
		s.require(len(page.Kvs) > 0 && all.entries < all.count,
			"more keys are announced after %d of %d", all.entries, all.count)
		next.Key = append(slices.Clone(page.Kvs[len(page.Kvs)-1].Key), 0)
	}
}
