package holdfast

import (
	"context"
	"slices"

	"google.golang.org/protobuf/proto"

	pb "holdfast.example/holdfast/holdfastpb"
)

// An Operator compares an attribute of a key, on the left, with a given value.
type Operator int32

// The operators of a [Compare].
const (
	Equal Operator = iota + 1
	NotEqual
	Less
	Greater
)

// A Compare is a condition of a transaction.
type Compare struct{ message *pb.Compare }

func newCompare(key string, operator Operator, message *pb.Compare) Compare {
	message.Key, message.Operator = []byte(key), pb.Compare_Operator(operator)
	return Compare{message}
}

// Exists requires that the key exists.
func Exists(key string) Compare {
	return newCompare(key, Equal, &pb.Compare{Target: &pb.Compare_Exists{Exists: true}})
}

// Absent requires that the key does not exist.
func Absent(key string) Compare {
	return newCompare(key, Equal, &pb.Compare{Target: &pb.Compare_Exists{Exists: false}})
}

// CompareValue compares the value of a key.
func CompareValue(key string, operator Operator, value []byte) Compare {
	return newCompare(key, operator, &pb.Compare{Target: &pb.Compare_Value{Value: value}})
}

// CompareRevision compares the revision at which a key was last modified.
func CompareRevision(key string, operator Operator, revision uint64) Compare {
	return newCompare(key, operator, &pb.Compare{Target: &pb.Compare_Revision{Revision: revision}})
}

// CompareCreateRevision compares the revision at which a key was created.
func CompareCreateRevision(key string, operator Operator, revision uint64) Compare {
	return newCompare(key, operator, &pb.Compare{Target: &pb.Compare_CreateRevision{CreateRevision: revision}})
}

// CompareVersion compares the version of a key.
func CompareVersion(key string, operator Operator, version uint64) Compare {
	return newCompare(key, operator, &pb.Compare{Target: &pb.Compare_Version{Version: version}})
}

// CompareLease compares the lease that a key is attached to.
func CompareLease(key string, operator Operator, id LeaseID) Compare {
	return newCompare(key, operator, &pb.Compare{Target: &pb.Compare_LeaseId{LeaseId: uint64(id)}})
}

// A Txn runs Then if all conditions in If hold, and Else otherwise. It takes any keys of the
// keyspace. With the same {tag}, it is faster and has one revision.
type Txn struct {
	If   []Compare
	Then []Op
	Else []Op
}

// A TxnResult is the result of a transaction.
type TxnResult struct {
	// Succeeded reports whether Then ran.
	Succeeded bool
	// Revision is the revision of the changes, or 0 if nothing changed. If several ranges changed, it
	// is the lowest of their revisions, so use [TxnDetails.Revisions] in a later condition.
	Revision uint64
	// Results has one element for each operation of the branch that ran.
	Results []OpResult
}

// An OpResult is the result of one operation of a transaction.
type OpResult struct {
	// Entries has what a get found, or the previous entry if [ReturnPrevious] was given.
	Entries []Entry
	// More reports whether an interval has more keys than were returned.
	More bool
	// Deleted reports whether a delete found the key.
	Deleted bool
	// Value is the new value after an increment.
	Value int64
}

// TxnDetails is the result of a transaction, with the revisions of all ranges.
type TxnDetails struct {
	TxnResult
	// Revisions has, for each result, the revision of its change, or 0 if it changed nothing.
	Revisions []uint64
	// Counts has, for each result, the number of keys that it read, wrote or deleted.
	Counts []uint64
	// Points has a point for each range. A follower read with [After] them sees the transaction.
	Points []ReadPoint

	_ struct{}
}

// Txn runs a transaction atomically. Conditions that do not hold are not an error: check
// [TxnResult.Succeeded].
func (c *Client) Txn(ctx context.Context, txn Txn) (TxnResult, error) {
	details, err := c.TxnDetailed(ctx, txn)
	return details.TxnResult, err
}

// GetTogether reads up to 128 keys as they were at one moment. It returns their entries in order, with
// nil for a key that does not exist.
func (c *Client) GetTogether(ctx context.Context, keys ...string) ([]*Entry, error) {
	if len(keys) == 0 {
		return nil, nil
	}
	var txn Txn
	for _, key := range keys {
		txn.Then = append(txn.Then, OpGet(key))
	}
	result, err := c.Txn(ctx, txn)
	if err != nil {
		return nil, err
	}
	entries := make([]*Entry, len(keys))
	for i, r := range result.Results {
		if len(r.Entries) > 0 {
			entries[i] = &r.Entries[0]
		}
	}
	return entries, nil
}

// TxnDetailed is like [Client.Txn], and also returns the revision of each operation.
func (c *Client) TxnDetailed(ctx context.Context, txn Txn) (TxnDetails, error) {
	request := &pb.TxnRequest{Keyspace: c.keyspace}
	writes, err := txn.encode(request)
	if err != nil {
		return TxnDetails{}, err
	}
	size := proto.Size(request)
	if err := checkSize("transaction", size, MaxRequestBytes); err != nil {
		return TxnDetails{}, err
	}
	var reply pb.TxnResponse
	if !writes {
		err = c.read(ctx, methodTxn, request, &reply)
	} else {
		request.Session = &pb.SessionTag{}
		k := c.newCall(ctx, size)
		err = k.write(methodTxn, request, request.Session, txn.home(request), &reply)
	}
	if err != nil {
		return TxnDetails{}, explainRefusal(err, txn.recentFeature())
	}
	return txn.decode(&reply)
}

