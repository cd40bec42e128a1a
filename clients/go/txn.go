package holdfast

import (
	"context"

	"google.golang.org/protobuf/proto"

	"holdfast.example/holdfast/internal/pb"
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

// A Txn runs Then if all conditions in If hold, and Else otherwise. All of its keys must be in one
// range; give them the same {tag} to ensure this.
type Txn struct {
	If   []Compare
	Then []Op
	Else []Op
}

// A TxnResult is the result of a transaction.
type TxnResult struct {
	// Succeeded reports whether Then ran.
	Succeeded bool
	// Revision is the revision of the changes, or 0 if nothing changed.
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

// Txn runs a transaction atomically. Conditions that do not hold are not an error: check
// [TxnResult.Succeeded].
func (c *Client) Txn(ctx context.Context, txn Txn) (TxnResult, error) {
	request := &pb.TxnRequest{Keyspace: c.keyspace}
	written, err := txn.encode(request)
	if err != nil {
		return TxnResult{}, err
	}
	size := proto.Size(request)
	if err := checkSize("transaction", size, MaxRequestBytes); err != nil {
		return TxnResult{}, err
	}
	var reply pb.TxnResponse
	if written == "" {
		err = c.read(ctx, methodTxn, request, &reply)
	} else {
		request.Session = &pb.SessionTag{}
		k := c.newCall(ctx, size)
		err = k.write(methodTxn, request, request.Session, place{key: []byte(written)}, &reply)
	}
	if err != nil {
		return TxnResult{}, err
	}
	branch := txn.Else
	if reply.Succeeded {
		branch = txn.Then
	}
	if len(reply.Results) != len(branch) {
		return TxnResult{}, malformed("wrong number of results").ofWrite(true)
	}
	result := TxnResult{Succeeded: reply.Succeeded, Revision: reply.Revision}
	for i, r := range reply.Results {
		one := OpResult{More: r.More, Deleted: branch[i].kind == opDelete && r.Count > 0, Value: r.Value}
		for _, entry := range r.Entries {
			one.Entries = append(one.Entries, toEntry(entry, nil))
		}
		result.Results = append(result.Results, one)
	}
	return result, nil
}

// encode fills in the request, and returns a key that the transaction may write, if there is one.
func (txn Txn) encode(request *pb.TxnRequest) (written string, _ error) {
	for _, compare := range txn.If {
		if err := checkKey(string(compare.message.GetKey())); err != nil {
			return "", err
		}
		request.Compares = append(request.Compares, compare.message)
	}
	var steps []*pb.TxnOperation
	for _, branch := range [][]Op{txn.Then, txn.Else} {
		for _, op := range branch {
			step, err := op.step()
			if err != nil {
				return "", err
			}
			if steps = append(steps, step); op.kind != opGet {
				written = op.key
			}
		}
	}
	request.Success, request.Failure = steps[:len(txn.Then)], steps[len(txn.Then):]
	return written, nil
}

func (op *Op) step() (*pb.TxnOperation, error) {
	if err := op.check(); err != nil {
		return nil, err
	}
	if op.condition != nil {
		return nil, invalid("an operation of a transaction cannot have a condition; put it into Txn.If")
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
	case opIncrement:
		step.Operation = &pb.TxnOperation_Increment{Increment: op.increment()}
	}
	return step, nil
}
