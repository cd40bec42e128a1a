//! The planner of moves: decides which replicas are added, moved and removed.
//!
//! It runs on the leader of the system range (range 0). Each round gathers the reports of all
//! nodes, plans on them and on `Records`, a copy of the cluster's metadata in range 0, and writes
//! the resulting *decisions*, such as to begin or cancel a move. A *report* describes a node and
//! its ranges. The `placement` crate computes the plan. A *move* changes the nodes on which a range
//! (shard) has its replicas.
//!
//! Invariants:
//! * A decision allocates ids or changes a node's state. It is planned from one copy of range 0 and
//!   written by [`SystemStore::decide`], so no two decisions are made on different views.
//! * The planner keeps no state that the next one would need: everything follows from range 0 and
//!   from the reports of the nodes.
//!
//! [`SystemStore::decide`]: crate::system_range::store::SystemStore::decide

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use holdfast_gateway::api::ApiError;
use holdfast_model::{NodeId, RangeId};
use holdfast_placement::{
    ClusterView, Decision, NodeState, Plan, TrafficChangeDetector, plan_moves,
};
use holdfast_runtime::Deadline;
use holdfast_wire::system::v1::{NodeRecord, node_record};

use super::waits::MoveWaitReasons;
use super::{superseded, traffic};
use crate::control::{ControlLoop, Trigger};
use crate::own_node::NodePhase;
use crate::shared::Context;
use crate::shared::cluster_view::{NodeReports, RangeSizes, cluster_view};
use crate::shared::succession;
use crate::system_range::convert;
use crate::system_range::layout::Records;
use crate::system_range::store::ACCESS_TIMEOUT;
use crate::system_range::transaction::{Transaction, transaction_for};

/// Pause between two plans.
const ROUND: Duration = Duration::from_secs(1);
/// Longest wait of a new planner for the first report of every reachable node. Without these
/// reports, it does not know the sizes of the ranges.
const FIRST_REPORTS_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of joining nodes that become active in one round.
const ACTIVATIONS_MAX: usize = 16;

/// The in-memory state of a planner. It is reset with each change of range 0's leader.
#[derive(Default)]
struct PlannerState {
    /// The time at which this node began to plan.
    since: Option<Duration>,
    /// The latest reports of the nodes, and for how long each unreachable node has been so.
    node_reports: NodeReports,
    /// The last known size of each range.
    sizes: RangeSizes,
    /// Decides when the request rates of the ranges, which range 0 records for balancing, must be
    /// replaced with new measurements.
    drift: TrafficChangeDetector,
    /// The input of the last plan, if nothing was left to do or to wait for.
    settled: Option<(Arc<Records>, NodeReports)>,
}

impl PlannerState {
    /// Returns for how long this node has been the planner, including the pause before its first
    /// plan. It also caps each node's unreachable time at that, because an earlier fault may have
    /// been in the connections of the previous planner, or of this node.
    fn time_as_planner(&mut self, now: Duration) -> Duration {
        let planned_for = now.saturating_sub(*self.since.get_or_insert(now)) + ROUND;
        let downtimes = self.node_reports.downtimes.values_mut();
        downtimes.for_each(|downtime| *downtime = (*downtime).min(planned_for));
        planned_for
    }

    /// Whether a plan on `records` would equal the last one. It never does while a node is
    /// unreachable, because that node's unreachable time keeps growing.
    fn is_settled(&self, records: &Records) -> bool {
        self.settled.as_ref().is_some_and(|(known, node_reports)| {
            known.revision == records.revision
                && node_reports.reports == self.node_reports.reports
                && node_reports.downtimes == self.node_reports.downtimes
        })
    }
}

/// Returns the plan of `placement`, plus the decisions to delete *orphans*: the records of replicas
/// whose range was dropped and whose node was removed.
fn plan(records: &Records, node_reports: &NodeReports, sizes: &mut RangeSizes) -> Option<Plan> {
    let mut view = cluster_view(records, node_reports)?;
    sizes.complete(&mut view);
    let mut plan = plan_moves(&view);
    plan.decisions.extend(orphans(records, &view));
    Some(plan)
}

