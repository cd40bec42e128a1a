//! Determines which ranges (shards) a keyspace has after a disaster recovery, if some have split.
//!
//! A split gives the upper half of a *parent's* *span* (its arc of the hash ring) to a new range,
//! the *child*. When a majority of the nodes is lost, the remaining ones can disagree on whether
//! that has happened. This module collects what they know, and [`divide_ring`] decides on the
//! spans.
//!
//! A split has three steps:
//! 1. It is *planned* in range 0, the cluster's metadata, and the child gets empty replicas.
//! 2. The parent's log entry `Split` *seeds* the child with data, and raises the *epoch* of both.
//! 3. The child is *published*: range 0 lists it, and so do the nodes' cached maps.
//!
//! For example, range 7 has split off range 12, and only node 1 remains. If its replica of 12 has
//! data, the keyspace keeps both ranges. If it has none, and node 1's log of 7 ends before the
//! `Split`, the split is undone: 7 is *rejoined* (takes its whole span back), and 12 is a
//! *leftover*, which is removed.
//!
//! To rebuild a range, the recovery *forces* it: its newest replica, the *survivor*, becomes the
//! only member. To *hold* a range is to have the nodes drop its Raft messages, after which it is
//! always forced.
//!
//! A pending `Split` must not seed a child that is about to be removed. So before anything is
//! discarded, created or written to range 0, even a survivor that is already the only member is
//! forced if:
//! * its span or epoch differs from the result,
//! * it is still replaying its log, or
//! * it has an empty child, and the node that now coordinates the recovery has not forced it.
//!
//! The inputs are `Records` (a copy of range 0), `Surveys` (each node's report of its replicas) and
//! `Remains` (each range's replicas on the remaining nodes). The output is `KeyspaceEntry`, a
//! keyspace with its ranges. A `RemainingData` says how much of a range's data remains.
//!
//! Invariants:
//! * A split has happened if and only if a record, a map or the data of a replica shows it.
//! * A planned split is left to its leader only if neither the parent nor range 0 is rebuilt.
//!   Otherwise the parent is forced, which applies a `Split` in its log and refuses any later one.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_model::{RangeEpoch, RangeId, Span};
use holdfast_placement::recovery::{
    Condition, Fate, KnownRange, RangeRemains, RemainingData, Survivor, divide_ring,
};
use holdfast_wire::peer::v1::ReplicaSurvey;
use holdfast_wire::v1;

use super::inventory::{KeyspaceEntry, KeyspaceSource};
use super::mend::ID_GAP;
use super::surveys::{SYSTEM_RANGE, Surveys};
use crate::system_range::layout::Records;

/// The remains of ranges, by ID.
type Remains = BTreeMap<RangeId, RangeRemains>;

/// All that the remaining nodes know about the spans of ranges.
pub(super) struct SplitEvidence<'a> {
    surveys: &'a Surveys,
    /// By keyspace.
    ranges: BTreeMap<u64, BTreeMap<RangeId, KnownRange>>,
    /// The parent of each child that is planned, or has a replica that was created for its split.
    parents: BTreeMap<RangeId, RangeId>,
    published: BTreeSet<RangeId>,
    is_system_range_rebuilt: bool,
    /// The ID for the next range that no node has heard of.
    next_id: u64,
}

impl<'a> SplitEvidence<'a> {
    pub(super) fn of(records: &Records, surveys: &'a Surveys, remains: &Remains) -> Self {
        let mut evidence = Self {
            surveys,
            ranges: BTreeMap::new(),
            parents: BTreeMap::new(),
            published: BTreeSet::new(),
            is_system_range_rebuilt: is_rebuilt(remains, SYSTEM_RANGE),
            // `ID_GAP` skips the IDs that the lost nodes may have used.
            next_id: surveys.highest_ids().range_id + ID_GAP + 1,
        };
        let recorded = records.ranges.values().filter_map(|record| record.value.range.as_ref());
        for range in recorded.chain(surveys.best_map().into_iter().flat_map(|map| &map.ranges)) {
            evidence.note(range, false);
            evidence.published.insert(RangeId(range.id));
        }
        for (parent, record) in &records.splits {
            if let Some(child) = &record.value.child {
                evidence.note(child, true);
                evidence.parents.insert(RangeId(child.id), *parent);
            }
        }
        for replica in surveys.nodes.values().flat_map(|node| &node.replicas) {
            evidence.note_replica(replica);
        }
        evidence
    }

