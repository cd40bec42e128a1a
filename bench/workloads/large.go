package main

// The workload `large` runs Kubernetes' requests on one etcd keyspace that is far above etcd's limit, while a
// node is restarted and then replaced; large.md describes the method.

import (
	"context"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

const (
	largeBytes, largeNodes = 24e9, 3
	// largeDiskFactor is the free disk space that a run needs, as a multiple of its data.
	largeDiskFactor = 2.5
	// largeGrowthMax is the share of the updated bytes by which a node's disk space may grow. Without any
	// reclamation, it would be above a half.
	largeGrowthMax = 0.2
	// largeCompactions is the number of compactions in each steady phase.
	largeCompactions  = 6
	largeDiskInterval = 2 * time.Second
	largeSettleLimit  = time.Hour
	gigabyte          = 1e9
)

// sizesOf4GiB are the sizes that a node chooses on a machine with 4 GiB of memory.
var sizesOf4GiB = []string{
	"engine.cache_bytes=134217728", "engine.index_bytes=134217728", "engine.memtable_budget_bytes=67108864",
	"journal.cache_bytes=33554432", "admission.node_bytes_max=134217728", "admission.watch_bytes_max=1073741824",
}

// largeRun has the figures that span all phases.
type largeRun struct {
	*cluster
	pods       *podStore
	memoryPeak float64
}

func runLargeKeyspace(s *session) {
	bytes := largeBytes * float64(s.scale) / 100
	var disk unix.Statfs_t
	s.check(unix.Statfs(s.directory, &disk))
	free := float64(disk.Bavail) * float64(disk.Bsize)
	s.require(free >= largeDiskFactor*bytes, "%.0f GB of data need %.0f GB of disk space, but %.0f GB are free; "+
		"lower -scale", bytes/gigabyte, largeDiskFactor*bytes/gigabyte, free/gigabyte)
	s.settings = slices.Concat(sizesOf4GiB, s.settings)
	c := s.startHoldfast(largeNodes)
	run := &largeRun{cluster: c, pods: newPodStore(c, int(bytes/podBytes))}
	s.report("Data", "GB", series{bytes / gigabyte}, limit{})
	run.timed("Time to fill", run.pods.fill)
	// The space that these compactions free would hide a later growth.
	run.timed("Time to finish its compactions", func() { c.awaitIdle(settledShare, settledWindow, largeSettleLimit) })
	s.report("Disk space of a node after the fill", "GB", series{largestDirectory(c.data) / gigabyte}, limit{})

	ctx, stop := context.WithCancel(s.ctx)
	s.together(func() { run.pods.serve(ctx, s.steadyTime/largeCompactions) }, func() {
		defer stop()
		run.phases()
	})
	run.notePeakMemory()
	s.report("Requests that were retried", "", series{float64(run.pods.retried.Load())}, limit{})
	s.report("Peak memory of a node", "MiB", series{run.memoryPeak / mib}, limit{AtMost: c.memoryBudget()})
}

func (r *largeRun) phases() {
	diskBefore := r.steady("Steady")
	updatesBefore := r.pods.updates.Load()

	r.kill(r.leaderIndex())
	r.timed("Time to restart the leader after SIGKILL", r.recover)
	r.pods.reportLatencies("Restart")

	replaced := (r.leaderIndex() + 1) % largeNodes
	r.kill(replaced)
	r.check(os.RemoveAll(filepath.Join(r.data, fmt.Sprint("n", replaced+1))))
	r.timed("Time to rebuild a node from an empty disk", r.recover)
	r.pods.reportLatencies("Rebuild")

	diskAfter := r.steady("Steady again")
	updated := float64(r.pods.updates.Load()-updatesBefore) * podBytes
	r.report("Updated between the two", "GB", series{updated / gigabyte}, limit{})
	r.report("Growth of the disk space / updated", "×", series{(diskAfter - diskBefore) / updated},
		limit{AtMost: largeGrowthMax})
}

// steady lets the requests run, and returns the most disk space that a node has taken in the second half.
func (r *largeRun) steady(phase string) (disk float64) {
	r.sleep(r.steadyTime / 2)
	for end := time.Now().Add(r.steadyTime / 2); time.Now().Before(end); r.sleep(largeDiskInterval) {
		disk = math.Max(disk, largestDirectory(r.data))
	}
	r.pods.reportLatencies(phase)
	r.report(phase+", disk space of a node", "GB", series{disk / gigabyte}, limit{})
	return disk
}

func (r *largeRun) kill(node int) {
	r.notePeakMemory()
	r.servers.Terminate(syscall.SIGKILL, node)
}

// recover starts the node that is down, and waits until the cluster and that node are healthy.
func (r *largeRun) recover() {
	// A node with an empty disk is unready until it has its data, which takes minutes.
	r.check(r.servers.StartStopped())
	r.output(r.holdfast, "--endpoints", strings.Join(r.endpoints, ","), "--timeout", "2h", "cluster", "wait")
	r.check(r.restart())
}

func (r *largeRun) notePeakMemory() {
	_, peak := r.memory("VmHWM")
	r.memoryPeak = math.Max(r.memoryPeak, peak)
}

func (r *largeRun) timed(name string, work func()) {
	begun := time.Now()
	work()
	r.report(name, "s", series{time.Since(begun).Seconds()}, limit{})
}
