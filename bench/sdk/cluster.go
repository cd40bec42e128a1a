package main

import (
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
)

// logTailBytes is how much of its log is shown when a node exits.
const logTailBytes = 1000

// A cluster is a set of nodes of Holdfast or etcd, which run until their session finishes.
type cluster struct {
	*session
	endpoints, peers, http []string
	pids                   []int
}

func (s *session) startHoldfast(nodes int, settings ...string) *cluster {
	c := &cluster{session: s, endpoints: s.addresses(nodes), peers: s.addresses(nodes), http: s.addresses(nodes)}
	settings = append(settings, `cluster.founders=["`+strings.Join(c.peers, `","`)+`"]`)
	for i := range nodes {
		listen := []string{"listen.client=" + c.endpoints[i], "listen.peer=" + c.peers[i], "listen.http=" + c.http[i]}
		c.startNode(s.holdfast+"d", setFlags(slices.Concat(listen, s.settings, settings))...)
	}
	c.cli("cluster", "wait")
	return c
}

// startEtcd returns before the members are ready; etcdClient waits for them.
func (s *session) startEtcd(nodes int) *cluster {
	c := &cluster{session: s, endpoints: s.addresses(nodes), peers: s.addresses(nodes)}
	var members []string
	for i, peer := range c.peers {
		members = append(members, fmt.Sprintf("%d=http://%s", i, peer))
	}
	for i := range nodes {
		client, peer := "http://"+c.endpoints[i], "http://"+c.peers[i]
		c.startNode(s.etcd, "--name", strconv.Itoa(i), "--log-level", "error",
			"--listen-client-urls", client, "--advertise-client-urls", client,
			"--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer,
			"--initial-cluster", strings.Join(members, ","))
	}
	return c
}

// startBoth starts a cluster of Holdfast, and then one of etcd.
func (s *session) startBoth(nodes int) []*cluster {
	return []*cluster{s.startHoldfast(nodes), s.startEtcd(nodes)}
}

// addresses takes the next ports. They must be free, or requests would go to another server.
func (s *session) addresses(count int) (addresses []string) {
	for range count {
		s.port++
		listener, err := net.Listen("tcp", net.JoinHostPort(s.address, strconv.Itoa(s.port)))
		s.require(err == nil, "%v; choose another -port or -address", err)
		addresses = append(addresses, listener.Addr().String())
		s.check(listener.Close())
	}
	return addresses
}

func setFlags(settings []string) (flags []string) {
	for _, setting := range settings {
		flags = append(flags, "--set", setting)
	}
	return flags
}

func (c *cluster) startNode(binary string, arguments ...string) {
	name := "node-" + c.endpoints[len(c.pids)]
	log, err := os.Create(filepath.Join(c.directory, name+".log"))
	c.check(err)
	defer log.Close()
	node := c.command(binary, append(arguments, "--data-dir", name)...)
	node.Stdout, node.Stderr = log, log
	c.check(node.Start())
	c.pids = append(c.pids, node.Process.Pid)
	exited := make(chan error)
	go func() {
		err := node.Wait()
		text, _ := os.ReadFile(log.Name())
		c.fail(fmt.Errorf("%s has exited: %v\n%s", name, err, text[max(0, len(text)-logTailBytes):]))
		exited <- err
	}()
	c.cleanup(func() error { return <-exited })
}

// createKeyspace creates a native keyspace that never splits, and returns its name.
func (c *cluster) createKeyspace(ranges int) string {
	name := fmt.Sprint("ranges", ranges)
	c.cli("keyspace", "create", name, "--ranges", strconv.Itoa(ranges))
	return name
}

// cli runs a command of `holdfast` on the cluster, and returns its output as JSON.
func (c *cluster) cli(arguments ...string) []byte {
	global := []string{"--endpoints", strings.Join(c.endpoints, ","), "--timeout", "60s", "-o", "json"}
	return c.output(c.holdfast, append(global, arguments...)...)
}

func (s *session) output(binary string, arguments ...string) []byte {
	var stderr strings.Builder
	command := s.command(binary, arguments...)
	command.Stderr = &stderr
	output, err := command.Output()
	s.require(err == nil, "%v: %v\n%s", command, err, &stderr)
	return output
}

// command prepares a process that is killed when the session finishes.
func (s *session) command(binary string, arguments ...string) *exec.Cmd {
	command := exec.CommandContext(s.ctx, binary, arguments...)
	command.Dir = s.directory
	// The user's profile and variables must not redirect the command to another cluster.
	command.Env = []string{"HOME=.", "PATH=" + os.Getenv("PATH"), "PYTHONPATH=" + os.Getenv("PYTHONPATH")}
	return command
}
