//! The steps of a range's leader, one row of the table after the other.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use holdfast_model::{LogIndex, NodeId, RangeId, ReplicaId};
use holdfast_placement::{
    Cause, Membership, MoveInputs, MoveStep, Peer, PlannedMove, RangeRecords, Reason,
    ReplicaRecord, step,
};

/// The view of replica 1, which leads replicas 1, 2 and 3 on nodes 1, 2 and 3 at position 5.
struct View {
    membership: Membership,
    is_committed: bool,
    copy: RangeRecords,
    present: Option<RangeRecords>,
    peers: BTreeMap<ReplicaId, Peer>,
}

fn ids(ids: &[u64]) -> BTreeSet<ReplicaId> {
    ids.iter().copied().map(ReplicaId).collect()
}

fn hosts(ids: &[u64]) -> BTreeMap<ReplicaId, NodeId> {
    ids.iter().map(|id| (ReplicaId(*id), NodeId(*id))).collect()
}

impl View {
    fn new(voters: &[u64], learners: &[u64]) -> Self {
        let members = hosts(&[voters, learners].concat());
        let membership = Membership { position: LogIndex(5), voters: vec![ids(voters)], members };
        let peer = Peer {
            connected_for: Some(Duration::from_secs(60)),
            applied: LogIndex(100),
            is_created: true,
            has_slot: true,
            has_disk_space: true,
        };
        let peers = (1..=6).map(|id| (ReplicaId(id), peer)).collect();
        let copy = RangeRecords::default();
        Self { membership, is_committed: true, copy, present: None, peers }
    }

    fn planned_move(mut self, add: &[u64], remove: &[u64], planned_on: u64) -> Self {
        self.copy.planned_move = Some(PlannedMove {
            add: hosts(add),
            remove: ids(remove),
            planned_on: LogIndex(planned_on),
            cause: Cause::Drain,
            since: Duration::ZERO,
        });
        self
    }

    fn record(mut self, id: u64, planned_on: u64) -> Self {
        let planned_on = Some(LogIndex(planned_on));
        let record =
            ReplicaRecord { range: RangeId(1), node: NodeId(id), planned_on, removed_at: None };
        self.copy.replicas.insert(ReplicaId(id), record);
        self
    }

    /// Gives the answer of range 0, which is the same as the copy.
    fn read(mut self) -> Self {
        self.present = Some(self.copy.clone());
        self
    }

    fn peer(mut self, id: u64, change: impl FnOnce(&mut Peer)) -> Self {
        change(self.peers.get_mut(&ReplicaId(id)).unwrap());
        self
    }

    fn joint(mut self, new: &[u64]) -> Self {
        self.membership.voters.push(ids(new));
        self
    }

    fn step(&self) -> MoveStep {
        step(&MoveInputs {
            replica: ReplicaId(1),
            membership: &self.membership,
            is_committed: self.is_committed,
            copy: &self.copy,
            present: self.present.as_ref(),
            peers: &self.peers,
            committed_before: LogIndex(100),
            has_slot: true,
        })
    }
}

#[test]
fn a_leader_rests_without_a_planned_move_and_waits_for_the_last_change() {
    let mut view = View::new(&[1, 2, 3], &[]);
    assert_eq!(view.step(), MoveStep::Idle);
    view.is_committed = false;
    assert_eq!(view.step(), MoveStep::Wait(Reason::Uncommitted));
}

#[test]
fn a_joint_membership_is_finished_by_a_leader_that_stays() {
    assert_eq!(
        View::new(&[1, 2, 3], &[4]).joint(&[1, 2, 4]).step(),
        MoveStep::Finish(ids(&[1, 2, 4]))
    );
    let leaves = View::new(&[1, 2, 3], &[4]).joint(&[2, 3, 4]).peer(3, |peer| peer.applied.0 += 1);
    assert_eq!(leaves.step(), MoveStep::TransferLeadership(ReplicaId(3)), "it has applied most");
    let alone = View::new(&[1], &[2]).joint(&[2]).peer(2, |peer| peer.connected_for = None);
    assert_eq!(alone.step(), MoveStep::Wait(Reason::NoSuccessor));
}

#[test]
fn a_leader_reads_range_0_before_it_acts_on_the_absence_of_a_planned_move() {
    let learner = View::new(&[1, 2, 3], &[4]);
    assert_eq!(learner.step(), MoveStep::Read);
    assert_eq!(learner.read().step(), MoveStep::RemoveLearner(ReplicaId(4)));
    let mut wanted = View::new(&[1, 2, 3], &[4]).planned_move(&[4], &[3], 4).read();
    wanted.copy.planned_move = None;
    assert_eq!(wanted.step(), MoveStep::Idle, "the copy lacks a planned move that exists");
}

