package holdfast

import (
	"cmp"
	"fmt"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"

	pb "holdfast.example/holdfast/holdfastpb"
)

func testInitialTTL(t *testing.T, _ *cluster, c *Client) {
	t.Run("it applies only on creation", func(t *testing.T) { testOnlyOnCreation(t, c) })
	t.Run("writes of one run combine", func(t *testing.T) { testCombinedExpiry(t, c) })
}

// hoursLeft returns the TTL of a key in hours, or 0 if it has none.
func hoursLeft(t *testing.T, c *Client, key string) int {
	return max(0, int(time.Until(must(c.Get(t.Context(), key)).ExpiresAt).Hours()+0.5))
}

func testOnlyOnCreation(t *testing.T, c *Client) {
	ctx, one := t.Context(), []byte("1")
	lock := must(c.Lock(ctx, "ttl", time.Minute))
	defer lock.Release(ctx)
	txn := func(op Op) error { return failure(c.Txn(ctx, Txn{Then: []Op{op}})) }
	batch := func(op Op) error { return must(c.BatchWrite(ctx, op))[0].Err }
	for name, write := range map[string]func(string, WriteOption) error{
		"put":       func(k string, o WriteOption) error { return failure(c.Put(ctx, k, one, o)) },
		"txn put":   func(k string, o WriteOption) error { return txn(OpPut(k, one, o)) },
		"batch put": func(k string, o WriteOption) error { return batch(OpPut(k, one, o)) },
		"update":    func(k string, o WriteOption) error { return failure(c.Update(ctx, k, appending("1"), o)) },
		"increment": func(k string, o WriteOption) error { return failure(c.Increment(ctx, k, 1, o)) },
		"guarded increment": func(k string, o WriteOption) error {
			return failure(c.Increment(ctx, k, 1, o, WithGuard(lock.Guard())))
		},
		"txn increment":   func(k string, o WriteOption) error { return txn(OpIncrementWith(k, 1, o)) },
		"batch increment": func(k string, o WriteOption) error { return batch(OpIncrementWith(k, 1, o)) },
		"tx put": func(k string, o WriteOption) error {
			return c.Transact(ctx, func(tx *Transaction) error { tx.Put(k, one, o); return nil })
		},
		"tx increment": func(k string, o WriteOption) error {
			return c.Transact(ctx, func(tx *Transaction) error { return failure(tx.IncrementWith(k, 1, o)) })
		},
	} {
		key := "ttl/" + name
		after := func(option WriteOption) string {
			return fmt.Sprint(name, " ", write(key, option), " ", hoursLeft(t, c, key))
		}
		equal(t, after(InitialTTL(time.Hour)), name+" <nil> 1")
		equal(t, after(InitialTTL(2*time.Hour)), name+" <nil> 1")
		if name != "update" {
			equal(t, after(WithTTL(3*time.Hour)), name+" <nil> 3")
		}
		must(c.Put(ctx, key, one))
		equal(t, after(InitialTTL(minTTL)), name+" <nil> 0")
		equal(t, must(c.Get(ctx, key)).ExpiresAt.IsZero(), true)
	}
}

