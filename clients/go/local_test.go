package holdfast

import (
	"fmt"
	"math/rand/v2"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

// A cluster is three nodes that `holdfast local` runs for one test.
type cluster struct {
	binary, directory, endpoints string
}

func startCluster(t *testing.T, flags ...string) *cluster {
	binary := os.Getenv("HOLDFAST_BINARY")
	if binary == "" {
		t.Skip("HOLDFAST_BINARY is not set")
	}
	base := freePortBase(t)
	c := &cluster{
		binary:    must(filepath.Abs(binary)),
		directory: t.TempDir(),
		endpoints: fmt.Sprintf("127.0.0.1:%d,127.0.0.1:%d,127.0.0.1:%d", base+1, base+2, base+3),
	}
	t.Cleanup(func() { c.run(t, "local", "stop") })
	c.run(t, append([]string{"local", "start", "--port-base", fmt.Sprint(base)}, flags...)...)
	return c
}

// freePortBase stays below the ports that the kernel assigns.
func freePortBase(t *testing.T) int {
search:
	for range 100 {
		base := 20000 + 30*rand.N(400)
		for port := base + 1; port <= base+23; port++ {
			listener, err := net.Listen("tcp", fmt.Sprint("127.0.0.1:", port))
			if err != nil {
				continue search
			}
			listener.Close()
		}
		return base
	}
	t.Fatal("no free ports")
	return 0
}

// run runs the CLI, which finds the cluster in its directory, and returns its standard output.
func (c *cluster) run(t *testing.T, arguments ...string) string {
	t.Helper()
	var stderr strings.Builder
	command := exec.Command(c.binary, arguments...)
	command.Dir, command.Stderr = c.directory, &stderr
	// The user's profile and variables must not redirect the command to another cluster.
	command.Env = []string{"HOME=" + c.directory, "PATH=" + os.Getenv("PATH"), "HOLDFAST_TIMEOUT=30s"}
	output, err := command.Output()
	if err != nil {
		t.Fatalf("holdfast %v: %v\n%s", arguments, err, &stderr)
	}
	return strings.TrimSpace(string(output))
}

func (c *cluster) certificate(name string) string {
	return filepath.Join(c.directory, ".cluster", "certs", name)
}
