// Command workloads measures Holdfast through its public APIs, beside etcd where that has the same
// feature. README.md describes the methods.
//
// The exit code is 1 if a figure misses its limit, and 2 if a workload fails.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"net"
	"os"
	"os/signal"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"
)

type workload struct {
	name    string
	measure func(*session)
	// timeLimit stops a workload that hangs.
	timeLimit time.Duration
}

// applications is the name that selects all of applicationWorkloads.
const applications = "sdk"

// concurrencyDefault has the numbers of clients of the workload `etcd`.
const concurrencyDefault = "1,64,512"

var workloads = append([]workload{
	{"etcd", compareWithEtcd, 48 * time.Hour},
	{"lists", compareLists, time.Hour},
	{"footprint", compareFootprints, 2 * time.Hour},
	{"large", runLargeKeyspace, 12 * time.Hour},
}, applicationWorkloads...)

var applicationWorkloads = []workload{
	{"clients", compareClients, sessionLimit},
	{"bystanders", putBesideWatches, sessionLimit},
	{"delivery", deliverEvents, sessionLimit},
	{"key-watches", holdKeyWatches, sessionLimit},
	{"prefix-watches", holdPrefixWatches, sessionLimit},
	{"renewals", renewLeases, sessionLimit},
	{"queue", readQueueHead, sessionLimit},
	{"scans", scanRanges, sessionLimit},
	{"cold", readColdKeys, sessionLimit},
	{"forwarding", forwardRequests, sessionLimit},
	{"distance", distantNodes, sessionLimit},
	{"rates", findRates, sessionLimit},
	{"follower", getAtFollower, sessionLimit},
	{"ranges", putOnRanges, sessionLimit},
	{"idle", idleNodes, sessionLimit},
	{"backup", putDuringBackup, sessionLimit},
	{"capacity", scaleOut, sessionLimit},
	{"growth", growData, sessionLimit},
}

type options struct {
	holdfast, etcd, python, load, directory string
	address, json, reportDirectory, cells   string
	only, clients, settings                 []string
	concurrency                             []int
	port, rounds, writers, perNode          int
	valueBytes, leases, keys, scale         int
	duration, restTime, steadyTime          time.Duration
	small                                   bool
}

func main() {
	o, err := parseOptions()
	if err != nil {
		fmt.Fprintln(os.Stderr, "error:", err)
		os.Exit(2)
	}
	os.Exit(run(o))
}

