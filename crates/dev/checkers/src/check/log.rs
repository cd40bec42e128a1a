//! Reconstructs the log of every range from what clients saw. Several checkers build on it.
//!
//! Every response carries a revision, and so describes one position in the log. An acknowledged
//! write shows which operation is there, an entry that was read shows the key's value there, and a
//! watch event shows both. Together they give the versions of every key. Two responses about the
//! same revision must agree; that check alone finds split brains and writes that ran twice.
//!
//! Operations are identified by their index in `Log::operations`. An operation of unknown outcome
//! is *resolved* once a read or an event shows a value that only it can have written.

use std::collections::{BTreeMap, BTreeSet};

use super::Finding;
use super::lineage::Lineage;
use crate::history::{Change, History, Item, Operation, Output, Point, Request, Step, StepOutput};

/// The state of a key from a revision on.
#[derive(Clone, Debug)]
pub(super) struct Version {
    pub revision: u64,
    /// The entry; `None` if the key was removed.
    pub item: Option<Item>,
    /// The operation that made the version, if it was acknowledged or can be inferred.
    pub maker: Option<usize>,
}

/// The highest revision that clients knew at each time, as (time, revision) pairs. It is a lower
/// bound for the revision of any later write or linearizable read.
#[derive(Clone, Debug, Default)]
pub(super) struct Floor(Vec<(u64, u64)>);

impl Floor {
    fn new(mut known: Vec<(u64, u64)>) -> Self {
        known.sort_unstable();
        let mut highest = 0;
        for (_, revision) in &mut known {
            highest = highest.max(*revision);
            *revision = highest;
        }
        Self(known)
    }

    /// Adds what `other` knows of the revisions up to `revision_max`.
    fn extend(&mut self, other: &Self, revision_max: u64) {
        let below = other.0.partition_point(|(_, revision)| *revision < revision_max);
        let shared = other.0.iter().take(below + 1);
        self.0.extend(shared.map(|(moment, revision)| (*moment, revision_max.min(*revision))));
        *self = Self::new(std::mem::take(&mut self.0));
    }

    /// Returns the highest revision known before `moment`.
    pub fn before(&self, moment: u64) -> u64 {
        let index = self.0.partition_point(|(known, _)| *known < moment);
        let last = index.checked_sub(1).and_then(|index| self.0.get(index));
        last.map_or(0, |(_, revision)| *revision)
    }
}

/// The log of one range.
#[derive(Clone, Debug, Default)]
pub(super) struct RangeLog {
    /// Acknowledged changes, from revision to operation.
    pub made: BTreeMap<u64, usize>,
    /// All revisions that were seen, whether or not their operation is known.
    pub seen: BTreeSet<u64>,
    /// Versions of each key, by revision.
    pub keys: BTreeMap<String, BTreeMap<u64, Version>>,
    /// Known revisions over time, from every response and event.
    pub known: Floor,
    /// Acknowledged revisions over time, from writes alone.
    pub written: Floor,
}

/// The logs of all ranges.
pub(super) struct Log<'h> {
    pub operations: Vec<&'h Operation>,
    pub ranges: BTreeMap<u64, RangeLog>,
    /// Operations of unknown outcome that were seen to take effect, with their range and revision.
    pub resolved: BTreeMap<usize, (u64, u64)>,
    /// Operations of unknown outcome that were not seen to take effect, by the keys they may have
    /// changed.
    pub unresolved: BTreeMap<&'h str, Vec<usize>>,
    /// The operations that put each (key, value) pair.
    writers: BTreeMap<(&'h str, &'h str), Vec<usize>>,
    /// Keys that increments of unknown outcome may have changed.
    incremented: BTreeSet<&'h str>,
}

/// Returns the steps of `operation` that can change something: those of both branches if it is
/// unknown which one ran.
pub(super) fn changing_steps(operation: &Operation) -> Vec<&Step> {
    let Request::Txn { then, otherwise, .. } = &operation.request else { return Vec::new() };
    let steps: Vec<&Step> = match operation.steps() {
        Some((steps, _)) => steps.iter().collect(),
        None => then.iter().chain(otherwise).collect(),
    };
    steps.into_iter().filter(|step| !matches!(step, Step::Get(_))).collect()
}

/// Returns the keys that an operation may change.
pub(super) fn keys_changed(operation: &Operation) -> Vec<&str> {
    match &operation.request {
        Request::Put { key, .. } | Request::Delete { key, .. } | Request::Increment { key, .. } => {
            vec![key]
        }
        Request::Txn { .. } => changing_steps(operation).into_iter().map(Step::key).collect(),
        _ => Vec::new(),
    }
}

