package main

import (
	"context"
	"errors"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	// startTime lets new nodes finish preparing their files.
	startTime = 3 * time.Second
	// eventSeconds is the time to live of an event.
	eventSeconds = 3_600
	// eventsPerLease is the number of events after which the API server asks for another lease.
	eventsPerLease = 1_000
	// leaseWrites is the number of times that the Lease of each Kubernetes node is written.
	leaseWrites = 11
)

// phases are run in this order. History is kept until the last one.
var phases = []struct {
	name string
	run  func(*apiServer, context.Context) error
}{
	{"empty", func(_ *apiServer, ctx context.Context) error { return pause(ctx, startTime) }},
	{"create ConfigMaps", func(a *apiServer, ctx context.Context) error {
		return a.writeAll(ctx, a.configMaps, 1, nil)
	}},
	{"create Pods", func(a *apiServer, ctx context.Context) error {
		return a.writeAll(ctx, a.pods, 1, nil)
	}},
	{"write events and Leases", (*apiServer).writeEventsAndLeases},
	{"update each ConfigMap three times", func(a *apiServer, ctx context.Context) error {
		return a.writeAll(ctx, a.configMaps, 3, nil)
	}},
	{"update each Pod twice", func(a *apiServer, ctx context.Context) error {
		return a.writeAll(ctx, a.pods, 2, nil)
	}},
	{"list ConfigMaps five times", func(a *apiServer, ctx context.Context) error {
		return repeat(5, func() error { return a.list(ctx, a.configMaps) })
	}},
	{"list Pods three times", func(a *apiServer, ctx context.Context) error {
		return repeat(3, func() error { return a.list(ctx, a.pods) })
	}},
	{"100 lists with limit 1", func(a *apiServer, ctx context.Context) error {
		return repeat(100, func() error {
			_, err := a.client.Get(ctx, a.configMaps.prefix, clientv3.WithPrefix(), clientv3.WithLimit(1))
			return err
		})
	}},
	{"compact and rest", (*apiServer).compactAndRest},
}

func (a *apiServer) writeEventsAndLeases(ctx context.Context) error {
	var leases []clientv3.LeaseID
	for len(leases)*eventsPerLease < len(a.events.revisions) {
		granted, err := a.client.Grant(ctx, eventSeconds)
		if err != nil {
			return err
		}
		leases = append(leases, granted.ID)
	}
	return errors.Join(a.writeAll(ctx, a.events, 1, leases), a.writeAll(ctx, a.leases, leaseWrites, nil))
}

func (a *apiServer) compactAndRest(ctx context.Context) error {
	newest, err := a.client.Get(ctx, "compact_rev_key")
	if err != nil {
		return err
	}
	if _, err := a.client.Compact(ctx, newest.Header.Revision); err != nil {
		return err
	}
	return pause(ctx, a.rest)
}

func repeat(times int, step func() error) error {
	for range times {
		if err := step(); err != nil {
			return err
		}
	}
	return nil
}

func pause(ctx context.Context, length time.Duration) error {
	select {
	case <-ctx.Done():
		return context.Cause(ctx)
	case <-time.After(length):
		return nil
	}
}
