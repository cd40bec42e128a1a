package main

import (
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"time"

	"holdfast/conformance/cluster"
)

// scrapeWithin is how long a node may take to send its metrics.
const scrapeWithin = 30 * time.Second

// parts are the metrics that explain the memory and disk space of Holdfast.
var parts = []struct{ name, metric string }{
	{"memtables", "holdfast_memtable_bytes"},
	{"blocks and rows", "holdfast_block_cache_bytes"},
	{"indexes", "holdfast_index_bytes"},
	{"cached entries", "holdfast_journal_cached_bytes"},
	{"journal in use", "holdfast_journal_usage_bytes"},
	{"journal needed", "holdfast_journal_live_bytes"},
	{"tables", "holdfast_table_bytes"},
}

// usage is what all nodes of a cluster take together, in bytes.
type usage struct {
	// resident includes mapped files, such as etcd's database; anonymous does not.
	resident, anonymous, disk int64
	metrics                   map[string]int64
}

func usageOf(servers *cluster.Cluster, directory string) (usage, error) {
	used := usage{disk: diskBytes(directory), metrics: map[string]int64{}}
	for _, pid := range servers.PIDs() {
		status, err := os.ReadFile(filepath.Join("/proc", pid, "status"))
		if err != nil {
			return usage{}, err
		}
		kibibytes := map[string]int64{}
		addFigures(kibibytes, string(status))
		if kibibytes["VmRSS:"] == 0 {
			return usage{}, fmt.Errorf("process %s reports no memory", pid)
		}
		used.resident += kibibytes["VmRSS:"] << 10
		used.anonymous += kibibytes["RssAnon:"] << 10
	}
	for _, address := range servers.Pages {
		page, err := scrape(address)
		if err != nil {
			return usage{}, err
		}
		addFigures(used.metrics, page)
	}
	return used, nil
}

// addFigures adds the number of each line "NAME NUMBER" of text to sums.
func addFigures(sums map[string]int64, text string) {
	for line := range strings.Lines(text) {
		if fields := strings.Fields(line); len(fields) >= 2 {
			if figure, err := strconv.ParseFloat(fields[1], 64); err == nil {
				sums[fields[0]] += int64(figure)
			}
		}
	}
}

func scrape(address string) (string, error) {
	client := http.Client{Timeout: scrapeWithin}
	response, err := client.Get("http://" + address + "/metrics")
	if err != nil {
		return "", err
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		return "", fmt.Errorf("metrics of %s: %s", address, response.Status)
	}
	page, err := io.ReadAll(response.Body)
	return string(page), err
}

// diskBytes is the space that is allocated below directory. Files may vanish meanwhile.
func diskBytes(directory string) (sum int64) {
	const blockBytes = 512
	_ = filepath.WalkDir(directory, func(path string, _ fs.DirEntry, _ error) error {
		var stat syscall.Stat_t
		if syscall.Lstat(path, &stat) == nil {
			sum += stat.Blocks * blockBytes
		}
		return nil
	})
	return sum
}
