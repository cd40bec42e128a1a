//! Lists the keyspaces and ranges (shards) that the cluster should have after a recovery from a
//! lost majority.
//!
//! Range 0 normally has that list, in the cluster's metadata (`Records`). But the recovery may have
//! to *force* range 0: rebuild it from one remaining replica, its *survivor*, which may lag. For
//! example, the survivor knows keyspaces 1 to 4, while a remaining node already has replicas of
//! keyspace 5. That keyspace must not be lost.
//!
//! So four sources are combined, in this order, by keyspace ID (names can change):
//! 1. The records of range 0.
//! 2. The newest *cluster map*, a node's cached list of keyspaces and ranges, from before the
//!    force.
//! 3. The *descriptors* of the remaining replicas: the settings that each was created with.
//! 4. The caller's backups.
//!
//! `Surveys` has the remaining nodes' reports on their replicas and maps. The *remains* of a range
//! are the replicas that they report.
//!
//! A split may have been interrupted too. It first creates an empty range, the *child*. A `Split`
//! entry in the parent's log then gives the child half of the parent's *span* (interval of key
//! hashes), with its data. `splits.rs` decides from all sources which splits have happened.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_model::limits::RANGES_PER_KEYSPACE_MAX;
use holdfast_model::{ETCD_KEYSPACE, NodeId, RangeId, Span};
use holdfast_placement::recovery::{Fate, RangeRemains, Survivor};
use holdfast_wire::system::v1::{KeyspaceRecord, ReplicaDescriptor};
use holdfast_wire::v1;

use super::mend::ID_GAP;
use super::splits::{SplitEvidence, applied_by, span_of};
use super::surveys::{SYSTEM_RANGE, Surveys};
use crate::keyspaces::is_out_of_service;
use crate::system_range::layout::{Records, Versioned, system_keyspace};

/// The remedy if a recovery is impossible.
const SALVAGE: &str = "save what remains with `holdfast backup create STORE --salvage`, and \
                       restore that or your last backup into a new cluster";

/// The source from which a keyspace is known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KeyspaceSource {
    /// A record of range 0, at this revision.
    Record { revision: u64, is_creating: bool },
    /// The cluster map of a remaining node.
    Map,
    /// Only the descriptors of its replicas, which do not know its quota, limits and replication
    /// factor.
    Replicas,
    /// A backup, and perhaps replicas.
    Backup,
}

/// A keyspace with all its ranges.
#[derive(Clone, Debug)]
pub(super) struct KeyspaceEntry {
    pub(super) keyspace: v1::Keyspace,
    pub(super) ranges: BTreeMap<RangeId, v1::Range>,
    pub(super) source: KeyspaceSource,
    /// Whether any range has split or begun to, so that its replicas can have different spans.
    pub(super) has_split: bool,
    /// The ranges whose splits the recovery undoes: they take back their children's spans.
    pub(super) rejoined: BTreeSet<RangeId>,
    /// The children of splits that are removed: those of splits that can never be applied, and
    /// those of the rejoined ranges.
    pub(super) leftovers: BTreeSet<RangeId>,
    /// The ranges with an empty child, which a `Split` entry in their logs may still fill with
    /// data.
    pub(super) splitting: BTreeSet<RangeId>,
    /// The ranges whose child is corrupt, so that their survivor may have to discard the `Split`
    /// entry. That may lose writes.
    pub(super) with_corrupt_child: BTreeSet<RangeId>,
}

/// The keyspaces of the cluster, and what remains of their ranges.
#[derive(Debug, Default)]
pub(super) struct Inventory {
    /// The keyspaces to keep, by ID.
    pub(super) kept: BTreeMap<u64, KeyspaceEntry>,
    /// Those that were being dropped, and unneeded ones of which some range has no survivor.
    pub(super) abandoned: BTreeMap<u64, KeyspaceEntry>,
    /// The remaining replicas of each range of the keyspaces to keep.
    pub(super) remains: BTreeMap<RangeId, RangeRemains>,
}

