//! One state of the model checker for replica *moves*, which add and remove the replicas of a range
//! (a shard with its own Raft group).
//!
//! A move involves two Raft groups, which can disagree. The *planner* writes the move into range 0,
//! the cluster's metadata, and the range's leader executes it by changing its own membership. A
//! `World` therefore has both groups, the nodes' disks, and the requests in flight.
//!
//! Range 0 has a record for each replica. It refers to memberships by their *position*, their index
//! in the range's log. For example, a move replaces replica 3 with replica 4:
//! 1. The membership is at position 0, so the move and the record of replica 4 get `planned_on: 0`.
//!    The leader may add replica 4 only while that membership is current.
//! 2. Replica 4 becomes a learner at position 1. Position 2 is joint, and position 3 lacks replica
//!    3.
//! 3. The leader writes `removed_at: 3` to the record of replica 3, whose node may now destroy it.
//!
//! A `Scenario` lists the initial nodes (`founders`), the possible faults, and the *phases*: the
//! configurations that the operators request one after another.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use holdfast_model::{LogIndex, NodeId, RangeId, ReplicaId};

use super::Scenario;
use crate::vote::majority;
use crate::{
    ClusterView, Membership, Node, NodeState, PlannedMove, Range, RangeRecords, Reason, plan_moves,
};

pub(super) const RANGE: RangeId = RangeId(1);

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct World {
    pub committed: Membership,
    /// A proposed membership that is not committed.
    pub tail: Option<Membership>,
    pub leader: Option<ReplicaId>,
    /// The learners that have caught up.
    pub caught_up: BTreeSet<ReplicaId>,
    /// The replicas that exist on disks.
    pub disks: BTreeMap<ReplicaId, NodeId>,
    /// The highest ID of a replica that each node has removed. The node refuses to create one with
    /// this ID or a lower one, so that a late request cannot bring it back.
    pub highest_removed: BTreeMap<NodeId, ReplicaId>,
    /// Requests to create a replica that are in flight.
    pub in_flight: BTreeMap<ReplicaId, NodeId>,
    /// The range's planned move and replica records in range 0.
    pub records: RangeRecords,
    /// The membership that the leader has published in range 0.
    pub published: Membership,
    /// The planned move as seen by the nodes whose copy of range 0 is outdated.
    pub old_copies: BTreeMap<NodeId, Option<PlannedMove>>,
    /// The index of the scenario's current phase: the configuration that operators want.
    pub phase: usize,
    pub dead: BTreeSet<NodeId>,
    pub removed: BTreeSet<NodeId>,
    /// The number of elections so far that were held although the range had a leader.
    pub elections: u8,
    /// Whether a node has died during the current joint membership.
    pub died_in_joint: bool,
    /// Whether a dead node has come back.
    pub has_returned: bool,
    /// The replicas that were found damaged, and no longer take part in Raft.
    pub retired: BTreeSet<ReplicaId>,
    /// A leader that was replaced and does not know it, with the membership it knows.
    pub deposed: Option<(ReplicaId, Membership)>,
}

impl World {
    pub fn new(scenario: &Scenario) -> Self {
        let members: BTreeMap<_, _> =
            scenario.founders.iter().map(|node| (ReplicaId(*node), NodeId(*node))).collect();
        let voters = vec![members.keys().copied().collect()];
        let committed = Membership { position: LogIndex(0), voters, members: members.clone() };
        let leader = members.keys().next().copied();
        Self { published: committed.clone(), committed, leader, disks: members, ..Self::default() }
    }

    /// Returns the newest membership in the log, committed or not.
    pub fn last(&self) -> &Membership {
        self.tail.as_ref().unwrap_or(&self.committed)
    }

    pub fn is_up(&self, node: NodeId) -> bool {
        !self.dead.contains(&node) && !self.removed.contains(&node)
    }

    /// Whether the replica takes part in its group.
    pub fn is_alive(&self, replica: ReplicaId) -> bool {
        self.disks.get(&replica).is_some_and(|node| self.is_up(*node))
            && !self.retired.contains(&replica)
    }

    pub fn has_quorum(&self, membership: &Membership) -> bool {
        membership.voters.iter().all(|set| {
            let alive = set.iter().filter(|id| self.is_alive(**id)).count();
            alive >= majority(set.len())
        })
    }

    pub fn can_continue(&self) -> bool {
        self.has_quorum(&self.committed) && self.has_quorum(self.last())
    }

    /// All memberships that any replica or record has.
    pub fn memberships(&self) -> impl Iterator<Item = &Membership> {
        let deposed = self.deposed.iter().map(|(_, membership)| membership);
        [&self.committed, &self.published].into_iter().chain(&self.tail).chain(deposed)
    }

    /// Returns all planned moves that any node sees.
    pub fn planned_moves(&self) -> impl Iterator<Item = &PlannedMove> {
        self.records.planned_move.iter().chain(self.old_copies.values().flatten())
    }

    pub fn replicas(&self) -> BTreeSet<ReplicaId> {
        let members = self.memberships().flat_map(|m| m.members.keys());
        let planned = self
            .planned_moves()
            .flat_map(|planned_move| planned_move.add.keys().chain(&planned_move.remove));
        let known =
            self.disks.keys().chain(self.in_flight.keys()).chain(self.records.replicas.keys());
        members.chain(planned).chain(known).chain(self.highest_removed.values()).copied().collect()
    }

    /// Returns every position that a membership or a record refers to.
    pub fn positions(&self) -> BTreeSet<LogIndex> {
        let memberships = self.memberships().map(|membership| membership.position);
        let records = self.records.replicas.values();
        let records =
            records.flat_map(|record| record.planned_on.into_iter().chain(record.removed_at));
        memberships
            .chain(records)
            .chain(self.planned_moves().map(|planned_move| planned_move.planned_on))
            .collect()
    }

