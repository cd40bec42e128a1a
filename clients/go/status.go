package holdfast

import (
	"fmt"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	pb "holdfast.example/holdfast/holdfastpb"
)

// kinds has the kind of each error code that is not transient.
var kinds = map[pb.ErrorCode]error{
	pb.ErrorCode_ERROR_CODE_MALFORMED:           ErrInvalid,
	pb.ErrorCode_ERROR_CODE_INVALID:             ErrInvalid,
	pb.ErrorCode_ERROR_CODE_DUPLICATE_KEY:       ErrInvalid,
	pb.ErrorCode_ERROR_CODE_TOO_LARGE:           ErrTooLarge,
	pb.ErrorCode_ERROR_CODE_UNKNOWN_KEYSPACE:    ErrUnknownKeyspace,
	pb.ErrorCode_ERROR_CODE_FAILED_PRECONDITION: ErrFailedPrecondition,
	pb.ErrorCode_ERROR_CODE_ALREADY_EXISTS:      ErrFailedPrecondition,
	pb.ErrorCode_ERROR_CODE_SESSION_EXPIRED:     ErrUnavailable,
	pb.ErrorCode_ERROR_CODE_SESSION_STALE:       ErrInternal,
	pb.ErrorCode_ERROR_CODE_COMPACTED:           ErrCompacted,
	pb.ErrorCode_ERROR_CODE_FUTURE_REVISION:     ErrFutureRevision,
	pb.ErrorCode_ERROR_CODE_DISK_FULL:           ErrDiskFull,
	pb.ErrorCode_ERROR_CODE_LEASE_NOT_FOUND:     ErrLeaseNotFound,
	pb.ErrorCode_ERROR_CODE_LOCK_NOT_HELD:       ErrLockLost,
	pb.ErrorCode_ERROR_CODE_NOT_A_NUMBER:        ErrNotANumber,
	pb.ErrorCode_ERROR_CODE_INTERNAL:            ErrInternal,
	pb.ErrorCode_ERROR_CODE_CORRUPT:             ErrInternal,
	pb.ErrorCode_ERROR_CODE_UNIMPLEMENTED:       ErrUnimplemented,
	pb.ErrorCode_ERROR_CODE_UNAUTHENTICATED:     ErrUnauthenticated,
	pb.ErrorCode_ERROR_CODE_PERMISSION_DENIED:   ErrPermissionDenied,
}

// fromInfo converts an error that a node reported.
func fromInfo(info *pb.ErrorInfo) *Error {
	e := &Error{
		Message:    info.GetMessage(),
		Bound:      info.GetBound(),
		RetryAfter: fromMillis(info.GetRetryAfterMs()),
		kind:       ErrUnavailable,
		code:       info.GetCode(),
		reason:     info.GetReason(),
		transient:  true,
		mayHaveRun: info.GetOutcomeUnknown(),
	}
	switch e.code {
	case pb.ErrorCode_ERROR_CODE_NOT_LEADER, pb.ErrorCode_ERROR_CODE_NO_QUORUM,
		pb.ErrorCode_ERROR_CODE_NOT_HERE, pb.ErrorCode_ERROR_CODE_NOT_READY,
		pb.ErrorCode_ERROR_CODE_TOO_STALE, pb.ErrorCode_ERROR_CODE_BEHIND,
		pb.ErrorCode_ERROR_CODE_DEADLINE:
	case pb.ErrorCode_ERROR_CODE_OVERLOADED:
		e.kind = ErrOverloaded
	case pb.ErrorCode_ERROR_CODE_OUTCOME_UNKNOWN:
		// With a bound, a transaction ran, and no retry can return its results.
		e.mayHaveRun, e.transient = true, e.Bound == 0
	default:
		e.transient = info.GetRetryable() && !e.isSessionExpired()
		if e.kind = kinds[e.code]; e.kind == nil {
			e.kind = ErrInternal
		}
	}
	return e
}

// fromItem converts the status of an item of a batch. It returns nil for a success.
func fromItem(item *pb.ItemStatus) *Error {
	switch {
	case item.GetGrpcCode() == 0:
		return nil
	case item.GetError() == nil:
		return malformed(fmt.Sprintf("gRPC code %d without details", item.GetGrpcCode()))
	}
	return fromInfo(item.GetError())
}

// fromStatus converts the error of a gRPC call. Without details from a node, all that is known is
// whether the request was sent.
func fromStatus(err error, trailer metadata.MD, address string, sent bool) *Error {
	if cluster := head(trailer[clusterKey]); cluster != "" {
		return wrongCluster(address, cluster)
	}
	s := status.Convert(err)
	for _, detail := range s.Details() {
		if info, ok := detail.(*pb.ErrorInfo); ok {
			return fromInfo(info)
		}
	}
	e := &Error{Message: address + ": " + s.Message()}
	switch s.Code() {
	case codes.Unimplemented:
		e.kind = ErrUnimplemented
	case codes.Unauthenticated:
		e.kind = ErrUnauthenticated
	case codes.PermissionDenied:
		e.kind = ErrPermissionDenied
	case codes.ResourceExhausted, codes.OutOfRange:
		e.kind, e.mayHaveRun = ErrTooLarge, sent
	default:
		e.kind, e.mayHaveRun, e.transient = ErrUnavailable, sent, true
	}
	return e
}

func (e *Error) isSessionExpired() bool { return e.code == pb.ErrorCode_ERROR_CODE_SESSION_EXPIRED }

// isFromNode reports whether a node answered, as opposed to a failure of the connection.
func (e *Error) isFromNode() bool { return e.code != pb.ErrorCode_ERROR_CODE_UNSPECIFIED }

// dependsOnRoute reports whether an endpoint may serve a request that a leader has refused like this. The
// endpoint may be a proxy that adds credentials, or a node with a newer version or map.
func (e *Error) dependsOnRoute() bool {
	return !e.isFromNode() || e.kind == ErrUnauthenticated || e.kind == ErrUnimplemented || e.kind == ErrUnknownKeyspace
}

// isHandshake reports whether either side rejected the TLS handshake. gRPC keeps only the text.
func (e *Error) isHandshake() bool {
	return !e.isFromNode() && !e.mayHaveRun && strings.Contains(e.Message, "tls: ") && !strings.Contains(e.Message, unusableFiles)
}
