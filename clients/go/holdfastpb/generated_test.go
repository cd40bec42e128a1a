package holdfastpb

import (
	"bytes"
	"os"
	"os/exec"
	"path/filepath"
	"testing"
)

func TestGeneratedCodeMatchesProto(t *testing.T) {
	if _, err := os.Stat("../../../proto"); err != nil {
		t.Skip("the module is not in a checkout of Holdfast")
	}
	directory := t.TempDir()
	if output, err := exec.Command("../generate", directory).CombinedOutput(); err != nil {
		t.Fatalf("generate: %v\n%s", err, output)
	}
	files, err := os.ReadDir(directory)
	if err != nil || len(files) == 0 {
		t.Fatalf("nothing was generated: %v", err)
	}
	for _, file := range files {
		fresh, _ := os.ReadFile(filepath.Join(directory, file.Name()))
		if committed, err := os.ReadFile(file.Name()); err != nil || !bytes.Equal(committed, fresh) {
			t.Errorf("%s is out of date; run clients/go/generate", file.Name())
		}
	}
}
