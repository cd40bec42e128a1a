package holdfast

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "holdfast.example/holdfast/holdfastpb"
)

// Programs may build these without field names, so they cannot gain a field.
var _ = []any{
	Txn{nil, nil, nil}, TxnResult{true, 0, nil}, OpResult{nil, false, false, 0},
	LockState{false, 0, 0, 0}, Result{0, false, 0, nil}, Event{Entry{}, false, nil, 0},
	Scan{"", "", "", 0, false, false} == Scan{}, Watch{"", "", 0, nil, false, false, false},
}

func testAcrossRanges(t *testing.T, nodes *cluster, c *Client) {
	nodes.run(t, "keyspace", "create", "wide", "--ranges", "8", "--splits", "never")
	c = c.Keyspace("wide")
	t.Run("each result has the revision of its key", func(t *testing.T) { testRevisions(t, c) })
	t.Run("intervals cover all ranges", func(t *testing.T) { testIntervals(t, c) })
	t.Run("a watch continues a scan", func(t *testing.T) { testWatchToken(t, c) })
	t.Run("transfers keep the total", func(t *testing.T) { testTransfers(t, c) })
	t.Run("a function sees no mixed state", func(t *testing.T) { testNoMixedState(t, c) })
	t.Run("a function reads its writes", func(t *testing.T) { testOwnWrites(t, c) })
	t.Run("a lease takes any keys", func(t *testing.T) { testLeaseTakesAnyKeys(t, c) })
}

// deposit adds 100 to ten keys of several ranges.
func deposit(t *testing.T, c *Client, prefix string) (keys []string, _ TxnDetails) {
	txn := Txn{If: []Compare{Absent("absent")}}
	for i := range 10 {
		keys = append(keys, fmt.Sprint(prefix, i))
		txn.Then = append(txn.Then, OpIncrement(keys[i], 100))
	}
	details := must(c.TxnDetailed(t.Context(), txn))
	equal(t, len(details.Points) > 1, true)
	return keys, details
}

func number(value []byte) int { return must(strconv.Atoi(string(value))) }

func testRevisions(t *testing.T, c *Client) {
	must(c.Increment(t.Context(), "r/0", 1))
	keys, details := deposit(t, c, "r/")
	entries := must(c.GetTogether(t.Context(), append(keys, "absent")...))
	for i, got := range must(c.BatchGet(t.Context(), keys, WithLevel(Follower), After(details.Points...))) {
		equal(t, got.Revision, details.Revisions[i])
		equal(t, got.Revision, entries[i].Revision)
	}
	equal(t, entries[10], nil)
	equal(t, details.Revision, slices.Min(details.Revisions))
	equal(t, details.Revision < slices.Max(details.Revisions), true)
}

func testIntervals(t *testing.T, c *Client) {
	ctx := t.Context()
	deposit(t, c, "i/")
	must(c.Put(ctx, "\xff\xff", nil))
	done := must(c.TxnDetailed(ctx, Txn{Then: []Op{
		OpDeleteRange("i/0", "i/3"), OpGetPrefix("i/", 0), OpGetPrefix("", 2), OpGetPrefix("\xff", 0),
	}}))
	equal(t, fmt.Sprint(done.Counts, done.Results[0].Deleted, done.Results[2].More), "[3 7 2 1] true true")
	equal(t, must(c.DeletePrefixAtomic(ctx, "i/")), 7)
	equal(t, must(c.DeletePrefixAtomic(ctx, "\xfe\xff")), 0)
	equal(t, must(c.DeletePrefixAtomic(ctx, "\xff")), 1)
	is(t, failure(c.DeletePrefixAtomic(ctx, "")), ErrInvalid)
}

func testWatchToken(t *testing.T, c *Client) {
	ctx := within(t, time.Minute)
	deposit(t, c, "w/")
	watch := Watch{Prefix: "w/"}
	for entry, err := range c.Scan(ctx, Scan{Prefix: "w/"}, SaveWatchToken(&watch.ResumeToken)) {
		must(c.Increment(ctx, must(entry, err).Key, 1))
	}
	seen := map[string]bool{}
	for event, err := range must(c.Watch(ctx, watch)).Events(ctx) {
		equal(t, fmt.Sprint(number(must(event, err).Value), seen[event.Key]), "101 false")
		if seen[event.Key] = true; len(seen) == 10 {
			break
		}
	}
}

