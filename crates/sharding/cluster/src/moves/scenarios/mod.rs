//! Moves without Raft, network and range 0: the executor works on a range in memory, and all nodes
//! together on a [`World`].

mod world;

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::BoxFuture;
use holdfast_env::lock::Mutex;
use holdfast_gateway::api::ApiError;
use holdfast_kv::LogPosition;
use holdfast_model::{LogIndex, NodeId, RangeId, ReplicaId, Term};
use holdfast_placement::{
    Cause, Membership, MoveStep, PlannedMove, RangeRecords, can_drain, can_remove,
};
use holdfast_wire::system::v1::node_record::State;
use world::{RANGES, World, round};

use super::executor::{Change, LeaderView, MovingRange, advance};

/// Number of schedules.
const SEEDS: u64 = 40;
/// Rounds within which everything is over that was begun.
const ROUNDS_MAX: usize = 1_000;
/// Number of schedules in which a party of a move is killed.
const KILLS: usize = 200;
/// Steps of a move after which that happens. Not every move has as many, but each has half of them.
const STEPS: usize = 8;
/// The range whose move is disturbed.
const MOVED: RangeId = RangeId(1);

/// A range that is led by its first replica and records the calls that it gets.
struct MemoryRange {
    view: LeaderView,
    /// The records in range 0 itself.
    present: RangeRecords,
    changes: Mutex<Vec<(Change, LogPosition)>>,
}

/// Returns a range with three voters and the learner 4, whose last members were set at `index`.
fn range_with_learner(index: u64) -> MemoryRange {
    let position = LogPosition { term: Term(2), leader: ReplicaId(1), index: LogIndex(index) };
    let voters: BTreeSet<_> = [1, 2, 3].map(ReplicaId).into();
    let members = (1..=4).map(|id| (ReplicaId(id), NodeId(id))).collect();
    let membership = Membership { position: position.index, voters: vec![voters], members };
    let view = LeaderView {
        replica: ReplicaId(1),
        position,
        membership,
        is_committed: true,
        copy: RangeRecords::default(),
        peers: BTreeMap::new(),
        committed_before: LogIndex(index),
        has_slot: true,
    };
    MemoryRange { view, present: RangeRecords::default(), changes: Mutex::default() }
}

fn done() -> BoxFuture<'static, Result<(), ApiError>> {
    Box::pin(std::future::ready(Ok(())))
}

impl MovingRange for MemoryRange {
    fn view(&self) -> Option<LeaderView> {
        Some(self.view.clone())
    }

    fn read(&self) -> BoxFuture<'_, Result<RangeRecords, ApiError>> {
        Box::pin(std::future::ready(Ok(self.present.clone())))
    }

    fn change(
        &self,
        change: Change,
        planned_on: LogPosition,
    ) -> BoxFuture<'_, Result<(), ApiError>> {
        self.changes.lock().push((change, planned_on));
        done()
    }

    fn hand_over(&self, _: ReplicaId) -> BoxFuture<'_, Result<(), ApiError>> {
        done()
    }

    fn create(&self, _: BTreeMap<ReplicaId, NodeId>) -> BoxFuture<'_, Result<(), ApiError>> {
        done()
    }

    fn condemn(&self, _: ReplicaId, _: LogIndex) -> BoxFuture<'_, Result<(), ApiError>> {
        done()
    }

    fn end_move(&self) -> BoxFuture<'_, Result<(), ApiError>> {
        done()
    }
}

#[tokio::test]
async fn a_learner_is_removed_only_if_range_0_itself_has_no_planned_move_for_it() {
    let mut range = range_with_learner(7);
    let planned_move = PlannedMove {
        add: [(ReplicaId(4), NodeId(4))].into(),
        remove: BTreeSet::new(),
        planned_on: LogIndex(6),
        cause: Cause::Missing,
        since: std::time::Duration::ZERO,
    };
    range.present.planned_move = Some(planned_move);
    assert_eq!(advance(&range).await, Ok(Some(MoveStep::Rest)));
    assert!(range.changes.lock().is_empty());
    range.present.planned_move = None;
    assert_eq!(advance(&range).await, Ok(Some(MoveStep::RemoveLearner(ReplicaId(4)))));
    let planned_on = range.view.position;
    assert_eq!(*range.changes.lock(), [(Change::RemoveLearner(ReplicaId(4)), planned_on)]);
}

