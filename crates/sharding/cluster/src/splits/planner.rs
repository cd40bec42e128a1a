//! The planner of splits: decides which ranges (shards) split. It runs on the leader of the system
//! range (range 0), which stores the cluster's metadata as `Records`.
//!
//! It requests reports from the nodes only while a split is requested or planned, or after the
//! reports that the planner of replica moves gathers anyway have shown a large or busy range. So it
//! costs an idle cluster of small ranges nothing. If such a range turns out not to need a split,
//! the planner checks again a minute later, or when the cluster map (the list of nodes and ranges)
//! changes.
//!
//! Automatic splits happen in *rounds*: after one, a keyspace pauses for [`ROUND_PAUSE`].
//!
//! A split is *requested* by an operator, and *planned* once range 0 has the IDs for its new range.
//! The range's leader then executes it. A split's record is *stale* if no leader will ever act on
//! it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use holdfast_gateway::api::ApiError;
use holdfast_model::{ClusterMap, KeyspaceDescriptor, RangeId, millis};
use holdfast_placement::split::{ROUND_PAUSE, SplitCause};
use holdfast_runtime::{Backoff, Deadline, sleep};
use tokio::sync::watch;

use super::failures::FailedSplits;
use super::status::SplitStatus;
use super::{view, writes};
use crate::control::{ControlLoop, Trigger};
use crate::own_node::NodePhase;
use crate::shared::Context;
use crate::shared::cluster_view::NodeReports;
use crate::system_range::layout::Records;
use crate::system_range::store::ACCESS_TIMEOUT;
use crate::system_range::transaction::Transaction;
use crate::versions::SPLITS;

/// The shortest pause between two plans.
const PAUSE_MIN: Duration = Duration::from_millis(100);
/// The same for each range of the cluster, because a plan needs a report of every replica.
const PAUSE_PER_RANGE: Duration = Duration::from_micros(500);
/// The longest pause while a split is requested. It is reached if range 0 does not change.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// The shortest pause between two plans that only check for automatic splits.
const AUTOMATIC_PAUSE: Duration = Duration::from_secs(4);

/// The times of the latest rounds of automatic splits, by the ID of the keyspace. A new leader of
/// range 0 does not know them, and may begin one round early.
#[derive(Debug, Default)]
struct AutomaticRounds(BTreeMap<u64, Duration>);

impl AutomaticRounds {
    /// Returns the keyspaces whose next round is not due yet.
    fn resting(&mut self, now: Duration) -> BTreeSet<u64> {
        self.0.retain(|_, at| now.saturating_sub(*at) < ROUND_PAUSE);
        self.0.keys().copied().collect()
    }

    /// Notes the keyspaces with automatic splits that were `planned`. The round of a keyspace
    /// continues while some are `left` for the next transaction.
    fn note(&mut self, planned: &BTreeSet<u64>, left: &BTreeSet<u64>, now: Duration) {
        self.0.extend(planned.difference(left).map(|keyspace| (*keyspace, now)));
    }
}

/// The loop that plans the splits of all ranges.
pub(crate) struct SplitPlanner {
    context: Arc<Context>,
    status: Arc<SplitStatus>,
    automatic: AutomaticRounds,
    failed: FailedSplits,
    /// Whether the latest plan found nothing that should split, and no keyspace between two rounds.
    is_idle: bool,
    map_changes: watch::Receiver<Arc<ClusterMap>>,
    /// Whether a change of the map has triggered the current step.
    has_map_changed: bool,
    /// The delays between plans while a split is requested and the map does not change.
    backoff: Backoff,
    /// The earliest time of the next plan for automatic splits.
    next_plan: Deadline,
    /// The same while `is_idle` is set.
    next_idle_plan: Deadline,
}

impl SplitPlanner {
    pub(crate) fn new(context: &Arc<Context>, status: &Arc<SplitStatus>) -> Self {
        Self {
            context: context.clone(),
            status: status.clone(),
            automatic: AutomaticRounds::default(),
            failed: FailedSplits::default(),
            is_idle: false,
            map_changes: context.map.watch(),
            has_map_changed: false,
            backoff: Backoff::new(PAUSE_MIN, PAUSE_MAX),
            next_plan: Deadline::after(Duration::ZERO),
            next_idle_plan: Deadline::after(Duration::ZERO),
        }
    }

    /// Whether this node leads range 0, as far as it knows, the cluster version allows splits, and
    /// no disaster recovery is in progress. `recoveries()` returns a counter of recoveries, or
    /// `None` during one.
    fn is_planner(&self) -> bool {
        self.context.own.phase() == NodePhase::Serving
            && self.context.own.recoveries().is_some()
            && self.context.system_range.peek().cluster_version() >= SPLITS
            && self.context.registry.hosted().get(&RangeId(0)).is_some_and(|hosted| hosted.leads())
    }

