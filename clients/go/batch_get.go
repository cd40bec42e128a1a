package holdfast

import (
	"context"
	"slices"

	pb "holdfast.example/holdfast/holdfastpb"
)

// maxBatchItems is the most items that one request may have.
const maxBatchItems = 1000

// A GetResult is the result for one key of [Client.BatchGet].
type GetResult struct {
	Entry
	// Err is [ErrNotFound] if the key does not exist, or the reason why it could not be read.
	Err error
}

// BatchGet reads any number of keys from any ranges, and returns one result for each, in order. The
// reads are independent of each other. The error is not nil only if an argument is invalid.
func (c *Client) BatchGet(ctx context.Context, keys []string, options ...ReadOption) ([]GetResult, error) {
	o := applyRead(options)
	if o.revision != 0 {
		return nil, invalid("a batch cannot be read at a revision, because each range has its own")
	}
	read, err := o.encode()
	if err != nil {
		return nil, err
	}
	indexes := make([]int, len(keys))
	for i, key := range keys {
		if err := checkKey(key); err != nil {
			return nil, err
		}
		indexes[i] = i
	}
	b := batchGet{call: c.newCall(ctx, 0), keys: keys, read: read, results: make([]GetResult, len(keys))}
	for chunk := range slices.Chunk(indexes, maxBatchItems) {
		b.run(chunk)
	}
	return b.results, nil
}

type batchGet struct {
	call
	keys    []string
	read    *pb.ReadOptions
	results []GetResult
}

// run gives each of the pending keys a result.
func (b *batchGet) run(pending []int) {
	for len(pending) > 0 {
		items, e := b.send(pending)
		var again, crowded []int
		var failure *Error
		for n, item := range items {
			i := pending[n]
			switch refusal := fromItem(item.Status); {
			case refusal == nil && item.Found:
				b.results[i].Entry = toEntry(item.Entry, item.Staleness)
			case refusal == nil:
				b.results[i].Err = ErrNotFound
			case refusal.transient:
				again, failure = append(again, i), refusal
			case refusal.kind == ErrTooLarge && len(pending) > 1:
				crowded = append(crowded, i)
			default:
				b.results[i].Err = refusal
			}
		}
		// These values did not fit into the response.
		b.run(crowded[:len(crowded)/2])
		b.run(crowded[len(crowded)/2:])
		if e == nil {
			if pending = again; failure != nil {
				e = b.backOff(failure)
			}
		}
		if e != nil {
			for _, i := range pending {
				b.results[i].Err = e
			}
			return
		}
	}
}

func (b *batchGet) send(pending []int) ([]*pb.BatchGetItem, *Error) {
	request := &pb.BatchGetRequest{Keyspace: b.client.keyspace, Read: b.read}
	for _, i := range pending {
		request.Keys = append(request.Keys, []byte(b.keys[i]))
	}
	var reply pb.BatchGetResponse
	if _, e := b.repeat(methodBatchGet, request, &reply); e != nil {
		return nil, e
	}
	if len(reply.Items) != len(pending) {
		return nil, malformed("wrong number of results")
	}
	return reply.Items, nil
}
