package holdfast

import (
	"context"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	pb "holdfast.example/holdfast/holdfastpb"
)

// A balancer sends new connections to its target, and keeps those that are open.
type balancer struct {
	address  string
	target   atomic.Value
	accepted atomic.Int32
	// The connections up to number frozen pass no more bytes.
	frozen atomic.Int32
	// While isFull is set, new connections are closed and counted in refused.
	isFull  atomic.Bool
	refused atomic.Int32
	sockets record[net.Conn]
}

func balance(t *testing.T, target string) *balancer {
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	b := &balancer{address: listener.Addr().String()}
	b.target.Store(target)
	t.Cleanup(func() { listener.Close(); b.disconnect() })
	go func() {
		for client, err := listener.Accept(); err == nil; client, err = listener.Accept() {
			b.sockets.add(client)
			if b.isFull.Load() {
				client.Close()
				b.refused.Add(1)
			} else if node, err := net.Dial("tcp", b.target.Load().(string)); err == nil {
				number := b.accepted.Add(1)
				go b.pass(number, client, node)
				go b.pass(number, node, client)
			}
		}
	}()
	return b
}

func (b *balancer) pass(number int32, from io.Reader, to io.WriteCloser) {
	defer to.Close()
	buffer := make([]byte, 32<<10)
	for n, err := from.Read(buffer); err == nil; n, err = from.Read(buffer) {
		if number > b.frozen.Load() {
			_, _ = to.Write(buffer[:n])
		}
	}
}

// freeze makes the open connections unresponsive, and sends new ones to target.
func (b *balancer) freeze(target string) {
	b.target.Store(target)
	b.frozen.Store(b.accepted.Load())
}

func (b *balancer) disconnect() {
	for _, socket := range b.sockets.all() {
		socket.Close()
	}
}

func replying(message any) handler {
	return func(_ int, s grpc.ServerStream) error { return s.SendMsg(message) }
}

func cutOff(int, grpc.ServerStream) error { return refuse(pb.ErrorCode_ERROR_CODE_NO_QUORUM) }

func TestRedialLeavesACutOffNodeAndSparesOtherRequests(t *testing.T) {
	t.Parallel()
	var watches atomic.Int32
	moved := make(chan struct{})
	b := balance(t, fake(t, map[string]handler{methodGet: cutOff, methodWatch: func(n int, s grpc.ServerStream) error {
		watches.Add(1)
		_ = s.SendMsg(&pb.WatchResponse{Created: true, ResumeToken: []byte("start")})
		select {
		case <-moved:
		case <-s.Context().Done():
		}
		_ = s.SendMsg(&pb.WatchResponse{Events: []*pb.WatchEvent{{Entry: &pb.Entry{}}}})
		return hang(n, s)
	}}))
	c := connect(t, b.address)
	w := must(c.Watch(t.Context(), Watch{}))
	b.target.Store(fake(t, map[string]handler{methodGet: replying(&pb.GetResponse{})}))
	is(t, failure(c.Get(t.Context(), "k")), ErrNotFound)
	close(moved)
	equal(t, len(must(w.Next(within(t, defaultTimeout)))), 1)
	equal(t, watches.Load(), 1)
}

func TestConnectionIsKeptUntilANewOneWorks(t *testing.T) {
	t.Parallel()
	b := balance(t, fake(t, map[string]handler{methodGet: cutOff, methodDelete: replying(&pb.DeleteResponse{})}))
	c, read := connect(t, b.address, WithTimeout(maxTimeout)), make(chan error, 1)
	must(c.DeletePrefix(t.Context(), "p"))
	b.isFull.Store(true)
	go func() { read <- failure(c.Get(t.Context(), "k")) }()
	eventually(t, func() bool { return b.refused.Load() > 1 })
	equal(t, failure(c.DeletePrefix(within(t, defaultTimeout), "p")), nil)

	b.target.Store(fake(t, map[string]handler{methodGet: replying(&pb.GetResponse{})}))
	b.isFull.Store(false)
	is(t, <-read, ErrNotFound)
}

func TestOneShortDeadlineIsNotBlamedOnTheNode(t *testing.T) {
	t.Parallel()
	c := connect(t, fake(t, map[string]handler{methodGet: hang}))
	is(t, failure(c.Get(within(t, minPatience/2), "k")), context.DeadlineExceeded)
	equal(t, c.endpoints[0].suspectUntil.Load(), 0)
}

