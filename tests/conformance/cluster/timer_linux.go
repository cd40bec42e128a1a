package cluster

import (
	"os"
	"time"

	"golang.org/x/sys/unix"
)

// A Timer lets one goroutine sleep precisely. time.Sleep can be late by a millisecond, which would
// count as latency of the servers.
type Timer struct {
	descriptor int
	file       *os.File
}

// NewTimer returns a timer that must be closed.
func NewTimer() (*Timer, error) {
	descriptor, err := unix.TimerfdCreate(unix.CLOCK_MONOTONIC, unix.TFD_NONBLOCK|unix.TFD_CLOEXEC)
	if err != nil {
		return nil, os.NewSyscallError("timerfd_create", err)
	}
	return &Timer{descriptor, os.NewFile(uintptr(descriptor), "timer")}, nil
}

// SleepUntil returns at the time due, or at once if that has passed.
func (t *Timer) SleepUntil(due time.Time) error {
	left := time.Until(due)
	if left <= 0 {
		return nil
	}
	setting := unix.ItimerSpec{Value: unix.NsecToTimespec(left.Nanoseconds())}
	if err := unix.TimerfdSettime(t.descriptor, 0, &setting, nil); err != nil {
		return os.NewSyscallError("timerfd_settime", err)
	}
	var expirations [8]byte
	_, err := t.file.Read(expirations[:])
	return err
}

// Close frees the timer.
func (t *Timer) Close() { _ = t.file.Close() }
