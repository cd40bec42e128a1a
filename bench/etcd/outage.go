package main

import (
	"bytes"
	"errors"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"holdfast/conformance/cluster"
)

const (
	// outageTime is how long puts are tried, and outageAfter when servers are killed.
	outageTime, outageAfter = 15 * time.Second, 2 * time.Second
	// outageClients are spread over all servers.
	outageClients = 12
	// goneWithin is how long a killed process may take to be gone.
	goneWithin = 5 * time.Second
	// healthyWithin is how long a cluster may take until it serves again.
	healthyWithin = 60 * time.Second
)

// outages are the faults whose time without a successful put is measured.
var outages = []string{"leader killed", "all killed and started again"}

// outage is what one fault came to, in all rounds.
type outage struct {
	system string
	fault  string
	times  []float64
}

// servers are the processes of a cluster, which can be killed and started again.
type servers interface {
	// pids of the processes, in the order of the endpoints.
	pids() ([]int, error)
	// start starts all that were killed.
	start() error
	// end ends what start has started, if nothing else does.
	end()
}

// measureOutages kills servers of new clusters while puts are tried everywhere.
func measureOutages(o *options, r *result) error {
	var wanted []string
	for _, fault := range outages {
		if o.wants(fault) {
			wanted = append(wanted, fault)
		}
	}
	if len(wanted) == 0 {
		return nil
	}
	return withClusters(o, false, func(clusters []*cluster.Cluster) error {
		all := map[int]servers{}
		for _, which := range []int{etcdSide, holdfastSide} {
			s, err := serversOf(o, clusters[which], which)
			if err != nil {
				return err
			}
			defer s.end()
			all[which] = s
		}
		for _, fault := range wanted {
			r.fault(o, clusters, all, fault)
		}
		return nil
	})
}

// fault measures one fault as often as there are rounds, the systems taking turns.
func (r *result) fault(
	o *options, clusters []*cluster.Cluster, all map[int]servers, fault string,
) {
	times := map[int][]float64{}
	for range o.rounds {
		for which, c := range clusters {
			if all[which] == nil {
				continue
			}
			longest, err := measureOutage(o, c, all[which], fault)
			if err != nil {
				r.fail(c, fault, err)
				continue
			}
			fmt.Printf("%-11s %s: %v without a put\n", c.Name, fault, longest)
			times[which] = append(times[which], longest.Seconds())
		}
	}
	for which, c := range clusters {
		if len(times[which]) > 0 {
			r.outages = append(r.outages, outage{c.Name, fault, times[which]})
		}
	}
}

// measureOutage returns the longest time between two successful puts around a fault.
func measureOutage(o *options, c *cluster.Cluster, s servers, fault string) (time.Duration, error) {
	pids, err := s.pids()
	if err != nil {
		return 0, err
	}
	victims := pids
	if fault == outages[0] {
		var told struct{ Leader string }
		err := call(o, c, place{workload: "leader", clients: 1}, time.Second, &told)
		if err != nil {
			return 0, err
		}
		at := slices.Index(c.Endpoints, told.Leader)
		if at < 0 || at >= len(pids) {
			return 0, fmt.Errorf("no process serves the leader's endpoint %q", told.Leader)
		}
		victims = pids[at : at+1]
	}
	var told struct {
		LongestMicros int64 `json:"longest_us"`
	}
	tried := make(chan error, 1)
	go func() {
		tried <- call(o, c, place{workload: "outage", clients: outageClients}, outageTime, &told)
	}()
	time.Sleep(outageAfter)
	err = kill(victims)
	if err == nil && fault != outages[0] {
		err = s.start()
	}
	// Also after a failure: the next round needs all servers.
	err = errors.Join(err, <-tried, s.start())
	if err == nil {
		err = healthy(c)
	}
	return time.Duration(told.LongestMicros) * time.Microsecond, err
}

// kill ends processes at once, and waits until they are gone.
func kill(pids []int) error {
	for _, pid := range pids {
		if err := syscall.Kill(pid, syscall.SIGKILL); err != nil {
			return fmt.Errorf("process %d: %w", pid, err)
		}
	}
	for _, pid := range pids {
		for begun := time.Now(); isRunning(pid); time.Sleep(time.Millisecond) {
			if time.Since(begun) > goneWithin {
				return fmt.Errorf("process %d was killed and is still there", pid)
			}
		}
	}
	return nil
}