/// Keys with their entries after a change; `None` if the key was removed.
pub(super) type Changed<'h> = Vec<(&'h str, Option<Item>)>;

/// Returns the effect of an acknowledged change on its keys, at the revision of its response.
pub(super) fn changes(operation: &Operation) -> Option<(Point, Changed<'_>)> {
    let answer = operation.answer()?;
    let point = answer.point;
    if point.revision == 0 {
        return None;
    }
    let revision = point.revision;
    let item = |value: String, create: u64, version: u64| {
        Some(Item { value, revision, create, version, ..Item::default() })
    };
    let changed = match (&operation.request, &answer.output) {
        (Request::Put { key, value, .. }, Output::Written { create, version }) => {
            vec![(key.as_str(), item(value.clone(), *create, *version))]
        }
        (Request::Delete { key, .. }, Output::Deleted(count)) if *count > 0 => {
            vec![(key.as_str(), None)]
        }
        (Request::Increment { key, .. }, Output::Number(number)) => {
            vec![(key.as_str(), item(number.to_string(), 0, 0))]
        }
        (Request::Txn { .. }, Output::Txn { changed: true, .. }) => {
            let (steps, results) = operation.steps()?;
            let pairs =
                steps.iter().zip(results).filter_map(|(step, output)| match (step, output) {
                    (Step::Put(key, value), _) => Some((key.as_str(), item(value.clone(), 0, 0))),
                    (Step::Delete(_), StepOutput::Deleted(0)) => None,
                    (Step::Delete(key), _) => Some((key.as_str(), None)),
                    (Step::Increment(key, _), StepOutput::Number(number)) => {
                        Some((key.as_str(), item(number.to_string(), 0, 0)))
                    }
                    _ => None,
                });
            pairs.collect()
        }
        (Request::Lock { .. }, Output::Locked(_)) => Vec::new(),
        _ => return None,
    };
    Some((point, changed))
}

/// Returns every entry that a response showed, as range, key and entry.
pub(super) fn shown(operation: &Operation) -> Vec<(u64, &str, &Item)> {
    let Some(answer) = operation.answer() else { return Vec::new() };
    let range = answer.point.range;
    match (&answer.output, operation.request.key()) {
        (Output::Read(Some(item)) | Output::Refused(Some(item)), Some(key)) => {
            vec![(range, key, item)]
        }
        (Output::Scanned { entries, .. }, _) => {
            entries.iter().map(|e| (e.range, e.key.as_str(), &e.item)).collect()
        }
        (Output::Txn { .. }, _) => {
            let (steps, results) = operation.steps().unwrap_or_default();
            let pairs = steps.iter().zip(results).filter_map(|pair| match pair {
                (Step::Get(key), StepOutput::Read(Some(item))) => Some((range, key.as_str(), item)),
                _ => None,
            });
            pairs.collect()
        }
        _ => Vec::new(),
    }
}

impl<'h> Log<'h> {
    /// Reconstructs the logs from `history`, which must be [flat](super::lineage::flatten).
    ///
    /// # Errors
    /// Two responses contradict each other, an entry has no writer, or a write ran twice.
    pub fn of(history: &'h History) -> Result<Self, Finding> {
        let mut log = Self::of_nothing();
        log.operations = history.operations().collect();
        log.index_writers();
        log.set_floors(history);
        log.insert_acknowledged()?;
        log.join_halves(&Lineage::of(history))?;
        log.insert_observed(history)?;
        log.index_unresolved();
        Ok(log)
    }

    /// Returns an empty log.
    pub fn of_nothing() -> Self {
        Self {
            operations: Vec::new(),
            ranges: BTreeMap::new(),
            resolved: BTreeMap::new(),
            unresolved: BTreeMap::new(),
            writers: BTreeMap::new(),
            incremented: BTreeSet::new(),
        }
    }

    fn index_writers(&mut self) {
        for (index, operation) in self.operations.iter().enumerate() {
            if let Request::Put { key, value, .. } = &operation.request {
                self.writers.entry((key, value)).or_default().push(index);
            }
            let has_unknown_outcome = operation.outcome.is_unknown();
            if let (Request::Increment { key, .. }, true) =
                (&operation.request, has_unknown_outcome)
            {
                self.incremented.insert(key);
            }
            for step in changing_steps(operation) {
                match step {
                    Step::Put(key, value) => {
                        self.writers.entry((key, value)).or_default().push(index);
                    }
                    Step::Increment(key, _) if has_unknown_outcome => {
                        self.incremented.insert(key);
                    }
                    _ => {}
                }
            }
        }
    }

