//go:build unix

package holdfasttest

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"holdfast.example/holdfast"
)

func binary(t *testing.T) string {
	if os.Getenv("HOLDFAST_BINARY") == "" {
		t.Skip("HOLDFAST_BINARY is not set")
	}
	return filepath.Join(filepath.Dir(os.Getenv("HOLDFAST_BINARY")), "holdfastd")
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// Each range counts its own revisions, so there are as many first revisions as ranges.
func TestParallelTestsGetEmptyKeyspacesOfSeveralRanges(t *testing.T) {
	for ranges, options := range map[int][]Option{4: nil, 1: {WithRanges(1)}, 8: {WithRanges(8)}} {
		t.Run(fmt.Sprint(ranges), func(t *testing.T) {
			t.Parallel()
			db := Connect(t, append(options, WithBinary(binary(t)))...)
			puts := map[uint64]int{}
			most := 0
			for number := range 64 {
				key := fmt.Sprint("key/", number)
				_, err := db.Put(t.Context(), key, nil, holdfast.IfAbsent())
				check(t, err)
				entry, err := db.Get(t.Context(), key)
				check(t, err)
				puts[entry.Revision]++
				most = max(most, puts[entry.Revision])
			}
			if most != ranges {
				t.Errorf("found %d ranges", most)
			}
		})
	}
}

func TestKeyspaceIsDroppedAfterItsTest(t *testing.T) {
	var keyspace Keyspace
	option := WithBinary(binary(t))
	t.Run("user", func(t *testing.T) { keyspace = NewKeyspace(t, option) })
	if _, err := keyspace.Connect(t).Get(t.Context(), "key"); !errors.Is(err, holdfast.ErrUnknownKeyspace) {
		t.Fatal(err)
	}
}

// child returns a command that runs userTest in a new process, with its own temporary directory.
func child(t *testing.T, behavior string, variables ...string) (*exec.Cmd, string) {
	directory := t.TempDir()
	command := exec.CommandContext(t.Context(), os.Args[0], "-test.run=^TestProcessLeavesNothingBehind$")
	command.Env = append(os.Environ(), "BEHAVIOR="+behavior, "TMPDIR="+directory, "HOLDFASTD="+binary(t))
	command.Env = append(command.Env, variables...)
	command.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	return command, directory
}

func userTest(t *testing.T, behavior string) {
	if behavior == "three ranges" {
		NewKeyspace(t, WithRanges(3))
	}
	keyspace := NewKeyspace(t)
	fmt.Println(keyspace.Endpoints)
	switch behavior {
	case "fail":
		// The server logs the drop of this keyspace.
		t.Run("inner", func(t *testing.T) { NewKeyspace(t) })
		s, _ := sharedServer("")
		until(t, func() bool { return strings.Contains(s.log(), "deleted the replica") })
		t.Fail()
	case "crash the server":
		s, _ := sharedServer("")
		check(t, syscall.Kill(s.pid, syscall.SIGKILL))
		until(t, func() bool { return s.exit() != "" })
	case "hang":
		time.Sleep(timeout)
	}
}

func until(t *testing.T, condition func() bool) {
	t.Helper()
	for deadline := time.Now().Add(timeout); !condition(); time.Sleep(pollInterval) {
		if time.Now().After(deadline) {
			t.Fatal("the condition did not become true")
		}
	}
}

func isEmpty(directory string) func() bool {
	return func() bool {
		entries, err := os.ReadDir(directory)
		return err == nil && len(entries) == 0
	}
}

func TestProcessLeavesNothingBehind(t *testing.T) {
	if behavior := os.Getenv("BEHAVIOR"); behavior != "" {
		userTest(t, behavior)
		return
	}
	for _, behavior := range []string{"pass", "hang"} {
		t.Run(behavior, func(t *testing.T) {
			t.Parallel()
			// The server would refuse to start with the first variable. The second finds it.
			command, directory := child(t, behavior, "HOLDFAST_TLS__DIR=missing", "HOLDFASTD=",
				"PATH="+filepath.Dir(binary(t))+":"+os.Getenv("PATH"))
			output, err := command.StdoutPipe()
			check(t, err)
			check(t, command.Start())
			address, err := bufio.NewReader(output).ReadString('\n')
			check(t, err)
			if behavior == "pass" {
				check(t, command.Wait())
			} else {
				conn, err := net.Dial("tcp", strings.TrimSpace(address))
				check(t, err)
				defer conn.Close()
				check(t, syscall.Kill(-command.Process.Pid, syscall.SIGKILL))
				_ = command.Wait()
				// The server's exit closes the connection.
				check(t, conn.SetDeadline(time.Now().Add(timeout)))
				if _, err := io.Copy(io.Discard, conn); errors.Is(err, os.ErrDeadlineExceeded) {
					t.Error("the server is still running")
				}
			}
			until(t, isEmpty(directory))
		})
	}
}

func TestFailuresAreExplained(t *testing.T) {
	broken := filepath.Join(t.TempDir(), "holdfastd")
	check(t, os.WriteFile(broken, []byte("#!/bin/sh\necho cannot start >&2; exit 7\n"), 0o755))
	for _, c := range []struct{ behavior, binary, want string }{
		{"fail", binary(t), "deleted the replica"},
		{"crash the server", binary(t), "holdfastd is not running (killed)"},
		{"three ranges", binary(t), "from 1 to 256, but is 3"},
		{"broken binary", broken, "did not start (exit code 7); its log ends with: cannot start"},
		{"missing binary", broken + "-missing", "put holdfastd on the PATH or set HOLDFASTD"},
	} {
		t.Run(c.behavior, func(t *testing.T) {
			t.Parallel()
			command, directory := child(t, c.behavior, "HOLDFASTD="+c.binary)
			output, err := command.CombinedOutput()
			if err == nil || !strings.Contains(strings.Join(strings.Fields(string(output)), " "), c.want) {
				t.Errorf("%v\n%s", err, output)
			}
			until(t, isEmpty(directory))
		})
	}
}

func TestReadmeExampleRunsInANewProject(t *testing.T) {
	t.Parallel()
	module, err := filepath.Abs("..")
	check(t, err)
	readme, err := os.ReadFile("../README.md")
	check(t, err)
	// With the checksums at hand, the test needs no checksum database.
	sums, err := os.ReadFile("../go.sum")
	check(t, err)
	project := t.TempDir()
	example := regexp.MustCompile("(?s)```golang\n(.*?)```").FindSubmatch(readme)[1]
	check(t, os.WriteFile(filepath.Join(project, "visits_test.go"), example, 0o644))
	check(t, os.WriteFile(filepath.Join(project, "go.sum"), sums, 0o644))
	var output []byte
	for _, arguments := range [][]string{
		{"mod", "init", "example"},
		{"mod", "edit", "-replace", "holdfast.example/holdfast=" + module},
		{"mod", "tidy"},
		{"test", "-count=1", "-v"},
	} {
		command := exec.Command("go", arguments...)
		command.Dir, command.Env = project, append(os.Environ(), "HOLDFASTD="+binary(t))
		if output, err = command.CombinedOutput(); err != nil {
			t.Fatalf("go %v: %v\n%s", arguments, err, output)
		}
	}
	if !strings.Contains(string(output), "PASS: TestVisits") {
		t.Errorf("%s", output)
	}
}
