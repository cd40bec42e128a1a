//! The ages of this node's table rewrites after splits, which bound how long moves wait for them.
//!
//! After a range (shard) splits, both halves share the same LSM tables. Each rewrites these
//! *foreign* tables to drop the other's keys, and its replicas should not move until then. The ages
//! are kept here and not by the planner of moves, so that a new planner does not restart the wait.

use std::collections::BTreeMap;
use std::time::Duration;

use holdfast_env::lock::Mutex;
use holdfast_model::{RangeEpoch, ReplicaId, millis};
use holdfast_placement::split::FOREIGN_BYTES_IGNORED;
use holdfast_replica::HostedReplica;
use holdfast_wire::peer::v1::Rewrite;

/// The time at which each rewrite was first reported, by replica and epoch (a number that each
/// split increases). Locked, because any thread makes reports.
#[derive(Debug, Default)]
pub(super) struct Rewrites(Mutex<BTreeMap<(ReplicaId, RangeEpoch), Duration>>);

impl Rewrites {
    /// Returns the large rewrites among those of the replicas with `foreign` tables, and forgets
    /// all others.
    pub(super) fn report(&self, foreign: &[&HostedReplica], now: Duration) -> Vec<Rewrite> {
        let large = foreign.iter().filter(|one| one.foreign_bytes() > FOREIGN_BYTES_IGNORED);
        let large: Vec<_> =
            large.filter_map(|one| Some((one.group.replica, one.range_config()?.epoch))).collect();
        let mut begun = self.0.lock();
        *begun = large.iter().map(|key| (*key, begun.get(key).copied().unwrap_or(now))).collect();
        let rewrites = begun.iter().map(|((replica, _), since)| Rewrite {
            replica_id: replica.0,
            age_ms: millis(now.saturating_sub(*since)),
        });
        rewrites.collect()
    }
}
