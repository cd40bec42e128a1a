//! Recoveries that find range 1000 of the keyspace `shop` at some step of a split.

use std::collections::BTreeSet;

use holdfast_model::{NodeId, RangeId, ReplicaId, Span};
use holdfast_wire::peer::v1::{
    EntryId, RecoveryFence, ReplicaSurvey, SurveyedConfig, replica_survey,
};
use holdfast_wire::system::v1::{RangeRecord, ReplicaDescriptor, SplitRecord};
use holdfast_wire::v1::{self, RecoveryAction};

use super::{Inventory, Scene, is_worse, layout, membership, ranges};
use crate::recovery::plan::reported;

const PARENT: u64 = 1_000;
const CHILD: u64 = 1_500;
const MIDDLE: u64 = 1 << 63;

/// The step that range 0, or a map, shows.
#[derive(Clone, Copy, Debug, PartialEq, PartialOrd)]
enum Recorded {
    NoKeyspace,
    Nothing,
    Planned,
    Published,
}

/// The step that the remaining node has reached.
#[derive(Clone, Copy, Debug, PartialEq, PartialOrd)]
enum Reached {
    Nothing,
    Created,
    Logged,
    Seeded,
    Applied,
}

fn child() -> v1::Range {
    let replica = |node_id| v1::Replica { id: 10 * CHILD + node_id, node_id, voter: true };
    let replicas = (1..=3).map(replica).collect();
    v1::Range { id: CHILD, keyspace_id: 1, start: MIDDLE, epoch: 2, replicas, ..<_>::default() }
}

fn config(start: u64, end: u64, epoch: u64) -> Option<SurveyedConfig> {
    Some(SurveyedConfig { keyspace_id: 1, start, end, epoch, history: None })
}

impl Scene {
    fn splitting(recorded: Recorded, mapped: Recorded, reached: Reached) -> Self {
        let mut scene = Self::new();
        let mut kept = scene.records.clone();
        for step in [Recorded::Nothing, Recorded::Planned, Recorded::Published] {
            if step <= mapped {
                scene.take(step);
            }
            if step <= recorded {
                kept = scene.records.clone();
            }
        }
        scene.copy_map();
        scene.records = kept;
        scene.host(1, "shop", 1, |_| true);
        scene.replica(PARENT).config = config(0, 0, 1);
        scene.reach(reached);
        scene
    }

    fn take(&mut self, step: Recorded) {
        let key = layout::split_key(RangeId(PARENT));
        match step {
            Recorded::NoKeyspace | Recorded::Nothing => self.record(1, "shop", 1, |_| {}),
            Recorded::Planned => {
                for (key, value) in layout::replica_records(&child()) {
                    self.records.set(&key, Some(&value), self.records.revision).unwrap();
                }
                self.set(&key, &SplitRecord { epoch: 1, child: Some(child()), ..<_>::default() });
            }
            Recorded::Published => {
                self.records.set(&key, None, self.records.revision).unwrap();
                let lower = v1::Range { end: MIDDLE, epoch: 2, ..ranges(1, 1).remove(0) };
                for range in [lower, child()] {
                    let key = layout::range_key(RangeId(range.id));
                    self.set(&key, &RangeRecord { range: Some(range) });
                }
            }
        }
    }

    fn reach(&mut self, reached: Reached) {
        self.node.replicas.retain(|replica| replica.range_id != CHILD);
        if reached >= Reached::Created {
            let descriptor = ReplicaDescriptor {
                keyspace: "shop".into(),
                range: Some(child()),
                parent_range_id: PARENT,
                ..ReplicaDescriptor::default()
            };
            self.node.replicas.push(ReplicaSurvey {
                range_id: CHILD,
                replica_id: child().replicas[0].id,
                state: replica_survey::State::Running.into(),
                descriptor: Some(descriptor),
                ..ReplicaSurvey::default()
            });
        }
        if reached >= Reached::Seeded {
            let seeded = self.replica(CHILD);
            seeded.last = Some(EntryId { term: 0, leader: 0, index: 9 });
            seeded.membership = Some(membership(&child().replicas, 0));
            (seeded.config, seeded.revision) = (config(MIDDLE, 0, 2), 7);
        }
        if reached >= Reached::Applied {
            self.replica(PARENT).config = config(0, MIDDLE, 2);
        }
    }

    fn replica(&mut self, range: u64) -> &mut ReplicaSurvey {
        self.node.replicas.iter_mut().find(|replica| replica.range_id == range).unwrap()
    }

    /// Makes the parent the only member of its held range since index 11.
    fn isolate_parent(&mut self, applied_index: u64) {
        let parent = self.replica(PARENT);
        let alone = [v1::Replica { id: parent.replica_id, node_id: 1, voter: true }];
        (parent.membership, parent.applied_index) = (Some(membership(&alone, 11)), applied_index);
        let (lost_node_ids, held_range_ids) = (vec![2, 3], vec![PARENT]);
        self.node.fence = Some(RecoveryFence { lost_node_ids, held_range_ids, ..<_>::default() });
    }

