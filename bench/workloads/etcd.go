package main

// The workload `etcd` compares three nodes of each system through the etcd API; etcd.md describes
// the method. A cell is a row of its report: one kind of request with one number of clients. The
// requests come from crates/dev/etcdload, which runs as a process of its own.

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"syscall"
	"time"
)

// The systems, in the order of the tables.
const (
	etcdSide = iota
	tunedSide
	holdfastSide
	systems
)

var systemNames = [systems]string{"etcd", "etcd, tuned", "Holdfast"}

const (
	// nativePut is a put through Holdfast's own API, which etcd does not have.
	nativePut = "native put"
	// atRate precedes a share of etcd's throughput in the names of cells with a fixed rate.
	atRate = "rate"
	// ratedClients are enough for all requests that are in flight at a fixed rate.
	ratedClients = 512
	// listClients list keys at once. They are few, because each list has megabytes.
	listClients = 4
	// listTimes is how much longer a round of lists lasts. Lists that cross its start or end are not
	// counted although their CPU time is, which would distort a short round.
	listTimes = 4
	// Puts of outageClients are tried for outageTime, and servers are killed after outageAfter.
	outageClients, outageTime, outageAfter = 12, 15 * time.Second, 2 * time.Second
	leaderKilled, allKilled                = "leader killed", "all killed and started again"
	// loadLimit is how long etcd_load may run. Most of it is for keys that it has to write first.
	loadLimit = time.Hour
)

// loadKinds are the workloads of etcd_load that are measured with each number of clients.
var loadKinds = []string{
	"put", "range linearizable", "range serializable", "mix 90/10", "txn CAS", "watch",
	"observed CAS", keepAlive,
}

// A load is the requests of one cell.
type load struct {
	kind    string
	clients int
	// atLeader connects all clients to the leader. Otherwise they are spread over all servers.
	atLeader bool
	// rate is the number of requests per second, or 0 for closed loops.
	rate int
}

func (l load) sentTo() string {
	if l.atLeader {
		return "leader"
	}
	return "all"
}

func (l load) String() string {
	return fmt.Sprintf("%s, %d clients, sent to %s", l.kind, l.clients, l.sentTo())
}

// A reading holds the figures of one system in one round of a cell, by name.
type reading map[string]float64

// The names in a reading. Times are in microseconds, and CPU time is per operation. The last three
// are measured here, and the others by etcd_load.
const (
	perSecond, p50, p99, p999        = "per_second", "p50_us", "p99_us", "p999_us"
	serverCPU, clientCPU, resident   = "cpu_us", "client_cpu_us", "resident_bytes"
	diskUsed, peakResident, peakDisk = "disk", "peak_resident", "peak_disk"
)

// A cell has a reading of each system for each round. A reading that is missing is nil.
type cell struct {
	load
	rounds [][systems]reading
}

// An outage is the time without a successful put after a fault, in seconds.
type outage struct {
	system, fault string
	seconds       series
}

// A comparison is everything that the workload has measured.
type comparison struct {
	cells   []cell
	outages []outage
	// native is the CPU time of a put through the etcd API, divided by that of a native put.
	native series
	// failed lists the measurements without figures, each with the reason.
	failed []string
}

// compareWithEtcd runs each part on new clusters. A part that fails does not stop the others.
func compareWithEtcd(s *session) {
	r := &comparison{}
	for _, part := range []func(*session){r.measureCells, r.measureOutages, r.measureLists} {
		if err := s.part(part); err != nil {
			s.check(s.ctx.Err())
			r.fail(err)
		}
	}
	if len(r.cells)+len(r.native)+len(r.outages) == 0 {
		s.require(len(r.failed) > 0, "no cell's name contains one of %q", s.cells)
		s.check(errors.New("all cells have failed"))
	}
	r.report(s)
}

func (r *comparison) fail(err error) {
	r.failed = append(r.failed, err.Error())
	fmt.Println("FAILED", err)
}

// wants reports whether -cells selects the cell with this name.
func (o options) wants(name string) bool {
	return slices.ContainsFunc(strings.Split(o.cells, ","), func(part string) bool {
		return strings.Contains(name, part)
	})
}

