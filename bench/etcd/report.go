package main

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"runtime"
	"strings"
)

// tableOf is the result as a table of Markdown.
func tableOf(cells []cell) string {
	if len(cells) == 0 {
		return ""
	}
	var text strings.Builder
	text.WriteString("| workload | clients | sent to | system | CPU per operation | relative to etcd " +
		"| operations/s | p50 | p99 | p99.9 | client CPU | memory of all servers " +
		"| disk space | peak memory of one server | peak disk space |\n" +
		"|---|--:|---|---|--:|--:|--:|--:|--:|--:|--:|--:|--:|--:|--:|\n")
	for _, one := range cells {
		for system, name := range names {
			s, ok := one.medians(system)
			if !ok {
				continue
			}
			ratio := ""
			if found, ok := one.ratio(system, sample.micros); ok && system != etcdSide {
				ratio = found.String()
			}
			if found, ok := one.ratioTo(tunedSide, system, sample.micros); ok && system == holdfastSide {
				ratio += "; to tuned etcd: " + found.String()
			}
			fmt.Fprintf(&text,
				"| %s | %d | %s | %s | %.1f µs | %s | %.0f | %v | %v | %v | %.1f µs "+
					"| %d MiB | %d MiB | %d MiB | %d MiB |\n",
				one.workload, one.clients, one.asked(), name, s.micros(), ratio, s.perSecond,
				s.p50, s.p99, s.p999, float64(s.client.Nanoseconds())/1e3,
				s.resident>>20, s.disk>>20, s.peak.resident>>20, s.peak.disk>>20)
		}
	}
	return text.String()
}

// outageTable is the time without service as a table of Markdown.
func outageTable(all []outage) string {
	if len(all) == 0 {
		return ""
	}
	var text strings.Builder
	text.WriteString("\n| fault | system | seconds without a successful put |\n|---|---|--:|\n")
	for _, one := range all {
		fmt.Fprintf(&text, "| %s | %s | %v |\n", one.fault, one.system, spreadOf(one.times))
	}
	return text.String()
}

func writeReport(
	o *options, r *result, cells []cell, verdicts []verdict, summary string,
) error {
	if err := os.MkdirAll(o.report, 0o755); err != nil {
		return err
	}
	var text strings.Builder
	fmt.Fprintf(&text, "# Holdfast compared with etcd: full report\n\n")
	fmt.Fprintf(&text, "This report lists every measurement of one run. It compares three nodes of "+
		"%s with three nodes of Holdfast %s (%s), on one machine with %d cores (%s) that they share "+
		"with the client. Each row is the median of %d rounds of %v (lists: %v). Ratios compare figures of the "+
		"same round, with quartiles in parentheses. See [the method](../README.md).\n\n",
		o.etcdVersion, o.version, o.built, runtime.NumCPU(), processor(), o.rounds, o.time,
		o.time*listTimes)
	fmt.Fprintf(&text, "Command: `%s`. The tuned etcd has `GOGC=400` and `--snapshot-count "+
		"100000`. The lists read from %d keys of 1 KiB with ten versions each.\n\n",
		command(o), o.listKeys)
	text.WriteString(tableOf(cells) + outageTable(r.outages))
	fmt.Fprintf(&text, "\n## Targets\n\n%s.\n\n```text\n", summary)
	for _, one := range verdicts {
		fmt.Fprintln(&text, one)
	}
	for _, one := range r.failed {
		fmt.Fprintf(&text, "FAILED  %s\n", one)
	}
	text.WriteString("```\n")
	return os.WriteFile(filepath.Join(o.report, "report.md"), []byte(text.String()), 0o644)
}

// writeJSON writes the medians of etcd and Holdfast for crates/dev/benchpage.
func writeJSON(o *options, r *result, cells []cell) error {
	type object = map[string]any
	figures := func(one cell, system int) object {
		s, _ := one.medians(system)
		return object{
			"cpu_us": s.micros(), "per_second": s.perSecond, "p99_ms": s.p99.Seconds() * 1e3,
			"memory_bytes": s.resident, "disk_bytes": s.disk,
		}
	}
	rows, faults := []object{}, []object{}
	for _, one := range cells {
		if ratio, ok := one.ratio(holdfastSide, sample.micros); ok {
			rows = append(rows, object{
				"workload": one.workload, "clients": one.clients, "at_leader": one.atLeader,
				"etcd": figures(one, etcdSide), "holdfast": figures(one, holdfastSide),
				"cpu_ratio": []float64{ratio.low, ratio.median, ratio.high},
			})
		}
	}
	for _, one := range r.outages {
		faults = append(faults, object{
			"fault": one.fault, "system": one.system, "seconds": spreadOf(one.times).median,
		})
	}
	text, err := json.Marshal(object{
		"holdfast_version": o.version, "etcd_version": o.etcdVersion, "built": o.built,
		"cores": runtime.NumCPU(), "processor": processor(),
		"rounds": o.rounds, "seconds": o.time.Seconds(), "list_seconds": (o.time * listTimes).Seconds(),
		"cells": rows, "outages": faults, "failed": len(r.failed),
	})
	if err != nil {
		return err
	}
	return os.WriteFile(o.json, text, 0o644)
}

// processor is the model of this machine's processors.
func processor() string {
	text, _ := os.ReadFile("/proc/cpuinfo")
	if found := regexp.MustCompile(`model name\s*: (.*)`).FindSubmatch(text); found != nil {
		return string(found[1])
	}
	return "unknown model"
}

// command repeats the run.
func command(o *options) string {
	text := fmt.Sprintf("make bench-etcd SECONDS=%v ROUNDS=%d", o.time.Seconds(), o.rounds)
	if o.scale != 100 {
		text += fmt.Sprintf(" SCALE=%d", o.scale)
	}
	clients := strings.Trim(fmt.Sprint(o.clients), "[]")
	if clients != "" && clients != "1 64 512" {
		text += " CLIENTS=" + strings.ReplaceAll(clients, " ", ",")
	}
	if o.only != "" {
		text += fmt.Sprintf(" ONLY=%q", o.only)
	}
	return text
}
