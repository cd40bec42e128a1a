//! Builds the input of [`plan_splits`], which decides which ranges (shards) are divided in two,
//! because of their size, their load or an operator's request.
//!
//! There are two sources. `Records` is a copy of the cluster's metadata in range 0. `node_reports`
//! has each node's report on its disk and on the ranges that it leads, and was gathered after that
//! copy.
//!
//! The two can disagree. For example, the copy has range 7 at *epoch* (split counter) 2, and its
//! leader reports epoch 3 with 1 GiB. The range has split since, so the report is about half of the
//! *span* (interval of key hashes) in the copy. It cannot justify another split, and the range
//! counts as 2 GiB on its nodes' disks.
//!
//! A keyspace is *unsettled* while it is created, rejects clients (`suspended`), or swaps names
//! with another. After `was_replaced`, it has lost its name, and stays suspended. A *reactor* is a
//! thread that runs replicas. Names that end in `_milli` are in thousandths.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_model::{NodeId, RangeId, Span, Splits};
use holdfast_placement::split::{Candidate, Failures, Keyspace, Report, SplitPlan, plan_splits};
use holdfast_wire::peer::v1::SplitReport;
use holdfast_wire::system::v1::KeyspaceRecord;
use holdfast_wire::v1;

use crate::shared::cluster_view::{FREE_BYTES_UNKNOWN, NodeReports, cluster_view};
use crate::shared::splits::was_replaced;
use crate::system_range::layout::Records;

/// Returns the splits that begin now. `resting` are the IDs of the keyspaces that pause because
/// they have recently split automatically. `failures` are the recent failed splits of each range.
pub(super) fn plan(
    records: &Records,
    node_reports: &NodeReports,
    resting: &BTreeSet<u64>,
    failures: &BTreeMap<RangeId, Failures>,
) -> SplitPlan {
    let Some(mut view) = cluster_view(records, node_reports) else { return SplitPlan::default() };
    let keyspaces = records.keyspaces.values();
    let mut keyspaces: BTreeMap<u64, Keyspace> =
        keyspaces.filter_map(|record| keyspace(&record.value, resting)).collect();
    let leaders = node_reports.leaders();
    for range in records.ranges.values().filter_map(|record| record.value.range.as_ref()) {
        let id = RangeId(range.id);
        let Some(keyspace) = keyspaces.get_mut(&range.keyspace_id) else { continue };
        let Some(span) = Span::new(range.start, range.end) else { continue };
        let reported = leaders.get(&id).and_then(|(_, led)| led.split.as_ref());
        if reported.is_some_and(|report| report.epoch > range.epoch)
            && let Some(parent) = view.ranges.get_mut(&id)
        {
            // The range has split, but range 0 does not show that yet. It reports only its own
            // half, so count the other half here too.
            parent.bytes = parent.bytes.map(|bytes| bytes.saturating_mul(2));
        }
        let current = reported.filter(|report| report.epoch == range.epoch);
        let candidate = Candidate {
            span,
            is_requested: records.splits.get(&id).is_some_and(|r| r.value.epoch == range.epoch),
            // Recreated by a recovery, and not yet restored from a backup.
            is_unfilled: records.unfilled.contains(&id),
            // Its replicas were found to differ.
            is_divergent: records.divergences.contains_key(&id),
            report: current.map(|current| report(current, range, node_reports)),
            failures: failures.get(&id).copied().unwrap_or_default(),
        };
        keyspace.ranges.insert(id, candidate);
    }
    // The utilization of the least busy reactor of the cluster.
    let idlest = node_reports.reports.values().filter_map(|report| report.idlest_busy_milli).min();
    plan_splits(&view, &keyspaces.into_values().collect::<Vec<_>>(), idlest)
}

/// Returns the ID and the settings of a keyspace, without its ranges, if these may split.
fn keyspace(record: &KeyspaceRecord, resting: &BTreeSet<u64>) -> Option<(u64, Keyspace)> {
    let settings =
        record.keyspace.as_ref().filter(|_| !record.dropping && !was_replaced(record))?;
    // Whether it takes part in a swap of keyspace names, as in a restore.
    let is_replaced = record.replacement.is_some() || record.successor_id != 0;
    let keyspace = Keyspace {
        splits: Splits::from(settings.splits()),
        range_bytes: settings.range_bytes,
        ranges_requested: settings.ranges_requested,
        is_unsettled: record.creating || settings.suspended || is_replaced,
        had_recent_round: resting.contains(&settings.id),
        ranges: BTreeMap::new(),
    };
    keyspace.splits.may_split().then_some((settings.id, keyspace))
}

/// Converts the report about `range`. The nodes that are `behind` have a voter that is disconnected
/// or lags. A node whose disk space is unknown counts as one of them.
fn report(report: &SplitReport, range: &v1::Range, node_reports: &NodeReports) -> Report {
    let is_unknown = |node: &NodeId| {
        node_reports.reports.get(node).is_none_or(|report| report.room_bytes == FREE_BYTES_UNKNOWN)
    };
    let unknown = range.replicas.iter().map(|replica| NodeId(replica.node_id)).filter(is_unknown);
    // Whether the node has yet to count the range's data for the keyspace's quota.
    let is_counting = |node: &NodeId| {
        node_reports
            .reports
            .get(node)
            .is_some_and(|report| report.counting_range_ids.contains(&range.id))
    };
    Report {
        stored_bytes: report.stored_bytes,
        behind: report.behind_node_ids.iter().copied().map(NodeId).chain(unknown).collect(),
        counting: range.replicas.iter().map(|replica| NodeId(replica.node_id)).find(is_counting),
        // The keys and locks that the split could separate from their lease, and whether it could
        // separate keys that transactions have used together.
        loose_attachments: report.loose_attachments,
        has_loose_transactions: report.has_loose_transactions,
        // The share that the smaller half would get of a sample of keys, and of one of requests.
        parted_keys_milli: report.upper_keys_milli,
        parted_requests_milli: report.upper_requests_milli,
        reactor_busy_milli: report.reactor_busy_milli,
        reactor_share_milli: report.reactor_share_milli,
    }
}