// listKeys is the number of keys that lists read from: a multiple of 100, and at least one list.
func (o options) listKeys() int { return max(10_000, o.scale*1000) }

// loads returns the selected cells with closed loops. A single client connects to the leader, because
// chance would otherwise decide whether its requests are forwarded.
func (o options) loads() (all []load) {
	for _, kind := range loadKinds {
		for _, clients := range o.concurrency {
			if clients > 1 {
				all = append(all, load{kind: kind, clients: clients})
			}
			if clients == 1 || clients == judgedAt {
				all = append(all, load{kind: kind, clients: clients, atLeader: true})
			}
		}
	}
	return slices.DeleteFunc(all, func(l load) bool { return !o.wants(l.kind) })
}

// startCompared starts three nodes of etcd and Holdfast, and optionally of a tuned etcd.
func (s *session) startCompared(withTuned bool) (all [systems]*cluster) {
	all[etcdSide] = s.startEtcd(3, largeQuota)
	if withTuned {
		// It gets about as much memory as Holdfast, and the snapshots of releases before 3.6.
		launch := s.launch(s.etcd, 3, largeQuota, "--snapshot-count=100000")
		launch.Env = append(launch.Env, "GOGC=400")
		all[tunedSide] = s.start(launch, launch.Etcd)
	}
	all[holdfastSide] = s.startHoldfast(3)
	return all
}

func (r *comparison) measureCells(s *session) {
	loads := s.loads()
	if len(loads) == 0 && !s.wants(nativePut) && !s.wants(atRate) {
		return
	}
	clusters := s.startCompared(true)
	r.measure(s, clusters, loads, s.duration)
	if s.wants(nativePut) {
		r.measureNative(clusters[holdfastSide])
	}
	if s.wants(atRate) {
		sustained := int(r.sustained(clusters[etcdSide]))
		var rated []load
		for _, percent := range []int{25, 50, 75, 90} {
			kind := fmt.Sprintf("put, %s %d %%", atRate, percent)
			rated = append(rated, load{kind: kind, clients: ratedClients, rate: max(1, sustained*percent/100)})
		}
		r.measure(s, clusters, rated, s.duration)
	}
}

// sustained returns etcd's puts per second with the most clients, and measures them if no cell has.
func (r *comparison) sustained(etcd *cluster) float64 {
	puts := load{kind: "put", clients: ratedClients}
	for _, c := range r.cells {
		if known := c.values(etcdSide, perSecond); c.load == puts && len(known) > 0 {
			return known.median()
		}
	}
	var got reading
	etcd.check(etcd.runLoad(puts, etcd.duration, &got))
	return got[perSecond]
}

// measureLists reads many keys at once, while old versions of them are compacted.
func (r *comparison) measureLists(s *session) {
	var loads []load
	for _, kind := range []string{"list 500", "list 10000"} {
		if s.wants(kind) {
			loads = append(loads, load{kind: kind, clients: listClients})
		}
	}
	if len(loads) > 0 {
		r.measure(s, s.startCompared(false), loads, s.duration*listTimes)
	}
}

// measure runs all loads in each round, on one cluster after the other.
func (r *comparison) measure(s *session, clusters [systems]*cluster, loads []load, d time.Duration) {
	first := len(r.cells)
	for round := range s.rounds {
		for number, l := range loads {
			for _, system := range l.order(round + number) {
				c := clusters[system]
				var got reading
				var err error
				memory, disk := c.peakDuring(func() { err = c.runLoad(l, d, &got) })
				if err != nil {
					r.fail(fmt.Errorf("%s, %v: %w", systemNames[system], l, err))
					continue
				}
				got[peakResident], got[peakDisk], got[diskUsed] = memory, disk, diskBytes(c.data)
				at := slices.IndexFunc(r.cells[first:], func(c cell) bool { return c.load == l })
				if at < 0 {
					at = len(r.cells) - first
					r.cells = append(r.cells, cell{l, make([][systems]reading, s.rounds)})
				}
				r.cells[first+at].rounds[round][system] = got
				printReading(round, system, l, got)
			}
		}
	}
}