impl Inventory {
    /// Combines the sources. `records` may be old or empty until range 0 is available.
    ///
    /// # Errors
    /// The reason why no recovery is possible now, with the remedy.
    pub(super) fn of(records: &Records, surveys: &Surveys) -> Result<Self, String> {
        let mut inventory = Self::default();
        for record in records.keyspaces.values() {
            let listed = recorded(records, record);
            let list =
                if record.value.dropping { &mut inventory.abandoned } else { &mut inventory.kept };
            list.insert(listed.keyspace.id, listed);
        }
        inventory.add_forgotten(records, surveys);
        inventory.add_backed_up(records, surveys);
        let mut remains = surveys.remains();
        // All that is known about splits, from which `settle` derives each keyspace's ranges.
        let mut evidence = SplitEvidence::of(records, surveys, &remains);
        inventory.abandoned.values_mut().for_each(|listed| evidence.add_leftovers(listed));
        for (id, mut listed) in std::mem::take(&mut inventory.kept) {
            if !evidence.settle(&mut listed, &mut remains) {
                // The spans of its ranges contradict each other.
                return Err(listed.uncovered());
            }
            let of_range = |id: &RangeId| (*id, remains.remove(id).unwrap_or_default());
            let mut ranges: BTreeMap<_, _> = listed.ranges.keys().map(of_range).collect();
            let is_incomplete = ranges.values().any(|range| range.fate() == Fate::NoSurvivor);
            // It was never in use, or has been dropped.
            if is_incomplete && listed.is_unneeded(surveys) {
                inventory.abandoned.insert(id, listed);
            } else {
                inventory.remains.append(&mut ranges);
                inventory.kept.insert(id, listed);
            }
        }
        inventory.check(surveys)?;
        Ok(inventory)
    }

    /// Adds the keyspaces whose creation range 0 has lost: their IDs are at or above its counter. A
    /// keyspace with a lower ID and without a record was dropped.
    fn add_forgotten(&mut self, records: &Records, surveys: &Surveys) {
        let counter = records.cluster.as_ref().map(|cluster| cluster.value.next_keyspace_id);
        let Some(map) = surveys.best_map() else { return };
        for keyspace in map.keyspaces.iter().filter(|one| Some(one.id) >= counter) {
            let ranges = map.ranges.iter().filter(|range| range.keyspace_id == keyspace.id);
            let ranges = ranges.map(|range| (RangeId(range.id), range.clone())).collect();
            self.add(KeyspaceEntry::new(keyspace.clone(), ranges, KeyspaceSource::Map));
        }
        let after_map = map.keyspaces.iter().map(|keyspace| keyspace.id + 1).max().unwrap_or(0);
        let first = counter.unwrap_or(after_map);
        let replicas = surveys.nodes.values().flat_map(|node| &node.replicas);
        for descriptor in replicas.filter_map(|replica| replica.descriptor.as_ref()) {
            let is_new = |range: &&v1::Range| {
                range.keyspace_id >= first && !self.kept.contains_key(&range.keyspace_id)
            };
            if let Some(range) = descriptor.range.as_ref().filter(is_new) {
                self.add(described(descriptor, range));
            }
        }
    }

    /// Adds the keyspaces that only a backup describes. Their ranges get consecutive IDs as in any
    /// new keyspace, so the first one that is created fixes the IDs of the others.
    fn add_backed_up(&mut self, records: &Records, surveys: &Surveys) {
        let counter = records.cluster.as_ref().map(|cluster| cluster.value.next_keyspace_id);
        // The lost nodes may have used IDs that no remaining node knows, so leave a gap of `ID_GAP`
        // IDs. A second margin is reserved for the children of unknown splits.
        let mut next_id = surveys.highest_ids().range_id + 2 * ID_GAP;
        for keyspace in surveys.later_keyspaces().filter(|one| Some(one.id) >= counter) {
            match self.kept.get_mut(&keyspace.id) {
                Some(listed) if listed.source == KeyspaceSource::Replicas => {
                    let ranges = listed.keyspace.ranges;
                    listed.keyspace = v1::Keyspace { ranges, ..keyspace.clone() };
                    listed.source = KeyspaceSource::Backup;
                }
                Some(_) => {}
                None => {
                    let ranges = equal_ranges(keyspace.id, next_id, keyspace.ranges, 1);
                    next_id += u64::from(keyspace.ranges);
                    self.add(KeyspaceEntry::new(keyspace.clone(), ranges, KeyspaceSource::Backup));
                }
            }
        }
    }

