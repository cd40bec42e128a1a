//! Selects the ranges (shards) that begin to split now, most urgent first, and reports why others
//! have to wait.
//!
//! A range splits on request, to reach a requested number of ranges, or automatically. A split
//! halves its *span* of key hashes. It pauses writes and needs disk space, so only a limited number
//! may be *planned* (recorded in the cluster's metadata, and not finished) at a time. That number
//! is the *slots*.
//!
//! Example: a cluster has 80 ranges, and an operator requests 20 splits. There is one slot for
//! every eight ranges, so 10 splits begin and 10 are queued. A split that is *overdue*, because it
//! has taken too long, frees its slot for another.
//!
//! After a split, both halves share the same files, the *foreign* tables. They *rewrite* them to
//! drop each other's keys, and neither splits again until both are done.
//!
//! Terms:
//! * The `ClusterView` is the planner's snapshot of all nodes and ranges.
//! * A `Candidate` is a range with its split request, its reported load and its failed splits.
//! * A keyspace is *unsettled* while it is being created, swaps names with another (as in a
//!   restore), or rejects clients.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

use holdfast_model::limits::RANGES_AFTER_SPLITS_MAX;
use holdfast_model::{NodeId, RangeId, Span, Splits};

use super::automatic::ClusterStats;
use super::{Candidate, Keyspace, SplitCause, SplitWait};
use crate::{ClusterView, Range};

/// Maximum number of planned splits in the cluster. Each creates replicas and pauses writes.
pub const SPLITS_AT_ONCE_MAX: usize = 64;
/// Number of requested splits that may be planned in a cluster with few ranges.
const SPLITS_AT_ONCE_MIN: usize = 4;
/// Between these limits, one in this many ranges may split. Simultaneous splits wait for each
/// other's syncs, so if all ranges split at once, every request meets a long pause.
const RANGES_PER_SPLIT: usize = 8;

/// The splits to plan, and the reasons why other ranges that should split have to wait.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SplitPlan {
    /// The ranges to split. The caller may plan the first few and call again.
    pub splits: Vec<(RangeId, SplitCause)>,
    /// The ranges that should split and cannot now.
    pub waiting: BTreeMap<RangeId, SplitWait>,
}

/// Returns the splits that begin now in `keyspaces`. `idlest_busy_milli` is the utilization of the
/// least busy replica thread of the cluster, in thousandths. Cost: a sort of all ranges.
pub fn plan_splits(
    view: &ClusterView,
    keyspaces: &[Keyspace],
    idlest_busy_milli: Option<u32>,
) -> SplitPlan {
    let stats = ClusterStats::new(view, idlest_busy_milli);
    let mut plan = SplitPlan::default();
    let mut due = Vec::new();
    for (index, keyspace) in keyspaces.iter().enumerate().filter(|(_, k)| k.splits.may_split()) {
        let causes = causes(view, &stats, keyspace, &mut plan.waiting);
        due.extend(causes.into_iter().map(|(id, cause)| {
            let Candidate { span, failures, .. } = &keyspace.ranges[&id];
            // Those that keep failing come last: there may be enough of them to fill all slots.
            (failures.count > 1, cause, Reverse(span.width()), id, index)
        }));
    }
    due.sort_unstable();
    let count = |keyspace: &Keyspace| {
        keyspace.ranges.len() + keyspace.ranges.keys().filter(|id| is_planned(view, id)).count()
    };
    let mut counts: Vec<usize> = keyspaces.iter().map(count).collect();
    let rewriting: Vec<_> = keyspaces.iter().map(|keyspace| rewriting(view, keyspace)).collect();
    let mut space = DiskBudget::new(view);
    // Those without a leader make no progress, and must not block the others.
    let is_active = |range: &Range| range.is_splitting && range.leader.is_some();
    let active = view.ranges.values().filter(|range| is_active(range)).count();
    let candidates = keyspaces.iter().flat_map(|keyspace| &keyspace.ranges);
    let overdue = candidates
        .filter(|(id, one)| one.failures.is_overdue && view.ranges.get(id).is_some_and(is_active))
        .count();
    let mut queued = BTreeSet::new();
    for (_, cause, _, id, index) in due {
        let begun = check(view, &keyspaces[index], id).and_then(|range| {
            if counts[index] >= RANGES_AFTER_SPLITS_MAX as usize {
                Err(SplitWait::TooManyRanges)
            } else if rewriting[index].contains(&origin(keyspaces[index].ranges[&id].span)) {
                Err(SplitWait::Rewriting)
            } else if active + plan.splits.len() >= slots(view, cause, overdue) {
                Err(SplitWait::Queued)
            } else {
                space.reserve(view, range)
            }
        });
        match begun {
            Ok(()) => {
                counts[index] += 1;
                plan.splits.push((id, cause));
            }
            // There may be thousands of them. One explains why a keyspace makes no progress.
            Err(SplitWait::Queued) if cause != SplitCause::Manual => {
                if counts[index] == keyspaces[index].ranges.len() && queued.insert(index) {
                    plan.waiting.insert(id, SplitWait::Queued);
                }
            }
            Err(wait) => _ = plan.waiting.insert(id, wait),
        }
    }
    plan
}

