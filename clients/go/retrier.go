package holdfast

import (
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"time"
)

const (
	// After contention, a commit needs minCommitTime, or commitRequests times the call's slowest request.
	minCommitTime  = 100 * time.Millisecond
	commitRequests = 4
	// minReadTime is the least time that a wait leaves for the reads of the next run.
	minReadTime = 50 * time.Millisecond
	// A short timeout reduces the two minimums to these fractions of it, so that a second run fits.
	commitTimeDivisor = 4
	readTimeDivisor   = 8
	// A call's pauses shrink until urgentAge of its timeout. They then last up to oldPauseRuns lost runs,
	// within two shares of the window. Runs slow down on a busy cluster, which old calls would overload.
	urgentAge    = 0.6
	oldPauseRuns = 16
	minOldShare  = 0.05
	maxOldShare  = 0.25
)

// A retrier is the state of one call of Update or Transact across the runs of its function.
type retrier struct {
	client            *Client
	ctx               context.Context
	startAt, deadline time.Time
	// ticket is set once the call has been admitted by a queue. It is in at most one at a time.
	ticket *queueTicket
	// isContended says that the call has had a conflict, or has waited for a turn.
	isContended    bool
	slowestRequest time.Duration
	run            runState
}

type runState struct {
	// smallestKey is the smallest key or prefix that the run has asked for, if hasRead. Calls that read
	// the same keys in different orders agree on it.
	smallestKey string
	hasRead     bool
	// rewritten has the keys and scanned prefixes that the run has both read and written.
	rewritten []string
	// admittedAt is when the run began with the turn. It is zero if the run read something before that.
	admittedAt time.Time
}

// untilNoConflict repeats a read and a write that depends on it, within the time of one request.
func (c *Client) untilNoConflict(ctx context.Context, run func(*retrier) (hasConflict bool, _ error)) error {
	deadline := c.newCall(ctx, 0).deadline
	ctx, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()
	r := &retrier{client: c, ctx: ctx, startAt: time.Now(), deadline: deadline}
	defer r.leave()
	for {
		hasConflict, err := run(r)
		if !hasConflict {
			if r.ticket != nil && !errors.Is(err, ErrContention) {
				r.ticket.shrinkBackoff()
			}
			if r.ticket != nil && err == nil {
				r.ticket.recordSuccess(r.run.hasRewritten(r.ticket.queue))
			}
			return err
		}
		if err := r.afterConflict(); err != nil {
			return err
		}
	}
}

// beforeRead waits for the turn if one of the sorted keys is contended, and the call has no turn yet.
func (r *retrier) beforeRead(keys ...string) error {
	isFirst := !r.run.hasRead
	if isFirst || keys[0] < r.run.smallestKey {
		r.run.smallestKey, r.run.hasRead = keys[0], true
	}
	if r.ticket != nil {
		return nil
	}
	ticket := r.client.contention.joinExisting(r.client.keyspace, keys)
	if ticket == nil {
		return nil
	}
	if err := r.awaitTurn(ticket); err != nil || !isFirst {
		return err
	}
	return r.backOff(0)
}

// commit sends the writes, unless contention has left so little time that their outcome could be unknown.
func (r *retrier) commit(send func() error) error {
	if r.isContended && time.Until(r.deadline) < r.commitTime() {
		return contention("")
	}
	return r.request(send)
}

// request sends one request of the call.
func (r *retrier) request(send func() error) error {
	sentAt := time.Now()
	err := send()
	r.slowestRequest = max(r.slowestRequest, time.Since(sentAt))
	return r.classify(err)
}

// classify reports a request that ran out of time without effect as contention, if that has used up time.
func (r *retrier) classify(err error) error {
	if e, ok := err.(*Error); ok && r.isContended && e.kind == ErrUnavailable && e.cause == context.DeadlineExceeded {
		return contention(e.Message)
	}
	return err
}