    /// Returns the ranges that a coordinator forces again after it has `forced` these.
    fn unsettled(&self, forced: &[u64]) -> Vec<u64> {
        let surveys = self.surveys();
        let inventory = Inventory::of(&self.records, &surveys).unwrap();
        let forced: BTreeSet<_> = forced.iter().copied().map(RangeId).collect();
        inventory.unsettled(&surveys, &forced).into_iter().map(|(range, _)| range.0).collect()
    }

    /// Gives the survivors their spans and finishes the recovery. Returns the ID, the span and the
    /// epoch of each range in the map.
    fn finish(&mut self) -> Vec<(u64, Span, u64)> {
        let surveys = self.surveys();
        let inventory = Inventory::of(&self.records, &surveys).unwrap();
        for range in inventory.divided().into_values() {
            self.replica(range.id).config = config(range.start, range.end, range.epoch);
        }
        self.recover();
        assert!(self.records.splits.is_empty());
        let map = self.records.map().unwrap();
        let ranges = map.ranges_of("shop").unwrap().into_iter();
        ranges.map(|range| (range.id.0, range.span, range.epoch.0)).collect()
    }
}

#[test]
fn only_survivor_keeps_all_keys_at_every_step_of_a_split() {
    use Reached::{Applied, Created, Logged, Seeded};
    use Recorded::{NoKeyspace, Planned, Published};
    let (lower, upper) = Span::ALL.halves().unwrap();
    let steps = [NoKeyspace, Recorded::Nothing, Planned, Published];
    let pairs = steps.into_iter().flat_map(|recorded| steps.map(|mapped| (recorded, mapped)));
    for (recorded, mapped) in pairs.filter(|(recorded, mapped)| recorded <= mapped) {
        for reached in [Reached::Nothing, Created, Logged, Seeded, Applied] {
            let context = format!("{recorded:?}, map {mapped:?}, node {reached:?}");
            let mut scene = Scene::splitting(recorded, mapped, reached);
            let confirmed = scene.plan().unwrap();
            let mut actions = confirmed.ranges.iter().map(v1::RangeRecovery::action);
            assert!(actions.all(|action| action == RecoveryAction::Force), "{context}");
            let has_split = reached >= Logged;
            if has_split {
                // Forcing the parent applies its whole log.
                scene.reach(Applied);
            }
            assert!(!is_worse(&scene.plan().unwrap(), &confirmed), "{context}");
            let expected = match has_split {
                true => vec![(PARENT, lower, 2), (CHILD, upper, 2)],
                false => vec![(PARENT, Span::ALL, if mapped == Published { 3 } else { 1 })],
            };
            assert_eq!(scene.finish(), expected, "{context}");
            let removed = scene.records.removed_from(NodeId(1));
            let is_removed = removed.iter().any(|one| one.replica == ReplicaId(10 * CHILD + 1));
            let was_known = reached >= Created || recorded >= Planned;
            assert_eq!(is_removed, was_known && !has_split, "{context}");
            assert_eq!(removed.len(), usize::from(is_removed), "{context}");
        }
    }
}

#[test]
fn parent_that_lacks_the_split_gives_up_the_span_of_a_surviving_child() {
    let mut scene = Scene::splitting(Recorded::Nothing, Recorded::Nothing, Reached::Seeded);
    let (lower, upper) = Span::ALL.halves().unwrap();
    assert_eq!(scene.finish(), [(PARENT, lower, 2), (CHILD, upper, 2)]);
    assert_eq!(scene.replica(PARENT).config, config(0, MIDDLE, 2));
}

#[test]
fn only_member_with_an_empty_child_is_forced_once_and_whenever_it_replays_its_log() {
    let mut scene = Scene::splitting(Recorded::Planned, Recorded::Planned, Reached::Logged);
    scene.isolate_parent(11);
    assert_eq!(scene.unsettled(&[]), [PARENT]);
    assert!(scene.unsettled(&[PARENT]).is_empty());
    scene.isolate_parent(8);
    assert_eq!(scene.unsettled(&[PARENT]), [PARENT]);
}

#[test]
fn only_member_is_forced_until_it_has_the_epoch_of_an_undone_split() {
    let mut scene = Scene::splitting(Recorded::Published, Recorded::Published, Reached::Nothing);
    scene.isolate_parent(11);
    assert_eq!(scene.unsettled(&[PARENT]), [PARENT]);
    scene.replica(PARENT).config = config(0, 0, 3);
    assert!(scene.unsettled(&[]).is_empty());
}

