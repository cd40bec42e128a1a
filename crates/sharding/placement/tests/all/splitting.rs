//! The ranges that split, the steps of their leaders, and the balance that follows.

use std::collections::BTreeMap;
use std::time::Duration;

use holdfast_model::{LogIndex, NodeId, RangeEpoch, RangeId, Span, Splits};
use holdfast_placement::split::{
    Candidate, FENCE_AFTER, Failures, Keyspace, Parent, ParentStep, Report, SPLITS_AT_ONCE_MAX,
    SplitCause, SplitPlan, SplitWait, may_publish, parent_step, plan_splits,
};
use holdfast_placement::{
    CannotMove, Cause, DEAD_AFTER_DEFAULT, Decision, Node, Reason, manual_move, plan_moves,
};

use super::cluster::node;
use super::{Cluster, GIB};

const FIRST: RangeId = RangeId(1);

/// A cluster with one keyspace that splits.
#[derive(Clone)]
struct World {
    cluster: Cluster,
    keyspace: Keyspace,
    idlest_busy_milli: Option<u32>,
}

impl World {
    /// Three nodes with range 0, and a keyspace with one range of `bytes`.
    fn new(splits: Splits, bytes: u64) -> Self {
        let cluster = Cluster::new((0..3).map(|_| node("", 1_000)));
        let cluster = cluster.with_system_range(3).with_ranges(1, 3, |_| bytes);
        let ranges = [(FIRST, candidate(Span::ALL, bytes))].into();
        let keyspace = Keyspace { splits, ranges, ..Keyspace::default() };
        Self { cluster, keyspace, idlest_busy_milli: None }
    }

    fn requested(bytes: u64) -> Self {
        let mut world = Self::new(Splits::Manual, bytes);
        world.first().is_requested = true;
        world
    }

    fn first(&mut self) -> &mut Candidate {
        self.keyspace.ranges.get_mut(&FIRST).unwrap()
    }

    fn report(&mut self) -> &mut Report {
        self.first().report.as_mut().unwrap()
    }

    fn join(&mut self, id: u64) {
        self.cluster.view.nodes.insert(NodeId(id), Node { has_joined: true, ..node("", 1_000) });
    }

    fn plan(&self) -> SplitPlan {
        plan_splits(
            &self.cluster.view,
            std::slice::from_ref(&self.keyspace),
            self.idlest_busy_milli,
        )
    }

    fn cause(&self) -> Option<SplitCause> {
        self.plan().splits.first().map(|(_, cause)| *cause)
    }

    /// Splits a range, whose upper half gets `upper_milli` of its bytes. Both have foreign tables.
    fn split(&mut self, id: RangeId, upper_milli: u64) {
        let child = RangeId(self.cluster.view.ranges.keys().last().unwrap().0 + 1);
        let parent = self.cluster.range(id.0);
        let (nodes, bytes): (Vec<_>, _) =
            (parent.membership.members.values().copied().collect(), parent.bytes.unwrap());
        self.cluster.found(child, &nodes, 3, 0);
        let (lower, upper) = self.keyspace.ranges[&id].span.halves().unwrap();
        let upper_bytes = bytes * upper_milli / 1_000;
        for (id, span, bytes) in [(id, lower, bytes - upper_bytes), (child, upper, upper_bytes)] {
            let range = self.cluster.range_mut(id.0);
            (range.bytes, range.is_splitting, range.has_split) = (Some(bytes), false, true);
            range.foreign = range.membership.members.keys().copied().collect();
            self.keyspace.ranges.insert(id, candidate(span, bytes));
        }
    }

    fn rewrite(&mut self) {
        self.cluster.view.ranges.values_mut().for_each(|range| range.foreign.clear());
    }

