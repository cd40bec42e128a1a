package holdfastpb

import (
	"bytes"
	"io/fs"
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
	files, _ := fs.Glob(os.DirFS(directory), "*.go")
	nested, _ := fs.Glob(os.DirFS(directory), "*/*.go")
	if len(files) == 0 || len(nested) == 0 {
		t.Fatalf("too little was generated: %v, %v", files, nested)
	}
	for _, file := range append(files, nested...) {
		fresh, _ := os.ReadFile(filepath.Join(directory, file))
		if committed, err := os.ReadFile(file); err != nil || !bytes.Equal(committed, fresh) {
			t.Errorf("%s is out of date; run clients/go/generate", file)
		}
	}
}
