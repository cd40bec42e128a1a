//! The transitions of the model checker for replica moves: everything that can happen next to one
//! range (a shard with its own Raft group).
//!
//! A `World` is one state, and the `Scenario` limits its faults. For example, the leader has
//! proposed to add a learner. In one successor that commits, in another a new leader discards it,
//! and in a third the learner's node dies.
//!
//! There are six groups of transitions:
//! * `faults`: a node dies or returns, or a replica is damaged and leaves Raft (`retired`). The
//!   operators' request for the scenario's next configuration (*phase*) also counts as a fault.
//! * `raft`: the uncommitted membership (`tail`) commits, a leader is elected, or a learner catches
//!   up. Or the leader publishes its membership in range 0, the cluster's metadata.
//! * `messages`: a request to create a replica arrives, and adds it to the existing ones (`disks`).
//!   Or a node refreshes its outdated copy of range 0.
//! * `evidence`: a node reads in range 0 that its replica was removed, and destroys it. It keeps
//!   the ID in `highest_removed`, and never again creates a replica with that ID or a lower one.
//! * `planner`: the leader of range 0 plans or cancels a move, or removes a node.
//! * `lead`: the range's leader takes the next step of the move. So does a `deposed` one, which has
//!   been replaced and does not know it.

use std::collections::BTreeMap;
use std::fmt::Arguments;
use std::time::Duration;

use holdfast_model::{LogIndex, NodeId, ReplicaId};

use super::Scenario;
use super::world::World;
use crate::{
    Decision, DestroyVerdict, Membership, MoveInputs, MoveStep, Peer, PlannedMove, RangeRecords,
    can_remove, destroy, may_create, plan_moves, step,
};

/// A state that can follow.
pub(super) struct Successor {
    pub label: String,
    pub world: World,
    /// Whether it is a fault or an operator's request, which need not happen.
    pub is_fault: bool,
}

/// The successors of one state, collected.
pub(super) struct Successors<'a> {
    world: &'a World,
    scenario: &'a Scenario,
    /// Whether labels are wanted; most of the time would go into them.
    with_labels: bool,
    found: Vec<Successor>,
}

/// Returns everything that can happen next, always in the same order.
pub(super) fn successors(world: &World, scenario: &Scenario, with_labels: bool) -> Vec<Successor> {
    let mut successors = Successors { world, scenario, with_labels, found: Vec::new() };
    successors.faults();
    successors.raft();
    successors.messages();
    successors.evidence();
    successors.planner();
    if let Some(leader) = world.leader.filter(|_| world.tail.is_none()) {
        // The leader takes the next step of a move. `true`: its proposals can be committed.
        successors.lead(leader, &world.committed, true);
    }
    if let Some((replica, membership)) = &world.deposed {
        successors
            .add(format_args!("{replica} hears that it is deposed"), |next| next.deposed = None);
        if world.is_alive(*replica) {
            successors.lead(*replica, membership, false);
        }
    }
    successors.found
}

