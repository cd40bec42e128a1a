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
	// publicMaps is a collection that a migration's own traffic does not use.
	publicMaps = "/api/v1/namespaces/kube-public/configmaps"
)

// kubeadmInit creates the files of a control plane node. The compactor runs often enough to show
// that the API server may compact.
const kubeadmInit = `
cat > node.yaml <<END
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
localAPIEndpoint: {advertiseAddress: $ADDRESS}
nodeRegistration: {name: control-plane, criSocket: "unix:///run/unused.sock"}
---
END
cat node.yaml - > init.yaml <<END
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: $(kubeadm version -o short | grep -o '^v[0-9.]*')
apiServer:
  extraArgs:
  - {name: bind-address, value: $ADDRESS}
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

// forwardMember also forwards the address that etcd advertises, but without a server name. The
// cut-over must recognize Holdfast there, although the node presents its own certificate.
const forwardMember = `
cat >> /etc/etcd-forwarder.cfg <<END
listen member
    mode tcp
    bind $ADDRESS:2379
    server node 10.0.0.1:7401
END
`

// nodeConfig is the configuration of the Holdfast node at an address, without the manual's part.
const nodeConfig = `
node.data_dir = "%[2]s/data-%[1]s"
listen = { client = "%[1]s:7401", peer = "%[1]s:7411", http = "%[1]s:7421" }
tls.dir = "%[2]s/certs/%[1]s"
cluster.founders = ["10.0.0.1:7411", "10.0.0.2:7411", "10.0.0.3:7411"]
cluster.initial_auth = true
`

// manual is a page, split at its headings.
type manual struct {
	t        *rig.T
	sections []string
}

// controlPlane is the only control plane node of a cluster. Its name is that of its tenant.
type controlPlane struct {
	*host
	manual manual
	server *server
}

// kubeadm moves two clusters that kubeadm has set up into one running Holdfast cluster, with the
// commands of the manual and while clients write. All connections use mutual TLS.
//
// Their etcd members need the same loopback port, so the second cluster starts after the first has
// moved.
func (b binaries) kubeadm(t *rig.T) {
	page, err := os.ReadFile(manualPath)
	t.Must("read the manual", err)
	m := manual{t, strings.Split(string(page), "\n## ")}
	store := b.newHost(t, "store", "")
	store.run(networkSetup + "holdfast cert ca; holdfast cert client root")
	var processes []*rig.Process
	for node := 1; node <= nodes; node++ {
		address := nodeAddress(node)
		config := fmt.Sprintf(nodeConfig, address, store.home) + m.code("1. ", "toml")
		t.Must("write a configuration", os.WriteFile(t.Path(address), []byte(config), 0o600))
		store.run("holdfast cert node " + address + " " + address)
		processes = append(processes, store.spawn("holdfastd", "--config", t.Path(address)))
	}

	blue := &controlPlane{host: b.newHost(t, "blue", "10.0.1.1"), manual: m}
	blue.migrate("")
	bystander := blue.server.startTraffic(publicMaps)
	green := &controlPlane{host: b.newHost(t, "green", "10.0.2.1"), manual: m}
	green.migrate(forwardMember)
	bystander.AwaitProgress("after another cluster has moved in")
	bystander.check()
	blue.checkIsolation(green)
	green.checkIsolation(blue)
	green.renew()
	for _, process := range processes {
		process.MustRun()
	}
}

// nodeAddress returns the address of a Holdfast node, as in the manual.
func nodeAddress(node int) string { return fmt.Sprint("10.0.0.", node) }

// migrate sets the cluster up on etcd, and follows all numbered steps of the manual. It runs
// preparation before the cut-over.
func (c *controlPlane) migrate(preparation string) {
	t, etcd, apiserver := c.t, c.pods["etcd"], c.pods["kube-apiserver"]
	var urls []string
	for node := 1; node <= nodes; node++ {
		urls = append(urls, "https://"+serverName(c.name, node)+":7401")
		c.run("echo " + nodeAddress(node) + " " + serverName(c.name, node) + " >> /etc/hosts")
	}
	c.run(kubeadmInit + "mkdir admin; cp ../store/certs/{ca.crt,client.*} admin")
	c.server = c.connect()
	c.run("kubeadm init phase upload-config kubeadm --config init.yaml")
	c.server.must(http.MethodPost, secrets, newObject("of-"+c.name))
	const printCertificates = "cat " + etcdCA + " " + etcdClient + ".crt"
	certificates := c.run(printCertificates)

	c.follow("1. ")
	c.follow("2. ")
	c.follow("3. ")
	c.run(preparation)
	c.abandon()
	c.cutOver()
	before := describe("", c.server.list(secrets).Items)
	c.follow("6. ")
	t.Until("the forwarder has stopped", func() bool { return c.run("ss -Hltn src :2379") == "" })
	c.run(kubeadmRegenerate)
	servers := "--etcd-servers=" + strings.Join(urls, ",")
	t.Check(slices.Contains(apiserver.flags, servers), "kubeadm wrote %v", apiserver.flags)
	t.Check(etcd.starts == 1 && etcd.process.HasExited(), "etcd was not stopped permanently")
	_, err := os.Stat(c.file("/var/lib/etcd"))
	t.Check(errors.Is(err, os.ErrNotExist), "etcd's data directory is still in place")
	c.server = c.connect()
	t.Equal("Secrets", before, describe("", c.server.list(secrets).Items))
	t.Check(c.run(printCertificates) == certificates, "the certificates have changed")
}

// abandon starts a migration that the API server could not follow, and gives it up.
func (c *controlPlane) abandon() {
	const etcd = ` https://$ADDRESS:2379 --keyspace $tenant --etcd-ca ` + etcdCA +
		" --etcd-cert " + etcdClient + ".crt --etcd-key " + etcdClient + ".key"
	show := c.session("holdfast tenant show $tenant -o json")
	settings := c.run(show)
	c.run(c.session("holdfast etcd follow --once" + etcd))
	const direct = "holdfast etcd cut-over --switch false --client-urls https://127.0.0.1:2379"
	output := c.start(c.session(direct + etcd)).Fails()
	c.t.Check(strings.Contains(output, "--tls-proxy"), "the cut-over printed %q", output)
	c.run(c.session("holdfast etcd abort" + etcd + "; holdfast etcd resume --keyspace $tenant"))
	c.t.Equal("the tenant after an abort", []string{settings}, []string{c.run(show)})
}