    /// Returns the bytes of each node in thousandths of its share.
    fn fullness(&self) -> Vec<u64> {
        let mut held: BTreeMap<_, _> = self.cluster.view.nodes.keys().map(|id| (*id, 0)).collect();
        for range in self.cluster.view.ranges.values() {
            for node in range.membership.members.values() {
                *held.get_mut(node).unwrap() += range.bytes.unwrap();
            }
        }
        let share = held.values().sum::<u64>() / held.len() as u64;
        held.values().map(|bytes| bytes * 1_000 / share).collect()
    }
}

fn candidate(span: Span, stored_bytes: u64) -> Candidate {
    let report = Some(Report { stored_bytes, parted_keys_milli: Some(500), ..Report::default() });
    let failures = Failures::default();
    Candidate {
        span,
        is_requested: false,
        is_unfilled: false,
        is_divergent: false,
        report,
        failures,
    }
}

/// Lets a cluster with one range of `bytes` grow from three to `nodes`. `seed` decides the sizes of
/// the halves, the number of other ranges, which are empty, and the order in which rewrites, moves
/// and rounds of splits finish.
fn grown(bytes: u64, nodes: u64, seed: u64) -> World {
    let mut world = World::new(Splits::Auto, bytes);
    let mut state = seed;
    let mut below = move |bound: u64| {
        state =
            state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (state >> 33) % bound
    };
    world.cluster.create(below(6), 3);
    for round in 0..200 {
        let present = world.cluster.view.nodes.len() as u64;
        if present < nodes && (round > 50 || below(seed % 8 + 1) == 0) {
            world.join(present + 1);
        }
        if below(3) == 0 {
            world.plan().splits.into_iter().for_each(|(id, _)| world.split(id, 480 + below(41)));
        }
        for id in world.cluster.view.ranges.keys().copied().collect::<Vec<_>>() {
            match below(3) {
                0 => world.cluster.range_mut(id.0).foreign.clear(),
                1 => world.cluster.fulfil(id),
                _ => {}
            }
        }
        world.cluster.decide();
    }
    assert_eq!(world.plan(), SplitPlan::default(), "splits end");
    assert_eq!(plan_moves(&world.cluster.view).decisions, [], "balance ends");
    world
}

#[test]
fn one_large_range_spreads_evenly_over_new_nodes_without_a_command() {
    for (bytes, nodes) in
        [(2_000_000_000, 5), (5_000_000_000, 5), (10 * GIB, 5), (10 * GIB, 4), (10 * GIB, 7)]
    {
        for seed in 0..16 {
            let world = grown(bytes, nodes, seed);
            let (fullness, ranges) = (world.fullness(), world.keyspace.ranges.len());
            let is_even = fullness.iter().all(|milli| (750..=1_250).contains(milli));
            assert!(is_even && ranges <= 16, "{nodes} nodes, seed {seed}: {ranges}, {fullness:?}");
        }
    }
}

#[test]
fn range_splits_by_size_if_each_half_gets_a_quarter() {
    assert_eq!(World::new(Splits::Auto, 10 * GIB).cause(), None);
    assert_eq!(World::new(Splits::Manual, 11 * GIB).cause(), None);
    let mut world = World::new(Splits::Auto, 11 * GIB);
    for (upper, is_split) in
        [(None, false), (Some(249), false), (Some(250), true), (Some(751), false)]
    {
        world.report().parted_keys_milli = upper;
        assert_eq!(world.cause(), is_split.then_some(SplitCause::Size), "{upper:?}");
    }
    assert_eq!(world.plan().waiting, [(FIRST, SplitWait::Uneven)].into());
}

#[test]
fn split_waits_until_all_replicas_are_counted_for_the_quota() {
    let mut world = World::new(Splits::Auto, GIB);
    world.first().is_requested = true;
    world.report().counting = Some(NodeId(2));
    assert_eq!(world.plan().waiting, [(FIRST, SplitWait::Counting(NodeId(2)))].into());
    world.report().counting = None;
    assert_eq!(world.cause(), Some(SplitCause::Manual));
}

