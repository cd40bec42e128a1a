package main

import (
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"time"

	"holdfast/conformance/rig"
)

// hostSetup gives the namespaces their own system directories, and the addresses of the manual.
const hostSetup = `
for directory in /etc /run /var/lib; do mount -t tmpfs none $directory; done
mkdir -p /etc/systemd/system
echo '127.0.0.1 localhost' > /etc/hosts
ip link set lo up
for address in 10.0.1.1 10.0.0.{1,2,3}; do ip address add $address/32 dev lo; done
ip route add default dev lo
`

// standIns replace the commands that need other machines or systemd.
var standIns = map[string]string{
	"ssh": `
while [ "$1" = -o ]; do shift 2; done
[ "$1" = ` + controlPlane + ` ] || exit 255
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

// host is a control plane node in namespaces of its own. It runs static Pods as processes.
type host struct {
	t *rig.T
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
	for _, tool := range []string{"kubeadm", "kubectl", "haproxy", "ip", "ss", "pgrep"} {
		if _, err := exec.LookPath(tool); err != nil {
			return err
		}
	}
	if exec.Command("unshare", slices.Concat(unshareFlags, []string{"true"})...).Run() != nil {
		return errors.New("unshare cannot create user namespaces")
	}
	return nil
}

// newHost prepares the namespaces that isolate has created for this process.
func (b binaries) newHost(t *rig.T) *host {
	if os.Getpid() != 1 {
		t.Fatalf("this case mounts over system directories, so it must run in its own namespaces")
	}
	commands := t.Path("bin")
	t.Must("create a directory", os.MkdirAll(commands, 0o755))
	for name, script := range standIns {
		t.Must("write "+name,
			os.WriteFile(filepath.Join(commands, name), []byte("#!/bin/bash -e"+script), 0o755))
	}
	holdfast, err := filepath.Abs(filepath.Dir(b.holdfast))
	t.Must("locate holdfast", err)
	h := &host{t: t, path: strings.Join([]string{commands, holdfast, os.Getenv("PATH")}, ":")}
	h.run(hostSetup)
	h.pods = map[string]*pod{"etcd": {binary: b.etcd}, "kube-apiserver": {binary: b.apiserver}}
	return h
}

// start starts a script in the directory of the case.
func (h *host) start(script string) *rig.Process {
	return h.t.Start([]string{"PATH=" + h.path, "HOME=" + h.t.Directory, "NO_PROXY=*"},
		"bash", "-eo", "pipefail", "-c", "cd\n"+script)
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
			p.process = h.t.Start([]string{"NO_PROXY=*"}, p.binary, flags...)
			p.starts++
		}
	}
}

// manifestFlags returns the flags in the manifest of a Pod, or nil if it has no manifest.
func (h *host) manifestFlags(name string) (flags []string) {
	manifest, err := os.ReadFile("/etc/kubernetes/manifests/" + name + ".yaml")
	if !errors.Is(err, os.ErrNotExist) {
		h.t.Must("read a manifest", err)
	}
	for _, match := range manifestFlag.FindAllStringSubmatch(string(manifest), -1) {
		flags = append(flags, match[1])
	}
	return flags
}
