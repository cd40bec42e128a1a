package migration

import (
	"fmt"
	"slices"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"

	"holdfast/conformance/rig"
)

// returnSeconds is the TTL of a lease that must outlast the way back to etcd.
const returnSeconds = 30

// abortWithBothAddresses abandons a migration whose clients have the addresses of both systems.
func (s setup) abortWithBothAddresses(t *rig.T) {
	c := s.newSmallScene(t, rig.Login{})
	c.holdfast.Migrate("follow", c.etcd.Endpoints, c.login, "--once").Succeeds()
	both := t.Client(slices.Concat(c.etcd.Endpoints, c.holdfast.Endpoints), c.login)
	c.holdfast.Migrate("cut-over", c.etcd.Endpoints, c.login, "--switch", "false").Fails()
	c.says(c.holdfast.Migrate("abort", c.etcd.Endpoints, c.login).Succeeds(), "stays suspended")

	acknowledged := 0
	for n := range 8 {
		response, err := both.Txn(t.Ctx).If(clientv3.Compare(clientv3.Version("held"), "=", 0)).
			Then(clientv3.OpPut("held", "by the second client")).
			Else(clientv3.OpPut(fmt.Sprint("late/", n), "")).Commit()
		if err == nil {
			acknowledged++
			t.Check(!response.Succeeded, "a second client has won a key that is held")
		}
	}
	stored, err := c.direct.Get(t.Ctx, "late/", clientv3.WithPrefix())
	t.Must("read", err)
	t.Check(acknowledged > 0 && acknowledged == len(stored.Kvs),
		"etcd has %d of %d acknowledged writes", len(stored.Kvs), acknowledged)
}

// thereAndBackAndThere goes back to etcd by a change that moves only new connections, and then
// migrates again. One watch and one session stay open throughout.
func (s setup) thereAndBackAndThere(t *rig.T) {
	c := s.newSmallScene(t, rig.Login{})
	c.watch = startWatch(t, c.application)
	// With a client of its own, the session cannot rely on the watch to move the connection.
	session, err := concurrency.NewSession(t.Client(c.address.Endpoints, c.login),
		concurrency.WithTTL(returnSeconds))
	t.Must("open a session", err)
	writeTo := func(store string, endpoints []string) {
		put, err := t.Client(endpoints, c.login).Put(t.Ctx, store, "", clientv3.WithLease(session.Lease()))
		t.Must("write with the lease to "+store, err)
		c.watch.await(t, put.Header.Revision)
		c.awaitKey(store)
	}
	c.holdfast.CutOver(c.etcd.Endpoints, c.login).Switch(c.etcd, c.address, c.holdfast)
	writeTo("Holdfast", c.holdfast.Endpoints)

	c.holdfast.Start("etcd", "export", t.Path("back.db"), "--suspend", "--yes").Succeeds()
	etcd := s.restore(t, t.Path("back.db"), exportPorts)
	c.address.Redirect(etcd.Endpoints)
	writeTo("etcd", etcd.Endpoints)
	time.Sleep((returnSeconds + 3) * time.Second)
	writeTo("etcd after one TTL", etcd.Endpoints)

	refusal := c.holdfast.Migrate("follow", etcd.Endpoints, c.login, "--once").Fails()
	c.says(refusal, "holdfast keyspace create etcd-old --kind etcd")
	c.says(refusal, "holdfast keyspace replace etcd --with etcd-old")
	c.holdfast.Start("keyspace", "create", "etcd-old", "--kind", "etcd").Succeeds()
	c.holdfast.Start("keyspace", "replace", "etcd", "--with", "etcd-old", "--yes").Succeeds()
	c.holdfast.Start("keyspace", "drop", "etcd-old", "--yes").Succeeds()
	c.holdfast.CutOver(etcd.Endpoints, c.login).Switch(etcd, c.address, c.holdfast)
	writeTo("Holdfast again", c.holdfast.Endpoints)
}