/// Lets time pass while now and then one of `nodes` is down.
async fn pass(world: &Mutex<World>, nodes: std::ops::RangeInclusive<u64>) {
    for _ in 0..5 {
        let node = {
            let mut world = world.lock();
            let node = nodes.start() + world.random.below(nodes.end() - nodes.start() + 1);
            let stays_up = world.random.chance(50);
            world.switch(node, stays_up);
            node
        };
        round(world).await;
        round(world).await;
        world.lock().switch(node, true);
    }
}

/// Lets time pass until nothing is left to do.
async fn settle(world: &Mutex<World>) {
    for _ in 0..ROUNDS_MAX {
        if world.lock().unrest().is_none() {
            return;
        }
        round(world).await;
    }
    panic!("the cluster never becomes calm: {:?}", world.lock().unrest());
}

/// Waits until a node that is being drained can be removed, and removes it.
async fn remove(world: &Mutex<World>, node: u64) {
    for _ in 0..ROUNDS_MAX {
        if can_remove(&world.lock().cluster_view(), NodeId(node)) {
            let mut world = world.lock();
            world.set_state(node, State::Removed);
            return world.switch(node, false);
        }
        round(world).await;
    }
    panic!("node {node} is never empty: {:?}", world.lock().unrest());
}

#[tokio::test]
async fn ranges_follow_the_nodes_that_come_and_go_whatever_is_lost_on_the_way() {
    for seed in 0..SEEDS {
        let founders = if seed % 2 == 0 { 1 } else { 3 };
        let world = Mutex::new(World::new(seed, founders));
        for node in founders + 1..=5 {
            world.lock().join(node);
            pass(&world, 1..=node).await;
        }
        settle(&world).await;
        for node in [1, 2] {
            let answer = can_drain(&world.lock().cluster_view(), NodeId(node));
            assert_eq!(answer, Ok(()), "seed {seed}");
            world.lock().set_state(node, State::Draining);
            pass(&world, node..=5).await;
            remove(&world, node).await;
            settle(&world).await;
        }
    }
}

#[tokio::test]
async fn a_move_ends_alike_if_planner_leader_source_or_target_is_killed_at_any_step() {
    let (mut schedules, mut kills) = (0, 0);
    while kills < KILLS {
        let seed = schedules;
        schedules += 1;
        assert!(schedules <= 2 * KILLS, "{kills} kills in {seed} schedules");
        let world = Mutex::new(World::new(seed as u64, 3));
        world.lock().join(4);
        settle(&world).await;
        let nodes: BTreeSet<NodeId> = (1..=4).map(NodeId).collect();
        let hosts = world.lock().hosts(MOVED);
        let source = *hosts.first().expect("the range has members");
        let target = *nodes.difference(&hosts).next().expect("three of four nodes host it");
        world.lock().set_state(source.0, State::Draining);
        let mut steps = 0;
        let last = seed % STEPS;
        for _ in 0..ROUNDS_MAX {
            if steps > last || can_remove(&world.lock().cluster_view(), source) {
                break;
            }
            steps += usize::from(round(&world).await.contains(&MOVED));
        }
        if steps > last {
            kills += 1;
            let leader = |range| world.lock().leader(range).unwrap_or(source);
            let parties = [leader(RangeId(0)), leader(MOVED), source, target];
            let killed = parties[seed / STEPS % parties.len()];
            world.lock().switch(killed.0, false);
            for _ in 0..=seed % 3 {
                round(&world).await;
            }
            world.lock().switch(killed.0, true);
        }
        remove(&world, source.0).await;
        settle(&world).await;
        let others: BTreeSet<NodeId> = nodes.into_iter().filter(|node| *node != source).collect();
        for range in (0..RANGES).map(RangeId) {
            assert_eq!(world.lock().hosts(range), others, "{range} with seed {seed}");
        }
    }
}

#[tokio::test]
async fn a_node_that_is_silent_for_long_is_replaced_and_can_come_back() {
    for seed in 0..SEEDS {
        let world = Mutex::new(World::new(seed, 3));
        world.lock().join(4);
        settle(&world).await;
        world.lock().switch(2, false);
        for _ in 0..ROUNDS_MAX / 2 {
            round(&world).await;
        }
        let view = world.lock().cluster_view();
        let mut members = view.ranges.values().flat_map(|range| range.copy.members.values());
        assert!(!members.any(|node| *node == NodeId(2)), "seed {seed}: {view:?}");
        world.lock().switch(2, true);
        settle(&world).await;
    }
}
