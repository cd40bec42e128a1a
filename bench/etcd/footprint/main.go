// Command footprint measures the memory and disk space of three nodes of Holdfast and of etcd under
// the requests of a Kubernetes API server.
//
// One cluster runs at a time. Each phase of phases.go ends with a measurement, and the last line
// compares the highest resident memory of both. The exit code is 1 if an empty node takes too much
// disk space, and 2 if the run could not be made.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/signal"
	"path/filepath"
	"syscall"
	"time"

	"holdfast/conformance/cluster"
)

const (
	// nodes of each cluster.
	nodes = 3
	// runWithin is how long all phases may take on one cluster.
	runWithin = time.Hour
	// scaleMax keeps the history within the quota that etcd is given.
	scaleMax = 2_000
	// emptyBytesMax is the disk space that an empty node of Holdfast may take.
	emptyBytesMax = 150 << 20
	// memoryTarget is the ratio to etcd's highest resident memory that Holdfast should stay below.
	memoryTarget = 1.2
)

type options struct {
	etcd, holdfast, directory string
	portBase, scale           int
	rest                      time.Duration
}

func main() {
	var o options
	flag.StringVar(&o.etcd, "etcd", "", "etcd's server")
	flag.StringVar(&o.holdfast, "holdfast", "", "the holdfast command, with holdfastd beside it")
	flag.StringVar(&o.directory, "directory", "", "where the servers keep their data")
	flag.IntVar(&o.portBase, "port-base", 25_100, "the servers use the next 130 ports")
	flag.IntVar(&o.scale, "scale", 100, "amount of data, percent of 10,000 ConfigMaps and 5,000 Pods")
	flag.DurationVar(&o.rest, "rest", 20*time.Second, "idle time after the compaction")
	flag.Parse()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	isSmall, err := run(ctx, o)
	stop()
	if err != nil {
		fmt.Printf("bench-footprint: could not be run: %v\n", err)
		os.Exit(2)
	}
	if !isSmall {
		os.Exit(1)
	}
}

// run measures both clusters and prints the results. It reports whether an empty node is small enough.
func run(ctx context.Context, o options) (bool, error) {
	if o.etcd == "" || o.holdfast == "" || o.directory == "" {
		return false, errors.New("-etcd, -holdfast and -directory are required")
	}
	if o.scale < 1 || o.scale > scaleMax {
		return false, fmt.Errorf("the scale must be between 1 and %d, got %d", scaleMax, o.scale)
	}
	ours, err := measure(ctx, o, "holdfast", func(directory string) (*cluster.Cluster, error) {
		return cluster.Holdfast(o.holdfast, directory, nodes, o.portBase)
	})
	if err != nil {
		return false, err
	}
	theirs, err := measure(ctx, o, "etcd", func(directory string) (*cluster.Cluster, error) {
		quota := fmt.Sprintf("--quota-backend-bytes=%d", int64(32)<<30)
		return cluster.Etcd(o.etcd, directory, nodes, o.portBase+100, quota)
	})
	if err != nil {
		return false, err
	}
	printTables(ours, theirs)
	return printVerdict(ours, theirs), nil
}

// measure starts a cluster, runs all phases on it, and returns its usage after each of them.
func measure(
	ctx context.Context, o options, name string, start func(string) (*cluster.Cluster, error),
) (all []usage, err error) {
	directory := filepath.Join(o.directory, name)
	servers, err := start(directory)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, servers.Stop()) }()
	ctx, cancel := context.WithTimeout(ctx, runWithin)
	defer cancel()
	api, err := connect(ctx, servers.Endpoints, o)
	if err != nil {
		return nil, err
	}
	defer api.client.Close()
	for _, phase := range phases {
		fmt.Fprintf(os.Stderr, "%s: %s\n", servers.Name, phase.name)
		if err := errors.Join(phase.run(api, ctx), api.awaitEvents(ctx)); err != nil {
			return nil, fmt.Errorf("%s, %s: %w", servers.Name, phase.name, err)
		}
		used, err := usageOf(servers, directory)
		if err != nil {
			return nil, err
		}
		all = append(all, used)
	}
	return all, nil
}

func printTables(ours, theirs []usage) {
	fmt.Printf("\nSums of %d nodes in MiB, Holdfast / etcd.\n\n", nodes)
	fmt.Println("| phase | resident | anonymous | disk |\n|---|--:|--:|--:|")
	for i, phase := range phases {
		h, e := ours[i], theirs[i]
		fmt.Printf("| %s | %d / %d | %d / %d | %d / %d |\n", phase.name, h.resident>>20,
			e.resident>>20, h.anonymous>>20, e.anonymous>>20, h.disk>>20, e.disk>>20)
	}
	fmt.Print("\nThe metrics of Holdfast, sums in MiB.\n\n| phase |")
	rule := "|---|"
	for _, part := range parts {
		fmt.Printf(" %s |", part.name)
		rule += "--:|"
	}
	fmt.Printf("\n%s\n", rule)
	for i, phase := range phases {
		fmt.Printf("| %s |", phase.name)
		for _, part := range parts {
			fmt.Printf(" %d |", ours[i].metrics[part.metric]>>20)
		}
		fmt.Println()
	}
}

// printVerdict prints the last line, and reports whether an empty node is small enough.
func printVerdict(ours, theirs []usage) bool {
	highest := func(all []usage) (most int64) {
		for _, used := range all {
			most = max(most, used.resident)
		}
		return most
	}
	empty := ours[0].disk / nodes
	fmt.Printf("\nbench-footprint: an empty node takes %d MiB (limit: %d); "+
		"the highest resident memory is %.2f times etcd's (target: %.1f)\n", empty>>20,
		emptyBytesMax>>20, float64(highest(ours))/float64(highest(theirs)), memoryTarget)
	return empty <= emptyBytesMax
}
