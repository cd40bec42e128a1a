package access

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"math/big"
	"net"
	"net/url"
	"time"
)

// validTime is how long the certificates are valid; Holdfast warns in the last 30 days.
const validTime = 90 * 24 * time.Hour

// pair is a certificate with its key, both in PEM.
type pair struct{ certificate, key []byte }

// create makes an authority, and the certificates of all servers and of all clients.
func create() (*material, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, err
	}
	authority := certificate(1)
	authority.Subject.CommonName = "conformance"
	authority.IsCA, authority.BasicConstraintsValid = true, true
	authority.KeyUsage = x509.KeyUsageCertSign
	signed, err := x509.CreateCertificate(rand.Reader, authority, authority, key.Public(), key)
	if err != nil {
		return nil, err
	}
	// With the id of its key, which the others name.
	if authority, err = x509.ParseCertificate(signed); err != nil {
		return nil, err
	}
	server, client := certificate(2), certificate(3)
	// A server is a client of others, and etcd one of itself.
	server.ExtKeyUsage = []x509.ExtKeyUsage{
		x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth}
	server.DNSNames, server.IPAddresses = []string{"localhost"}, []net.IP{net.IPv4(127, 0, 0, 1)}
	// That makes it the certificate of a node of Holdfast.
	server.URIs = []*url.URL{{Scheme: "holdfast", Host: "node"}}
	client.ExtKeyUsage = []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}
	made := &material{authority: encoded("CERTIFICATE", signed)}
	if made.server, err = sign(server, authority, key); err != nil {
		return nil, err
	}
	named := certificate(4)
	named.Subject.CommonName, named.ExtKeyUsage = User, client.ExtKeyUsage
	if made.named, err = sign(named, authority, key); err != nil {
		return nil, err
	}
	made.client, err = sign(client, authority, key)
	return made, err
}

// certificate is what all of them have in common.
func certificate(serial int64) *x509.Certificate {
	now := time.Now()
	return &x509.Certificate{
		SerialNumber: big.NewInt(serial),
		Subject:      pkix.Name{Organization: []string{"Holdfast conformance"}},
		NotBefore:    now.Add(-time.Hour),
		NotAfter:     now.Add(validTime),
		KeyUsage:     x509.KeyUsageDigitalSignature,
	}
}

func sign(of, authority *x509.Certificate, by *ecdsa.PrivateKey) (pair, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return pair{}, err
	}
	signed, err := x509.CreateCertificate(rand.Reader, of, authority, key.Public(), by)
	if err != nil {
		return pair{}, err
	}
	// The only form that all clients read.
	private, err := x509.MarshalPKCS8PrivateKey(key)
	return pair{encoded("CERTIFICATE", signed), encoded("PRIVATE KEY", private)}, err
}

func encoded(kind string, content []byte) []byte {
	return pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: content})
}
