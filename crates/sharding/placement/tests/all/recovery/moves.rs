//! The planner, the range's leader and the cleanup of nodes, which carry out the crate's decisions.

use std::collections::BTreeSet;
use std::time::Duration;

use holdfast_model::{LogIndex, NodeId, ReplicaId};
use holdfast_placement::{
    self as placement, ClusterView, Decision, DestroyVerdict, MoveInputs, MoveStep, NodeState,
    Peer, destroy, may_create, plan_moves, step,
};

use super::raft::Replica;
use super::world::{Flaw, RANGE, World};
use crate::cluster::range_with;

impl World {
    /// Whether the loops that move and destroy replicas run on `node`.
    fn may_move(&self, node: NodeId) -> bool {
        self.reaches_system_range(node) && self.nodes[&node].fence.is_none()
    }

    /// Lets the planner decide, if it runs on `node`.
    pub fn plan(&mut self, node: NodeId) {
        if !self.may_move(node) {
            return;
        }
        for decision in plan_moves(&self.cluster_view(node)).decisions {
            self.note(format_args!("the planner decides {decision:?}"));
            self.system.decisions += 1;
            match decision {
                Decision::Move { planned_move, records, .. } => {
                    for id in planned_move.add.keys() {
                        if id.0 >= self.system.next_replica {
                            self.check_unused(*id);
                            self.system.next_replica = id.0 + 1;
                        }
                    }
                    self.system.records.planned_move = Some(planned_move);
                    self.system.records.replicas.extend(records);
                }
                Decision::Withdraw { .. } => self.system.records.planned_move = None,
                Decision::Forget(replica) => drop(self.system.records.replicas.remove(&replica)),
            }
        }
    }

    fn cluster_view(&self, planner: NodeId) -> ClusterView {
        let node = |id: &NodeId| {
            let is_removed = self.system.removed.contains(id);
            let is_silent = self.cut_off.contains(id) != self.cut_off.contains(&planner);
            let state = match (is_removed, self.draining == Some(*id)) {
                (true, _) => NodeState::Removed,
                (false, true) => NodeState::Draining,
                (false, false) => NodeState::Active,
            };
            let node = placement::Node {
                state,
                has_joined: false,
                zone: String::new(),
                weight_milli: 1_000,
                weight_changed_at: None,
                maintained_until: None,
                // The silence of a removed node is not measured.
                unreachable_for: Duration::from_secs(u64::from(is_silent && !is_removed)),
                is_heard_by_others: false,
                stalled_for: Duration::ZERO,
                predecessor: None,
                room_bytes: u64::MAX,
            };
            (*id, node)
        };
        let range = placement::Range {
            replicas_wanted: self.replicas_wanted,
            records: self.system.records.clone(),
            ..range_with(self.system.copy.1.clone())
        };
        ClusterView {
            nodes: self.nodes.keys().map(node).collect(),
            ranges: [(RANGE, range)].into(),
            unbootstrapped: Vec::new(),
            next_replica: ReplicaId(self.system.next_replica),
            dead_after: Duration::from_secs(1),
            now: Duration::ZERO,
        }
    }

    /// Lets the leader on `node` publish its membership and take its next step.
    pub fn lead(&mut self, node: NodeId) {
        let Some(leader) = self.leader(node).filter(|leader| leader.is_established()) else {
            return;
        };
        let membership = leader.membership().clone();
        let position = usize::try_from(membership.position.0).unwrap();
        if !self.reaches_system_range(node) || position > leader.commit {
            return;
        }
        let next = self.next_step(node, leader);
        let term = leader.log[position - 1].term;
        let (known_term, known) = &self.system.copy;
        if !membership.is_joint() && (term, membership.position) > (*known_term, known.position) {
            self.system.copy = (term, membership.clone());
        }
        if !self.may_move(node) || matches!(next, MoveStep::Idle | MoveStep::Wait(_)) {
            return;
        }
        self.note(format_args!("leader {node}: {next:?}"));
        let mut proposed = membership.clone();
        match next {
            MoveStep::Finish(voters) | MoveStep::Fence(voters) => {
                proposed.members.retain(|id, _| voters.contains(id) || membership.is_learner(*id));
                proposed.voters = vec![voters];
            }
            MoveStep::ChangeVoters(voters) => proposed.voters.push(voters),
            MoveStep::RemoveLearner(learner) => drop(proposed.members.remove(&learner)),
            MoveStep::AddLearners(learners) => proposed.members.extend(learners),
            other => return self.act(other, membership.position),
        }
        self.node(node).replica.as_mut().unwrap().append_membership(proposed);
        self.commit(node);
    }