#[test]
fn evidence_is_written_after_the_position_has_moved() {
    let on = |planned_on| View::new(&[1, 2, 3], &[]).record(4, planned_on).read().step();
    assert_eq!(on(5), MoveStep::Fence(ids(&[1, 2, 3])));
    assert_eq!(on(4), MoveStep::MarkRemoved(ReplicaId(4)));
    assert_eq!(on(6), MoveStep::Idle, "this leader is deposed or behind");
}

#[test]
fn newcomers_are_created_and_enter_in_one_entry_on_the_planned_position_only() {
    let planned_move = |planned_on| View::new(&[1], &[]).planned_move(&[2, 3], &[], planned_on);
    assert_eq!(planned_move(5).step(), MoveStep::AddLearners(hosts(&[2, 3])));
    let created = planned_move(5).peer(3, |peer| peer.is_created = false);
    assert_eq!(created.step(), MoveStep::Create(hosts(&[2, 3])));
    assert_eq!(planned_move(4).step(), MoveStep::EndMove);
    assert_eq!(planned_move(6).step(), MoveStep::Wait(Reason::LeaderIsBehind));
    let busy = planned_move(5).peer(3, |peer| peer.has_slot = false);
    assert_eq!(busy.step(), MoveStep::Wait(Reason::TargetIsBusy(NodeId(3))));
    let full = planned_move(5).peer(2, |peer| peer.has_disk_space = false);
    assert_eq!(full.step(), MoveStep::Wait(Reason::NoSpace(NodeId(2))));
}

#[test]
fn a_move_ends_when_it_is_done_or_fits_no_more() {
    assert_eq!(View::new(&[1, 2, 4], &[]).planned_move(&[4], &[3], 3).step(), MoveStep::EndMove);
    assert_eq!(View::new(&[1, 2, 4], &[]).planned_move(&[4], &[2, 3], 3).step(), MoveStep::EndMove);
    assert_eq!(View::new(&[1, 2, 3], &[]).planned_move(&[], &[3], 4).step(), MoveStep::EndMove);
}

#[test]
fn voters_change_once_newcomers_are_fresh_and_enough_others_answer() {
    let view = || View::new(&[1, 2, 3], &[4]).planned_move(&[4], &[3], 4);
    assert_eq!(view().step(), MoveStep::ChangeVoters(ids(&[1, 2, 4])));
    let slow = view().peer(4, |peer| peer.applied.0 -= 1);
    assert_eq!(slow.step(), MoveStep::Wait(Reason::CatchingUp(ReplicaId(4))));
    let gone = view().peer(4, |peer| peer.connected_for = None);
    assert_eq!(gone.step(), MoveStep::Wait(Reason::Disconnected(ReplicaId(4))));
    let silent = view().peer(2, |peer| peer.connected_for = None);
    let reason = Reason::VotersAreUnreachable { answering: 1, needed: 2 };
    assert_eq!(silent.step(), MoveStep::Wait(reason));
}

#[test]
fn a_voter_leaves_without_a_successor_only_if_those_that_stay_can_decide() {
    let view = || View::new(&[1, 2, 3], &[]).planned_move(&[], &[2], 5);
    assert_eq!(view().step(), MoveStep::ChangeVoters(ids(&[1, 3])));
    let silent = view().peer(3, |peer| peer.connected_for = None);
    let reason = Reason::VotersAreUnreachable { answering: 1, needed: 2 };
    assert_eq!(silent.step(), MoveStep::Wait(reason), "replica 2 still votes");
    let pair = View::new(&[1, 2], &[])
        .planned_move(&[], &[2], 5)
        .peer(2, |peer| peer.connected_for = None);
    assert_eq!(pair.step(), MoveStep::ChangeVoters(ids(&[1])));
}

#[test]
fn one_voter_never_becomes_two_and_newcomers_prove_themselves_for_a_minute() {
    let pair = View::new(&[1], &[2]).planned_move(&[2], &[], 4);
    assert_eq!(pair.step(), MoveStep::Wait(Reason::ThirdNodeIsMissing));
    let three = || View::new(&[1], &[2, 3]).planned_move(&[2, 3], &[], 4);
    assert_eq!(three().step(), MoveStep::ChangeVoters(ids(&[1, 2, 3])));
    let new = three().peer(3, |peer| peer.connected_for = Some(Duration::from_secs(59)));
    assert_eq!(new.step(), MoveStep::Wait(Reason::RecentlyConnected(ReplicaId(3))));
}

#[test]
fn a_leader_that_is_to_go_hands_over_first_unless_nobody_stays() {
    let leaves =
        View::new(&[1, 2, 3], &[4]).planned_move(&[4], &[1], 4).peer(2, |peer| peer.applied.0 += 1);
    assert_eq!(leaves.step(), MoveStep::TransferLeadership(ReplicaId(2)));
    let alone = View::new(&[1], &[2]).planned_move(&[2], &[1], 4);
    assert_eq!(alone.step(), MoveStep::ChangeVoters(ids(&[2])));
}
