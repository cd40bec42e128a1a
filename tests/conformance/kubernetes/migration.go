package main

import (
	"net/http"
	"time"

	"holdfast/conformance/rig"
)

// migration moves a running API server from etcd to Holdfast, after one attempt that fails.
//
// ConfigMaps are served from the watch cache, as by default. Secrets are not, so that their watch
// and their continue token reach the store. The compactor runs often enough to work on both stores,
// and leaves a token valid for longer than a cut-over takes.
func (b binaries) migration(t *rig.T) {
	etcd := t.Etcd(b.etcd, nodes, etcdPorts)
	address := t.Forward(etcd.Endpoints)
	s := b.startServer(t, address.Endpoints,
		"--watch-cache-sizes=secrets#0", "--etcd-compaction-interval=30s")
	holdfast := t.Holdfast(b.holdfast, nodes, holdfastPorts)
	const namespaces = "/api/v1/namespaces"
	unchanged := describe("", s.list(namespaces).Items)
	quiet := s.must(http.MethodPost, configMaps, newObject("quiet"))
	cached, uncached := s.startTraffic(configMaps), s.startTraffic(secrets)

	holdfast.Migrate("follow", etcd.Endpoints, rig.Login{}, "--once").Succeeds()
	failed := holdfast.CutOver(etcd.Endpoints, rig.Login{})
	failed.AwaitSwitch()
	failed.FailSwitch()
	failed.Fails()
	cached.AwaitProgress("after a failed cut-over")
	s.await("/readyz")

	first, all := s.startList(secrets)
	cached.LongestGap()
	report := holdfast.CutOver(etcd.Endpoints, rig.Login{}).Switch(etcd, address, holdfast)
	cached.AwaitProgress("after the cut-over")
	uncached.AwaitProgress("after the cut-over")
	t.Notef("pause_ms %.0f, switch_ms %.0f, no write acknowledged for %v",
		report.PauseMs, report.SwitchMs, cached.LongestGap().Round(time.Millisecond))
	s.finishList(secrets, first, all)
	cached.check()
	uncached.check()
	t.Equal("namespaces", unchanged, describe("", s.list(namespaces).Items))

	// An update compares the resource version that etcd gave with the revision in Holdfast.
	quiet.Data["state"] = "kept"
	updated := s.must(http.MethodPut, configMaps+"/quiet", quiet).Metadata.ResourceVersion
	t.Check(updated > report.Revision, "version %d is not above etcd's %d", updated, report.Revision)
	s.awaitExpiry(secrets, first.Metadata.Continue)
	s.await("/readyz")
}