    /// The view of the planner, which leads range 0 and sees it as it is.
    pub fn cluster_view(&self, scenario: &Scenario) -> ClusterView {
        let phase = scenario.phases[self.phase];
        let state = |id: u64| {
            if self.removed.contains(&NodeId(id)) {
                NodeState::Removed
            } else if phase.absent.contains(&id) {
                NodeState::Joining
            } else if phase.leaving.contains(&id) {
                NodeState::Draining
            } else {
                NodeState::Active
            }
        };
        let node = |id: u64| Node {
            state: state(id),
            zone: String::new(),
            weight_milli: 1_000,
            weight_changed_at: None,
            maintained_until: None,
            unreachable_for: Duration::from_secs(u64::from(!self.is_up(NodeId(id)))),
            is_heard_by_others: false,
            stalled_for: Duration::ZERO,
            predecessor: None,
            has_joined: false,
            room_bytes: u64::MAX,
        };
        let range = Range {
            replicas_wanted: phase.replicas,
            membership: self.published.clone(),
            records: self.records.clone(),
            retired: self.retired.clone(),
            caught_up: self.caught_up.clone(),
            ..Range::default()
        };
        ClusterView {
            nodes: (1..=scenario.nodes).map(|id| (NodeId(id), node(id))).collect(),
            ranges: [(RANGE, range)].into(),
            unbootstrapped: Vec::new(),
            next_replica: ReplicaId(self.replicas().last().map_or(0, |id| id.0 + 1)),
            dead_after: Duration::from_secs(1),
            now: Duration::ZERO,
        }
    }

    /// Whether nothing is left to do: directories, members and active records are the same.
    pub fn is_quiescent(&self, scenario: &Scenario) -> bool {
        let members = &self.committed.members;
        let on_living = |replicas: &BTreeMap<ReplicaId, NodeId>| -> Vec<ReplicaId> {
            let living = replicas.iter().filter(|(_, node)| self.is_up(**node));
            living.map(|(id, _)| *id).collect()
        };
        let records = self.records.replicas.iter();
        let is_leftover = |(id, record): (&ReplicaId, &crate::ReplicaRecord)| {
            // Evidence waits until its node is back.
            if record.is_active() { !members.contains_key(id) } else { self.is_up(record.node) }
        };
        let is_quiet = self.tail.is_none()
            && !self.committed.is_joint()
            && self.in_flight.is_empty()
            && self.published == self.committed
            && on_living(&self.disks) == on_living(members)
            && !records.into_iter().any(is_leftover);
        is_quiet && self.has_nothing_to_plan(scenario)
    }

    /// Whether the planner has no move to plan, or only moves that need more nodes.
    fn has_nothing_to_plan(&self, scenario: &Scenario) -> bool {
        let view = self.cluster_view(scenario);
        let plan = plan_moves(&view);
        let waits = plan.waiting.get(&RANGE);
        let phase = scenario.phases[self.phase];
        let learners = self.committed.learners().count();
        if !plan.decisions.is_empty() {
            return false;
        }
        if let Some(planned_move) = &self.records.planned_move {
            let taking = view.nodes.values().filter(|node| node.takes_replicas(view.dead_after));
            let rests =
                planned_move.remove.is_empty() && planned_move.add.len() == 1 && learners == 1;
            return rests && self.committed.members.len() == 2 && taking.count() == 2;
        }
        let is_good = |(id, node): (&ReplicaId, &NodeId)| {
            self.is_alive(*id) && !phase.leaving.contains(&node.0)
        };
        let members = &self.committed.members;
        let is_whole = members.iter().all(is_good) && members.len() == phase.replicas;
        let needs_nodes = matches!(
            waits,
            Some(
                Reason::TooFewNodes { .. }
                    | Reason::NodeIsDown(_)
                    | Reason::NodeIsJoining(_)
                    | Reason::MostNodesAreUnreachable
            )
        );
        learners == 0 && (is_whole || needs_nodes)
    }

    /// Returns the rule of safety that this state breaks.
    pub fn fault(&self, scenario: &Scenario) -> Option<String> {
        for membership in [Some(&self.committed), self.tail.as_ref()].into_iter().flatten() {
            for (id, node) in &membership.members {
                if membership.is_voter(*id) && !self.disks.contains_key(id) {
                    return Some(format!("voter {id} was destroyed: {membership:?}"));
                }
                if membership.is_voter(*id) && self.removed.contains(node) {
                    return Some(format!("voter {id} is on a removed node: {membership:?}"));
                }
                let removed_at = self.records.replicas.get(id).and_then(|r| r.removed_at);
                if removed_at.is_some_and(|position| position < membership.position) {
                    return Some(format!("evidence against the member {id}: {membership:?}"));
                }
            }
            let voters = membership.last_voters();
            if scenario.founders.len() == 1 && !membership.is_joint() && voters.len() == 2 {
                return Some(format!("two voters on the way to three: {membership:?}"));
            }
            if voters.len() + usize::from(scenario.damaged > 0) < scenario.voters_min() {
                return Some(format!("too few voters: {membership:?}"));
            }
        }
        let tail = self.tail.as_ref().filter(|tail| !tail.is_joint());
        if let (Some(tail), Some(leader)) = (tail, self.leader)
            && !tail.is_voter(leader)
        {
            return Some(format!("proposed by {leader}, which is no voter of it: {tail:?}"));
        }
        let is_stuck = self.committed.is_joint() && !self.can_continue();
        let could_continue = self.has_quorum(&self.published) && !self.has_quorum(&self.committed);
        (is_stuck && could_continue).then(|| format!("no quorum: {:?}", self.committed))
    }
}
