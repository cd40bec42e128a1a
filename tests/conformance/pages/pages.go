// Package pages compares what two servers answer to those who look after them: load balancers,
// Kubernetes and Prometheus, which ask for pages over HTTP.
//
// What stands on a page is compared after the masks beside the requests below. What differs on
// purpose is listed in docs/reference/etcd.md.
package pages

import (
	"encoding/json"
	"fmt"
	"io"
	"mime"
	"net/http"
	"strings"
	"time"

	"holdfast/conformance/access"
)

const (
	// pageTime is how long one answer may take.
	pageTime = 15 * time.Second
	// settledWithin is how long two servers may differ that are busy with what was asked before.
	settledWithin = 10 * time.Second
)

// Server is one side: a port that clients use, and the one that serves metrics.
type Server struct {
	Client, Pages string
}

// request for a page, and what counts of the answer beside its status.
type request struct {
	method, path, accept string
	// isOperators selects the HTTP port of Holdfast instead of its client port.
	isOperators bool
	read        func(kind, text string) (string, error)
}

var requests = []request{
	{path: "/health", read: fields},
	{path: "/health?serializable=true", read: fields},
	{path: "/health?exclude=NOSPACE&exclude=CORRUPT", read: fields},
	{path: "/health", method: http.MethodPost, read: nothing},
	{path: "/version", read: names},
	{path: "/livez?verbose", read: whole},
	{path: "/livez/serializable_read", read: whole},
	{path: "/livez/linearizable_read", read: nothing},
	{path: "/readyz", read: whole},
	{path: "/readyz?verbose", read: checks},
	{path: "/readyz?verbose&exclude=data_corruption&exclude=non_learner&exclude=serializable_read",
		read: whole},
	{path: "/readyz/data_corruption?verbose", read: whole},
	{path: "/readyz/non_learner?verbose", read: whole},
	{path: "/readyz/linearizable_read?verbose", isOperators: true, read: whole},
	{path: "/metrics", read: metrics},
	{path: "/livez", isOperators: true, read: whole},
	{path: "/readyz", isOperators: true, read: whole},
	{path: "/livez?verbose", isOperators: true, read: checks},
	{path: "/readyz?verbose", isOperators: true, read: checks},
	{path: "/metrics", isOperators: true, read: metrics},
	{path: "/metrics", accept: "*/*", isOperators: true, read: metrics},
	{path: "/metrics", accept: "text/plain", isOperators: true, read: metrics},
	{path: "/metrics", accept: "text/plain;version=0.0.4;q=0.5,*/*;q=0.1", isOperators: true,
		read: metrics},
	{path: "/metrics", accept: "text/html,application/xml;q=0.9,*/*;q=0.8", isOperators: true,
		read: metrics},
}

// Compare asks both for every page. It returns how many were compared and what differed.
func Compare(left, right Server) (int, []string) {
	var differences []string
	for _, r := range requests {
		var said [2]string
		for begun := time.Now(); time.Since(begun) < settledWithin; time.Sleep(time.Second) {
			if said = [2]string{r.ask(left), r.ask(right)}; said[0] == said[1] {
				break
			}
		}
		if said[0] != said[1] {
			differences = append(differences,
				fmt.Sprintf("%s %s (%s): %s | %s", r.method, r.path, r.accept, said[0], said[1]))
		}
	}
	return len(requests), differences
}

func (r request) ask(server Server) string {
	address := server.Client
	if r.isOperators {
		address = server.Pages
	}
	asked, err := http.NewRequest(r.method, access.URL(address)+r.path, nil)
	if err != nil {
		return err.Error()
	}
	if r.accept != "" {
		asked.Header.Set("Accept", r.accept)
	}
	client := http.Client{Timeout: pageTime}
	answer, err := client.Do(asked)
	if err != nil {
		return err.Error()
	}
	defer answer.Body.Close()
	text, err := io.ReadAll(answer.Body)
	if err != nil {
		return err.Error()
	}
	told, err := r.read(answer.Header.Get("Content-Type"), string(text))
	if err != nil {
		return fmt.Sprintf("%d, %v", answer.StatusCode, err)
	}
	return fmt.Sprintf("%d %s", answer.StatusCode, told)
}

func nothing(string, string) (string, error) { return "", nil }

func whole(_, text string) (string, error) { return text, nil }

// fields are those of an object, with their values.
func fields(_, text string) (string, error) {
	var told map[string]string
	err := json.Unmarshal([]byte(text), &told)
	return fmt.Sprint(told), err
}

// names are those of the fields of an object: versions may differ.
func names(_, text string) (string, error) {
	var told map[string]string
	err := json.Unmarshal([]byte(text), &told)
	for name := range told {
		told[name] = "…"
	}
	return fmt.Sprint(told), err
}

// checks says whether there are any, and which of them failed. Each server has its own, and another
// last line.
func checks(_, text string) (string, error) {
	lines := strings.Split(strings.TrimSpace(text), "\n")
	var failed []string
	for _, line := range lines[:len(lines)-1] {
		if !strings.HasPrefix(line, "[+]") || !strings.HasSuffix(line, " ok") {
			failed = append(failed, line)
		}
	}
	return fmt.Sprintf("has checks: %t, failed: %q", len(lines) > 1, failed), nil
}

// metrics says in which format they are. etcd adds to the type how names are escaped.
func metrics(kind, text string) (string, error) {
	kind, parameters, err := mime.ParseMediaType(kind)
	isOpen := strings.HasSuffix(text, "# EOF\n")
	return fmt.Sprintf("%s, version %s, begins with %.7q, is OpenMetrics: %t",
		kind, parameters["version"], text, isOpen), err
}
