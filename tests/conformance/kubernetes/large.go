package main

import (
	"bytes"
	"encoding/base64"
	"fmt"
	"math/rand/v2"
	"net/http"
	"os"
	"strings"
	"syscall"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"holdfast/conformance/rig"
)

const (
	secretCount, secretBytes = 600, 1_000_000
	// sampleInterval selects the Secrets that are read back through the API server.
	sampleInterval = 20
	// secretPrefix is where the API server stores them.
	secretPrefix = "/registry/secrets/default/"
)

// budgetsMiB are the sizes that a node chooses on a machine with 2 GiB of memory.
var budgetsMiB = map[string]int{
	"engine.cache_bytes": 64, "engine.index_bytes": 64, "engine.memtable_budget_bytes": 64,
	"journal.cache_bytes": 16, "admission.node_bytes_max": 64,
}

// large restarts an API server whose Secrets exceed the memory budget of a node. It reads all of
// them with one request, and is not ready before that has succeeded.
func (b binaries) large(t *rig.T) {
	holdfast := t.Holdfast(b.holdfast, nodes, holdfastPorts)
	start, budgetMiB := []string{"start"}, 0
	for key, size := range budgetsMiB {
		start = append(start, "--set", fmt.Sprintf("%s=%dMiB", key, size))
		budgetMiB += size
	}
	holdfast.Local("stop")
	holdfast.Local(start...)
	checkMemory := func(when string) {
		peaks := takePeaksMiB(t, holdfast)
		t.Notef("peak RSS %s: %v MiB, budget %d MiB", when, peaks, budgetMiB)
		for _, peak := range peaks {
			t.Check(peak <= budgetMiB, "a node used %d MiB %s", peak, when)
		}
	}

	s := b.startServer(t, holdfast.Endpoints)
	for number := range secretCount {
		secret := largeSecret(number)
		t.Await("a Secret is created", func() error {
			if err := s.call(t.Ctx, http.MethodPost, secrets, secret, nil); !hasStatus(err, 409) {
				return err
			}
			// An attempt that timed out has created it.
			return nil
		})
	}
	checkMemory("while the Secrets are written")

	s.process.Signal(syscall.SIGKILL)
	s.process.Wait()
	begun := time.Now()
	s = b.startServer(t, holdfast.Endpoints)
	t.Notef("ready %v after the restart", time.Since(begun).Round(100*time.Millisecond))
	for number := sampleInterval - 1; number < secretCount; number += sampleInterval {
		want := largeSecret(number)
		// This resource version selects the watch cache.
		got := s.must(http.MethodGet, secrets+"/"+want.Metadata.Name+"?resourceVersion=0", nil)
		t.Check(got.Data["payload"] == want.Data["payload"], "cached Secret %d differs", number)
	}
	checkMemory("during the restart")

	s.process.Signal(syscall.SIGKILL)
	readSecrets(t, holdfast)
	checkMemory("while each node lists them")
}

// readSecrets reads all Secrets from each node, and then asks for more than gRPC can carry.
func readSecrets(t *rig.T, holdfast *rig.Holdfast) {
	all := clientv3.OpGet(secretPrefix, clientv3.WithPrefix())
	for _, endpoint := range holdfast.Endpoints {
		response, err := t.Client([]string{endpoint}, rig.Login{}).Do(t.Ctx, all)
		t.Must("list the Secrets at "+endpoint, err)
		kvs := response.Get().Kvs
		t.Check(len(kvs) == secretCount, "%s returns %d Secrets", endpoint, len(kvs))
		for number, kv := range kvs {
			t.Check(bytes.Contains(kv.Value, payload(number)), "%s differs at %s", kv.Key, endpoint)
		}
	}
	_, err := t.Client(holdfast.Endpoints, rig.Login{}).Txn(t.Ctx).Then(all, all, all, all).Commit()
	t.Check(err != nil && strings.Contains(err.Error(), "limit of 2147483647 bytes"),
		"the error for a response above 2 GiB is: %v", err)
}

func largeSecret(number int) object {
	data := map[string]string{"payload": base64.StdEncoding.EncodeToString(payload(number))}
	return object{metadata{Name: fmt.Sprintf("large-%04d", number)}, data}
}

// payload returns the incompressible content of a Secret.
func payload(number int) []byte {
	content := make([]byte, secretBytes)
	_, _ = rand.NewChaCha8([32]byte{byte(number), byte(number >> 8)}).Read(content)
	return content
}

// takePeaksMiB returns the highest resident memory of each node since the previous call.
func takePeaksMiB(t *rig.T, holdfast *rig.Holdfast) (peaks []int) {
	for line := range strings.Lines(holdfast.Local("pids")) {
		process := "/proc/" + strings.Fields(line)[1]
		status, err := os.ReadFile(process + "/status")
		t.Must("read the status of a node", err)
		_, peak, _ := strings.Cut(string(status), "VmHWM:")
		var kiB int
		_, err = fmt.Sscan(peak, &kiB)
		t.Must("parse VmHWM", err)
		t.Must("reset VmHWM", os.WriteFile(process+"/clear_refs", []byte("5"), 0))
		peaks = append(peaks, kiB>>10)
	}
	t.Check(len(peaks) == nodes, "%d nodes are running", len(peaks))
	return peaks
}
