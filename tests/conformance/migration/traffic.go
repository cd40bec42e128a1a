package migration

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"

	clientv3 "go.etcd.io/etcd/client/v3"

	"holdfast/conformance/rig"
)

// scene is two clusters, and an application that knows only one address for its store.
type scene struct {
	t        *rig.T
	etcd     *rig.Etcd
	holdfast *rig.Holdfast
	login    rig.Login
	// address is what the application connects to, and link is the network from the CLI to etcd.
	address, link *rig.Forwarder
	// application connects through address, and direct to etcd itself.
	application, direct *clientv3.Client
	load                *rig.Load
	watch               *watch
}

// newScene starts both clusters, and gives etcd a history. With a login, etcd has users.
func (s setup) newScene(t *rig.T, login rig.Login) *scene {
	var endpoints []string
	for member := 1; member <= members; member++ {
		endpoints = append(endpoints, fmt.Sprint("127.0.0.1:", etcdPorts+member))
	}
	c := &scene{t: t, login: login, address: t.Forward(endpoints), link: t.Forward(endpoints)}
	// The CLI fails over to the URLs that the members advertise, so those must not bypass the link.
	c.etcd = t.Etcd(s.Server, members, etcdPorts,
		"--advertise-client-urls", rig.URLs(c.link.Endpoints, ","))
	c.holdfast = t.Holdfast(s.holdfast, members, holdfastPorts)
	first := t.Client(c.etcd.Endpoints[:1], rig.Login{})
	writeHistory(t, first, fileSteps/8)
	if login.Name != "" {
		enableUsers(t, first)
	}
	c.direct, c.application = t.Client(c.etcd.Endpoints, login), t.Client(c.address.Endpoints, login)
	return c
}

// newSmallScene starts one member and one node. Its link is unused.
func (s setup) newSmallScene(t *rig.T, login rig.Login) *scene {
	c := &scene{t: t, login: login, etcd: t.Etcd(s.Server, 1, etcdPorts),
		holdfast: t.Holdfast(s.holdfast, 1, holdfastPorts)}
	c.address = t.Forward(c.etcd.Endpoints)
	first := t.Client(c.etcd.Endpoints, rig.Login{})
	t.Must("put", errorOf(first.Put(t.Ctx, "held", "by the first client")))
	if login.Name != "" {
		enableUsers(t, first)
	}
	c.direct, c.application = t.Client(c.etcd.Endpoints, login), t.Client(c.address.Endpoints, login)
	return c
}

// says checks that the output of a command contains a text.
func (c *scene) says(output, text string) {
	c.t.Check(strings.Contains(output, text), "want %q in: %s", text, output)
}

// awaitKey waits until the application reads a key.
func (c *scene) awaitKey(key string) {
	c.t.Until("the application reads "+key, func() bool {
		ctx, cancel := rig.Attempt(c.t.Ctx)
		defer cancel()
		response, err := c.application.Get(ctx, key)
		return err == nil && response.Count == 1
	})
}

// startTraffic starts the application's watch and writers. Each write creates a key, and also
// rewrites or deletes one that all writers share.
func (c *scene) startTraffic(writers, perSecond int) {
	c.watch = startWatch(c.t, c.application)
	c.load = c.t.Load(writers, perSecond, func(ctx context.Context, n int64) (string, int64, error) {
		name, shared := fmt.Sprintf("load/%08d", n), key("shared/", int(n%7))
		second := clientv3.OpPut(shared, name)
		if n%5 == 0 {
			second = clientv3.OpDelete(shared)
		}
		response, err := c.application.Txn(ctx).Then(clientv3.OpPut(name, name), second).Commit()
		if err != nil {
			return "", 0, err
		}
		return name, response.Header.Revision, nil
	})
	c.load.AwaitProgress("at the start")
}

// cutOver moves the application, and checks that Holdfast has what etcd had at the end.
func (c *scene) cutOver() rig.Report {
	t := c.t
	cut := c.holdfast.CutOver(c.etcd.Endpoints, c.login)
	cut.AwaitSwitch()
	last := revision(t, c.direct)
	keys := keysAt(t, c.direct, last)
	report := cut.Switch(c.etcd, c.address, c.holdfast)
	t.Check(report.Revision == last, "etcd ended at revision %d, not %d", last, report.Revision)
	c.load.AwaitProgress("after the cut-over")
	t.Equal("keys at etcd's last revision", keys, keysAt(t, c.application, last))
	return report
}

// checkTraffic stops the writers, and checks that no write and no event was lost.
func (c *scene) checkTraffic() {
	t, acknowledged := c.t, c.load.Stop()
	response, err := c.application.Get(t.Ctx, "load/", clientv3.WithPrefix())
	t.Must("read the written keys", err)
	stored := map[string]int64{}
	for _, pair := range response.Kvs {
		stored[string(pair.Key)] = pair.ModRevision
	}
	t.Kept(acknowledged, stored)
	c.watch.await(t, response.Header.Revision)
	c.watch.mutex.Lock()
	defer c.watch.mutex.Unlock()
	t.Kept(stored, c.watch.seen)
}

// watch follows all keys, and requires every revision exactly once and in order.
type watch struct {
	// mutex guards the rest, which the case reads while events arrive.
	mutex sync.Mutex
	last  int64
	// seen has the revision of the last event of each key.
	seen map[string]int64
	err  error
}

func startWatch(t *rig.T, client *clientv3.Client) *watch {
	w := &watch{last: revision(t, client), seen: map[string]int64{}}
	responses := client.Watch(t.Ctx, "", clientv3.WithPrefix(), clientv3.WithRev(w.last+1))
	go func() {
		for response := range responses {
			w.record(response.Events, response.Err())
		}
		w.record(nil, errors.New("it was closed"))
	}()
	return w
}

func (w *watch) record(events []*clientv3.Event, err error) {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	for i, event := range events {
		key, revision := string(event.Kv.Key), event.Kv.ModRevision
		// The events of one revision arrive in one response.
		continues := i > 0 && revision == w.last && w.seen[key] != revision
		if revision != w.last+1 && !continues && err == nil {
			err = fmt.Errorf("%q at revision %d came after revision %d", key, revision, w.last)
		}
		w.last, w.seen[key] = revision, revision
	}
	if w.err == nil {
		w.err = err
	}
}

// await returns when the watch has reached a revision, and ends the case if the watch has failed.
func (w *watch) await(t *rig.T, revision int64) {
	t.Until(fmt.Sprint("the watch reaches revision ", revision), func() bool {
		w.mutex.Lock()
		defer w.mutex.Unlock()
		t.Must("the application's watch", w.err)
		return w.last >= revision
	})
}