#[test]
fn range_with_loose_transactions_splits_only_on_request() {
    let mut world = World::new(Splits::Auto, GIB);
    world.report().has_loose_transactions = true;
    assert_eq!(world.plan(), SplitPlan::default(), "no split is due");
    world.report().stored_bytes = 11 * GIB;
    assert_eq!(world.cause(), None);
    assert_eq!(world.plan().waiting, [(FIRST, SplitWait::LooseTransactions)].into());
    world.keyspace.ranges_requested = 2;
    assert_eq!(world.cause(), Some(SplitCause::Ranges));
    world.first().is_requested = true;
    assert_eq!(world.cause(), Some(SplitCause::Manual));
}

#[test]
fn automatic_splits_wait_for_their_round_and_for_the_rewrite() {
    let mut world = World::new(Splits::Auto, 30 * GIB);
    world.split(FIRST, 500);
    assert_eq!(world.plan(), SplitPlan::default());
    world.rewrite();
    assert_eq!(world.plan().splits.len(), 2);
    world.keyspace.had_recent_round = true;
    assert_eq!(world.plan(), SplitPlan::default());
    world.first().is_requested = true;
    assert_eq!(world.plan().splits, [(FIRST, SplitCause::Manual)]);
}

#[test]
fn requested_splits_wait_until_both_halves_are_rewritten() {
    let mut world = World::new(Splits::Manual, GIB);
    [1, 1, 2].into_iter().for_each(|id| world.split(RangeId(id), 500));
    world.keyspace.ranges_requested = 8;
    world.first().is_requested = true;
    assert_eq!(world.plan().splits.len(), 4, "small rewrites hold up nothing");
    world.cluster.range_mut(3).rewriting_for = Some(10 * DEAD_AFTER_DEFAULT);
    let splits = [2, 4].map(|id| (RangeId(id), SplitCause::Ranges)).into();
    let waiting = [1, 3].map(|id| (RangeId(id), SplitWait::Rewriting)).into();
    assert_eq!(world.plan(), SplitPlan { splits, waiting });
}

/// Returns why the first range is not repaired after `change`, although a node is lost.
fn obstacle_to_repair(change: impl FnOnce(&mut Cluster)) -> Option<Reason> {
    let mut world = World::new(Splits::Manual, GIB);
    world.join(4);
    change(&mut world.cluster);
    world.cluster.node_mut(2).unreachable_for = world.cluster.view.dead_after;
    let plan = plan_moves(&world.cluster.view);
    let moves = plan.decisions.iter().any(|one| matches!(one, Decision::Move { range: FIRST, .. }));
    (!moves).then(|| plan.waiting[&FIRST])
}

#[test]
fn repair_waits_for_a_rewrite_no_longer_than_for_a_node_and_at_most_five_minutes() {
    let obstacle = |(age_s, dead_after_s)| {
        obstacle_to_repair(|cluster| {
            cluster.range_mut(1).rewriting_for = Some(Duration::from_secs(age_s));
            cluster.range_mut(1).excess_bytes = GIB;
            cluster.view.dead_after = Duration::from_secs(dead_after_s);
        })
    };
    assert_eq!([(29, 30), (299, 3_600)].map(obstacle), [Some(Reason::Rewriting); 2]);
    assert_eq!([(30, 30), (300, 3_600)].map(obstacle), [None; 2]);
}

#[test]
fn repair_does_not_wait_for_the_rewrite_of_a_follower() {
    let rewrite = |cluster: &mut Cluster| cluster.range_mut(1).rewriting_for = Some(Duration::ZERO);
    assert_eq!(obstacle_to_repair(rewrite), None);
}

#[test]
fn move_needs_disk_space_for_the_foreign_records_in_its_snapshot() {
    let obstacle = |excess_bytes| {
        obstacle_to_repair(|cluster| {
            cluster.range_mut(1).excess_bytes = excess_bytes;
            cluster.node_mut(4).room_bytes = 2 * GIB;
        })
    };
    assert_eq!([0, GIB].map(obstacle), [None, Some(Reason::NoSpaceAnywhere)]);
}

