package main

import (
	"encoding/json"
	"fmt"
	"os"
	"strings"
)

// growthKeysMin is the first checkpoint of `holdfast bench scale`.
const growthKeysMin = 1_000_000

// growData loads one node in random order, and compares its costs with those at a million keys.
func growData(s *session) {
	scale := s.command(s.holdfast, "bench", "scale", "--random-order", "--keys", fmt.Sprint(s.keys),
		"--overwrites", fmt.Sprint(growthKeysMin), "--seconds", "5", "-o", "json")
	scale.Stderr = os.Stderr
	// Unlike SIGKILL, this lets the command stop its node.
	scale.Cancel, scale.WaitDelay = func() error { return scale.Process.Signal(os.Interrupt) }, stepLimit
	output, err := scale.Output()
	s.require(err == nil, "%v: %v\n%s", scale, err, output)
	var report benchReport
	s.check(json.Unmarshal(output, &report))

	cpu := map[string]series{}
	for _, row := range report.Rows {
		cpu[row.Workload] = series{row.CPU}
	}
	few, many := fmt.Sprint(growthKeysMin, " keys: "), fmt.Sprint(s.keys, " keys: ")
	s.report("Large node, keys", "", series{float64(s.keys)}, limit{})
	for _, phase := range []string{"load", "batch put", "put", "batch get", "get"} {
		l := limit{AtMost: 1.6}
		if strings.HasSuffix(phase, "get") {
			l.AtMost = 2
		}
		s.require(cpu[few+phase] != nil && cpu[many+phase] != nil, "the phase %q is missing", phase)
		s.compare("Large node, "+phase, "µs", cpu[many+phase], "a million keys", cpu[few+phase], l)
	}
	for _, finding := range report.Findings {
		if what, ok := strings.CutPrefix(finding.What, many); ok && finding.Unit != "times" {
			s.report("Large node, "+what, finding.Unit, series{finding.Value}, limit{AtMost: finding.AtMost})
		}
	}
}
