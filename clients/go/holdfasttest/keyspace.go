//go:build unix

// Package holdfasttest gives each test an empty keyspace on a throwaway Holdfast server.
//
//	func TestGreeting(t *testing.T) {
//		db := holdfasttest.Connect(t)
//		…
//	}
//
// The server is a real holdfastd: the one that the variable HOLDFASTD names, or else the one on the
// PATH. It is a single node on a free loopback port, with about 75 MB of temporary files, and does not
// inherit HOLDFAST_* variables. The first test starts it, and all tests of the process share it, also
// parallel ones. When the process exits or is killed, the server is stopped and its data is deleted.
package holdfasttest

import (
	"context"
	"crypto/rand"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"holdfast.example/holdfast"
	pb "holdfast.example/holdfast/holdfastpb"
)

const (
	defaultRanges = 4
	maxRanges     = 256
)

// An Option configures [Connect] and [NewKeyspace].
type Option func(*config)

type config struct {
	binary string
	ranges int
}

// WithBinary selects the holdfastd to run, in preference to HOLDFASTD and the PATH.
func WithBinary(path string) Option { return func(c *config) { c.binary = path } }

// WithRanges sets the number of ranges, a power of two from 1 to 256. The default is 4, so that tests
// notice if code relies on one order of revisions for all keys.
func WithRanges(count int) Option { return func(c *config) { c.ranges = count } }

// A Keyspace belongs to one test. Pass its fields to code that connects by itself.
type Keyspace struct {
	// Endpoints is the argument for [holdfast.Connect].
	Endpoints string
	// Name is the argument for [holdfast.WithKeyspace].
	Name string
}

// Connect returns a client of a new keyspace. It is short for NewKeyspace(t, options...).Connect(t).
func Connect(t testing.TB, options ...Option) *holdfast.Client {
	t.Helper()
	return NewKeyspace(t, options...).Connect(t)
}

// NewKeyspace creates an empty keyspace, which is dropped when the test has finished. If the test
// fails, it shows what the server has logged meanwhile. Without a server, the test fails at once.
func NewKeyspace(t testing.TB, options ...Option) Keyspace {
	t.Helper()
	c := config{ranges: defaultRanges}
	for _, option := range options {
		option(&c)
	}
	if c.ranges < 1 || c.ranges > maxRanges || c.ranges&(c.ranges-1) != 0 {
		t.Fatalf("holdfasttest: ranges must be a power of two from 1 to %d, but is %d", maxRanges, c.ranges)
	}
	s, err := sharedServer(c.binary)
	if err != nil {
		t.Fatalf("holdfasttest: %v", err)
	}
	name := "test-" + strings.ToLower(rand.Text())
	earlier := len(s.log())
	// Like "default", the keyspace may split, which affects its limits and the order of events.
	create := &pb.CreateKeyspaceRequest{
		Name: name, Ranges: uint32(c.ranges), Splits: pb.Splits_SPLITS_MANUAL, SplitsOptional: true,
	}
	if err := s.call("CreateKeyspace", create, &pb.CreateKeyspaceResponse{}); err != nil {
		t.Fatalf("holdfasttest: %v", err)
	}
	t.Cleanup(func() {
		if log := s.log(); t.Failed() && len(log) > earlier {
			t.Logf("log of holdfastd:\n%s", log[earlier:])
		}
		if err := s.call("DropKeyspace", &pb.DropKeyspaceRequest{Name: name}, &pb.DropKeyspaceResponse{}); err != nil {
			t.Errorf("holdfasttest: %v", err)
		}
	})
	return Keyspace{Endpoints: s.address, Name: name}
}

// Connect returns a new client of the keyspace, which is closed when the test has finished.
func (k Keyspace) Connect(t testing.TB, options ...holdfast.Option) *holdfast.Client {
	t.Helper()
	db, err := holdfast.Connect(k.Endpoints, append([]holdfast.Option{holdfast.WithKeyspace(k.Name)}, options...)...)
	if err != nil {
		t.Fatalf("holdfasttest: %v", err)
	}
	t.Cleanup(func() { _ = db.Close() })
	return db
}

// call uses a connection of its own, so that no goroutine remains for a leak detector to find.
func (s *server) call(method string, request, response any) error {
	// Once the server has exited, its port may belong to another one.
	if s.exit() != "" {
		return s.failure("holdfastd is not running")
	}
	conn, err := grpc.NewClient("passthrough:///"+s.address,
		grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithNoProxy())
	if err != nil {
		return err
	}
	defer conn.Close()
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	if err := conn.Invoke(ctx, "/holdfast.v1.Cluster/"+method, request, response); err != nil {
		return s.failure(method + " failed: " + err.Error())
	}
	return nil
}