impl Successors<'_> {
    fn add(&mut self, label: Arguments<'_>, change: impl FnOnce(&mut World)) {
        self.push(label, change, false);
    }

    fn add_fault(&mut self, label: Arguments<'_>, change: impl FnOnce(&mut World)) {
        self.push(label, change, true);
    }

    fn push(&mut self, label: Arguments<'_>, change: impl FnOnce(&mut World), is_fault: bool) {
        let mut world = self.world.clone();
        change(&mut world);
        let label = if self.with_labels { label.to_string() } else { String::new() };
        self.found.push(Successor { label, world, is_fault });
    }

    fn faults(&mut self) {
        let world = self.world;
        if world.phase + 1 < self.scenario.phases.len() {
            let next = self.scenario.phases[world.phase + 1];
            self.add_fault(format_args!("people want {next:?}"), |next| next.phase += 1);
        }
        let is_joint = world.last().is_joint() || world.committed.is_joint();
        // At most one node dies during a joint membership, and none after a dead one has returned.
        let may_fail = self.scenario.may_fail.iter().map(|node| NodeId(*node));
        let may_die = !(world.has_returned || is_joint && world.died_in_joint);
        for node in may_fail.filter(|node| world.is_up(*node) && may_die) {
            self.add_fault(format_args!("{node} dies"), |next| {
                next.dead.insert(node);
                next.died_in_joint = is_joint;
                next.leader = next.leader.filter(|leader| next.is_alive(*leader));
            });
        }
        let may_return = self.scenario.returns && !world.has_returned;
        for node in world.dead.iter().copied().filter(|_| may_return) {
            self.add_fault(format_args!("{node} comes back"), |next| {
                next.dead.remove(&node);
                next.has_returned = true;
            });
        }
        let damaged = NodeId(self.scenario.damaged);
        let voters = world.committed.last_voters().iter().copied();
        let hurt = voters.filter(|id| world.disks.get(id) == Some(&damaged));
        for replica in hurt.filter(|_| world.retired.is_empty() && world.highest_removed.is_empty())
        {
            self.add_fault(format_args!("{replica} is damaged"), |next| {
                next.retired.insert(replica);
                next.leader = next.leader.filter(|leader| *leader != replica);
            });
        }
    }

    fn raft(&mut self) {
        let world = self.world;
        if let (Some(tail), Some(_)) = (&world.tail, world.leader)
            && world.has_quorum(tail)
        {
            self.add(format_args!("committed: {tail:?}"), |next| {
                next.committed = tail.clone();
                next.tail = None;
                next.leader = next.leader.filter(|leader| tail.is_voter(*leader));
                next.caught_up.retain(|id| tail.is_learner(*id));
                next.died_in_joint &= tail.is_joint();
            });
        }
        // The scenario limits only the elections that depose a leader.
        if world.leader.is_none() || world.elections < self.scenario.elections {
            self.elect(world.last());
            if world.tail.is_some() {
                self.elect(&world.committed);
            }
        }
        let learners = world.committed.learners().filter(|id| !world.caught_up.contains(id));
        for replica in learners.filter(|id| world.is_alive(*id) && world.leader.is_some()) {
            self.add(format_args!("{replica} has caught up"), |next| {
                next.caught_up.insert(replica);
            });
        }
        let is_news = world.published != world.committed && !world.committed.is_joint();
        if world.leader.is_some() && world.tail.is_none() && is_news {
            self.add(format_args!("the leader publishes its copy"), |next| {
                next.published = next.committed.clone();
            });
        }
    }

    /// Elects a voter of `membership`. If that is not the uncommitted `tail`, the tail is lost.
    fn elect(&mut self, membership: &Membership) {
        let world = self.world;
        if !world.has_quorum(membership) {
            return;
        }
        let is_cut_off = self.scenario.is_cut_off;
        let keeps_tail = Some(membership) == world.tail.as_ref();
        let able = membership.members.keys().copied();
        let able = able.filter(|id| membership.is_voter(*id) && world.is_alive(*id));
        for replica in able.filter(|id| world.leader != Some(*id)) {
            let change = |next: &mut World| {
                next.leader = Some(replica);
                next.tail = next.tail.take().filter(|_| keeps_tail);
                next.elections += u8::from(world.leader.is_some());
                if let Some(old) = world.leader.filter(|_| is_cut_off) {
                    next.deposed = Some((old, world.committed.clone()));
                }
            };
            self.push(
                format_args!("{replica} is elected; the last entry stays: {keeps_tail}"),
                change,
                world.leader.is_some(),
            );
        }
    }

    fn messages(&mut self) {
        let world = self.world;
        for (replica, node) in world.in_flight.clone() {
            let present = world.disks.iter().find(|(_, host)| **host == node).map(|(id, _)| *id);
            let answer = may_create(replica, present, world.highest_removed.get(&node).copied());
            let is_created = world.is_up(node) && answer.is_ok();
            self.add(format_args!("the request for {replica} arrives: {is_created}"), |next| {
                next.in_flight.remove(&replica);
                if is_created {
                    next.disks.insert(replica, node);
                }
            });
        }
        for node in world.old_copies.keys() {
            self.add(format_args!("{node} sees range 0 as it is"), |next| {
                next.old_copies.remove(node);
            });
        }
    }

    /// Nodes read the evidence against their replicas.
    fn evidence(&mut self) {
        let world = self.world;
        for (id, record) in &world.records.replicas {
            let own = world.disks.contains_key(id).then_some(&world.committed);
            let verdict = destroy(record.node, *id, record, own);
            if !world.is_up(record.node) || verdict != DestroyVerdict::Destroy {
                continue;
            }
            self.add(format_args!("{} notes {id} and destroys it", record.node), |next| {
                let highest_removed = next.highest_removed.entry(record.node).or_insert(*id);
                *highest_removed = (*highest_removed).max(*id);
                next.disks.remove(id);
                next.retired.remove(id);
                next.records.replicas.remove(id);
            });
        }
    }

    fn planner(&mut self) {
        let view = self.world.cluster_view(self.scenario);
        let is_last = self.world.phase + 1 == self.scenario.phases.len();
        for node in view.nodes.keys().filter(|_| self.scenario.removes_nodes && is_last) {
            if can_remove(&view, *node) {
                self.add(format_args!("{node} is permanently removed"), |next| {
                    next.removed.insert(*node);
                });
            }
        }
        for decision in plan_moves(&view).decisions {
            let lagging = self.scenario.lagging;
            self.add(format_args!("the planner decides: {decision:?}"), |next| {
                match decision.clone() {
                    Decision::Move { planned_move, records, .. } => {
                        set_move(next, Some(planned_move), lagging);
                        next.records.replicas.extend(records);
                    }
                    Decision::Withdraw { .. } => set_move(next, None, lagging),
                    Decision::Forget(replica) => {
                        next.records.replicas.remove(&replica);
                    }
                }
            });
        }
    }

    /// Lets `leader` take its next step. The proposals of a deposed leader are never committed.
    fn lead(&mut self, leader: ReplicaId, membership: &Membership, is_real: bool) {
        let world = self.world;
        let host = membership.members.get(&leader).copied().unwrap_or_default();
        let old = world.old_copies.get(&host);
        let planned_move = old.unwrap_or(&world.records.planned_move).clone();
        let copy = RangeRecords { planned_move, replicas: world.records.replicas.clone() };
        let peers = peers(world, membership, &copy);
        let mut leading = MoveInputs {
            replica: leader,
            membership,
            is_committed: true,
            copy: &copy,
            present: None,
            peers: &peers,
            committed_before: LogIndex(1),
            has_slot: true,
        };
        let mut next = step(&leading);
        if next == MoveStep::Read {
            leading.present = Some(&world.records);
            next = step(&leading);
        }
        let who = if is_real { "leader" } else { "deposed leader" };
        let label =
            if self.with_labels { format!("{who} {leader}: {next:?}") } else { String::new() };
        let proposed = proposal(membership, &next);
        if let Some(proposed) = proposed.filter(|_| is_real) {
            let position = LogIndex(world.positions().last().map_or(0, |last| last.0 + 1));
            self.add(format_args!("{label}"), |next| {
                next.tail = Some(Membership { position, ..proposed })
            });
            return;
        }
        match next {
            MoveStep::TransferLeadership(successor) if is_real => {
                self.add(format_args!("{label}"), |next| next.leader = Some(successor));
            }
            MoveStep::Create(replicas) => self.add(format_args!("{label}"), |next| {
                next.in_flight
                    .extend(replicas.iter().filter(|(id, _)| !world.disks.contains_key(id)));
            }),
            MoveStep::MarkRemoved(replica) => self.add(format_args!("{label}"), |next| {
                let record = next.records.replicas.get_mut(&replica);
                record.expect("it was read").removed_at = Some(membership.position);
            }),
            // The deletion compares the revision, which an old copy does not have.
            MoveStep::EndMove if old.is_none() && world.records.planned_move.is_some() => {
                let lagging = self.scenario.lagging;
                self.add(format_args!("{label}"), |next| {
                    set_move(next, None, lagging);
                    if membership.position > next.published.position {
                        next.published = membership.clone();
                    }
                });
            }
            _ => {}
        }
    }
}

