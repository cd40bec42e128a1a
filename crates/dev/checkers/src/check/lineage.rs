//! Rewrites a history in which ranges split into one without splits, for the other checkers.
//!
//! Both halves of a split continue from the parent's revision. So every range that exists at the
//! end of the run has one linear log: that of its ancestors up to each split, and then its own. A
//! key belongs to exactly one of these logs, whichever range reported it. [`flatten`] assigns every
//! response to that log, so that the checkers treat the key as if it had never moved.
//!
//! For example, range 1 writes `k` at revision 5 and then splits, and its child, range 2, writes
//! `k` at revision 9. After flattening, both writes belong to range 2.
//!
//! If the history records the revision of a split, the two logs are known to be identical up to
//! that revision, and the checkers also compare them with each other.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use holdfast_model::{hashed_part, position};

use super::log::keys_changed;
use crate::history::{Batch, History, Operation, Outcome, Output, Point, Range, Record, Request};

/// The ranges at the end of a history, with their parents.
#[derive(Clone, Debug, Default)]
pub(super) struct Lineage {
    ranges: BTreeMap<u64, Range>,
    /// The range that begins at each position of the hash ring.
    starts: BTreeMap<u64, u64>,
}

impl Lineage {
    pub fn of(history: &History) -> Self {
        let ranges: BTreeMap<u64, Range> = history.ranges().map(|one| (one.range, *one)).collect();
        let starts = ranges.values().map(|one| (one.start, one.range)).collect();
        Self { ranges, starts }
    }

    /// Whether any range has split.
    pub fn has_splits(&self) -> bool {
        self.ranges.values().any(|one| one.parent.is_some())
    }

    /// Whether the revision of every split is known.
    pub fn is_exact(&self) -> bool {
        self.ranges.values().all(|one| one.parent.is_none() || one.revision.is_some())
    }

    pub fn contains(&self, range: u64) -> bool {
        self.ranges.contains_key(&range)
    }

    /// Returns the range that owns `key` at the end.
    pub fn owner(&self, key: &str) -> u64 {
        self.starts.range(..=position(key.as_bytes())).next_back().map_or(0, |(_, range)| *range)
    }

    /// Returns `range` and its ancestors, the oldest last.
    pub fn path(&self, range: u64) -> impl Iterator<Item = &Range> {
        let parent = |one: &&Range| self.ranges.get(&one.parent?);
        std::iter::successors(self.ranges.get(&range), parent).take(self.ranges.len())
    }

    /// Returns the revision up to which the logs of two different ranges are known to be identical.
    pub fn shared(&self, one: u64, other: u64) -> u64 {
        if self.path(one).chain(self.path(other)).all(|range| range.revision.is_none()) {
            return 0;
        }
        let apart = |from, to| {
            let is_common = move |range: &&Range| self.path(to).any(|its| its == *range);
            self.path(from).take_while(move |range| !is_common(range))
        };
        // A range without a parent has no revision, so unrelated ranges share nothing.
        let splits = apart(one, other).chain(apart(other, one));
        splits.map(|range| range.revision.unwrap_or(0)).min().unwrap_or(0)
    }

    /// Returns the range that wrote `revision` of the log of `range`. Unless the revisions of all
    /// splits are known, that is its oldest ancestor, which represents all of its descendants.
    pub fn maker(&self, range: u64, revision: u64, is_exact: bool) -> u64 {
        let is_later = |one: &Range| is_exact && one.revision.is_some_and(|split| revision > split);
        let maker = self.path(range).find(|one| one.parent.is_none() || is_later(one));
        maker.map_or(range, |one| one.range)
    }
}

/// Returns the key by which a request is routed.
pub(super) fn routed_by(request: &Request) -> Option<&str> {
    match request {
        Request::Txn { compares, then, otherwise } => {
            let steps = then.iter().chain(otherwise).map(|step| step.key());
            compares.iter().map(|compare| compare.key.as_str()).chain(steps).next()
        }
        Request::Lock { name, .. } => Some(name),
        request => request.key(),
    }
}

/// Returns `history` as if its final ranges had always existed.
pub(super) fn flatten(history: &History) -> Cow<'_, History> {
    let lineage = Lineage::of(history);
    if !lineage.has_splits() {
        return Cow::Borrowed(history);
    }
    let written = history.operations().flat_map(keys_changed);
    let used: BTreeSet<u64> = written.map(|key| lineage.owner(key)).collect();
    let mut records = Vec::with_capacity(history.records.len());
    for record in &history.records {
        match record {
            Record::Operation(operation) => {
                records.push(Record::Operation(reassigned(operation, &lineage, &used)));
            }
            Record::Batch(batch) => records.extend(divided(batch, &lineage).map(Record::Batch)),
            other => records.push(other.clone()),
        }
    }
    Cow::Owned(History { records, ..*history })
}

/// Assigns a response to the final owners of its keys. `used` are the ranges with written keys.
fn reassigned(operation: &Operation, lineage: &Lineage, used: &BTreeSet<u64>) -> Operation {
    let mut operation = operation.clone();
    let Outcome::Done(answer) = &mut operation.outcome else { return operation };
    if let Some(key) = routed_by(&operation.request) {
        answer.point.range = lineage.owner(key);
    }
    if let (Request::Scan { prefix, .. }, Output::Scanned { points, entries }) =
        (&operation.request, &mut answer.output)
    {
        entries.iter_mut().for_each(|placed| placed.range = lineage.owner(&placed.key));
        let has_tag = hashed_part(prefix.as_bytes()).len() < prefix.len();
        let covered = if has_tag { &BTreeSet::from([lineage.owner(prefix)]) } else { used };
        *points = inherited(points, covered, lineage);
    }
    operation
}

/// Returns the points at which a scan has read each of `ranges`: the range's own, or else those of
/// its closest ancestor, which the scan claims to have read before the split.
fn inherited(points: &[Point], ranges: &BTreeSet<u64>, lineage: &Lineage) -> Vec<Point> {
    let mut by_range: BTreeMap<u64, BTreeSet<Point>> = BTreeMap::new();
    for point in points {
        by_range.entry(point.range).or_default().insert(*point);
    }
    let of_range = |&range: &u64| {
        let closest = lineage.path(range).find_map(|one| by_range.get(&one.range));
        closest.into_iter().flatten().map(move |point| Point { range, ..*point })
    };
    ranges.iter().flat_map(of_range).collect()
}

/// Divides a watch batch among the final owners of its keys. A batch without events stays with its
/// own range, because it does not say which keys that range had at the time.
fn divided(batch: &Batch, lineage: &Lineage) -> impl Iterator<Item = Batch> + use<> {
    let empty = |range| Batch { range, events: Vec::new(), ..*batch };
    let mut parts = BTreeMap::new();
    if batch.events.is_empty() {
        parts.insert(batch.range, empty(batch.range));
    }
    for event in &batch.events {
        let owner = lineage.owner(&event.key);
        parts.entry(owner).or_insert_with(|| empty(owner)).events.push(event.clone());
    }
    parts.into_values()
}
