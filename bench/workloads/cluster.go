package main

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"

	launcher "holdfast/conformance/cluster"
)

// Flags of etcd. Some workloads come close to its default quota, and it logs slow requests as warnings.
const largeQuota, quietLog = "--quota-backend-bytes=34359738368", "--log-level=error"

// A cluster is a set of nodes of Holdfast or etcd, which run until their session finishes.
type cluster struct {
	*session
	servers         *launcher.Cluster
	endpoints, http []string
	pids            []int
	// data has a directory for each node.
	data string
}

func (s *session) startHoldfast(nodes int, settings ...string) *cluster {
	launch := s.launch(s.holdfast+"d", nodes, setFlags(slices.Concat(s.settings, settings))...)
	c := s.start(launch, launch.Holdfastd)
	c.cli("cluster", "wait")
	return c
}

func (s *session) startEtcd(nodes int, flags ...string) *cluster {
	launch := s.launch(s.etcd, nodes, flags...)
	return s.start(launch, launch.Etcd)
}

// startBoth starts a cluster of Holdfast, and then one of etcd.
func (s *session) startBoth(nodes int) []*cluster {
	return []*cluster{s.startHoldfast(nodes), s.startEtcd(nodes, quietLog)}
}

// launch describes a cluster on the next ports. The session fails if one of its nodes exits.
func (s *session) launch(binary string, nodes int, flags ...string) launcher.Launch {
	launch := launcher.Launch{
		Binary: binary, Folder: filepath.Join(s.directory, fmt.Sprint("cluster-", s.port)),
		Host: s.address, Nodes: nodes, PortBase: s.port, Flags: flags, Env: s.environment(), OnExit: s.fail,
		PeerDelay: s.peerDelay,
	}
	s.port += launch.Ports()
	return launch
}

func (s *session) start(launch launcher.Launch, start func() (*launcher.Cluster, error)) *cluster {
	servers, err := start()
	s.check(err)
	s.cleanup(func() error {
		// A graceful stop would wait for open streams.
		for i := range launch.Nodes {
			servers.Signal(syscall.SIGKILL, i)
		}
		return servers.Stop()
	})
	return &cluster{s, servers, servers.Endpoints, servers.Pages, servers.PIDs(), launch.Folder}
}

// restart starts the nodes that were terminated, with additional flags.
func (c *cluster) restart(flags ...string) error {
	err := c.servers.Restart(flags...)
	c.pids = c.servers.PIDs()
	return err
}

func setFlags(settings []string) (flags []string) {
	for _, setting := range settings {
		flags = append(flags, "--set", setting)
	}
	return flags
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
	output, err := outputOf(s.command(binary, arguments...))
	s.check(err)
	return output
}

func outputOf(command *exec.Cmd) ([]byte, error) {
	var stderr strings.Builder
	command.Stderr = &stderr
	output, err := command.Output()
	if err != nil {
		err = fmt.Errorf("%v: %w: %s", command, err, strings.TrimSpace(stderr.String()))
	}
	return output, err
}

// command prepares a process that is killed when the session finishes.
func (s *session) command(binary string, arguments ...string) *exec.Cmd {
	return s.commandWithin(s.ctx, binary, arguments...)
}

func (s *session) commandWithin(ctx context.Context, binary string, arguments ...string) *exec.Cmd {
	command := exec.CommandContext(ctx, binary, arguments...)
	command.Dir, command.Env = s.directory, s.environment()
	return command
}

// environment leaves out the user's profile and variables, which could select another cluster.
func (s *session) environment() []string {
	return []string{"HOME=" + s.directory, "PATH=" + os.Getenv("PATH"), "PYTHONPATH=" + os.Getenv("PYTHONPATH")}
}