#[test]
fn seed_of_a_void_split_yields_to_the_child_of_a_later_one() {
    let mut scene = Scene::splitting(Recorded::Planned, Recorded::Planned, Reached::Applied);
    let mut later = scene.replica(CHILD).clone();
    later.range_id = CHILD + 1;
    later.last = Some(EntryId { term: 1, leader: 1, index: 30 });
    scene.node.replicas.push(later);
    let inventory = Inventory::of(&scene.records, &scene.surveys()).unwrap();
    assert!(inventory.divided().into_keys().eq([PARENT, CHILD + 1].map(RangeId)));
    assert_eq!(inventory.kept[&1].leftovers, BTreeSet::from([RangeId(CHILD)]));
    scene.replica(CHILD).last = Some(EntryId { term: 1, leader: 1, index: 10 });
    assert!(scene.plan().is_err(), "both may have acknowledged writes");
}

#[test]
fn half_that_no_node_has_heard_of_is_created_again_under_an_unused_id() {
    let mut scene = Scene::splitting(Recorded::Nothing, Recorded::Nothing, Reached::Applied);
    scene.node.replicas.retain(|replica| replica.range_id != CHILD);
    let mut plan_with = |range_id| {
        scene.node.highest.get_or_insert_default().range_id = range_id;
        scene.plan().unwrap()
    };
    let (confirmed, later) = (plan_with(PARENT), plan_with(PARENT + 7));
    let lost = confirmed.ranges.last().unwrap();
    assert_eq!((lost.action(), lost.start, lost.end), (RecoveryAction::Recreate, MIDDLE, 0));
    assert!(lost.range_id > CHILD && !is_worse(&later, &confirmed));
}

/// Gives `range` the voters on nodes 1, 4 and 5, of which two remain.
fn make_healthy(scene: &mut Scene, range: u64) {
    let own = scene.replica(range);
    let members =
        [1, 4, 5].map(|node_id| v1::Replica { id: 10 * range + node_id, node_id, voter: true });
    own.membership = Some(membership(&members, 3));
}

#[test]
fn split_of_a_range_with_a_quorum_continues_unless_range_0_is_forced() {
    for is_system_range_healthy in [true, false] {
        let mut scene = Scene::splitting(Recorded::Planned, Recorded::Planned, Reached::Created);
        make_healthy(&mut scene, PARENT);
        if is_system_range_healthy {
            make_healthy(&mut scene, 0);
        }
        let mut surveys = scene.surveys();
        let mut other = scene.node.clone();
        other.node_id = 4;
        other.replicas.iter_mut().for_each(|replica| replica.replica_id += 3);
        surveys.add(other);
        let inventory = Inventory::of(&scene.records, &surveys).unwrap();
        assert_eq!(inventory.remains[&RangeId(PARENT)].is_held, !is_system_range_healthy);
        assert_eq!(inventory.kept[&1].leftovers.is_empty(), is_system_range_healthy);
    }
}

#[test]
fn parent_is_not_lossless_if_its_survivor_has_a_corrupt_child() {
    for is_corrupt in [false, true] {
        let mut scene = Scene::splitting(Recorded::Planned, Recorded::Planned, Reached::Logged);
        // One of two voters has every committed entry.
        let voters = &ranges(1, 1)[0].replicas[..2];
        scene.replica(PARENT).membership = Some(membership(voters, 3));
        if is_corrupt {
            scene.replica(CHILD).set_state(replica_survey::State::Retired);
        }
        let parent = scene.plan().unwrap().ranges.remove(1);
        assert_eq!((parent.range_id, parent.lossless), (PARENT, !is_corrupt));
    }
}

#[test]
fn child_that_a_force_seeds_is_reported_with_the_loss_of_its_parent() {
    let mut scene = Scene::splitting(Recorded::Planned, Recorded::Planned, Reached::Logged);
    let mut confirmed = scene.plan().unwrap();
    scene.reach(Reached::Applied);
    scene.replica(CHILD).membership = Some(membership(&child().replicas[..2], 0));
    let seeded = scene.plan().unwrap().ranges.remove(2);
    assert_eq!((seeded.range_id, seeded.lossless), (CHILD, true));
    assert!(!reported(&seeded, &confirmed).lossless);
    confirmed.ranges[1].lossless = true;
    assert!(reported(&seeded, &confirmed).lossless);
}

#[test]
fn drop_that_a_recovery_completes_removes_the_unpublished_child() {
    let mut scene = Scene::splitting(Recorded::Planned, Recorded::Planned, Reached::Applied);
    scene.records.keyspaces.get_mut("shop").unwrap().value.dropping = true;
    scene.recover();
    assert_eq!(scene.keyspaces(), [("sys", 0)]);
    assert!(scene.records.splits.is_empty());
    assert_eq!(scene.records.removed_from(NodeId(1)).len(), 2);
}