func TestShortDeadlinesLeaveAStalledOrFrozenNode(t *testing.T) {
	t.Parallel()
	for _, limit := range []time.Duration{minPatience / 2, 500 * time.Millisecond} {
		for _, isFrozen := range []bool{false, true} {
			b := balance(t, fake(t, map[string]handler{methodGet: hang, methodDelete: replying(&pb.DeleteResponse{})}))
			c, healthy := connect(t, b.address), fake(t, map[string]handler{methodGet: replying(&pb.GetResponse{Found: true})})
			must(c.DeletePrefix(t.Context(), "p"))
			if b.target.Store(healthy); isFrozen {
				b.freeze(healthy)
			}
			// Calls are counted, because after enough of them gRPC's pings would end a frozen connection.
			for left := 5 * time.Second / limit; failure(c.Get(within(t, limit), "k")) != nil; left-- {
				equal(t, left > 0, true)
				// A stalled node still serves some requests.
				_, _ = c.DeletePrefix(within(t, minAttempt), "p")
			}
		}
	}
}

func TestRedialsAreBounded(t *testing.T) {
	t.Parallel()
	b := balance(t, fake(t, map[string]handler{methodGet: cutOff}))
	c, ctx, began := connect(t, b.address), within(t, 3*time.Second), time.Now()
	for range 50 {
		go c.Get(ctx, "k")
	}
	is(t, failure(c.Get(ctx, "k")), ErrUnavailable)
	if got := b.accepted.Load(); got < 2 || float64(got) > 1+2*time.Since(began).Seconds() {
		t.Fatalf("%d connections in %v", got, time.Since(began))
	}
}

func TestLockSurvivesAFrozenNodeBehindABalancer(t *testing.T) {
	t.Parallel()
	var renewals atomic.Int32
	b := balance(t, fake(t, map[string]handler{methodLockAcquire: replying(&pb.LockAcquireResponse{Acquired: true, FencingToken: 1})}))
	lock := must(connect(t, b.address).Lock(t.Context(), "l", 10*time.Second))
	b.freeze(fake(t, map[string]handler{methodLockKeepAlive: func(_ int, s grpc.ServerStream) error {
		renewals.Add(1)
		return s.SendMsg(&pb.LockKeepAliveResponse{TtlMs: 10_000})
	}}))
	eventually(t, func() bool { return renewals.Load() > 0 || lock.Err() != nil })
	equal(t, lock.Err(), nil)
}

// gRPC's own pings would take 12.5 s.
func TestIdleWaitsLeaveAFrozenNode(t *testing.T) {
	t.Parallel()
	var isWaiting atomic.Bool
	b := balance(t, fake(t, map[string]handler{methodWatch: confirmed, methodLockAcquire: func(n int, s grpc.ServerStream) error {
		if !received(s, &pb.LockAcquireRequest{}).Wait {
			return s.SendMsg(&pb.LockAcquireResponse{})
		}
		isWaiting.Store(true)
		return hang(n, s)
	}}))
	c, granted := connect(t, b.address), make(chan error, 1)
	w := must(c.Watch(t.Context(), Watch{}))
	go func() { granted <- failure(c.Lock(t.Context(), "l", time.Hour)) }()
	eventually(t, isWaiting.Load)
	b.freeze(fake(t, map[string]handler{
		methodLockAcquire: replying(&pb.LockAcquireResponse{Acquired: true, FencingToken: 1}),
		methodWatch: func(n int, s grpc.ServerStream) error {
			_ = s.SendMsg(&pb.WatchResponse{Created: true})
			_ = s.SendMsg(&pb.WatchResponse{Events: []*pb.WatchEvent{{Entry: &pb.Entry{}}}})
			return hang(n, s)
		},
	}))
	equal(t, failure(w.Next(within(t, 11*time.Second))), nil)
	equal(t, <-granted, nil)
}

func TestQuietWatchKeepsItsConnection(t *testing.T) {
	t.Parallel()
	b := balance(t, fake(t, map[string]handler{methodWatch: confirmed}))
	w := must(connect(t, b.address).Watch(t.Context(), Watch{}))
	is(t, failure(w.Next(within(t, 6*time.Second))), context.DeadlineExceeded)
	equal(t, b.accepted.Load(), 1)
}

// member is a node of a cluster that counts the requests it serves. An old one ignores clusterKey.
func member(t *testing.T, name string, isOld bool, served *atomic.Int32) string {
	header := &pb.Header{ClusterId: fmt.Appendf(nil, "%16s", name)}
	own := fmt.Sprintf("%x", header.ClusterId)
	checked := func(serve handler) handler {
		return func(n int, s grpc.ServerStream) error {
			if wanted := head(metadata.ValueFromIncomingContext(s.Context(), clusterKey)); wanted != "" && wanted != own && !isOld {
				s.SetTrailer(metadata.Pairs(clusterKey, own))
				return errNotHere
			}
			served.Add(1)
			return serve(n, s)
		}
	}
	return fake(t, map[string]handler{
		methodGet: checked(replying(&pb.GetResponse{Header: header, Found: true})),
		methodWatch: checked(func(n int, s grpc.ServerStream) error {
			_ = s.SendMsg(&pb.WatchResponse{Header: header, Created: true, ResumeToken: []byte("start")})
			return hang(n, s)
		}),
	})
}