/// Returns the number of planned splits at which a further one with this cause has to wait, if
/// `overdue` of them are stuck.
fn slots(view: &ClusterView, cause: SplitCause, overdue: usize) -> usize {
    if cause.is_automatic() {
        // Automatic splits of a keyspace begin in batches (*rounds*), with a pause after each. One
        // that found no slot would have to wait for the next round, so they get the highest limit.
        return SPLITS_AT_ONCE_MAX;
    }
    let timely = (view.ranges.len() / RANGES_PER_SPLIT).max(SPLITS_AT_ONCE_MIN);
    (timely + overdue).min(SPLITS_AT_ONCE_MAX)
}

/// Returns the [origins](origin) of the ranges that are being rewritten.
///
/// Neither half splits meanwhile. Its descendants would each read and send all shared tables. And a
/// half that ran ahead would write further copies while the other one keeps those tables on disk.
fn rewriting(view: &ClusterView, keyspace: &Keyspace) -> BTreeSet<(u128, u128)> {
    let is_rewriting = |id| view.ranges.get(id).is_some_and(|range| range.rewriting_for.is_some());
    let ranges = keyspace.ranges.iter().filter(|(id, _)| is_rewriting(*id));
    ranges.map(|(_, candidate)| origin(candidate.span)).collect()
}

/// Identifies the span that was split to give `half`: its width, and its index among the spans of
/// that width.
fn origin(half: Span) -> (u128, u128) {
    let width = 2 * half.width();
    (width, u128::from(half.start) / width)
}

fn is_planned(view: &ClusterView, id: &RangeId) -> bool {
    view.ranges.get(id).is_some_and(|range| range.is_splitting)
}

/// Returns the ranges of a keyspace that should split and have no planned split, each with its most
/// urgent cause. Those that must not split automatically are added to `waiting`.
fn causes(
    view: &ClusterView,
    stats: &ClusterStats,
    keyspace: &Keyspace,
    waiting: &mut BTreeMap<RangeId, SplitWait>,
) -> BTreeMap<RangeId, SplitCause> {
    let mut causes: BTreeMap<_, _> =
        widest(view, keyspace).into_iter().map(|id| (id, SplitCause::Ranges)).collect();
    let is_automatic = keyspace.splits == Splits::Auto && !keyspace.is_unsettled;
    for (id, candidate) in keyspace.ranges.iter().filter(|(id, _)| !is_planned(view, id)) {
        if candidate.is_requested {
            causes.insert(*id, SplitCause::Manual);
        }
        // With foreign tables, each half seems as large as the whole.
        let range = view.ranges.get(id).filter(|range| range.foreign.is_empty());
        let (Some(range), Some(report)) = (range, &candidate.report) else { continue };
        if !is_automatic || causes.contains_key(id) {
            continue;
        }
        match stats.cause(keyspace.range_bytes, range, report) {
            Ok(Some(_)) if report.has_loose_transactions => {
                // Transactions have used keys that a split could separate.
                waiting.insert(*id, SplitWait::LooseTransactions);
            }
            Ok(Some(cause)) if !keyspace.had_recent_round => _ = causes.insert(*id, cause),
            Ok(_) => {}
            Err(wait) => _ = waiting.insert(*id, wait),
        }
    }
    causes
}