    fn next_step(&self, node: NodeId, leader: &Replica) -> MoveStep {
        let records = &self.system.records;
        let newcomers = records.planned_move.iter().flat_map(|planned_move| &planned_move.add);
        let peer = |(id, host): (&ReplicaId, &NodeId)| {
            let matched = leader.matched.as_ref().and_then(|matched| matched.get(id));
            let peer = Peer {
                connected_for: self.are_connected(node, *host).then_some(Duration::from_secs(60)),
                applied: LogIndex(matched.map_or(0, |count| *count as u64)),
                is_created: self.replica(*host).is_some_and(|replica| replica.id == *id),
                has_slot: true,
                has_disk_space: true,
            };
            (*id, peer)
        };
        step(&MoveInputs {
            replica: leader.id,
            membership: leader.membership(),
            is_committed: true,
            copy: records,
            present: Some(records),
            peers: &leader.membership().members.iter().chain(newcomers).map(peer).collect(),
            // A member counts as caught up while it lacks a few entries.
            committed_before: LogIndex((leader.commit as u64).saturating_sub(3).max(1)),
            has_slot: true,
        })
    }

    /// Carries out a step that proposes no membership.
    fn act(&mut self, step: MoveStep, position: LogIndex) {
        match step {
            MoveStep::TransferLeadership(successor) => {
                let hosts = |node: &NodeId| self.replica(*node).is_some_and(|r| r.id == successor);
                if let Some(host) = self.nodes.keys().copied().find(hosts) {
                    self.campaign(host);
                }
            }
            MoveStep::Create(replicas) => {
                for (id, host) in replicas {
                    let node = self.node(host);
                    let present = node.replica.as_ref().map(|replica| replica.id);
                    if node.fence.is_none() && may_create(id, present, node.noted).is_ok() {
                        node.replica.get_or_insert_with(|| Replica::empty(id));
                    }
                }
            }
            MoveStep::MarkRemoved(id) => {
                self.system.records.replicas.get_mut(&id).unwrap().removed_at = Some(position);
            }
            MoveStep::EndMove => self.system.records.planned_move = None,
            other => panic!("{other:?} is not an action"),
        }
    }

    /// Lets `node` act on the evidence against its replicas.
    pub fn clean_up(&mut self, node: NodeId) {
        let is_unpaused = self.has(Flaw::CleanupNotPaused) && self.reaches_system_range(node);
        if !self.may_move(node) && !is_unpaused {
            return;
        }
        let is_condemned = |(id, record): &(&ReplicaId, &placement::ReplicaRecord)| {
            let own = self.replica(node).filter(|replica| replica.id == **id);
            destroy(node, **id, record, own.map(Replica::committed_membership))
                == DestroyVerdict::Destroy
        };
        let records = self.system.records.replicas.iter();
        let condemned: BTreeSet<_> = records.filter(is_condemned).map(|(id, _)| *id).collect();
        for id in condemned {
            self.destroy(node, id);
            self.system.records.replicas.remove(&id);
        }
    }

    pub fn destroy(&mut self, node: NodeId, id: ReplicaId) {
        self.note(format_args!("{node} destroys {id}"));
        let is_alone = |r: &Replica| r.id == id && r.membership().members.keys().eq([&id]);
        if self.replica(node).is_some_and(is_alone) && self.forced.contains(&id) {
            self.fail(format!("{node} destroys the survivor {id}"));
        }
        let node = self.node(node);
        node.noted = node.noted.max(Some(id));
        node.replica.take_if(|replica| replica.id == id);
    }
}
