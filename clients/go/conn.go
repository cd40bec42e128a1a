package holdfast

import (
	"context"
	"slices"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
)

// Conn returns a connection for the stubs of package holdfastpb. It has the endpoints, TLS settings,
// token and cluster of the client, and is closed with it. A request that could not be sent is tried on
// the other endpoints, but one that was sent is never repeated, and only its context limits its time.
// The errors are those of gRPC.
func (c *Client) Conn() grpc.ClientConnInterface { return stubConn{c} }

type stubConn struct{ client *Client }

func (s stubConn) Invoke(ctx context.Context, method string, request, reply any, options ...grpc.CallOption) error {
	return s.send(ctx, func(k *call) (bool, error) {
		var node peer.Peer
		var trailer metadata.MD
		err := k.endpoint.invoke(ctx, method, request, reply, append(slices.Clip(options), grpc.Peer(&node), grpc.Trailer(&trailer))...)
		if err != nil {
			return node.Addr != nil && trailer[clusterKey] == nil, err
		}
		if e := s.client.config.identity.admit(clusterOf(reply), k.endpoint.address); e != nil {
			return true, status.Error(codes.Unavailable, e.Message)
		}
		return true, nil
	})
}

func (s stubConn) NewStream(
	ctx context.Context, description *grpc.StreamDesc, method string, options ...grpc.CallOption,
) (stream grpc.ClientStream, err error) {
	err = s.send(ctx, func(k *call) (_ bool, err error) {
		e := k.endpoint
		c := e.acquire(true)
		release := sync.OnceFunc(func() { e.release(c, true) })
		options := append(slices.Clip(options), grpc.OnFinish(func(error) { release() }))
		if stream, err = c.NewStream(ctx, description, method, options...); err != nil {
			release()
		}
		return false, err
	})
	return stream, err
}

// send repeats an attempt until a node of the cluster has received it.
func (s stubConn) send(ctx context.Context, attempt func(*call) (wasSent bool, _ error)) error {
	k := s.client.newCall(ctx, 0)
	_, e := k.begin()
	for e == nil {
		wasSent, err := attempt(&k)
		if err == nil {
			return nil
		}
		failure := fromStatus(err, nil, k.endpoint.address, wasSent)
		if wasSent || status.Code(err) != codes.Unavailable {
			// The caller's own retry is a new call, so this one cannot wait for the other endpoints to fail.
			k.failures = len(s.client.endpoints)
			k.blame(failure)
			return err
		}
		if e = k.backOff(failure); e == nil {
			_, e = k.begin()
		}
	}
	if err := ctx.Err(); err != nil {
		return status.Error(status.FromContextError(err).Code(), e.Error())
	}
	return status.Error(codes.Unavailable, e.Error())
}

func clusterOf(reply any) []byte {
	switch m := reply.(type) {
	case response:
		return m.GetHeader().GetClusterId()
	case interface{ GetClusterId() []byte }:
		return m.GetClusterId()
	}
	return nil
}
