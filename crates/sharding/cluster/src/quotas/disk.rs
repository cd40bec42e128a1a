//! Keeps a keyspace whose history exceeds its quota from filling the disk for the others.
//!
//! The byte quota limits only live data, so a keyspace may occupy more than that. The difference is
//! its *excess*. Once this node's disk runs low, the node asks the keyspace's leaders to shorten an
//! automatic history, and a little later to reject writes that add data. They comply only if a
//! range has no majority without the nodes that ask: another program may have filled a single disk.
//!
//! The keyspace with the largest excess is rejected when the usable disk space falls below a
//! *margin*. One with a tenth of that excess is rejected at a tenth of the margin. The disk is
//! polled only about once per second, so each keyspace's margin is raised by what it would write in
//! the next seconds.

use std::collections::BTreeMap;
use std::time::Duration;

use holdfast_gateway::api::Usage;
use holdfast_model::{KeyspaceId, RangeId, millis};
use holdfast_replica::HostedReplica;
use holdfast_wire::peer::v1::OverQuota;

use crate::deps::DiskStatus;

/// The time for which a keyspace's writes are extrapolated. Each byte is written to the journal and
/// to a table, and a rejection takes up to 2 s to follow the free space.
const LOOKAHEAD_MS: u64 = 4_000;
/// Shortest time over which a write rate is measured. Rounds may follow each other much faster.
const SAMPLE_MS_MIN: u64 = 200;
/// The time constant with which the extrapolation shrinks after the writes have stopped.
const DECAY_MS: u64 = 2_000;
/// The same while writes are rejected. They would resume at their previous rate, so the rejection
/// must not end merely because it has stopped them.
const REJECTED_DECAY_MS: u64 = 60_000;
/// A rejection ends only when the space exceeds the margin by the margin divided by this.
const HYSTERESIS_DIVISOR: u64 = 8;
/// Bytes by which the files of a keyspace may exceed its quota. Few dead bytes are not worth a
/// compaction, so the keyspace could not get rid of them.
const FILE_SLACK_BYTES: u64 = 32 << 20;

/// The recent writes of the keyspaces with a quota on this node.
#[derive(Debug, Default)]
pub(super) struct DiskForecast(BTreeMap<KeyspaceId, Writes>);

#[derive(Debug, Default)]
struct Writes {
    /// The monotonic time of the last sample.
    sampled_at: Duration,
    /// The bytes that each counted replica had written by then.
    counters: BTreeMap<RangeId, u64>,
    /// The bytes expected in the next [`LOOKAHEAD_MS`].
    expected_bytes: u64,
    /// Whether this node asked for a rejection in the last round.
    is_rejected: bool,
}

/// A keyspace with a quota, and its replicas on this node.
pub(super) struct Occupant<'a> {
    pub keyspace: KeyspaceId,
    pub usage: Usage,
    pub replicas: Vec<&'a HostedReplica>,
}

