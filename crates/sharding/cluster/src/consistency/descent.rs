//! Finds the records in which replicas differ, after a consistency check has found unequal digests.
//!
//! A *digest* is the hashes of the top-level subtrees of a replica's data. Each replica still holds
//! the state that was compared. The search descends the Merkle trees of those states, into the
//! subtrees whose hashes differ. [`holdfast_kv::MerkleDiff`] chooses each `Level`, a request for
//! the children of some subtrees, and this module sends it. The check's *verdict* on which replicas
//! differ does not depend on the result, so a failure only leaves the records unlisted.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, try_join_all};
use holdfast_kv::{
    DIFFERENCES_MAX, Differences, IndexEntry, Level, MerkleDiff, Mismatch, RecordName,
    RecordSubject, Subtrees,
};
use holdfast_model::ReplicaId;
use holdfast_wire::v1;
use holdfast_wire::v1::record_difference::{Change, Kind};

/// Longest time by which the search delays the verdict.
const DESCENT_TIMEOUT: Duration = Duration::from_secs(30 * 60);
/// The reason why nodes of version 0.2.0 take no part.
const UNSUPPORTED: &str = "a node runs a version that cannot list records; finish the upgrade";

/// The digests of the replicas that hold their states.
pub(super) type HeldDigests<'a> = BTreeMap<ReplicaId, &'a [u64]>;
/// Requests a level from a replica. The error is a text for operators.
pub(super) type ReadLevel<'a> =
    dyn Fn(ReplicaId, &Level) -> BoxFuture<'a, Result<Subtrees, String>> + Send + Sync + 'a;

/// The records in which a replica differs, or the reason why they are not known.
pub(super) struct DifferingRecords(Result<(ReplicaId, Differences), String>);

/// Searches the records of the `differing` replicas. Each is compared with a *reference*: a replica
/// of the agreeing majority or, without a majority, the first replica from which it differs.
pub(super) async fn list_records(
    holders: &HeldDigests<'_>,
    differing: &BTreeSet<ReplicaId>,
    has_majority: bool,
    read: &ReadLevel<'_>,
) -> BTreeMap<ReplicaId, DifferingRecords> {
    let reference = |replica: &ReplicaId| {
        let own = holders.get(replica)?;
        let mut others = holders.iter().filter(|(_, other)| *other != own).map(|(id, _)| *id);
        others.find(|other| !has_majority || !differing.contains(other))
    };
    let pairs = differing.iter().filter_map(|replica| Some([*replica, reference(replica)?]));
    let parties: HeldDigests<'_> = pairs.flatten().map(|id| (id, holders[&id])).collect();
    let found = holdfast_runtime::timeout(DESCENT_TIMEOUT, descend(&parties, read)).await;
    let found = found.unwrap_or_else(|_| {
        Err(format!(
            "the search took more than {} minutes; increase engine.check_bytes_per_second",
            DESCENT_TIMEOUT.as_secs() / 60
        ))
    });
    let list = |replica: &ReplicaId| {
        let reference = reference(replica).ok_or(UNSUPPORTED)?;
        let (descent, leaves) = found.as_ref().map_err(String::clone)?;
        Ok((reference, descent.differences(&leaves[&reference], &leaves[replica])))
    };
    differing.iter().map(|replica| (*replica, DifferingRecords(list(replica)))).collect()
}

/// Returns the finished descent, and the leaves of each of the replicas (`parties`) being compared.
async fn descend(
    parties: &HeldDigests<'_>,
    read: &ReadLevel<'_>,
) -> Result<(MerkleDiff, BTreeMap<ReplicaId, Subtrees>), String> {
    let mut descent = MerkleDiff::new(&parties.values().copied().collect::<Vec<_>>());
    loop {
        let reads: Vec<_> = parties.keys().map(|id| read(*id, descent.level())).collect();
        let results = try_join_all(reads).await?;
        if descent.is_at_leaves() {
            return Ok((descent, parties.keys().copied().zip(results).collect()));
        }
        descent.descend(&results);
    }
}

impl DifferingRecords {
    /// Returns the replica with which this one was compared.
    pub(super) fn reference(&self) -> Option<ReplicaId> {
        self.0.as_ref().ok().map(|(reference, _)| *reference)
    }

    /// Adds the records to `difference`, and says whether they are all.
    pub(super) fn add_to(self, difference: &mut v1::Difference) {
        match self.0 {
            Ok((_, Differences { records, is_complete })) => {
                difference.records = records.into_iter().map(record).collect();
                difference.records_complete = is_complete;
                if !is_complete {
                    difference.records_obstacle =
                        format!("the search stops at {DIFFERENCES_MAX} records per range");
                }
            }
            Err(why) => difference.records_obstacle = why,
        }
    }
}

fn record((name, mismatch): (RecordName, Mismatch)) -> v1::RecordDifference {
    let index_entry = match name.index {
        None => String::new(),
        Some(IndexEntry::Expiry(at_ms)) => format!("expiry at range time {at_ms} ms"),
        Some(IndexEntry::Attachment(lease)) => format!("attachment to lease {lease}"),
    };
    let (kind, name) = match name.subject {
        RecordSubject::Key(key) => (Kind::Key, key),
        RecordSubject::Lock(name) => (Kind::Lock, name),
        RecordSubject::Lease(lease) => (Kind::Lease, lease.to_string().into()),
        RecordSubject::Session(client) => (Kind::Session, client.to_string().into()),
        RecordSubject::Settings => (Kind::Settings, Bytes::new()),
        RecordSubject::Malformed(key) => (Kind::Unspecified, key),
    };
    let change = match mismatch {
        Mismatch::Missing => Change::Missing,
        Mismatch::Extra => Change::Extra,
        Mismatch::Changed => Change::Changed,
    };
    v1::RecordDifference { kind: kind.into(), name, change: change.into(), index_entry }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use futures_util::future::{pending, ready};

    use super::*;

    /// Returns why no records are listed for replica 3, which differs from replicas 1 and 2.
    async fn obstacle(holders: &[u64], read: &ReadLevel<'_>) -> String {
        let holder = |id: &u64| (ReplicaId(*id), if *id == 3 { &[7][..] } else { &[5][..] });
        let holders = holders.iter().map(holder).collect();
        let mut listings = list_records(&holders, &[ReplicaId(3)].into(), true, read).await;
        let mut difference = v1::Difference::default();
        listings.remove(&ReplicaId(3)).unwrap().add_to(&mut difference);
        assert!(difference.records.is_empty() && !difference.records_complete);
        difference.records_obstacle
    }

    #[tokio::test(start_paused = true)]
    async fn older_failing_and_slow_nodes_leave_the_list_incomplete() {
        let fail = |id: ReplicaId, _: &Level| ready(Err(format!("{} fails", id.0))).boxed();
        assert_eq!(obstacle(&[1, 2], &fail).await, UNSUPPORTED);
        assert_eq!(obstacle(&[3], &fail).await, UNSUPPORTED);
        assert_eq!(obstacle(&[2, 3], &fail).await, "2 fails", "the older node is not asked");
        let slow = obstacle(&[1, 2, 3], &|_, _| pending().boxed()).await;
        assert!(slow.starts_with("the search took more than 30 minutes"), "{slow}");
    }
}
