package holdfast

import (
	"bytes"
	"context"
	"encoding/hex"
	"fmt"
	"strings"
	"sync/atomic"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "holdfast.example/holdfast/holdfastpb"
)

const (
	// clusterKey is the metadata that says which cluster a request is for. A node of another cluster
	// refuses the request, and returns its own ID under this key.
	clusterKey = "holdfast-cluster-id"
	noCluster  = "00000000000000000000000000000000"
)

// An identity adds the token and the ID of the client's cluster to every request. The cluster is that of
// the first response, and never changes: revisions, tokens and locks mean nothing in another one.
type identity struct {
	token func(context.Context) (string, error)
	// canChange says that token is the caller's function.
	canChange bool
	cluster   atomic.Pointer[clusterID]
}

type clusterID struct {
	bytes []byte
	text  string
}

// The context keys of requests that have no token, and of those that ask a node for its cluster.
type (
	anonymous struct{}
	inquiring struct{}
)

func anonymously(ctx context.Context) context.Context {
	return context.WithValue(ctx, anonymous{}, true)
}

func (i *identity) GetRequestMetadata(ctx context.Context, _ ...string) (map[string]string, error) {
	metadata := make(map[string]string, 2)
	if ctx.Value(inquiring{}) != nil {
		metadata[clusterKey] = noCluster
	} else if cluster := i.cluster.Load(); cluster != nil {
		metadata[clusterKey] = cluster.text
	}
	if i.token == nil || ctx.Value(anonymous{}) != nil {
		return metadata, nil
	}
	// The function may log in through this client, which is no inquiry even if this request is one.
	token, err := i.token(anonymously(context.WithValue(ctx, inquiring{}, nil)))
	if err == nil {
		err = checkToken(token)
	}
	if err != nil {
		return nil, status.Errorf(codes.Unavailable, "the token function failed: %v", err)
	}
	metadata["authorization"] = token
	return metadata, nil
}

// RequireTransportSecurity is false because configure has made that decision.
func (*identity) RequireTransportSecurity() bool { return false }

// admit takes the cluster from the first response, and rejects the responses of others. They come from
// requests that were sent before the first response, and from old nodes, which ignore clusterKey.
func (i *identity) admit(id []byte, address string) *Error {
	if i.cluster.Load() == nil && isClusterID(id) {
		i.cluster.CompareAndSwap(nil, &clusterID{id, hex.EncodeToString(id)})
	}
	own := i.cluster.Load()
	if own == nil || bytes.Equal(id, own.bytes) || !isClusterID(id) {
		return nil
	}
	e := wrongCluster(address, hex.EncodeToString(id))
	e.mayHaveRun = true
	return e
}

// isClusterID is false for the ID of a node that has not joined a cluster yet.
func isClusterID(id []byte) bool { return len(bytes.Trim(id, "\x00")) > 0 }

func wrongCluster(address, found string) *Error {
	message := fmt.Sprintf("%s belongs to cluster %s, not to the cluster that this client has used; "+
		"check the endpoints, or connect again if the cluster was replaced", address, found)
	return &Error{kind: ErrWrongCluster, code: pb.ErrorCode_ERROR_CODE_FAILED_PRECONDITION, transient: true, Message: message}
}

func checkToken(token string) error {
	if token == "" || strings.ContainsFunc(token, func(r rune) bool { return r <= ' ' || r > '~' }) {
		return invalid("the token must be printable ASCII, without spaces or line breaks, and not empty")
	}
	return nil
}
