package main

import (
	"fmt"
	"io/fs"
	"math"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"golang.org/x/sys/unix"
)

const (
	// Nodes have settled once none uses more than settledShare of a core during settledWindow.
	settledShare, settledWindow = 0.08, 200 * time.Millisecond
	// diskInterval is the time between two readings of the disk space during a measurement.
	diskInterval = 250 * time.Millisecond
	mib          = 1 << 20
)

var started = time.Now()

// usage is the elapsed time, and the CPU time of this process and of each node, in seconds.
type usage struct {
	elapsed, client float64
	nodes           []float64
}

func (c *cluster) read() usage {
	u := usage{elapsed: time.Since(started).Seconds(), client: c.cpuTime(os.Getpid())}
	for _, pid := range c.pids {
		u.nodes = append(u.nodes, c.cpuTime(pid))
	}
	return u
}

func (u usage) since(before usage) usage {
	difference := usage{elapsed: u.elapsed - before.elapsed, client: u.client - before.client}
	for node, used := range u.nodes {
		difference.nodes = append(difference.nodes, used-before.nodes[node])
	}
	return difference
}

func (u usage) busiest() float64 { return slices.Max(u.nodes) }

func (u usage) total() (sum float64) {
	for _, used := range u.nodes {
		sum += used
	}
	return sum
}

// cpuTime reads the clock of clock_getcpuclockid(3), because /proc counts only hundredths of a second.
func (s *session) cpuTime(pid int) float64 {
	const schedulerClock = 2
	var used unix.Timespec
	err := unix.ClockGettime(int32(^pid<<3|schedulerClock), &used)
	s.require(err == nil, "cannot read the CPU time of process %d: %v", pid, err)
	return time.Duration(used.Nano()).Seconds()
}

// rest is a contender that sends nothing.
func (c *cluster) rest(d time.Duration) sample {
	before := c.read()
	c.sleep(d)
	return sample{usage: c.read().since(before)}
}

// settle waits until the nodes have finished the work that earlier requests have left.
func (c *cluster) settle() { c.awaitIdle(settledShare, settledWindow, stepLimit) }

// awaitIdle waits until every node has used less than a share of a core during one window.
func (c *cluster) awaitIdle(share float64, window, limit time.Duration) {
	defer c.deadline(limit, "the background work of the nodes").Stop()
	for {
		if used := c.rest(window); used.busiest() < share*used.elapsed {
			return
		}
	}
}

// memory returns the sum and the maximum of a field of the nodes' /proc/PID/status, in bytes.
func (c *cluster) memory(field string) (sum, most float64) {
	for _, pid := range c.pids {
		status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
		c.check(err)
		bytes := 1024 * c.numberAfter(string(status), field+":")
		sum, most = sum+bytes, max(most, bytes)
	}
	return sum, most
}

// peakDuring runs work, and returns the most memory and disk space that any one node took meanwhile.
// The kernel records the memory, and the disk space is sampled.
func (c *cluster) peakDuring(work func()) (memory, disk float64) {
	for _, pid := range c.pids {
		// This resets VmHWM to the memory that is resident now.
		c.check(os.WriteFile(fmt.Sprintf("/proc/%d/clear_refs", pid), []byte("5"), 0))
	}
	done := make(chan struct{})
	c.together(func() {
		defer close(done)
		work()
	}, func() {
		for isDone := false; !isDone; disk = max(disk, largestDirectory(c.data)) {
			select {
			case <-done:
				isDone = true
			case <-time.After(diskInterval):
			}
		}
	})
	_, memory = c.memory("VmHWM")
	return memory, disk
}

// largestDirectory returns the disk space of the largest directory in parent.
func largestDirectory(parent string) (most float64) {
	entries, _ := os.ReadDir(parent)
	for _, entry := range entries {
		if entry.IsDir() {
			most = max(most, diskBytes(filepath.Join(parent, entry.Name())))
		}
	}
	return most
}

// diskBytes returns the space that is allocated below a directory. Files may vanish meanwhile.
func diskBytes(directory string) (sum float64) {
	const blockBytes = 512
	_ = filepath.WalkDir(directory, func(path string, _ fs.DirEntry, _ error) error {
		var stat unix.Stat_t
		if unix.Lstat(path, &stat) == nil {
			sum += float64(stat.Blocks * blockBytes)
		}
		return nil
	})
	return sum
}

func mebibytes(bytes float64) int { return int(bytes / mib) }

// reportPeakMemory compares the largest node with its budget.
func (c *cluster) reportPeakMemory(name string) {
	_, peak := c.memory("VmHWM")
	c.report(name, "MiB", series{peak / mib}, limit{AtMost: c.memoryBudget()})
}

// memoryBudget returns the budget of docs/how-to/plan-capacity.md for one node, in MiB.
func (c *cluster) memoryBudget() float64 {
	config := c.output(c.holdfast+"d", append(setFlags(c.settings), "--print-config")...)
	_, engine, _ := strings.Cut(string(config), "[engine]")
	caches := c.numberAfter(engine, "cache_bytes =") + c.numberAfter(engine, "index_bytes =")
	return math.Floor(1.2 * (caches/mib + 448))
}

func (s *session) numberAfter(text, label string) (number float64) {
	_, rest, _ := strings.Cut(text, "\n"+label)
	_, err := fmt.Sscan(rest, &number)
	s.require(err == nil, "no number follows %q: %v", label, err)
	return number
}
