package main

import (
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"strings"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"holdfast/conformance/rig"
)

const (
	// etcdCA and etcdClient are kubeadm's files, the second one without its extension.
	etcdCA     = "/etc/kubernetes/pki/etcd/ca.crt"
	etcdClient = "/etc/kubernetes/pki/apiserver-etcd-client"
	// markers is the prefix of the keys of the Secrets that are named after their tenants.
	markers = "/registry/secrets/default/of-"
)

// serverName returns the name of a tenant for a node, as in the manual.
func serverName(tenant string, node int) string {
	return fmt.Sprintf("%s-%d.etcd.example.org", tenant, node)
}

// clientCertificate returns the certificate with which the API server connects to its store.
func (c *controlPlane) clientCertificate() *tls.Certificate {
	pair, err := tls.X509KeyPair(c.read(etcdClient+".crt"), c.read(etcdClient+".key"))
	c.t.Must("read the API server's certificate", err)
	return &pair
}

// checkIsolation checks that the API server's certificate reads its own Secrets on every node, but
// not those of the other control plane.
func (c *controlPlane) checkIsolation(other *controlPlane) {
	names := func(of *controlPlane) []string {
		leaf := of.clientCertificate().Leaf
		return []string{leaf.Issuer.String(), leaf.Subject.String()}
	}
	c.t.Equal("the names of the CA and the client", names(other), names(c))
	roots := x509.NewCertPool()
	for _, ca := range [][]byte{c.read(etcdCA), other.read(etcdCA), c.read(c.home + "/admin/ca.crt")} {
		roots.AppendCertsFromPEM(ca)
	}
	for node := 1; node <= nodes; node++ {
		for _, name := range []string{serverName(c.name, node), nodeAddress(node)} {
			found, err := c.listMarkers(node, name, roots)
			c.t.Must("list Secrets as "+name, err)
			c.t.Equal("Secrets as "+name, []string{markers + c.name}, found)
		}
		found, err := c.listMarkers(node, serverName(other.name, node), roots)
		c.t.Check(err != nil, "%s read %v under the name of %s", c.name, found, other.name)
	}
	scan := fmt.Sprintf("holdfast --cert %[1]s.crt --key %[1]s.key scan %[2]s --keys-only --keyspace ",
		etcdClient, markers)
	output := c.run(c.session(scan + c.name))
	c.t.Check(strings.TrimSpace(output) == markers+c.name, "the scan printed %q", output)
	output = c.start(c.session(scan + other.name)).Fails()
	c.t.Check(!strings.Contains(output, markers+other.name), "the scan printed %q", output)
}

// listMarkers dials a node under a name, with the API server's certificate.
func (c *controlPlane) listMarkers(node int, name string, roots *x509.CertPool) ([]string, error) {
	certificate := c.clientCertificate()
	config := &tls.Config{ServerName: name, RootCAs: roots,
		// By default, Go withholds a certificate whose CA the server has not asked for.
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
			return certificate, nil
		}}
	connection, err := grpc.NewClient("passthrough:///"+nodeAddress(node)+":7401",
		grpc.WithTransportCredentials(credentials.NewTLS(config)), grpc.WithNoProxy())
	c.t.Must("create a client", err)
	defer connection.Close()
	ctx, cancel := rig.Attempt(c.t.Ctx)
	defer cancel()
	response, err := etcdserverpb.NewKVClient(connection).Range(ctx,
		&etcdserverpb.RangeRequest{Key: []byte(markers), RangeEnd: []byte(markers + "\xff")})
	var keys []string
	for _, entry := range response.GetKvs() {
		keys = append(keys, string(entry.Key))
	}
	return keys, err
}
