package main

import "fmt"

const (
	// judgedAt is the number of clients at which CPU time is judged, and from which p99 is.
	judgedAt = 64
	// keepAlive is not judged. Most clients connect to followers, and an etcd follower forwards each
	// renewal as an HTTP request of its own, which is what the row then measures.
	keepAlive = "lease keep-alive"
	// nativeRatioMax bounds the CPU time of a put through the etcd API, relative to a native put.
	nativeRatioMax = 1.1
	// memoryRatioMax bounds the memory of all servers, relative to etcd's.
	memoryRatioMax = 1.2
)

// goals bound Holdfast's CPU time per operation and its throughput, relative to etcd's. Where
// servers and client share the cores, one figure largely follows from the other.
var goals = map[string]struct{ cpu, throughput limit }{
	"put":                {limit{AtMost: 0.25}, limit{AtLeast: 3.3}},
	"range linearizable": {cpu: limit{AtMost: 0.5}},
	"range serializable": {cpu: limit{AtMost: 0.5}},
	"mix 90/10":          {cpu: limit{AtMost: 0.5}},
	"txn CAS":            {limit{AtMost: 0.25}, limit{AtLeast: 3.3}},
	"observed CAS":       {limit{AtMost: 0.25}, limit{AtLeast: 4}},
}

// values returns one figure of a system, for all rounds that have it.
func (c cell) values(system int, name string) (all series) {
	for _, round := range c.rounds {
		if round[system] != nil {
			all = append(all, round[system][name])
		}
	}
	return all
}

// medians returns the median of each figure of a system, or nil if it has none.
func (c cell) medians(system int) reading {
	for _, round := range c.rounds {
		if round[system] != nil {
			medians := reading{}
			for name := range round[system] {
				medians[name] = c.values(system, name).median()
			}
			return medians
		}
	}
	return nil
}

// ratios divides a figure of a system by that of the base, in all rounds that have both.
func (c cell) ratios(system, base int, name string) (all series) {
	for _, round := range c.rounds {
		if round[system] != nil && round[base][name] > 0 {
			all = append(all, round[system][name]/round[base][name])
		}
	}
	return all
}

// A target is a limit on the ratio of one of Holdfast's figures to a baseline.
type target struct {
	what, baseline string
	ratios         series
	limit
}

func (t target) verdict() string { return t.judge(t.ratios.median()) }

func (t target) String() string {
	word, sign := "met   ", "≤"
	if t.verdict() == missed {
		word = "MISSED"
	}
	if t.AtLeast != 0 {
		sign = "≥"
	}
	return fmt.Sprintf("%s  %-52s %s × %s (%s %.2f)",
		word, t.what, t.ratios.quartiles(), t.baseline, sign, max(t.AtLeast, t.AtMost))
}

// targets covers all cells with enough clients, except those at the leader or at a fixed rate.
func (r *comparison) targets() (all []target) {
	for _, c := range r.cells {
		if c.clients < judgedAt || c.atLeader || c.rate > 0 || c.kind == keepAlive {
			continue
		}
		add := func(what, name string, l limit) {
			if ratios := c.ratios(holdfastSide, etcdSide, name); len(ratios) > 0 && l != (limit{}) {
				what = fmt.Sprintf("%s, %d clients: %s", c.kind, c.clients, what)
				all = append(all, target{what, "etcd's", ratios, l})
			}
		}
		if c.clients == judgedAt {
			add("CPU per operation", serverCPU, goals[c.kind].cpu)
			add("operations per second", perSecond, goals[c.kind].throughput)
			if c.kind == "put" {
				add("memory of all servers", resident, limit{AtMost: memoryRatioMax})
			}
		}
		add("p99", p99, limit{AtMost: 1})
	}
	if len(r.native) > 0 {
		what := fmt.Sprintf("put by the etcd API, %d clients: CPU per operation", judgedAt)
		all = append(all, target{what, "native put's", r.native, limit{AtMost: nativeRatioMax}})
	}
	return all
}

// summarize counts the verdicts, in which a failed cell is a missed target, and describes them.
func (r *comparison) summarize(verdicts map[string]int) string {
	targets := r.targets()
	verdicts[missed] += len(r.failed)
	for _, t := range targets {
		verdicts[t.verdict()]++
	}
	return fmt.Sprintf("bench-etcd: %d figures judged, %d missed (%d cells failed)",
		len(targets), verdicts[missed], len(r.failed))
}
