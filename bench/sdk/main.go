// Command sdk compares the puts of the Go SDK with those of etcd's Go client. Both write to the same
// three-node Holdfast cluster, in rounds whose order rotates.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"log"
	"os"
	"os/signal"
	"slices"
	"strings"
	"syscall"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"holdfast.example/holdfast"
)

type options struct {
	holdfast, directory               string
	port, rounds, writers, valueBytes int
	duration                          time.Duration
}

// A contender is one client with its keyspace. The first is the baseline.
type contender struct {
	name    string
	put     func(ctx context.Context, key string) error
	samples []sample
}

func main() {
	var o options
	flag.StringVar(&o.holdfast, "holdfast", "holdfast", "path of the CLI, with holdfastd beside it")
	flag.StringVar(&o.directory, "directory", os.TempDir(), "where to create the cluster's directory")
	flag.IntVar(&o.port, "port", 19400, "base port of the cluster")
	flag.IntVar(&o.rounds, "rounds", 6, "number of rounds")
	flag.IntVar(&o.writers, "writers", 64, "concurrent puts")
	flag.IntVar(&o.valueBytes, "value-bytes", 256, "size of a value")
	flag.DurationVar(&o.duration, "duration", 3*time.Second, "time for each client in each round")
	flag.Parse()
	if o.rounds < 1 || o.writers < 1 || o.valueBytes < 0 || o.duration <= 0 {
		log.Fatal("-rounds, -writers and -duration must be positive, and -value-bytes must not be negative")
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if err := run(ctx, o); err != nil {
		log.Fatal(err)
	}
}

func run(ctx context.Context, o options) (err error) {
	nodes, err := newCluster(o)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, nodes.remove()) }()
	if err := nodes.start(o.port); err != nil {
		return err
	}
	etcd, err := clientv3.New(clientv3.Config{Endpoints: nodes.endpoints, Logger: zap.NewNop()})
	if err != nil {
		return err
	}
	defer etcd.Close()
	db, err := holdfast.Connect(strings.Join(nodes.endpoints, ","))
	if err != nil {
		return err
	}
	defer db.Close()

	text := strings.Repeat("v", o.valueBytes)
	contenders := []*contender{
		{name: "etcd client, 1 range", put: func(ctx context.Context, key string) error {
			_, err := etcd.Put(ctx, key, text)
			return err
		}},
		{name: "SDK, 1 range", put: sdkPut(db.Keyspace(singleRange), []byte(text))},
		{name: "SDK, default keyspace", put: sdkPut(db, []byte(text))},
	}
	// Round 0 warms up, and is not reported.
	for round := range o.rounds + 1 {
		for i := range contenders {
			c := contenders[(round+i)%len(contenders)]
			s, err := measure(ctx, o, nodes, c)
			if err != nil {
				return fmt.Errorf("%s: %w", c.name, err)
			}
			if round > 0 {
				c.samples = append(c.samples, s)
			}
		}
	}
	report(o, contenders)
	return nil
}

func sdkPut(db *holdfast.Client, value []byte) func(context.Context, string) error {
	return func(ctx context.Context, key string) error {
		_, err := db.Put(ctx, key, value)
		return err
	}
}

func report(o options, contenders []*contender) {
	fmt.Printf("%d writers, %d-byte values, medians of %d rounds of %v\n", o.writers, o.valueBytes, o.rounds, o.duration)
	fmt.Printf("%-22s %8s %14s %14s  %s\n", "", "puts/s", "client µs/put", "server µs/put", "ratio of puts/s (min to max)")
	for _, c := range contenders {
		var rates, client, servers, ratios []float64
		for round, s := range c.samples {
			rates, client, servers = append(rates, s.rate), append(client, s.client), append(servers, s.servers)
			ratios = append(ratios, s.rate/contenders[0].samples[round].rate)
		}
		fmt.Printf("%-22s %8.0f %14.1f %14.1f  %.2f (%.2f to %.2f)\n", c.name,
			median(rates), median(client), median(servers), median(ratios), slices.Min(ratios), slices.Max(ratios))
	}
}

func median(values []float64) float64 {
	sorted := slices.Sorted(slices.Values(values))
	return (sorted[(len(sorted)-1)/2] + sorted[len(sorted)/2]) / 2
}
