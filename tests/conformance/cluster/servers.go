package cluster

import (
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"holdfast/conformance/access"
)

const (
	// readyWithin is how long a server may take to become healthy.
	readyWithin = 60 * time.Second
	// stopWithin is how long a server may take to exit before it is killed.
	stopWithin = 15 * time.Second
	// logTailBytes is how much of its log is shown when a server exits unexpectedly.
	logTailBytes = 1000
)

// Launch describes a cluster whose servers are child processes of this one.
type Launch struct {
	// Folder holds a data directory and a log for each server. It is emptied first.
	Binary, Folder string
	// Host is a loopback address. With up to ten nodes, node i serves clients on PortBase+i, peers
	// on PortBase+10+i and HTTP on PortBase+20+i, beginning with 1.
	Host            string
	Nodes, PortBase int
	Flags           []string
	// Env replaces the environment, unless it is nil.
	Env []string
	// OnExit, if set, is called when a server exits without having been signaled.
	OnExit func(error)
	// PeerDelay, if set, is added to each direction between two servers, by a relay.
	PeerDelay time.Duration
}

// Ports returns the number of ports above PortBase that the cluster may use.
func (l Launch) Ports() int {
	if l.PeerDelay > 0 {
		return 4 * max(10, l.Nodes)
	}
	return 3 * max(10, l.Nodes)
}

// advertised returns the addresses at which the servers reach each other.
func (l Launch) advertised() []string {
	if l.PeerDelay > 0 {
		return l.addresses(3)
	}
	return l.addresses(1)
}

// addresses returns one address for each node: for clients in block 0, peers in 1, HTTP in 2, and
// relays in 3.
func (l Launch) addresses(block int) (all []string) {
	for i := range l.Nodes {
		all = append(all, net.JoinHostPort(l.Host, strconv.Itoa(l.PortBase+block*max(10, l.Nodes)+1+i)))
	}
	return all
}

// Etcd starts members of etcd, and waits until they are healthy.
func (l Launch) Etcd() (*Cluster, error) {
	clients, peers := l.addresses(0), l.addresses(1)
	var members []string
	for i, peer := range l.advertised() {
		members = append(members, fmt.Sprintf("e%d=http://%s", i+1, peer))
	}
	c := &Cluster{Name: "etcd", Endpoints: clients, Pages: clients}
	return l.start(c, "e", func(i int) []string {
		// Members speak among themselves without encryption, which no client notices.
		client, peer := access.URL(clients[i]), "http://"+peers[i]
		return append(access.EtcdFlags(), "--name", fmt.Sprint("e", i+1), "--log-level", "warn",
			"--listen-client-urls", client, "--advertise-client-urls", client,
			"--listen-peer-urls", peer, "--initial-advertise-peer-urls", "http://"+l.advertised()[i],
			"--initial-cluster", strings.Join(members, ","), "--initial-cluster-state", "new")
	})
}

// Holdfastd starts nodes of Holdfast without TLS, and waits until they are healthy. Unlike the
// function Holdfast, it allows more than ten nodes, and they can be signaled and restarted.
func (l Launch) Holdfastd() (*Cluster, error) {
	peers := l.addresses(1)
	c := &Cluster{Name: "Holdfast", Endpoints: l.addresses(0), Pages: l.addresses(2)}
	return l.start(c, "n", func(i int) []string {
		return []string{"--set", "listen.client=" + c.Endpoints[i], "--set", "listen.peer=" + peers[i],
			"--set", "listen.http=" + c.Pages[i], "--set", "advertise.peer=" + l.advertised()[i],
			"--set", `cluster.founders=["` + strings.Join(l.advertised(), `","`) + `"]`}
	})
}