/// The loop that plans the moves of all ranges.
pub(crate) struct MovePlanner {
    context: Arc<Context>,
    /// The reasons why ranges wait, for `cluster status`.
    waits: Arc<MoveWaitReasons>,
    planner_state: PlannerState,
}

impl MovePlanner {
    pub(crate) fn new(context: &Arc<Context>, waits: &Arc<MoveWaitReasons>) -> Self {
        Self {
            context: context.clone(),
            waits: waits.clone(),
            planner_state: PlannerState::default(),
        }
    }

    /// Whether this node leads range 0, as far as it knows, and no recovery is in progress.
    fn is_planner(&self) -> bool {
        let hosted = self.context.registry.hosted();
        self.context.own.phase() == NodePhase::Serving
            // `recoveries()` is `None` during a recovery from a lost majority.
            && self.context.own.recoveries().is_some()
            && hosted.get(&RangeId(0)).is_some_and(|h| h.leads())
    }

    async fn plan_once(&self, planner_state: &mut PlannerState) {
        self.context
            .reporter
            .gather(&self.context.system_range.load(), &mut planner_state.node_reports)
            .await;
        self.record_traffic(planner_state).await;
        // Load statistics differ in each report, so the input of an idle cluster would never seem
        // unchanged.
        planner_state.node_reports.forget_measurements();
        // Load the records again: reports can be slow, and a plan on outdated members is invalid.
        let records = self.context.system_range.load();
        let now = self.context.clock.monotonic();
        // Prunes the list of recently cancelled moves, which operators can see.
        self.waits.cancelled.lock().forget(&records, now);
        let planned_for = planner_state.time_as_planner(now);
        if planned_for < FIRST_REPORTS_TIMEOUT
            && !has_all_reports(&records, &planner_state.node_reports)
        {
            return;
        }
        if planner_state.is_settled(&records) {
            return;
        }
        let known = records.clone();
        let node_reports = planner_state.node_reports.clone();
        let mut sizes = std::mem::take(&mut planner_state.sizes);
        // It takes a while in a large cluster, and clients are served on this thread.
        let planned = self
            .context
            .pool
            .run(move || (plan(&known, &node_reports, &mut sizes), sizes, node_reports));
        let Ok((plan, sizes, node_reports)) = planned.await else { return };
        planner_state.sizes = sizes;
        let Some(plan) = plan else { return };
        if let Err(error) = self.write_decisions(&records, &node_reports, &plan.decisions).await {
            tracing::debug!(%error, "decisions are not made now");
        }
        let is_settled = is_settled(&records, &node_reports, &plan);
        self.waits.set_planned(plan.waiting, records.nodes.len());
        planner_state.settled = is_settled.then_some((records, node_reports));
    }

    /// Replaces the request rates in range 0 if they are outdated. The next round retries.
    async fn record_traffic(&self, planner_state: &mut PlannerState) {
        let records = self.context.system_range.load();
        let now = self.context.clock.monotonic();
        let write = traffic::next_record(
            &records,
            &planner_state.node_reports,
            &mut planner_state.drift,
            now,
        );
        let Some(write) = write else { return };
        match self
            .context
            .system_range
            .commit(&records, write, Deadline::after(ACCESS_TIMEOUT))
            .await
        {
            Ok(true) => {
                planner_state.drift = TrafficChangeDetector::default();
                tracing::info!("recorded changed request rates for balancing");
            }
            outcome => tracing::debug!(?outcome, "request rates are not recorded now"),
        }
    }

