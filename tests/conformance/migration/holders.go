package migration

import (
	"context"
	"fmt"
	"slices"
	"syscall"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"

	"holdfast/conformance/rig"
)

const (
	// slowElections makes etcd serve open streams for 13 s after SIGTERM instead of 7 s. So a TTL
	// that is shorter than the shutdown still leaves time for a slow machine.
	slowElections = "--election-timeout=4000"
	holderSeconds = 8
	// permits is the size of a semaphore.
	permits = 2
)

// recipe is a way to hold something through a session.
type recipe struct {
	name    string
	holders int
	acquire func(ctx context.Context, session *concurrency.Session, name string) error
}

var recipes = []recipe{
	{"lock", 1, func(ctx context.Context, session *concurrency.Session, name string) error {
		return concurrency.NewMutex(session, name).Lock(ctx)
	}},
	{"leadership", 1, func(ctx context.Context, session *concurrency.Session, name string) error {
		return concurrency.NewElection(session, name).Campaign(ctx, "candidate")
	}},
	{"permit", permits, acquirePermit},
}

// contest is a lock, election or semaphore that is fully held, and a client that waits for it.
type contest struct {
	name    string
	holders []*concurrency.Session
	mayLose bool
	// won receives the result of the waiting client, and rivals is then the number of holders whose
	// sessions were still alive.
	won    chan error
	rivals int
}

// holdersOnTwoPorts has one member with a client port that it does not advertise, as with kubeadm.
// If etcd closes that one first, it responds for longer than a TTL, and the cut-over can still roll
// back. Holders that have moved cannot renew until then, so they may be told of a loss.
func (s setup) holdersOnTwoPorts(t *rig.T, isRepeated bool) {
	ports := []string{fmt.Sprint("127.0.0.1:", etcdPorts+1), fmt.Sprint("127.0.0.1:", etcdPorts+2)}
	etcd := t.Etcd(s.Server, 1, etcdPorts, slowElections, "--listen-client-urls", rig.URLs(ports, ","))
	s.holders(t, etcd, ports, true, isRepeated)
}

func (s setup) holdersOnThreeMembers(t *rig.T) {
	etcd := t.Etcd(s.Server, members, etcdPorts, slowElections)
	s.holders(t, etcd, etcd.Endpoints, false, false)
}

// holders cuts over with a switch that returns before etcd has exited. Some holders stay connected
// to each port of etcd until it closes. The others, and all waiting clients, move at once.
// With isRepeated, the command is killed in its switch, and run again with --assume-stopped.
func (s setup) holders(t *rig.T, etcd *rig.Etcd, ports []string, movedMayLose, isRepeated bool) {
	holdfast := t.Holdfast(s.holdfast, len(etcd.Endpoints), holdfastPorts)
	staying, moving := t.Forward(ports), t.Forward(ports)
	moved := t.Client(moving.Endpoints, rig.Login{})
	var contests []*contest
	for _, r := range recipes {
		early := r.contend(t, "moved", moved, moved)
		early.mayLose = movedMayLose
		contests = append(contests, early)
		for i := range ports {
			holder := t.Client(staying.Endpoints[i:i+1], rig.Login{})
			contests = append(contests, r.contend(t, fmt.Sprint("port", i), holder, moved))
		}
	}

	cut := holdfast.CutOver(etcd.Endpoints, rig.Login{})
	cut.AwaitSwitch()
	staying.Redirect(holdfast.Endpoints)
	etcd.Terminate()
	moving.PointAt(holdfast.Endpoints)
	if isRepeated {
		cut.Signal(syscall.SIGKILL)
		cut.Wait()
		cut.FailSwitch()
		holdfast.Migrate("cut-over", etcd.Endpoints, rig.Login{}, "--assume-stopped").Succeeds()
	} else {
		t.Notef("switch_ms %.0f", cut.Finish().SwitchMs)
	}

	time.Sleep(holderSeconds * time.Second * 3 / 2)
	for _, c := range contests {
		if len(c.won) > 0 {
			err := <-c.won
			t.Check(c.mayLose && err == nil && c.rivals < len(c.holders),
				"%s: the wait ended with error %v beside %d holders", c.name, err, c.rivals)
			continue
		}
		t.Check(c.mayLose || c.alive() == len(c.holders), "%s: a holder has lost its session", c.name)
		t.Must("release "+c.name, c.holders[0].Close())
		t.Until(c.name+" passes on", func() bool { return len(c.won) > 0 })
		t.Must("wait for "+c.name, <-c.won)
	}
}

func (r recipe) contend(t *rig.T, label string, holder, waiter *clientv3.Client) *contest {
	c := &contest{name: r.name + "-" + label, won: make(chan error, 1)}
	for range r.holders {
		session, err := concurrency.NewSession(holder, concurrency.WithTTL(holderSeconds))
		t.Must("open a session", err)
		t.Must("acquire "+c.name, r.acquire(t.Ctx, session, c.name))
		c.holders = append(c.holders, session)
	}
	session, err := concurrency.NewSession(waiter, concurrency.WithTTL(leaseSeconds))
	t.Must("open a session", err)
	go func() {
		err := r.acquire(t.Ctx, session, c.name)
		c.rivals = c.alive()
		c.won <- err
	}()
	t.Until("a client waits for "+c.name, func() bool {
		queue, err := waiter.Get(t.Ctx, c.name+"/", clientv3.WithPrefix())
		return err == nil && len(queue.Kvs) > r.holders
	})
	return c
}

// alive counts the holders that have not been told of a loss.
func (c *contest) alive() (count int) {
	for _, session := range c.holders {
		select {
		case <-session.Done():
		default:
			count++
		}
	}
	return count
}

// acquirePermit queues a key, and waits until it is among the oldest ones.
func acquirePermit(ctx context.Context, session *concurrency.Session, name string) error {
	client, own := session.Client(), fmt.Sprintf("%s/%x", name, session.Lease())
	if _, err := client.Put(ctx, own, "", clientv3.WithLease(session.Lease())); err != nil {
		return err
	}
	isOwn := func(pair *mvccpb.KeyValue) bool { return string(pair.Key) == own }
	for ; ctx.Err() == nil; time.Sleep(200 * time.Millisecond) {
		oldest, err := client.Get(ctx, name+"/", clientv3.WithPrefix(), clientv3.WithLimit(permits),
			clientv3.WithSort(clientv3.SortByCreateRevision, clientv3.SortAscend))
		if err == nil && slices.ContainsFunc(oldest.Kvs, isOwn) {
			return nil
		}
	}
	return ctx.Err()
}
