//! The health metrics, on which the alert rules are based.
//!
//! Terms:
//! * A *range* is a shard, replicated by one Raft group. Its *margin* is the number of voters, and
//!   the zones, that it can still lose without losing its majority.
//! * A *suspended* range rejects clients, for example during a restore from a backup.
//! * A *part* is one range's share of a two-phase commit. It *claims* (locks) its keys until it
//!   learns the *decision*, which is whether the transaction has committed.
//! * A *recovery* rebuilds the ranges that have lost their majority.

use holdfast_cluster::{Health, RangeStatus};
use holdfast_health::{RangeMargin, can_commit};
use holdfast_model::NodeId;

use super::collect::{EncodeResult, MetricsWriter};

/// Writes the health of the cluster as the node `own` sees it.
pub(super) fn encode(health: &Health, own: NodeId, page: &mut MetricsWriter<'_>) -> EncodeResult {
    let is_ready = health.readiness().is_ok();
    page.gauge("ready", "1 while the node passes its readiness check", is_ready.into())?;
    let unreachable = health.unreachable().into_iter().map(|node| ([("node", node.0)], 1));
    page.gauges("peer_unreachable", "1 for a node that this node cannot reach", unreachable)?;
    // The nodes that host a range report it. Other nodes do so only if it cannot commit, because
    // all of its nodes may be down.
    let is_reported = |range: &RangeStatus| range.is_hosted || !can_commit(range.availability);
    let ranges = health.ranges().into_iter().filter(is_reported).map(|range| {
        let role = match range.leader == Some(own) {
            true => "leader",
            false if range.is_hosted => "follower",
            false => "none",
        };
        let id = range.range.0.to_string();
        let labels = [("range", id), ("keyspace", range.keyspace), ("role", role.to_owned())];
        (labels, can_commit(range.availability).into())
    });
    page.gauges("range_available", "1 if the range has a leader that can commit", ranges)?;
    let help = "Ranges led by this node that are suspended although their keyspace is in service";
    page.gauge("suspended_ranges", help, health.suspended() as u64)?;
    let help = "Parts of transactions that have claimed keys in the ranges led by this node";
    page.gauge("prepared_transactions", help, health.prepared_transactions() as u64)?;
    let help = "Age of the oldest transaction whose decision this node cannot obtain";
    page.gauge("blocked_transaction_seconds", help, health.blocked_for().as_secs())?;
    let operations = health.unfinished_operations().into_iter();
    let operations = operations.map(|(name, is_open)| ([("operation", name)], is_open.into()));
    page.gauges("unfinished", "1 while a recovery or a restore is not finished", operations)?;
    let margins = health.margins();
    let count = |predicate: fn(&RangeMargin) -> bool| {
        margins.values().flatten().filter(|one| predicate(one)).count() as u64
    };
    let help = "Ranges led by this node with less margin than they could have";
    page.gauge("underreplicated_ranges", help, count(RangeMargin::is_short))?;
    let help = "Ranges led by this node that should survive the loss of a node or zone, and do not";
    let node = ([("loss", "node")], count(RangeMargin::depends_on_a_node));
    let zone = ([("loss", "zone")], count(RangeMargin::depends_on_a_zone));
    page.gauges("ranges_at_risk", help, [node, zone])?;
    let spare = margins.iter().map(|(keyspace, ranges)| {
        let spare = ranges.iter().map(|one| one.actual.spare_voters).min().flatten();
        ([("keyspace", keyspace.as_str())], spare.unwrap_or(0) as u64)
    });
    page.gauges("spare_voters", "Voters that can still fail in any range led by this node", spare)
}
