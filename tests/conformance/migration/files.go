package migration

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"

	clientv3 "go.etcd.io/etcd/client/v3"

	"holdfast/conformance/access"
	"holdfast/conformance/rig"
)

const (
	// fileSteps is the length of the history in a snapshot.
	fileSteps = 400
	// revisionStride is the distance between the old revisions that are compared.
	revisionStride = 9
	// oversizedKeyBytes is the size of a key that etcd accepts and Holdfast does not.
	oversizedKeyBytes = 20_000
)

// roundTrip imports a snapshot with its history, writes to it, and takes it back to etcd in both
// ways.
func (s setup) roundTrip(t *rig.T) {
	etcd := t.Etcd(s.Server, 1, etcdPorts)
	source := t.Client(etcd.Endpoints, rig.Login{})
	compacted := writeHistory(t, source, fileSteps)
	enableUsers(t, source)
	source = t.Client(etcd.Endpoints, root)
	checkLogins(t, "etcd", etcd.Endpoints)
	want := stateOf(t, source)

	holdfast := t.Holdfast(s.holdfast, 1, holdfastPorts)
	holdfast.Start("etcd", "import", s.save(t, etcd.Endpoints, root, "etcd.db"),
		"--exact", "--yes").Succeeds()
	target := t.Client(holdfast.Endpoints, root)
	want.compare(t, "Holdfast", stateOf(t, target))
	for old := compacted; old < want.revision; old += revisionStride {
		t.Equal(fmt.Sprint("keys at revision ", old), keysAt(t, source, old), keysAt(t, target, old))
	}
	t.Equal("events", replay(t, source, compacted+1, want.revision),
		replay(t, target, compacted+1, want.revision))
	checkCompacted(t, target, compacted-1)
	checkLogins(t, "Holdfast", holdfast.Endpoints)
	checkNextWrite(t, "Holdfast", target, want.revision)

	// Revoking shows that the keys are attached, and makes the last revision a deletion again.
	leased, err := target.Get(t.Ctx, "leased")
	t.Must("read a key", err)
	if len(leased.Kvs) == 0 {
		t.Fatalf("the key with a lease is missing")
	}
	t.Must("revoke a lease", errorOf(target.Revoke(t.Ctx, clientv3.LeaseID(leased.Kvs[0].Lease))))
	t.Check(revision(t, target) == want.revision+2, "revoking an imported lease deleted no key")
	s.wayBack(t, holdfast, target)
}

// wayBack restores etcd from both kinds of files that Holdfast writes.
func (s setup) wayBack(t *rig.T, holdfast *rig.Holdfast, client *clientv3.Client) {
	late := rig.Login{Name: "late", Password: "hashed by Holdfast"}
	t.Must("add a user", errorOf(client.UserAdd(t.Ctx, late.Name, late.Password)))
	want := stateOf(t, client)
	saved := s.save(t, holdfast.Endpoints, root, "saved.db")
	login, err := client.Authenticate(t.Ctx, root.Name, root.Password)
	t.Must("log in", err)
	holdfast.Variables = []string{"HOLDFAST_TOKEN=" + login.Token}
	exported := t.Path("exported.db")
	holdfast.Start("etcd", "export", exported, "--suspend", "--yes").Succeeds()
	ctx, cancel := rig.Attempt(t.Ctx)
	defer cancel()
	_, err = client.Put(ctx, "left", "behind")
	t.Check(err != nil, "the keyspace accepted a write after export --suspend")
	holdfast.Start("etcd", "resume", "--yes").Succeeds()
	want.compare(t, "Holdfast after resume", stateOf(t, client))

	for ports, file := range map[int]string{snapshotPorts: saved, exportPorts: exported} {
		store := "etcd from " + strings.TrimPrefix(file, t.Directory+"/")
		etcd := s.restore(t, file, ports)
		restored := t.Client(etcd.Endpoints, root)
		want.compare(t, store, stateOf(t, restored))
		checkLogins(t, store, etcd.Endpoints)
		_, err := t.Dial(etcd.Endpoints, late)
		t.Check(err == nil, "%s: login with a password that was set in Holdfast: %v", store, err)
		checkNextWrite(t, store, restored, want.revision)
	}
}

