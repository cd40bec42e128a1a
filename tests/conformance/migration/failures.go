package migration

import (
	"errors"
	"syscall"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"holdfast/conformance/rig"
)

// linkDelay slows the requests of a cut-over, so that a fault lands between its alarm and its
// switch. If it comes later, the switch command fails, and the same result is required.
const linkDelay = 40 * time.Millisecond

// failures makes a cut-over fail in several ways. etcd must accept writes after each, and the last
// cut-over must lose nothing.
func (s setup) failures(t *rig.T) {
	c := s.newScene(t, rig.Login{})
	c.startTraffic(lightWriters, lightWritesPerSecond/2)
	c.holdfast.Migrate("follow", c.etcd.Endpoints, c.login, "--once").Succeeds()
	c.link.Delay(linkDelay)

	cut := c.holdfast.CutOver(c.link.Endpoints, c.login)
	cut.AwaitSwitch()
	t.Check(errorOf(c.direct.Put(t.Ctx, "under", "the alarm")) != nil,
		"etcd accepted a write during the switch")
	c.checkRollback("after the switch command failed", cut)
	c.checkSuspended()

	cut = c.cutOverUntilAlarm()
	cut.Signal(syscall.SIGINT)
	c.checkRollback("after the command was interrupted", cut)

	signal := c.holdfast.Signaler()
	cut = c.cutOverUntilAlarm()
	signal(syscall.SIGSTOP)
	c.checkRollback("while Holdfast is paused", cut)
	signal(syscall.SIGCONT)
	c.holdfast.Start("cluster", "wait").Succeeds()

	cut = c.cutOverUntilAlarm()
	signal(syscall.SIGKILL)
	c.checkRollback("after Holdfast was killed", cut)
	c.holdfast.Local("start")
	c.checkSuspended()

	// A killed command cannot disarm the alarm. The next one must take it over.
	cut = c.cutOverUntilAlarm()
	cut.Signal(syscall.SIGKILL)
	cut.Wait()
	cut.FailSwitch()
	cut = c.holdfast.CutOver(c.link.Endpoints, c.login)
	cut.AwaitSwitch()
	c.checkRollback("after the command was killed and repeated", cut)

	cut = c.cutOverUntilAlarm()
	c.etcd.Kill(0)
	c.checkRollback("after a member of etcd was killed", cut)

	c.cutOver()
	c.checkTraffic()
}

// abortAndContinue discards one copy. It then kills a cut-over whose switch has stopped etcd, so
// that only the repeated command can put the keyspace into service.
func (s setup) abortAndContinue(t *rig.T) {
	c := s.newScene(t, rig.Login{})
	target := t.Client(c.holdfast.Endpoints, rig.Login{})
	empty := stateOf(t, target)
	c.holdfast.Migrate("follow", c.etcd.Endpoints, c.login, "--once").Succeeds()
	c.holdfast.Start("etcd", "abort", "--yes").Succeeds()
	c.holdfast.Start("etcd", "resume", "--yes").Succeeds()
	t.Await("the keyspace serves after abort and resume", func() error {
		ctx, cancel := rig.Attempt(t.Ctx)
		defer cancel()
		return errorOf(target.Get(ctx, "any"))
	})
	checkUntouched(t, "after abort", target, empty)

	// Without a copy, the cut-over starts from a snapshot.
	c.startTraffic(lightWriters, lightWritesPerSecond)
	wantLeases := leases(t, c.direct)
	cut := c.holdfast.CutOver(c.etcd.Endpoints, c.login)
	cut.AwaitSwitch()
	cut.Signal(syscall.SIGKILL)
	cut.Wait()
	cut.FailSwitch()
	c.etcd.KillAll()
	c.address.PointAt(c.holdfast.Endpoints)
	c.checkSuspended()
	c.holdfast.Migrate("cut-over", c.etcd.Endpoints, c.login).Succeeds()
	c.load.AwaitProgress("after the repeated cut-over")
	t.Equal("leases", wantLeases, leases(t, c.application))
	c.checkTraffic()
}

// cutOverUntilAlarm starts a cut-over, and returns once it has stopped etcd's writes.
func (c *scene) cutOverUntilAlarm() *rig.CutOver {
	cut := c.holdfast.CutOver(c.link.Endpoints, c.login)
	c.t.Until("the cut-over raises the alarm", func() bool {
		cut.MustRun()
		alarms, err := c.alarms()
		return err == nil && len(alarms.Alarms) > 0
	})
	return cut
}

// checkRollback checks that a cut-over fails, and leaves etcd serving.
func (c *scene) checkRollback(when string, cut *rig.CutOver) {
	cut.FailSwitch()
	output := cut.Fails()
	c.t.Await("etcd has no alarm "+when, func() error {
		alarms, err := c.alarms()
		if err == nil && len(alarms.Alarms) > 0 {
			return errors.New("the cut-over left it raised: " + output)
		}
		return err
	})
	c.load.AwaitProgress(when)
}

func (c *scene) alarms() (*clientv3.AlarmResponse, error) {
	ctx, cancel := rig.Attempt(c.t.Ctx)
	defer cancel()
	return c.direct.AlarmList(ctx)
}