    fn note_replica(&mut self, replica: &ReplicaSurvey) {
        let descriptor = replica.descriptor.as_ref();
        let parent = descriptor.map(|one| one.parent_range_id).filter(|parent| *parent != 0);
        self.parents.extend(parent.map(|parent| (RangeId(replica.range_id), RangeId(parent))));
        if let Some(applied) = applied(replica) {
            self.note(&applied, false);
        } else if let Some(created) = descriptor.and_then(|one| one.range.as_ref()) {
            self.note(created, parent.is_some() && replica.last.is_none());
        }
    }

    /// Notes one state of a range, unless a newer one is known.
    fn note(&mut self, range: &v1::Range, is_planned: bool) {
        let (id, span, epoch) = (RangeId(range.id), span_of(range), RangeEpoch(range.epoch));
        let new =
            KnownRange { id, span, epoch, is_planned, remaining_data: RemainingData::Nothing };
        let known = self.ranges.entry(range.keyspace_id).or_default().entry(id).or_insert(new);
        if (!is_planned, epoch) > (!known.is_planned, known.epoch) {
            *known = new;
        }
    }

    /// Adds the children of a dropped keyspace to its leftovers.
    pub(super) fn add_leftovers(&self, listed: &mut KeyspaceEntry) {
        let known = self.ranges.get(&listed.keyspace.id).into_iter().flat_map(BTreeMap::keys);
        listed.leftovers.extend(known.filter(|id| !listed.ranges.contains_key(id)));
    }

    /// Gives a keyspace the ranges that it has after the recovery, and holds those of them that
    /// must not continue a split. Returns false if the evidence contradicts itself.
    pub(super) fn settle(&mut self, listed: &mut KeyspaceEntry, remains: &mut Remains) -> bool {
        let keyspace_id = listed.keyspace.id;
        listed.ranges.values().for_each(|range| self.note(range, false));
        let known = self.ranges.remove(&keyspace_id).unwrap_or_default();
        if known.values().all(|range| range.epoch <= RangeEpoch(1)) {
            return true;
        }
        self.hold_unfinished(&known, remains);
        let with_holding = |range: &KnownRange| KnownRange {
            remaining_data: remains
                .get(&range.id)
                .map_or(RemainingData::Nothing, |left| self.remaining_data(left)),
            ..*range
        };
        let mut ranges: Vec<_> = known.values().map(with_holding).collect();
        // Ignores children that were seeded by a deposed leader's `Split`, which never took effect.
        disregard_void_seeds(&mut ranges, remains);
        // A *portion* is one span of the result. It gets a new ID if no known range takes it.
        let Some(portions) = divide_ring(ranges) else { return false };
        listed.ranges.clear();
        for portion in portions {
            let id = portion.range.unwrap_or(RangeId(self.next_id));
            self.next_id += u64::from(portion.range.is_none());
            let (Span { start, end }, epoch) = (portion.span, portion.epoch.0);
            let range = v1::Range { id: id.0, keyspace_id, start, end, epoch, ..<_>::default() };
            listed.ranges.insert(id, range);
            listed.rejoined.extend(portion.is_rejoined.then_some(id));
        }
        let is_left_over = |range: &&KnownRange| {
            !listed.ranges.contains_key(&range.id) && !self.may_continue(range, remains)
        };
        listed.leftovers = known.values().filter(is_left_over).map(|range| range.id).collect();
        let is_empty = |id: &&RangeId| {
            let replicas = remains.get(id).map_or(&[][..], |left| &left.replicas);
            !replicas.is_empty() && replicas.iter().all(|one| one.last.is_none())
        };
        let parents = known.keys().filter(is_empty).filter_map(|child| self.parents.get(child));
        // The parents whose logs may still hold a `Split` that would seed an empty child.
        listed.splitting = parents.copied().collect();
        let absorbed = known.keys().filter(|child| !listed.ranges.contains_key(child));
        let with_corrupt_child =
            absorbed.filter_map(|child| self.parent_of_corrupt(*child, remains));
        // The parents that may have to drop a `Split`, because its child is corrupt.
        listed.with_corrupt_child = with_corrupt_child.collect();
        listed.has_split = true;
        listed.keyspace.ranges = u32::try_from(listed.ranges.len()).unwrap_or(u32::MAX);
        if listed.source == KeyspaceSource::Replicas {
            listed.keyspace.set_kind(v1::KeyspaceKind::Native);
            listed.keyspace.set_splits(v1::Splits::Manual);
        }
        true
    }

