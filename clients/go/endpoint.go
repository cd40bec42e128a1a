package holdfast

import (
	"context"
	"errors"
	"net"
	"strconv"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/credentials"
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
)

// An endpoint is the connection to one node.
type endpoint struct {
	// index is its place in the list that Connect was given, or -1.
	index   int32
	address string
	conn    *grpc.ClientConn
	pool    pool
	// suspectUntil is a time on the clock of sinceStart.
	suspectUntil atomic.Int64
}

func dial(address string, config *config, extra ...grpc.DialOption) (*endpoint, error) {
	host, port, err := net.SplitHostPort(address)
	if number, _ := strconv.ParseUint(port, 10, 32); err != nil || host == "" || number == 0 || number > 65535 {
		return nil, invalid("the endpoint %q must have the form host:port", address)
	}
	transport := insecure.NewCredentials()
	if config.tls != nil {
		transport = credentials.NewTLS(config.tls)
	}
	reconnect := backoff.Config{BaseDelay: 50 * time.Millisecond, Multiplier: 1.6, Jitter: 0.2, MaxDelay: time.Second}
	options := []grpc.DialOption{
		grpc.WithTransportCredentials(transport),
		grpc.WithStaticStreamWindowSize(streamWindowBytes),
		grpc.WithStaticConnWindowSize(connectionWindowBytes),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(maxResponseBytes)),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: pingInterval, Timeout: pingTimeout}),
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: reconnect, MinConnectTimeout: connectTimeout}),
		grpc.WithDisableRetry(),
		grpc.WithIdleTimeout(0),
		grpc.WithNoProxy(),
	}
	if config.token != "" {
		options = append(options, grpc.WithPerRPCCredentials(bearer{"authorization": config.token}))
	}
	// With passthrough, the name is resolved again for every connection.
	conn, err := grpc.NewClient("passthrough:///"+address, append(options, extra...)...)
	if err != nil {
		return nil, invalid("the endpoint %q cannot be used: %v", address, err)
	}
	conn.Connect()
	e := &endpoint{index: -1, address: address, conn: conn}
	e.pool = pool{config: config, others: map[*grpc.ClientConn]int{}}
	return e, nil
}

// dialOnce returns an endpoint that never reconnects, and whose requests only the given cluster accepts.
// gRPC would reconnect unnoticed, and the address may belong to another cluster by then.
func dialOnce(address string, config *config, cluster string) (*endpoint, error) {
	var used atomic.Bool
	once := func(ctx context.Context, _ string) (net.Conn, error) {
		if used.Swap(true) {
			return nil, errors.New("the connection was lost")
		}
		return new(net.Dialer).DialContext(ctx, "tcp", address)
	}
	return dial(address, config, grpc.WithContextDialer(once), grpc.WithPerRPCCredentials(bearer{clusterKey: cluster}))
}

// isReady reports whether the endpoint is connected, and makes it connect if it is not.
func (e *endpoint) isReady() bool {
	state := e.conn.GetState()
	if state == connectivity.Idle {
		e.conn.Connect()
	}
	return state == connectivity.Ready
}

func (e *endpoint) isSuspect() bool { return int64(sinceStart()) < e.suspectUntil.Load() }

// pick returns the preferred endpoint or, if it is not connected, the next one that is.
func (c *Client) pick() *endpoint {
	first := int(c.preferred.Load())
	for i := range c.endpoints {
		if e := c.endpoints[(first+i)%len(c.endpoints)]; e.isReady() && (i == 0 || !e.isSuspect()) {
			// Otherwise all clients would stay with the endpoint that connects fastest.
			if i > 0 && c.endpoints[first].conn.GetState() != connectivity.Connecting {
				c.preferred.CompareAndSwap(int32(first), e.index)
			}
			return e
		}
	}
	return c.endpoints[first]
}

// avoid moves on from an endpoint that failed, unless another request has done so already.
func (c *Client) avoid(e *endpoint) {
	c.router.distrust(e)
	e.suspectUntil.Store(int64(sinceStart() + suspectPeriod))
	c.preferNext(e)
}

func (c *Client) preferNext(e *endpoint) {
	c.preferred.CompareAndSwap(e.index, (e.index+1)%int32(len(c.endpoints)))
}
