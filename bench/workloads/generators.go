package main

import (
	"bytes"
	_ "embed"
	"encoding/json"
	"fmt"
	"io"
	"math"
	"math/rand/v2"
	"net/http"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"time"
)

const (
	// readingInterval is the time between two readings of the nodes while `holdfast bench` runs.
	readingInterval = 50 * time.Millisecond
	// commandSecondsMin is the shortest run of that command. Unlike the other clients, it connects to every
	// node and opens its sessions in each round.
	commandSecondsMin = 3
)

//go:embed generator.py
var pythonProgram string

// generators create the load of each client. An SDK gets all endpoints, and no other option.
var generators = map[string]func(*loadedCluster) (put, get contender){
	"Rust": rustLoad, "Go": goLoad, "Python": pythonLoad, "REST": restLoad,
}

// benchReport is the output of `holdfast bench`.
type benchReport struct {
	Rows []struct {
		Workload string
		Rate     float64 `json:"operations_per_second"`
		CPU      float64 `json:"cpu_us_per_operation"`
		Errors   int
	}
	Findings []struct {
		What, Unit string
		Value      float64
		AtMost     float64 `json:"aim"`
	}
}

// rustLoad runs `holdfast bench`. That first writes the keys to be read, so only its last seconds count.
func rustLoad(c *loadedCluster) (put, get contender) {
	load := func(operation string) contender {
		return func(d time.Duration) sample {
			seconds := max(math.Ceil(d.Seconds()), commandSecondsMin)
			var report benchReport
			var readings []usage
			var done atomic.Bool
			c.together(func() {
				c.check(json.Unmarshal(c.cli("bench", operation, "--keyspace", c.keyspace, "--keep-keys",
					"--seconds", fmt.Sprint(seconds), "--clients", fmt.Sprint(c.inFlight),
					"--keys", fmt.Sprint(capacityKeys), "--value-bytes", fmt.Sprint(c.valueBytes)), &report))
				done.Store(true)
			}, func() {
				for ; !done.Load(); c.sleep(readingInterval) {
					readings = append(readings, c.read())
				}
			})
			c.require(len(report.Rows) == 1 && report.Rows[0].Errors == 0, "requests have failed: %+v", report)
			last := readings[len(readings)-1]
			first := slices.IndexFunc(readings, func(u usage) bool { return last.elapsed-u.elapsed <= seconds })
			used := last.since(readings[first])
			return sample{usage: used, operations: int(report.Rows[0].Rate * used.elapsed)}
		}
	}
	return load("put"), load("get")
}

func goLoad(c *loadedCluster) (put, get contender) {
	db := c.sdk(c.keyspace, c.endpoints...)
	return c.loops(c.inFlight, c.sdkPut(db, capacityKeys)), c.loops(c.inFlight, c.sdkGet(db, capacityKeys))
}

// pythonLoad runs one process per node. The threads of a single process would wait for the interpreter's
// lock, and keep no more requests in flight on 12 nodes than on 3.
func pythonLoad(c *loadedCluster) (put, get contender) {
	var processes []pythonProcess
	for range c.endpoints {
		processes = append(processes, c.startPython())
	}
	load := func(operation string) contender {
		return func(d time.Duration) sample {
			var operations atomic.Int64
			before := c.read()
			c.parallel(len(processes), len(processes), func(i int) { operations.Add(processes[i](operation, d)) })
			return sample{usage: c.read().since(before), operations: int(operations.Load())}
		}
	}
	return load("put"), load("get")
}

// A pythonProcess sends requests for the given time, and returns their number.
type pythonProcess func(operation string, d time.Duration) int64

func (c *loadedCluster) startPython() pythonProcess {
	python := c.command(c.python, "-B", "-c", pythonProgram, strings.Join(c.endpoints, ","), c.keyspace,
		fmt.Sprint(c.perNode), fmt.Sprint(capacityKeys), fmt.Sprint(c.valueBytes))
	python.Stderr = os.Stderr
	input, err := python.StdinPipe()
	c.check(err)
	output, err := python.StdoutPipe()
	c.check(err)
	c.check(python.Start())
	c.cleanup(python.Wait)
	return func(operation string, d time.Duration) (requests int64) {
		_, err := fmt.Fprintln(input, operation, d.Seconds())
		if err == nil {
			_, err = fmt.Fscanln(output, &requests)
		}
		c.require(err == nil, "the Python client has failed: %v", err)
		return requests
	}
}

// restLoad spreads its connections evenly over the nodes, as a load balancer does.
func restLoad(c *loadedCluster) (put, get contender) {
	client := http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: c.perNode}}
	load := func(method string, body []byte) contender {
		return c.loops(c.inFlight, func(loop int) int {
			url := fmt.Sprintf("http://%s/v1/keys/%s?keyspace=%s", c.http[loop%len(c.http)],
				key(rand.N(capacityKeys)), c.keyspace)
			request, err := http.NewRequestWithContext(c.ctx, method, url, bytes.NewReader(body))
			c.check(err)
			response, err := client.Do(request)
			c.check(err)
			defer response.Body.Close()
			text, err := io.ReadAll(response.Body)
			c.check(err)
			c.require(response.StatusCode == http.StatusOK, "%s %s: %s: %s", method, url, response.Status, text)
			return 1
		})
	}
	return load(http.MethodPut, c.value()), load(http.MethodGet, nil)
}
