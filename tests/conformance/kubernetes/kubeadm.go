package main

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net/http"
	"os"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"time"

	"holdfast/conformance/rig"
)

const (
	// manualPath is the page whose commands are run, relative to the root of the repository.
	manualPath = "docs/how-to/kubeadm.md"
	// controlPlane is the first control plane node of that page, and the only one here.
	controlPlane = "10.0.1.1"
	// holdfastServers is the flag of an API server that uses the Holdfast nodes of that page.
	holdfastServers = "--etcd-servers=" +
		"https://10.0.0.1:7401,https://10.0.0.2:7401,https://10.0.0.3:7401"
)

// kubeadmInit creates the files of a control plane node. The compactor runs often enough to show
// that the API server may compact.
const kubeadmInit = `
cat > node.yaml <<END
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
localAPIEndpoint: {advertiseAddress: ` + controlPlane + `}
nodeRegistration: {name: control-plane, criSocket: "unix:///run/unused.sock"}
---
END
cat node.yaml - > init.yaml <<END
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: $(kubeadm version -o short | grep -o '^v[0-9.]*')
apiServer:
  extraArgs:
  - {name: etcd-compaction-interval, value: 15s}
  - {name: watch-cache-sizes, value: "secrets#0"}
END
for phase in 'certs all' 'kubeconfig all' 'etcd local' 'control-plane apiserver'; do
  kubeadm init phase $phase --config init.yaml
done
for kind in certificate key; do
  sed -n "s/.*client-$kind-data: //p" /etc/kubernetes/super-admin.conf | base64 -d > admin.$kind
done
`

// kubeadmRegenerate writes the manifests from the stored configuration, as an upgrade does.
const kubeadmRegenerate = `
kubectl --kubeconfig /etc/kubernetes/admin.conf -n kube-system get configmap kubeadm-config \
  -o jsonpath='{.data.ClusterConfiguration}' | cat node.yaml - > stored.yaml
for phase in 'etcd local' 'control-plane apiserver'; do
  kubeadm init phase $phase --config stored.yaml
done
`

// nodeConfig is the configuration of the Holdfast node at an address, without the manual's part.
const nodeConfig = `
node.data_dir = "%[2]s/data-%[1]s"
listen = { client = "%[1]s:7401", peer = "%[1]s:7411", http = "%[1]s:7421" }
tls.dir = "%[2]s/certs/%[1]s"
cluster.founders = ["10.0.0.1:7411", "10.0.0.2:7411", "10.0.0.3:7411"]
`

// manual is a page, split at its headings.
type manual struct {
	*host
	sections []string
}

