package cluster

import (
	"net"
	"time"
)

const (
	// A direction of a connection holds at most delayedChunks reads of chunkBytes.
	delayedChunks = 4096
	chunkBytes    = 64 << 10
)

// delayConnections relays the connections of listener to target, each direction late by delay. It
// returns when listener is closed.
func delayConnections(listener net.Listener, target string, delay time.Duration) {
	for {
		caller, err := listener.Accept()
		if err != nil {
			return
		}
		server, err := net.Dial("tcp", target)
		if err != nil {
			_ = caller.Close()
			continue
		}
		go copyLate(server, caller, delay)
		go copyLate(caller, server, delay)
	}
}

// copyLate copies until either connection fails, and then closes the one that it writes.
func copyLate(to, from net.Conn, delay time.Duration) {
	defer to.Close()
	timer, err := NewTimer()
	if err != nil {
		return
	}
	defer timer.Close()
	type chunk struct {
		bytes []byte
		due   time.Time
	}
	chunks := make(chan chunk, delayedChunks)
	go func() {
		defer close(chunks)
		for buffer := make([]byte, chunkBytes); ; {
			count, err := from.Read(buffer)
			if err != nil {
				return
			}
			chunks <- chunk{append([]byte(nil), buffer[:count]...), time.Now().Add(delay)}
		}
	}()
	for next := range chunks {
		err := timer.SleepUntil(next.due)
		if err == nil {
			_, err = to.Write(next.bytes)
		}
		if err != nil {
			_ = from.Close()
		}
	}
}