#[test]
fn range_splits_for_other_nodes_only_above_a_minimum_size() {
    let cause = |bytes, range_bytes, has_fourth| {
        let mut world = World::new(Splits::Auto, bytes);
        world.keyspace.range_bytes = range_bytes;
        if has_fourth {
            world.join(4);
        }
        world.cause()
    };
    assert_eq!([cause(GIB, 0, false), cause(256 << 20, 0, true)], [None; 2]);
    assert_eq!(
        [cause(257 << 20, 0, true), cause(2 << 20, 4 << 20, true)],
        [Some(SplitCause::Nodes); 2]
    );
}

#[test]
fn range_splits_by_load_only_if_it_is_the_reason_and_another_reactor_is_idle() {
    let cause = |busy, share, upper, idlest| {
        let mut world = World::new(Splits::Auto, 1_000);
        let report = world.report();
        (report.reactor_busy_milli, report.reactor_share_milli) = (busy, share);
        (report.parted_requests_milli, world.idlest_busy_milli) = (Some(upper), idlest);
        world.cause()
    };
    assert_eq!(cause(800, 500, 750, Some(399)), Some(SplitCause::Load));
    assert_eq!(cause(800, 333, 500, Some(0)), Some(SplitCause::Load), "one of three equal ones");
    assert_eq!([cause(799, 500, 500, Some(0)), cause(800, 199, 500, Some(0))], [None; 2]);
    assert_eq!([cause(800, 500, 500, Some(400)), cause(800, 500, 500, None)], [None; 2]);
    assert_eq!(cause(800, 500, 1_000, Some(0)), None, "one key gets all requests");
}

#[test]
fn requested_ranges_are_reached_evenly_in_few_waves_whichever_splits_are_slow() {
    for requested in [5_u32, 1_024] {
        let mut world = World::new(Splits::Manual, GIB);
        world.keyspace.ranges_requested = requested;
        let (mut planned, mut waves) = (Vec::new(), 0);
        while world.keyspace.ranges.len() < requested as usize {
            planned.extend(world.plan().splits.into_iter().map(|(id, _)| id));
            let limit = (world.keyspace.ranges.len().div_ceil(8)).clamp(4, SPLITS_AT_ONCE_MAX);
            assert!(planned.len() <= limit && waves < 60, "wave {waves}");
            planned.iter().for_each(|id| world.cluster.range_mut(id.0).is_splitting = true);
            let slow = usize::from(waves % 3 != 0);
            planned.drain(slow.min(planned.len())..).for_each(|id| world.split(id, 500));
            waves += 1;
        }
        assert_eq!((planned.len(), world.plan()), (0, SplitPlan::default()));
        let widths = || world.keyspace.ranges.values().map(|range| range.span.width());
        let ratio = widths().max().unwrap() / widths().min().unwrap();
        assert_eq!(ratio, if requested.is_power_of_two() { 1 } else { 2 });
    }
}

#[test]
fn keyspace_never_gets_more_ranges_than_the_limit() {
    let mut world = World::requested(0);
    world.split(FIRST, 500);
    world.keyspace.ranges.values_mut().for_each(|range| range.is_requested = true);
    world.keyspace.ranges.extend((3..4_096).map(|id| (RangeId(id), candidate(Span::ALL, 0))));
    let plan = world.plan();
    assert_eq!(plan.splits, [(FIRST, SplitCause::Manual)]);
    assert_eq!(plan.waiting, [(RangeId(2), SplitWait::TooManyRanges)].into());
}

