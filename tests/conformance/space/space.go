// Package space fills a store until its quota is used up, and makes room again as etcd's
// documentation says: delete, compact, defragment, disarm.
//
// What the store says to that is told line by line, so that two of them can be compared. How much
// they take beforehand is not: each counts its space in its own way.
package space

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"holdfast/conformance/access"
)

const (
	// QuotaBytes is the quota of the stores.
	QuotaBytes = 8 << 20
	// valueBytes is the size of the values that fill them.
	valueBytes = 256 << 10
	// putsMost is how many of these are tried: many times the quota.
	putsMost = 1_000
	// refusalsInARow show that the quota is used up.
	refusalsInARow = 50
	// allTime is how long everything may take.
	allTime = 2 * time.Minute
	// changeWithin is how long the state of a store may take to follow what was done.
	changeWithin = 45 * time.Second
	// pause between two questions for that state.
	pause = 100 * time.Millisecond
)

// Store is one side.
type Store struct {
	// Endpoint is a client port, which serves the health page too.
	Endpoint string
	// Limit sets the quota.
	Limit func() error
}

// telling is a store that is asked, and what it has said.
type telling struct {
	Store
	ctx    context.Context
	client *clientv3.Client
	lines  []string
	// late is what has not come true in time. That two stores are late does not make them equal.
	late []error
}

// Tell fills a store and empties it again.
func Tell(store Store) ([]string, error) {
	client, err := clientv3.New(clientv3.Config{
		Endpoints: []string{store.Endpoint}, DialTimeout: 10 * time.Second, Logger: zap.NewNop(),
		TLS: access.Config()})
	if err != nil {
		return nil, err
	}
	defer client.Close()
	ctx, cancel := context.WithTimeout(context.Background(), allTime)
	defer cancel()
	t := &telling{Store: store, ctx: ctx, client: client}
	if _, err := client.Put(ctx, "space/kept", "x"); err != nil {
		return nil, err
	}
	if err := store.Limit(); err != nil {
		return nil, err
	}
	if err := t.fill(); err != nil {
		return t.lines, err
	}
	t.whileFull()
	t.makeRoom()
	return t.lines, errors.Join(t.late...)
}

// fill puts values until they stay refused. The first refusal may come from where etcd applies the
// put, which raises no alarm. Holdfast applies a new quota to its files until it has counted.
func (t *telling) fill() error {
	value := make([]byte, valueBytes)
	refused := 0
	for i := range putsMost {
		// Noise, since a store may compress what it holds.
		if _, err := rand.Read(value); err != nil {
			return err
		}
		_, err := t.client.Put(t.ctx, fmt.Sprintf("space/%d", i), string(value))
		if err == nil {
			refused = 0
			continue
		}
		if refused++; refused == refusalsInARow {
			t.say("a large put", err)
			return nil
		}
		time.Sleep(pause)
	}
	return errors.New("the quota is never used up")
}

// whileFull asks for what grows and for what does not.
func (t *telling) whileFull() {
	put := clientv3.OpPut("space/small", "x")
	t.until("a small put", false, func() error {
		_, err := t.client.Do(t.ctx, put)
		return err
	})
	t.until("a put in a transaction", false, func() error {
		_, err := t.client.Txn(t.ctx).Then(put).Commit()
		return err
	})
	t.until("a lease", false, func() error {
		_, err := t.client.Grant(t.ctx, 60)
		return err
	})
	t.state(false)
	_, err := t.client.Get(t.ctx, "space/kept")
	t.say("a read", err)
	_, err = t.client.Txn(t.ctx).Then(clientv3.OpDelete("space/kept")).Commit()
	t.say("a deletion in a transaction", err)
}

func (t *telling) makeRoom() {
	gone, err := t.client.Delete(t.ctx, "\x00", clientv3.WithFromKey())
	t.say("the deletion of everything", err)
	if err != nil {
		return
	}
	_, err = t.client.Compact(t.ctx, gone.Header.Revision, clientv3.WithCompactPhysical())
	t.say("the compaction", err)
	_, err = t.client.Defragment(t.ctx, t.Endpoint)
	t.say("the defragmentation", err)
	_, err = t.client.AlarmDisarm(t.ctx, &clientv3.AlarmMember{})
	t.say("the end of the alarm", err)
	t.until("a put after that", true, func() error {
		_, err := t.client.Put(t.ctx, "space/again", "x")
		return err
	})
	t.state(true)
}

func (t *telling) say(what string, err error) {
	word := "done"
	if err != nil {
		word = err.Error()
	}
	t.lines = append(t.lines, what+": "+word)
}

// until asks until that is accepted, or until it is refused, and tells the last answer. Space is
// measured from time to time.
func (t *telling) until(what string, isAccepted bool, ask func() error) {
	err := ask()
	for begun := time.Now(); (err == nil) != isAccepted && time.Since(begun) < changeWithin; {
		time.Sleep(pause)
		err = ask()
	}
	t.say(what, err)
	t.expect((err == nil) == isAccepted)
}

// state tells the alarms, what the status says of them, and the health page.
func (t *telling) state(isWell bool) {
	told, err := t.look()
	for begun := time.Now(); !told.agrees(isWell) && time.Since(begun) < changeWithin; {
		time.Sleep(pause)
		told, err = t.look()
	}
	t.say(fmt.Sprintf("%+v", told), err)
	t.expect(told.agrees(isWell))
}

// expect notes that the last line is not what it should have become.
func (t *telling) expect(isTrue bool) {
	if !isTrue {
		last := t.lines[len(t.lines)-1]
		t.late = append(t.late, fmt.Errorf("%s: still so after %v", last, changeWithin))
	}
}

type state struct {
	Alarms []string
	Errors int
	Status int
	Health map[string]string
}

// agrees tells whether all that a store says of itself is good, or all is bad.
func (s state) agrees(isWell bool) bool {
	return (len(s.Alarms) == 0) == isWell && (s.Errors == 0) == isWell &&
		(s.Status == http.StatusOK) == isWell
}

func (t *telling) look() (state, error) {
	var told state
	alarms, err := t.client.AlarmList(t.ctx)
	if err != nil {
		return told, err
	}
	for _, alarm := range alarms.Alarms {
		told.Alarms = append(told.Alarms, alarm.Alarm.String())
	}
	status, err := t.client.Status(t.ctx, t.Endpoint)
	if err != nil {
		return told, err
	}
	told.Errors = len(status.Errors)
	request, err := http.NewRequestWithContext(
		t.ctx, http.MethodGet, access.URL(t.Endpoint)+"/health", nil)
	if err != nil {
		return told, err
	}
	page, err := http.DefaultClient.Do(request)
	if err != nil {
		return told, err
	}
	defer page.Body.Close()
	told.Status = page.StatusCode
	return told, json.NewDecoder(page.Body).Decode(&told.Health)
}
