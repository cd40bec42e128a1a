package holdfast

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"strings"
	"sync"
	"testing"
	"time"
)

func TestQueueKeysAndArguments(t *testing.T) {
	c, ctx := connect(t, fake(t, nil)), t.Context()
	equal(t, c.Election("a{b", 0).queue.slotKey(0), "election/{a{b}/slots/0")
	equal(t, c.Semaphore("{t}/pool", 1, 0).queue.placeKey(10), "semaphore/{t}/pool/places/000000000000000a")
	for _, name := range []string{"", "}x", "\xff"} {
		is(t, failure(c.Election(name, time.Second).Leader(ctx)), ErrInvalid)
	}
	is(t, failure(c.Semaphore("s", 0, time.Second).Acquire(ctx)), ErrInvalid)
	is(t, failure(c.Election("e", 0).Campaign(ctx, nil)), ErrInvalid)
	is(t, failure(c.Election("e", time.Second).Campaign(ctx, make([]byte, 1025))), ErrTooLarge)
	is(t, failure(c.Semaphore(strings.Repeat("n", 201), 1, time.Second).Inspect(ctx)), ErrTooLarge)
}

func TestPartiesWhoseTurnItIsChooseDifferentSlots(t *testing.T) {
	view := queueView{places: []queuePlace{{1, 1, 3}, {2, 2, 3}, {3, 3, 3}, {4, 4, 3}}, slots: map[int]Entry{1: {Lease: 2}}}
	for lease, slot := range map[LeaseID]int{1: 0, 3: 2, 4: -1} {
		equal(t, must(view.standingOf(lease, 3)).slot, slot)
	}
	equal(t, must(view.standingOf(9, 3)).isGone, true)
}

func testQueues(t *testing.T, nodes *cluster, c *Client) {
	t.Run("candidates lead in order", func(t *testing.T) { testElection(t, c) })
	t.Run("permits are limited", func(t *testing.T) { testSemaphore(t, c) })
	t.Run("cancellation leaves nothing", func(t *testing.T) { testCancellation(t, c) })
	t.Run("Close leaves the queue", func(t *testing.T) {
		defer must(c.Semaphore("closed", 1, time.Hour).Acquire(t.Context())).Release(t.Context())
		other, result := connect(t, nodes.endpoints), make(chan error, 1)
		go func() { result <- failure(other.Semaphore("closed", 1, time.Hour).Acquire(t.Context())) }()
		waiters := func() int { return must(c.Semaphore("closed", 1, 0).Inspect(t.Context())).Waiters }
		eventually(t, func() bool { return waiters() == 1 })
		other.Close()
		equal(t, errors.Is(<-result, ErrClosed), true)
		equal(t, waiters(), 0)
	})
}

func testElection(t *testing.T, c *Client) {
	ctx, election := within(t, time.Minute), c.Election("e", time.Hour)
	next, stop := iter.Pull2(election.Observe(ctx))
	defer stop()
	observed := func() string {
		leader, err, _ := next()
		if must(leader, err) == nil {
			return "-"
		}
		return string(leader.Value)
	}
	equal(t, observed(), "-")
	leadership, elected := must(election.Campaign(ctx, []byte("0"))), make(chan *Leadership, 2)
	for i := 1; i <= 2; i++ {
		go func() { elected <- must(election.Campaign(ctx, fmt.Append(nil, i))) }()
		eventually(t, func() bool { return len(must(election.queue.look(ctx)).places) == i+1 })
	}
	for i := range 3 {
		if previous := leadership.Token(); i > 0 {
			leadership = <-elected
			equal(t, leadership.Token() > previous, true)
		}
		equal(t, must(election.Leader(ctx)).Token, leadership.Token())
		equal(t, leadership.Release(leadership.Context()), nil)
		equal(t, observed()+observed(), fmt.Sprint(i, "-"))
	}
	equal(t, leadership.Release(ctx), nil)

	deposed := must(c.Election("e", 3*time.Second).Campaign(ctx, nil))
	must(c.Delete(ctx, "election/{e}/slots/0"))
	eventually(t, func() bool { return deposed.Err() != nil })
	is(t, deposed.Release(ctx), ErrLockLost)
}

func testSemaphore(t *testing.T, c *Client) {
	ctx, pool := t.Context(), c.Semaphore("pool", 2, time.Hour)
	first, second := must(pool.WithValue([]byte("a")).Acquire(ctx)), must(pool.TryAcquire(ctx))
	is(t, failure(pool.TryAcquire(ctx)), ErrLockHeld)
	is(t, failure(c.Semaphore("pool", 3, time.Hour).Acquire(ctx)), ErrFailedPrecondition)
	state := must(pool.Inspect(ctx))
	equal(t, fmt.Sprintln(state.Permits, state.Waiters, string(state.Holders[0].Value), state.Holders[1].Slot), "2 0 a 1\n")
	equal(t, first.Release(ctx), nil)
	third := must(pool.Acquire(ctx))
	equal(t, third.Slot(), first.Slot())
	equal(t, errors.Join(second.Release(ctx), third.Release(ctx)), nil)
}

// Whatever remains of a contender must have been reported as an unknown outcome.
func testCancellation(t *testing.T, c *Client) {
	var contenders sync.WaitGroup
	var unknown record[error]
	for i := range 24 {
		contenders.Go(func() {
			ctx, cancel := context.WithCancel(t.Context())
			defer time.AfterFunc(time.Duration(i*i)*200*time.Microsecond, cancel).Stop()
			permit, err := c.Semaphore("race", 2, time.Hour).Acquire(ctx)
			if err == nil {
				<-ctx.Done()
				err = permit.Release(ctx)
			}
			if errors.Is(err, ErrOutcomeUnknown) {
				unknown.add(err)
			} else if err != nil && !errors.Is(err, context.Canceled) {
				t.Error(err)
			}
		})
	}
	contenders.Wait()
	if left := scanAll(t, c, Scan{Prefix: "semaphore/{race}/places/"}); len(left) > len(unknown.all()) {
		t.Fatalf("%d places are left after %v", len(left), unknown.all())
	}
}
