package rig

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"time"
)

// tailBytes is how much of a process's output a failure shows.
const tailBytes = 2_000

// Process is a command that a case has started. It is killed when the case ends.
type Process struct {
	t       *T
	name    string
	command *exec.Cmd
	exited  chan struct{}
	// The output goes to files: a pipe would stay open in the children of a killed process.
	stdout, stderr string
}

// Start starts a command with further variables, each NAME=VALUE. The settings and the profile of
// the user who runs the test are hidden from it.
func (t *T) Start(variables []string, binary string, arguments ...string) *Process {
	command := exec.Command(binary, arguments...)
	for _, variable := range os.Environ() {
		if !strings.HasPrefix(variable, "HOLDFAST_") && !strings.HasPrefix(variable, "ETCD") {
			command.Env = append(command.Env, variable)
		}
	}
	command.Env = append(append(command.Env, "XDG_CONFIG_HOME="+t.Directory), variables...)
	stdout, err := os.CreateTemp(t.Directory, "stdout")
	t.Must("create a file", err)
	defer stdout.Close()
	stderr, err := os.CreateTemp(t.Directory, "stderr")
	t.Must("create a file", err)
	defer stderr.Close()
	command.Stdout, command.Stderr = stdout, stderr
	words := append([]string{filepath.Base(binary)}, arguments[:min(len(arguments), 2)]...)
	p := &Process{t: t, name: strings.Join(words, " "), command: command,
		exited: make(chan struct{}), stdout: stdout.Name(), stderr: stderr.Name()}
	t.Must("start "+p.name, command.Start())
	go func() {
		_ = command.Wait()
		close(p.exited)
	}()
	t.Cleanup(func() error {
		p.Signal(syscall.SIGKILL)
		<-p.exited
		return nil
	})
	return p
}

// Signal sends a signal, unless the process has exited.
func (p *Process) Signal(signal syscall.Signal) { _ = p.command.Process.Signal(signal) }

// HasExited reports whether the process has exited.
func (p *Process) HasExited() bool {
	select {
	case <-p.exited:
		return true
	default:
		return false
	}
}

// MustRun ends the case if the process has exited.
func (p *Process) MustRun() {
	if p.HasExited() {
		p.t.Fatalf("%s exited early with code %d: %s", p.name, p.Wait(), p.Tail())
	}
}

// Wait returns the exit code, which is -1 after a signal.
func (p *Process) Wait() int {
	select {
	case <-p.exited:
	case <-time.After(2 * Patience):
		p.t.Fatalf("%s did not exit within %v: %s", p.name, 2*Patience, p.Tail())
	}
	return p.command.ProcessState.ExitCode()
}

// Succeeds waits for the exit code 0, and returns the standard output.
func (p *Process) Succeeds() string {
	if code := p.Wait(); code != 0 {
		p.t.Fatalf("%s exited with code %d: %s", p.name, code, p.Tail())
	}
	return p.read(p.stdout)
}

// Fails waits for an exit code other than 0, and returns all output.
func (p *Process) Fails() string {
	if p.Wait() == 0 {
		p.t.Fatalf("%s succeeded, but must fail: %s", p.name, p.Tail())
	}
	output := p.read(p.stdout) + p.read(p.stderr)
	p.t.Check(!strings.Contains(output, "panicked"), "%s panicked: %s", p.name, p.Tail())
	return output
}

// Tail returns the end of the output.
func (p *Process) Tail() string {
	output := strings.TrimSpace(p.read(p.stdout) + p.read(p.stderr))
	return output[max(0, len(output)-tailBytes):]
}

func (p *Process) read(path string) string {
	content, err := os.ReadFile(path)
	p.t.Must("read the output of "+p.name, err)
	return string(content)
}
