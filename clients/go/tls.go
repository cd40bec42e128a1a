package holdfast

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"sync/atomic"

	"google.golang.org/grpc/credentials"
)

// unusableFiles marks a failure that a renewal in progress can cause. gRPC keeps only the text of errors.
const unusableFiles = "cannot load the TLS files"

// A handshaker secures each socket with the current TLS files, and observes it.
type handshaker struct {
	// TransportCredentials is used without TLS.
	credentials.TransportCredentials
	config   *config
	hasHeard *atomic.Bool
}

func (h *handshaker) ClientHandshake(ctx context.Context, authority string, socket net.Conn) (net.Conn, credentials.AuthInfo, error) {
	transport, err := h.config.transport(h.TransportCredentials)
	if err != nil {
		return nil, nil, fmt.Errorf("%s: %w", unusableFiles, err)
	}
	return transport.ClientHandshake(ctx, authority, observedSocket{socket, h.hasHeard})
}

// Info tells gRPC the scheme, and the name that the nodes' certificates must have.
func (h *handshaker) Info() credentials.ProtocolInfo {
	if h.config.tls == nil {
		return h.TransportCredentials.Info()
	}
	return credentials.NewTLS(h.config.tls).Info()
}

func (h *handshaker) Clone() credentials.TransportCredentials { return h }

// transport returns the credentials for a new socket.
func (c *config) transport(plaintext credentials.TransportCredentials) (_ credentials.TransportCredentials, err error) {
	if c.tls == nil {
		return plaintext, nil
	}
	settings := c.tls.Clone()
	if c.roots != nil {
		if settings.RootCAs, err = c.roots.load(); err != nil {
			return nil, err
		}
	}
	if c.certificate != nil {
		certificate, err := c.certificate.load()
		if err != nil {
			return nil, err
		}
		settings.Certificates = []tls.Certificate{*certificate}
	}
	return credentials.NewTLS(settings), nil
}

// A reloader reads a value from files.
type reloader[T any] struct {
	read func() (*T, error)
	last atomic.Pointer[T]
}

// load returns the last value if the files are gone, because a program may delete them after Connect.
func (r *reloader[T]) load() (*T, error) {
	value, err := r.read()
	if err == nil {
		r.last.Store(value)
	} else if last := r.last.Load(); last != nil && errors.Is(err, fs.ErrNotExist) {
		return last, nil
	}
	return value, err
}

func readRoots(file string) (*x509.CertPool, error) {
	pem, err := os.ReadFile(file)
	if err != nil {
		return nil, err
	}
	roots := x509.NewCertPool()
	if !roots.AppendCertsFromPEM(pem) {
		return nil, fmt.Errorf("%q contains no certificate in PEM format", file)
	}
	return roots, nil
}
