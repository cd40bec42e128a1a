//go:build unix

package holdfasttest

import (
	"cmp"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"
)

const (
	timeout      = time.Minute
	pollInterval = 10 * time.Millisecond
	tailLines    = 50
)

// The shell becomes the server. Its child cleans up when standard input is closed, which also happens
// if the test process is killed. While that child is in the server's process group, no other process
// can get the server's ID.
const supervisor = `
directory=$1; shift
exec 3<&0
{
  read -r _ <&3
  kill -KILL $$
  rm -rf "$directory" || { sleep 1; rm -rf "$directory"; }
} &
exec "$@" </dev/null >>"$directory/log" 2>&1 3<&-
`

var flags = []string{
	"--single",
	// The kernel picks the ports, so servers that start at the same time cannot collide.
	"--set=listen.client=127.0.0.1:0",
	"--set=listen.peer=127.0.0.1:0",
	"--set=listen.http=",
	"--set=runtime.reactors=1",
	"--set=runtime.job_threads=1",
	"--set=disk.read_only_below_bytes=64MiB",
	"--set=disk.recover_above_bytes=96MiB",
}

var serving = regexp.MustCompile(` serving client=(\S+) `)

// servers maps the path of a binary to a function that starts it once.
var servers sync.Map

type server struct {
	address, directory string
	pid                int
	// lifeline is the supervisor's standard input.
	lifeline io.Closer
	mutex    sync.Mutex
	status   string
}

func sharedServer(binary string) (*server, error) {
	wanted := cmp.Or(binary, os.Getenv("HOLDFASTD"), "holdfastd")
	path, err := exec.LookPath(wanted)
	if err == nil {
		path, err = filepath.Abs(path)
	}
	if err != nil {
		return nil, fmt.Errorf("%w; install the Holdfast server, and put holdfastd on the PATH or set HOLDFASTD to its path", err)
	}
	once, _ := servers.LoadOrStore(path, sync.OnceValues(func() (*server, error) { return start(path) }))
	return once.(func() (*server, error))()
}

func start(binary string) (*server, error) {
	parent, err := filepath.Abs(os.TempDir())
	if err != nil {
		return nil, err
	}
	s := &server{}
	if s.directory, err = os.MkdirTemp(parent, "holdfast-test-"); err != nil {
		return nil, err
	}
	arguments := []string{"-c", supervisor, "sh", s.directory, binary, "--data-dir", filepath.Join(s.directory, "data")}
	command := exec.Command("/bin/sh", append(arguments, flags...)...)
	// The user's settings could make the server join a real cluster, or notify systemd.
	command.Env = slices.DeleteFunc(os.Environ(), func(variable string) bool {
		return strings.HasPrefix(variable, "HOLDFAST_") || strings.HasPrefix(variable, "NOTIFY_SOCKET=")
	})
	// A signal to the tests' process group must not prevent the cleanup.
	command.SysProcAttr = &syscall.SysProcAttr{Setsid: true}
	if s.lifeline, err = command.StdinPipe(); err == nil {
		err = command.Start()
	}
	if err != nil {
		_ = os.Remove(s.directory)
		return nil, err
	}
	s.pid = command.Process.Pid
	for deadline := time.Now().Add(timeout); s.exit() == "" && time.Now().Before(deadline); time.Sleep(pollInterval) {
		if match := serving.FindStringSubmatch(s.log()); match != nil {
			s.address = match[1]
			return s, nil
		}
	}
	defer s.lifeline.Close()
	return nil, s.failure("holdfastd did not start")
}

// exit describes how the server has exited, or returns "" while it runs. Unlike Cmd.Wait, it needs
// no goroutine.
func (s *server) exit() string {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	if s.status == "" {
		var status syscall.WaitStatus
		if pid, _ := syscall.Wait4(s.pid, &status, syscall.WNOHANG, nil); pid == s.pid {
			s.status = fmt.Sprintf(" (exit code %d)", status.ExitStatus())
			if status.Signaled() {
				s.status = fmt.Sprintf(" (%v)", status.Signal())
			}
		}
	}
	return s.status
}

func (s *server) log() string {
	text, _ := os.ReadFile(filepath.Join(s.directory, "log"))
	return string(text)
}

func (s *server) failure(problem string) error {
	lines := strings.Split(strings.TrimSpace(s.log()), "\n")
	tail := lines[max(0, len(lines)-tailLines):]
	return fmt.Errorf("%s%s; its log ends with:\n%s", problem, s.exit(), strings.Join(tail, "\n"))
}
