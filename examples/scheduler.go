// The job scheduler of docs/tutorial.md in Go. It cooperates with those in Rust and Python.
//
// `scheduler schedule NAME` adds jobs to a queue while it is the leader. `scheduler work NAME` runs
// them while it holds a lock. Both run until they are stopped or replaced. From the checkout's root:
//
//	go -C clients/go run ../../examples/scheduler.go work w3
package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"strconv"
	"time"

	"holdfast.example/holdfast"
)

const (
	localCluster = "127.0.0.1:7401,127.0.0.1:7402,127.0.0.1:7403"
	intervalKey  = "{cron}/interval"
	queuePrefix  = "{cron}/queue/"
	reportKey    = "{cron}/report"

	ttl             = 5 * time.Second
	defaultInterval = 10 * time.Second
	jobTime         = 500 * time.Millisecond
)

func main() {
	roles := map[string]func(context.Context, *holdfast.Client, string) error{"schedule": schedule, "work": work}
	if len(os.Args) != 3 || roles[os.Args[1]] == nil {
		log.Fatal("usage: scheduler schedule NAME | scheduler work NAME")
	}
	role, name := roles[os.Args[1]], os.Args[2]
	db, err := holdfast.Connect(cmp.Or(os.Getenv("HOLDFAST_ENDPOINTS"), localCluster))
	if err != nil {
		log.Fatal(err)
	}
	defer db.Close()
	fmt.Printf("%s: standing by\n", name)
	if err := role(context.Background(), db, name); !errors.Is(err, holdfast.ErrLockLost) {
		log.Fatal(err)
	}
	fmt.Printf("%s: replaced, the write was rejected\n", name)
}

// schedule waits to be elected, then adds jobs to the queue until a write is rejected.
func schedule(ctx context.Context, db *holdfast.Client, name string) error {
	leadership, err := db.Election("scheduler", ttl).Campaign(ctx, []byte(name))
	if err != nil {
		return err
	}
	defer leadership.Release(ctx)
	fmt.Printf("%s: elected with token %d\n", name, leadership.Token())

	intervals := make(chan time.Duration)
	go followInterval(ctx, db, intervals)
	interval := defaultInterval
	for number := 1; ; {
		select {
		case interval = <-intervals:
			fmt.Printf("%s: interval is %v\n", name, interval)
		case <-time.After(interval):
			if err := enqueue(ctx, db, name, leadership.Guard(), number); err != nil {
				return err
			}
			number++
		}
	}
}

// followInterval sends the current interval, and then each new one.
func followInterval(ctx context.Context, db *holdfast.Client, intervals chan<- time.Duration) {
	for state, err := range db.Follow(ctx, intervalKey) {
		if err != nil {
			log.Print("no longer following the interval: ", err)
			return
		}
		interval := defaultInterval
		if len(state) > 0 {
			if seconds, err := strconv.ParseUint(string(state[0].Value), 10, 32); err == nil && seconds > 0 {
				interval = time.Duration(seconds) * time.Second
			}
		}
		intervals <- interval
	}
}

// enqueue adds a job to the queue, whose keys sort in the order in which they were added.
func enqueue(ctx context.Context, db *holdfast.Client, name string, guard holdfast.Guard, number int) error {
	key := fmt.Sprintf("%s%020d-%020d", queuePrefix, guard.Token(), number)
	job := fmt.Sprintf("%s-%d", name, number)
	switch _, err := db.Put(ctx, key, []byte(job), holdfast.WithGuard(guard)); {
	case err == nil:
		fmt.Printf("%s: queued job %s\n", name, job)
	case isTemporary(err):
		fmt.Printf("%s: job %s may be skipped: %v\n", name, job, err)
	default:
		return err
	}
	return nil
}

// work waits for the lock, then runs jobs until a write is rejected.
func work(ctx context.Context, db *holdfast.Client, name string) error {
	lock, err := db.LockWithValue(ctx, "report", ttl, []byte(name))
	if err != nil {
		return err
	}
	defer lock.Release(ctx)
	fmt.Printf("%s: locked with token %d\n", name, lock.Token())
	for {
		if err := runJob(ctx, db, name, lock.Guard()); isTemporary(err) {
			fmt.Printf("%s: retrying: %v\n", name, err)
		} else if err != nil {
			return err
		}
	}
}

// runJob runs the oldest job, and stores its result.
func runJob(ctx context.Context, db *holdfast.Client, name string, guard holdfast.Guard) error {
	job, err := oldestJob(ctx, db)
	if err != nil {
		return err
	}
	time.Sleep(jobTime)
	report := holdfast.OpPut(reportKey, fmt.Appendf(nil, "job %s by %s", job.Value, name))
	_, err = db.Txn(ctx, holdfast.Txn{
		If:   []holdfast.Compare{holdfast.CompareGuard(guard)},
		Then: []holdfast.Op{report, holdfast.OpDelete(job.Key)},
	})
	if err == nil {
		fmt.Printf("%s: finished job %s\n", name, job.Value)
	}
	return err
}

// oldestJob returns the first entry of the queue, and waits for one if the queue is empty.
func oldestJob(ctx context.Context, db *holdfast.Client) (holdfast.Entry, error) {
	// The watch starts before the scan, so a job that is added between the two is not missed.
	additions, err := db.Watch(ctx, holdfast.Watch{Prefix: queuePrefix, NoDeletes: true})
	if err != nil {
		return holdfast.Entry{}, err
	}
	defer additions.Close()
	for {
		for entry, err := range db.Scan(ctx, holdfast.Scan{Prefix: queuePrefix, Limit: 1}) {
			return entry, err
		}
		if _, err := additions.Next(ctx); err != nil {
			return holdfast.Entry{}, err
		}
	}
}

// isTemporary reports whether the program can continue after err. Repeating a job is harmless here, so
// this includes writes whose outcome is unknown.
func isTemporary(err error) bool {
	return errors.Is(err, holdfast.ErrUnavailable) || errors.Is(err, holdfast.ErrOverloaded) ||
		errors.Is(err, holdfast.ErrOutcomeUnknown)
}