func (l Launch) start(c *Cluster, prefix string, flagsOf func(i int) []string) (*Cluster, error) {
	// The ports must be free, or requests would go to another server.
	for _, address := range slices.Concat(c.Endpoints, l.addresses(1), c.Pages) {
		listener, err := net.Listen("tcp", address)
		if err != nil {
			return nil, err
		}
		_ = listener.Close()
	}
	if err := errors.Join(os.RemoveAll(l.Folder), os.MkdirAll(l.Folder, 0o755)); err != nil {
		return nil, err
	}
	for i := range l.Nodes {
		data := filepath.Join(l.Folder, fmt.Sprint(prefix, i+1))
		flags := slices.Concat(flagsOf(i), []string{"--data-dir", data}, l.Flags)
		c.servers = append(c.servers, &server{launch: l, flags: flags, log: data + ".log"})
	}
	var relays []net.Listener
	c.stop = func() error {
		for i := range c.servers {
			c.Terminate(syscall.SIGTERM, i)
		}
		for _, relay := range relays {
			_ = relay.Close()
		}
		return os.RemoveAll(l.Folder)
	}
	for i := 0; i < l.Nodes && l.PeerDelay > 0; i++ {
		relay, err := net.Listen("tcp", l.advertised()[i])
		if err != nil {
			return nil, errors.Join(err, c.stop())
		}
		relays = append(relays, relay)
		go delayConnections(relay, l.addresses(1)[i], l.PeerDelay)
	}
	if err := c.Restart(); err != nil {
		return nil, errors.Join(err, c.stop())
	}
	return c, nil
}

// PIDs returns the process IDs of a launched cluster, in the order of its endpoints.
func (c *Cluster) PIDs() (all []int) {
	for _, s := range c.servers {
		all = append(all, s.process.Pid)
	}
	return all
}

// Signal asks the server with the index i to exit, and does not wait for that.
func (c *Cluster) Signal(signal syscall.Signal, i int) {
	if s := c.servers[i]; s.isRunning() {
		s.isSignaled.Store(true)
		_ = s.process.Signal(signal)
	}
}

// Terminate signals the servers with these indexes at once, and waits until they have exited.
func (c *Cluster) Terminate(signal syscall.Signal, indexes ...int) {
	for _, i := range indexes {
		c.Signal(signal, i)
	}
	for _, i := range indexes {
		if s := c.servers[i]; s.isRunning() {
			kill := time.AfterFunc(stopWithin, func() { _ = s.process.Kill() })
			<-s.exited
			kill.Stop()
		}
	}
}

// Restart starts the servers that are not running, with additional flags, and waits until all
// servers are healthy.
func (c *Cluster) Restart(flags ...string) error {
	if err := c.StartStopped(flags...); err != nil {
		return err
	}
	for i, s := range c.servers {
		if err := s.awaitHealth(access.URL(c.Pages[i]) + "/health"); err != nil {
			return fmt.Errorf("%s on %s: %w", c.Name, c.Endpoints[i], err)
		}
	}
	return nil
}

// StartStopped is like Restart, but does not wait.
func (c *Cluster) StartStopped(flags ...string) error {
	for _, s := range c.servers {
		if !s.isRunning() {
			if err := s.start(flags); err != nil {
				return err
			}
		}
	}
	return nil
}

// server is a child process that can be started again.
type server struct {
	launch     Launch
	flags      []string
	log        string
	process    *os.Process
	exited     chan struct{}
	isSignaled atomic.Bool
}

func (s *server) start(flags []string) error {
	log, err := os.OpenFile(s.log, os.O_CREATE|os.O_WRONLY|os.O_APPEND, 0o644)
	if err != nil {
		return err
	}
	defer log.Close()
	command := exec.Command(s.launch.Binary, slices.Concat(s.flags, flags)...)
	command.Stdout, command.Stderr, command.Env = log, log, s.launch.Env
	if err := command.Start(); err != nil {
		return err
	}
	s.process, s.exited = command.Process, make(chan struct{})
	s.isSignaled.Store(false)
	go func() {
		defer close(s.exited)
		if err := command.Wait(); s.launch.OnExit != nil && !s.isSignaled.Load() {
			s.launch.OnExit(fmt.Errorf("%s has exited (%v):\n%s", s.launch.Binary, err, s.logTail()))
		}
	}()
	return nil
}

func (s *server) isRunning() bool {
	select {
	case <-s.exited:
		return false
	default:
		return s.process != nil
	}
}

func (s *server) logTail() []byte {
	text, _ := os.ReadFile(s.log)
	return text[max(0, len(text)-logTailBytes):]
}

func (s *server) awaitHealth(url string) (last error) {
	client := http.Client{Timeout: time.Second}
	for begun := time.Now(); time.Since(begun) < readyWithin; time.Sleep(50 * time.Millisecond) {
		if !s.isRunning() {
			return fmt.Errorf("the server has exited:\n%s", s.logTail())
		}
		var response *http.Response
		if response, last = client.Get(url); last == nil {
			_ = response.Body.Close()
			if response.StatusCode == http.StatusOK {
				return nil
			}
			last = errors.New(response.Status)
		}
	}
	return last
}
