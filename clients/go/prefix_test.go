package holdfast

import (
	"bytes"
	"fmt"
	"strings"
	"testing"

	"google.golang.org/grpc"

	pb "holdfast.example/holdfast/holdfastpb"
)

func testPrefixes(t *testing.T, nodes *cluster, c *Client) {
	nodes.run(t, "keyspace", "create", "prefixes", "--ranges", "4", "--splits", "never")
	c = c.Keyspace("prefixes")
	t.Run("a condition notices every change", func(t *testing.T) { testPrefixConditions(t, c) })
	t.Run("a scan notices a phantom", func(t *testing.T) { testPhantom(t, c) })
	t.Run("a scan has all pages", func(t *testing.T) { testScanPages(t, c) })
	t.Run("a prefix is replaced", func(t *testing.T) { testReplacePrefix(t, c) })
}

func pairsText(pairs []KeyValue) string {
	var texts []string
	for _, pair := range pairs {
		texts = append(texts, pair.Key+"="+string(pair.Value))
	}
	return strings.Join(texts, " ")
}

func stateText(entries []Entry) string {
	var pairs []KeyValue
	for _, entry := range entries {
		pairs = append(pairs, KeyValue{Key: entry.Key, Value: entry.Value})
	}
	return pairsText(pairs)
}

func testPrefixConditions(t *testing.T, c *Client) {
	ctx := t.Context()
	holds := func(compare Compare) bool {
		isRead := must(c.Txn(ctx, Txn{If: []Compare{compare}})).Succeeded
		equal(t, must(c.Txn(ctx, Txn{If: []Compare{compare}, Then: []Op{OpDelete("absent")}})).Succeeded, isRead)
		return isRead
	}
	equal(t, holds(PrefixEmpty("")), true)
	// XXH3 has a separate path for each of these lengths.
	for _, length := range []int{0, 5, 12, 100, 200, MaxKeyBytes - 2} {
		must(c.Put(ctx, "c/"+strings.Repeat("k", length), nil))
	}
	must(c.Put(ctx, "c0", nil))
	equal(t, holds(PrefixEmpty("c/")), false)
	equal(t, holds(PrefixEmpty("\xff")), true)
	for _, change := range []Op{OpPut("c/", nil), OpPut("c/\xff", nil), OpDelete("c/")} {
		entries := scanAll(t, c, Scan{Prefix: "c/", KeysOnly: true, Reverse: true})
		equal(t, holds(PrefixUnchanged("c/", entries)), true)
		equal(t, holds(RangeUnchanged("c/", "", entries)), false)
		must(c.Txn(ctx, Txn{Then: []Op{change}}))
		equal(t, holds(PrefixUnchanged("c/", entries)), false)
	}
}

func testPhantom(t *testing.T, c *Client) {
	var seen []string
	equal(t, c.Transact(t.Context(), func(tx *Transaction) error {
		pairs := must(tx.Scan("p/"))
		if seen = append(seen, pairsText(pairs)); len(seen) == 1 {
			must(c.Put(t.Context(), "p/other", []byte("1")))
		}
		tx.Put("p/own", fmt.Append(nil, len(pairs)))
		return nil
	}), nil)
	equal(t, fmt.Sprintf("%q", seen), `["" "p/other=1"]`)
	equal(t, stateText(scanAll(t, c, Scan{Prefix: "p/"})), "p/other=1 p/own=1")
}

func testScanPages(t *testing.T, c *Client) {
	check := func(prefix string, count int) {
		equal(t, c.Transact(t.Context(), func(tx *Transaction) error {
			must(tx.Get(prefix + "0000"))
			must(tx.Scan(prefix + "000"))
			equal(t, len(must(tx.Scan(prefix))), count)
			tx.Put("total", nil)
			return nil
		}), nil)
	}
	var ops []Op
	for i := range 1001 {
		ops = append(ops, OpPut(fmt.Sprintf("s/%04d", i), nil))
	}
	must(c.BatchWrite(t.Context(), ops[:1000]...))
	check("s/", 1000)
	must(c.BatchWrite(t.Context(), ops[1000]))
	check("s/", 1001)

	// The server truncates a first page that is too large, but refuses it if the prefix has a tag.
	for _, prefix := range []string{"large/", "{large}"} {
		must(c.Put(t.Context(), prefix+"0000", nil))
		for _, key := range []string{"a", "b"} {
			must(c.Put(t.Context(), prefix+key, bytes.Repeat([]byte("x"), 9<<20)))
		}
		check(prefix, 3)
	}
}

func testReplacePrefix(t *testing.T, c *Client) {
	ctx := t.Context()
	deposit(t, c, "r/")
	equal(t, c.Transact(ctx, func(tx *Transaction) error {
		equal(t, len(must(tx.Scan("r/"))), 10)
		tx.Put("r/dropped", nil)
		tx.Put("r0", nil)
		must(tx.Increment("r/1", 1))
		tx.DeletePrefix("r/1")
		tx.DeletePrefix("r/")
		tx.DeletePrefix("r/2")
		is(t, failure(tx.Get("r/0")), ErrNotFound)
		equal(t, must(tx.Increment("r/1", 1)), 1)
		tx.Put("r/2", nil)
		tx.Put("r/3", nil)
		tx.Delete("r/3")
		equal(t, pairsText(must(tx.Scan("r"))), "r/1=1 r/2= r0=")
		return nil
	}), nil)
	equal(t, stateText(scanAll(t, c, Scan{Prefix: "r"})), "r/1=1 r/2= r0=")
	must(c.Txn(ctx, Txn{Then: []Op{OpDeletePrefix("r/"), OpPut("r/2", []byte("x")), OpPut("r/4", nil)}}))
	equal(t, stateText(scanAll(t, c, Scan{Prefix: "r/"})), "r/2=x r/4=")
}