    /// Holds the ranges whose unpublished split cannot be left to its leader.
    fn hold_unfinished(&self, known: &BTreeMap<RangeId, KnownRange>, remains: &mut Remains) {
        for child in known.values().filter(|range| !self.published.contains(&range.id)) {
            let Some(parent) = self.parents.get(&child.id).and_then(|id| known.get(id)) else {
                continue;
            };
            let exists = remains.get(&child.id).is_some_and(|left| !left.replicas.is_empty());
            let held = if child.is_planned {
                // A `Split` can be in flight, and range 0 may have forgotten its plan.
                let is_in_doubt = exists && parent.epoch < child.epoch;
                (is_in_doubt && self.is_system_range_rebuilt).then_some(parent.id)
            } else {
                // Its seed may stem from an entry that was never committed, after which the lost
                // nodes have used further revisions. Forcing it raises its own above those.
                is_rebuilt(remains, parent.id).then_some(child.id)
            };
            if let Some(left) = held.and_then(|id| remains.get_mut(&id)) {
                left.is_held = true;
            }
        }
    }

    /// Returns the parent of `child` if the replica that its survivor would seed is corrupt.
    fn parent_of_corrupt(&self, child: RangeId, remains: &Remains) -> Option<RangeId> {
        let parent = *self.parents.get(&child)?;
        let Fate::Force { survivor, .. } = remains.get(&parent)?.fate() else { return None };
        let beside = remains.get(&child)?.replicas.iter().find(|one| one.node == survivor.node)?;
        (beside.condition == Condition::Retired).then_some(parent)
    }

    /// Whether a range is the child of a planned split that its parent's leader can finish.
    fn may_continue(&self, child: &KnownRange, remains: &Remains) -> bool {
        let parent = self.parents.get(&child.id).filter(|_| child.is_planned);
        !self.is_system_range_rebuilt && parent.is_some_and(|parent| !is_rebuilt(remains, *parent))
    }

    fn remaining_data(&self, left: &RangeRemains) -> RemainingData {
        match left.fate() {
            Fate::NoSurvivor => RemainingData::Nothing,
            Fate::Undecided(_) if left.replicas.iter().all(|one| one.last.is_none()) => {
                RemainingData::Nothing
            }
            Fate::Healthy | Fate::Undecided(_) => RemainingData::Everything,
            Fate::Force { survivor, .. } | Fate::Forced(survivor) => {
                let applied = applied_by(self.surveys, survivor);
                applied.map_or(RemainingData::Everything, |range| {
                    RemainingData::Survivor(span_of(&range))
                })
            }
        }
    }
}

/// Disregards the data of a child that has nothing but its seed, if a later range with data starts
/// at the same position. Forcing a deposed leader has then applied a `Split` that was void.
/// `ranges` ascend by ID.
fn disregard_void_seeds(ranges: &mut [KnownRange], remains: &Remains) {
    let mut taken = BTreeSet::new();
    for range in
        ranges.iter_mut().rev().filter(|range| range.remaining_data != RemainingData::Nothing)
    {
        let mut replicas = remains.get(&range.id).into_iter().flat_map(|left| &left.replicas);
        let is_seed = replicas.all(|one| one.last.is_none_or(|last| last.term == 0));
        if !taken.insert(range.span.start) && is_seed {
            range.remaining_data = RemainingData::Nothing;
        }
    }
}

/// Returns the span and the epoch that a survivor has applied, if it is configured.
pub(super) fn applied_by(surveys: &Surveys, survivor: Survivor) -> Option<v1::Range> {
    applied(surveys.replica(survivor.node, survivor.replica)?)
}

/// Returns the span of a range.
pub(super) fn span_of(range: &v1::Range) -> Span {
    Span { start: range.start, end: range.end }
}

fn applied(replica: &ReplicaSurvey) -> Option<v1::Range> {
    let config = replica.config.as_ref()?;
    let (keyspace_id, start, end) = (config.keyspace_id, config.start, config.end);
    let (id, epoch) = (replica.range_id, config.epoch);
    Some(v1::Range { id, keyspace_id, start, end, epoch, ..v1::Range::default() })
}

fn is_rebuilt(remains: &Remains, range: RangeId) -> bool {
    remains.get(&range).is_none_or(|left| left.fate() != Fate::Healthy)
}