    /// Writes what was decided on `records`: it activates joining nodes, removes a node that a new
    /// one at its address has superseded, deletes an obsolete record of such a succession, and adds
    /// as many `decisions` as fit one transaction. The next round plans the others again.
    ///
    /// # Errors
    /// Range 0 cannot be written, or it is not known whether it was.
    async fn write_decisions(
        &self,
        records: &Records,
        node_reports: &NodeReports,
        decisions: &[Decision],
    ) -> Result<(), ApiError> {
        let mut all =
            succession::next_deletion(records).unwrap_or_else(|| Transaction::new(records));
        let mut ready_to_activate = ready_to_activate(records, node_reports);
        ready_to_activate.truncate(ACTIVATIONS_MAX);
        let removed = superseded::next_removal(records, node_reports);
        for (id, record) in ready_to_activate.iter().chain(&removed) {
            all.put_node(records, id.0, record);
        }
        let made =
            decisions.iter().take_while(|decision| all.append(transaction_for(records, decision)));
        let made = made.count();
        if all.is_empty() {
            return Ok(());
        }
        holdfast_runtime::stall_point("driver writes its plan").await;
        if !self.context.system_range.commit(records, all, Deadline::after(ACCESS_TIMEOUT)).await? {
            tracing::debug!("range 0 has changed since the plan");
            return Ok(());
        }
        for (node, _) in &ready_to_activate {
            tracing::info!(%node, "node joined the cluster");
        }
        if let Some((node, _)) = removed {
            tracing::info!(%node, "removed a lost node whose peer address a new node has taken");
        }
        let now = self.context.clock.monotonic();
        for decision in decisions.iter().take(made) {
            log(decision);
            self.waits.cancelled.lock().note(records, decision, now);
        }
        Ok(())
    }
}

impl ControlLoop for MovePlanner {
    fn first_trigger(&self) -> Trigger {
        Trigger::Tick(ROUND)
    }

    /// Plans for all ranges while this node leads range 0.
    async fn step(&mut self) -> Trigger {
        let mut planner_state = std::mem::take(&mut self.planner_state);
        if self.is_planner() && self.context.system_range.peek().allows_moves() {
            self.plan_once(&mut planner_state).await;
            self.planner_state = planner_state;
        } else {
            self.waits.set_planned(BTreeMap::new(), 0);
            self.context.transport.close_report_connections();
        }
        Trigger::Tick(ROUND)
    }
}

/// Whether nothing is left to do, and nothing is waiting for time to pass.
fn is_settled(records: &Records, node_reports: &NodeReports, plan: &Plan) -> bool {
    let is_calm = plan.decisions.is_empty() && plan.waiting.is_empty();
    is_calm
        && succession::next_deletion(records).is_none()
        && records.moves.is_empty()
        && ready_to_activate(records, node_reports).is_empty()
}

/// Whether every reachable node that has replicas, or may get some, has reported.
fn has_all_reports(records: &Records, node_reports: &NodeReports) -> bool {
    let mut nodes = records.nodes.iter().filter(|(_, record)| {
        matches!(convert::node_state(&record.value), NodeState::Active | NodeState::Draining)
    });
    nodes.all(|(id, _)| {
        let id = NodeId(*id);
        node_reports.reports.contains_key(&id) || node_reports.downtimes.contains_key(&id)
    })
}

/// Returns the joining nodes that have reported under their new ids, with their next records.
fn ready_to_activate(records: &Records, node_reports: &NodeReports) -> Vec<(NodeId, NodeRecord)> {
    let joining = records.nodes.iter().filter(|(id, record)| {
        let id = NodeId(**id);
        convert::node_state(&record.value) == NodeState::Joining
            && node_reports.reports.contains_key(&id)
            && !node_reports.downtimes.contains_key(&id)
    });
    let active = |record: &NodeRecord| {
        let state = node_record::State::Active.into();
        NodeRecord { state, ..record.clone() }
    };
    joining.map(|(id, record)| (NodeId(*id), active(&record.value))).collect()
}