    fn add(&mut self, listed: KeyspaceEntry) {
        if !self.abandoned.contains_key(&listed.keyspace.id) {
            self.kept.entry(listed.keyspace.id).or_insert(listed);
        }
    }

    fn check(&self, surveys: &Surveys) -> Result<(), String> {
        if self.remains.get(&SYSTEM_RANGE).is_none_or(|range| range.fate() == Fate::NoSurvivor) {
            return Err(format!(
                "no remaining node has a usable replica of the system range (range 0); {SALVAGE}"
            ));
        }
        let replicas = surveys.by_range();
        for (id, range) in &self.remains {
            if let Fate::Undecided(NodeId(node)) = range.fate() {
                let mut there = replicas.get(id).into_iter().flatten();
                let closed = there.find(|(host, _)| host.node_id == node);
                return Err(format!(
                    "the replica of range {} on node {node} is needed, but it is not running ({}); \
                     resolve that, and try again",
                    id.0,
                    closed.map_or("", |(_, replica)| &replica.problem)
                ));
            }
        }
        for listed in self.kept.values() {
            let is_as_listed = |(id, range): (&RangeId, &v1::Range)| {
                let remaining = replicas.get(id).into_iter().flatten();
                remaining.filter_map(|(_, replica)| replica.config.as_ref()).all(|config| {
                    (config.keyspace_id, config.start) == (range.keyspace_id, range.start)
                        && (listed.has_split || config.end == range.end)
                })
            };
            if !listed.covers_ring() || !listed.ranges.iter().all(is_as_listed) {
                return Err(listed.uncovered());
            }
        }
        Ok(())
    }

    /// Returns the ranges of the keyspaces that have split. Their survivors get these spans and
    /// epochs as they are forced.
    pub(super) fn divided(&self) -> BTreeMap<RangeId, &v1::Range> {
        let split = self.kept.values().filter(|listed| listed.has_split);
        split.flat_map(|listed| &listed.ranges).map(|(id, range)| (*id, range)).collect()
    }

    /// Returns the survivors that have to be forced although they are the only members already,
    /// because their spans are not final. This coordinator has `forced` some ranges itself.
    pub(super) fn unsettled(
        &self,
        surveys: &Surveys,
        forced: &BTreeSet<RangeId>,
    ) -> Vec<(RangeId, Survivor)> {
        let split = self.ranges().filter(|(listed, ..)| listed.has_split);
        let unsettled = split.filter_map(|(listed, range, remains)| {
            let Fate::Forced(survivor) = remains.fate() else { return None };
            let id = RangeId(range.id);
            let replica = surveys.replica(survivor.node, survivor.replica)?;
            // After a restart, it may not have reached a `Split` in its log yet.
            let is_replaying = replica.applied_index < replica.membership.as_ref()?.position?.index;
            // It may always have been alone, and only a new membership makes it refuse a `Split`.
            let may_split = listed.splitting.contains(&id) && !forced.contains(&id);
            let differs = applied_by(surveys, survivor).is_some_and(|applied| {
                (span_of(&applied), applied.epoch) != (span_of(range), range.epoch)
            });
            (is_replaying || may_split || differs).then_some((id, survivor))
        });
        unsettled.collect()
    }

    /// Returns each range to keep, with its keyspace and its remains.
    pub(super) fn ranges(
        &self,
    ) -> impl Iterator<Item = (&KeyspaceEntry, &v1::Range, &RangeRemains)> {
        self.kept.values().flat_map(move |listed| {
            let ranges = listed.ranges.iter();
            ranges.filter_map(move |(id, range)| Some((listed, range, self.remains.get(id)?)))
        })
    }
}

impl KeyspaceEntry {
    fn new(
        keyspace: v1::Keyspace,
        mut ranges: BTreeMap<RangeId, v1::Range>,
        source: KeyspaceSource,
    ) -> Self {
        ranges.values_mut().for_each(|range| range.child = None);
        let [rejoined, leftovers, splitting, with_corrupt_child] =
            <[BTreeSet<RangeId>; 4]>::default();
        let has_split = false;
        Self {
            keyspace,
            ranges,
            source,
            has_split,
            rejoined,
            leftovers,
            splitting,
            with_corrupt_child,
        }
    }

