package main

import (
	"bytes"
	"context"
	"os"
	"path/filepath"
	"runtime"
	"syscall"
	"testing"
)

func TestAPeakIsThatOfItsOwnCellEvenIfItIsOver(t *testing.T) {
	if runtime.GOOS != "linux" {
		t.Skip("only Linux records it")
	}
	const burstBytes = 128 << 20
	s := &session{options: options{directory: t.TempDir()}}
	err := s.run(context.Background(), func(s *session) {
		c := &cluster{session: s, pids: []int{os.Getpid()}}
		high, _ := c.peakDuring(func() {
			memory, err := syscall.Mmap(-1, 0, burstBytes, syscall.PROT_READ|syscall.PROT_WRITE,
				syscall.MAP_ANON|syscall.MAP_PRIVATE)
			s.check(err)
			for at := 0; at < burstBytes; at += os.Getpagesize() {
				memory[at] = 1
			}
			s.check(syscall.Munmap(memory))
		})
		low, _ := c.peakDuring(func() {})
		s.require(high >= burstBytes && low < burstBytes, "%v during a burst, %v after it", high, low)
	})
	if err != nil {
		t.Error(err)
	}
}

func TestTheSpaceOfServersIsNotAddedUp(t *testing.T) {
	folder := t.TempDir()
	for name, size := range map[string]int{"n1": 1 << 20, "n2": 2 << 20} {
		if err := os.Mkdir(filepath.Join(folder, name), 0o755); err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(filepath.Join(folder, name, "data"), make([]byte, size), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	want := diskBytes(filepath.Join(folder, "n2"))
	if got := largestDirectory(folder); got != want || got >= diskBytes(folder) {
		t.Errorf("%v bytes, wanted %v", got, want)
	}
}

func TestSpaceIsThatOfAllFilesAndNotWhatTheyReserve(t *testing.T) {
	folder := t.TempDir()
	if err := os.MkdirAll(filepath.Join(folder, "inner"), 0o755); err != nil {
		t.Fatal(err)
	}
	for _, name := range []string{"one", "inner/two"} {
		data := bytes.Repeat([]byte("x"), 100_000)
		if err := os.WriteFile(filepath.Join(folder, name), data, 0o644); err != nil {
			t.Fatal(err)
		}
	}
	if err := os.WriteFile(filepath.Join(folder, "sparse"), nil, 0o644); err != nil {
		t.Fatal(err)
	}
	if err := os.Truncate(filepath.Join(folder, "sparse"), 1<<30); err != nil {
		t.Fatal(err)
	}
	if got := diskBytes(folder); got < 200_000 || got > 1_000_000 {
		t.Error(got)
	}
}