    fn set_floors(&mut self, history: &History) {
        type Moments = Vec<(u64, u64)>;
        let mut known: BTreeMap<u64, (Moments, Moments)> = BTreeMap::new();
        for operation in &self.operations {
            let Some(answer) = operation.answer() else { continue };
            let mut note = |point: &Point| {
                known.entry(point.range).or_default().0.push((operation.back, point.revision));
            };
            match &answer.output {
                Output::Scanned { points, .. } => points.iter().for_each(note),
                _ => note(&answer.point),
            }
            if let Some((point, _)) = changes(operation) {
                known.entry(point.range).or_default().1.push((operation.back, point.revision));
            }
        }
        for batch in history.batches() {
            let last = batch.events.last().map_or(0, crate::history::Event::revision);
            known.entry(batch.range).or_default().0.push((batch.at, last));
        }
        for (range, (known, written)) in known {
            let log = self.ranges.entry(range).or_default();
            (log.known, log.written) = (Floor::new(known), Floor::new(written));
        }
    }

    fn insert_acknowledged(&mut self) -> Result<(), Finding> {
        for index in 0..self.operations.len() {
            let Some((point, changed)) = changes(self.operations[index]) else { continue };
            let range = self.ranges.entry(point.range).or_default();
            range.seen.insert(point.revision);
            if let Some(other) = range.made.insert(point.revision, index) {
                return Err(made_twice(point, self.operations[other], self.operations[index]));
            }
            for (key, item) in changed {
                let version = Version { revision: point.revision, item, maker: Some(index) };
                range.keys.entry(key.to_owned()).or_default().insert(point.revision, version);
            }
        }
        Ok(())
    }

    /// Copies into every range what related ranges know of the revisions before their split.
    fn join_halves(&mut self, lineage: &Lineage) -> Result<(), Finding> {
        if !lineage.has_splits() {
            return Ok(());
        }
        let all = self.ranges.iter();
        let all: Vec<_> = all
            .map(|(id, log)| (*id, log.made.clone(), log.known.clone(), log.written.clone()))
            .collect();
        for (&range, log) in &mut self.ranges {
            for (other, made, known, written) in all.iter().filter(|other| other.0 != range) {
                let shared = lineage.shared(range, *other);
                if shared == 0 {
                    continue;
                }
                log.known.extend(known, shared);
                log.written.extend(written, shared);
                for (&revision, &index) in made.range(..=shared) {
                    if let Some(own) = log.made.insert(revision, index) {
                        let point = Point { range, revision, clock_ms: 0 };
                        return Err(made_twice(
                            point,
                            self.operations[own],
                            self.operations[index],
                        ));
                    }
                }
            }
        }
        Ok(())
    }

    fn insert_observed(&mut self, history: &'h History) -> Result<(), Finding> {
        for index in 0..self.operations.len() {
            let operation = self.operations[index];
            for (range, key, item) in shown(operation) {
                self.place(range, key, item.revision, Some(item), &|| format!("{operation:?}"))?;
            }
        }
        for batch in history.batches() {
            for event in &batch.events {
                let source = || format!("watch {} with {event:?}", batch.watch);
                let item = match &event.change {
                    Change::Put(item) => Some(item),
                    Change::Delete(_) => None,
                };
                self.place(batch.range, &event.key, event.revision(), item, &source)?;
                if let Some(before) = &event.previous {
                    self.place(batch.range, &event.key, before.revision, Some(before), &source)?;
                }
            }
        }
        Ok(())
    }

    /// Records that `key` became `item` at `revision`, according to `source`.
    fn place(
        &mut self,
        range: u64,
        key: &str,
        revision: u64,
        item: Option<&Item>,
        source: &dyn Fn() -> String,
    ) -> Result<(), Finding> {
        let log = self.ranges.entry(range).or_default();
        log.seen.insert(revision);
        if let Some(known) = log.keys.get_mut(key).and_then(|key| key.get_mut(&revision)) {
            return merge(known, item).map_err(|what| {
                Finding::Violation(format!("{key} at revision {revision}: {what}; {}", source()))
            });
        }
        if let Some(maker) = log.made.get(&revision) {
            let text = format!(
                "{} shows a change of {key} at revision {revision}, which is {:?}",
                source(),
                self.operations[*maker]
            );
            return Err(Finding::Violation(text));
        }
        let maker = match item {
            Some(item) => self.writer(range, key, item, source)?,
            None => None,
        };
        let version = Version { revision, item: item.cloned(), maker };
        let keys = &mut self.ranges.entry(range).or_default().keys;
        keys.entry(key.to_owned()).or_default().insert(revision, version);
        Ok(())
    }

