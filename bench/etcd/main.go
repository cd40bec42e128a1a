// Command bench-etcd measures clusters of etcd and of Holdfast, three nodes each, on one machine in
// one session, with one client program.
//
// All clusters run all the time; only one is asked at a time, and which comes first changes from
// cell to cell. Ratios compare what two systems came to in the same round. What a cell measures is
// in crates/dev/etcdload, what has to come out in goals.go. The last line sums up; the exit
// code is 1 if a figure is missed, 2 if the run could not be made.
package main

import (
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"holdfast/conformance/cluster"
)

const (
	// nodes of each cluster.
	nodes = 3
	// etcdPort, tunedPort and holdfastPort are the ports before those of the first node's clients.
	etcdPort, tunedPort, holdfastPort = 24790, 24690, 24890
	// listKeysMin is as many keys as are listed at once at most.
	listKeysMin = 10_000
)

type options struct {
	etcd, holdfast, load string
	folder, report, json string
	etcdVersion, built   string
	version              string
	time                 time.Duration
	rounds               int
	clients              []int
	only                 string
	scale, listKeys      int
}

func main() {
	o, err := parsed()
	if err == nil {
		var missed int
		if missed, err = run(o); err == nil && missed > 0 {
			os.Exit(1)
		}
	}
	if err != nil {
		fmt.Printf("bench-etcd: could not be run: %v\n", err)
		os.Exit(2)
	}
}

func parsed() (*options, error) {
	o := &options{}
	var seconds float64
	var clients string
	flag.StringVar(&o.etcd, "etcd", "", "etcd's server")
	flag.StringVar(&o.etcdVersion, "etcd-version", "", "its version, for the report")
	flag.StringVar(&o.holdfast, "holdfast", "", "the holdfast command, with holdfastd beside it")
	flag.StringVar(&o.version, "version", "", "its version, for the report")
	flag.StringVar(&o.built, "built", "of an unknown build", "its origin, for the report")
	flag.StringVar(&o.load, "load", "", "the client, etcd_load")
	flag.StringVar(&o.folder, "folder", "", "where servers keep their data")
	flag.StringVar(&o.report, "report", "", "directory for report.md; empty: none")
	flag.StringVar(&o.json, "json", "", "file for the medians as JSON; empty: none")
	flag.Float64Var(&seconds, "seconds", 10, "how long a cell is measured")
	flag.IntVar(&o.rounds, "rounds", 3, "how often every cell is measured; the median counts")
	flag.StringVar(&clients, "clients", "1,64,512", "how many closed loops at once")
	flag.StringVar(&o.only, "only", "", "cells whose name contains one of these, a,b,c")
	flag.IntVar(&o.scale, "scale", 100, "how much data is listed, percent of 100,000 keys")
	flag.Parse()
	o.time = time.Duration(seconds * float64(time.Second))
	// The client writes them in hundreds.
	o.listKeys = max(listKeysMin, o.scale*10*100)
	for _, field := range strings.Split(clients, ",") {
		count, err := strconv.Atoi(field)
		if err != nil || count < 1 || o.rounds < 1 || o.time <= 0 || o.scale < 1 {
			return nil, fmt.Errorf("clients, rounds, seconds and scale are positive numbers")
		}
		o.clients = append(o.clients, count)
	}
	return o, nil
}

// wants tells whether a cell is to be measured.
func (o *options) wants(name string) bool {
	return slices.ContainsFunc(strings.Split(o.only, ","), func(part string) bool {
		return strings.Contains(name, part)
	})
}

// result is everything that was measured.
type result struct {
	samples []sample
	pairs   []nativePair
	outages []outage
	// failed says which cells have no figures, and why.
	failed []string
}

func (r *result) fail(c *cluster.Cluster, what any, err error) {
	r.failed = append(r.failed, fmt.Sprintf("%s, %v: %v", c.Name, what, err))
	fmt.Println("FAILED", r.failed[len(r.failed)-1])
}

// measured runs all parts. One that cannot be run, for example because a server does not start, takes
// nothing away from the others.
func measured(o *options) (*result, error) {
	r := &result{}
	var all error
	parts := []func(*options, *result) error{measureCells, measureOutages, measureLists}
	for _, part := range parts {
		if err := part(o, r); err != nil {
			r.failed = append(r.failed, err.Error())
			fmt.Println("FAILED", err)
			all = errors.Join(all, err)
		}
	}
	if len(r.samples)+len(r.pairs)+len(r.outages) > 0 {
		return r, nil
	}
	if len(r.failed) == 0 {
		return nil, fmt.Errorf("no cell's name contains one of %q", o.only)
	}
	if all == nil {
		all = errors.New("all cells have failed")
	}
	return nil, all
}

func run(o *options) (missed int, err error) {
	if err := os.MkdirAll(o.folder, 0o755); err != nil {
		return 0, err
	}
	r, err := measured(o)
	if err != nil {
		return 0, err
	}
	cells := cellsOf(r.samples)
	verdicts := append(judge(cells), judgeNative(r.pairs)...)
	fmt.Print(tableOf(cells), outageTable(r.outages))
	summary, missed := summarize(verdicts, r.failed)
	for _, verdict := range verdicts {
		fmt.Println(verdict)
	}
	if o.report != "" {
		if err := writeReport(o, r, cells, verdicts, summary); err != nil {
			return 0, err
		}
	}
	if o.json != "" {
		if err := writeJSON(o, r, cells); err != nil {
			return 0, err
		}
	}
	fmt.Println(summary)
	return missed, nil
}

// tuned are the settings of the second etcd: about as much memory as Holdfast has, which spares its
// garbage collector work, and the snapshots of releases before 3.6.
var tuned = map[string]string{"GOGC": "400", "ETCD_SNAPSHOT_COUNT": "100000"}

// withClusters starts the clusters that are compared, without a tuned etcd unless it is wanted, and
// ends them after use.
func withClusters(
	o *options, withTuned bool, use func([]*cluster.Cluster) error,
) (err error) {
	var all []*cluster.Cluster
	defer func() {
		for _, one := range all {
			if one != nil {
				err = errors.Join(err, one.Stop())
			}
		}
	}()
	etcd, err := startEtcd(o, etcdSide, etcdPort, nil)
	if err != nil {
		return err
	}
	all = append(all, etcd, nil)
	if withTuned {
		if all[tunedSide], err = startEtcd(o, tunedSide, tunedPort, tuned); err != nil {
			return err
		}
		all[tunedSide].Name = names[tunedSide]
	}
	holdfast, err := cluster.Holdfast(o.holdfast, folderOf(o, holdfastSide), nodes, holdfastPort)
	if err != nil {
		return err
	}
	all = append(all, holdfast)
	return use(all)
}

func folderOf(o *options, system int) string {
	return filepath.Join(o.folder, folders[system])
}

// startEtcd starts a cluster with more variables in its environment, where etcd looks for options.
func startEtcd(
	o *options, system, port int, variables map[string]string,
) (*cluster.Cluster, error) {
	// Lists with their history come close to the default, and may be larger.
	all := map[string]string{"ETCD_QUOTA_BACKEND_BYTES": strconv.Itoa(32 << 30)}
	for name, value := range variables {
		all[name] = value
	}
	for name, value := range all {
		if before, ok := os.LookupEnv(name); ok {
			defer os.Setenv(name, before)
		} else {
			defer os.Unsetenv(name)
		}
		if err := os.Setenv(name, value); err != nil {
			return nil, err
		}
	}
	return cluster.Etcd(o.etcd, folderOf(o, system), nodes, port)
}