func parseOptions() (o options, _ error) {
	o.only = []string{applications}
	for _, w := range workloads {
		o.only = append(o.only, w.name)
	}
	o.clients = []string{"Rust", "Go", "Python", "REST"}
	subsetFlag(&o.only, "only", "workloads to run")
	subsetFlag(&o.clients, "clients", "clients of the capacity workload")
	flag.Func("set", "`SECTION.KEY=VALUE` for all Holdfast nodes; may be repeated", func(setting string) error {
		o.settings = append(o.settings, setting)
		return nil
	})
	flag.StringVar(&o.holdfast, "holdfast", "holdfast", "absolute path of the CLI, with holdfastd beside it")
	flag.StringVar(&o.etcd, "etcd", "etcd", "absolute path of etcd")
	flag.StringVar(&o.python, "python", "python3", "interpreter that can import the Python SDK")
	flag.StringVar(&o.directory, "directory", os.TempDir(), "where the nodes store their data")
	flag.StringVar(&o.json, "json", "", "directory for the results, as one WORKLOAD.json each")
	flag.StringVar(&o.address, "address", "127.0.0.1", "loopback address of the nodes")
	flag.IntVar(&o.port, "port", 19400, "the nodes use up to 100 ports after this one")
	flag.IntVar(&o.rounds, "rounds", 3, "number of rounds")
	flag.DurationVar(&o.duration, "duration", time.Second, "time for each contender in each round")
	flag.IntVar(&o.writers, "writers", 64, "requests in flight under full load")
	flag.IntVar(&o.perNode, "per-node", 16, "requests in flight per node in the capacity workload")
	flag.IntVar(&o.valueBytes, "value-bytes", 256, "size of a value")
	flag.IntVar(&o.leases, "leases", 5120, "number of leases in the renewals workload")
	flag.IntVar(&o.keys, "keys", 10*growthKeysMin, "final number of keys in the growth workload")
	flag.IntVar(&o.scale, "scale", 100, "percent of the data in the etcd, footprint and large workloads")
	flag.StringVar(&o.load, "load", "etcd_load", "absolute path of the client of the etcd workload")
	flag.StringVar(&o.cells, "cells", "", "cells of the etcd workload whose name contains one of `A,B,…`")
	concurrency := flag.String("concurrency", concurrencyDefault, "numbers of clients in the etcd workload")
	flag.StringVar(&o.reportDirectory, "report", "", "directory for the report.md of the etcd workload")
	flag.BoolVar(&o.small, "small", false, "leave out the data set of 100,000 keys in the lists workload")
	flag.DurationVar(&o.restTime, "rest", 20*time.Second, "idle time after the compaction in the footprint workload")
	flag.DurationVar(&o.steadyTime, "steady", 15*time.Minute, "length of each steady phase of the large workload")
	flag.Parse()
	for field := range strings.SplitSeq(*concurrency, ",") {
		count, err := strconv.Atoi(field)
		if err != nil || count < 1 {
			return o, fmt.Errorf("-concurrency must list positive numbers, but is %q", *concurrency)
		}
		o.concurrency = append(o.concurrency, count)
	}
	if slices.Contains(o.only, applications) {
		for _, w := range applicationWorkloads {
			o.only = append(o.only, w.name)
		}
	}
	switch {
	case flag.NArg() > 0:
		return o, fmt.Errorf("unexpected argument %q; select workloads with -only", flag.Arg(0))
	case min(o.rounds, o.writers, o.perNode, o.leases, o.valueBytes, o.scale) < 1 || o.duration <= 0:
		return o, errors.New("-rounds, -duration, -writers, -per-node, -leases, -value-bytes and -scale must be positive")
	case o.steadyTime < time.Minute:
		return o, fmt.Errorf("-steady must be at least 1m, but is %v", o.steadyTime)
	case o.keys < growthKeysMin:
		return o, fmt.Errorf("-keys must be at least %d, but is %d", growthKeysMin, o.keys)
	case !net.ParseIP(o.address).IsLoopback():
		return o, fmt.Errorf("-address must be a loopback address, but is %q", o.address)
	}
	return o, nil
}

// subsetFlag defines a flag that narrows a list to some of its elements.
func subsetFlag(list *[]string, name, usage string) {
	all := *list
	flag.Func(name, usage+" (default "+strings.Join(all, ",")+")", func(text string) error {
		*list = strings.Split(text, ",")
		for _, element := range *list {
			if !slices.Contains(all, element) {
				return fmt.Errorf("%q is not one of %s", element, strings.Join(all, ", "))
			}
		}
		return nil
	})
}

// run measures the selected workloads, even after one has failed, and returns the exit code.
func run(o options) int {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	verdicts, failed := map[string]int{}, 0
	for _, w := range workloads {
		if !slices.Contains(o.only, w.name) {
			continue
		}
		fmt.Println("==", w.name)
		begun := time.Now()
		s := &session{options: o, verdicts: map[string]int{}}
		err := s.run(ctx, func(s *session) {
			defer s.deadline(w.timeLimit, "the workload").Stop()
			w.measure(s)
		})
		if ctx.Err() != nil {
			return 130
		}
		if err = errors.Join(err, s.writeJSON(w.name, err)); err != nil {
			fmt.Println("FAILED:", err)
			failed++
		}
		for verdict, count := range s.verdicts {
			verdicts[verdict] += count
		}
		fmt.Printf("(%.0f s)\n", time.Since(begun).Seconds())
	}
	fmt.Printf("%d limits met, %d missed, %d workloads failed\n", verdicts[met], verdicts[missed], failed)
	if failed > 0 {
		return 2
	}
	return min(verdicts[missed], 1)
}
