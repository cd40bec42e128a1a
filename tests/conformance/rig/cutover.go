package rig

import (
	"encoding/json"
	"os"
	"path/filepath"
	"strings"
)

// CutOver is a running `holdfast etcd cut-over` whose switch command waits for the test.
type CutOver struct {
	*Process
	// gate is the directory through which the switch command and the test signal each other.
	gate string
}

// Report is what a successful cut-over prints.
type Report struct {
	// Revision is the last one of etcd.
	Revision int64 `json:"revision"`
	// PauseMs is the time for which writes were refused.
	PauseMs float64 `json:"pause_ms"`
	// SwitchMs is the time that the switch took.
	SwitchMs float64 `json:"switch_ms"`
}

// CutOver starts a cut-over from the etcd at the given endpoints.
func (h *Holdfast) CutOver(etcd []string, login Login, flags ...string) *CutOver {
	gate, err := os.MkdirTemp(h.t.Directory, "gate")
	h.t.Must("create a directory", err)
	h.t.Must("create a file", os.WriteFile(filepath.Join(gate, "hold"), nil, 0o600))
	// The loop also ends when the directory of the case is deleted.
	command := "cd '" + strings.ReplaceAll(gate, "'", `'\''`) + "' && touch reached && " +
		"while [ -e hold ]; do sleep 0.02; done && [ -e switched ]"
	flags = append(flags, "--switch", command, "-o", "json")
	return &CutOver{h.Migrate("cut-over", etcd, login, flags...), gate}
}

// AwaitSwitch returns when the switch command runs. etcd refuses writes then.
func (c *CutOver) AwaitSwitch() {
	c.t.Await("the switch command runs", func() error {
		c.MustRun()
		_, err := os.Stat(filepath.Join(c.gate, "reached"))
		return err
	})
}

// FailSwitch makes the switch command fail, now or when it is run.
func (c *CutOver) FailSwitch() {
	c.t.Must("release the switch command", os.Remove(filepath.Join(c.gate, "hold")))
}

// Switch does what an operator's command would do: it stops etcd, and points the address that the
// clients know at Holdfast. It then waits for the cut-over to succeed.
func (c *CutOver) Switch(etcd *Etcd, address *Forwarder, holdfast *Holdfast) Report {
	c.AwaitSwitch()
	etcd.KillAll()
	address.PointAt(holdfast.Endpoints)
	return c.Finish()
}

// PassSwitch makes the switch command succeed.
func (c *CutOver) PassSwitch() {
	c.t.Must("release the switch command",
		os.Rename(filepath.Join(c.gate, "hold"), filepath.Join(c.gate, "switched")))
}

// Finish makes the switch command succeed, and waits for the cut-over to succeed.
func (c *CutOver) Finish() Report {
	c.PassSwitch()
	lines := strings.TrimSpace(c.Succeeds())
	var report Report
	c.t.Must("parse "+lines, json.Unmarshal([]byte(lines), &report))
	c.t.Check(report.Revision > 0 && report.PauseMs > 0, "cut-over reported %s", lines)
	return report
}
