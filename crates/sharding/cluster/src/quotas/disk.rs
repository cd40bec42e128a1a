//! Keeps a keyspace whose history exceeds its quota from filling the disk for the others.
//!
//! The byte quota limits only live data, so a keyspace may occupy more than that. The difference is
//! its *excess*. Once this node's disk runs low, the node asks the keyspace's leaders to shorten an
//! automatic history, and a little later to reject writes that add data.
//!
//! The keyspace with the largest excess is rejected when the usable disk space falls below a
//! *margin*. One with a tenth of that excess is rejected at a tenth of the margin. The disk is
//! polled only about once per second, so each keyspace's margin is raised by what it would write in
//! the next seconds.

use std::collections::BTreeMap;

use holdfast_gateway::api::Usage;
use holdfast_model::KeyspaceId;
use holdfast_replica::HostedReplica;
use holdfast_wire::peer::v1::OverQuota;

use crate::deps::DiskStatus;

/// The rounds for which a keyspace's writes are extrapolated: about 4 s. Each byte is written to
/// the journal and to a table, and a rejection takes up to 2 s to follow the free space.
const LOOKAHEAD_ROUNDS: u64 = 16;
/// The extrapolation shrinks by itself divided by this in each round. If it ended with the writes,
/// a rejection would end itself.
const DECAY_DIVISOR: u64 = 8;
/// Bytes by which the files of a keyspace may exceed its quota. Few dead bytes are not worth a
/// compaction, so the keyspace could not get rid of them.
const FILE_SLACK_BYTES: u64 = 32 << 20;

/// The recent writes of the keyspaces with a quota on this node.
#[derive(Debug, Default)]
pub(super) struct DiskForecast(BTreeMap<KeyspaceId, Writes>);

#[derive(Clone, Copy, Debug)]
struct Writes {
    /// The sum of the replicas' counters in the last round.
    total_bytes: u64,
    /// The bytes expected in the next [`LOOKAHEAD_ROUNDS`].
    expected_bytes: u64,
}

/// A keyspace with a quota, and its replicas on this node.
pub(super) struct Occupant<'a> {
    pub keyspace: KeyspaceId,
    pub usage: Usage,
    pub replicas: Vec<&'a HostedReplica>,
}

impl DiskForecast {
    /// Returns the keyspaces that have to yield disk space. Call it once per round.
    pub(super) fn over_quota(&mut self, disk: &DiskStatus, all: &[Occupant<'_>]) -> Vec<OverQuota> {
        self.0 = all.iter().map(|one| (one.keyspace, self.writes(one))).collect();
        let Some(room) = disk.room_bytes else { return Vec::new() };
        // This is reached before the node transfers its leaderships for lack of space.
        let margin = disk.recover_above_bytes / 3 * 2;
        // History is shortened once two thirds of the space would be too little.
        let early_room = room / 3 * 2;
        let expected = |one: &Occupant<'_>| self.0[&one.keyspace].expected_bytes;
        if all.iter().all(|one| early_room > margin + expected(one)) {
            return Vec::new();
        }
        let excesses: Vec<[u64; 2]> = all.iter().map(Occupant::excess_bytes).collect();
        let furthest = |at: usize| excesses.iter().map(|excess| excess[at]).max().unwrap_or(0);
        let (furthest_before, furthest_after) = (furthest(0), furthest(1));
        let claim = |(one, &[before, after]): (&Occupant<'_>, &[u64; 2])| {
            let is_due = |room: u64, excess, furthest| {
                is_within_margin(room.saturating_sub(expected(one)), margin, excess, furthest)
            };
            let rejects_writes = is_due(room, after, furthest_after);
            (rejects_writes || is_due(early_room, before, furthest_before))
                .then_some(OverQuota { keyspace_id: one.keyspace.0, rejects_writes })
        };
        all.iter().zip(&excesses).filter_map(claim).collect()
    }

    fn writes(&self, occupant: &Occupant<'_>) -> Writes {
        let counts = occupant.replicas.iter().filter_map(|one| one.replica.reader().counted());
        let total_bytes: u64 = counts.map(|counted| counted.written_bytes).sum();
        let expected_bytes = self.0.get(&occupant.keyspace).map_or(0, |last| {
            let decayed = last.expected_bytes - last.expected_bytes.div_ceil(DECAY_DIVISOR);
            decayed.max(total_bytes.saturating_sub(last.total_bytes) * LOOKAHEAD_ROUNDS)
        });
        Writes { total_bytes, expected_bytes }
    }
}

impl Occupant<'_> {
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

/// Whether `room` is within the share of `margin` that `excess` is of the `furthest` one.
fn is_within_margin(room: u64, margin: u64, excess: u64, furthest: u64) -> bool {
    excess > 0 && u128::from(room) * u128::from(furthest) <= u128::from(margin) * u128::from(excess)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keyspaces_are_rejected_in_the_order_of_their_excess() {
        let rejected = |room| [900, 90, 0].map(|excess| is_within_margin(room, 500, excess, 900));
        assert_eq!(rejected(501), [false, false, false]);
        assert_eq!(rejected(500), [true, false, false]);
        assert_eq!(rejected(50), [true, true, false]);
        assert_eq!(rejected(0), [true, true, false]);
    }
}
