package holdfast

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	pb "holdfast.example/holdfast/holdfastpb"
	"holdfast.example/holdfast/holdfastpb/authpb"
)

func testStubs(t *testing.T, _ *cluster, c *Client) {
	ctx, admin := within(t, time.Minute), pb.NewClusterClient(c.Conn())
	must(admin.CreateKeyspace(ctx, &pb.CreateKeyspaceRequest{Name: "stubs"}))
	id := must(must(admin.WatchMap(ctx, &pb.MapRequest{})).Recv()).ClusterId
	must(c.Keyspace("stubs").Put(ctx, "k", nil))
	equal(t, c.config.identity.cluster.Load().text, fmt.Sprintf("%x", id))

	c.config.identity.cluster.Store(&clusterID{[]byte("another"), strings.Repeat("1", 32)})
	is(t, failure(c.Keyspace("stubs").Put(ctx, "k", nil)), ErrWrongCluster)
	_, err := admin.Map(within(t, time.Second), &pb.MapRequest{})
	equal(t, err != nil, true)
}

func TestStubRepeatsOnlyWhatWasNotSent(t *testing.T) {
	down := must(net.Listen("tcp", "127.0.0.1:0"))
	down.Close()
	var tags record[*pb.SessionTag]
	c := connect(t, down.Addr().String()+","+fake(t, map[string]handler{methodPut: puts(&tags, errBroken)}))
	c.preferred.Store(0)
	_, err := pb.NewKvClient(c.Conn()).Put(t.Context(), &pb.PutRequest{})
	equal(t, status.Code(err), codes.Unavailable)
	equal(t, len(tags.all()), 1)
}

func TestTokenFunctionIsAskedForEachAttempt(t *testing.T) {
	var seen record[string]
	note := func(_ int, s grpc.ServerStream) error {
		seen.add(head(metadata.ValueFromIncomingContext(s.Context(), "authorization")))
		return s.SendMsg(&pb.PutResponse{})
	}
	var calls atomic.Int32
	var c *Client
	token := func(ctx context.Context) (string, error) {
		n := calls.Add(1)
		if n == 1 {
			return "", errors.New("not yet")
		}
		return fmt.Sprint("token-", n), failure(authpb.NewAuthClient(c.Conn()).Login(ctx, &authpb.LoginRequest{}))
	}
	address := fake(t, map[string]handler{methodDelete: note, authpb.Auth_Login_FullMethodName: note})
	c = connect(t, address, WithTokenFunc(token), AllowTokenWithoutTLS())
	// A prefix delete is repeated only if it has certainly not been sent.
	must(c.DeletePrefix(t.Context(), "p"))
	must(c.DeletePrefix(t.Context(), "p"))
	equal(t, strings.Join(seen.all(), ","), ",token-2,,token-3")
	is(t, failure(Connect(address, WithTokenFunc(token))), ErrInvalid)
}

func TestTokenFunctionCanLogInDuringAProbe(t *testing.T) {
	node := member(t, "first", false, new(atomic.Int32))
	var c *Client
	c = connect(t, node, AllowTokenWithoutTLS(), WithTokenFunc(func(ctx context.Context) (string, error) {
		return "token", failure(pb.NewKvClient(c.Conn()).Get(ctx, &pb.GetRequest{}))
	}))
	must(c.Get(t.Context(), "k"))
	sent, err := c.config.identity.GetRequestMetadata(context.WithValue(t.Context(), inquiring{}, true))
	equal(t, err, nil)
	equal(t, sent[clusterKey], noCluster)
	equal(t, sent["authorization"], "token")
}

func TestWatchContinuesWithANewToken(t *testing.T) {
	rejected := refuse(pb.ErrorCode_ERROR_CODE_UNAUTHENTICATED)
	c := connect(t, fake(t, map[string]handler{
		methodGet: func(int, grpc.ServerStream) error { return rejected },
		methodWatch: func(n int, s grpc.ServerStream) error {
			if _ = s.SendMsg(&pb.WatchResponse{Created: true, ResumeToken: []byte("start")}); n == 1 {
				return rejected
			}
			_ = s.SendMsg(&pb.WatchResponse{Events: []*pb.WatchEvent{{Entry: &pb.Entry{}}}})
			return hang(n, s)
		},
	}), AllowTokenWithoutTLS(), WithTokenFunc(func(context.Context) (string, error) { return "token", nil }))
	equal(t, failure(must(c.Watch(t.Context(), Watch{})).Next(t.Context())), nil)
	is(t, failure(c.Get(t.Context(), "k")), ErrUnauthenticated)
}

type logLines struct{ record[string] }

func (l *logLines) Write(line []byte) (int, error) {
	l.add(string(line))
	return len(line), nil
}

func TestLogHasRetriesAndLossesButNoSecrets(t *testing.T) {
	var log logLines
	c := connect(t, fake(t, map[string]handler{
		methodPut:           puts(&record[*pb.SessionTag]{}, errBroken),
		methodLockAcquire:   replying(&pb.LockAcquireResponse{Acquired: true, FencingToken: 1}),
		methodLockKeepAlive: func(int, grpc.ServerStream) error { return refuse(pb.ErrorCode_ERROR_CODE_LOCK_NOT_HELD) },
	}), WithToken("secret"), AllowTokenWithoutTLS(), WithLogger(slog.New(slog.NewTextHandler(&log, &slog.HandlerOptions{Level: slog.LevelDebug}))))
	must(c.Put(t.Context(), "k", []byte("secret")))
	must(c.LockWithValue(t.Context(), "job", 2*time.Second, []byte("secret")))
	has := func(text string) bool { return strings.Contains(strings.Join(log.all(), ""), text) }
	eventually(t, func() bool { return has(`WARN msg="holdfast: lock lost" name=job`) })
	equal(t, has(`DEBUG msg="holdfast: retrying"`), true)
	equal(t, has("secret"), false)
}
