// Package cluster starts and stops the servers that are compared or measured.
package cluster

import (
	"bytes"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"

	"holdfast/conformance/access"
)

// Cluster is a set of running server processes.
type Cluster struct {
	// Name says whose servers these are.
	Name string
	// Endpoints are the client addresses, HOST:PORT.
	Endpoints []string
	// Pages are the addresses that serve HTTP, one for each endpoint.
	Pages []string
	// servers is empty if `holdfast local` manages the processes.
	servers []*server
	stop    func() error
}

// Stop ends the processes and removes what they stored.
func (c *Cluster) Stop() error { return c.stop() }

// Etcd starts members on 127.0.0.1: member i serves clients on clientBase+i and peers on
// clientBase+10+i, beginning with 1. They get the flags, too.
func Etcd(
	binary, folder string, members, clientBase int, flags ...string,
) (*Cluster, error) {
	return Launch{Binary: binary, Folder: folder, Host: "127.0.0.1", Nodes: members,
		PortBase: clientBase, Flags: flags}.Etcd()
}

// local calls the verb of the command that starts and stops nodes below a folder.
type local struct {
	binary, folder string
	portBase       int
}

func (l local) call(verb string, more ...string) ([]byte, error) {
	arguments := append([]string{"local", verb, "--dir", l.folder,
		"--port-base", strconv.Itoa(l.portBase)}, more...)
	command := exec.Command(l.binary, arguments...)
	var complaint bytes.Buffer
	command.Stderr = &complaint
	said, err := command.Output()
	if err != nil {
		err = fmt.Errorf("holdfast local %s: %w: %s", verb, err, complaint.Bytes())
	}
	return said, err
}

// Wipe ends the nodes that an interrupted run has left in a folder, and removes it.
func Wipe(binary, folder string, portBase int) error {
	// The first node is the first to come and the last to go.
	if _, err := os.Stat(filepath.Join(folder, "n1")); err != nil {
		return os.RemoveAll(folder)
	}
	_, err := local{binary, folder, portBase}.call("wipe")
	return err
}

// Holdfast starts nodes as `make cluster` does, in another folder and on other ports: node i serves
// clients on portBase+i and HTTP on portBase+20+i.
func Holdfast(binary, folder string, nodes, portBase int) (*Cluster, error) {
	if err := Wipe(binary, folder, portBase); err != nil {
		return nil, err
	}
	local := local{binary, folder, portBase}.call
	c := &Cluster{Name: "Holdfast"}
	c.stop = func() error {
		_, err := local("wipe")
		return err
	}
	start := []string{"--nodes", strconv.Itoa(nodes)}
	if access.IsEncrypted() {
		if err := access.GiveTo(filepath.Join(folder, "certs"), nodes); err != nil {
			return nil, err
		}
		start = append(start, "--tls")
	}
	if _, err := local("start", start...); err != nil {
		_ = c.stop()
		return nil, err
	}
	for node := 1; node <= nodes; node++ {
		c.Endpoints = append(c.Endpoints, fmt.Sprintf("127.0.0.1:%d", portBase+node))
		c.Pages = append(c.Pages, fmt.Sprintf("127.0.0.1:%d", portBase+20+node))
	}
	return c, nil
}
