package main

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"time"
)

// spaceInterval is the time between two looks at the files of the servers.
const spaceInterval = 250 * time.Millisecond

// peak is the most that any one server took during a cell, in bytes.
type peak struct {
	resident, disk int64
}

// peakDuring runs work, and returns what the largest of the processes and the largest folder in
// folder took meanwhile. The kernel records the memory; the space is sampled.
func peakDuring(pids []string, folder string, work func() error) (peak, error) {
	for _, pid := range pids {
		// Linux begins the record anew from what is resident now.
		if err := os.WriteFile(filepath.Join("/proc", pid, "clear_refs"), []byte("5"), 0); err != nil {
			return peak{}, err
		}
	}
	ended := make(chan error, 1)
	go func() { ended <- work() }()
	ticker := time.NewTicker(spaceInterval)
	defer ticker.Stop()
	var disk int64
	for {
		select {
		case <-ticker.C:
			disk = max(disk, largestFolder(folder))
		case failure := <-ended:
			resident, err := mostResident(pids)
			return peak{resident, max(disk, largestFolder(folder))}, errors.Join(failure, err)
		}
	}
}

// largestFolder is the space that the largest folder in parent takes: each server has one.
func largestFolder(parent string) int64 {
	entries, _ := os.ReadDir(parent)
	var most int64
	for _, entry := range entries {
		if entry.IsDir() {
			most = max(most, diskBytes(filepath.Join(parent, entry.Name())))
		}
	}
	return most
}

var highWater = regexp.MustCompile(`VmHWM:\s*(\d+) kB`)

// mostResident is the highest resident memory that one of the processes has had.
func mostResident(pids []string) (int64, error) {
	var most int64
	for _, pid := range pids {
		status, err := os.ReadFile(filepath.Join("/proc", pid, "status"))
		if err != nil {
			return 0, err
		}
		found := highWater.FindSubmatch(status)
		if found == nil {
			return 0, fmt.Errorf("process %s reports no memory", pid)
		}
		kibibytes, err := strconv.ParseInt(string(found[1]), 10, 64)
		if err != nil {
			return 0, err
		}
		most = max(most, kibibytes<<10)
	}
	return most, nil
}
