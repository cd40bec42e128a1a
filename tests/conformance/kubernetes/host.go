package main

import (
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"holdfast/conformance/rig"
)

// networkSetup adds the addresses of the manual, and that of a second control plane.
const networkSetup = `
ip link set lo up
for address in 10.0.{1,2}.1 10.0.0.{1,2,3}; do ip address add $address/32 dev lo; done
ip route add default dev lo
`

// hostSetup gives a mount namespace its own system directories, prints its process, and keeps it.
const hostSetup = `
for directory in /etc /run /var/lib; do mount -t tmpfs none $directory; done
mkdir -p /etc/systemd/system
echo 'hosts: files' > /etc/nsswitch.conf
echo '127.0.0.1 localhost' > /etc/hosts
echo $$
exec sleep infinity
`

// standIns replace the commands that need other machines or systemd.
var standIns = map[string]string{
	"ssh": `
while [ "$1" = -o ]; do shift 2; done
[ "$1" = "$ADDRESS" ] || exit 255
shift
exec bash -c "$*"`,
	"systemctl": `
case "$1 $2" in
  'daemon-reload ') ;;
  'enable --now')
    [ ! -e "/run/$3.pid" ] || exit 0
    setsid $(sed -n 's/^ExecStart=//p' "/etc/systemd/system/$3.service") > "/run/$3.log" 2>&1 &
    echo $! > "/run/$3.pid" ;;
  'disable --now') kill "$(cat "/run/$3.pid")"; rm "/run/$3.pid" ;;
  *) exit 1 ;;
esac`,
}

// unshareFlags select the namespaces of a host.
var unshareFlags = []string{"--map-root-user", "--net", "--pid", "--mount-proc", "--kill-child"}

// manifestFlag matches an argument of the command in a manifest of kubeadm.
var manifestFlag = regexp.MustCompile(`(?m)^    - (--.*)$`)

// host is a machine with its own system directories. It runs static Pods as processes. All hosts
// share one network.
type host struct {
	t                   *rig.T
	name, address, home string
	// keeper is the ID of a process in its mount namespace.
	keeper string
	// path has the stand-ins and the binaries under test.
	path string
	pods map[string]*pod
}

// pod is a static Pod, which has no flags while it has no manifest.
type pod struct {
	binary  string
	flags   []string
	process *rig.Process
	starts  int
}

// isolate runs a case in a copy of this process, in namespaces that have no network but loopback.
// All processes in them end with the case.
func isolate(name string) error {
	self, err := os.Executable()
	if err != nil {
		return err
	}
	command := exec.Command("unshare",
		slices.Concat(unshareFlags, []string{self}, os.Args[1:], []string{"-isolated", name})...)
	command.Stdout, command.Stderr = os.Stdout, os.Stderr
	return command.Run()
}

// checkHostTools reports what a host needs and this machine lacks.
func checkHostTools() error {
	for _, tool := range []string{"kubeadm", "kubectl", "haproxy", "ip", "ss", "pgrep", "nsenter"} {
		if _, err := exec.LookPath(tool); err != nil {
			return err
		}
	}
	if exec.Command("unshare", slices.Concat(unshareFlags, []string{"true"})...).Run() != nil {
		return errors.New("unshare cannot create user namespaces")
	}
	return nil
}

// newHost creates a host within the namespaces that isolate has created for this process.
func (b binaries) newHost(t *rig.T, name, address string) *host {
	if os.Getpid() != 1 {
		t.Fatalf("this case mounts over system directories, so it must run in its own namespaces")
	}
	commands := t.Path(name + "/bin")
	t.Must("create a directory", os.MkdirAll(commands, 0o755))
	for name, script := range standIns {
		t.Must("write "+name,
			os.WriteFile(filepath.Join(commands, name), []byte("#!/bin/bash -e"+script), 0o755))
	}
	holdfast, err := filepath.Abs(filepath.Dir(b.holdfast))
	t.Must("locate holdfast", err)
	h := &host{t: t, name: name, address: address, home: t.Path(name),
		path: strings.Join([]string{commands, holdfast, os.Getenv("PATH")}, ":")}
	keeper := t.Start(nil, "unshare", "--mount", "bash", "-ec", hostSetup)
	t.Await("the host is set up", func() error {
		keeper.MustRun()
		h.keeper = keeper.Tail()
		_, err := strconv.Atoi(h.keeper)
		return err
	})
	h.pods = map[string]*pod{"etcd": {binary: b.etcd}, "kube-apiserver": {binary: b.apiserver}}
	return h
}

// file returns the path under which this process finds a file of the host.
func (h *host) file(path string) string { return "/proc/" + h.keeper + "/root" + path }

// read returns the content of a file of the host.
func (h *host) read(path string) []byte {
	content, err := os.ReadFile(h.file(path))
	h.t.Must("read a file of "+h.name, err)
	return content
}

// spawn starts a command on the host.
func (h *host) spawn(binary string, arguments ...string) *rig.Process {
	variables := []string{"PATH=" + h.path, "HOME=" + h.home, "ADDRESS=" + h.address, "NO_PROXY=*"}
	return h.t.Start(variables, "nsenter",
		append([]string{"--mount=/proc/" + h.keeper + "/ns/mnt", binary}, arguments...)...)
}

// start starts a script in the home directory.
func (h *host) start(script string) *rig.Process {
	return h.spawn("bash", "-eo", "pipefail", "-c", "cd\n"+script)
}

// run runs a script that must succeed, and acts as the kubelet meanwhile. It returns the output.
func (h *host) run(script string) string {
	process := h.start(script)
	for isOver := false; !isOver && h.t.Ctx.Err() == nil; h.syncPods() {
		time.Sleep(retryInterval)
		isOver = process.HasExited()
	}
	return process.Succeeds()
}

// syncPods makes the processes match the manifests. Like the kubelet, it restarts one that exits.
func (h *host) syncPods() {
	for name, p := range h.pods {
		hasExited := p.process == nil || p.process.HasExited()
		flags := h.manifestFlags(name)
		// A Pod without a manifest keeps running, as during its grace period.
		if !hasExited && flags != nil && !slices.Equal(flags, p.flags) {
			p.process.Signal(syscall.SIGKILL)
			p.process.Wait()
			hasExited = true
		}
		if p.flags = flags; hasExited && flags != nil {
			p.process = h.spawn(p.binary, flags...)
			p.starts++
		}
	}
}

// manifestFlags returns the flags in the manifest of a Pod, or nil if it has no manifest.
func (h *host) manifestFlags(name string) (flags []string) {
	manifest, err := os.ReadFile(h.file("/etc/kubernetes/manifests/" + name + ".yaml"))
	if !errors.Is(err, os.ErrNotExist) {
		h.t.Must("read a manifest", err)
	}
	for _, match := range manifestFlag.FindAllStringSubmatch(string(manifest), -1) {
		flags = append(flags, match[1])
	}
	return flags
}
