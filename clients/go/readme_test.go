package holdfast

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

func testReadme(t *testing.T, nodes *cluster, _ *Client) { runExamples(t, nodes, "README.md") }

// runExamples joins a README's examples into one program, in a new project that requires this module
// in the way that the README describes, and compares its output with their comments.
func runExamples(t *testing.T, nodes *cluster, path string) {
	var blocks []string
	readme := string(must(os.ReadFile(path)))
	for _, match := range regexp.MustCompile("(?s)```go\n(.*?)```").FindAllStringSubmatch(readme, -1) {
		blocks = append(blocks, match[1])
	}
	// The first example is a program, and the others continue its main function.
	program := strings.TrimSuffix(blocks[0], "}\n") + "{\n" + strings.Join(blocks[1:], "}\n{\n") + "}\n}\n"
	program = strings.Replace(program, "import (", "import (\n\"errors\"\n\"time\"", 1)
	if strings.Contains(program, "holdfastpb.") {
		program = strings.Replace(program, "import (", "import (\n\"holdfast.example/holdfast/holdfastpb\"", 1)
	}
	program = strings.Replace(program, "127.0.0.1:7401,127.0.0.1:7402,127.0.0.1:7403", nodes.endpoints, 1)
	equal(t, strings.Contains(program, nodes.endpoints), true)
	var want strings.Builder
	for _, match := range regexp.MustCompile("// prints: (.*\n)").FindAllStringSubmatch(program, -1) {
		want.WriteString(match[1])
	}

	project := t.TempDir()
	equal(t, os.WriteFile(filepath.Join(project, "main.go"), []byte(program), 0o644), nil)
	// With the checksums at hand, the test needs no checksum database.
	equal(t, os.WriteFile(filepath.Join(project, "go.sum"), must(os.ReadFile("go.sum")), 0o644), nil)
	run := func(arguments ...string) string {
		var stderr strings.Builder
		command := exec.Command("go", arguments...)
		command.Dir, command.Stderr = project, &stderr
		output, err := command.Output()
		if err != nil {
			t.Fatalf("go %v: %v\n%s", arguments, err, &stderr)
		}
		return string(output)
	}
	run("mod", "init", "example")
	run("mod", "edit", "-replace", "holdfast.example/holdfast="+must(os.Getwd()))
	run("mod", "tidy")
	equal(t, run("run", "."), want.String())
}
