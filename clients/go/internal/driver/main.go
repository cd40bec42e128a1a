// Command driver runs operations from JSON lines through the SDK, as clients/DRIVER.md describes.
package main

import (
	"context"
	"encoding/json"
	"io"
	"log"
	"os"
	"sync"
	"time"

	"holdfast.example/holdfast"
)

type driver struct {
	db      *holdfast.Client
	timeout time.Duration
	// handles maps the IDs of requests to their locks, leases and watchers.
	handles sync.Map
	mutex   sync.Mutex
	output  *json.Encoder
}

func main() {
	if len(os.Args) != 4 {
		log.Fatal("usage: driver ENDPOINTS KEYSPACE TIMEOUT_MS")
	}
	timeout, err := time.ParseDuration(os.Args[3] + "ms")
	if err != nil {
		log.Fatal(err)
	}
	db, err := holdfast.Connect(os.Args[1],
		holdfast.WithKeyspace(os.Args[2]), holdfast.WithTimeout(timeout), holdfast.WithEndpointsOnly())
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
		go d.serve(r)
	}
}

func (d *driver) serve(r request) {
	if r.Op == "watch" {
		d.watch(r)
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), d.timeout)
	defer cancel()
	ok, err := d.run(ctx, r)
	d.respond(r, ok, err)
}

func (d *driver) respond(r request, ok object, err error) {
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
