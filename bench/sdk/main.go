// Command sdk measures the workloads of applications through Holdfast's public APIs, beside etcd where
// it has them. README.md describes the methods.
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
	"strings"
	"syscall"
	"time"
)

type workload struct {
	name    string
	measure func(*session)
}

var workloads = []workload{
	{"clients", compareClients},
	{"bystanders", putBesideWatches},
	{"delivery", deliverEvents},
	{"key-watches", holdKeyWatches},
	{"prefix-watches", holdPrefixWatches},
	{"renewals", renewLeases},
	{"queue", readQueueHead},
	{"scans", scanRanges},
	{"forwarding", forwardRequests},
	{"idle", idleNodes},
	{"backup", putDuringBackup},
	{"capacity", scaleOut},
	{"growth", growData},
}

type options struct {
	holdfast, etcd, python, directory, address, json string
	only, clients, settings                          []string
	port, rounds, writers, perNode                   int
	valueBytes, leases, keys                         int
	duration                                         time.Duration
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
	flag.Parse()
	switch {
	case flag.NArg() > 0:
		return o, fmt.Errorf("unexpected argument %q; select workloads with -only", flag.Arg(0))
	case min(o.rounds, o.writers, o.perNode, o.leases, o.valueBytes) < 1 || o.duration <= 0:
		return o, errors.New("-rounds, -duration, -writers, -per-node, -leases and -value-bytes must be positive")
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
		figures, err := runSession(ctx, o, w)
		if ctx.Err() != nil {
			return 130
		}
		if err = errors.Join(err, writeJSON(o, w.name, figures, err)); err != nil {
			fmt.Println("FAILED:", err)
			failed++
		}
		for _, f := range figures {
			verdicts[f.Verdict]++
		}
		fmt.Printf("(%.0f s)\n", time.Since(begun).Seconds())
	}
	fmt.Printf("%d limits met, %d missed, %d workloads failed\n", verdicts[met], verdicts[missed], failed)
	if failed > 0 {
		return 2
	}
	return min(verdicts[missed], 1)
}