func testCombinedExpiry(t *testing.T, c *Client) {
	one := []byte("1")
	steps := map[string]func(*Transaction, string){
		"put":        func(tx *Transaction, k string) { tx.Put(k, one) },
		"put-ttl":    func(tx *Transaction, k string) { tx.Put(k, one, WithTTL(2*time.Hour)) },
		"put-init":   func(tx *Transaction, k string) { tx.Put(k, one, InitialTTL(3*time.Hour)) },
		"put-keep":   func(tx *Transaction, k string) { tx.Put(k, one, KeepExpiry()) },
		"add":        func(tx *Transaction, k string) { must(tx.Increment(k, 1)) },
		"add-ttl":    func(tx *Transaction, k string) { must(tx.IncrementWith(k, 1, WithTTL(4*time.Hour))) },
		"add-init":   func(tx *Transaction, k string) { must(tx.IncrementWith(k, 1, InitialTTL(5*time.Hour))) },
		"delete":     (*Transaction).Delete,
		"del-prefix": (*Transaction).DeletePrefix,
	}
	// The hours that are left if the key was absent, and if it had a TTL of one hour.
	for script, want := range map[string][2]int{
		"put-ttl add": {2, 2}, "put-ttl put-init": {2, 2}, "put put-init": {0, 0}, "put add-init": {0, 0},
		"put-init put-keep": {3, 1}, "put-init add-init": {3, 1}, "put-init add-ttl": {4, 4}, "put-init put": {0, 0},
		"add put-init": {0, 1}, "add-ttl put-keep": {4, 4}, "add-ttl add": {4, 4}, "add-init put-init": {5, 1},
		"delete put-init": {3, 3}, "delete add-init": {5, 5}, "del-prefix put-init": {3, 3}, "del-prefix add": {0, 0},
	} {
		keys := []string{"{run}" + script + "/absent", "{run}" + script + "/present"}
		must(c.Put(t.Context(), keys[1], one, WithTTL(time.Hour)))
		equal(t, c.Transact(t.Context(), func(tx *Transaction) error {
			for _, step := range strings.Fields(script) {
				steps[step](tx, keys[0])
				steps[step](tx, keys[1])
			}
			return nil
		}), nil)
		equal(t, fmt.Sprint(script, [2]int{hoursLeft(t, c, keys[0]), hoursLeft(t, c, keys[1])}), fmt.Sprint(script, want))
	}
}

func TestInvalidInitialTTLIsRejectedBeforeSending(t *testing.T) {
	c, ctx, initial := connect(t, fake(t, nil)), t.Context(), InitialTTL(minTTL)
	for _, err := range []error{
		failure(c.Put(ctx, "k", nil, InitialTTL(minTTL-1))),
		failure(c.Update(ctx, "k", nil, InitialTTL(0))),
		failure(c.Put(ctx, "k", nil, initial, WithLease(1))),
		failure(c.Put(ctx, "k", nil, initial, KeepExpiry())),
		failure(c.Increment(ctx, "k", 1, initial, WithTTL(minTTL))),
		failure(c.Delete(ctx, "k", initial)),
		failure(c.BatchWrite(ctx, OpIncrementWith("k", 1, WithLease(1)))),
		c.Transact(ctx, func(tx *Transaction) error { _, _ = tx.IncrementWith("k", 1, IfAbsent()); return nil }),
	} {
		is(t, err, ErrInvalid)
	}
}

func TestOlderServerRefusesWithTheRequiredVersion(t *testing.T) {
	invalid := refuse(pb.ErrorCode_ERROR_CODE_INVALID)
	always := func(int, grpc.ServerStream) error { return invalid }
	// An older server ignores the initial TTL, and refuses only a TTL of 0.
	ifZero := func(ttl *uint64) error {
		if ttl != nil && *ttl == 0 {
			return invalid
		}
		return refuse(pb.ErrorCode_ERROR_CODE_INTERNAL)
	}
	c, ctx := connect(t, fake(t, map[string]handler{
		methodPut:       func(_ int, s grpc.ServerStream) error { return ifZero(received(s, &pb.PutRequest{}).TtlMs) },
		methodIncrement: func(_ int, s grpc.ServerStream) error { return ifZero(received(s, &pb.IncrementRequest{}).TtlMs) },
		methodTxn:       always, methodBatchWrite: always,
	})), t.Context()
	results, err := c.BatchWrite(ctx, OpIncrementWith("k", 1, WithTTL(minTTL)))
	for _, err := range []error{
		cmp.Or(err, results[0].Err),
		failure(c.Put(ctx, "k", nil, InitialTTL(minTTL))),
		failure(c.Increment(ctx, "k", 1, InitialTTL(minTTL))),
		failure(c.Txn(ctx, Txn{If: []Compare{PrefixEmpty("k")}})),
		failure(c.Txn(ctx, Txn{Else: []Op{OpDeletePrefix("k"), OpPut("k", nil)}})),
	} {
		is(t, err, ErrInvalid)
		equal(t, strings.Contains(err.Error(), "0.4.0"), true)
	}
	equal(t, strings.Contains(failure(c.Txn(ctx, Txn{Then: []Op{OpPut("k", nil)}})).Error(), "0.4.0"), false)
}
