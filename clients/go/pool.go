package holdfast

import (
	"context"
	"sync"

	"google.golang.org/grpc"
)

// maxStreams is the number of watches and scans on one connection. A node allows twice as many
// streams, which leaves the rest to other requests, such as the renewals of locks.
const maxStreams = 2048

// A pool spreads the watches and scans of an endpoint over as many connections as they need.
type pool struct {
	config *config
	// mutex guards the numbers of streams on the endpoint's own connection and on the others.
	mutex  sync.Mutex
	own    int
	others map[*grpc.ClientConn]int
}

// reserve returns a connection for one stream, which counts until ctx ends.
func (e *endpoint) reserve(ctx context.Context) (*grpc.ClientConn, error) {
	conn, err := e.acquire()
	if err == nil {
		context.AfterFunc(ctx, func() {
			if e.release(conn) {
				_ = conn.Close()
			}
		})
	}
	return conn, err
}

func (e *endpoint) acquire() (*grpc.ClientConn, error) {
	p := &e.pool
	p.mutex.Lock()
	defer p.mutex.Unlock()
	if p.own < maxStreams {
		p.own++
		return e.conn, nil
	}
	for conn, streams := range p.others {
		if streams < maxStreams {
			p.others[conn]++
			return conn, nil
		}
	}
	other, err := dial(e.address, p.config)
	if err != nil {
		return nil, err
	}
	p.others[other.conn] = 1
	return other.conn, nil
}

// release reports whether the connection has left the pool, and must be closed.
func (e *endpoint) release(conn *grpc.ClientConn) bool {
	p := &e.pool
	p.mutex.Lock()
	defer p.mutex.Unlock()
	if conn == e.conn {
		p.own--
		return false
	}
	if p.others[conn]--; p.others[conn] > 0 {
		return false
	}
	delete(p.others, conn)
	return true
}
