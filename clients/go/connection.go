package holdfast

import (
	"context"
	"net"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/health/grpc_health_v1"
)

// gRPC pings at most every 10 s, which is too late for a wait in a queue. So while a connection has
// streams, the client checks it itself. It counts ticks instead of time, so that a pause of this process
// is not blamed on the node.
const (
	tickInterval = 500 * time.Millisecond
	// After these numbers of ticks without a byte from the node, it is probed and given up.
	probeTicks = 4
	deadTicks  = 9
)

// A connection is one gRPC channel of an endpoint, whose mutex guards the fields that are not atomic.
type connection struct {
	*grpc.ClientConn
	// users counts the requests in flight, and streams those that are watches, scans or waits for a lock.
	users, streams int
	// isRetired says that the connection gets no further requests, and closes after the last one.
	isRetired bool
	// ticker is set while the connection is monitored.
	ticker     *time.Timer
	quietTicks int
	// hasHeard says that bytes have arrived since the last tick.
	hasHeard atomic.Bool
}

// monitor runs once per tick for as long as the connection has streams.
func (e *endpoint) monitor(c *connection) {
	e.mutex.Lock()
	defer e.mutex.Unlock()
	if c.quietTicks++; c.hasHeard.Swap(false) {
		c.quietTicks = 0
	}
	switch {
	case c.streams == 0 || e.isClosed:
		c.ticker, c.quietTicks = nil, 0
		return
	case c.quietTicks == probeTicks:
		go c.probe()
	case c.quietTicks == deadTicks:
		go e.config.logger.Warn("holdfast: closing a connection on which the node does not respond", "endpoint", e.address)
		if c == e.main.Load() {
			e.replace(true)
		}
		c.isRetired = true
		go c.Close()
		return
	}
	c.ticker.Reset(tickInterval)
}

// probe makes the node send something. An error is as good as a response.
func (c *connection) probe() {
	ctx, cancel := context.WithTimeout(anonymously(context.Background()), (deadTicks-probeTicks)*tickInterval)
	defer cancel()
	_, _ = grpc_health_v1.NewHealthClient(c).Check(ctx, &grpc_health_v1.HealthCheckRequest{})
}

// An observedSocket sets a flag whenever bytes arrive.
type observedSocket struct {
	net.Conn
	hasHeard *atomic.Bool
}

func (s observedSocket) Read(buffer []byte) (int, error) {
	n, err := s.Conn.Read(buffer)
	if n > 0 {
		s.hasHeard.Store(true)
	}
	return n, err
}