fn set_move(world: &mut World, planned_move: Option<PlannedMove>, lagging: &[u64]) {
    let old = std::mem::replace(&mut world.records.planned_move, planned_move);
    for node in lagging {
        world.old_copies.entry(NodeId(*node)).or_insert_with(|| old.clone());
    }
}

/// The view that a leader with `membership` has of all others.
fn peers(world: &World, membership: &Membership, copy: &RangeRecords) -> BTreeMap<ReplicaId, Peer> {
    let newcomers = copy.planned_move.iter().flat_map(|planned_move| &planned_move.add);
    let others = membership.members.iter().chain(newcomers);
    let peer = |(id, node): (&ReplicaId, &NodeId)| {
        let is_created = world.disks.contains_key(id);
        let is_connected = if is_created { world.is_alive(*id) } else { world.is_up(*node) };
        let has_caught_up = world.caught_up.contains(id) || membership.is_voter(*id);
        let peer = Peer {
            connected_for: is_connected.then_some(Duration::from_secs(60)),
            applied: LogIndex(u64::from(has_caught_up)),
            is_created,
            has_slot: true,
            has_disk_space: true,
        };
        (*id, peer)
    };
    others.map(peer).collect()
}

/// Returns the membership that a step proposes, as Raft makes it.
fn proposal(membership: &Membership, step: &MoveStep) -> Option<Membership> {
    let mut next = membership.clone();
    let old = membership.last_voters();
    match step {
        MoveStep::Finish(voters) | MoveStep::Fence(voters) => {
            next.voters = vec![voters.clone()];
            next.members.retain(|id, _| voters.contains(id) || membership.is_learner(*id));
        }
        MoveStep::ChangeVoters(voters) => next.voters = vec![old.clone(), voters.clone()],
        MoveStep::RemoveLearner(learner) => next.members.retain(|id, _| id != learner),
        MoveStep::AddLearners(learners) => next.members.extend(learners),
        _ => return None,
    }
    Some(next)
}
