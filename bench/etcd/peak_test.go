package main

import (
	"os"
	"path/filepath"
	"runtime"
	"strconv"
	"syscall"
	"testing"
)

func TestAPeakIsThatOfItsOwnCellEvenIfItIsOver(t *testing.T) {
	if runtime.GOOS != "linux" {
		t.Skip("only Linux records it")
	}
	const burstBytes = 128 << 20
	burst := func() error {
		memory, err := syscall.Mmap(-1, 0, burstBytes, syscall.PROT_READ|syscall.PROT_WRITE,
			syscall.MAP_ANON|syscall.MAP_PRIVATE)
		if err != nil {
			return err
		}
		for at := 0; at < burstBytes; at += os.Getpagesize() {
			memory[at] = 1
		}
		return syscall.Munmap(memory)
	}
	pids := []string{strconv.Itoa(os.Getpid())}
	high, err := peakDuring(pids, t.TempDir(), burst)
	if err != nil || high.resident < burstBytes {
		t.Errorf("during a burst: %v, %v", high, err)
	}
	low, err := peakDuring(pids, t.TempDir(), func() error { return nil })
	if err != nil || low.resident >= burstBytes {
		t.Errorf("after it: %v, %v", low, err)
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
	if got := largestFolder(folder); got != want || got >= diskBytes(folder) {
		t.Errorf("%d bytes, wanted %d", got, want)
	}
}
