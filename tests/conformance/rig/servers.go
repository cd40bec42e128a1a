package rig

import (
	"context"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"holdfast/conformance/access"
	"holdfast/conformance/cluster"
)

// attemptTime bounds one request that may be sent to a server that is gone.
const attemptTime = 3 * time.Second

// Login is a user name with its password. The zero value does not log in.
type Login struct{ Name, Password string }

// Etcd is a cluster of etcd.
type Etcd struct {
	// Endpoints are the client addresses of the members, HOST:PORT.
	Endpoints []string
	t         *T
	cluster   *cluster.Cluster
}

// Etcd starts members on the ports above portBase. Their passwords are cheap to check.
func (t *T) Etcd(binary string, members, portBase int, flags ...string) *Etcd {
	c, err := cluster.Etcd(binary, t.Path("etcd-"+strconv.Itoa(portBase)), members, portBase,
		append([]string{"--bcrypt-cost", "4"}, flags...)...)
	t.Must("start etcd", err)
	e := &Etcd{Endpoints: c.Endpoints, t: t, cluster: c}
	t.Cleanup(func() error {
		// A graceful stop would wait for open streams, and for members that are gone.
		e.KillAll()
		return c.Stop()
	})
	return e
}

// Kill kills the member with the index i.
func (e *Etcd) Kill(i int) { e.cluster.Signal(syscall.SIGKILL, i) }

// Terminate asks all members to stop gracefully, and does not wait for that.
func (e *Etcd) Terminate() {
	for i := range e.Endpoints {
		e.cluster.Signal(syscall.SIGTERM, i)
	}
}

// KillAll kills all members.
func (e *Etcd) KillAll() {
	for i := range e.Endpoints {
		e.Kill(i)
	}
}

// Holdfast is a local cluster, and the command that manages it.
type Holdfast struct {
	// Endpoints are the client addresses of the nodes, HOST:PORT.
	Endpoints []string
	// Variables are added to the environment of commands.
	Variables []string
	t         *T
	binary    string
	directory string
	portBase  int
}

// Holdfast starts nodes on the ports above portBase.
func (t *T) Holdfast(binary string, nodes, portBase int) *Holdfast {
	directory := t.Path("holdfast-" + strconv.Itoa(portBase))
	c, err := cluster.Holdfast(binary, directory, nodes, portBase)
	t.Must("start Holdfast", err)
	t.Cleanup(c.Stop)
	return &Holdfast{
		Endpoints: c.Endpoints, t: t, binary: binary, directory: directory, portBase: portBase}
}

// Start starts the holdfast command as a client of the cluster.
func (h *Holdfast) Start(arguments ...string) *Process {
	return h.t.Start(h.Variables, h.binary, slices.Concat(arguments, access.Flags("", "ca"),
		[]string{"--endpoints", strings.Join(h.Endpoints, ",")})...)
}

// Migrate starts `holdfast etcd VERB` for the etcd at the given endpoints.
func (h *Holdfast) Migrate(verb string, etcd []string, login Login, flags ...string) *Process {
	if login.Name != "" {
		flags = append(flags, "--etcd-user", login.Name)
		h.Variables = append(h.Variables, "HOLDFAST_ETCD_PASSWORD="+login.Password)
	}
	return h.Start(slices.Concat([]string{"etcd", verb, URLs(etcd, ","), "--yes"},
		access.Flags("etcd-", "ca"), flags)...)
}

// Local runs `holdfast local` for the cluster, and returns its output.
func (h *Holdfast) Local(arguments ...string) string {
	return h.t.Start(nil, h.binary, slices.Concat([]string{"local"}, arguments,
		[]string{"--dir", h.directory, "--port-base", strconv.Itoa(h.portBase)})...).Succeeds()
}

// Signaler returns a function that signals the nodes that run now. Unlike `holdfast local`, it is
// fast enough to hit a step of a cut-over.
func (h *Holdfast) Signaler() func(syscall.Signal) {
	var pids []int
	for line := range strings.Lines(h.Local("pids")) {
		_, text, _ := strings.Cut(strings.TrimSpace(line), " ")
		pid, err := strconv.Atoi(text)
		h.t.Must("read a process ID", err)
		pids = append(pids, pid)
	}
	return func(signal syscall.Signal) {
		for _, pid := range pids {
			h.t.Must("signal a node", syscall.Kill(pid, signal))
		}
	}
}

// URLs joins the URLs of endpoints.
func URLs(endpoints []string, separator string) string {
	var urls []string
	for _, endpoint := range endpoints {
		urls = append(urls, access.URL(endpoint))
	}
	return strings.Join(urls, separator)
}

// Dial connects etcd's Go client. It fails if the login is rejected.
func (t *T) Dial(endpoints []string, login Login) (*clientv3.Client, error) {
	client, err := clientv3.New(clientv3.Config{
		Context: t.Ctx, Endpoints: endpoints, Username: login.Name, Password: login.Password,
		DialTimeout: Patience, Logger: zap.NewNop(), TLS: access.Config()})
	if err == nil {
		t.Cleanup(func() error {
			_ = client.Close()
			return nil
		})
	}
	return client, err
}

// Client is Dial for a login that must work.
func (t *T) Client(endpoints []string, login Login) *clientv3.Client {
	client, err := t.Dial(endpoints, login)
	t.Must("connect to "+endpoints[0], err)
	return client
}

// Attempt returns the context for one request that may get no response.
func Attempt(parent context.Context) (context.Context, context.CancelFunc) {
	return context.WithTimeout(parent, attemptTime)
}
