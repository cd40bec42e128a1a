// Command driver runs operations from JSON lines through the SDK, as clients/DRIVER.md describes.
package main

import (
	"cmp"
	"context"
	"encoding/json"
	"io"
	"log"
	"log/slog"
	"os"
	"strings"
	"sync"
	"time"

	"holdfast.example/holdfast"
)

type driver struct {
	db      *holdfast.Client
	timeout time.Duration
	// handles maps the IDs of requests to their grants and leases, or to the function that cancels a stream.
	handles sync.Map
	// requests maps the IDs of the requests in flight to the functions that cancel them.
	requests sync.Map
	mutex    sync.Mutex
	output   *json.Encoder
}

type settings struct {
	CA, Cert, Key string
	TokenFile     string `json:"token_file"`
	Discover      bool
}

func (s settings) options() (options []holdfast.Option) {
	if !s.Discover {
		options = append(options, holdfast.WithEndpointsOnly())
	}
	if s.CA != "" {
		options = append(options, holdfast.WithCA(s.CA))
	}
	if s.Cert != "" {
		options = append(options, holdfast.WithCertificate(s.Cert, s.Key))
	}
	if s.TokenFile != "" {
		options = append(options, holdfast.AllowTokenWithoutTLS(), holdfast.WithTokenFunc(func(context.Context) (string, error) {
			token, err := os.ReadFile(s.TokenFile)
			return strings.TrimSpace(string(token)), err
		}))
	}
	return options
}

func main() {
	if len(os.Args) != 4 && len(os.Args) != 5 {
		log.Fatal("usage: driver ENDPOINTS KEYSPACE TIMEOUT_MS [SETTINGS]")
	}
	timeout, err := time.ParseDuration(os.Args[3] + "ms")
	if err != nil {
		log.Fatal(err)
	}
	var s settings
	if len(os.Args) == 5 {
		if err := json.Unmarshal([]byte(os.Args[4]), &s); err != nil {
			log.Fatal(err)
		}
	}
	db, err := holdfast.Connect(os.Args[1], append(s.options(),
		holdfast.WithKeyspace(os.Args[2]), holdfast.WithTimeout(timeout), holdfast.WithLogger(slog.Default()))...)
	if err != nil {
		log.Fatal(err)
	}
	defer db.Close()
	d := &driver{db: db, timeout: timeout, output: json.NewEncoder(os.Stdout)}
	for input := json.NewDecoder(os.Stdin); ; {
		var r request
		if err := input.Decode(&r); err == io.EOF {
			return
		} else if err != nil {
			log.Fatal(err)
		}
		// The next line may abort this request.
		ctx, cancel := context.WithCancel(context.Background())
		d.requests.Store(r.ID, cancel)
		go func() {
			defer cancel()
			d.serve(ctx, cancel, r)
		}()
	}
}

func (d *driver) serve(ctx context.Context, cancel context.CancelFunc, r request) {
	var err error
	if r.Guard != "" {
		r.guard, err = holdfast.ParseGuard(r.Guard)
	}
	switch {
	case err != nil:
		d.respond(r, nil, err)
	case r.Op == "watch":
		d.stream(r, cancel, d.watch(ctx, r))
	case r.Op == "observe":
		d.stream(r, cancel, d.observe(ctx, r))
	case r.Op == "follow":
		d.stream(r, cancel, d.follow(ctx, r))
	default:
		ctx, stop := context.WithTimeout(ctx, cmp.Or(time.Duration(r.TimeoutMs)*time.Millisecond, d.timeout))
		defer stop()
		ok, err := d.run(ctx, r)
		d.respond(r, ok, err)
	}
}

func (d *driver) respond(r request, ok object, err error) {
	d.requests.Delete(r.ID)
	response := outcome(ok, err)
	response["id"] = r.ID
	d.write(response)
}

func (d *driver) write(line object) {
	d.mutex.Lock()
	defer d.mutex.Unlock()
	if err := d.output.Encode(line); err != nil {
		log.Fatal(err)
	}
}
