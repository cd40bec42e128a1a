package main

// The workload `footprint` measures the memory and disk space of three nodes of each system under the
// requests of a Kubernetes API server; footprint.md describes the method. One cluster runs at a time.

import (
	"fmt"
	"io"
	"net/http"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	footprintNodes = 3
	// footprintScaleMax keeps the history within the quota that etcd is given.
	footprintScaleMax = 2_000
	// emptyMebibytesMax is the disk space that an empty node of Holdfast may take.
	emptyMebibytesMax = 150
	// startTime lets new nodes finish preparing their files.
	startTime = 3 * time.Second
	// scrapeLimit is how long a node may take to send its metrics.
	scrapeLimit = 30 * time.Second
)

// phases run in this order, and each ends with a measurement. History is kept until the last one.
var phases = []struct {
	name  string
	times int
	run   func(*apiServer)
}{
	{"empty", 1, func(a *apiServer) { a.sleep(startTime) }},
	{"create ConfigMaps", 1, func(a *apiServer) { a.writeAll(a.configMaps, 1, nil) }},
	{"create Pods", 1, func(a *apiServer) { a.writeAll(a.pods, 1, nil) }},
	{"write events and Leases", 1, (*apiServer).writeEventsAndLeases},
	{"update each ConfigMap three times", 1, func(a *apiServer) { a.writeAll(a.configMaps, 3, nil) }},
	{"update each Pod twice", 1, func(a *apiServer) { a.writeAll(a.pods, 2, nil) }},
	{"list ConfigMaps five times", 5, func(a *apiServer) { a.list(a.configMaps) }},
	{"list Pods three times", 3, func(a *apiServer) { a.list(a.pods) }},
	{"100 lists with limit 1", 100, func(a *apiServer) {
		_, err := a.client.Get(a.ctx, a.configMaps.prefix, clientv3.WithPrefix(), clientv3.WithLimit(1))
		a.check(err)
	}},
	{"compact and rest", 1, (*apiServer).compactAndRest},
}

// footprintMetrics explain the memory and disk space of Holdfast.
var footprintMetrics = []struct{ heading, name string }{
	{"memtables", "holdfast_memtable_bytes"},
	{"blocks and rows", "holdfast_block_cache_bytes"},
	{"indexes", "holdfast_index_bytes"},
	{"cached entries", "holdfast_journal_cached_bytes"},
	{"journal in use", "holdfast_journal_usage_bytes"},
	{"journal needed", "holdfast_journal_live_bytes"},
	{"tables", "holdfast_table_bytes"},
}

// A footprint has the sums of all nodes after each phase, in bytes.
type footprint struct {
	// resident includes mapped files, such as etcd's database; anonymous does not.
	resident, anonymous, disk series
	metrics                   []map[string]float64
}

func compareFootprints(s *session) {
	s.require(s.scale <= footprintScaleMax, "-scale must be at most %d, but is %d", footprintScaleMax, s.scale)
	var ours, etcd footprint
	s.check(s.part(func(s *session) { ours = s.startHoldfast(footprintNodes).runPhases() }))
	s.check(s.part(func(s *session) { etcd = s.startEtcd(footprintNodes, largeQuota).runPhases() }))

	fmt.Printf("\nSums of %d nodes in MiB, Holdfast / etcd.\n\n", footprintNodes)
	fmt.Println("| phase | resident | anonymous | disk |\n|---|--:|--:|--:|")
	for i, phase := range phases {
		pair := func(a, b series) string { return fmt.Sprint(mebibytes(a[i]), " / ", mebibytes(b[i])) }
		fmt.Printf("| %s | %s | %s | %s |\n", phase.name,
			pair(ours.resident, etcd.resident), pair(ours.anonymous, etcd.anonymous), pair(ours.disk, etcd.disk))
	}
	fmt.Print("\nThe metrics of Holdfast, sums in MiB.\n\n| phase |")
	for _, metric := range footprintMetrics {
		fmt.Printf(" %s |", metric.heading)
	}
	fmt.Printf("\n|---|%s\n", strings.Repeat("--:|", len(footprintMetrics)))
	for i, phase := range phases {
		fmt.Printf("| %s |", phase.name)
		for _, metric := range footprintMetrics {
			fmt.Printf(" %d |", mebibytes(ours.metrics[i][metric.name]))
		}
		fmt.Println()
	}
	fmt.Println()
	s.report("Disk space of an empty node", "MiB", series{ours.disk[0] / footprintNodes / mib},
		limit{AtMost: emptyMebibytesMax})
	s.report(fmt.Sprintf("Highest resident memory / etcd (target: %g)", memoryRatioMax), "×",
		series{slices.Max(ours.resident) / slices.Max(etcd.resident)}, limit{})
}

func (c *cluster) runPhases() (f footprint) {
	api := c.startAPIServer()
	for _, phase := range phases {
		fmt.Fprintf(os.Stderr, "%s: %s\n", c.servers.Name, phase.name)
		for range phase.times {
			phase.run(api)
		}
		api.awaitEvents()
		resident, _ := c.memory("VmRSS")
		anonymous, _ := c.memory("RssAnon")
		f.resident, f.anonymous = append(f.resident, resident), append(f.anonymous, anonymous)
		f.disk, f.metrics = append(f.disk, diskBytes(c.data)), append(f.metrics, c.scrape())
	}
	return f
}

// scrape returns the sum of each metric over all nodes.
func (c *cluster) scrape() map[string]float64 {
	sums, client := map[string]float64{}, http.Client{Timeout: scrapeLimit}
	for _, address := range c.http {
		response, err := client.Get("http://" + address + "/metrics")
		c.check(err)
		defer response.Body.Close()
		c.require(response.StatusCode == http.StatusOK, "metrics of %s: %s", address, response.Status)
		page, err := io.ReadAll(response.Body)
		c.check(err)
		for line := range strings.Lines(string(page)) {
			name, text, _ := strings.Cut(strings.TrimSpace(line), " ")
			if value, err := strconv.ParseFloat(text, 64); err == nil {
				sums[name] += value
			}
		}
	}
	return sums
}
