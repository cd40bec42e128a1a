package holdfast

import (
	"context"
	"iter"
	"time"

	pb "holdfast.example/holdfast/holdfastpb"
)

// pagePatience is the time for a further page, which may have 10 MiB.
const pagePatience = firstPatience + 4*patiencePerMiB

// A Scan selects keys. The zero value selects all keys of the keyspace.
type Scan struct {
	// Prefix selects the keys that start with it. It cannot be combined with Start or End.
	Prefix string
	// Start is the inclusive lower bound, and End the exclusive upper bound. Empty means none.
	Start, End string
	// Limit is the maximum number of keys, or 0 for all.
	Limit int
	// KeysOnly omits the values.
	KeysOnly bool
	// Reverse returns the keys in descending order.
	Reverse bool
}

// Snapshot makes a linearizable scan show all ranges at the same moment, so that no transaction appears
// in part.
func Snapshot() ReadOption { return func(o *readOptions) { o.snapshot = true } }

// SaveWatchToken makes a scan without Start and End store a [Watch.ResumeToken] before its first key. A
// watch of the same prefix then delivers exactly the changes after the scan.
func SaveWatchToken(token *[]byte) ReadOption {
	return func(o *readOptions) { o.watchTokens = append(o.watchTokens, token) }
}

// Scan returns the selected keys in sorted order, fetching them page by page. Each range is read at one
// revision. If a node fails, the scan continues on another at the same revisions. An error is the last
// element of the sequence.
//
// The client's timeout applies to each page, and the context to the whole scan.
func (c *Client) Scan(ctx context.Context, scan Scan, options ...ReadOption) iter.Seq2[Entry, error] {
	return func(yield func(Entry, error) bool) {
		o := applyRead(options)
		request, err := scan.encode(c.keyspace, o)
		if err != nil {
			yield(Entry{}, err)
			return
		}
		s := scanner{client: c, request: request}
		defer s.close()
		for {
			page, e := s.next(ctx)
			if e == nil && len(request.ResumeToken) == 0 {
				e = o.takeFirstPage(page)
			}
			if e != nil {
				yield(Entry{}, e)
				return
			}
			for _, entry := range page.Entries {
				if !yield(toEntry(entry, page.Staleness), nil) || request.Limit == 1 {
					return
				}
				if request.Limit > 0 {
					request.Limit--
				}
			}
			if request.ResumeToken = page.ResumeToken; len(page.ResumeToken) == 0 {
				return
			}
		}
	}
}

func (scan Scan) encode(keyspace string, o readOptions) (*pb.ScanRequest, error) {
	if scan.Limit < 0 {
		return nil, invalid("the limit must not be negative, but is %d", scan.Limit)
	}
	if o.revision != 0 {
		return nil, invalid("a scan cannot be read at a revision, because each range has its own")
	}
	if o.watchTokens != nil && scan.Start+scan.End != "" {
		return nil, invalid("a scan with Start or End has no watch token; use Prefix")
	}
	read, err := readOptions{level: o.level, maxStaleness: o.maxStaleness, after: o.after}.encode()
	return &pb.ScanRequest{
		Keyspace: keyspace, Prefix: []byte(scan.Prefix), Start: []byte(scan.Start), End: []byte(scan.End),
		Read: read, Limit: uint64(scan.Limit), KeysOnly: scan.KeysOnly, Reverse: scan.Reverse, Snapshot: o.snapshot,
	}, err
}

// takeFirstPage saves the watch token, and fails if the server has ignored an option.
func (o readOptions) takeFirstPage(page *pb.ScanResponse) *Error {
	if o.snapshot && !page.Snapshot || o.watchTokens != nil && len(page.WatchToken) == 0 {
		return &Error{kind: ErrUnimplemented, Message: "the server has no snapshot scans and watch tokens; upgrade it to 0.3.0 or later"}
	}
	for _, token := range o.watchTokens {
		*token = page.WatchToken
	}
	return nil
}

// A scanner fetches pages. Its request always describes the rest of the scan.
type scanner struct {
	client  *Client
	request *pb.ScanRequest
	stream  *stream
}

func (s *scanner) next(ctx context.Context) (*pb.ScanResponse, *Error) {
	k := s.client.newCall(ctx, 0)
	for {
		page := &pb.ScanResponse{}
		var failure *Error
		if s.stream == nil {
			s.stream, failure = k.openStream(methodScan, s.request, page)
		} else {
			k.endpoint, k.sentAt = s.stream.endpoint, time.Now()
			failure = s.stream.receive(min(pagePatience, s.client.config.timeout/2), page)
		}
		if failure == nil {
			return page, nil
		}
		s.stream = nil
		if e := k.backOff(failure); e != nil {
			return nil, e
		}
	}
}

func (s *scanner) close() {
	if s.stream != nil {
		s.stream.close()
	}
}