impl DiskForecast {
    /// Returns the keyspaces that have to yield disk space. Call it once per round.
    pub(super) fn over_quota(
        &mut self,
        disk: &DiskStatus,
        all: &[Occupant<'_>],
        now: Duration,
    ) -> Vec<OverQuota> {
        let mut last = std::mem::take(&mut self.0);
        for one in all {
            let mut writes = last.remove(&one.keyspace).unwrap_or_default();
            writes.sample(one.counters(), now);
            self.0.insert(one.keyspace, writes);
        }
        let claims = self.claims(disk, all);
        for (keyspace, writes) in &mut self.0 {
            writes.is_rejected =
                claims.iter().any(|one| one.keyspace_id == keyspace.0 && one.rejects_writes);
        }
        claims
    }

    fn claims(&self, disk: &DiskStatus, all: &[Occupant<'_>]) -> Vec<OverQuota> {
        let Some(room) = disk.room_bytes else { return Vec::new() };
        // This is reached before the node transfers its leaderships for lack of space.
        let margin = disk.recover_above_bytes / 3 * 2;
        // History is shortened once two thirds of the space would be too little.
        let early_room = room / 3 * 2;
        if self.0.values().all(|writes| !writes.is_within_margin(early_room, margin, 1, 1)) {
            return Vec::new();
        }
        let excesses: Vec<[u64; 2]> = all.iter().map(Occupant::excess_bytes).collect();
        let furthest = |at: usize| excesses.iter().map(|excess| excess[at]).max().unwrap_or(0);
        let (furthest_before, furthest_after) = (furthest(0), furthest(1));
        let claim = |(one, &[before, after]): (&Occupant<'_>, &[u64; 2])| {
            let writes = &self.0[&one.keyspace];
            let rejects_writes = writes.is_within_margin(room, margin, after, furthest_after);
            (rejects_writes || writes.is_within_margin(early_room, margin, before, furthest_before))
                .then_some(OverQuota { keyspace_id: one.keyspace.0, rejects_writes })
        };
        all.iter().zip(&excesses).filter_map(claim).collect()
    }
}

impl Writes {
    /// Updates the extrapolation. The first value of a counter is only a baseline: it includes the
    /// writes during a whole count or import.
    fn sample(&mut self, counters: BTreeMap<RangeId, u64>, now: Duration) {
        let elapsed_ms = millis(now.saturating_sub(self.sampled_at));
        if elapsed_ms < SAMPLE_MS_MIN {
            return;
        }
        let since =
            |(range, bytes): (&RangeId, &u64)| bytes.checked_sub(*self.counters.get(range)?);
        let written_bytes: u64 = counters.iter().filter_map(since).sum();
        let decay_ms = if self.is_rejected { REJECTED_DECAY_MS } else { DECAY_MS };
        let decayed = self.expected_bytes.saturating_mul(decay_ms) / (decay_ms + elapsed_ms);
        self.expected_bytes = decayed.max(written_bytes.saturating_mul(LOOKAHEAD_MS) / elapsed_ms);
        (self.counters, self.sampled_at) = (counters, now);
    }

    /// Whether what the expected writes leave of `room` is within the share of `margin` that
    /// `excess` is of the `furthest` one.
    fn is_within_margin(&self, room: u64, margin: u64, excess: u64, furthest: u64) -> bool {
        let room = u128::from(room.saturating_sub(self.expected_bytes));
        let hysteresis = if self.is_rejected { margin / HYSTERESIS_DIVISOR } else { 0 };
        let margin = u128::from(margin + hysteresis);
        excess > 0 && room * u128::from(furthest) <= margin * u128::from(excess)
    }
}

impl Occupant<'_> {
    /// Returns the bytes that each counted replica has written.
    fn counters(&self) -> BTreeMap<RangeId, u64> {
        let counter = |one: &&HostedReplica| {
            Some((one.group.range, one.replica.reader().counted()?.written_bytes))
        };
        self.replicas.iter().filter_map(counter).collect()
    }

    /// Returns the excess before and after an automatic history is shortened. The files count too:
    /// they have what backups keep, and what is compacted but not yet removed from the disk.
    fn excess_bytes(&self) -> [u64; 2] {
        let quota = self.usage.disk_quota_bytes();
        if quota == 0 {
            return [0; 2];
        }
        let files: u64 = self.replicas.iter().map(|one| one.engine.stats().own_file_bytes()).sum();
        [self.usage.retained_bytes, self.usage.fixed_bytes()]
            .map(|bytes| bytes.max(files.saturating_sub(FILE_SLACK_BYTES)).saturating_sub(quota))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keyspaces_are_rejected_in_the_order_of_their_excess() {
        let idle = Writes::default();
        let rejected =
            |room| [900, 90, 0].map(|excess| idle.is_within_margin(room, 500, excess, 900));
        assert_eq!(rejected(501), [false, false, false]);
        assert_eq!(rejected(500), [true, false, false]);
        assert_eq!(rejected(50), [true, true, false]);
        assert_eq!(rejected(0), [true, true, false]);
    }

    /// Takes a sample of the counters of the ranges 1, 2 and so on. Returns the expected bytes.
    fn sample(writes: &mut Writes, now_ms: u64, counters: &[u64]) -> u64 {
        let counters = (1..).map(RangeId).zip(counters.iter().copied()).collect();
        writes.sample(counters, Duration::from_millis(now_ms));
        writes.expected_bytes
    }

    #[test]
    fn forecast_ignores_new_counters_and_the_length_of_rounds() {
        let writes = &mut Writes::default();
        assert_eq!(sample(writes, 1_000, &[]), 0);
        assert_eq!(sample(writes, 1_250, &[9_000_000]), 0);
        // From here on, the keyspace writes 1,000 bytes per second.
        assert_eq!(sample(writes, 1_500, &[9_000_250, 7_000_000]), 4_000);
        assert_eq!(sample(writes, 6_500, &[9_000_250, 7_005_000]), 4_000);
        assert_eq!(sample(writes, 6_510, &[9_000_500, 7_005_000]), 4_000);
        assert_eq!(sample(writes, 6_750, &[9_000_500, 7_005_000]), 4_000);
    }

    #[test]
    fn rejection_outlasts_the_writes_that_it_stops_and_a_small_gain_of_space() {
        let after_pause = |is_rejected| {
            let mut writes = Writes { expected_bytes: 400, is_rejected, ..Writes::default() };
            for round in 1..=40 {
                sample(&mut writes, 250 * round, &[0]);
            }
            [800, 1_000].map(|room| writes.is_within_margin(room, 500, 1, 1))
        };
        assert_eq!([after_pause(true), after_pause(false)], [[true, false], [false, false]]);
        let idle = Writes { is_rejected: true, ..Writes::default() };
        assert_eq!([550, 570].map(|room| idle.is_within_margin(room, 500, 1, 1)), [true, false]);
    }
}
