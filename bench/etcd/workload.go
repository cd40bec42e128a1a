package main

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io/fs"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"time"

	"holdfast/conformance/cluster"
)

// workloads are the kinds of operations that the client knows; what each does is told there, in
// crates/dev/etcdload, as are keys and values.
var workloads = []string{
	"put", "range linearizable", "range serializable", "mix 90/10", "txn CAS", "watch",
	"observed CAS", keepAlive,
}

// nativePut is put by Holdfast's own API; etcd has none of it.
const nativePut = "native put"

// place is a cell of the table: what is done, by how many clients, and whom they ask.
type place struct {
	workload string
	clients  int
	// atLeader is whether all clients ask the leader; otherwise they are spread over all servers.
	atLeader bool
	// rate is how many operations begin in a second; 0 if each client goes on at once.
	rate int
}

// asked says who is asked, for people.
func (p place) asked() string {
	if p.atLeader {
		return "leader"
	}
	return "all"
}

func (p place) String() string {
	return fmt.Sprintf("%s, %d clients asking %s", p.workload, p.clients, p.asked())
}

// sample is what one cell of one system came to in one round.
type sample struct {
	place
	system    int
	round     int
	perSecond float64
	p50, p99  time.Duration
	p999      time.Duration
	// cpu is the processor time of all servers for one operation, client that of the client.
	cpu, client time.Duration
	// resident is the memory of all servers, disk the space that their files take.
	resident, disk int64
	peak           peak
}

func (s sample) String() string {
	return fmt.Sprintf("%-20s %4d clients, %-6s %9.0f/s  p50 %9v  p99 %9v  p99.9 %9v  "+
		"%6.1f µs CPU  %5.1f µs of the client  %d MiB",
		s.workload, s.clients, s.asked(), s.perSecond, s.p50, s.p99, s.p999, s.micros(),
		float64(s.client.Nanoseconds())/1e3, s.resident>>20)
}

// micros is the processor time of all servers for one operation, in microseconds.
func (s sample) micros() float64 {
	return float64(s.cpu.Nanoseconds()) / 1e3
}

// diskBytes is the space that the files of a folder take. Files may disappear meanwhile.
func diskBytes(folder string) int64 {
	const blockBytes = 512
	var sum int64
	_ = filepath.WalkDir(folder, func(path string, _ fs.DirEntry, _ error) error {
		var stat syscall.Stat_t
		if syscall.Lstat(path, &stat) == nil {
			sum += stat.Blocks * blockBytes
		}
		return nil
	})
	return sum
}

// nativePair is what one round of puts into Holdfast came to by either API.
type nativePair struct {
	etcd, native sample
}

// callWithin is how long the client may take. Most of it is for keys that have to be written first.
const callWithin = time.Hour

// call runs the client as a process of its own, and reads what it prints into told.
func call(o *options, c *cluster.Cluster, at place, during time.Duration, told any) error {
	workload, _, _ := strings.Cut(at.workload, ",")
	arguments := []string{"--workload", workload, "--clients", strconv.Itoa(at.clients),
		"--seconds", strconv.FormatFloat(during.Seconds(), 'f', -1, 64),
		"--endpoints", strings.Join(c.Endpoints, ","), "--pids", strings.Join(c.PIDs(), ","),
		"--list-keys", strconv.Itoa(o.listKeys)}
	if at.atLeader {
		arguments = append(arguments, "--at", "leader")
	}
	if at.rate > 0 {
		arguments = append(arguments, "--rate", strconv.Itoa(at.rate))
	}
	within, cancel := context.WithTimeout(context.Background(), callWithin)
	defer cancel()
	command := exec.CommandContext(within, o.load, arguments...)
	var complaint bytes.Buffer
	command.Stderr = &complaint
	said, err := command.Output()
	if err != nil {
		return fmt.Errorf("%w: %s", err, bytes.TrimSpace(complaint.Bytes()))
	}
	if err := json.Unmarshal(said, told); err != nil {
		return fmt.Errorf("the client said %q: %w", said, err)
	}
	return nil
}

// measure runs one cell.
func measure(o *options, c *cluster.Cluster, at place) (sample, error) {
	var told struct {
		PerSecond     float64 `json:"per_second"`
		P50           float64 `json:"p50_us"`
		P99           float64 `json:"p99_us"`
		P999          float64 `json:"p999_us"`
		CPU           float64 `json:"cpu_us"`
		ClientCPU     float64 `json:"client_cpu_us"`
		ResidentBytes int64   `json:"resident_bytes"`
	}
	if err := call(o, c, at, o.time, &told); err != nil {
		return sample{}, err
	}
	micros := func(figure float64) time.Duration {
		return time.Duration(figure * float64(time.Microsecond))
	}
	return sample{
		place: at, perSecond: told.PerSecond,
		p50: micros(told.P50), p99: micros(told.P99), p999: micros(told.P999),
		cpu: micros(told.CPU), client: micros(told.ClientCPU), resident: told.ResidentBytes,
	}, nil
}
