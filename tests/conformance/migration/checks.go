package migration

import (
	"fmt"
	"slices"
	"strings"
	"syscall"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"holdfast/conformance/access"
	"holdfast/conformance/rig"
)

// portsOfKeyspace cuts over to a keyspace without a port, and then switches to the wrong port. Both
// sides have users, so the cluster does not know etcd's clients.
func (s setup) portsOfKeyspace(t *rig.T) {
	c := s.newSmallScene(t, root)
	const tenant = "--keyspace=tenant"
	c.says(c.holdfast.Migrate("cut-over", c.etcd.Endpoints, root, tenant, "--dry-run").Fails(),
		"no port serves")
	c.holdfast.Migrate("cut-over", c.etcd.Endpoints, root, tenant, "--dry-run",
		"--skip-client-check").Succeeds()

	port := fmt.Sprint("127.0.0.1:", holdfastPorts+5)
	c.holdfast.Local("stop")
	c.holdfast.Local("start", "--set", `etcd.listen=[{address="`+port+`",keyspace="tenant"}]`)
	c.enableClusterUsers()
	clients := "--client-urls=" + rig.URLs(c.address.Endpoints, ",")
	cut := c.holdfast.CutOver(c.etcd.Endpoints, root, tenant, clients)
	cut.AwaitSwitch()
	c.etcd.KillAll()
	c.address.PointAt(c.holdfast.Endpoints)
	cut.PassSwitch()
	c.says(cut.Fails(), "point the address at "+port)

	c.address.PointAt([]string{port})
	c.holdfast.Migrate("cut-over", c.etcd.Endpoints, root, tenant, clients).Succeeds()
	c.awaitKey("held")
}

// certificatesAndRoles plans cut-overs from an etcd that has only mutual TLS to a cluster with users.
func (s setup) certificatesAndRoles(t *rig.T) {
	c := s.newSmallScene(t, rig.Login{})
	c.enableClusterUsers()
	plan := func(flags ...string) *rig.Process {
		command := []string{"etcd", "cut-over", rig.URLs(c.etcd.Endpoints, ","), "--dry-run"}
		return c.holdfast.Start(slices.Concat(command, access.UserFlags(), flags)...)
	}
	c.says(plan().Fails(), "holdfast auth user add")
	c.holdfast.Start("auth", "role", "add", "kubernetes").Succeeds()
	c.holdfast.Start("auth", "user", "add", access.User, "--role", "kubernetes").Succeeds()
	c.holdfast.Start("auth", "role", "grant", "kubernetes", "read", "etcd").Succeeds()
	c.says(plan().Fails(), "may not read, write and watch")
	c.holdfast.Start("auth", "role", "grant", "kubernetes", "all", "etcd").Succeeds()
	c.says(plan().Succeeds(), "lacks the permission admin")
	c.holdfast.Start("auth", "role", "grant", "kubernetes", "all,admin", "etcd").Succeeds()
	address := c.address.Endpoints[0]
	output := plan("--client-urls", "https://"+address).Succeeds()
	t.Check(!strings.Contains(output, "warning"), "a sound plan has a warning: %s", output)

	// The name is only compared with the certificate, and never resolved.
	c.says(plan("--client-urls", "https://etcd.invalid:2379").Fails(), "as https://etcd.invalid:2379")
	c.says(plan("--client-urls", "http://"+address).Fails(), "may require TLS")
}

// changesUnderAlarm makes the changes that the alarm does not block. None may pass unnoticed.
func (s setup) changesUnderAlarm(t *rig.T) {
	c := s.newSmallScene(t, root)
	cut := c.holdfast.CutOver(c.etcd.Endpoints, root)
	cut.AwaitSwitch()
	cut.Signal(syscall.SIGKILL)
	cut.Wait()
	cut.FailSwitch()
	t.Must("grant a role", errorOf(c.direct.UserGrantRole(t.Ctx, alice.Name, "unused")))
	c.says(c.holdfast.Migrate("cut-over", c.etcd.Endpoints, root, "--switch", "false").Fails(),
		"users or roles have changed")
	t.Must("write after the rollback", errorOf(c.direct.Put(t.Ctx, "doomed", "")))

	plan := c.holdfast.Migrate("cut-over", c.etcd.Endpoints, root, "--dry-run").Succeeds()
	cut = c.holdfast.CutOver(c.etcd.Endpoints, root)
	cut.AwaitSwitch()
	maintenance := pb.NewMaintenanceClient(c.direct.ActiveConnection())
	for _, action := range []pb.AlarmRequest_AlarmAction{
		pb.AlarmRequest_ACTIVATE, pb.AlarmRequest_DEACTIVATE} {
		request := &pb.AlarmRequest{Action: action, MemberID: 1, Alarm: pb.AlarmType_NOSPACE}
		t.Must("change the NOSPACE alarm", errorOf(maintenance.Alarm(t.Ctx, request)))
	}
	isLifted := errorOf(c.direct.Delete(t.Ctx, "doomed")) == nil
	t.Check(isLifted == strings.Contains(plan, "NOSPACE"),
		"NOSPACE lifts the block on writes: %v; the plan: %s", isLifted, plan)
	if isLifted {
		c.says(cut.Fails(), "etcd has accepted a write")
		cut = c.holdfast.CutOver(c.etcd.Endpoints, root)
	}
	want := stateOf(t, c.direct)
	cut.Switch(c.etcd, c.address, c.holdfast)
	want.compare(t, "Holdfast", stateOf(t, t.Client(c.holdfast.Endpoints, root)))
}

// enableClusterUsers enables authentication for Holdfast, and makes root the user of its commands.
func (c *scene) enableClusterUsers() {
	c.holdfast.Start("auth", "user", "add", "root").Succeeds()
	key := strings.TrimSpace(c.holdfast.Start("auth", "key", "add", "root").Succeeds())
	c.holdfast.Variables = append(c.holdfast.Variables, "HOLDFAST_TOKEN="+key)
	c.holdfast.Start("auth", "enable").Succeeds()
}