#[test]
fn split_needs_disk_space_for_itself_and_for_all_unfinished_rewrites() {
    let mut world = World::requested(4 * GIB);
    let no_space =
        |needed_bytes, free_bytes| SplitWait::NoSpace { node: NodeId(2), needed_bytes, free_bytes };
    world.cluster.node_mut(2).room_bytes = 3 * GIB;
    assert_eq!(world.plan().waiting, [(FIRST, no_space(4 * GIB, 3 * GIB))].into());
    world.split(FIRST, 500);
    world.keyspace.ranges_requested = 4;
    assert_eq!(world.plan().splits, [], "the rewrites need 4 GiB");
    world.cluster.node_mut(2).room_bytes = 5 * GIB;
    assert_eq!(world.plan().splits.len(), 2, "a half is rewritten once, however often it splits");
    world.rewrite();
    world.cluster.node_mut(2).room_bytes = 3 * GIB;
    let waiting = BTreeMap::from([(RangeId(2), no_space(4 * GIB, 3 * GIB))]);
    assert_eq!(
        world.plan(),
        SplitPlan { splits: vec![(FIRST, SplitCause::Ranges)], waiting: waiting.clone() }
    );
    world.cluster.range_mut(1).is_splitting = true;
    assert_eq!(world.plan(), SplitPlan { splits: Vec::new(), waiting });
}

#[test]
fn split_waits_until_its_range_is_healthy_and_calm() {
    let wait = |change: fn(&mut World)| {
        let mut world = World::requested(GIB);
        change(&mut world);
        assert_eq!(world.plan().splits, []);
        world.plan().waiting[&FIRST]
    };
    let second = SplitWait::Behind(NodeId(2));
    assert_eq!(wait(|world| world.report().behind = vec![NodeId(2)]), second);
    assert_eq!(
        wait(|world| world.cluster.node_mut(2).unreachable_for = Duration::from_secs(1)),
        second
    );
    assert_eq!(wait(|world| world.report().loose_attachments = 3), SplitWait::LooseAttachments(3));
    assert_eq!(wait(|world| world.first().is_divergent = true), SplitWait::ReplicasDiffer);
    assert_eq!(wait(|world| world.first().report = None), SplitWait::NoReport);
    assert_eq!(wait(|world| world.first().span.end = 1 << 32), SplitWait::TooNarrow);
    let moving = wait(|world| {
        world.join(4);
        let decision = manual_move(&world.cluster.view, FIRST, NodeId(1), None).unwrap();
        world.cluster.write(&[decision]);
    });
    assert_eq!(moving, SplitWait::Moving);
}

#[test]
fn range_whose_splits_keep_failing_pauses_and_then_comes_last() {
    let mut world = World::new(Splits::Auto, 40 * GIB);
    world.split(FIRST, 500);
    world.rewrite();
    world.first().is_requested = true;
    let mut plan = |count, is_paused| {
        world.first().failures = Failures { count, is_paused, is_overdue: false };
        world.plan()
    };
    let (manual, automatic) = ((FIRST, SplitCause::Manual), (RangeId(2), SplitCause::Size));
    let waiting = [(FIRST, SplitWait::Failed(1))].into();
    assert_eq!(plan(1, true), SplitPlan { splits: vec![automatic], waiting });
    assert_eq!(plan(1, false).splits, [manual, automatic]);
    assert_eq!(plan(2, false).splits, [automatic, manual]);
}

/// Returns the plan for a keyspace that grows from two ranges to four, while four ranges of another
/// one are splitting.
fn plan_behind_four_splits(is_overdue: bool) -> SplitPlan {
    let mut world = World::new(Splits::Manual, GIB);
    [1, 1, 2, 1, 2].into_iter().for_each(|id| world.split(RangeId(id), 500));
    let ranges = world.keyspace.ranges.split_off(&RangeId(5));
    let growing = Keyspace { ranges, ranges_requested: 4, ..world.keyspace.clone() };
    for (id, candidate) in &mut world.keyspace.ranges {
        world.cluster.range_mut(id.0).is_splitting = true;
        candidate.failures.is_overdue = is_overdue;
    }
    plan_splits(&world.cluster.view, &[world.keyspace, growing], None)
}

