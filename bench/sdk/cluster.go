package main

import (
	"fmt"
	"os"
	"os/exec"
	"strings"
)

// singleRange is a native keyspace with one range, like the keyspace that etcd's client uses.
const singleRange = "single"

// A cluster is three nodes that `holdfast local` runs in a temporary directory.
type cluster struct {
	binary, directory string
	endpoints, pids   []string
}

func newCluster(o options) (*cluster, error) {
	directory, err := os.MkdirTemp(o.directory, "sdk-")
	return &cluster{binary: o.holdfast, directory: directory}, err
}

func (c *cluster) start(port int) error {
	// The keyspace `default` is measured with eight ranges.
	if _, err := c.run("local", "start", "--splits", "never", "--port-base", fmt.Sprint(port)); err != nil {
		return err
	}
	if _, err := c.run("keyspace", "create", singleRange, "--ranges", "1"); err != nil {
		return err
	}
	pids, err := c.run("local", "pids")
	for line := range strings.Lines(pids) {
		c.pids = append(c.pids, strings.Fields(line)[1])
		c.endpoints = append(c.endpoints, fmt.Sprint("127.0.0.1:", port+len(c.pids)))
	}
	return err
}

func (c *cluster) remove() error {
	if _, err := c.run("local", "stop"); err != nil {
		return err
	}
	return os.RemoveAll(c.directory)
}

func (c *cluster) run(arguments ...string) (string, error) {
	var stderr strings.Builder
	command := exec.Command(c.binary, arguments...)
	command.Dir, command.Stderr = c.directory, &stderr
	// The user's profile and variables must not redirect the command to another cluster.
	command.Env = []string{"HOME=" + c.directory, "PATH=" + os.Getenv("PATH"), "HOLDFAST_TIMEOUT=30s"}
	output, err := command.Output()
	if err != nil {
		return "", fmt.Errorf("holdfast %v: %w\n%s", arguments, err, &stderr)
	}
	return string(output), nil
}