func TestClientDoesNotContinueInAnotherCluster(t *testing.T) {
	t.Parallel()
	for _, isOld := range []bool{false, true} {
		var served atomic.Int32
		b := balance(t, member(t, "first", isOld, new(atomic.Int32)))
		c := connect(t, b.address)
		w := must(c.Watch(t.Context(), Watch{}))
		b.target.Store(member(t, "second", isOld, &served))
		b.disconnect()
		is(t, failure(c.Get(t.Context(), "k")), ErrWrongCluster)
		is(t, failure(w.Next(within(t, defaultTimeout))), ErrWrongCluster)
		equal(t, served.Load() > 0, isOld)
	}
}

// testRenewedFiles needs a cluster in which only root, and not the user shop, may write the key "other".
func testRenewedFiles(t *testing.T, nodes *cluster) {
	directory := t.TempDir()
	install := func(from string, names ...string) {
		for _, name := range names {
			equal(t, os.WriteFile(filepath.Join(directory, name), must(os.ReadFile(nodes.certificate(from+name))), 0o600), nil)
		}
	}
	install("shop/", "client.crt", "client.key")
	b := balance(t, strings.Split(nodes.endpoints, ",")[0])
	c := connect(t, b.address, WithCA(nodes.certificate("ca.crt")), WithTimeout(30*time.Second),
		WithCertificate(filepath.Join(directory, "client.crt"), filepath.Join(directory, "client.key")))
	is(t, failure(c.Get(t.Context(), "other")), ErrPermissionDenied)

	install("", "client.crt")
	b.disconnect()
	read := make(chan error)
	go func() { read <- failure(c.Get(t.Context(), "other")) }()
	// The pair does not match for longer than a rejected handshake is retried.
	time.Sleep(2500 * time.Millisecond)
	install("", "client.key")
	is(t, <-read, ErrNotFound)

	equal(t, os.RemoveAll(directory), nil)
	b.disconnect()
	is(t, failure(c.Get(t.Context(), "other")), ErrNotFound)
}

func TestGivingUpWithAnEndedContext(t *testing.T) {
	c := connect(t, fake(t, map[string]handler{
		methodLockAcquire: replying(&pb.LockAcquireResponse{Acquired: true, FencingToken: 1}),
		methodLockRelease: replying(&pb.LockReleaseResponse{Released: true}),
		methodLeaseGrant:  replying(&pb.LeaseGrantResponse{LeaseId: 1, TtlMs: 60_000}),
		methodLeaseRevoke: replying(&pb.LeaseRevokeResponse{}),
	}))
	canceled, cancel := context.WithCancel(t.Context())
	cancel()
	for _, ctx := range []context.Context{canceled, within(t, -time.Second)} {
		equal(t, must(c.Lock(t.Context(), "l", time.Minute)).Release(ctx), nil)
		equal(t, must(c.GrantLease(t.Context(), "k", time.Minute)).Revoke(ctx), nil)
		equal(t, c.RevokeLease(ctx, 1), nil)
	}
}

func TestLeaseThatIsGrantedAfterACancellationIsRevoked(t *testing.T) {
	var revoked atomic.Uint64
	ctx, cancel := context.WithCancel(t.Context())
	c := connect(t, fake(t, map[string]handler{
		methodLeaseGrant: func(_ int, s grpc.ServerStream) error {
			cancel()
			time.Sleep(10 * time.Millisecond)
			return s.SendMsg(&pb.LeaseGrantResponse{LeaseId: 9, TtlMs: 60_000})
		},
		methodLeaseRevoke: func(_ int, s grpc.ServerStream) error {
			revoked.Store(received(s, &pb.LeaseRevokeRequest{}).LeaseId)
			return s.SendMsg(&pb.LeaseRevokeResponse{})
		},
	}))
	is(t, failure(c.GrantLease(ctx, "k", time.Minute)), context.Canceled)
	equal(t, revoked.Load(), 9)
}

func TestCloseEndsTheSessionInEveryRangeThatWasWrittenTo(t *testing.T) {
	var closed record[uint64]
	c := connect(t, fake(t, map[string]handler{
		// The half of a split has inherited the session.
		methodPut: replying(&pb.PutResponse{Applied: true, Header: &pb.Header{RangeId: 8}}),
		methodSessionClose: func(_ int, s grpc.ServerStream) error {
			closed.add(received(s, &pb.SessionCloseRequest{}).RangeId)
			return s.SendMsg(&pb.SessionCloseResponse{})
		},
	}))
	must(c.Put(t.Context(), "k", nil))
	c.Close()
	eventually(t, func() bool { return len(closed.all()) == 2 })
}
