package holdfast

import (
	"context"
	"fmt"
	"slices"

	pb "holdfast.example/holdfast/holdfastpb"
)

const (
	// batchBytes is the size at which a batch is split into several requests.
	batchBytes = 4 << 20
	// firstPlaces bounds the keys for which a session is opened before the batch is sent again. A response
	// does not say which of them share a range. The bound doubles in each round, up to maxPlaces.
	firstPlaces = 8
	maxPlaces   = 128
)

// A WriteResult is the result of one operation of [Client.BatchWrite].
type WriteResult struct {
	Result
	// Err is why the operation failed. An operation that is not permitted, or exceeds a limit of the
	// cluster, also fails the others that were sent in the same request.
	Err error
}

// BatchWrite applies any number of puts, deletes and increments to any ranges, each exactly once, and
// returns one result for each, in order. The batch is not atomic, so check every result. The error is
// not nil only if an operation is invalid, and nothing was sent then.
func (c *Client) BatchWrite(ctx context.Context, ops ...Op) ([]WriteResult, error) {
	results := make([]WriteResult, len(ops))
	writes := make([]*batchItem, len(ops))
	for i := range ops {
		message, err := ops[i].item()
		if err != nil {
			return nil, fmt.Errorf("operation %d of the batch: %w", i, err)
		}
		writes[i] = &batchItem{op: &ops[i], message: message, result: &results[i]}
	}
	whole := c.newCall(ctx, 0)
	for len(writes) > 0 {
		count, size := 1, writes[0].op.size()
		for count < min(len(writes), maxBatchItems) && size+writes[count].op.size() <= batchBytes {
			size += writes[count].op.size()
			count++
		}
		k := c.newCall(ctx, size)
		k.deadline, k.last = whole.deadline, whole.last
		pending := slices.Clone(writes[:count])
		for sessions := 0; sessions < maxSessions && len(pending) > 0; sessions++ {
			pending = k.batchIn(c.session.Load(), pending)
		}
		writes, whole.last = writes[count:], k.last
	}
	for i := range results {
		results[i].Err = explainRefusal(results[i].Err, ops[i].recentFeature())
	}
	return results, nil
}

type batchItem struct {
	op         *Op
	message    *pb.BatchWriteItem
	result     *WriteResult
	mayHaveRun bool
	opening    opening
	// failure is why the item is sent again.
	failure *Error
}

func (op *Op) item() (*pb.BatchWriteItem, error) {
	if err := op.check(); err != nil {
		return nil, err
	}
	if op.guard != nil {
		return nil, invalid("a batch cannot be guarded; use Txn with CompareGuard")
	}
	item := &pb.BatchWriteItem{Condition: op.condition}
	switch op.kind {
	case opPut:
		item.Operation = &pb.BatchWriteItem_Put{Put: op.put()}
	case opDelete:
		item.Operation = &pb.BatchWriteItem_Delete{Delete: op.delete()}
	case opIncrement:
		if op.hasTTL() {
			item.Operation = &pb.BatchWriteItem_ExpiringIncrement{ExpiringIncrement: op.expiringIncrement()}
		} else {
			item.Operation = &pb.BatchWriteItem_Increment{Increment: op.increment()}
		}
	case opDeleteRange:
		return nil, invalid("BatchWrite cannot delete an interval; use Txn")
	default:
		return nil, invalid("BatchWrite cannot read; use BatchGet")
	}
	return item, nil
}

// batchIn sends items in one session and gives each a result. It returns those that may be sent again
// in another session, because this one has ended and they have certainly not run.
func (k *call) batchIn(s *session, pending []*batchItem) []*batchItem {
	if s.anchor.Load() == 0 {
		if e := k.open(s, false, &opening{place: place{key: []byte(pending[0].op.key)}}); e != nil {
			return failAll(pending, e)
		}
	}
	first, watermark, e := s.window.take(k, len(pending))
	if e != nil {
		return failAll(pending, e)
	}
	defer s.window.finish(first, len(pending))
	for i, item := range pending {
		item.message.Seq, item.opening = first+uint64(i), opening{}
	}
	tag := &pb.SessionTag{ClientId: s.id, Seq: first, Watermark: watermark}
	for places := firstPlaces; len(pending) > 0; places = min(2*places, maxPlaces) {
		round := batchRound{maxOpenings: places}
		if e := round.send(k, s, tag, pending); e != nil {
			return failAll(pending, e)
		}
		pending = round.again
		inDoubt := slices.ContainsFunc(pending, func(item *batchItem) bool { return item.mayHaveRun })
		for _, item := range pending {
			if item.opening.hasEnded(item.failure, inDoubt) {
				return failAll(pending, k.client.end(s, "the session has ended: "+item.failure.Message))
			}
		}
		if len(round.openings) > 0 {
			e = k.open(s, inDoubt, round.openings...)
		}
		if e == nil && round.failure != nil {
			e = k.backOff(round.failure)
		}
		if e != nil {
			return failAll(pending, e)
		}
	}
	return nil
}

// failAll gives the items an error, and returns those that another session may retry.
func failAll(items []*batchItem, e *Error) (again []*batchItem) {
	for _, item := range items {
		item.result.Err = e.ofWrite(item.mayHaveRun)
		if e.isSessionExpired() && !item.mayHaveRun {
			again = append(again, item)
		}
	}
	return again
}

// A batchRound is what remains to be done after one response.
type batchRound struct {
	again []*batchItem
	// failure is one of the transient errors.
	failure *Error
	// openings are where the session must be opened, at most maxOpenings of them.
	openings    []*opening
	maxOpenings int
}

func (r *batchRound) send(k *call, s *session, tag *pb.SessionTag, items []*batchItem) *Error {
	request := &pb.BatchWriteRequest{Keyspace: k.client.keyspace, Session: tag}
	for _, item := range items {
		request.Items = append(request.Items, item.message)
	}
	var reply pb.BatchWriteResponse
	mayHaveRun, e := k.repeat(methodBatchWrite, request, &reply)
	for _, item := range items {
		item.mayHaveRun = item.mayHaveRun || mayHaveRun
	}
	if e != nil {
		return e
	}
	if len(reply.Results) != len(items) {
		return malformed("wrong number of results")
	}
	s.servedIn(reply.Header)
	for i, result := range reply.Results {
		r.take(items[i], result)
	}
	return nil
}

func (r *batchRound) take(item *batchItem, result *pb.BatchWriteResult) {
	switch e := fromItem(result.Status); {
	case e == nil && result.Applied:
		*item.result = WriteResult{Result: Result{
			Revision: result.Revision,
			Deleted:  item.op.kind == opDelete && result.Count > 0,
			Value:    result.Value,
			Previous: optionalEntry(result.Previous),
		}}
	case e == nil:
		item.result.Err = &ConditionError{Current: optionalEntry(result.Current)}
	case e.transient:
		item.mayHaveRun, item.failure = item.mayHaveRun || e.mayHaveRun, e
		r.again, r.failure = append(r.again, item), e
		if e.isNotHere() {
			r.open(item)
		}
	case e.isSessionExpired() && (item.opening.expired < maxOpens || item.opening.refused):
		r.again, item.failure = append(r.again, item), e
		if r.open(item) {
			item.opening.expired++
		}
	default:
		item.result.Err = e.ofWrite(item.mayHaveRun)
	}
}

// open adds the range of an item to those in which the session is opened, unless there are enough.
func (r *batchRound) open(item *batchItem) bool {
	if len(r.openings) == r.maxOpenings {
		return false
	}
	item.opening.place = place{key: []byte(item.op.key)}
	r.openings = append(r.openings, &item.opening)
	return true
}
