package holdfast

import (
	"context"
	"errors"
	"net"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"
)

const (
	// Fixed flow-control windows save the pings with which gRPC would size them.
	streamWindowBytes     = 2 << 20
	connectionWindowBytes = 16 << 20
	// pingInterval is the shortest that gRPC allows.
	pingInterval   = 10 * time.Second
	pingTimeout    = 2500 * time.Millisecond
	connectTimeout = 5 * time.Second
	// suspectPeriod is how long a node that failed is passed over in the search for an endpoint.
	suspectPeriod = 5 * time.Second
	// maxStreams is the number of streams on one connection. A node allows twice as many, which leaves
	// the rest to other requests, such as the renewals of locks.
	maxStreams = 2048
)

// An endpoint has the connections to one address. Behind a load balancer, each may lead to another node.
type endpoint struct {
	// index is its place in the list that Connect was given, or -1.
	index   int32
	address string
	config  *config
	options []grpc.DialOption
	// suspectUntil is a time on the clock of sinceStart.
	suspectUntil atomic.Int64
	// shortTimeoutAt is when attempts with short deadlines began to time out, on the same clock, or 0.
	shortTimeoutAt atomic.Int64
	// main gets all new requests, except streams that exceed maxStreams.
	main atomic.Pointer[connection]
	// mutex guards changes of main, the fields below, and the connections.
	mutex       sync.Mutex
	connections []*connection
	// candidate is being dialed to replace main, or is nil.
	candidate *candidate
	// dialedAt is when main or a candidate was last dialed, and swappedAt when main last changed.
	dialedAt, swappedAt time.Time
	redialAge           time.Duration
	isClosed            bool
}

func dial(address string, config *config, extra ...grpc.DialOption) (*endpoint, error) {
	host, port, err := net.SplitHostPort(address)
	if number, _ := strconv.ParseUint(port, 10, 32); err != nil || host == "" || number == 0 || number > 65535 {
		return nil, invalid("the endpoint %q must have the form host:port", address)
	}
	reconnect := backoff.Config{BaseDelay: 50 * time.Millisecond, Multiplier: 1.6, Jitter: 0.2, MaxDelay: time.Second}
	e := &endpoint{index: -1, address: address, config: config, dialedAt: time.Now(), redialAge: firstRedialAge}
	e.options = append([]grpc.DialOption{
		grpc.WithPerRPCCredentials(&config.identity),
		grpc.WithStaticStreamWindowSize(streamWindowBytes),
		grpc.WithStaticConnWindowSize(connectionWindowBytes),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(maxResponseBytes)),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: pingInterval, Timeout: pingTimeout}),
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: reconnect, MinConnectTimeout: connectTimeout}),
		grpc.WithDisableRetry(),
		grpc.WithIdleTimeout(0),
		grpc.WithNoProxy(),
	}, extra...)
	first, err := e.connect()
	if err != nil {
		return nil, invalid("the endpoint %q cannot be used: %v", address, err)
	}
	e.main.Store(first)
	return e, nil
}

// dialOnce returns an endpoint that never reconnects. gRPC would do so unnoticed, and the address may
// belong to another cluster by then, which must not get the token.
func dialOnce(address string, config *config) (*endpoint, error) {
	var used atomic.Bool
	once := func(ctx context.Context, _ string) (net.Conn, error) {
		if used.Swap(true) {
			return nil, errors.New("the connection was lost")
		}
		return new(net.Dialer).DialContext(ctx, "tcp", address)
	}
	return dial(address, config, grpc.WithContextDialer(once))
}

// connect adds a connection. It does not wait, and fails only if the address is malformed.
func (e *endpoint) connect() (_ *connection, err error) {
	c := &connection{}
	transport := grpc.WithTransportCredentials(&handshaker{insecure.NewCredentials(), e.config, &c.hasHeard})
	// With passthrough, the name is resolved again for every connection.
	if c.ClientConn, err = grpc.NewClient("passthrough:///"+e.address, append(slices.Clip(e.options), transport)...); err != nil {
		return nil, err
	}
	c.Connect()
	e.connections = append(e.connections, c)
	return c, nil
}

// acquire returns a connection, which stays open until it is released.
func (e *endpoint) acquire(isStream bool) *connection {
	e.mutex.Lock()
	defer e.mutex.Unlock()
	c := e.main.Load()
	if isStream && c.streams >= maxStreams && !e.isClosed {
		hasSpace := func(c *connection) bool { return !c.isRetired && c.streams < maxStreams }
		if i := slices.IndexFunc(e.connections, hasSpace); i >= 0 {
			c = e.connections[i]
		} else if another, err := e.connect(); err == nil {
			c = another
		}
	}
	if c.users++; isStream {
		if c.streams++; c.ticker == nil {
			c.ticker = time.AfterFunc(tickInterval, func() { e.monitor(c) })
		}
	}
	return c
}

func (e *endpoint) release(c *connection, isStream bool) {
	e.mutex.Lock()
	defer e.mutex.Unlock()
	if c.users--; isStream {
		c.streams--
	}
	e.closeIfUnused(c)
}

func (e *endpoint) closeIfUnused(c *connection) {
	if c.users == 0 && c != e.main.Load() {
		e.connections = slices.DeleteFunc(e.connections, func(other *connection) bool { return other == c })
		// Closing can wait for the network, which the holder of the mutex must not.
		go c.Close()
	}
}

// close also ends the requests in flight.
func (e *endpoint) close() {
	e.mutex.Lock()
	e.isClosed = true
	connections := slices.Clone(e.connections)
	e.mutex.Unlock()
	for _, c := range connections {
		// The only error is that it is closed already.
		_ = c.Close()
	}
}

// invoke sends one request.
func (e *endpoint) invoke(ctx context.Context, method string, request, reply any, options ...grpc.CallOption) error {
	c := e.acquire(false)
	defer e.release(c, false)
	return c.Invoke(ctx, method, request, reply, options...)
}

// isReady reports whether the endpoint is connected, and makes it connect if it is not.
func (e *endpoint) isReady() bool {
	c := e.main.Load()
	state := c.GetState()
	if state == connectivity.Idle {
		c.Connect()
	}
	return state == connectivity.Ready
}

func (e *endpoint) isSuspect() bool { return int64(sinceStart()) < e.suspectUntil.Load() }
