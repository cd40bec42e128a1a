package main

import (
	"cmp"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"runtime"
	"strings"
)

// builds describe the origin of the binaries, by the name of their directory.
var builds = map[string]string{
	"dist": "`--profile dist`", "guided": "`make dist`", "static": "`deploy/build`", "release": "`--release`",
}

// report prints the tables and targets, writes report.md, and sets the result for -json.
func (r *comparison) report(s *session) {
	tables, summary := r.cellTable()+r.outageTable(), r.summarize(s.verdicts)
	var verdicts strings.Builder
	for _, t := range r.targets() {
		fmt.Fprintln(&verdicts, t)
	}
	for _, failure := range r.failed {
		fmt.Fprintf(&verdicts, "FAILED  %s\n", failure)
	}
	fmt.Println(tables + verdicts.String() + summary)

	version := firstMatch(s.output(s.holdfast, "--version"), ` (.*)`)
	etcdVersion := "etcd " + firstMatch(s.output(s.etcd, "--version"), `etcd Version: (.*)`)
	built := cmp.Or(builds[filepath.Base(filepath.Dir(s.holdfast))], "from `HOLDFAST_BINARY`")
	cpuInfo, _ := os.ReadFile("/proc/cpuinfo")
	processor := firstMatch(cpuInfo, `model name\s*: (.*)`)
	s.result = object{
		"holdfast_version": version, "etcd_version": etcdVersion, "built": built,
		"cores": runtime.NumCPU(), "processor": processor,
		"rounds": s.rounds, "seconds": s.duration.Seconds(), "list_seconds": (s.duration * listTimes).Seconds(),
		"cells": r.cellObjects(), "outages": r.outageObjects(), "failed": len(r.failed),
	}
	if s.reportDirectory == "" {
		return
	}
	page := fmt.Appendf(nil, "# Holdfast compared with etcd: full report\n\n"+
		"This report lists every measurement of one run. It compares three nodes of "+
		"%s with three nodes of Holdfast %s (%s), on one machine with %d cores (%s) that they share "+
		"with the client. Each row is the median of %d rounds of %v (lists: %v). Ratios compare figures of the "+
		"same round, with quartiles in parentheses. See [the method](../etcd.md).\n\n",
		etcdVersion, version, built, runtime.NumCPU(), processor, s.rounds, s.duration, s.duration*listTimes)
	page = fmt.Appendf(page, "Command: `%s`. The tuned etcd has `GOGC=400` and `--snapshot-count "+
		"100000`. The lists read from %d keys of 1 KiB with ten versions each.\n\n", s.makeCommand(), s.listKeys())
	page = fmt.Appendf(page, "%s\n## Targets\n\n%s.\n\n```text\n%s```\n", tables, summary, &verdicts)
	s.check(writeFile(s.reportDirectory, "report.md", page))
}

func firstMatch(text []byte, pattern string) string {
	if found := regexp.MustCompile(pattern).FindSubmatch(text); found != nil {
		return string(found[1])
	}
	return "unknown"
}

func printReading(round, system int, l load, got reading) {
	fmt.Printf("round %d  %-11s %-20s %4d clients, %-6s %9.0f/s  p50 %9v  p99 %9v  p99.9 %9v  "+
		"%6.1f µs CPU  %5.1f µs of the client  %d MiB\n", round+1, systemNames[system], l.kind, l.clients,
		l.sentTo(), got[perSecond], microseconds(got[p50]), microseconds(got[p99]), microseconds(got[p999]),
		got[serverCPU], got[clientCPU], mebibytes(got[resident]))
}

func (r *comparison) cellTable() string {
	if len(r.cells) == 0 {
		return ""
	}
	text := "| workload | clients | sent to | system | CPU per operation | relative to etcd " +
		"| operations/s | p50 | p99 | p99.9 | client CPU | memory of all servers " +
		"| disk space | peak memory of one server | peak disk space |\n" +
		"|---|--:|---|---|--:|--:|--:|--:|--:|--:|--:|--:|--:|--:|--:|\n"
	for _, c := range r.cells {
		for system, name := range systemNames {
			m := c.medians(system)
			if m == nil {
				continue
			}
			ratio := ""
			if found := c.ratios(system, etcdSide, serverCPU); len(found) > 0 && system != etcdSide {
				ratio = found.quartiles()
			}
			if found := c.ratios(system, tunedSide, serverCPU); len(found) > 0 && system == holdfastSide {
				ratio += "; to tuned etcd: " + found.quartiles()
			}
			text += fmt.Sprintf("| %s | %d | %s | %s | %.1f µs | %s | %.0f | %v | %v | %v | %.1f µs "+
				"| %d MiB | %d MiB | %d MiB | %d MiB |\n",
				c.kind, c.clients, c.sentTo(), name, m[serverCPU], ratio, m[perSecond],
				microseconds(m[p50]), microseconds(m[p99]), microseconds(m[p999]), m[clientCPU],
				mebibytes(m[resident]), mebibytes(m[diskUsed]), mebibytes(m[peakResident]), mebibytes(m[peakDisk]))
		}
	}
	return text
}

func (r *comparison) outageTable() string {
	if len(r.outages) == 0 {
		return ""
	}
	text := "\n| fault | system | seconds without a successful put |\n|---|---|--:|\n"
	for _, o := range r.outages {
		text += fmt.Sprintf("| %s | %s | %s |\n", o.fault, o.system, o.seconds.quartiles())
	}
	return text
}

// cellObjects returns the medians of etcd and Holdfast, as crates/dev/benchpage reads them.
func (r *comparison) cellObjects() []object {
	figures := func(m reading) object {
		return object{
			"cpu_us": m[serverCPU], "per_second": m[perSecond], "p99_ms": m[p99] / 1e3,
			"memory_bytes": m[resident], "disk_bytes": m[diskUsed],
		}
	}
	all := []object{}
	for _, c := range r.cells {
		if ratios := c.ratios(holdfastSide, etcdSide, serverCPU); len(ratios) > 0 {
			all = append(all, object{
				"workload": c.kind, "clients": c.clients, "at_leader": c.atLeader,
				"etcd": figures(c.medians(etcdSide)), "holdfast": figures(c.medians(holdfastSide)),
				"cpu_ratio": series{ratios.quantile(0.25), ratios.median(), ratios.quantile(0.75)},
			})
		}
	}
	return all
}

func (r *comparison) outageObjects() []object {
	all := []object{}
	for _, o := range r.outages {
		all = append(all, object{"fault": o.fault, "system": o.system, "seconds": o.seconds.median()})
	}
	return all
}

// makeCommand returns the command that repeats the run.
func (o options) makeCommand() string {
	text := fmt.Sprintf("make bench-etcd SECONDS=%v ROUNDS=%d", o.duration.Seconds(), o.rounds)
	if o.scale != 100 {
		text += fmt.Sprintf(" SCALE=%d", o.scale)
	}
	if clients := commaSeparated(o.concurrency); clients != "" && clients != concurrencyDefault {
		text += " CLIENTS=" + clients
	}
	if o.cells != "" {
		text += fmt.Sprintf(" ONLY=%q", o.cells)
	}
	return text
}
