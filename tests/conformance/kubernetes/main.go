// Command kubernetes runs a real kube-apiserver on Holdfast, and moves a running one from etcd to
// Holdfast. It uses the Kubernetes API over plain HTTP requests, and listens only on loopback.
//
// The exit code is 1 if a case fails, or if none is selected.
package main

import (
	"flag"
	"fmt"
	"os"
	"strings"
	"time"

	"holdfast/conformance/rig"
)

const (
	// The servers listen on the ports above these.
	etcdPorts     = 2700
	holdfastPorts = 2740
	eventPorts    = 2770
	// apiPort is the port of kube-apiserver.
	apiPort = 2780
	// nodes is the size of both clusters.
	nodes = 3
	// A light load, which a slow machine sustains.
	writers, writesPerSecond = 4, 30
)

// binaries are the paths of the servers.
type binaries struct{ apiserver, etcd, holdfast string }

// testCase is a case, which runs in namespaces of its own if it needs a host.
type testCase struct {
	name      string
	body      func(*rig.T)
	needsHost bool
}

func main() {
	var b binaries
	flag.StringVar(&b.apiserver, "apiserver", "", "kube-apiserver")
	flag.StringVar(&b.etcd, "etcd", "", "etcd's server")
	flag.StringVar(&b.holdfast, "holdfast", "", "the holdfast command, with holdfastd beside it")
	directory := flag.String("directory", "", "directory for the data; it is deleted")
	only := flag.String("only", "", "run the cases whose name contains this")
	isolated := flag.String("isolated", "", "internal: the case that these namespaces are for")
	flag.Parse()
	selected, failed, skipped := 0, 0, 0
	for _, c := range []testCase{
		{"everyday", b.everyday, false}, {"migration", b.migration, false},
		{"large", b.large, false}, {"kubeadm", b.kubeadm, true},
	} {
		if c.name == *isolated {
			os.Exit(c.run(*directory))
		}
		if *isolated != "" || !strings.Contains(c.name, *only) {
			continue
		}
		selected++
		if !c.needsHost {
			failed += c.run(*directory)
		} else if err := checkHostTools(); err != nil {
			fmt.Printf("  SKIPPED %s: %v\n", c.name, err)
			skipped++
		} else if err := isolate(c.name); err != nil {
			fmt.Printf("    %s: %v\n", c.name, err)
			failed++
		}
	}
	fmt.Printf("kubernetes: %d cases, %d failed, %d skipped\n", selected, failed, skipped)
	if selected == 0 || failed > 0 {
		os.Exit(1)
	}
}

// run runs the case and prints its outcome. It returns 1 if the case has failed, and otherwise 0.
func (c testCase) run(directory string) (failed int) {
	begun := time.Now()
	outcome := rig.Run(directory, c.body)
	verdict := "ok"
	if len(outcome.Failures) > 0 {
		verdict, failed = "FAIL", 1
	}
	fmt.Printf("  %-4s %-10s %5d checks (%.1f s)\n",
		verdict, c.name, outcome.Checks, time.Since(begun).Seconds())
	for _, line := range append(outcome.Failures, outcome.Notes...) {
		fmt.Printf("    %s\n", line)
	}
	return failed
}
