package holdfast

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"log/slog"
	"path/filepath"
	"time"
	"unicode/utf8"
)

const defaultTimeout = 10 * time.Second

// An Option configures [Connect].
type Option func(*config) error

type config struct {
	keyspace       string
	timeout        time.Duration
	tls            *tls.Config
	roots          *reloader[x509.CertPool]
	certificate    *reloader[tls.Certificate]
	identity       identity
	logger         *slog.Logger
	plaintextToken bool
	endpointsOnly  bool
}

// WithKeyspace selects the keyspace. The default is "default".
func WithKeyspace(name string) Option {
	return func(c *config) error {
		c.keyspace = name
		return checkKeyspace(name)
	}
}

// WithTimeout sets the time limit, including retries, of a request whose context has no deadline.
// The default is 10 s. No request is retried for more than 60 s.
func WithTimeout(timeout time.Duration) Option {
	return func(c *config) error {
		if timeout <= 0 || timeout > maxTimeout {
			return invalid("the timeout must be above 0 and at most %v, but is %v", maxTimeout, timeout)
		}
		c.timeout = timeout
		return nil
	}
}

// WithTLS enables TLS with the given configuration. With nil, the nodes are verified against the
// system's CA certificates.
func WithTLS(settings *tls.Config) Option {
	return func(c *config) error {
		if c.tls = settings.Clone(); c.tls == nil {
			c.tls = &tls.Config{}
		}
		return nil
	}
}

// WithCA enables TLS, and verifies the nodes against the CA certificates in a PEM file. The file is read
// again for each connection.
func WithCA(file string) Option {
	return func(c *config) error {
		file := absolute(file)
		c.roots = &reloader[x509.CertPool]{read: func() (*x509.CertPool, error) { return readRoots(file) }}
		if _, err := c.roots.load(); err != nil {
			return &Error{kind: ErrInvalid, cause: err, Message: "cannot read the CA certificate"}
		}
		return nil
	}
}

// WithCertificate enables TLS, and authenticates with the client certificate and private key in two
// PEM files. They are read again for each connection, so a renewal needs no restart.
func WithCertificate(certificateFile, keyFile string) Option {
	return func(c *config) error {
		certificateFile, keyFile := absolute(certificateFile), absolute(keyFile)
		c.certificate = &reloader[tls.Certificate]{read: func() (*tls.Certificate, error) {
			certificate, err := tls.LoadX509KeyPair(certificateFile, keyFile)
			return &certificate, err
		}}
		if _, err := c.certificate.load(); err != nil {
			return &Error{kind: ErrInvalid, cause: err, Message: "cannot load the client certificate"}
		}
		return nil
	}
}

// absolute makes a path independent of later changes of the working directory.
func absolute(path string) string {
	if whole, err := filepath.Abs(path); err == nil && path != "" {
		return whole
	}
	return path
}

// WithToken authenticates with a token or API key. It requires TLS or [AllowTokenWithoutTLS].
func WithToken(token string) Option {
	return func(c *config) error {
		c.identity.token, c.identity.canChange = func(context.Context) (string, error) { return token, nil }, false
		return checkToken(token)
	}
}

// WithTokenFunc is like [WithToken] for a token that changes. token is called for every attempt of a
// request, also concurrently, so it should cache the token. If it fails, the request is retried until its
// deadline. If the cluster rejects a token, even that of an open watch, token is called once more.
// Requests with the context that it gets have no token, so it can log in through [Client.Conn].
func WithTokenFunc(token func(context.Context) (string, error)) Option {
	return func(c *config) error {
		if c.identity.token, c.identity.canChange = token, true; token == nil {
			return invalid("the token function must not be nil")
		}
		return nil
	}
}

// WithLogger logs lost locks and leases as warnings, new connections and resumed watches as information,
// and retries at the debug level. It never gets values or tokens. By default, these are not logged.
func WithLogger(logger *slog.Logger) Option {
	return func(c *config) error {
		if c.logger = logger; logger == nil {
			return invalid("the logger must not be nil")
		}
		return nil
	}
}

// AllowTokenWithoutTLS permits sending the token unencrypted, where anyone on the network can read it.
func AllowTokenWithoutTLS() Option {
	return func(c *config) error {
		c.plaintextToken = true
		return nil
	}
}

// WithEndpointsOnly keeps the client from connecting to other addresses than its endpoints. By default,
// it also connects to the addresses that leaders advertise.
func WithEndpointsOnly() Option {
	return func(c *config) error {
		c.endpointsOnly = true
		return nil
	}
}

func configure(options []Option) (*config, error) {
	c := &config{timeout: defaultTimeout, logger: slog.New(slog.DiscardHandler)}
	for _, option := range options {
		if err := option(c); err != nil {
			return nil, err
		}
	}
	if c.tls == nil && (c.roots != nil || c.certificate != nil) {
		c.tls = &tls.Config{}
	}
	if c.identity.token != nil && c.tls == nil && !c.plaintextToken {
		return nil, invalid("the token would be sent unencrypted; use WithCA, WithTLS or AllowTokenWithoutTLS")
	}
	return c, nil
}

func checkKeyspace(name string) error {
	if !utf8.ValidString(name) {
		return invalid("the keyspace name %q is not valid UTF-8", name)
	}
	return nil
}
