// Command bench-lists compares the CPU time of lists and counts in one node of etcd and one node of
// Holdfast.
//
// Both stores get the same transactions, so their responses must be equal, including revisions.
// Only one store is read at a time, and the order alternates. The exit code is 1 if Holdfast needs
// more CPU time than etcd in any row with many keys, and 2 if the run could not be made.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/signal"
	"slices"
	"syscall"
	"time"
)

const (
	// smallCache is the second size of Holdfast's cache, far below the size of the data.
	smallCache = "32MiB"
	// sampleMin is the time for which a short request is repeated to get one sample.
	sampleMin = 200 * time.Millisecond
	// judgedKeysMin is the number of keys from which on a row decides the exit code. With fewer,
	// most CPU time goes to the request itself.
	judgedKeysMin = 10_000
	// runMax ends a run in which a store hangs.
	runMax = time.Hour
)

type options struct {
	etcd, holdfastd, directory string
	rounds, port               int
	small                      bool
}

// row is one request on one data set: CPU time in milliseconds, and its ratio, by round.
type row struct {
	data                   dataSet
	cache, request         string
	holdfast, etcd, ratios []float64
}

const heading = `| Keys × versions × bytes | Cache | Request | Holdfast (ms) | etcd (ms) | Ratio |
|---|---|---|--:|--:|--:|`

func (r row) String() string {
	return fmt.Sprintf("| %v | %s | %s | %.2f | %.2f | %.2f (%.2f–%.2f) |", r.data, r.cache,
		r.request, median(r.holdfast), median(r.etcd), median(r.ratios), slices.Min(r.ratios),
		slices.Max(r.ratios))
}

func median(figures []float64) float64 {
	sorted := slices.Sorted(slices.Values(figures))
	return (sorted[(len(sorted)-1)/2] + sorted[len(sorted)/2]) / 2
}

func main() {
	var o options
	flag.StringVar(&o.etcd, "etcd", "", "the server of etcd")
	flag.StringVar(&o.holdfastd, "holdfastd", "", "the server of Holdfast")
	flag.StringVar(&o.directory, "directory", "", "where the servers store their data")
	flag.IntVar(&o.rounds, "rounds", 3, "samples of each row; the median counts")
	flag.IntVar(&o.port, "port", 24590, "the servers use the 30 ports after this one")
	flag.BoolVar(&o.small, "small", false, "leave out the data set of 100,000 keys")
	flag.Parse()
	rows, err := run(o)
	if err != nil {
		fmt.Printf("bench-lists: could not be run: %v\n", err)
		os.Exit(2)
	}
	worst := 0.0
	for _, r := range rows {
		if r.data.keys >= judgedKeysMin {
			worst = max(worst, median(r.ratios))
		}
	}
	fmt.Printf("bench-lists: %d rows with equal responses; the highest ratio from %s keys on is %.2f\n",
		len(rows), grouped(judgedKeysMin), worst)
	if worst > 1 {
		os.Exit(1)
	}
}

func run(o options) ([]row, error) {
	if o.etcd == "" || o.holdfastd == "" || o.directory == "" {
		return nil, errors.New("-etcd, -holdfastd and -directory are required")
	}
	if o.rounds < 1 {
		return nil, fmt.Errorf("-rounds must be at least 1, got %d", o.rounds)
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	ctx, cancel := context.WithTimeout(ctx, runMax)
	defer cancel()
	fmt.Println(heading)
	var all []row
	for _, data := range dataSets {
		if o.small && data.keys > smallKeysMax {
			continue
		}
		rows, err := compare(ctx, o, data)
		if err != nil {
			return nil, fmt.Errorf("%v: %w", data, err)
		}
		all = append(all, rows...)
	}
	return all, nil
}

// compare loads a data set into new servers, and measures its requests with both sizes of the cache.
func compare(ctx context.Context, o options, data dataSet) (rows []row, err error) {
	etcd, err := startEtcd(ctx, o)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, etcd.remove()) }()
	holdfast, err := startHoldfast(ctx, o)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, holdfast.remove()) }()
	loaded := make(chan error, 1)
	go func() { loaded <- data.load(ctx, etcd) }()
	if err := errors.Join(data.load(ctx, holdfast), <-loaded); err != nil {
		return nil, err
	}
	for _, cache := range []string{"default", smallCache} {
		if cache == smallCache {
			if err := holdfast.restart(ctx, "--set", "engine.cache_bytes="+cache); err != nil {
				return nil, err
			}
		}
		// The first read of a load may start a compaction, which is not the cost of a list.
		for _, s := range []*store{holdfast, etcd} {
			if _, err := data.requests[0].send(ctx, s.kv); err != nil {
				return nil, err
			}
		}
		if err := errors.Join(holdfast.awaitIdle(ctx), etcd.awaitIdle(ctx)); err != nil {
			return nil, err
		}
		for _, request := range data.requests {
			r := row{data: data, cache: cache, request: request.name}
			if err := r.measure(ctx, o.rounds, request, holdfast, etcd); err != nil {
				return nil, fmt.Errorf("%s: %w", request.name, err)
			}
			fmt.Println(r)
			rows = append(rows, r)
		}
	}
	return rows, nil
}

// measure takes one sample of each store in every round.
func (r *row) measure(ctx context.Context, rounds int, request request, stores ...*store) error {
	for round := range rounds {
		var cpuMs [2]float64
		var answers [2]answer
		for turn := range stores {
			which := (round + turn) % len(stores)
			var err error
			if cpuMs[which], answers[which], err = sample(ctx, stores[which], request); err != nil {
				return fmt.Errorf("%s: %w", stores[which].name, err)
			}
		}
		if answers[0] != answers[1] || answers[0].count != int64(r.data.keys) {
			return fmt.Errorf("expected equal responses with a count of %d, got %+v from Holdfast "+
				"and %+v from etcd", r.data.keys, answers[0], answers[1])
		}
		r.holdfast, r.etcd = append(r.holdfast, cpuMs[0]), append(r.etcd, cpuMs[1])
		r.ratios = append(r.ratios, cpuMs[0]/cpuMs[1])
	}
	return nil
}

// sample returns the server's CPU time for one request, in milliseconds, and its answer.
func sample(ctx context.Context, s *store, request request) (float64, answer, error) {
	before, err := s.cpuTime()
	if err != nil {
		return 0, answer{}, err
	}
	var first answer
	times := 0
	for begun := time.Now(); times == 0 || time.Since(begun) < sampleMin; times++ {
		got, err := request.send(ctx, s.kv)
		if err != nil {
			return 0, answer{}, err
		}
		if times == 0 {
			first = got
		} else if got != first {
			return 0, answer{}, fmt.Errorf("the response changed from %+v to %+v", first, got)
		}
	}
	after, err := s.cpuTime()
	return (after - before).Seconds() * 1e3 / float64(times), first, err
}