// recentFeature returns what the transaction needs of Holdfast 0.4.0, for [explainRefusal].
func (txn Txn) recentFeature() string {
	for _, compare := range txn.If {
		if compare.message.GetInterval() != nil {
			return "conditions on intervals, which Transaction.Scan uses too"
		}
	}
	for _, branch := range [][]Op{txn.Then, txn.Else} {
		for i, op := range branch {
			if feature := op.recentFeature(); feature != "" {
				return feature
			}
			if op.kind == opPut && slices.ContainsFunc(branch[:i], func(earlier Op) bool { return earlier.deletesInInterval(op.key) }) {
				return "a put into an interval that the transaction deletes"
			}
		}
	}
	return ""
}

func (txn Txn) decode(reply *pb.TxnResponse) (TxnDetails, error) {
	branch := txn.Else
	if reply.Succeeded {
		branch = txn.Then
	}
	if len(reply.Results) != len(branch) {
		return TxnDetails{}, malformed("wrong number of results").ofWrite(true)
	}
	result := TxnDetails{TxnResult: TxnResult{Succeeded: reply.Succeeded, Revision: reply.Revision}}
	for i, r := range reply.Results {
		kind := branch[i].kind
		one := OpResult{More: r.More, Deleted: (kind == opDelete || kind == opDeleteRange) && r.Count > 0, Value: r.Value}
		for _, entry := range r.Entries {
			one.Entries = append(one.Entries, toEntry(entry, nil))
		}
		result.Results = append(result.Results, one)
		// Servers before 0.3.0 send neither points nor a revision for each result, but use one range.
		if len(reply.Points) == 0 && !branch[i].isRead() && r.Count > 0 {
			r.Revision = reply.Revision
		}
		result.Revisions = append(result.Revisions, r.Revision)
		result.Counts = append(result.Counts, r.Count)
	}
	for _, p := range reply.Points {
		result.Points = append(result.Points, ReadPoint{Range: p.RangeId, Revision: p.Revision, ClockMillis: p.ClockMs})
	}
	if h := reply.Header; h != nil && len(reply.Points) == 0 {
		result.Points = []ReadPoint{{Range: h.RangeId, Revision: h.Revision, ClockMillis: h.ClockMs}}
	}
	return result, nil
}

// home returns the place of the session. An interval counts only without a single key.
func (txn Txn) home(request *pb.TxnRequest) place {
	if firstKeyCompare(request.Compares) != nil {
		return place{key: firstKey(request), isGuard: guardName(request) != nil}
	}
	ops := slices.Concat(txn.Then, txn.Else)
	single := slices.IndexFunc(ops, Op.hasSingleKey)
	if single < 0 && len(request.Compares) > 0 {
		return place{key: request.Compares[0].Key}
	}
	return place{key: []byte(ops[max(single, 0)].key)}
}

// encode fills in the request, and reports whether the transaction may write.
func (txn Txn) encode(request *pb.TxnRequest) (writes bool, _ error) {
	if err := checkComparedKeys(txn.If); err != nil {
		return false, err
	}
	for _, compare := range txn.If {
		at, err := len(request.Compares), error(nil)
		if guard := compare.message.GetGuard(); guard == nil {
			err = checkKey(string(compare.message.GetKey()))
		} else if at, err = 0, (Guard{name: string(guard.Name)}).check(); guardName(request) != nil {
			err = invalid("a transaction can have only one guard")
		}
		if err != nil {
			return false, err
		}
		request.Compares = slices.Insert(request.Compares, at, compare.message)
	}
	var steps []*pb.TxnOperation
	for _, branch := range [][]Op{txn.Then, txn.Else} {
		for _, op := range branch {
			step, err := op.step()
			if err != nil {
				return false, err
			}
			if steps = append(steps, step); !op.isRead() {
				writes = true
			}
		}
	}
	request.Success, request.Failure = steps[:len(txn.Then)], steps[len(txn.Then):]
	return writes, nil
}

func (op *Op) step() (*pb.TxnOperation, error) {
	if err := op.check(); err != nil {
		return nil, err
	}
	if op.condition != nil || op.guard != nil {
		return nil, invalid("an operation of a transaction cannot have a condition or guard; put it into Txn.If")
	}
	step := &pb.TxnOperation{}
	switch op.kind {
	case opGet:
		get := &pb.TxnGet{Key: []byte(op.key), RangeEnd: []byte(op.end), Limit: uint32(op.limit)}
		step.Operation = &pb.TxnOperation_Get{Get: get}
	case opPut:
		step.Operation = &pb.TxnOperation_Put{Put: op.put()}
	case opDelete:
		step.Operation = &pb.TxnOperation_Delete{Delete: op.delete()}
	case opGetRange:
		interval := &pb.TxnGetRange{Start: []byte(op.key), End: []byte(op.end), Limit: uint32(op.limit)}
		step.Operation = &pb.TxnOperation_GetRange{GetRange: interval}
	case opDeleteRange:
		interval := &pb.TxnDeleteRange{Start: []byte(op.key), End: []byte(op.end)}
		step.Operation = &pb.TxnOperation_DeleteRange{DeleteRange: interval}
	case opIncrement:
		if op.hasTTL() {
			step.Operation = &pb.TxnOperation_ExpiringIncrement{ExpiringIncrement: op.expiringIncrement()}
		} else {
			step.Operation = &pb.TxnOperation_Increment{Increment: op.increment()}
		}
	}
	return step, nil
}
