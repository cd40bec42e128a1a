package main

import (
	"cmp"
	"fmt"
	"slices"
	"time"
)

// judgedAt is the number of clients at which CPU is judged, and from which p99 is.
const judgedAt = 64

// keepAlive is not judged: most loops ask followers, and etcd forwards each renewal on a connection
// of its own kind, which is what the row then measures. The row of those that ask the leader is
// beside it.
const keepAlive = "lease keep-alive"

// mostOfNative is the greatest ratio of what a put by the etcd API costs to what one by Holdfast's
// own costs, CPU of all servers.
const mostOfNative = 1.1

// mostMemory is the greatest ratio of the memory of all servers to etcd's, during puts.
const mostMemory = 1.2

// goal is what Holdfast has to reach beside etcd. On a machine whose processors servers and client
// share, operations per second tell the same as CPU per operation, in other words.
type goal struct {
	workload string
	// cheaper is the greatest ratio of its CPU per operation to etcd's.
	cheaper float64
	// faster is the least ratio of its operations per second to etcd's; 0 if that is not judged.
	faster float64
}

var goals = []goal{
	{"put", 0.25, 3.3},
	{"range linearizable", 0.5, 0},
	{"range serializable", 0.5, 0},
	{"mix 90/10", 0.5, 0},
	{"txn CAS", 0.25, 3.3},
	{"observed CAS", 0.25, 4},
}

// Systems, in the order of the tables.
const (
	etcdSide = iota
	tunedSide
	holdfastSide
	systems
)

var names = [systems]string{"etcd", "etcd, tuned", "Holdfast"}

// folders below that of the run, in which the systems keep their data.
var folders = [systems]string{"etcd", "etcd-tuned", "holdfast"}

const etcdName = "etcd's"

// cell is what the systems came to at one place, in all rounds.
type cell struct {
	place
	rounds [systems][]sample
}

// cellsOf all samples, in the order in which they were measured first.
func cellsOf(all []sample) []cell {
	var cells []cell
	for _, one := range all {
		at := slices.IndexFunc(cells, func(c cell) bool { return c.place == one.place })
		if at < 0 {
			at = len(cells)
			cells = append(cells, cell{place: one.place})
		}
		cells[at].rounds[one.system] = append(cells[at].rounds[one.system], one)
	}
	return cells
}

// medians of what a system came to, figure by figure; false if it has none.
func (c cell) medians(system int) (sample, bool) {
	rounds := c.rounds[system]
	if len(rounds) == 0 {
		return sample{}, false
	}
	return sample{
		system: system, place: c.place,
		perSecond: median(rounds, func(s sample) float64 { return s.perSecond }),
		p50:       median(rounds, func(s sample) time.Duration { return s.p50 }),
		p99:       median(rounds, func(s sample) time.Duration { return s.p99 }),
		p999:      median(rounds, func(s sample) time.Duration { return s.p999 }),
		cpu:       median(rounds, func(s sample) time.Duration { return s.cpu }),
		client:    median(rounds, func(s sample) time.Duration { return s.client }),
		resident:  median(rounds, func(s sample) int64 { return s.resident }),
		disk:      median(rounds, func(s sample) int64 { return s.disk }),
		peak: peak{
			resident: median(rounds, func(s sample) int64 { return s.peak.resident }),
			disk:     median(rounds, func(s sample) int64 { return s.peak.disk }),
		},
	}, true
}

// ratio of a system's figure to etcd's in the same round; false if no round has both.
func (c cell) ratio(system int, figure func(sample) float64) (spread, bool) {
	return c.ratioTo(etcdSide, system, figure)
}

// ratioTo is the same with the figure of another system than etcd as the base.
func (c cell) ratioTo(base, system int, figure func(sample) float64) (spread, bool) {
	var all []float64
	for _, one := range c.rounds[system] {
		for _, beside := range c.rounds[base] {
			if beside.round == one.round && figure(beside) > 0 {
				all = append(all, figure(one)/figure(beside))
			}
		}
	}
	return spreadOf(all), len(all) > 0
}

