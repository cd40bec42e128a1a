//! Formats the splits for `holdfast cluster status` and `holdfast cluster moves`.
//!
//! A split divides a range (shard) in two, and the new half is the *child*. Afterwards, each half
//! *rewrites* its files to drop the data of the other half. A replica's `foreign_bytes` is the size
//! of the files that it has yet to rewrite. A split without a child is only requested so far. A
//! range's *epoch* increases with each split. `Statuses` has each node's status, or the error in
//! getting it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use holdfast_admin::health::{Statuses, named};
use holdfast_client::Split;
use holdfast_model::{ClusterMap, KeyspaceDescriptor};
use indicatif::HumanBytes;
use serde_json::{Value, json};

use crate::output::Table;

/// The column heads of the splits in `cluster moves`.
const HEADS: [&str; 6] =
    ["splitting range", "keyspace", "new range", "cause", "elapsed s", "waiting for"];

/// Returns the number of ranges to which a keyspace is being split, if it has not reached it.
pub fn requested(keyspace: &KeyspaceDescriptor) -> Option<u32> {
    let requested = keyspace.ranges_requested;
    (keyspace.splits.may_split() && requested > keyspace.ranges).then_some(requested)
}

/// Returns the bytes that each range has yet to rewrite after a split, on all its nodes together.
pub fn rewrites(answers: &Statuses) -> BTreeMap<u64, u64> {
    let replicas = answers.values().flatten().flat_map(|status| &status.replicas);
    let mut rewrites = BTreeMap::new();
    for replica in replicas.filter(|replica| replica.foreign_bytes > 0) {
        *rewrites.entry(replica.range_id).or_default() += replica.foreign_bytes;
    }
    rewrites
}

/// Returns a line for each keyspace that is being split to a number of ranges, and one for all
/// ranges that are being rewritten.
pub fn progress(map: &ClusterMap, answers: &Statuses) -> Vec<String> {
    let growing = map.keyspaces.values().filter_map(|keyspace| {
        let (name, ranges, requested) = (&keyspace.name, keyspace.ranges, requested(keyspace)?);
        Some(format!("keyspace {name:?} has {ranges} of {requested} requested ranges"))
    });
    let rewrites = rewrites(answers);
    let rewritten = (!rewrites.is_empty()).then(|| {
        let ranges = subject(&rewrites.keys().copied().collect());
        let left = HumanBytes(rewrites.values().sum());
        format!("{ranges} being rewritten after a split: {left} left on all nodes")
    });
    growing.chain(rewritten).collect()
}

/// Returns a line for each state and cause of `splits`.
pub fn lines(splits: &[Split]) -> Vec<String> {
    let mut groups: BTreeMap<(bool, &str), BTreeSet<u64>> = BTreeMap::new();
    for split in splits {
        groups.entry((split.child.is_none(), &split.cause)).or_default().insert(split.range.0);
    }
    let line = |((is_requested, cause), ranges): ((bool, &str), BTreeSet<u64>)| {
        let state = if is_requested { "due to split" } else { "splitting" };
        format!("{} {state} (cause: {cause})", subject(&ranges))
    };
    groups.into_iter().map(line).collect()
}

/// Returns the beginning of a sentence about `ranges`.
fn subject(ranges: &BTreeSet<u64>) -> String {
    match ranges.iter().copied().collect::<Vec<_>>().as_slice() {
        [range] => format!("range {range} is"),
        ranges => format!("{} ranges ({}) are", ranges.len(), named(ranges)),
    }
}

/// Returns `splits` as a table and as JSON. `reasons` says why ranges are waiting; the entries for
/// these splits are taken out of it. `now` is the time since the Unix epoch.
pub fn list(
    splits: &[Split],
    reasons: &mut BTreeMap<u64, String>,
    now: Duration,
) -> (Table, Vec<Value>) {
    let (mut table, mut documents) = (Table::new(HEADS), Vec::new());
    for Split { range, keyspace, epoch, child, cause, since_ms } in splits {
        let reason = reasons.remove(&range.0);
        let child = child.map(|child| child.0);
        documents.push(json!({
            "range": range.0, "keyspace": keyspace, "epoch": epoch.0, "child": child,
            "cause": cause, "since_ms": since_ms, "waits_for": reason,
        }));
        table.row(vec![
            range.0.to_string(),
            keyspace.clone(),
            child.map_or_else(|| "-".to_owned(), |child| child.to_string()),
            cause.clone(),
            now.saturating_sub(Duration::from_millis(*since_ms)).as_secs().to_string(),
            reason.unwrap_or_else(|| "-".to_owned()),
        ]);
    }
    (table, documents)
}

#[cfg(test)]
mod tests {
    use holdfast_model::{NodeId, RangeId};
    use holdfast_wire::v1;

    use super::*;

    #[test]
    fn splits_with_the_same_state_and_cause_share_a_line() {
        let split = |range, cause: &str, is_planned: bool| Split {
            range: RangeId(range),
            cause: cause.to_owned(),
            child: is_planned.then_some(RangeId(range + 100)),
            ..Split::default()
        };
        let others = [split(70, "manual", false), split(71, "size", true)];
        let splits: Vec<_> = (1..=64).map(|id| split(id, "ranges", true)).chain(others).collect();
        let expected = [
            "64 ranges (1, 2, 3, 4, 5, 6, 7, 8, …) are splitting (cause: ranges)",
            "range 71 is splitting (cause: size)",
            "range 70 is due to split (cause: manual)",
        ];
        assert_eq!(lines(&splits), expected);
    }

    #[test]
    fn progress_lists_only_keyspaces_and_ranges_with_work_left() {
        let mut map = ClusterMap::default();
        for (name, ranges) in [("growing", 3), ("grown", 8)] {
            let splits = v1::Splits::Manual.into();
            let keyspace = v1::Keyspace {
                id: ranges.into(),
                name: name.to_owned(),
                ranges,
                history: Some(holdfast_model::History::Latest.into()),
                splits,
                ranges_requested: 8,
                ..<_>::default()
            };
            map.keyspaces.insert(name.to_owned(), keyspace.try_into().unwrap());
        }
        let replica = |(range_id, foreign_bytes)| v1::ReplicaStatus {
            range_id,
            foreign_bytes,
            ..<_>::default()
        };
        let replicas = [(1, 0), (2, 1 << 20)].map(replica).to_vec();
        let status = v1::StatusResponse { replicas, ..<_>::default() };
        let answers = Statuses::from([1, 2].map(|node| (NodeId(node), Ok(status.clone()))));
        let expected = [
            "keyspace \"growing\" has 3 of 8 requested ranges",
            "range 2 is being rewritten after a split: 2.00 MiB left on all nodes",
        ];
        assert_eq!(progress(&map, &answers), expected);
    }
}
