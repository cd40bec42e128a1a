package main

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"slices"
)

const met, missed = "met", "missed"

// A figure is the median of a series, with its lowest and highest value.
type figure struct {
	Name  string  `json:"name"`
	Unit  string  `json:"unit"`
	Value float64 `json:"value"`
	Low   float64 `json:"low"`
	High  float64 `json:"high"`
	limit
	Verdict string `json:"verdict,omitempty"`
}

// A limit bounds a figure from one side. The zero value is no limit.
type limit struct {
	AtMost  float64 `json:"at_most,omitempty"`
	AtLeast float64 `json:"at_least,omitempty"`
}

// A series has one value for each round.
type series []float64

func (a series) median() float64 {
	sorted := slices.Sorted(slices.Values(a))
	return (sorted[(len(sorted)-1)/2] + sorted[len(sorted)/2]) / 2
}

// over divides the values of the same round, which cancels a drift in the machine's speed.
func (a series) over(b series) (ratios series) {
	for round := range a {
		ratios = append(ratios, a[round]/b[round])
	}
	return ratios
}

// report prints and records a figure. crates/dev/benchpage finds it by its name.
func (s *session) report(name, unit string, values series, l limit) {
	f := figure{name, unit, values.median(), slices.Min(values), slices.Max(values), l, ""}
	line := fmt.Sprintf("%-62s %10.2f %-3s", name, f.Value, unit)
	if len(values) > 1 {
		line += fmt.Sprintf(" (%.2f to %.2f)", f.Low, f.High)
	}
	verdicts := map[bool]string{true: met, false: missed}
	if l.AtMost != 0 {
		f.Verdict = verdicts[f.Value <= l.AtMost]
		line += fmt.Sprintf("  at most %g: %s", l.AtMost, f.Verdict)
	} else if l.AtLeast != 0 {
		f.Verdict = verdicts[f.Value >= l.AtLeast]
		line += fmt.Sprintf("  at least %g: %s", l.AtLeast, f.Verdict)
	}
	fmt.Println(line)
	s.figures = append(s.figures, f)
}

// compare reports a series, the baseline that it is compared with, and their ratio, which has the limit.
func (s *session) compare(name, unit string, values series, baseline string, base series, l limit) {
	if !slices.ContainsFunc(s.figures, func(f figure) bool { return f.Name == name }) {
		s.report(name, unit, values, limit{})
	}
	s.report(name+": "+baseline, unit, base, limit{})
	s.report(name+" / "+baseline, "×", values.over(base), l)
}

func writeJSON(o options, workload string, figures []figure, failure error) error {
	if o.json == "" {
		return nil
	}
	result := map[string]any{
		"rounds": o.rounds, "seconds": o.duration.Seconds(), "figures": append([]figure{}, figures...),
	}
	if failure != nil {
		result["failure"] = failure.Error()
	}
	text, err := json.MarshalIndent(result, "", " ")
	if err != nil {
		return err
	}
	if err := os.MkdirAll(o.json, 0o755); err != nil {
		return err
	}
	return os.WriteFile(filepath.Join(o.json, workload+".json"), text, 0o644)
}
