package main

import (
	"fmt"
	"strings"
	"time"
)

const rangesKeys, rangesNodes = 4000, 3

// putOnRanges measures puts by the numbers of ranges and clients, with the Raft entries and syncs that they share.
func putOnRanges(s *session) {
	c := s.startHoldfast(rangesNodes)
	var names []string
	var contenders []contender
	var entries, syncs []series
	for _, ranges := range []int{1, 16, 64} {
		db := s.sdk(c.createKeyspace(ranges), c.endpoints...)
		s.fill(db, rangesKeys)
		for _, clients := range []int{64, 1024} {
			index, puts := len(names), c.loops(clients, s.sdkPut(db, rangesKeys))
			names = append(names, fmt.Sprintf("Put, ranges=%d, clients=%d", ranges, clients))
			entries, syncs = append(entries, nil), append(syncs, nil)
			contenders = append(contenders, func(d time.Duration) sample {
				before := c.scrape()
				measured := puts(d)
				after, count := c.scrape(), float64(measured.operations)
				putsPer := func(metric string) float64 {
					return count * rangesNodes / (sumOf(after, metric) - sumOf(before, metric))
				}
				entries[index] = append(entries[index], putsPer("holdfast_range_applied_index"))
				syncs[index] = append(syncs[index], putsPer("holdfast_journal_syncs_total"))
				return measured
			})
		}
	}
	c.settle()
	for i, measured := range s.alternate(contenders...) {
		s.report(names[i], "µs", measured.cpu(), limit{})
		s.report(names[i]+": rate", "/s", measured.rate(), limit{})
		// The first round has only warmed up.
		s.report(names[i]+": per entry", "", entries[i][1:], limit{})
		s.report(names[i]+": per sync", "", syncs[i][1:], limit{})
	}
}

// sumOf adds up a metric over all its labels.
func sumOf(metrics map[string]float64, name string) (sum float64) {
	for labeled, value := range metrics {
		if bare, _, _ := strings.Cut(labeled, "{"); bare == name {
			sum += value
		}
	}
	return sum
}
