package rig

import (
	"net"
	"sync"
	"sync/atomic"
	"time"
)

// chunkBytes is the most that a forwarder copies at a time.
const chunkBytes = 64 << 10

// Forwarder passes TCP connections from ports of its own to the servers of a cluster, one port for
// each server. It stands for the address that clients know, or for a network that can fail.
type Forwarder struct {
	// Endpoints are its addresses, HOST:PORT.
	Endpoints []string
	delay     atomic.Int64
	received  atomic.Int64
	// mutex orders new connections and changes of the targets, so that none outlives its target.
	mutex   sync.Mutex
	targets []string
	open    map[net.Conn]struct{}
}

// Forward starts a forwarder to the targets.
func (t *T) Forward(targets []string) *Forwarder {
	f := &Forwarder{targets: targets, open: map[net.Conn]struct{}{}}
	for i := range targets {
		listener, err := net.Listen("tcp", "127.0.0.1:0")
		t.Must("listen", err)
		t.Cleanup(listener.Close)
		f.Endpoints = append(f.Endpoints, listener.Addr().String())
		go f.accept(listener, i)
	}
	t.Cleanup(func() error {
		f.Break()
		return nil
	})
	return f
}

// PointAt closes all connections, and passes new ones to other targets.
func (f *Forwarder) PointAt(targets []string) {
	f.mutex.Lock()
	defer f.mutex.Unlock()
	f.targets = targets
	for connection := range f.open {
		_ = connection.Close()
	}
	clear(f.open)
}

// Redirect passes only new connections to other targets, as a change of DNS does.
func (f *Forwarder) Redirect(targets []string) {
	f.mutex.Lock()
	defer f.mutex.Unlock()
	f.targets = targets
}

// Break closes all connections, and new ones too until PointAt is called.
func (f *Forwarder) Break() { f.PointAt(nil) }

// Delay holds back everything that clients send for the given time.
func (f *Forwarder) Delay(delay time.Duration) { f.delay.Store(int64(delay)) }

// Received returns how many bytes the servers have sent to clients.
func (f *Forwarder) Received() int64 { return f.received.Load() }

func (f *Forwarder) accept(listener net.Listener, i int) {
	for {
		client, err := listener.Accept()
		if err != nil {
			return
		}
		server := f.connect(client, i)
		if server == nil {
			_ = client.Close()
			continue
		}
		go f.copy(client, server, func(int) { time.Sleep(time.Duration(f.delay.Load())) })
		go f.copy(server, client, func(bytes int) { f.received.Add(int64(bytes)) })
	}
}

// connect returns the other half of a client's connection, or nil if there is no server.
func (f *Forwarder) connect(client net.Conn, i int) net.Conn {
	f.mutex.Lock()
	defer f.mutex.Unlock()
	if len(f.targets) == 0 {
		return nil
	}
	server, err := net.DialTimeout("tcp", f.targets[i%len(f.targets)], attemptTime)
	if err != nil {
		return nil
	}
	f.open[client], f.open[server] = struct{}{}, struct{}{}
	return server
}

func (f *Forwarder) copy(from, to net.Conn, before func(bytes int)) {
	chunk := make([]byte, chunkBytes)
	for {
		bytes, err := from.Read(chunk)
		if err != nil {
			break
		}
		before(bytes)
		if _, err := to.Write(chunk[:bytes]); err != nil {
			break
		}
	}
	_, _ = from.Close(), to.Close()
	f.mutex.Lock()
	defer f.mutex.Unlock()
	delete(f.open, from)
}