// order returns the systems that take part in a cell. Each turn begins with the next one. The tuned
// etcd takes part only in cells whose CPU time is judged.
func (l load) order(turn int) []int {
	order := []int{etcdSide, holdfastSide}
	if l.clients == judgedAt && !l.atLeader && l.rate == 0 {
		order = append(order, tunedSide)
	}
	first := turn % len(order)
	return slices.Concat(order[first:], order[:first])
}

// measureNative puts into Holdfast through the etcd API and through its own, in alternating order.
func (r *comparison) measureNative(c *cluster) {
	kinds := [2]string{"put", nativePut}
	for round := range c.rounds {
		var got [2]reading
		for turn := range kinds {
			i := (round + turn) % len(kinds)
			l := load{kind: kinds[i], clients: judgedAt}
			if err := c.runLoad(l, c.duration, &got[i]); err != nil {
				r.fail(fmt.Errorf("Holdfast, %v: %w", l, err))
				return
			}
			printReading(round, holdfastSide, l, got[i])
		}
		r.native = append(r.native, got[0][serverCPU]/got[1][serverCPU])
	}
}

// measureOutages kills servers while puts are sent to all of them.
func (r *comparison) measureOutages(s *session) {
	faults := slices.DeleteFunc([]string{leaderKilled, allKilled}, func(f string) bool { return !s.wants(f) })
	if len(faults) == 0 {
		return
	}
	clusters, compared := s.startCompared(false), []int{etcdSide, holdfastSide}
	for _, fault := range faults {
		var seconds [systems]series
		for range s.rounds {
			for _, system := range compared {
				longest, err := clusters[system].longestOutage(fault)
				if err != nil {
					r.fail(fmt.Errorf("%s, %s: %w", systemNames[system], fault, err))
					continue
				}
				fmt.Printf("%-11s %s: %v without a put\n", systemNames[system], fault, longest)
				seconds[system] = append(seconds[system], longest.Seconds())
			}
		}
		for system, values := range seconds {
			if len(values) > 0 {
				r.outages = append(r.outages, outage{systemNames[system], fault, values})
			}
		}
	}
}

// longestOutage returns the longest time between two successful puts around a fault.
func (c *cluster) longestOutage(fault string) (time.Duration, error) {
	victims := []int{0, 1, 2}
	if fault == leaderKilled {
		var found struct{ Leader string }
		if err := c.runLoad(load{kind: "leader", clients: 1}, time.Second, &found); err != nil {
			return 0, err
		}
		victims = []int{slices.Index(c.endpoints, found.Leader)}
		c.require(victims[0] >= 0, "no server has the leader's endpoint %q", found.Leader)
	}
	var got reading
	var loadErr, restartErr error
	c.together(func() {
		loadErr = c.runLoad(load{kind: "outage", clients: outageClients}, outageTime, &got)
	}, func() {
		c.sleep(outageAfter)
		c.servers.Terminate(syscall.SIGKILL, victims...)
		if fault == allKilled {
			restartErr = c.restart()
		}
	})
	// The next round needs all servers, also after a failure.
	return microseconds(got["longest_us"]), errors.Join(loadErr, restartErr, c.restart())
}

// runLoad runs etcd_load, and decodes its output into result.
func (c *cluster) runLoad(l load, d time.Duration, result any) error {
	kind, _, _ := strings.Cut(l.kind, ",")
	arguments := []string{"--workload", kind, "--clients", fmt.Sprint(l.clients),
		"--seconds", fmt.Sprint(d.Seconds()), "--endpoints", strings.Join(c.endpoints, ","),
		"--pids", commaSeparated(c.pids), "--list-keys", fmt.Sprint(c.listKeys())}
	if l.atLeader {
		arguments = append(arguments, "--at", "leader")
	}
	if l.rate > 0 {
		arguments = append(arguments, "--rate", fmt.Sprint(l.rate))
	}
	ctx, cancel := context.WithTimeout(c.ctx, loadLimit)
	defer cancel()
	output, err := outputOf(c.commandWithin(ctx, c.load, arguments...))
	c.check(c.ctx.Err())
	if err != nil {
		return err
	}
	return json.Unmarshal(output, result)
}

func commaSeparated(numbers []int) string {
	return strings.ReplaceAll(strings.Trim(fmt.Sprint(numbers), "[]"), " ", ",")
}

func microseconds(value float64) time.Duration { return time.Duration(value * 1e3) }