// scripted answers each transaction with the entries that read returns, and records its compares.
func scripted(compares *record[string], read func(n int) *pb.TxnResult) handler {
	return func(n int, s grpc.ServerStream) error {
		request := received(s, &pb.TxnRequest{})
		var keys []string
		for _, compare := range request.Compares {
			keys = append(keys, string(compare.Key))
		}
		compares.add(strings.Join(keys, ","))
		reply := &pb.TxnResponse{Succeeded: true}
		for range request.Success {
			reply.Results = append(reply.Results, read(n))
		}
		return s.SendMsg(reply)
	}
}

func TestScannedPrefixReplacesTheReadsThatItCovers(t *testing.T) {
	var compares record[string]
	c := connect(t, fake(t, map[string]handler{methodTxn: scripted(&compares, func(int) *pb.TxnResult { return &pb.TxnResult{} })}))
	equal(t, c.Transact(t.Context(), func(tx *Transaction) error {
		must(tx.GetMany("a/1", "b"))
		must(tx.Scan("a/2"))
		must(tx.Scan("a/"))
		must(tx.Scan("a/3"))
		must(tx.GetMany("a/4"))
		tx.DeletePrefix("c/")
		must(tx.Scan("c/1"))
		must(tx.GetMany("c/2"))
		return nil
	}), nil)
	equal(t, fmt.Sprintf("%q", compares.all()), `["" "a/1,b" "a/1,b,a/2" "b,a/"]`)
}

func TestLaterPageThatContradictsAReadIsAConflict(t *testing.T) {
	c := connect(t, fake(t, map[string]handler{
		methodTxn: scripted(&record[string]{}, func(int) *pb.TxnResult { return &pb.TxnResult{More: true} }),
		methodScan: func(n int, s grpc.ServerStream) error {
			return s.SendMsg(&pb.ScanResponse{Entries: []*pb.Entry{{Key: fmt.Append(nil, "a/", n), Revision: 1}}})
		},
	}))
	var seen []string
	equal(t, c.Transact(t.Context(), func(tx *Transaction) error {
		must(tx.GetMany("a/1"))
		pairs, _ := tx.Scan("a/")
		seen = append(seen, pairsText(pairs))
		return nil
	}), nil)
	equal(t, fmt.Sprintf("%q", seen), `["" "a/2="]`)
}

func TestCompactedLaterPageIsAConflict(t *testing.T) {
	c := connect(t, fake(t, map[string]handler{
		methodTxn:  scripted(&record[string]{}, func(n int) *pb.TxnResult { return &pb.TxnResult{More: n == 1} }),
		methodScan: func(int, grpc.ServerStream) error { return refuse(pb.ErrorCode_ERROR_CODE_COMPACTED) },
	}))
	runs := 0
	equal(t, c.Transact(t.Context(), func(tx *Transaction) error { runs++; return failure(tx.Scan("a/")) }), nil)
	equal(t, runs, 2)
}

func TestScansAreLimitedInTotal(t *testing.T) {
	entries := make([]*pb.Entry, maxComparedKeys)
	for i := range entries {
		entries[i] = &pb.Entry{Key: fmt.Appendf(nil, "a/%06d", i)}
	}
	c := connect(t, fake(t, map[string]handler{
		methodTxn: scripted(&record[string]{}, func(n int) *pb.TxnResult {
			if n == 1 {
				return &pb.TxnResult{Entries: entries[:1], More: true}
			}
			return &pb.TxnResult{Entries: []*pb.Entry{{Key: []byte("b")}}}
		}),
		methodScan: responds(&pb.ScanResponse{Entries: entries}),
	}))
	is(t, c.Transact(t.Context(), func(tx *Transaction) error {
		equal(t, len(must(tx.Scan("a/"))), maxComparedKeys)
		return failure(tx.Scan("b"))
	}), ErrTooLarge)
	is(t, failure(c.Txn(t.Context(), Txn{If: []Compare{PrefixUnchanged("", make([]Entry, maxComparedKeys+1))}})), ErrTooLarge)
}

func TestInvalidUseOfADeletedPrefixSendsNothing(t *testing.T) {
	c := connect(t, fake(t, nil))
	is(t, c.Transact(t.Context(), func(tx *Transaction) error { tx.DeletePrefix(""); return nil }), ErrInvalid)
	is(t, c.Transact(t.Context(), func(tx *Transaction) error {
		tx.DeletePrefix("a")
		tx.Put("a", nil, KeepExpiry())
		return nil
	}), ErrFailedPrecondition)
}

func TestSessionIsOpenedAtAKeyBeforeAComparedInterval(t *testing.T) {
	var keys record[string]
	c := connect(t, fake(t, map[string]handler{methodSessionOpen: func(_ int, s grpc.ServerStream) error {
		keys.add(string(received(s, &pb.SessionOpenRequest{}).Key))
		return opened(s)
	}}))
	for i, txn := range []Txn{
		{If: []Compare{PrefixEmpty("x"), Exists("a")}, Then: []Op{OpDelete("y")}},
		{If: []Compare{PrefixEmpty("x")}, Then: []Op{OpDeletePrefix("y"), OpDelete("b")}},
		{If: []Compare{PrefixEmpty("c")}, Then: []Op{OpDeletePrefix("y")}},
	} {
		is(t, failure(c.Keyspace(fmt.Sprint(i)).Txn(t.Context(), txn)), ErrUnimplemented)
	}
	equal(t, fmt.Sprint(keys.all()), "[a b c]")
}
