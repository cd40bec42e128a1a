package main

import (
	"bytes"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

// rounds are samples of one system whose CPU per operation was so many microseconds, one a round.
func rounds(system int, at place, micros ...int) []sample {
	var all []sample
	for round, one := range micros {
		all = append(all, sample{
			place: at, system: system, round: round, perSecond: 1e6 / float64(one),
			cpu: time.Duration(one) * time.Microsecond, p99: time.Duration(one) * time.Millisecond,
			resident: 100 << 20,
		})
	}
	return all
}

func TestRatiosCompareTheSameRound(t *testing.T) {
	at := place{workload: "put", clients: judgedAt}
	// The machine was ten times as slow in the last round, and the tuned etcd missed the first.
	all := rounds(etcdSide, at, 400, 440, 4000)
	all = append(all, rounds(holdfastSide, at, 100, 110, 1000)...)
	all = append(all, rounds(tunedSide, at, 1, 220, 2000)[1:]...)
	cells := cellsOf(all)
	if len(cells) != 1 {
		t.Fatalf("%d cells of one place", len(cells))
	}
	for system, want := range map[int]float64{holdfastSide: 0.25, tunedSide: 0.5} {
		got, ok := cells[0].ratio(system, sample.micros)
		if !ok || got != (spread{want, want, want}) {
			t.Errorf("%s: %v, wanted %v", names[system], got, want)
		}
	}
	verdicts := judge(cells)
	for _, one := range verdicts {
		if !one.met() {
			t.Errorf("missed: %v", one)
		}
	}
	if len(verdicts) != 4 {
		t.Errorf("CPU, operations, memory and p99 are judged, not %v", verdicts)
	}
}

func TestCellsThatChanceOrTheRateDecidesAreNotJudged(t *testing.T) {
	for _, at := range []place{
		{workload: "put", clients: 1, atLeader: true},
		{workload: "put", clients: judgedAt, atLeader: true},
		{workload: "put, rate 25 %", clients: 512, rate: 100},
		{workload: keepAlive, clients: judgedAt},
	} {
		all := append(rounds(etcdSide, at, 1), rounds(holdfastSide, at, 100)...)
		if verdicts := judge(cellsOf(all)); len(verdicts) > 0 {
			t.Errorf("%v: %v", at, verdicts)
		}
	}
}

func TestAMissedGoalCountsAsFailedCellsDo(t *testing.T) {
	at := place{workload: "range linearizable", clients: judgedAt}
	all := append(rounds(etcdSide, at, 100), rounds(holdfastSide, at, 60)...)
	summary, missed := summarize(judge(cellsOf(all)), []string{"etcd, watch: it ended"})
	if missed != 2 || !strings.Contains(summary, "2 figures judged, 2 missed (1 cells failed)") {
		t.Errorf("%d: %s", missed, summary)
	}
}

func TestASpreadLiesBetweenTheFiguresNextToIt(t *testing.T) {
	if got := spreadOf([]float64{4, 1, 3, 2}); got != (spread{1.75, 2.5, 3.25}) {
		t.Error(got)
	}
	if got := spreadOf(nil); got != (spread{}) {
		t.Error(got)
	}
}

func TestOnlyChoosesCellsByParts(t *testing.T) {
	o := &options{clients: []int{1, 64, 512}, only: "watch,keep-alive"}
	var got []string
	for _, at := range places(o) {
		got = append(got, at.String())
	}
	want := []string{
		"watch, 1 clients asking leader", "watch, 64 clients asking all",
		"watch, 64 clients asking leader", "watch, 512 clients asking all",
	}
	if len(got) != 8 || strings.Join(got[:4], "; ") != strings.Join(want, "; ") {
		t.Errorf("%q", got)
	}
}

func TestNothingToMeasureIsAnError(t *testing.T) {
	if _, err := measured(&options{clients: []int{64}, rounds: 1, only: "puts"}); err == nil {
		t.Error("a name that fits no cell passes")
	}
}

func TestTheReportNamesTheCommandThatRepeatsIt(t *testing.T) {
	o := &options{time: 2 * time.Second, rounds: 1, scale: 10, only: "put,list"}
	if got := command(o); got != `make bench-etcd SECONDS=2 ROUNDS=1 SCALE=10 ONLY="put,list"` {
		t.Error(got)
	}
}

func TestSpaceIsThatOfAllFilesAndNotWhatTheyReserve(t *testing.T) {
	folder := t.TempDir()
	if err := os.MkdirAll(filepath.Join(folder, "inner"), 0o755); err != nil {
		t.Fatal(err)
	}
	for _, name := range []string{"one", "inner/two"} {
		data := bytes.Repeat([]byte("x"), 100_000)
		if err := os.WriteFile(filepath.Join(folder, name), data, 0o644); err != nil {
			t.Fatal(err)
		}
	}
	if err := os.WriteFile(filepath.Join(folder, "sparse"), nil, 0o644); err != nil {
		t.Fatal(err)
	}
	if err := os.Truncate(filepath.Join(folder, "sparse"), 1<<30); err != nil {
		t.Fatal(err)
	}
	if got := diskBytes(folder); got < 200_000 || got > 1_000_000 {
		t.Error(got)
	}
}

func TestEverySystemOfACellComesFirstInTurn(t *testing.T) {
	for _, at := range []place{{clients: judgedAt}, {clients: 1, atLeader: true}} {
		taking := len(orderOf(at, 0))
		firsts := map[int]bool{}
		for turn := range taking {
			firsts[orderOf(at, turn)[0]] = true
		}
		if len(firsts) != taking || firsts[tunedSide] != comparesTuned(at) {
			t.Errorf("%v: of %d systems, these come first: %v", at, taking, firsts)
		}
	}
}
