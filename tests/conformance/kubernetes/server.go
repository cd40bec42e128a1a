package main

import (
	"bytes"
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"time"

	"holdfast/conformance/rig"
)

const (
	// errorBytesMax is how much of an error response is kept.
	errorBytesMax = 500
	// retryInterval keeps a test that polls from taking the CPU time that the servers need.
	retryInterval = 300 * time.Millisecond
	// startTimeMax lets a busy machine fill the API server's caches with large Secrets.
	startTimeMax = 5 * time.Minute
)

// server is a running kube-apiserver, and its administrator's client.
type server struct {
	t       *rig.T
	process *rig.Process
	client  *http.Client
	url     string
	// token is empty if the client has a certificate.
	token string
}

// statusError is a response that reports a failure.
type statusError struct {
	code int
	body string
}

func (e statusError) Error() string { return fmt.Sprintf("status %d: %s", e.code, e.body) }

// hasStatus reports whether err is a response with the given code.
func hasStatus(err error, code int) bool {
	status, isStatus := errors.AsType[statusError](err)
	return isStatus && status.code == code
}

// startServer starts kube-apiserver on a store, and waits until it is ready.
func (b binaries) startServer(t *rig.T, store []string, flags ...string) *server {
	s := &server{t: t, url: fmt.Sprint("https://127.0.0.1:", apiPort), token: rand.Text()}
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	t.Must("generate a key", err)
	encoded, err := x509.MarshalECPrivateKey(key)
	encoded = pem.EncodeToMemory(&pem.Block{Type: "EC PRIVATE KEY", Bytes: encoded})
	keyFile := t.Path("sa.key")
	t.Must("write the credentials", errors.Join(err,
		os.WriteFile(keyFile, encoded, 0o600),
		os.WriteFile(t.Path("tokens"), []byte(s.token+",admin,1,system:masters\n"), 0o600)))
	s.process = t.Start(nil, b.apiserver, append([]string{
		"--etcd-servers=" + rig.URLs(store, ","), fmt.Sprint("--secure-port=", apiPort),
		"--bind-address=127.0.0.1", "--advertise-address=127.0.0.1",
		"--endpoint-reconciler-type=none", "--cert-dir=" + t.Path("api"),
		"--token-auth-file=" + t.Path("tokens"), "--authorization-mode=RBAC",
		"--service-cluster-ip-range=10.0.0.0/24", "--service-account-issuer=https://localhost",
		"--service-account-key-file=" + keyFile, "--service-account-signing-key-file=" + keyFile,
		"--disable-admission-plugins=ServiceAccount"}, flags...)...)
	roots := x509.NewCertPool()
	t.Until("kube-apiserver has written its certificate", func() bool {
		s.process.MustRun()
		// The key is written after the certificate, which is complete then.
		_, err := os.Stat(t.Path("api/apiserver.key"))
		certificates, _ := os.ReadFile(t.Path("api/apiserver.crt"))
		return err == nil && roots.AppendCertsFromPEM(certificates)
	})
	s.client = &http.Client{Transport: &http.Transport{
		TLSClientConfig: &tls.Config{RootCAs: roots}, MaxIdleConnsPerHost: 2 * writers}}
	s.await("/readyz")
	s.await("/api/v1/namespaces/default")
	return s
}

// await waits until a page is served. The process must still be the one that was started.
func (s *server) await(path string) {
	for begun := time.Now(); ; time.Sleep(retryInterval) {
		s.process.MustRun()
		ctx, cancel := rig.Attempt(s.t.Ctx)
		err := s.call(ctx, http.MethodGet, path, nil, nil)
		cancel()
		if err == nil {
			return
		}
		if time.Since(begun) > startTimeMax || s.t.Ctx.Err() != nil {
			s.t.Fatalf("kube-apiserver does not serve %s: %v\n%s", path, err, s.process.Tail())
		}
	}
}

// call sends a request with an optional JSON body, and decodes the response unless into is nil.
func (s *server) call(ctx context.Context, method, path string, body, into any) error {
	response, err := s.open(ctx, method, path, body)
	if err != nil {
		return err
	}
	defer response.Close()
	content, err := io.ReadAll(response)
	if err != nil || into == nil {
		return err
	}
	return json.Unmarshal(content, into)
}

// open sends a request, and returns the body of a successful response.
func (s *server) open(ctx context.Context, method, path string, body any) (io.ReadCloser, error) {
	var content bytes.Buffer
	if body != nil {
		if err := json.NewEncoder(&content).Encode(body); err != nil {
			return nil, err
		}
	}
	request, err := http.NewRequestWithContext(ctx, method, s.url+path, &content)
	if err != nil {
		return nil, err
	}
	if s.token != "" {
		request.Header.Set("Authorization", "Bearer "+s.token)
	}
	request.Header.Set("Content-Type", "application/json")
	if method == http.MethodPatch {
		request.Header.Set("Content-Type", "application/merge-patch+json")
	}
	response, err := s.client.Do(request)
	if err != nil {
		return nil, err
	}
	if response.StatusCode >= http.StatusMultipleChoices {
		defer response.Body.Close()
		text, _ := io.ReadAll(io.LimitReader(response.Body, errorBytesMax))
		return nil, statusError{response.StatusCode, string(text)}
	}
	return response.Body, nil
}