// cutOver follows steps 4 and 5, the first of them while clients write.
func (c *controlPlane) cutOver() {
	t, s, apiserver := c.t, c.server, c.pods["kube-apiserver"]
	cached, uncached := s.startTraffic(configMaps), s.startTraffic(secrets)
	output := c.start("./switch-to-holdfast $ADDRESS unreachable").Fails()
	t.Check(strings.Contains(output, "check failed on unreachable"), "the switch printed %q", output)
	cached.AwaitProgress("after a switch with an unreachable host")

	cached.LongestGap()
	c.follow("4. ")
	c.run("./switch-to-holdfast $ADDRESS")
	cached.AwaitProgress("after the cut-over")
	uncached.AwaitProgress("after the cut-over")
	t.Notef("%s: no write acknowledged for %v", c.name, cached.LongestGap().Round(time.Millisecond))
	first, _ := s.startList(secrets)
	cached.check()
	uncached.check()
	t.Check(apiserver.starts == 1, "the API server was started %d times", apiserver.starts)
	// The forwarder has the API server's certificate, so it must not lend it to other clients.
	const whoami = "holdfast auth status --endpoints 127.0.0.1:2379 --ca " + etcdCA
	c.start(whoami).Fails()
	output = c.run(whoami + " --cert " + etcdClient + ".crt --key " + etcdClient + ".key")
	t.Check(strings.Contains(output, "tenant "+c.name), "the status is %q", output)
	c.follow("5. ")
	s.awaitExpiry(secrets, first.Metadata.Continue)
}

// renew replaces the certificates, and restarts the API server.
func (c *controlPlane) renew() {
	t, apiserver := c.t, c.pods["kube-apiserver"]
	before := describe("", c.server.list(secrets).Items)
	const printCertificate = "cat " + etcdClient + ".crt"
	certificate := c.run(printCertificate)
	c.run("kubeadm certs renew all --config stored.yaml")
	t.Check(c.run(printCertificate) == certificate, "contrary to the manual, kubeadm renews it")
	c.follow("Renew ")
	t.Check(c.run(printCertificate) != certificate, "the certificate was not renewed")
	apiserver.process.Signal(syscall.SIGKILL)
	apiserver.process.Wait()
	c.syncPods()
	c.server = c.connect()
	t.Equal("Secrets", before, describe("", c.server.list(secrets).Items))
	c.server.must(http.MethodPost, secrets, newObject("last"))
}

// follow runs the commands of a section.
func (c *controlPlane) follow(heading string) {
	const save = "export -p | grep '^declare -x HOLDFAST_' > exported"
	c.run(c.session(c.manual.code(heading, "sh") + save))
}

// session returns a script with the variables of earlier sections, in which prompts are confirmed.
func (c *controlPlane) session(script string) string {
	return strings.Replace(c.manual.code("# ", "sh"), "tenant=blue", "tenant="+c.name, 1) + `
control_planes=($ADDRESS)
holdfast() { [ "$1" != etcd ] || set -- "$@" --yes; command holdfast "$@"; }
[ ! -e exported ] || source ./exported
` + script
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
	admin, err := tls.LoadX509KeyPair(h.home+"/admin.certificate", h.home+"/admin.key")
	h.t.Must("read the administrator's certificate", err)
	config := &tls.Config{RootCAs: x509.NewCertPool(), Certificates: []tls.Certificate{admin}}
	config.RootCAs.AppendCertsFromPEM(h.read("/etc/kubernetes/pki/ca.crt"))
	transport := &http.Transport{TLSClientConfig: config, MaxIdleConnsPerHost: 2 * writers}
	s := &server{t: h.t, process: h.pods["kube-apiserver"].process,
		url: "https://" + h.address + ":6443", client: &http.Client{Transport: transport}}
	s.await("/readyz")
	s.await("/api/v1/namespaces/default")
	return s
}
