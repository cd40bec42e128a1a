package main

import (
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
	text.WriteString("| workload | clients | asked | system | CPU per operation | times etcd's " +
		"| operations/s | p50 | p99 | p99.9 | CPU of the client | memory of all servers " +
		"| space on disk | peak of one server: memory | space |\n" +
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
				ratio += "; the tuned one's: " + found.String()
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
	fmt.Fprintf(&text, "# Holdfast's etcd API beside etcd\n\n")
	fmt.Fprintf(&text, "%s and Holdfast, three nodes each, on one machine with %d cores (%s) "+
		"that they share with the client. Holdfast is %s. Every cell was measured %d times for "+
		"%v, the systems taking turns. CPU is that of all server processes. Figures are medians; "+
		"ratios are those of the same round, with quartiles. [How to read them](reading.md).\n\n",
		o.etcdVersion, runtime.NumCPU(), processor(), o.built, o.rounds, o.time)
	fmt.Fprintf(&text, "Made by `%s`. The tuned etcd has `GOGC=400` and `--snapshot-count "+
		"100000`. Keys that are listed: %d, of 1 KiB, with ten versions each.\n\n",
		command(o), o.listKeys)
	text.WriteString("![CPU per operation](plot.svg)\n\n")
	text.WriteString(tableOf(cells) + outageTable(r.outages))
	fmt.Fprintf(&text, "\n## What had to come out\n\n%s.\n\n```text\n", summary)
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
		fmt.Fprintf(&bars, `<text x="10" y="%d">%s, %d clients asking %s</text>`+"\n",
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
