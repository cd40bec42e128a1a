// Package access says how all clients of a run reach its servers: without encryption, or with
// certificates that the run has made.
//
// One authority signs them all, so both servers are reached with the same files. The certificate of
// the clients names no user, because it would count as one: the scripts say themselves who asks.
package access

import (
	"crypto/tls"
	"crypto/x509"
	"net/http"
	"os"
	"path/filepath"
	"strconv"

	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
)

// User is the common name of the certificate of UserFlags.
const User = "kube-apiserver-etcd-client"

// keys are what a run encrypts with; nil: it does not. They are made before the first server starts.
var keys *material

// material is a set of certificates, and the folder in which the clients find theirs.
type material struct {
	folder    string
	authority []byte
	server    pair
	client    pair
	config    *tls.Config
	// named is a client certificate for User.
	named pair
}

// Encrypt makes certificates below a folder; from then on servers and clients use them.
func Encrypt(folder string) error {
	made, err := create()
	if err != nil {
		return err
	}
	made.folder = folder
	if err := made.write(folder, "client", made.client); err != nil {
		return err
	}
	if err := made.write(folder, "node", made.server); err != nil {
		return err
	}
	if err := made.write(folder, User, made.named); err != nil {
		return err
	}
	own, err := tls.X509KeyPair(made.client.certificate, made.client.key)
	if err != nil {
		return err
	}
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(made.authority)
	made.config = &tls.Config{RootCAs: roots, Certificates: []tls.Certificate{own}}
	// Every page is asked for in HTTP/1.1, as it is without encryption.
	http.DefaultTransport = &http.Transport{TLSClientConfig: made.config.Clone()}
	keys = made
	return nil
}

// write puts a certificate, its key and the authority into a folder.
func (m *material) write(folder, name string, of pair) error {
	if err := os.MkdirAll(folder, 0o700); err != nil {
		return err
	}
	for file, content := range map[string][]byte{
		"ca.crt": m.authority, name + ".crt": of.certificate, name + ".key": of.key,
	} {
		if err := os.WriteFile(filepath.Join(folder, file), content, 0o600); err != nil {
			return err
		}
	}
	return nil
}

// IsEncrypted tells whether the run has certificates.
func IsEncrypted() bool { return keys != nil }

// URL is that of a server at HOST:PORT.
func URL(address string) string {
	if keys == nil {
		return "http://" + address
	}
	return "https://" + address
}

// Config is what etcd's Go client takes; nil without encryption.
func Config() *tls.Config {
	if keys == nil {
		return nil
	}
	return keys.config.Clone()
}

// Credentials are those of a connection of gRPC.
func Credentials() credentials.TransportCredentials {
	if keys == nil {
		return insecure.NewCredentials()
	}
	return credentials.NewTLS(Config())
}

// file is the path of one of the clients' files.
func file(name string) string { return filepath.Join(keys.folder, name) }

// Flags are those with which a command encrypts, each with the same beginning. Commands agree on all
// names but the authority's.
func Flags(prefix, authority string) []string {
	if keys == nil {
		return nil
	}
	prefix = "--" + prefix
	return []string{prefix + authority, file("ca.crt"),
		prefix + "cert", file("client.crt"), prefix + "key", file("client.key")}
}

// UserFlags make `holdfast etcd` present a certificate for User to etcd. The run must use TLS.
func UserFlags() []string {
	return []string{"--etcd-ca", file("ca.crt"),
		"--etcd-cert", file(User + ".crt"), "--etcd-key", file(User + ".key")}
}

// Variables tell the client programs of other languages with which files to encrypt.
func Variables() []string {
	if keys == nil {
		return nil
	}
	return []string{"CONFORMANCE_CA=" + file("ca.crt"),
		"CONFORMANCE_CERT=" + file("client.crt"), "CONFORMANCE_KEY=" + file("client.key")}
}

// EtcdFlags make etcd encrypt, and demand a certificate of every client. It would take the name in
// that for a user's only with another flag.
func EtcdFlags() []string {
	if keys == nil {
		return nil
	}
	return []string{"--cert-file", file("node.crt"), "--key-file", file("node.key"),
		"--trusted-ca-file", file("ca.crt")}
}

// GiveTo puts the certificates where `holdfast local` looks for those of its nodes.
func GiveTo(folder string, nodes int) error {
	if err := keys.write(folder, "client", keys.client); err != nil {
		return err
	}
	for i := 1; i <= nodes; i++ {
		own := filepath.Join(folder, "node"+strconv.Itoa(i))
		if err := keys.write(own, "node", keys.server); err != nil {
			return err
		}
	}
	return nil
}
