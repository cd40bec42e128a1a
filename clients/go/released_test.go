package holdfast

import (
	"fmt"
	"go/importer"
	"go/token"
	"go/types"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

// TestReleased checks the compatibility with the released versions of this SDK; see tests/released/README.md.
func TestReleased(t *testing.T) {
	archives := must(filepath.Glob("../../tests/released/sdks-*.tar.gz"))
	equal(t, len(archives) > 0, true)
	for _, archive := range archives {
		t.Run(filepath.Base(archive), func(t *testing.T) { checkRelease(t, archive) })
	}
	// A program panics if it links two copies of one file. With 0.2.0, it could generate auth.proto itself.
	t.Run("a program can have its own stubs of the Auth service", func(t *testing.T) {
		linked := runIn(t, ".", "go", "list", "-deps", "-f={{.GoFiles}}", ".", "./holdfasttest")
		equal(t, strings.Contains(linked, "kv.pb.go"), true)
		equal(t, strings.Contains(linked, "auth.pb.go"), false)
	})
}

func checkRelease(t *testing.T, archive string) {
	directory := t.TempDir()
	runIn(t, ".", "tar", "-xzf", archive, "-C", directory)
	released := filepath.Join(directory, "clients", "go")

	t.Run("its interface is there", func(t *testing.T) {
		before, now := surface(t, released), surface(t, ".")
		equal(t, before["Entry.Key string"], true)
		for item := range before {
			if !now[item] {
				t.Errorf("removed or changed: %s", item)
			}
		}
	})
	t.Run("its examples run with the current SDK", func(t *testing.T) {
		runExamples(t, startCluster(t), filepath.Join(released, "README.md"))
	})
	t.Run("it works with the current server", func(t *testing.T) {
		if os.Getenv("HOLDFAST_BINARY") == "" {
			t.Skip("HOLDFAST_BINARY is not set")
		}
		t.Setenv("HOLDFAST_BINARY", must(filepath.Abs(os.Getenv("HOLDFAST_BINARY"))))
		// The last of these expects that a lease refuses keys of other ranges, which it no longer does.
		const skip = "-skip=/(README|faults|large)|/across_ranges/a_live_lease_asks_for_a_tag"
		output := runIn(t, released, "go", "test", "-count=1", "-v", "-run=^TestCluster$", skip)
		equal(t, strings.Contains(output, "PASS: TestCluster/locks"), true)
	})
}

func runIn(t *testing.T, directory, program string, arguments ...string) string {
	t.Helper()
	var stderr strings.Builder
	command := exec.Command(program, arguments...)
	command.Dir, command.Stderr = directory, &stderr
	output, err := command.Output()
	if err != nil {
		t.Fatalf("%s %v: %v\n%s%s", program, arguments, err, output, &stderr)
	}
	return strings.TrimSpace(string(output))
}

// surface returns the exported declarations, methods and fields of a package, with their types.
func surface(t *testing.T, directory string) map[string]bool {
	open := func(path string) (io.ReadCloser, error) {
		return os.Open(runIn(t, directory, "go", "list", "-export", "-f={{.Export}}", path))
	}
	scope := must(importer.ForCompiler(token.NewFileSet(), "gc", open).Import("holdfast.example/holdfast")).Scope()
	items := map[string]bool{}
	add := func(prefix string, object types.Object) {
		if object.Exported() {
			items[prefix+object.Name()+" "+withoutNames(object.Type())] = true
		}
	}
	for _, name := range scope.Names() {
		object := scope.Lookup(name)
		add("", object)
		if _, isType := object.(*types.TypeName); !isType || !object.Exported() {
			continue
		}
		for prefix, receiver := range map[string]types.Type{"": object.Type(), "*": types.NewPointer(object.Type())} {
			for method := range types.NewMethodSet(receiver).Methods() {
				add(prefix+name+".", method.Obj())
			}
		}
		if structure, ok := object.Type().Underlying().(*types.Struct); ok {
			for field := range structure.Fields() {
				add(name+".", field)
			}
		}
	}
	return items
}

// withoutNames describes a type without the names of its parameters, which callers do not depend on.
func withoutNames(kind types.Type) string {
	signature, ok := kind.(*types.Signature)
	if !ok {
		return kind.String()
	}
	list := func(tuple *types.Tuple) (kinds []string) {
		for variable := range tuple.Variables() {
			kinds = append(kinds, withoutNames(variable.Type()))
		}
		return kinds
	}
	return fmt.Sprint("func", list(signature.Params()), list(signature.Results()), " variadic=", signature.Variadic())
}
