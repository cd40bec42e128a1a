package main

import (
	"fmt"
	"slices"

	"holdfast/conformance/cluster"
)

// places are the cells of the table. A single client asks the leader, because whether another
// server leads would be chance, and decides over one more hop.
func places(o *options) []place {
	var all []place
	for _, workload := range workloads {
		for _, clients := range o.clients {
			if clients > 1 {
				all = append(all, place{workload: workload, clients: clients})
			}
			if clients == 1 || clients == judgedAt {
				all = append(all, place{workload: workload, clients: clients, atLeader: true})
			}
		}
	}
	return slices.DeleteFunc(all, func(at place) bool { return !o.wants(at.workload) })
}

// measureCells goes through all cells as often as there are rounds, then through those at a fixed
// rate.
func measureCells(o *options, r *result) error {
	all := places(o)
	if len(all) == 0 && !o.wants(nativePut) && !o.wants(atRate) {
		return nil
	}
	return withClusters(o, true, func(clusters []*cluster.Cluster) error {
		r.rounds(o, clusters, all)
		r.natives(o, clusters[holdfastSide])
		if !o.wants(atRate) {
			return nil
		}
		sustained, err := r.sustained(o, clusters[etcdSide])
		if err != nil {
			r.fail(clusters[etcdSide], atRate, err)
			return nil
		}
		var rated []place
		for _, percent := range []int{25, 50, 75, 90} {
			name := fmt.Sprintf("put, %s %d %%", atRate, percent)
			rate := max(1, int(sustained)*percent/100)
			rated = append(rated, place{workload: name, clients: ratedClients, rate: rate})
		}
		r.rounds(o, clusters, rated)
		return nil
	})
}

const (
	// atRate stands before a share of what etcd sustains, in names of cells with a fixed rate.
	atRate = "rate"
	// ratedClients are enough for all operations that are under way at a fixed rate.
	ratedClients = 512
)

// sustained is how many puts etcd does in a second, the median of all rounds with most clients.
func (r *result) sustained(o *options, etcd *cluster.Cluster) (float64, error) {
	var known []float64
	for _, one := range r.samples {
		if one.system == etcdSide && one.workload == "put" && one.clients == ratedClients {
			known = append(known, one.perSecond)
		}
	}
	if len(known) == 0 {
		got, err := measure(o, etcd, place{workload: "put", clients: ratedClients})
		if err != nil {
			return 0, err
		}
		known = append(known, got.perSecond)
	}
	return spreadOf(known).median, nil
}

// rounds measures cells as often as there are rounds, the clusters taking turns. A cell in which an
// operation fails has no figures; why is told.
func (r *result) rounds(o *options, clusters []*cluster.Cluster, all []place) {
	for round := range o.rounds {
		for number, at := range all {
			for _, which := range orderOf(at, round+number) {
				c := clusters[which]
				if c == nil {
					continue
				}
				var got sample
				most, err := peakDuring(c.PIDs(), folderOf(o, which), func() (err error) {
					got, err = measure(o, c, at)
					return err
				})
				if err != nil {
					r.fail(c, at, err)
					continue
				}
				got.peak = most
				got.system, got.round, got.disk = which, round, diskBytes(folderOf(o, which))
				r.samples = append(r.samples, got)
				fmt.Printf("round %d  %-11s %s\n", round+1, c.Name, got)
			}
		}
	}
}

// orderOf is the systems that take part in a cell; each turn begins with the next one.
func orderOf(at place, turn int) []int {
	order := []int{etcdSide, holdfastSide}
	if comparesTuned(at) {
		order = append(order, tunedSide)
	}
	first := turn % len(order)
	return slices.Concat(order[first:], order[:first])
}

// comparesTuned tells whether the tuned etcd takes part in a cell: in those that are judged.
func comparesTuned(at place) bool {
	return at.clients == judgedAt && !at.atLeader && at.rate == 0
}

// natives puts into Holdfast by the etcd API and by its own, one behind the other, as often as
// there are rounds.
func (r *result) natives(o *options, holdfast *cluster.Cluster) {
	if !o.wants(nativePut) {
		return
	}
	for round := range o.rounds {
		var pair nativePair
		order := []string{"put", nativePut}
		if round%2 == 1 {
			slices.Reverse(order)
		}
		for _, workload := range order {
			got, err := measure(o, holdfast, place{workload: workload, clients: judgedAt})
			if err != nil {
				r.fail(holdfast, workload, err)
				return
			}
			fmt.Printf("round %d  %-11s %s\n", round+1, holdfast.Name, got)
			if workload == nativePut {
				pair.native = got
			} else {
				pair.etcd = got
			}
		}
		r.pairs = append(r.pairs, pair)
	}
}

// listClients is how many clients list keys at once: each list is megabytes.
const listClients = 4

// listTimes is how much longer a round of lists lasts. Lists that cross its start or end are not
// counted although their CPU time is, which would distort a short round.
const listTimes = 4

// measureLists reads many keys at once from new clusters, while old versions of them are compacted.
func measureLists(o *options, r *result) error {
	var all []place
	for _, workload := range []string{"list 500", "list 10000"} {
		if o.wants(workload) {
			all = append(all, place{workload: workload, clients: listClients})
		}
	}
	if len(all) == 0 {
		return nil
	}
	longer := *o
	longer.time *= listTimes
	return withClusters(o, false, func(clusters []*cluster.Cluster) error {
		r.rounds(&longer, clusters, all)
		return nil
	})
}
