package main

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"sync"
	"time"

	"holdfast/conformance/rig"
)

const (
	// The collections that the cases write to.
	configMaps = "/api/v1/namespaces/default/configmaps"
	secrets    = "/api/v1/namespaces/default/secrets"
	events     = "/api/v1/namespaces/default/events"
	// pageItems is the limit of a page.
	pageItems = 7
)

// metadata is that of an object or of a list. To the tests, a resource version is the revision.
type metadata struct {
	Name               string `json:"name,omitempty"`
	ResourceVersion    int64  `json:"resourceVersion,string,omitempty"`
	Continue           string `json:"continue,omitempty"`
	RemainingItemCount int    `json:"remainingItemCount,omitempty"`
}

// object is a ConfigMap or a Secret. Values are valid Base64, which a Secret requires.
type object struct {
	Metadata metadata          `json:"metadata"`
	Data     map[string]string `json:"data,omitempty"`
}

func (o object) String() string {
	return fmt.Sprintf("%s at %d with %v", o.Metadata.Name, o.Metadata.ResourceVersion, o.Data)
}

func newObject(name string) object {
	return object{metadata{Name: name}, map[string]string{"state": "made"}}
}

// page is a response to a list request.
type page struct {
	Metadata metadata
	Items    []object
}

// must sends a request that must succeed, and returns the object in the response.
func (s *server) must(method, path string, body any) (result object) {
	s.t.Must(method+" "+path, s.call(s.t.Ctx, method, path, body, &result))
	return result
}

// list returns a whole collection. It retries, since a store may just have lost a node.
func (s *server) list(collection string) (all page) {
	s.t.Await("a list of "+collection+" succeeds", func() error {
		return s.call(s.t.Ctx, http.MethodGet, collection, nil, &all)
	})
	return all
}

// page returns the page that a continue token points to, or the first one without a token.
func (s *server) page(collection, token string) (result page, err error) {
	path := fmt.Sprintf("%s?limit=%d&continue=%s", collection, pageItems, url.QueryEscape(token))
	err = s.call(s.t.Ctx, http.MethodGet, path, nil, &result)
	return result, err
}

// startList returns the first page of a collection, and all objects at the version of that page.
func (s *server) startList(collection string) (first, all page) {
	first, err := s.page(collection, "")
	s.t.Must("list the first page of "+collection, err)
	if first.Metadata.Continue == "" {
		s.t.Fatalf("%s has only one page, of %d items", collection, len(first.Items))
	}
	return first, s.list(fmt.Sprintf("%s?resourceVersionMatch=Exact&resourceVersion=%d",
		collection, first.Metadata.ResourceVersion))
}

// finishList reads the other pages, and checks them and their counts against all objects.
func (s *server) finishList(collection string, first, all page) {
	items := slices.Clone(first.Items)
	for current := first; len(items) <= len(all.Items); items = append(items, current.Items...) {
		remaining, reported := len(all.Items)-len(items), current.Metadata.RemainingItemCount
		s.t.Check(reported == remaining, "remainingItemCount is %d, not %d", reported, remaining)
		if current.Metadata.Continue == "" {
			break
		}
		var err error
		current, err = s.page(collection, current.Metadata.Continue)
		s.t.Must("continue the list of "+collection, err)
		s.t.Check(current.Metadata.ResourceVersion == first.Metadata.ResourceVersion,
			"a page has version %d, the first one %d",
			current.Metadata.ResourceVersion, first.Metadata.ResourceVersion)
	}
	s.t.Equal("pages of "+collection, describe("", all.Items), describe("", items))
}

// awaitExpiry waits until the API server's compactor has made a continue token too old.
func (s *server) awaitExpiry(collection, token string) {
	s.t.Await("an old continue token gets status 410", func() error {
		_, err := s.page(collection, token)
		if hasStatus(err, http.StatusGone) {
			return nil
		}
		time.Sleep(retryInterval)
		return fmt.Errorf("the error is: %v", err)
	})
}

func describe(prefix string, objects []object) (lines []string) {
	for _, o := range objects {
		lines = append(lines, prefix+o.String())
	}
	return lines
}

// watch is one watch request. It is never repeated, so any break shows.
type watch struct {
	// mutex guards lines, which the case reads while events arrive.
	mutex sync.Mutex
	lines []string
	ended bool
}

// watch starts to watch a collection after a resource version.
func (s *server) watch(collection string, after int64) *watch {
	body, err := s.open(s.t.Ctx, http.MethodGet,
		fmt.Sprintf("%s?watch=true&resourceVersion=%d", collection, after), nil)
	s.t.Must("watch "+collection, err)
	w := &watch{}
	go func() {
		defer body.Close()
		for decoder, ended := json.NewDecoder(body), false; !ended; {
			var event struct {
				Type   string
				Object struct {
					object
					Code int
				}
			}
			err := decoder.Decode(&event)
			line := event.Type + " " + event.Object.String()
			if err != nil {
				line, ended = "the end of the watch: "+err.Error(), true
			} else if event.Type == "ERROR" {
				line, ended = fmt.Sprint("ERROR ", event.Object.Code), true
			}
			w.mutex.Lock()
			w.lines, w.ended = append(w.lines, line), ended
			w.mutex.Unlock()
		}
	}()
	return w
}

// expect checks that the watch delivers exactly these events.
func (w *watch) expect(t *rig.T, what string, want []string) {
	var got []string
	t.Until(what+" has delivered its events", func() bool {
		w.mutex.Lock()
		defer w.mutex.Unlock()
		got = slices.Clone(w.lines)
		return w.ended || len(got) >= len(want)
	})
	t.Equal(what, want, got)
}

// traffic creates objects in a collection, and watches it.
type traffic struct {
	*rig.Load
	server     *server
	collection string
	after      int64
	watch      *watch
}

func (s *server) startTraffic(collection string) *traffic {
	after := s.list(collection).Metadata.ResourceVersion
	watch := s.watch(collection, after)
	create := func(ctx context.Context, number int64) (string, int64, error) {
		var created object
		name := fmt.Sprint("load-", number)
		err := s.call(ctx, http.MethodPost, collection, newObject(name), &created)
		return name, created.Metadata.ResourceVersion, err
	}
	load := s.t.Load(writers, writesPerSecond, create)
	load.AwaitProgress("at the start")
	return &traffic{load, s, collection, after, watch}
}

// check stops the writers. Every acknowledged object must exist with its resource version, and the
// watch must have delivered every object that exists, once and in order.
func (tr *traffic) check() {
	t, acknowledged := tr.server.t, tr.Stop()
	created := slices.DeleteFunc(tr.server.list(tr.collection).Items, func(o object) bool {
		return o.Metadata.ResourceVersion <= tr.after
	})
	stored := map[string]int64{}
	for _, o := range created {
		stored[o.Metadata.Name] = o.Metadata.ResourceVersion
	}
	t.Kept(acknowledged, stored)
	slices.SortFunc(created, func(a, b object) int {
		return cmp.Compare(a.Metadata.ResourceVersion, b.Metadata.ResourceVersion)
	})
	tr.watch.expect(t, "the watch of "+tr.collection, describe("ADDED ", created))
}