// refusalsAndPlainImport offers bad files to an empty keyspace, and then a good one.
func (s setup) refusalsAndPlainImport(t *rig.T) {
	etcd := t.Etcd(s.Server, 1, etcdPorts)
	source := t.Client(etcd.Endpoints, rig.Login{})
	writeHistory(t, source, fileSteps/4)
	want := stateOf(t, source)
	good := s.save(t, etcd.Endpoints, rig.Login{}, "good.db")
	t.Must("put", errorOf(source.Put(t.Ctx, strings.Repeat("k", oversizedKeyBytes), "")))
	oversized := s.save(t, etcd.Endpoints, rig.Login{}, "oversized.db")

	holdfast := t.Holdfast(s.holdfast, 1, holdfastPorts)
	target := t.Client(holdfast.Endpoints, rig.Login{})
	empty := stateOf(t, target)
	for _, bad := range append(damage(t, good), badFile{oversized, `is 20000, above the limit of 4096`, nil}) {
		output := holdfast.Start(append([]string{"etcd", "import", bad.path, "--yes"},
			bad.flags...)...).Fails()
		t.Check(regexp.MustCompile(bad.reason).MatchString(strings.ReplaceAll(output, bad.path, "")),
			"the refusal of %s does not match %q: %s", bad.path, bad.reason, output)
		checkUntouched(t, "after the refusal of "+bad.path, target, empty)
	}
	holdfast.Start("etcd", "import", good, "--dry-run").Succeeds()
	checkUntouched(t, "after a dry run", target, empty)

	holdfast.Start("etcd", "import", good, "--yes").Succeeds()
	got := stateOf(t, target)
	// etcd has continued after the snapshot, and its clients have seen those revisions.
	seen := revision(t, source)
	t.Check(got.revision > seen, "revision %d is not above etcd's %d", got.revision, seen)
	want.revision = got.revision
	want.compare(t, "Holdfast", got)
	checkCompacted(t, target, seen)
	checkNextWrite(t, "Holdfast", target, got.revision)

	used := stateOf(t, target)
	holdfast.Start("etcd", "import", good, "--yes").Fails()
	checkUntouched(t, "after an import into a keyspace with data", target, used)
}

// badFile is a file that import must refuse.
type badFile struct {
	path string
	// reason is a regular expression for the error.
	reason string
	flags  []string
}

// damage writes damaged copies of a snapshot.
func damage(t *rig.T, path string) []badFile {
	content, err := os.ReadFile(path)
	t.Must("read the snapshot", err)
	write := func(name string, content []byte) string {
		t.Must("write "+name, os.WriteFile(t.Path(name), content, 0o600))
		return t.Path(name)
	}
	flipped := slices.Clone(content)
	flipped[len(flipped)/2] ^= 0x10
	const damaged = `does not match its SHA-256|truncated`
	short := write("short.db", content[:16<<10])
	return []badFile{
		{write("flipped.db", flipped), damaged, nil},
		{write("cut.db", content[:len(content)-1_000]), damaged, nil},
		{short, damaged, nil},
		{short, `truncated`, []string{"--skip-hash-check"}},
	}
}

// checkUntouched checks that a keyspace has not changed, and that it accepts writes.
func checkUntouched(t *rig.T, when string, client *clientv3.Client, want state) {
	ctx, cancel := context.WithTimeout(t.Ctx, rig.Patience)
	defer cancel()
	// A lease is a write that leaves no revision behind.
	lease, err := client.Grant(ctx, leaseSeconds)
	t.Must("write "+when, err)
	t.Must("write "+when, errorOf(client.Revoke(ctx, lease.ID)))
	want.compare(t, when, stateOf(t, client))
}

// save runs `etcdctl snapshot save`, and returns the path of the file.
func (s setup) save(t *rig.T, endpoints []string, login rig.Login, name string) string {
	arguments := append([]string{"snapshot", "save", t.Path(name),
		"--endpoints", access.URL(endpoints[0])}, access.Flags("", "cacert")...)
	if login.Name != "" {
		arguments = append(arguments, "--user", login.Name+":"+login.Password)
	}
	t.Start(nil, s.Etcdctl, arguments...).Succeeds()
	return t.Path(name)
}

// restore checks a snapshot with etcd's tools, and starts a member from it.
func (s setup) restore(t *rig.T, file string, ports int) *rig.Etcd {
	var status struct{ TotalKey int }
	output := t.Start(nil, s.Restorer, "snapshot", "status", file, "-w", "json").Succeeds()
	t.Must("parse "+output, json.Unmarshal([]byte(output), &status))
	t.Check(status.TotalKey > 0, "the status of %s is %s", file, output)
	// The name and the peer address are those that the member is started with.
	data, peer := file+".etcd", fmt.Sprintf("http://127.0.0.1:%d", ports+11)
	t.Start(nil, s.Restorer, "snapshot", "restore", file, "--data-dir", data, "--name", "e1",
		"--initial-cluster", "e1="+peer, "--initial-advertise-peer-urls", peer).Succeeds()
	return t.Etcd(s.Server, 1, ports, "--data-dir", data)
}