#[test]
fn keyspace_that_waits_for_the_splits_of_another_reports_that_once() {
    let waiting = [(RangeId(5), SplitWait::Queued)].into();
    assert_eq!(plan_behind_four_splits(false), SplitPlan { splits: vec![], waiting });
}

#[test]
fn stuck_splits_do_not_hold_up_requested_ones() {
    let splits = [5, 6].map(|id| (RangeId(id), SplitCause::Ranges));
    assert_eq!(plan_behind_four_splits(true).splits, splits);
}

#[test]
fn only_repairs_and_drains_overtake_a_split_or_its_rewrite() {
    let causes = |world: &World| {
        let decisions = plan_moves(&world.cluster.view).decisions.into_iter();
        let causes = decisions.filter_map(|decision| match decision {
            Decision::Move { range, planned_move, .. } if range.0 > 0 => Some(planned_move.cause),
            _ => None,
        });
        causes.max()
    };
    let mut world = World::new(Splits::Manual, 8 * GIB);
    world.split(FIRST, 500);
    world.join(4);
    assert_eq!(causes(&world), None);
    world.rewrite();
    assert_eq!(causes(&world), Some(Cause::Balance));
    (1..=2).for_each(|id| world.cluster.range_mut(id).is_splitting = true);
    assert_eq!(causes(&world), None);
    let by_hand = manual_move(&world.cluster.view, FIRST, NodeId(1), None);
    assert_eq!(by_hand, Err(CannotMove::Range(FIRST, Reason::Splitting)));
    let mut drained = world.clone();
    drained.cluster.node_mut(2).weight_milli = 0;
    assert_eq!(causes(&drained), Some(Cause::Drain));
    world.cluster.node_mut(2).unreachable_for = DEAD_AFTER_DEFAULT;
    assert_eq!(causes(&world), Some(Cause::Lost));
}

/// Returns the step of a leader on node 1 whose split can be proposed, but for `change`.
fn step(change: impl FnOnce(&mut Parent)) -> ParentStep {
    let mut parent = Parent {
        planned_epoch: RangeEpoch(3),
        planned_on: LogIndex(7),
        applied_membership: Some(LogIndex(7)),
        epoch: RangeEpoch(3),
        last_membership: Some(LogIndex(7)),
        may_split: true,
        node: NodeId(1),
        unconfirmed: [].into(),
        failing_for: Duration::ZERO,
    };
    change(&mut parent);
    parent_step(&parent)
}

#[test]
fn split_is_proposed_only_when_every_node_has_its_child() {
    assert_eq!(step(|_| ()), ParentStep::Propose);
    assert_eq!(step(|parent| parent.may_split = false), ParentStep::Idle);
    let third = || [NodeId(3)].into();
    assert_eq!(step(|parent| parent.unconfirmed = third()), ParentStep::Create(third()));
    let lost = step(|parent| (parent.unconfirmed, parent.failing_for) = (third(), FENCE_AFTER));
    assert_eq!(lost, ParentStep::Fence);
}

#[test]
fn split_is_void_only_after_a_newer_membership_is_applied_at_the_old_epoch() {
    let at = |applied, last, epoch| {
        step(|parent| {
            (parent.applied_membership, parent.last_membership) =
                (Some(LogIndex(applied)), Some(LogIndex(last)));
            parent.epoch = RangeEpoch(epoch);
        })
    };
    assert_eq!(at(9, 9, 3), ParentStep::Void);
    assert_eq!(at(7, 9, 3), ParentStep::Idle, "the entry may be lost");
    assert_eq!(at(9, 9, 4), ParentStep::Idle, "the split came first");
    assert_eq!(at(5, 5, 3), ParentStep::Idle, "this leader is behind");
}

#[test]
fn child_publishes_only_after_it_has_committed_an_entry() {
    assert!(may_publish(true, true));
    assert!(!may_publish(true, false) && !may_publish(false, true));
}
