package holdfast

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"os"
	"strings"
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
	roots          *x509.CertPool
	certificates   []tls.Certificate
	token          string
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

// WithCA enables TLS, and verifies the nodes against the CA certificates in a PEM file.
func WithCA(file string) Option {
	return func(c *config) error {
		pem, err := os.ReadFile(file)
		if err != nil {
			return &Error{kind: ErrInvalid, cause: err, Message: "cannot read the CA certificate"}
		}
		c.roots = x509.NewCertPool()
		if !c.roots.AppendCertsFromPEM(pem) {
			return invalid("%q contains no certificate in PEM format", file)
		}
		return nil
	}
}

// WithCertificate enables TLS, and authenticates with the client certificate and private key in two
// PEM files.
func WithCertificate(certificateFile, keyFile string) Option {
	return func(c *config) error {
		certificate, err := tls.LoadX509KeyPair(certificateFile, keyFile)
		if err != nil {
			return &Error{kind: ErrInvalid, cause: err, Message: "cannot load the client certificate"}
		}
		c.certificates = []tls.Certificate{certificate}
		return nil
	}
}

// WithToken authenticates with a token or API key. It requires TLS or [AllowTokenWithoutTLS].
func WithToken(token string) Option {
	return func(c *config) error {
		if token == "" || strings.ContainsFunc(token, func(r rune) bool { return r <= ' ' || r > '~' }) {
			return invalid("the token must be printable ASCII, without spaces or line breaks, and not empty")
		}
		c.token = token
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
	c := &config{timeout: defaultTimeout}
	for _, option := range options {
		if err := option(c); err != nil {
			return nil, err
		}
	}
	if c.tls == nil && (c.roots != nil || c.certificates != nil) {
		c.tls = &tls.Config{}
	}
	if c.roots != nil {
		c.tls.RootCAs = c.roots
	}
	if c.certificates != nil {
		c.tls.Certificates = c.certificates
	}
	if c.token != "" && c.tls == nil && !c.plaintextToken {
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

// bearer adds its metadata, such as the token, to every request that is not anonymous.
type bearer map[string]string

// anonymous is the context key that marks such a request.
type anonymous struct{}

func (b bearer) GetRequestMetadata(ctx context.Context, _ ...string) (map[string]string, error) {
	if ctx.Value(anonymous{}) != nil {
		return nil, nil
	}
	return b, nil
}

// RequireTransportSecurity is false because configure has made that decision.
func (bearer) RequireTransportSecurity() bool { return false }