// afterConflict prepares the next run.
func (r *retrier) afterConflict() error {
	failed := r.run
	r.run, r.isContended = runState{}, true
	var lostRun time.Duration
	if !failed.admittedAt.IsZero() {
		lostRun = time.Since(failed.admittedAt)
		r.ticket.growBackoff(lostRun)
	}
	if r.spareTime() <= 0 {
		return contention("")
	}
	// The turn for a key that the run only reads does not keep it from conflicts on the keys that it writes.
	if r.ticket != nil && (r.ticket.isDissolved() || len(failed.rewritten) > 0 && !failed.hasRewritten(r.ticket.queue)) {
		r.leave()
	}
	if r.ticket == nil {
		if err := r.awaitTurn(r.client.contention.join(contendedKey{r.client.keyspace, failed.contendedKey()})); err != nil {
			return err
		}
	}
	return r.backOff(lostRun)
}

func (r *retrier) leave() {
	if r.ticket != nil {
		r.ticket.leave()
		r.ticket = nil
	}
}

// contendedKey returns the key or prefix for which the call takes turns after a conflict. One that the run
// has only read comes second, because unrelated calls may share it.
func (run *runState) contendedKey() string {
	if len(run.rewritten) > 0 {
		return slices.Min(run.rewritten)
	}
	return run.smallestKey
}

func (run *runState) hasRewritten(q *keyQueue) bool { return slices.Contains(run.rewritten, q.key.key) }

// awaitTurn waits until the ticket is admitted. A call continues without a turn if it has no time to wait,
// or if the queue dissolves.
func (r *retrier) awaitTurn(ticket *queueTicket) error {
	if !ticket.isAdmitted() {
		spare := r.spareTime()
		if spare <= 0 {
			ticket.leave()
			return nil
		}
		r.isContended = true
		err := r.wait(spare, ticket.admitted)
		if err == nil && !ticket.isAdmitted() {
			err = contention("")
		}
		if err != nil {
			ticket.leave()
			return err
		}
	}
	if r.ticket = ticket; ticket.isDissolved() {
		r.leave()
	}
	return nil
}

// backOff pauses before a run that has the turn, to let the calls of other clients commit.
// lostRun is the duration of the previous run, if that had a conflict with one of them.
func (r *retrier) backOff(lostRun time.Duration) error {
	if r.ticket == nil {
		return nil
	}
	age := float64(time.Since(r.startAt)) / float64(r.timeout())
	window := float64(r.ticket.backoff())
	old := min(max(float64(oldPauseRuns*lostRun), window*minOldShare), window*maxOldShare)
	pause := time.Duration(rand.Float64() * max(old, window*(1-age/urgentAge)))
	var err error
	if pause = min(pause, r.spareTime()); pause > 0 {
		err = r.wait(pause, nil)
	}
	r.run.admittedAt = time.Now()
	return err
}

// wait returns after limit, or when done is closed. It fails if the call or the client has ended.
func (r *retrier) wait(limit time.Duration, done <-chan struct{}) error {
	select {
	case <-done:
	case <-time.After(limit):
	case <-r.ctx.Done():
	case <-r.client.life.Done():
	}
	if e := r.client.interruption(r.ctx, ErrUnavailable, "nothing was written"); e != nil {
		return r.classify(e)
	}
	return nil
}

// commitTime is the time that a commit needs after contention. It is capped at half the timeout, or else
// a single request that spans a failover would rule out every further run.
func (r *retrier) commitTime() time.Duration {
	floor := min(minCommitTime, r.timeout()/commitTimeDivisor)
	return max(floor, min(commitRequests*r.slowestRequest, r.timeout()/2))
}

// spareTime is how long the call can wait. It keeps time for the reads too. Otherwise each call in an
// overloaded queue would be admitted just in time to read, and none would commit.
func (r *retrier) spareTime() time.Duration {
	readTime := max(min(minReadTime, r.timeout()/readTimeDivisor), r.slowestRequest)
	return time.Until(r.deadline) - r.commitTime() - readTime
}

func (r *retrier) timeout() time.Duration { return r.deadline.Sub(r.startAt) }

// contention returns [ErrContention], with the message of the last request if that has failed.
func contention(lastFailure string) error {
	message := "other calls kept changing the keys; nothing was written"
	if lastFailure != "" {
		message += "; the last request failed: " + lastFailure
	}
	return &Error{kind: ErrContention, cause: context.DeadlineExceeded, Message: message}
}
