package holdfast

import (
	"errors"
	"fmt"
	"time"

	pb "holdfast.example/holdfast/holdfastpb"
)

// The kinds of errors. Test for them with [errors.Is].
var (
	// ErrOutcomeUnknown means that a write may have been applied, or may still be applied.
	ErrOutcomeUnknown = errors.New("outcome unknown")
	// ErrNotFound means that the key does not exist.
	ErrNotFound = errors.New("key not found")
	// ErrConditionFailed means that the condition of a write did not hold. See [ConditionError].
	ErrConditionFailed = errors.New("condition failed")
	// ErrUnavailable means that no node could serve the request in time.
	ErrUnavailable = errors.New("unavailable")
	// ErrContention means that [Client.Update] or [Client.Transact] ran out of time because others kept
	// changing its keys. Nothing was written. The error also matches [ErrUnavailable] and
	// [context.DeadlineExceeded].
	ErrContention = errors.New("contention")
	// ErrOverloaded means that the server kept rejecting the request because of load or a rate limit.
	ErrOverloaded = errors.New("overloaded")
	// ErrInvalid means that an argument is missing or invalid.
	ErrInvalid = errors.New("invalid request")
	// ErrTooLarge means that a size or count exceeds its limit, which is in [Error.Bound].
	ErrTooLarge = errors.New("too large")
	// ErrNotANumber means that an increment found no decimal number, or would overflow.
	ErrNotANumber = errors.New("not a number")
	// ErrUnknownKeyspace means that the keyspace does not exist.
	ErrUnknownKeyspace = errors.New("unknown keyspace")
	// ErrFailedPrecondition means that the state of the keyspace does not allow the operation.
	ErrFailedPrecondition = errors.New("failed precondition")
	// ErrCompacted means that a revision is too old. [Error.Bound] is the oldest readable one.
	ErrCompacted = errors.New("compacted")
	// ErrFutureRevision means that a revision does not exist yet. [Error.Bound] is the newest one.
	ErrFutureRevision = errors.New("future revision")
	// ErrDiskFull means that a disk is almost full, or that the keyspace has reached its quota.
	ErrDiskFull = errors.New("disk full or quota reached")
	// ErrLeaseNotFound means that the lease has expired, was revoked or never existed.
	ErrLeaseNotFound = errors.New("lease not found")
	// ErrLeaseLost means that a [Lease] can no longer be assumed to exist.
	ErrLeaseLost = errors.New("lease lost")
	// ErrLockHeld means that others held the lock, leadership or permits for as long as this client tried.
	ErrLockHeld = errors.New("lock held")
	// ErrLockLost means that a [Lock], [Leadership] or [Permit] can no longer be assumed to be held, or
	// that the [Guard] of a write did not hold.
	ErrLockLost = errors.New("lock lost")
	// ErrWrongCluster means that the endpoints lead to another cluster than the one that responded first.
	// If it was replaced on purpose, discard what you derived from the old one, and connect again.
	ErrWrongCluster = errors.New("wrong cluster")
	// ErrUnauthenticated means that the cluster does not accept the client's credentials.
	ErrUnauthenticated = errors.New("unauthenticated")
	// ErrPermissionDenied means that the user lacks a permission.
	ErrPermissionDenied = errors.New("permission denied")
	// ErrUnimplemented means that the server does not support the operation.
	ErrUnimplemented = errors.New("unimplemented")
	// ErrInternal means that the server hit a bug or corrupt data, or sent a malformed response.
	ErrInternal = errors.New("internal error")
	// ErrClosed means that the client or watch was closed, or the lock or lease given up.
	ErrClosed = errors.New("closed")
)

// Error describes a failed request. It wraps one of the Err values and, if the request was canceled
// or ran out of time, also [context.Canceled] or [context.DeadlineExceeded].
type Error struct {
	// Message says what went wrong.
	Message string
	// Bound is the limit or revision that the error refers to, or 0.
	Bound uint64
	// RetryAfter is how long the server asked the client to wait, or 0.
	RetryAfter time.Duration

	kind  error
	cause error
	code  pb.ErrorCode
	// reason distinguishes some errors that share their code.
	reason string
	// transient says that another attempt may succeed.
	transient bool
	// mayHaveRun says that the attempt may have been executed.
	mayHaveRun bool
}

func (e *Error) Error() string {
	text := "holdfast: " + e.kind.Error()
	if e.cause != nil {
		text += ": " + e.cause.Error()
	}
	if e.Message != "" {
		text += ": " + e.Message
	}
	return text
}

// Unwrap returns the kind of the error and what ended the request.
func (e *Error) Unwrap() []error {
	if e.kind == ErrContention {
		return []error{e.kind, ErrUnavailable, e.cause}
	}
	if e.cause == nil {
		return []error{e.kind}
	}
	return []error{e.kind, e.cause}
}

// ConditionError reports that the condition of a write did not hold. It wraps [ErrConditionFailed].
type ConditionError struct {
	// Current is the entry that the condition was checked against, or nil if the key did not exist.
	Current *Entry
}

func (e *ConditionError) Error() string {
	if e.Current == nil {
		return "holdfast: condition failed: the key does not exist"
	}
	return fmt.Sprintf("holdfast: condition failed: the key has revision %d", e.Current.Revision)
}

// Unwrap returns [ErrConditionFailed].
func (e *ConditionError) Unwrap() error { return ErrConditionFailed }

func invalid(format string, arguments ...any) *Error {
	return &Error{kind: ErrInvalid, Message: fmt.Sprintf(format, arguments...)}
}

// explainRefusal adds the required version to the error with which an older server refuses a feature,
// because its own message is about a field that the program has not set. An empty feature means none.
func explainRefusal(err error, feature string) error {
	e, ok := err.(*Error)
	if !ok || feature == "" || e.kind != ErrInvalid || !e.isFromNode() {
		return err
	}
	explained := *e
	explained.Message += " (servers before Holdfast 0.4.0 do not support " + feature + ")"
	return &explained
}

// malformed is the error for a response that does not fit its request.
func malformed(what string) *Error {
	return &Error{kind: ErrInternal, Message: "malformed response: " + what, mayHaveRun: true}
}

// ofWrite returns the error to report for a write whose last attempt failed with e. If any attempt
// may have run, only the write's own stored result proves that it changed nothing.
func (e *Error) ofWrite(earlierMayHaveRun bool) *Error {
	isResult := e.kind == ErrNotANumber || e.kind == ErrLeaseNotFound || e.kind == ErrLockLost
	if !e.mayHaveRun && (!earlierMayHaveRun || isResult) {
		return e
	}
	unknown := *e
	unknown.kind = ErrOutcomeUnknown
	return &unknown
}
