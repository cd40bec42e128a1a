package main

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"slices"
)

const met, missed = "met", "missed"

// An object is encoded as JSON.
type object = map[string]any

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

// judge returns met or missed, or nothing if there is no limit.
func (l limit) judge(value float64) string {
	switch {
	case l == limit{}:
		return ""
	case l.AtMost != 0 && value <= l.AtMost, l.AtLeast != 0 && value >= l.AtLeast:
		return met
	}
	return missed
}

// A series has one value for each round.
type series []float64

// quantile interpolates between the two nearest values.
func (a series) quantile(share float64) float64 {
	sorted := slices.Sorted(slices.Values(a))
	position := share * float64(len(sorted)-1)
	below := int(position)
	above := min(below+1, len(sorted)-1)
	return sorted[below] + (sorted[above]-sorted[below])*(position-float64(below))
}

func (a series) median() float64 { return a.quantile(0.5) }

// quartiles formats the median, with the quartiles in parentheses.
func (a series) quartiles() string {
	return fmt.Sprintf("%.2f (%.2f to %.2f)", a.median(), a.quantile(0.25), a.quantile(0.75))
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
	f := figure{name, unit, values.median(), slices.Min(values), slices.Max(values), l, l.judge(values.median())}
	line := fmt.Sprintf("%-62s %10.2f %-3s", name, f.Value, unit)
	if len(values) > 1 {
		line += fmt.Sprintf(" (%.2f to %.2f)", f.Low, f.High)
	}
	if l.AtMost != 0 {
		line += fmt.Sprintf("  at most %g: %s", l.AtMost, f.Verdict)
	} else if l.AtLeast != 0 {
		line += fmt.Sprintf("  at least %g: %s", l.AtLeast, f.Verdict)
	}
	fmt.Println(line)
	s.figures = append(s.figures, f)
	s.verdicts[f.Verdict]++
}

// compare reports a series, the baseline that it is compared with, and their ratio, which has the limit.
func (s *session) compare(name, unit string, values series, baseline string, base series, l limit) {
	if !slices.ContainsFunc(s.figures, func(f figure) bool { return f.Name == name }) {
		s.report(name, unit, values, limit{})
	}
	s.report(name+": "+baseline, unit, base, limit{})
	s.report(name+" / "+baseline, "×", values.over(base), l)
}

func (s *session) writeJSON(workload string, failure error) error {
	if s.json == "" {
		return nil
	}
	result := s.result
	if result == nil {
		result = object{"rounds": s.rounds, "seconds": s.duration.Seconds(), "figures": append([]figure{}, s.figures...)}
	}
	if failure != nil {
		result["failure"] = failure.Error()
	}
	text, err := json.MarshalIndent(result, "", " ")
	if err != nil {
		return err
	}
	return writeFile(s.json, workload+".json", text)
}

func writeFile(directory, name string, content []byte) error {
	if err := os.MkdirAll(directory, 0o755); err != nil {
		return err
	}
	return os.WriteFile(filepath.Join(directory, name), content, 0o644)
}