// Figures that are compared.
func perSecondOf(s sample) float64 { return s.perSecond }
func p99Of(s sample) float64       { return s.p99.Seconds() }
func residentOf(s sample) float64  { return float64(s.resident) }

// median of a figure; of an even number of rounds the lower middle one.
func median[S any, T cmp.Ordered](rounds []S, figure func(S) T) T {
	var all []T
	for _, one := range rounds {
		all = append(all, figure(one))
	}
	slices.Sort(all)
	return all[(len(all)-1)/2]
}

// spread is the median of some figures with their quartiles.
type spread struct {
	low, median, high float64
}

func (s spread) String() string {
	return fmt.Sprintf("%.2f (%.2f to %.2f)", s.median, s.low, s.high)
}

// spreadOf figures; nothing but zeros if there are none.
func spreadOf(all []float64) spread {
	if len(all) == 0 {
		return spread{}
	}
	sorted := slices.Sorted(slices.Values(all))
	quantile := func(share float64) float64 {
		place := share * float64(len(sorted)-1)
		below := int(place)
		above := min(below+1, len(sorted)-1)
		return sorted[below] + (sorted[above]-sorted[below])*(place-float64(below))
	}
	return spread{quantile(0.25), quantile(0.5), quantile(0.75)}
}

// verdict is one figure beside what it has to be.
type verdict struct {
	what   string
	figure spread
	bound  float64
	// isLeast is whether the figure must not be below the bound; otherwise it must not be above.
	isLeast bool
	// beside whose figure it is held.
	beside string
}

func (v verdict) met() bool {
	if v.isLeast {
		return v.figure.median >= v.bound
	}
	return v.figure.median <= v.bound
}

func (v verdict) String() string {
	word, sign := "met   ", "≤"
	if !v.met() {
		word = "MISSED"
	}
	if v.isLeast {
		sign = "≥"
	}
	return fmt.Sprintf("%s  %-52s %v × %s (%s %.2f)",
		word, v.what, v.figure, v.beside, sign, v.bound)
}

// judge holds all cells against the goals, except those that ask the leader or at a fixed rate.
func judge(cells []cell) []verdict {
	var all []verdict
	for _, one := range cells {
		if one.clients < judgedAt || one.atLeader || one.rate > 0 || one.workload == keepAlive {
			continue
		}
		add := func(what string, figure func(sample) float64, bound float64, isLeast bool) {
			if found, ok := one.ratio(holdfastSide, figure); ok {
				what = fmt.Sprintf("%s, %d clients: %s", one.workload, one.clients, what)
				all = append(all, verdict{what, found, bound, isLeast, etcdName})
			}
		}
		for _, goal := range goals {
			if goal.workload != one.workload || one.clients != judgedAt {
				continue
			}
			add("CPU per operation", sample.micros, goal.cheaper, false)
			if goal.faster > 0 {
				add("operations per second", perSecondOf, goal.faster, true)
			}
		}
		if one.workload == "put" && one.clients == judgedAt {
			add("memory of all servers", residentOf, mostMemory, false)
		}
		add("p99", p99Of, 1, false)
	}
	return all
}

// judgeNative holds puts by the etcd API against puts by Holdfast's own, which were measured one
// behind the other in each round.
func judgeNative(pairs []nativePair) []verdict {
	if len(pairs) == 0 {
		return nil
	}
	var ratios []float64
	for _, pair := range pairs {
		ratios = append(ratios, pair.etcd.micros()/pair.native.micros())
	}
	what := fmt.Sprintf("put by the etcd API, %d clients: CPU per operation", judgedAt)
	return []verdict{{what, spreadOf(ratios), mostOfNative, false, "native put's"}}
}

// summarize counts what is missed, failed cells included, and says so in one line.
func summarize(verdicts []verdict, failed []string) (string, int) {
	missed := len(failed)
	for _, one := range verdicts {
		if !one.met() {
			missed++
		}
	}
	return fmt.Sprintf("bench-etcd: %d figures judged, %d missed (%d cells failed)",
		len(verdicts), missed, len(failed)), missed
}
