package main

import (
	"context"
	"strings"
	"testing"
	"time"
)

// compared returns a comparison of one cell, from the CPU time of each system in each round. A
// time of 0 is a missing reading.
func compared(l load, rounds ...[systems]float64) *comparison {
	c := cell{l, make([][systems]reading, len(rounds))}
	for round, times := range rounds {
		for system, cpu := range times {
			if cpu > 0 {
				c.rounds[round][system] = reading{perSecond: 1e6 / cpu, serverCPU: cpu, p99: cpu, resident: mib}
			}
		}
	}
	return &comparison{cells: []cell{c}}
}

func TestRatiosCompareTheSameRound(t *testing.T) {
	// The machine was ten times as slow in the last round, and the tuned etcd missed the first.
	r := compared(load{kind: "put", clients: judgedAt},
		[...]float64{400, 0, 100}, [...]float64{440, 220, 110}, [...]float64{4000, 2000, 1000})
	for system, want := range map[int]string{holdfastSide: "0.25 (0.25 to 0.25)", tunedSide: "0.50 (0.50 to 0.50)"} {
		if got := r.cells[0].ratios(system, etcdSide, serverCPU).quartiles(); got != want {
			t.Errorf("%s: %v, wanted %v", systemNames[system], got, want)
		}
	}
	// CPU time, throughput, memory and p99 are judged.
	if summary := r.summarize(map[string]int{}); !strings.Contains(summary, "4 figures judged, 0 missed") {
		t.Error(summary, r.targets())
	}
}

func TestCellsThatChanceOrTheRateDecidesAreNotJudged(t *testing.T) {
	for _, l := range []load{
		{kind: "put", clients: 1, atLeader: true},
		{kind: "put", clients: judgedAt, atLeader: true},
		{kind: "put, rate 25 %", clients: 512, rate: 100},
		{kind: keepAlive, clients: judgedAt},
	} {
		if targets := compared(l, [...]float64{1, 0, 100}).targets(); len(targets) > 0 {
			t.Errorf("%v: %v", l, targets)
		}
	}
}

func TestAMissedGoalCountsAsFailedCellsDo(t *testing.T) {
	r := compared(load{kind: "range linearizable", clients: judgedAt}, [...]float64{100, 0, 60})
	r.failed = []string{"etcd, watch: it ended"}
	verdicts := map[string]int{}
	summary := r.summarize(verdicts)
	if verdicts[missed] != 2 || !strings.Contains(summary, "2 figures judged, 2 missed (1 cells failed)") {
		t.Errorf("%v: %s", verdicts, summary)
	}
}

func TestQuartilesLieBetweenTheValuesNextToThem(t *testing.T) {
	if got := (series{4, 1, 3, 2}).quartiles(); got != "2.50 (1.75 to 3.25)" {
		t.Error(got)
	}
}

func TestOnlyChoosesCellsByParts(t *testing.T) {
	o := options{concurrency: []int{1, 64, 512}, cells: "watch,keep-alive"}
	var got []string
	for _, at := range o.loads() {
		got = append(got, at.String())
	}
	want := []string{
		"watch, 1 clients, sent to leader", "watch, 64 clients, sent to all",
		"watch, 64 clients, sent to leader", "watch, 512 clients, sent to all",
	}
	if len(got) != 8 || strings.Join(got[:4], "; ") != strings.Join(want, "; ") {
		t.Errorf("%q", got)
	}
}

func TestNothingToMeasureIsAnError(t *testing.T) {
	s := &session{options: options{directory: t.TempDir(), concurrency: []int{64}, rounds: 1, cells: "puts"}}
	if s.run(context.Background(), compareWithEtcd) == nil {
		t.Error("a name that fits no cell passes")
	}
}

func TestTheReportNamesTheCommandThatRepeatsIt(t *testing.T) {
	o := options{duration: 2 * time.Second, rounds: 1, scale: 10, cells: "put,list"}
	if got := o.makeCommand(); got != `make bench-etcd SECONDS=2 ROUNDS=1 SCALE=10 ONLY="put,list"` {
		t.Error(got)
	}
}

func TestEverySystemOfACellComesFirstInTurn(t *testing.T) {
	for _, at := range []load{{clients: judgedAt}, {clients: 1, atLeader: true}} {
		taking := len(at.order(0))
		firsts := map[int]bool{}
		for turn := range taking {
			firsts[at.order(turn)[0]] = true
		}
		if len(firsts) != taking || firsts[tunedSide] != (at.clients == judgedAt) {
			t.Errorf("%v: of %d systems, these come first: %v", at, taking, firsts)
		}
	}
}