    /// Returns the operation of unknown outcome that wrote `item`; `None` if several may have.
    fn writer(
        &mut self,
        range: u64,
        key: &str,
        item: &Item,
        source: &dyn Fn() -> String,
    ) -> Result<Option<usize>, Finding> {
        let all = self.writers.get(&(key, item.value.as_str())).cloned().unwrap_or_default();
        let has_unknown_outcome = |index: &&usize| self.operations[**index].outcome.is_unknown();
        let open: Vec<usize> = all.iter().filter(has_unknown_outcome).copied().collect();
        if let ([only], 1) = (open.as_slice(), all.len()) {
            let place = (range, item.revision);
            if let Some(other) = self.resolved.insert(*only, place) {
                return Err(Finding::Violation(format!(
                    "{:?} happened twice, at {other:?} and {place:?}; {}",
                    self.operations[*only],
                    source()
                )));
            }
            return Ok(Some(*only));
        }
        if !open.is_empty() || self.may_be_sum(key, &item.value) {
            return Ok(None);
        }
        let acknowledged = all.iter().find(|index| self.operations[**index].answer().is_some());
        Err(Finding::Violation(match (acknowledged, all.first()) {
            (Some(other), _) => format!(
                "{} shows at revision {} what {:?} wrote at another",
                source(),
                item.revision,
                self.operations[*other]
            ),
            (None, Some(other)) => {
                format!("{} shows what was refused: {:?}", source(), self.operations[*other])
            }
            (None, None) => format!("{} shows what no operation wrote to {key}", source()),
        }))
    }

    /// Whether an increment of unknown outcome may have produced `value`.
    fn may_be_sum(&self, key: &str, value: &str) -> bool {
        self.incremented.contains(key) && value.parse::<i64>().is_ok()
    }

    fn index_unresolved(&mut self) {
        for (index, operation) in self.operations.iter().enumerate() {
            if operation.outcome.is_unknown() && !self.resolved.contains_key(&index) {
                for key in keys_changed(operation) {
                    self.unresolved.entry(key).or_default().push(index);
                }
            }
        }
    }

    /// Whether an operation that was never seen to take effect may have changed `key` before
    /// `moment`.
    pub fn may_have_changed(&self, key: &str, moment: u64) -> bool {
        let mut open = self.unresolved.get(key).into_iter().flatten();
        open.any(|index| self.operations[*index].call < moment)
    }

    /// Returns the operations that were never seen to take effect and may have given `key` a value.
    pub fn unseen_writers(&self, key: &str) -> impl Iterator<Item = &'h Operation> {
        let open: BTreeSet<_> = self.unresolved.get(key).into_iter().flatten().collect();
        let writes = move |step: &&Step| step.key() == key && !matches!(step, Step::Delete(_));
        open.into_iter().map(|index| self.operations[*index]).filter(move |operation| {
            matches!(operation.request, Request::Put { .. } | Request::Increment { .. })
                || changing_steps(operation).iter().any(writes)
        })
    }
}

fn made_twice(Point { range, revision, .. }: Point, one: &Operation, other: &Operation) -> Finding {
    Finding::Violation(format!(
        "revision {revision} of range {range} was made twice: by {one:?} and by {other:?}"
    ))
}

/// Adds the fields that `item` has and the known version lacks.
fn merge(known: &mut Version, item: Option<&Item>) -> Result<(), String> {
    match (&mut known.item, item) {
        (None, None) => Ok(()),
        (Some(known), Some(item)) => {
            let agrees = |a: u64, b: u64| a == 0 || b == 0 || a == b;
            let agree = known.value == item.value
                && agrees(known.create, item.create)
                && agrees(known.version, item.version)
                && agrees(known.lease, item.lease)
                && agrees(known.expires_ms, item.expires_ms);
            if !agree {
                return Err(format!("{known:?} and {item:?}"));
            }
            known.create = known.create.max(item.create);
            known.version = known.version.max(item.version);
            known.lease = known.lease.max(item.lease);
            known.expires_ms = known.expires_ms.max(item.expires_ms);
            Ok(())
        }
        (known, item) => Err(format!("{known:?} and {item:?}")),
    }
}
