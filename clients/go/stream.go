package holdfast

import (
	"context"
	"io"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
)

// A stream is one attempt of a scan or watch.
type stream struct {
	grpc     grpc.ClientStream
	endpoint *endpoint
	close    context.CancelFunc
}

// withoutDeadline hides a deadline from the node, which would apply its limit for requests to it.
func withoutDeadline(ctx context.Context) context.Context { return &earlier{Context: ctx} }

// openStream sends the request and receives the first response within the time of one attempt.
func (k *call) openStream(method string, request any, first response) (*stream, *Error) {
	limit, e := k.begin()
	if e != nil {
		return nil, e
	}
	ctx, cancel := context.WithCancel(k.ctx)
	s := &stream{endpoint: k.endpoint, close: cancel}
	conn, detach := s.endpoint.acquire(true), context.AfterFunc(k.life, cancel)
	context.AfterFunc(ctx, func() {
		detach()
		s.endpoint.release(conn, true)
	})
	// The requests of a watch stay open, because their end would cancel it.
	description := &grpc.StreamDesc{ServerStreams: true, ClientStreams: method == methodWatch}
	e = s.within(limit, first, func() (err error) {
		if s.grpc, err = conn.NewStream(withoutDeadline(ctx), description, method); err != nil {
			return err
		}
		// After io.EOF, receiving returns the reason.
		if err := s.grpc.SendMsg(request); err != nil && err != io.EOF {
			return err
		}
		return s.grpc.RecvMsg(first)
	})
	if e != nil {
		return nil, e
	}
	return s, nil
}

// receive waits for the next response.
func (s *stream) receive(limit time.Duration, reply response) *Error {
	return s.within(limit, reply, func() error { return s.grpc.RecvMsg(reply) })
}

// within runs step, which receives reply, and closes the stream if step fails or exceeds the limit.
func (s *stream) within(limit time.Duration, reply response, step func() error) *Error {
	timer := time.AfterFunc(limit, s.close)
	err := step()
	inTime := timer.Stop()
	if err == nil {
		e := s.endpoint.config.identity.admit(reply.GetHeader().GetClusterId(), s.endpoint.address)
		if e != nil {
			s.close()
		}
		return e
	}
	s.close()
	var trailer metadata.MD
	if s.grpc != nil {
		trailer = s.grpc.Trailer()
	}
	e := fromStatus(err, trailer, s.endpoint.address, false)
	if !inTime {
		e.Message = s.endpoint.address + ": no response within " + limit.Round(time.Millisecond).String()
	}
	return e
}