    /// Whether a split is requested or planned, or a keyspace lacks requested ranges.
    fn has_requests(&self) -> bool {
        let lacks = |one: &KeyspaceDescriptor| {
            // A restore has swapped this keyspace out, and it no longer serves clients.
            let was_replaced = one.suspended && one.original_name.is_some();
            one.splits.may_split() && one.ranges < one.ranges_requested && !was_replaced
        };
        !self.context.system_range.peek().splits.is_empty()
            || self.context.map.peek().keyspaces.values().any(lacks)
    }

    /// Deletes stale records and plans as many splits as one transaction takes.
    async fn plan_once(&mut self) -> Result<(), ApiError> {
        // Gather the reports after reading the records. For each finished split in the records,
        // they then show whether its halves still share files.
        let records = self.context.system_range.load();
        self.failed.observe(&records, self.context.clock.monotonic());
        let mut reports = NodeReports::default();
        self.context.reporter.gather(&records, &mut reports).await;
        let now_ms = millis(reports.now);
        let (known, resting) =
            (records.clone(), self.automatic.resting(self.context.clock.monotonic()));
        let is_between_rounds = !resting.is_empty();
        let failures = self.failed.by_range(self.context.clock.monotonic());
        // It takes a while with many ranges, and clients are served on this thread.
        let planned =
            self.context.pool.run(move || view::plan(&known, &reports, &resting, &failures));
        let Ok(plan) = planned.await else { return Ok(()) };
        self.is_idle = plan.splits.is_empty() && plan.waiting.is_empty() && !is_between_rounds;
        self.status.set_waiting(plan.waiting);
        let mut all = Transaction::new(&records);
        for stale in records.splits.keys().filter_map(|id| writes::delete_stale(&records, *id)) {
            if !all.append(stale) {
                break;
            }
        }
        let (begun, left) =
            plan.splits.split_at(writes::plan(&records, &plan.splits, now_ms, &mut all));
        if all.is_empty() {
            return Ok(());
        }
        // A simulation may pause the task here.
        holdfast_runtime::stall_point("driver plans splits").await;
        if !self.context.system_range.commit(&records, all, Deadline::after(ACCESS_TIMEOUT)).await?
        {
            tracing::debug!("range 0 has changed since the plan of splits");
            return Ok(());
        }
        let now = self.context.clock.monotonic();
        self.automatic.note(&automatic(&records, begun), &automatic(&records, left), now);
        for (range, cause) in begun {
            tracing::info!(%range, ?cause, "splitting the range");
            // Records that a simulation has reached this state.
            holdfast_env::sometimes!(SPLIT_PLANNED);
        }
        Ok(())
    }
}

impl ControlLoop for SplitPlanner {
    fn first_trigger(&self) -> Trigger {
        Trigger::Round
    }

    async fn while_waiting(&mut self) {
        self.has_map_changed = self.map_changes.changed().await.is_ok();
    }

    /// Plans splits while this node leads range 0.
    async fn step(&mut self) -> Trigger {
        // On every node, so that a new leader of range 0 keeps the pauses.
        self.failed.observe(&self.context.system_range.peek(), self.context.clock.monotonic());
        if std::mem::take(&mut self.has_map_changed) {
            // A new node or another setting may make a split due.
            self.is_idle = false;
            self.backoff.reset();
        }
        let is_planner = self.is_planner();
        let trigger = if is_planner && self.has_requests() {
            self.next_plan = Deadline::after(Duration::ZERO);
            Trigger::After(self.backoff.advance())
        } else {
            self.backoff.reset();
            if !(is_planner && self.context.reporter.has_split_candidates()) {
                self.status.set_waiting(BTreeMap::new());
                self.is_idle = false;
                return Trigger::Round;
            }
            let due = if self.is_idle { self.next_idle_plan } else { self.next_plan };
            if !due.has_passed() {
                return Trigger::Round;
            }
            self.next_plan = Deadline::after(AUTOMATIC_PAUSE);
            Trigger::Round
        };
        self.next_idle_plan = Deadline::after(ROUND_PAUSE);
        if let Err(error) = self.plan_once().await {
            tracing::debug!(%error, "splits are not planned now");
        }
        let ranges = u32::try_from(self.context.map.peek().ranges.len()).unwrap_or(u32::MAX);
        sleep((PAUSE_PER_RANGE * ranges).clamp(PAUSE_MIN, PAUSE_MAX)).await;
        trigger
    }
}

/// Returns the IDs of the keyspaces for which `splits` has an automatic one.
fn automatic(records: &Records, splits: &[(RangeId, SplitCause)]) -> BTreeSet<u64> {
    let automatic = splits.iter().filter(|(_, cause)| cause.is_automatic());
    automatic.filter_map(|(range, _)| Some(records.published(*range)?.keyspace_id)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keyspace_rests_for_a_minute_once_its_whole_round_is_planned() {
        let (mut rounds, second) = (AutomaticRounds::default(), Duration::from_secs(1));
        rounds.note(&[1, 2].into(), &[2, 3].into(), second);
        assert_eq!(rounds.resting(60 * second), [1].into());
        assert_eq!(rounds.resting(61 * second), BTreeSet::new());
    }
}