func testTransfers(t *testing.T, c *Client) {
	ctx := within(t, 2*time.Minute)
	keys, _ := deposit(t, c, "t/")
	var payers sync.WaitGroup
	defer payers.Wait()
	for _, receiver := range keys[1:] {
		payers.Go(func() {
			err := c.Transact(ctx, func(tx *Transaction) error {
				for key, delta := range map[string]int{keys[0]: -1, receiver: 1} {
					value, err := tx.Get(key)
					if err != nil {
						return err
					}
					tx.Put(key, fmt.Append(nil, number(value)+delta))
				}
				return nil
			})
			if err != nil {
				t.Error(err)
			}
		})
	}
	left := 100
	for state, err := range c.Follow(ctx, "t/") {
		total := 0
		for _, entry := range must(state, err) {
			total += number(entry.Value)
		}
		equal(t, total, 1000)
		equal(t, number(state[0].Value) <= left, true)
		if left = number(state[0].Value); left == 91 {
			break
		}
	}
}

func testNoMixedState(t *testing.T, c *Client) {
	var seen []string
	equal(t, c.Transact(t.Context(), func(tx *Transaction) error {
		if failure(tx.Get("m/0")) == ErrNotFound {
			deposit(t, c, "m/")
		}
		// The function ignores the conflict, and must run again all the same.
		values, _ := tx.GetMany("m/0", "m/1", "m/2", "m/1")
		seen = append(seen, fmt.Sprintf("%s", values))
		return nil
	}), nil)
	equal(t, fmt.Sprint(seen), "[[] [100 100 100 100]]")
}

func testOwnWrites(t *testing.T, c *Client) {
	keys := []string{"o/a", "o/b", "o/c"}
	for _, key := range keys {
		must(c.Put(t.Context(), key, []byte("5"), WithTTL(time.Hour)))
	}
	must(c.Put(t.Context(), "empty", nil))
	var finished *Transaction
	equal(t, c.Transact(t.Context(), func(tx *Transaction) error {
		equal(t, len(must(tx.Get("empty"))), 0)
		equal(t, must(tx.Increment("o/a", 1)), 6)
		value := []byte("-007")
		tx.Put("o/b", value, WithTTL(time.Hour))
		clear(value)
		clear(must(tx.Get("o/b")))
		tx.Delete("o/c")
		is(t, failure(tx.Get("o/c")), ErrNotFound)
		for _, key := range keys {
			must(tx.Increment(key, 2))
		}
		finished = tx
		return nil
	}), nil)
	var stored []any
	for _, entry := range scanAll(t, c, Scan{Prefix: "o/"}) {
		stored = append(stored, number(entry.Value), !entry.ExpiresAt.IsZero())
	}
	equal(t, fmt.Sprint(stored), "[8 true -5 true 2 false]")
	is(t, failure(finished.Get("o/a")), ErrClosed)
}

func testLeaseTakesAnyKeys(t *testing.T, c *Client) {
	ctx := t.Context()
	lease := must(c.GrantLease(ctx, "l/0", time.Minute))
	for i := range 10 {
		must(c.Put(ctx, fmt.Sprint("l/", i), nil, WithLease(lease.ID())))
	}
	equal(t, c.Transact(ctx, func(tx *Transaction) error {
		for i := range 10 {
			tx.Put(fmt.Sprint("l/tx/", i), nil, WithLease(lease.ID()))
		}
		return nil
	}), nil)
	equal(t, len(must(c.InspectLease(ctx, lease.ID())).Keys), 20)
	equal(t, lease.Revoke(ctx), nil)
	equal(t, len(scanAll(t, c, Scan{Prefix: "l/"})), 0)
}

func responds(reply any) handler {
	return func(_ int, s grpc.ServerStream) error { return s.SendMsg(reply) }
}

func TestFunctionThatFailsSendsNothing(t *testing.T) {
	c := connect(t, fake(t, nil))
	for _, value := range []string{"", "+1", "1_0", "9223372036854775807"} {
		is(t, c.Transact(t.Context(), func(tx *Transaction) error {
			tx.Put("k", []byte(value))
			return failure(tx.Increment("k", 1))
		}), ErrNotANumber)
	}
	is(t, c.Transact(t.Context(), func(tx *Transaction) error {
		tx.Put("k", nil, IfAbsent())
		tx.Delete("k")
		return nil
	}), ErrInvalid)
	is(t, c.Transact(t.Context(), func(tx *Transaction) error {
		for i := range 129 {
			tx.Delete(fmt.Sprint(i))
		}
		return nil
	}), ErrTooLarge)
}

