package migration

import (
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"

	"holdfast/conformance/rig"
)

const (
	// A light load, which a slow machine sustains beside six servers.
	lightWriters, lightWritesPerSecond = 4, 60
	// The conditions under which the pause of a cut-over is measured.
	pauseLeases, pauseWriters, pauseWritesPerSecond = 10_000, 32, 500
	// followedBytes is more traffic than connecting and polling cause: it shows that events flow.
	followedBytes = 16 << 10
	// sessionSeconds is the TTL of the leases of locks.
	sessionSeconds = 60
)

// live moves an application that writes, watches, holds a lock and waits for it.
func (s setup) live(t *rig.T, login rig.Login) {
	c := s.newScene(t, login)
	c.startTraffic(lightWriters, lightWritesPerSecond)
	doomed, err := c.direct.Grant(t.Ctx, leaseSeconds)
	t.Must("grant a lease", err)
	follow, compacted := c.followThroughFaults()

	// None of these changes has a revision, so no watch reports them.
	t.Must("change leases and users", errors.Join(
		errorOf(c.direct.Revoke(t.Ctx, doomed.ID)),
		errorOf(c.direct.Grant(t.Ctx, leaseSeconds)),
		errorOf(c.direct.UserAdd(t.Ctx, "late", "added after the snapshot"))))
	checkLock := c.contendForLock()
	wantLeases, wantUsers := leases(t, c.direct), users(t, c.direct)
	oldKeys := keysAt(t, c.direct, compacted)

	follow.MustRun()
	c.cutOver()
	t.Equal("leases", wantLeases, leases(t, c.application))
	t.Equal("users", wantUsers, users(t, c.application))
	t.Equal("keys at the compacted revision", oldKeys, keysAt(t, c.application, compacted))
	checkCompacted(t, c.application, compacted-1)
	if login.Name != "" {
		checkLogins(t, "Holdfast", c.holdfast.Endpoints)
	}
	checkLock()
	c.checkTraffic()
	follow.Succeeds()
}

// followThroughFaults runs follow while its network breaks twice. The second time, etcd compacts
// revisions that follow has not seen. It returns the running command, and the revision of a last,
// ordinary compaction.
func (c *scene) followThroughFaults() (follow *rig.Process, compacted int64) {
	c.holdfast.Migrate("follow", c.link.Endpoints, c.login, "--once").Succeeds()
	c.checkSuspended()
	follow = c.holdfast.Migrate("follow", c.link.Endpoints, c.login)
	awaitEvents := func(when string) {
		goal := c.link.Received() + followedBytes
		c.t.Until("follow receives events "+when, func() bool {
			follow.MustRun()
			return c.link.Received() >= goal
		})
	}
	awaitEvents("at its start")
	for _, compacts := range []bool{false, true} {
		c.link.Break()
		c.load.AwaitProgress("while follow has no network")
		if compacts {
			c.compact()
		}
		c.link.PointAt(c.etcd.Endpoints)
		awaitEvents("after its network was broken")
	}
	c.load.AwaitProgress("while follow runs")
	compacted = c.compact()
	awaitEvents("after a compaction")
	return follow, compacted
}

// compact compacts etcd at its newest revision, once the application's watch has passed it.
func (c *scene) compact() int64 {
	newest := revision(c.t, c.direct)
	c.watch.await(c.t, newest)
	c.t.Must("compact", errorOf(c.direct.Compact(c.t.Ctx, newest, clientv3.WithCompactPhysical())))
	return newest
}

// checkSuspended checks that no client can read the unfinished copy.
func (c *scene) checkSuspended() {
	ctx, cancel := rig.Attempt(c.t.Ctx)
	defer cancel()
	_, err := c.t.Client(c.holdfast.Endpoints, rig.Login{}).Get(ctx, "leased")
	c.t.Check(err != nil, "Holdfast served a read before the cut-over")
}

// contendForLock takes a lock, and queues a second client for it. The returned function checks
// that both are where they were, and that the lock passes on.
func (c *scene) contendForLock() func() {
	t := c.t
	var sessions [2]*concurrency.Session
	for i := range sessions {
		var err error
		sessions[i], err = concurrency.NewSession(c.application, concurrency.WithTTL(sessionSeconds))
		t.Must("open a session", err)
	}
	holder := concurrency.NewMutex(sessions[0], "lock")
	waiter := concurrency.NewMutex(sessions[1], "lock")
	t.Must("lock", holder.Lock(t.Ctx))
	acquired := make(chan error, 1)
	go func() { acquired <- waiter.Lock(t.Ctx) }()
	t.Until("the second client waits for the lock", func() bool {
		queue, err := c.direct.Get(t.Ctx, "lock/", clientv3.WithPrefix())
		return err == nil && queue.Count == 2
	})
	return func() {
		owned, err := c.application.Txn(t.Ctx).If(holder.IsOwner()).Commit()
		t.Check(err == nil && owned.Succeeded, "the holder has lost its lock: %v", err)
		t.Check(len(acquired) == 0, "the second client stopped waiting while the lock was held")
		t.Must("renew the holder's lease",
			errorOf(c.application.KeepAliveOnce(t.Ctx, sessions[0].Lease())))
		t.Must("unlock", holder.Unlock(t.Ctx))
		t.Until("the second client gets the lock", func() bool { return len(acquired) > 0 })
		t.Must("wait for the lock", <-acquired)
	}
}

// pause measures for how long a cut-over with many leases stops the writers.
func (s setup) pause(t *rig.T) {
	c := s.newScene(t, rig.Login{})
	errs := make([]error, 2*pauseWriters)
	var granting sync.WaitGroup
	for i := range errs {
		granting.Go(func() {
			for n := i; n < pauseLeases && errs[i] == nil; n += len(errs) {
				lease, err := c.direct.Grant(t.Ctx, leaseSeconds)
				if err == nil {
					name := fmt.Sprint("member/", n)
					_, err = c.direct.Put(t.Ctx, name, "", clientv3.WithLease(lease.ID))
				}
				errs[i] = err
			}
		})
	}
	granting.Wait()
	t.Must("grant leases", errors.Join(errs...))
	want := leaseIDs(t, c.direct)
	c.startTraffic(pauseWriters, pauseWritesPerSecond)
	c.holdfast.Migrate("follow", c.etcd.Endpoints, c.login, "--once").Succeeds()
	rate := c.load.Rate()
	c.load.LongestGap()
	report := c.holdfast.CutOver(c.etcd.Endpoints, c.login).Switch(c.etcd, c.address, c.holdfast)
	c.load.AwaitProgress("after the cut-over")
	t.Notef("%d leases, %.0f writes/s: pause_ms %.0f, switch_ms %.0f, no write acknowledged for %v",
		len(want), rate, report.PauseMs, report.SwitchMs, c.load.LongestGap().Round(time.Millisecond))
	c.checkTraffic()
	got := leaseIDs(t, c.application)
	t.Check(slices.Equal(want, got), "the leases differ: etcd had %d, now %d", len(want), len(got))
}