// isRunning tells whether a process exists and is more than an entry that waits for its parent.
func isRunning(pid int) bool {
	stat, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	if err != nil {
		return false
	}
	// The state follows the name in parentheses.
	after := bytes.TrimSpace(stat[bytes.LastIndexByte(stat, ')')+1:])
	// It is that of the first thread. The others keep ports and locks until the last has ended.
	threads, _ := os.ReadDir(fmt.Sprintf("/proc/%d/task", pid))
	return !bytes.HasPrefix(after, []byte("Z")) || len(threads) > 1
}

// healthy waits until all servers say that they are.
func healthy(c *cluster.Cluster) error {
	client := http.Client{Timeout: time.Second}
	var last error
	for begun := time.Now(); time.Since(begun) < healthyWithin; time.Sleep(50 * time.Millisecond) {
		last = nil
		for _, page := range c.Pages {
			answer, err := client.Get("http://" + page + "/health")
			if err != nil {
				last = err
				continue
			}
			_ = answer.Body.Close()
			if answer.StatusCode != http.StatusOK {
				last = fmt.Errorf("%s: %s", page, answer.Status)
			}
		}
		if last == nil {
			return nil
		}
	}
	return last
}

func serversOf(o *options, c *cluster.Cluster, which int) (servers, error) {
	if which == holdfastSide {
		return localNodes{o}, nil
	}
	members := &etcdMembers{}
	for _, pid := range c.PIDs() {
		// How it was started, to start it again: words that end in zeros.
		line, err := os.ReadFile("/proc/" + pid + "/cmdline")
		if err != nil {
			return nil, err
		}
		number, err := strconv.Atoi(pid)
		if err != nil {
			return nil, err
		}
		words := strings.Split(strings.TrimRight(string(line), "\x00"), "\x00")
		members.all = append(members.all, member{pid: number, words: words})
	}
	return members, nil
}

// localNodes are Holdfast's, which its own command looks after.
type localNodes struct{ o *options }

func (l localNodes) call(verb string) ([]byte, error) {
	command := exec.Command(l.o.holdfast, "local", verb, "--dir", folderOf(l.o, holdfastSide))
	var complaint strings.Builder
	command.Stderr = &complaint
	said, err := command.Output()
	if err != nil {
		return nil, fmt.Errorf("holdfast local %s: %w: %s", verb, err, complaint.String())
	}
	return said, nil
}

func (l localNodes) pids() ([]int, error) {
	said, err := l.call("pids")
	if err != nil {
		return nil, err
	}
	var all []int
	for _, line := range strings.Split(strings.TrimSpace(string(said)), "\n") {
		var node, pid int
		if _, err := fmt.Sscan(line, &node, &pid); err != nil {
			return nil, fmt.Errorf("holdfast local pids said %q", line)
		}
		all = append(all, pid)
	}
	return all, nil
}

func (l localNodes) start() error {
	_, err := l.call("start")
	return err
}

// end does nothing: the cluster's own end finds all nodes.
func (l localNodes) end() {}

type member struct {
	pid   int
	words []string
	// again is the process if it was started again.
	again *exec.Cmd
}

// etcdMembers are the processes of an etcd cluster.
type etcdMembers struct{ all []member }

func (e *etcdMembers) pids() ([]int, error) {
	var all []int
	for _, one := range e.all {
		all = append(all, one.pid)
	}
	return all, nil
}

func (e *etcdMembers) start() error {
	for i := range e.all {
		one := &e.all[i]
		if isRunning(one.pid) {
			continue
		}
		if one.again != nil {
			_ = one.again.Wait()
		}
		one.again = exec.Command(one.words[0], one.words[1:]...)
		if err := one.again.Start(); err != nil {
			one.again = nil
			return err
		}
		one.pid = one.again.Process.Pid
	}
	return nil
}

func (e *etcdMembers) end() {
	for _, one := range e.all {
		if one.again != nil {
			_ = one.again.Process.Kill()
			_ = one.again.Wait()
		}
	}
}