/// Returns the ranges that have to split for the keyspace to get its requested number.
///
/// The splits are simulated to the end, with the halves that do not exist yet. So a narrow range
/// that is ready does not split instead of a wide one that is not.
fn widest(view: &ClusterView, keyspace: &Keyspace) -> Vec<RangeId> {
    let requested = keyspace.ranges_requested.min(RANGES_AFTER_SPLITS_MAX) as usize;
    if requested <= keyspace.ranges.len() {
        return Vec::new();
    }
    // Of equal widths, those that can split now come first, and future halves last.
    let halves = |width: u128| [(width / 2, None); 2];
    let mut spans = BinaryHeap::new();
    for (id, candidate) in &keyspace.ranges {
        let width = candidate.span.width();
        if candidate.is_requested || is_planned(view, id) {
            spans.extend(halves(width))
        } else {
            spans.push((width, Some((check(view, keyspace, *id).is_ok(), Reverse(*id)))))
        }
    }
    let mut due = Vec::new();
    for _ in spans.len()..requested {
        let Some((width, range)) = spans.pop() else { break };
        due.extend(range.map(|(_, Reverse(id))| id));
        spans.extend(halves(width));
    }
    due
}

/// Returns the range if nothing about itself or its keyspace keeps it from splitting.
fn check<'a>(
    view: &'a ClusterView,
    keyspace: &Keyspace,
    id: RangeId,
) -> Result<&'a Range, SplitWait> {
    let Candidate { span, is_unfilled, is_divergent, report, failures, .. } = &keyspace.ranges[&id];
    let unless = |is_in_the_way: bool, wait| if is_in_the_way { Err(wait) } else { Ok(()) };
    unless(span.halves().is_none(), SplitWait::TooNarrow)?;
    unless(keyspace.is_unsettled, SplitWait::KeyspaceIsUnsettled)?;
    unless(*is_unfilled, SplitWait::Unfilled)?;
    unless(*is_divergent, SplitWait::ReplicasDiffer)?;
    let range = view.ranges.get(&id).ok_or(SplitWait::NoReport)?;
    let planned_move = range.records.planned_move.as_ref();
    let grows_to_two = range.voters().len() == 1
        && planned_move.is_some_and(|planned| planned.add.len() == 1 && planned.remove.is_empty());
    unless(grows_to_two, SplitWait::ThirdNodeIsMissing)?;
    let is_uniform = !range.membership.is_joint() && range.is_clean() && range.retired.is_empty();
    unless(planned_move.is_some() || !is_uniform, SplitWait::Moving)?;
    for host in range.membership.members.values() {
        let is_there =
            |node: &crate::Node| node.unreachable_for.is_zero() && node.stalled_for.is_zero();
        unless(!view.nodes.get(host).is_some_and(is_there), SplitWait::Behind(*host))?;
    }
    let report = report.as_ref().filter(|_| range.leader.is_some()).ok_or(SplitWait::NoReport)?;
    if let Some(node) = report.behind.first() {
        return Err(SplitWait::Behind(*node));
    }
    if let Some(node) = report.counting {
        return Err(SplitWait::Counting(node));
    }
    unless(report.loose_attachments > 0, SplitWait::LooseAttachments(report.loose_attachments))?;
    unless(failures.is_paused, SplitWait::Failed(failures.count))?;
    Ok(range)
}

/// The disk space that each node needs for the splits that it has not finished.
///
/// Both halves rewrite their part of the shared tables, which are deleted only afterwards. So a
/// range needs its own size once from the plan until its last foreign table is gone, however often
/// it splits meanwhile.
struct DiskBudget(BTreeMap<NodeId, u64>);

impl DiskBudget {
    fn new(view: &ClusterView) -> Self {
        let mut needed: BTreeMap<NodeId, u64> = BTreeMap::new();
        for range in view.ranges.values() {
            let members = range.membership.members.iter();
            for (_, node) in
                members.filter(|(id, _)| range.is_splitting || range.foreign.contains(id))
            {
                let bytes = needed.entry(*node).or_default();
                *bytes = bytes.saturating_add(range.bytes.unwrap_or_default());
            }
        }
        Self(needed)
    }

    /// Reserves the space for a split of `range` on all of its nodes, or on none.
    fn reserve(&mut self, view: &ClusterView, range: &Range) -> Result<(), SplitWait> {
        let mut after = Vec::new();
        for (id, node) in &range.membership.members {
            let more = range.bytes.filter(|_| !range.foreign.contains(id)).unwrap_or_default();
            let needed_bytes = self.0.get(node).copied().unwrap_or_default().saturating_add(more);
            let free_bytes = view.nodes.get(node).map_or(0, |node| node.room_bytes);
            if free_bytes <= needed_bytes {
                return Err(SplitWait::NoSpace { node: *node, needed_bytes, free_bytes });
            }
            after.push((*node, needed_bytes));
        }
        self.0.extend(after);
        Ok(())
    }
}