/// Returns the decisions to forget replicas of dropped ranges that were on nodes which are removed:
/// no other node deletes that evidence.
fn orphans(records: &Records, view: &ClusterView) -> Vec<Decision> {
    let is_removed =
        |node: &NodeId| view.nodes.get(node).is_some_and(|n| n.state == NodeState::Removed);
    let replicas =
        records.replicas.iter().map(|(id, record)| (id, convert::replica(&record.value)));
    let orphans = replicas.filter(|(_, replica)| {
        // Until the drop has finished, the record says that the replica may still serve.
        let is_dropped = !records.ranges.contains_key(&replica.range);
        is_dropped && !replica.is_active() && is_removed(&replica.node)
    });
    orphans.map(|(id, _)| Decision::Forget(*id)).collect()
}

fn log(decision: &Decision) {
    match decision {
        Decision::Move { range, planned_move, .. } => {
            let (add, remove, cause) =
                (&planned_move.add, &planned_move.remove, planned_move.cause);
            tracing::info!(%range, ?cause, ?add, ?remove, "moving replicas of the range");
        }
        Decision::Withdraw { range, reason } => {
            tracing::info!(%range, %reason, "cancelled the planned replica move");
        }
        Decision::Forget(replica) => tracing::debug!(%replica, "replica is forgotten"),
    }
}

#[cfg(test)]
mod tests {
    use holdfast_model::ReplicaId;
    use holdfast_placement::Reason;
    use holdfast_wire::peer::v1::{LedRange, NodeReport};
    use holdfast_wire::system::v1::{
        Cluster, KeyspaceRecord, RangeRecord, ReplicaRecord, replica_record,
    };
    use holdfast_wire::v1;
    use prost::Message;

    use super::*;
    use crate::system_range::layout::{self, Versioned};

    fn records(states: &[node_record::State]) -> Records {
        let cluster = Some(Versioned { value: Cluster::default(), revision: 1 });
        let mut records = Records { cluster, ..Records::default() };
        for (id, state) in (1..).zip(states) {
            let value = NodeRecord { state: (*state).into(), ..NodeRecord::default() };
            records.nodes.insert(id, Versioned { value, revision: 1 });
        }
        records
    }

    #[test]
    fn a_joining_node_becomes_active_once_it_has_spoken() {
        let records = records(&[node_record::State::Active, node_record::State::Joining]);
        let mut node_reports = NodeReports::default();
        assert!(ready_to_activate(&records, &node_reports).is_empty());
        assert!(!has_all_reports(&records, &node_reports));
        node_reports.reports = [1, 2].map(|id| (NodeId(id), NodeReport::default())).into();
        assert!(has_all_reports(&records, &node_reports));
        let arrived_now = ready_to_activate(&records, &node_reports);
        assert_eq!(arrived_now.len(), 1);
        assert_eq!(
            (arrived_now[0].0, arrived_now[0].1.state()),
            (NodeId(2), node_record::State::Active)
        );
        node_reports.downtimes.insert(NodeId(2), Duration::from_secs(1));
        assert!(ready_to_activate(&records, &node_reports).is_empty(), "it has gone again");
    }

    /// Returns the number of moves on two nodes while a keyspace is being created. Node 1 leads
    /// eight of its ranges, and those on the nodes `leaderless` have no leader yet.
    fn moves_in_a_creation(leaderless: &[u64]) -> usize {
        let mut records = records(&[node_record::State::Active; 2]);
        for (id, record) in &mut records.nodes {
            record.value.node = Some(v1::Node { id: *id, weight_milli: 1_000, ..<_>::default() });
        }
        let range = |(id, node_id): (u64, &u64)| {
            let replicas = vec![v1::Replica { id, node_id: *node_id, voter: true }];
            v1::Range { id, keyspace_id: 1, replicas, ..<_>::default() }
        };
        let planned: Vec<_> = (1..).zip([1; 8].iter().chain(leaderless)).map(range).collect();
        let mut set = |key: &[u8], value: &[u8]| records.set(key, Some(value), 1).unwrap();
        let mut report = NodeReport { room_bytes: 1 << 40, ..<_>::default() };
        for range in planned.iter().take(8) {
            let id = range.id;
            let range = v1::Range { leader_node_id: 1, membership_index: 1, ..range.clone() };
            layout::replica_records(&range).into_iter().for_each(|(key, value)| set(&key, &value));
            let record = RangeRecord { range: Some(range) };
            set(&layout::range_key(RangeId(id)), &record.encode_to_vec());
            report.led.push(LedRange { range_id: id, term: 1, ..<_>::default() });
        }
        let keyspace = Some(v1::Keyspace { id: 1, replication_factor: 1, ..<_>::default() });
        let keyspace = KeyspaceRecord { keyspace, creating: true, planned, ..<_>::default() };
        set(&layout::keyspace_key("new"), &keyspace.encode_to_vec());
        let node_reports = NodeReports { reports: [(NodeId(1), report)].into(), ..<_>::default() };
        plan(&records, &node_reports, &mut RangeSizes::default()).unwrap().decisions.len()
    }

