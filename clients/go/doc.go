// Package holdfast is the Go SDK for Holdfast, a distributed key-value store.
//
// [Connect] returns a [Client], which is safe for concurrent use. The client retries transient
// failures on other nodes until the deadline, and uses sessions so that a retried write is applied
// exactly once. If a write fails and errors.Is(err, [ErrOutcomeUnknown]), it may have been applied
// or may still be applied. After any other error, it was not applied and never will be.
//
// Keys are strings and may contain any bytes. Values are byte slices, which the client does not
// retain after a call returns.
package holdfast