    /// Returns the refusal of a recovery because the spans contradict each other.
    fn uncovered(&self) -> String {
        format!(
            "the remaining ranges of keyspace {:?} do not cover its keys exactly once; {SALVAGE}",
            self.keyspace.name
        )
    }

    /// Whether the keyspace is not needed: it was never in use, or it was dropped since.
    fn is_unneeded(&self, surveys: &Surveys) -> bool {
        let Some(map) = surveys.best_map() else { return false };
        let mut in_use = map.keyspaces.iter().chain(surveys.later_keyspaces());
        if in_use.any(|keyspace| keyspace.id == self.keyspace.id) {
            return false;
        }
        match self.source {
            KeyspaceSource::Record { revision, is_creating: false } => revision <= map.revision,
            _ => {
                let seen = surveys.seen_revisions();
                self.ranges.keys().all(|id| seen.get(id).is_none_or(|revision| *revision == 0))
            }
        }
    }

    fn covers_ring(&self) -> bool {
        let mut spans: Vec<_> = self.ranges.values().map(|one| (one.start, one.end)).collect();
        spans.sort_unstable();
        let starts = spans.iter().map(|(start, _)| *start).chain([0]);
        let ends = [0].into_iter().chain(spans.iter().map(|(_, end)| *end));
        starts.eq(ends) && spans.iter().filter(|(start, _)| *start == 0).count() == 1
    }
}

fn recorded(records: &Records, record: &Versioned<KeyspaceRecord>) -> KeyspaceEntry {
    let mut keyspace = record.value.keyspace.clone().unwrap_or_default();
    keyspace.suspended = is_out_of_service(&record.value);
    let published = records.ranges.values().filter_map(|record| record.value.range.as_ref());
    let published = published.filter(|range| range.keyspace_id == keyspace.id);
    let ranges = record.value.planned.iter().chain(published);
    let source =
        KeyspaceSource::Record { revision: record.revision, is_creating: record.value.creating };
    let ranges = ranges.map(|range| (RangeId(range.id), range.clone())).collect();
    KeyspaceEntry::new(keyspace, ranges, source)
}

/// Returns the keyspace of one replica. It was created with equal spans and consecutive range IDs,
/// so one range implies the others, unless it has split.
fn described(descriptor: &ReplicaDescriptor, own: &v1::Range) -> KeyspaceEntry {
    let width = own.end.wrapping_sub(own.start);
    let count = u64::MAX.checked_div(width).map_or(1, |count| count.saturating_add(1));
    let count = u32::try_from(count).unwrap_or(0);
    let first = own.id.checked_sub(own.start.checked_div(width).unwrap_or(0));
    let first = first.filter(|_| own.epoch <= 1);
    let first = first.filter(|_| count.is_power_of_two() && count <= RANGES_PER_KEYSPACE_MAX);
    let ranges = first.map(|first| equal_ranges(own.keyspace_id, first, count, own.epoch));
    // Manual compaction is the default only for this kind.
    let is_manual = descriptor.history == Some(holdfast_model::History::Manual.into());
    let is_etcd = count == 1 && (is_manual || descriptor.keyspace == ETCD_KEYSPACE);
    let kind = if is_etcd { v1::KeyspaceKind::Etcd } else { v1::KeyspaceKind::Native };
    let defaults = system_keyspace(u32::try_from(own.replicas.len()).unwrap_or(1).max(1));
    let keyspace = v1::Keyspace {
        id: own.keyspace_id,
        name: descriptor.keyspace.clone(),
        ranges: count,
        history: descriptor.history.or(defaults.history),
        compaction: descriptor.compaction,
        kind: kind.into(),
        ..defaults
    };
    KeyspaceEntry::new(keyspace, ranges.unwrap_or_default(), KeyspaceSource::Replicas)
}

/// Returns `count` ranges that divide the ring equally, with the IDs from `first` on.
fn equal_ranges(
    keyspace_id: u64,
    first: u64,
    count: u32,
    epoch: u64,
) -> BTreeMap<RangeId, v1::Range> {
    let range = |(id, Span { start, end }): (u64, Span)| {
        (RangeId(id), v1::Range { id, keyspace_id, start, end, epoch, ..<_>::default() })
    };
    (first..).zip(Span::split_ring(count)).map(range).collect()
}
