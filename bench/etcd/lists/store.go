package main

import (
	"context"
	"errors"
	"fmt"
	"math"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"syscall"
	"time"
	"unsafe"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
)

const (
	// readyWithin, stopWithin and idleWithin are the times that a server has to answer after its
	// start, to exit, and to finish its compactions.
	readyWithin, stopWithin, idleWithin = time.Minute, 30 * time.Second, 10 * time.Minute
	// retryPause is the time between two requests to a server that is starting.
	retryPause = 50 * time.Millisecond
	// A server is idle once it has used less than idleCPUMax during idleWindow.
	idleWindow, idleCPUMax = time.Second, 50 * time.Millisecond
)

// store is one server with a connection to it.
type store struct {
	name, directory, endpoint string
	command                   []string
	process                   *exec.Cmd
	connection                *grpc.ClientConn
	kv                        pb.KVClient
}

func address(port int) string { return fmt.Sprintf("127.0.0.1:%d", port) }

func startEtcd(ctx context.Context, o options) (*store, error) {
	s := &store{name: "etcd", directory: filepath.Join(o.directory, "etcd")}
	s.endpoint = address(o.port + 1)
	client, peer := "http://"+s.endpoint, "http://"+address(o.port+11)
	// Without syncs it loads faster, and reads cost the same.
	s.command = []string{o.etcd, "--data-dir", filepath.Join(s.directory, "data"),
		"--log-level", "error", "--unsafe-no-fsync", "--quota-backend-bytes", fmt.Sprint(8 << 30),
		"--listen-client-urls", client, "--advertise-client-urls", client,
		"--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer,
		"--initial-cluster", "default=" + peer}
	return s, s.create(ctx)
}

func startHoldfast(ctx context.Context, o options) (*store, error) {
	s := &store{name: "Holdfast", directory: filepath.Join(o.directory, "holdfast")}
	s.endpoint = address(o.port + 2)
	s.command = []string{o.holdfastd, "--single", "--data-dir", filepath.Join(s.directory, "data"),
		"--set", "listen.client=" + s.endpoint, "--set", "listen.peer=" + address(o.port+12),
		"--set", "listen.http=" + address(o.port+22)}
	return s, s.create(ctx)
}

// create starts the server in an empty directory.
func (s *store) create(ctx context.Context) error {
	if err := errors.Join(os.RemoveAll(s.directory), os.MkdirAll(s.directory, 0o755)); err != nil {
		return err
	}
	return s.restart(ctx)
}

// restart stops the server if it runs, starts it with more arguments, and waits until it answers.
func (s *store) restart(ctx context.Context, more ...string) error {
	s.stop()
	log, err := os.Create(filepath.Join(s.directory, "log"))
	if err != nil {
		return err
	}
	defer log.Close()
	process := exec.Command(s.command[0], slices.Concat(s.command[1:], more)...)
	process.Stdout, process.Stderr = log, log
	if err := process.Start(); err != nil {
		return err
	}
	s.process = process
	for begun := time.Now(); time.Since(begun) < readyWithin && ctx.Err() == nil; {
		if err = s.connect(ctx); err == nil {
			return nil
		}
		time.Sleep(retryPause)
	}
	s.stop()
	return fmt.Errorf("%s does not answer; see %s: %w", s.name, log.Name(), errors.Join(err, ctx.Err()))
}

func (s *store) connect(ctx context.Context) error {
	connection, err := grpc.NewClient(s.endpoint,
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(math.MaxInt32)))
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, readyWithin)
	defer cancel()
	kv := pb.NewKVClient(connection)
	if _, err := kv.Range(ctx, &pb.RangeRequest{Key: []byte(prefix)}); err != nil {
		return errors.Join(err, connection.Close())
	}
	s.connection, s.kv = connection, kv
	return nil
}

func (s *store) stop() {
	if s.connection != nil {
		_ = s.connection.Close()
	}
	if process := s.process; process != nil {
		_ = process.Process.Signal(syscall.SIGTERM)
		kill := time.AfterFunc(stopWithin, func() { _ = process.Process.Kill() })
		_ = process.Wait()
		kill.Stop()
	}
	s.connection, s.process = nil, nil
}

// remove stops the server and deletes its data.
func (s *store) remove() error {
	s.stop()
	return os.RemoveAll(s.directory)
}

// cpuTime returns the CPU time of all threads of the server. It reads the clock that
// clock_getcpuclockid(3) names, because /proc counts only hundredths of a second.
func (s *store) cpuTime() (time.Duration, error) {
	const schedulerClock = 2
	clock := ^s.process.Process.Pid<<3 | schedulerClock
	var used syscall.Timespec
	_, _, errno := syscall.Syscall(syscall.SYS_CLOCK_GETTIME, uintptr(clock),
		uintptr(unsafe.Pointer(&used)), 0)
	if errno != 0 {
		return 0, fmt.Errorf("cannot read the CPU time of %s: %w", s.name, errno)
	}
	return time.Duration(used.Nano()), nil
}

// awaitIdle waits until the server has finished the work that writes or a restart have left.
func (s *store) awaitIdle(ctx context.Context) error {
	for begun := time.Now(); time.Since(begun) < idleWithin; {
		before, early := s.cpuTime()
		time.Sleep(idleWindow)
		after, late := s.cpuTime()
		if err := errors.Join(early, late, ctx.Err()); err != nil || after-before < idleCPUMax {
			return err
		}
	}
	return fmt.Errorf("%s is still busy after %v", s.name, idleWithin)
}