    #[test]
    fn new_ranges_count_as_load_before_they_have_a_leader() {
        assert_eq!(moves_in_a_creation(&[2; 8]), 0);
    }

    #[test]
    fn a_creation_that_never_ends_does_not_stop_balance() {
        assert!(moves_in_a_creation(&[1]) > 0);
    }

    #[test]
    fn a_new_planner_counts_no_silence_from_before_its_time() {
        let mut planner_state = PlannerState::default();
        let mut downtime = |second, unreachable_for| {
            planner_state
                .node_reports
                .downtimes
                .insert(NodeId(4), Duration::from_secs(unreachable_for));
            planner_state.time_as_planner(Duration::from_secs(second));
            planner_state.node_reports.downtimes[&NodeId(4)].as_secs()
        };
        assert_eq!([downtime(1_000, 400), downtime(1_100, 500), downtime(1_200, 7)], [1, 101, 7]);
    }

    #[test]
    fn a_settled_cluster_is_planned_again_once_something_changes() {
        let mut records = records(&[node_record::State::Active]);
        let mut node_reports = NodeReports::default();
        node_reports.reports.insert(NodeId(1), NodeReport::default());
        let plan = plan(&records, &node_reports, &mut RangeSizes::default()).unwrap();
        assert!(is_settled(&records, &node_reports, &plan));
        let settled = Some((Arc::new(records.clone()), node_reports.clone()));
        let mut planner_state = PlannerState { node_reports, settled, ..PlannerState::default() };
        planner_state.node_reports.now += Duration::from_secs(1);
        assert!(planner_state.is_settled(&records), "only time has passed");
        planner_state.node_reports.downtimes.insert(NodeId(1), Duration::from_secs(1));
        assert!(!planner_state.is_settled(&records));
        planner_state.node_reports.downtimes.clear();
        records.revision += 1;
        assert!(!planner_state.is_settled(&records));
        let waiting = [(RangeId(1), Reason::Queued)].into();
        assert!(!is_settled(
            &records,
            &planner_state.node_reports,
            &Plan { waiting, ..Plan::default() }
        ));
    }

    #[test]
    fn evidence_of_dropped_ranges_is_forgotten_only_for_nodes_that_never_return() {
        let mut records = records(&[node_record::State::Active, node_record::State::Removed]);
        for (id, node_id) in [(1_000, 1), (1_001, 2)] {
            let state = replica_record::State::Removed.into();
            let value = ReplicaRecord { range_id: 7, node_id, state, ..ReplicaRecord::default() };
            records.replicas.insert(ReplicaId(id), Versioned { value, revision: 1 });
        }
        let view = cluster_view(&records, &NodeReports::default()).unwrap();
        assert_eq!(orphans(&records, &view), [Decision::Forget(ReplicaId(1_001))]);
        records.ranges.insert(RangeId(7), Versioned { value: Default::default(), revision: 1 });
        assert_eq!(orphans(&records, &view), [], "the drop waits for the range to close");
    }
}