// kubeadm runs the commands of the manual on a control plane node that kubeadm has set up, while
// clients write. All connections use mutual TLS.
func (b binaries) kubeadm(t *rig.T) {
	page, err := os.ReadFile(manualPath)
	t.Must("read the manual", err)
	m := manual{b.newHost(t), strings.Split(string(page), "\n## ")}
	etcd, apiserver := m.pods["etcd"], m.pods["kube-apiserver"]
	m.run(kubeadmInit)
	s := m.connect()
	m.run("kubeadm init phase upload-config kubeadm --config init.yaml")

	m.follow("1. ")
	for i := range nodes {
		address := fmt.Sprint("10.0.0.", i+1)
		config := fmt.Sprintf(nodeConfig, address, t.Directory) + m.code("1. ", "toml")
		t.Must("write a configuration", os.WriteFile(t.Path(address), []byte(config), 0o600))
		m.start("exec holdfastd --config " + address)
	}
	m.follow("2. ")
	m.follow("3. ")
	cached, uncached := s.startTraffic(configMaps), s.startTraffic(secrets)
	output := m.start("./switch-to-holdfast " + controlPlane + " unreachable").Fails()
	t.Check(strings.Contains(output, "check failed on unreachable"), "the switch printed %q", output)
	cached.AwaitProgress("after a switch with an unreachable host")

	cached.LongestGap()
	m.follow("4. ")
	m.run("./switch-to-holdfast " + controlPlane)
	cached.AwaitProgress("after the cut-over")
	uncached.AwaitProgress("after the cut-over")
	t.Notef("no write acknowledged for %v", cached.LongestGap().Round(time.Millisecond))
	first, _ := s.startList(secrets)
	cached.check()
	uncached.check()
	t.Check(apiserver.starts == 1, "the API server was started %d times", apiserver.starts)
	m.follow("5. ")
	s.awaitExpiry(secrets, first.Metadata.Continue)

	before := describe("", s.list(secrets).Items)
	m.follow("6. ")
	t.Until("the forwarder has stopped", func() bool { return m.run("ss -Hltn src :2379") == "" })
	m.run(kubeadmRegenerate)
	t.Check(slices.Contains(apiserver.flags, holdfastServers), "kubeadm wrote %v", apiserver.flags)
	t.Check(etcd.starts == 1 && etcd.process.HasExited(), "etcd was not stopped permanently")
	_, err = os.Stat("/var/lib/etcd")
	t.Check(errors.Is(err, os.ErrNotExist), "etcd's data directory is still in place")

	const printCertificate = "cat /etc/kubernetes/pki/apiserver-etcd-client.crt"
	certificate := m.run(printCertificate)
	m.run("kubeadm certs renew all --config stored.yaml")
	t.Check(m.run(printCertificate) == certificate, "contrary to the manual, kubeadm renews it")
	m.follow("Renew ")
	t.Check(m.run(printCertificate) != certificate, "the certificate was not renewed")
	apiserver.process.Signal(syscall.SIGKILL)
	apiserver.process.Wait()
	m.syncPods()
	s = m.connect()
	t.Equal("Secrets", before, describe("", s.list(secrets).Items))
	s.must(http.MethodPost, secrets, newObject("last"))
}

// follow runs the commands of a section, with the variables of earlier ones, and confirms prompts.
func (m manual) follow(heading string) {
	m.run(m.code("# ", "sh") + `
control_planes=(` + controlPlane + `)
holdfast() { [ "$1" != etcd ] || set -- "$@" --yes; command holdfast "$@"; }
[ ! -e exported ] || source ./exported
` + m.code(heading, "sh") + "export -p | grep '^declare -x HOLDFAST_' > exported")
}

// code returns the blocks in a language of the section whose heading has the given prefix.
func (m manual) code(heading, language string) (code string) {
	blocks := regexp.MustCompile("(?ms)^```" + language + "\n(.*?)^```$")
	for _, section := range m.sections {
		if strings.HasPrefix(section, heading) {
			for _, block := range blocks.FindAllStringSubmatch(section, -1) {
				code += block[1]
			}
		}
	}
	if code == "" {
		m.t.Fatalf("%s has no %s code under the heading %q", manualPath, language, heading)
	}
	return code
}

// connect waits until the API server of the host is ready, and returns its administrator's client.
func (h *host) connect() *server {
	admin, err := tls.LoadX509KeyPair(h.t.Path("admin.certificate"), h.t.Path("admin.key"))
	h.t.Must("read the administrator's certificate", err)
	ca, err := os.ReadFile("/etc/kubernetes/pki/ca.crt")
	h.t.Must("read the CA", err)
	config := &tls.Config{RootCAs: x509.NewCertPool(), Certificates: []tls.Certificate{admin}}
	config.RootCAs.AppendCertsFromPEM(ca)
	transport := &http.Transport{TLSClientConfig: config, MaxIdleConnsPerHost: 2 * writers}
	s := &server{t: h.t, process: h.pods["kube-apiserver"].process,
		url: "https://" + controlPlane + ":6443", client: &http.Client{Transport: transport}}
	s.await("/readyz")
	s.await("/api/v1/namespaces/default")
	return s
}
