package holdfast

import (
	"context"
	"time"

	"google.golang.org/protobuf/proto"

	pb "holdfast.example/holdfast/holdfastpb"
)

// maxJoinedBytes bounds the parts of one revision that are held in memory.
const maxJoinedBytes = 1 << 30

// A feed keeps a stream open for one watch. Its request always describes the rest of the watch.
type feed struct {
	client *Client
	create *pb.WatchCreate
	stream *stream
	// report gets the error of every failed attempt, and nil whenever a node has confirmed the watch.
	report func(error)
}

// open waits until a node has confirmed the watch.
func (f *feed) open(k *call) *Error {
	for {
		var first pb.WatchResponse
		request := &pb.WatchRequest{Request: &pb.WatchRequest_Create{Create: f.create}}
		s, failure := k.openStream(methodWatch, request, &first)
		if failure == nil {
			if failure = f.confirm(s, &first); failure == nil {
				f.stream = s
				f.report(nil)
				return nil
			}
			s.close()
		}
		if e := f.backOff(k, failure); e != nil {
			return e
		}
	}
}

// backOff also leaves an overloaded node, because each node has its own memory for watches.
func (f *feed) backOff(k *call, failure *Error) *Error {
	f.report(failure)
	if failure.transient && failure.kind == ErrOverloaded {
		f.client.preferNext(k.endpoint)
	}
	return k.backOff(failure)
}

// confirm records what "now" was, so that a failure before the first event leaves no gap.
func (f *feed) confirm(s *stream, first *pb.WatchResponse) *Error {
	switch {
	case first.Canceled:
		return canceled(first)
	case !first.Created:
		return malformed("the first response does not confirm the watch")
	case len(first.ResumeToken) > 0:
		f.create.ResumeToken = first.ResumeToken
	case len(f.create.ResumeToken) == 0 && f.create.FromRevision == 0:
		// A node that cannot start the watch confirms it all the same, and cancels it at once.
		var second pb.WatchResponse
		if e := s.receive(firstPatience, &second); e != nil {
			return e
		}
		if second.Canceled {
			return canceled(&second)
		}
		return malformed("the watch was confirmed without a resume token")
	}
	return nil
}

func canceled(reply *pb.WatchResponse) *Error {
	if reply.CancelError == nil {
		return &Error{kind: ErrUnavailable, Message: "the node canceled the watch", transient: true}
	}
	return fromInfo(reply.CancelError)
}

// run sends updates until the watch ends, and returns why it did.
func (f *feed) run(ctx context.Context, updates chan<- update) *Error {
	k := f.client.newEndlessCall(ctx)
	for {
		next, failure := f.receive()
		if failure != nil {
			f.stream.close()
			k.endpoint, k.sentAt = f.stream.endpoint, time.Now()
			if e := f.backOff(&k, failure); e != nil {
				return e
			}
			if e := f.open(&k); e != nil {
				return e
			}
			f.client.config.logger.InfoContext(ctx, "holdfast: resumed a watch",
				"key", string(f.create.Key), "endpoint", k.endpoint.address, "error", failure)
			continue
		}
		select {
		case updates <- next:
			k.pause, k.patience, k.last, k.failures, k.rejections = firstPause, firstPatience, nil, 0, 0
		case <-ctx.Done():
			return k.ended(time.Now())
		case <-f.client.life.Done():
			return k.ended(time.Now())
		}
	}
}

// receive joins the parts of the next revisions. After a failure, a new stream repeats all of them.
func (f *feed) receive() (update, *Error) {
	var events []Event
	for size := 0; size <= maxJoinedBytes; {
		var reply pb.WatchResponse
		// The monitor of the connection ends the wait if the node stops responding.
		if e := f.stream.receive(never, &reply); e != nil {
			return update{}, e
		}
		if reply.Canceled {
			return update{}, canceled(&reply)
		}
		for _, event := range reply.Events {
			events = append(events, Event{
				Entry:    toEntry(event.Entry, nil),
				Deleted:  event.Kind == pb.WatchEvent_KIND_DELETE,
				Previous: optionalEntry(event.Previous),
				Range:    reply.Header.GetRangeId(),
			})
		}
		if !reply.More {
			if len(reply.ResumeToken) > 0 {
				f.create.ResumeToken = reply.ResumeToken
			}
			return update{events, f.create.ResumeToken}, nil
		}
		size += proto.Size(&reply)
	}
	return update{}, &Error{kind: ErrTooLarge, Bound: maxJoinedBytes, Message: "the events of one revision exceed 1 GiB"}
}
