package holdfast

import (
	"time"

	"google.golang.org/grpc/connectivity"
)

// pick returns the preferred endpoint or, if it is not connected, the next one that is.
func (c *Client) pick() *endpoint {
	first := int(c.preferred.Load())
	for i := range c.endpoints {
		if e := c.endpoints[(first+i)%len(c.endpoints)]; e.isReady() && (i == 0 || !e.isSuspect()) {
			// Otherwise all clients would stay with the endpoint that connects fastest.
			if i > 0 && c.endpoints[first].main.Load().GetState() != connectivity.Connecting {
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

// redial connects again to the endpoints that have failed, because a load balancer may then choose
// another node. The request that was sent at sentAt has failed with cause.
func (c *Client) redial(sentAt time.Time, cause *Error) {
	for _, e := range c.endpoints {
		if e.isSuspect() && e.redial(sentAt) {
			c.config.logger.Info("holdfast: connecting again", "endpoint", e.address, "error", cause)
		}
	}
}

// excusesShortTimeout reports whether an attempt that had very little time may have failed by chance. If
// that keeps happening, it is blamed, so that a program with only short deadlines leaves a stalled node.
func (e *endpoint) excusesShortTimeout() bool {
	now := sinceStart()
	e.shortTimeoutAt.CompareAndSwap(0, int64(now))
	return now-time.Duration(e.shortTimeoutAt.Load()) < minPatience
}

// forgetShortTimeouts follows a success. It keeps recent ones, because a stalled node may serve some requests.
func (e *endpoint) forgetShortTimeouts() {
	if at := e.shortTimeoutAt.Load(); at != 0 && sinceStart()-time.Duration(at) > suspectPeriod {
		e.shortTimeoutAt.CompareAndSwap(at, 0)
	}
}