func TestFunctionRunsAgainUntilTheDeadlineButNotInDoubt(t *testing.T) {
	c := connect(t, fake(t, map[string]handler{methodTxn: func(n int, s grpc.ServerStream) error {
		if n != 2 {
			return s.SendMsg(&pb.TxnResponse{})
		}
		lost := &pb.ErrorInfo{Code: pb.ErrorCode_ERROR_CODE_OUTCOME_UNKNOWN, Bound: 1}
		return must(status.New(codes.Unknown, "").WithDetails(lost)).Err()
	}}))
	runs := 0
	is(t, c.Transact(t.Context(), func(tx *Transaction) error { runs++; tx.Delete("k"); return nil }), ErrOutcomeUnknown)
	equal(t, runs, 2)
	err := c.Transact(within(t, 300*time.Millisecond), func(tx *Transaction) error { runs++; return failure(tx.Get("k")) })
	is(t, err, ErrContention, ErrUnavailable, context.DeadlineExceeded)
	equal(t, runs < 30, true)
}

func TestSessionIsOpenedAtTheFirstKey(t *testing.T) {
	var keys record[string]
	c := connect(t, fake(t, map[string]handler{methodSessionOpen: func(_ int, s grpc.ServerStream) error {
		keys.add(string(received(s, &pb.SessionOpenRequest{}).Key))
		return opened(s)
	}}))
	for i, txn := range []Txn{
		{If: []Compare{Exists("a")}, Then: []Op{OpDelete("x")}},
		{Then: []Op{OpDeleteRange("x", "")}, Else: []Op{OpGet("b"), OpDelete("y")}},
		{Then: []Op{OpGetPrefix("c", 0), OpDeletePrefix("x")}},
		{Then: []Op{OpGet("x"), OpGetRange("", "", 0)}},
	} {
		is(t, failure(c.Keyspace(fmt.Sprint(i)).Txn(t.Context(), txn)), ErrUnimplemented)
	}
	equal(t, fmt.Sprint(keys.all()), "[a b c]")
}

func TestOlderServerHasOneRevisionAndNoSnapshots(t *testing.T) {
	results := []*pb.TxnResult{{Count: 1}, {Count: 1}, {}}
	c := connect(t, fake(t, map[string]handler{
		methodTxn:  responds(&pb.TxnResponse{Header: &pb.Header{RangeId: 3, Revision: 7}, Succeeded: true, Revision: 7, Results: results}),
		methodScan: responds(&pb.ScanResponse{Entries: []*pb.Entry{{}}}),
	}))
	done := must(c.TxnDetailed(t.Context(), Txn{Then: []Op{OpGet("a"), OpDelete("a"), OpDelete("b")}}))
	equal(t, fmt.Sprint(done.Revisions), "[0 7 0]")
	equal(t, done.Points[0], ReadPoint{Range: 3, Revision: 7})
	for _, option := range []ReadOption{Snapshot(), SaveWatchToken(new([]byte))} {
		for _, err := range c.Scan(t.Context(), Scan{}, option) {
			is(t, err, ErrUnimplemented)
		}
		is(t, failure(c.BatchGet(t.Context(), []string{"a"}, option)), ErrInvalid)
	}
}

func TestWatchesStartAtTheTokenAndFollowSurvivesCompaction(t *testing.T) {
	var tokens record[string]
	c := connect(t, fake(t, map[string]handler{
		methodScan: responds(&pb.ScanResponse{Snapshot: true, WatchToken: []byte("token")}),
		methodWatch: func(_ int, s grpc.ServerStream) error {
			tokens.add(string(received(s, &pb.WatchRequest{}).GetCreate().ResumeToken))
			return refuse(pb.ErrorCode_ERROR_CODE_COMPACTED)
		},
	}))
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	begun := time.Now()
	var outcomes []error
	for _, err := range c.Follow(ctx, "k") {
		if outcomes = append(outcomes, err); len(outcomes) == 2 {
			cancel()
		}
	}
	equal(t, fmt.Sprint(outcomes), "[<nil> <nil> context canceled]")
	equal(t, time.Since(begun) >= minScanInterval, true)
	_, _, err := c.ScanAndWatch(t.Context(), Watch{Prefix: "k"})
	is(t, err, ErrCompacted)
	// Follow may have started a second watch in the background.
	equal(t, len(tokens.all()) >= 2, true)
	equal(t, fmt.Sprint(slices.Compact(slices.Clone(tokens.all()))), "[token]")
}
