package holdfast

import (
	"context"
	"errors"
	"net"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "holdfast.example/holdfast/holdfastpb"
)

// A handler scripts one method of a fake node. n counts the calls of the method, starting at 1.
type handler func(n int, s grpc.ServerStream) error

// fake starts a node that runs the handlers, and returns its address. Sessions open by default.
func fake(t *testing.T, handlers map[string]handler, options ...grpc.ServerOption) string {
	t.Helper()
	var mutex sync.Mutex
	calls := map[string]int{}
	server := grpc.NewServer(append(options, grpc.UnknownServiceHandler(func(_ any, s grpc.ServerStream) error {
		method, _ := grpc.MethodFromServerStream(s)
		mutex.Lock()
		calls[method]++
		n := calls[method]
		mutex.Unlock()
		if handle := handlers[method]; handle != nil {
			return handle(n, s)
		}
		if strings.Contains(method, ".Session/") {
			return opened(s)
		}
		return status.Error(codes.Unimplemented, method)
	}))...)
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	go func() { _ = server.Serve(listener) }()
	t.Cleanup(server.Stop)
	return listener.Addr().String()
}

func opened(s grpc.ServerStream) error {
	return s.SendMsg(&pb.SessionOpenResponse{Header: &pb.Header{RangeId: 7}})
}

func refuse(code pb.ErrorCode) error {
	return must(status.New(codes.FailedPrecondition, "refused").WithDetails(&pb.ErrorInfo{Code: code, Message: code.String()})).Err()
}

var (
	errBroken  = status.Error(codes.Unavailable, "the connection broke")
	errExpired = refuse(pb.ErrorCode_ERROR_CODE_SESSION_EXPIRED)
)

func hang(_ int, s grpc.ServerStream) error {
	<-s.Context().Done()
	return errBroken
}

func received[M proto.Message](s grpc.ServerStream, message M) M {
	_ = s.RecvMsg(message)
	return message
}

// A record collects what a fake node has seen.
type record[T any] struct {
	mutex sync.Mutex
	items []T
}

func (r *record[T]) add(item T) {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	r.items = append(r.items, item)
}

func (r *record[T]) all() []T {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	return r.items
}

// puts fails the first puts with the given errors, applies all others, and records their tags.
func puts(tags *record[*pb.SessionTag], failures ...error) handler {
	return func(n int, s grpc.ServerStream) error {
		tags.add(received(s, &pb.PutRequest{}).Session)
		if n <= len(failures) {
			return failures[n-1]
		}
		return s.SendMsg(&pb.PutResponse{Applied: true, Revision: 1})
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func failure[T any](_ T, err error) error { return err }

func connect(t *testing.T, endpoints string, options ...Option) *Client {
	c := must(Connect(endpoints, options...))
	t.Cleanup(func() { _ = c.Close() })
	return c
}

func within(t *testing.T, limit time.Duration) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), limit)
	t.Cleanup(cancel)
	return ctx
}

// is checks that err wraps all kinds, and that its outcome is unknown only if that is one of them.
func is(t *testing.T, err error, kinds ...error) {
	t.Helper()
	unknown := false
	for _, kind := range kinds {
		unknown = unknown || kind == ErrOutcomeUnknown
		if !errors.Is(err, kind) {
			t.Fatalf("got %v, want %v", err, kind)
		}
	}
	if errors.Is(err, ErrOutcomeUnknown) != unknown {
		t.Fatalf("the outcome should be known: %v", err)
	}
}

func equal[T comparable](t *testing.T, got, want T) {
	t.Helper()
	if got != want {
		t.Fatalf("got %v, want %v", got, want)
	}
}
