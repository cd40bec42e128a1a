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
	text.WriteString("![CPU per operation](plot.svg)\n\n")
	text.WriteString(tableOf(cells) + outageTable(r.outages))
	fmt.Fprintf(&text, "\n## Targets\n\n%s.\n\n```text\n", summary)
	for _, one := range verdicts {
		fmt.Fprintln(&text, one)
	}
	for _, one := range r.failed {
		fmt.Fprintf(&text, "FAILED  %s\n", one)
	}
	text.WriteString("```\n")
	report := filepath.Join(o.report, "report.md")
	if err := os.WriteFile(report, []byte(text.String()), 0o644); err != nil {
		return err
	}
	return os.WriteFile(filepath.Join(o.report, "plot.svg"), []byte(plot(cells)), 0o644)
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
		"holdfast_version": o.version, "etcd_version": o.etcdVersion,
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

// Measures of the plot, in pixels.
const (
	plotWidth, barHeight   = 640, 12
	labelWidth, panelWidth = 300, 300
	top, gap               = 50, 14
)

var colours = [systems]string{"#9aa5b1", "#d3a55b", "#1f6feb"}

// plot draws the CPU per operation of all systems as bars, each cell to a scale of its own: they
// differ too much for a common one.
func plot(cells []cell) string {
	// What is written beside the longest bar.
	const textWidth = 90
	var bars strings.Builder
	y := top
	for _, one := range cells {
		fmt.Fprintf(&bars, `<text x="10" y="%d">%s, %d clients, sent to %s</text>`+"\n",
			y+barHeight-1, one.workload, one.clients, one.asked())
		most := 1e-9
		for system := range names {
			if s, ok := one.medians(system); ok {
				most = max(most, s.micros())
			}
		}
		for system := range names {
			s, ok := one.medians(system)
			if !ok {
				continue
			}
			width := float64(panelWidth-textWidth) * s.micros() / most
			fmt.Fprintf(&bars, `<rect x="%d" y="%d" width="%.1f" height="%d" fill="%s"/>`+"\n",
				labelWidth, y, width, barHeight, colours[system])
			fmt.Fprintf(&bars, `<text x="%.1f" y="%d">%.0f µs</text>`+"\n",
				labelWidth+width+4, y+barHeight-1, s.micros())
			y += barHeight + 2
		}
		y += gap
	}
	var svg strings.Builder
	fmt.Fprintf(&svg, `<svg xmlns="http://www.w3.org/2000/svg" width="%d" height="%d" `+
		`font-family="sans-serif" font-size="12">`+"\n", plotWidth, y)
	fmt.Fprintf(&svg, `<rect width="%d" height="%d" fill="white"/>`+"\n", plotWidth, y)
	svg.WriteString(`<text x="10" y="20">`)
	for system, name := range names {
		fmt.Fprintf(&svg, `<tspan fill="%s">■ %s</tspan> `, colours[system], name)
	}
	fmt.Fprintf(&svg, `</text>`+"\n"+
		`<text x="%d" y="20" font-weight="bold">CPU per operation, µs</text>`+"\n", labelWidth)
	svg.WriteString(bars.String() + "</svg>\n")
	return svg.String()
}
