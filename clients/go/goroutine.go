package holdfast

import (
	"bytes"
	"runtime"
	"strconv"
)

// goroutineID returns the number of the calling goroutine, or 0 if the stack trace has an unknown format.
//
// The functions of Update and Transact get no context, so nothing else shows that a call is nested in one.
// Only contended calls pay for the trace, and only their waiting time depends on the result.
func goroutineID() uint64 {
	var buffer [32]byte
	trace := buffer[:runtime.Stack(buffer[:], false)]
	number, _, _ := bytes.Cut(bytes.TrimPrefix(trace, []byte("goroutine ")), []byte(" "))
	id, _ := strconv.ParseUint(string(number), 10, 64)
	return id
}
