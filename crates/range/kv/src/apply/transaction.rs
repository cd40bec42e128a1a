//! Transactions: compares, then the steps of one branch, under one revision.
//!
//! Running a transaction and rebuilding its answer for a retry are the same walk over compares and
//! steps, on two implementations of [`TxnState`]: the live state, or the state just before the
//! original transaction, which history still has.
//!
//! etcd's transactions mean something else and have a walk of their own (`etcd.rs`). Here a nested
//! transaction compares the state that the steps before it have left, each step is checked when it
//! runs, and a compare over an interval without keys holds. Steps read only the newest state.
//! Sessions retry these transactions, so their answers can be rebuilt.

use std::collections::BTreeMap;

use bytes::Bytes;
use holdfast_model::Revision;
use holdfast_model::limits::{RANGE_DELETE_KEYS_MAX, REQUEST_BYTES_MAX, SCAN_PAGE_KEYS_MAX};

use super::data::{lease_of, number};
use super::{Applier, KeyEighths, OrStop, Stop};
use crate::command::{
    Compare, CompareTarget, Comparison, Delete, DeleteRange, Increment, Put, RangeRead, Txn,
    TxnOperation, TxnStep,
};
use crate::validate::TXN_DEPTH_MAX;
use crate::working::Visit;
use crate::{Entry, Error, Outcome, Refusal, TxnOutcome, TxnResult};

/// The state a transaction runs on.
pub(super) trait TxnState {
    /// Returns the entry of a key, after the steps so far.
    fn get(&mut self, key: &Bytes) -> OrStop<Option<Entry>>;
    /// Visits the keys of `[start, end)` in order, after the steps so far.
    fn visit(
        &mut self,
        start: &Bytes,
        end: &Bytes,
        each: &mut dyn FnMut(Entry) -> Visit,
    ) -> OrStop<()>;
    /// Stores a value; returns the replaced entry if the put requests it.
    fn put(&mut self, put: &Put) -> OrStop<Option<Entry>>;
    /// Removes a key; returns the removed entry, possibly without its value unless `is_wanted`.
    fn delete(&mut self, key: &Bytes, is_wanted: bool) -> OrStop<Option<Entry>>;
    /// Adds to a number; returns the sum.
    fn increment(&mut self, increment: &Increment) -> OrStop<i64>;
    /// Removes expired versions of the keys that a branch stores.
    fn clear(&mut self, steps: &[TxnStep]) -> OrStop<()>;
}

impl Applier<'_> {
    pub(super) fn txn(&mut self, txn: &Txn) -> OrStop<Outcome> {
        self.configured()?;
        let savepoint = self.work.savepoint();
        match self.run(txn) {
            Ok(outcome) => {
                self.work.keep(savepoint);
                Ok(Outcome::Txn(outcome))
            }
            Err(stop) => {
                self.work.roll_back(savepoint);
                Err(stop)
            }
        }
    }

    fn run(&mut self, txn: &Txn) -> OrStop<TxnOutcome> {
        let eighths = self.eighths_of(txn);
        let mut live = Live { applier: self, ordinal: 0 };
        let (succeeded, results) = Walk::new(&mut live, eighths).txn(txn, 1)?;
        let changed = live.ordinal > 0;
        if changed {
            self.next_revision();
        }
        if self.may_split() {
            self.mark_if_loose(txn, eighths);
        }
        let revision = self.work.revision;
        Ok(TxnOutcome { succeeded, revision, changed, results, results_lost: false })
    }

    /// Returns the eighths to which the range limits the reads of `txn`.
    fn eighths_of(&self, txn: &Txn) -> KeyEighths {
        if self.may_split() { KeyEighths::of(txn) } else { KeyEighths::default() }
    }

    /// Rebuilds the answer of a transaction that ran at the revision of `known` and range
    /// time `clock_ms`.
    pub(super) fn rerun(&self, txn: &Txn, known: TxnOutcome, clock_ms: u64) -> OrStop<TxnOutcome> {
        let base = Revision(known.revision.0.saturating_sub(u64::from(known.changed)));
        if base < self.compacted {
            return Ok(TxnOutcome { results_lost: true, ..known });
        }
        let mut past =
            Past { applier: self, base, made: known.revision, clock_ms, overlay: BTreeMap::new() };
        match Walk::new(&mut past, self.eighths_of(txn)).txn(txn, 1) {
            // See `past` in `session.rs`.
            Err(Stop::Failed(Error::Compacted { .. })) => {
                Ok(TxnOutcome { results_lost: true, ..known })
            }
            walked => Ok(TxnOutcome { results: walked?.1, ..known }),
        }
    }
}

/// The walk over a transaction, with the size that its results may still have.
struct Walk<'g, G> {
    state: &'g mut G,
    eighths: KeyEighths,
    bytes_left: usize,
}

impl<'g, G: TxnState> Walk<'g, G> {
    fn new(state: &'g mut G, eighths: KeyEighths) -> Self {
        Self { state, eighths, bytes_left: REQUEST_BYTES_MAX }
    }

    fn txn(&mut self, txn: &Txn, depth: usize) -> OrStop<(bool, Vec<TxnResult>)> {
        if depth > TXN_DEPTH_MAX {
            return Err(Refusal::Malformed { what: "transactions are nested too deeply" }.into());
        }
        let mut succeeded = true;
        for compare in &txn.compares {
            succeeded = succeeded && self.compare(compare)?;
        }
        let steps = if succeeded { &txn.success } else { &txn.failure };
        if depth == 1 {
            self.state.clear(steps)?;
        }
        let mut results = Vec::with_capacity(steps.len());
        for step in steps {
            results.push(self.step(step, depth)?);
        }
        Ok((succeeded, results))
    }

    fn step(&mut self, step: &TxnStep, depth: usize) -> OrStop<TxnResult> {
        let Some(operation) = &step.operation else {
            return Err(Refusal::Malformed { what: "operation is missing" }.into());
        };
        Ok(match operation {
            TxnOperation::Get(get) => {
                let entry = self.state.get(&get.key)?;
                TxnResult::Get(self.counted(entry)?)
            }
            TxnOperation::Range(range) => self.range(range)?,
            TxnOperation::Put(put) => {
                let previous = self.state.put(put)?;
                TxnResult::Put { previous: self.counted(previous)? }
            }
            TxnOperation::Delete(delete) => self.delete(delete)?,
            TxnOperation::DeleteRange(delete) => self.delete_range(delete)?,
            TxnOperation::Increment(increment) => {
                TxnResult::Increment(self.state.increment(increment)?)
            }
            TxnOperation::Txn(txn) => {
                let (succeeded, results) = self.txn(txn, depth + 1)?;
                TxnResult::Txn { succeeded, results }
            }
        })
    }

    fn range(&mut self, range: &RangeRead) -> OrStop<TxnResult> {
        if self.eighths.excludes(range) {
            return Ok(TxnResult::Range { entries: Vec::new(), more: false });
        }
        let limit = match usize::try_from(range.limit) {
            Ok(limit) if (1..=SCAN_PAGE_KEYS_MAX).contains(&limit) => limit,
            _ => SCAN_PAGE_KEYS_MAX,
        };
        let mut entries = Vec::new();
        let (mut more, mut bytes) = (false, 0);
        let bytes_left = self.bytes_left;
        self.state.visit(&range.start, &range.end, &mut |mut entry| {
            if entries.len() == limit {
                more = true;
                return Visit::Stop;
            }
            if range.keys_only {
                entry.value = Bytes::new();
            }
            bytes += entry.weight();
            entries.push(entry);
            if bytes > bytes_left { Visit::Stop } else { Visit::On }
        })?;
        self.spend(bytes)?;
        Ok(TxnResult::Range { entries, more })
    }

    fn delete(&mut self, delete: &Delete) -> OrStop<TxnResult> {
        let removed = self.state.delete(&delete.key, delete.return_previous)?;
        let count = u64::from(removed.is_some());
        let previous = self.counted(removed.filter(|_| delete.return_previous))?;
        Ok(TxnResult::Delete { count, previous: previous.into_iter().collect() })
    }

    fn delete_range(&mut self, delete: &DeleteRange) -> OrStop<TxnResult> {
        let mut doomed = Vec::new();
        self.state.visit(&delete.start, &delete.end, &mut |entry| {
            doomed.push(entry.key);
            if doomed.len() > RANGE_DELETE_KEYS_MAX { Visit::Stop } else { Visit::On }
        })?;
        if doomed.len() > RANGE_DELETE_KEYS_MAX {
            return Err(Refusal::TooManyKeys { limit: RANGE_DELETE_KEYS_MAX as u64 }.into());
        }
        let count = doomed.len() as u64;
        let mut previous = Vec::new();
        for key in &doomed {
            let removed = self.state.delete(key, delete.return_previous)?;
            let removed = removed.filter(|_| delete.return_previous);
            previous.extend(self.counted(removed)?);
        }
        Ok(TxnResult::Delete { count, previous })
    }

    /// Counts an entry that becomes part of the results.
    fn counted(&mut self, entry: Option<Entry>) -> OrStop<Option<Entry>> {
        self.spend(entry.as_ref().map_or(0, Entry::weight))?;
        Ok(entry)
    }

    fn spend(&mut self, bytes: usize) -> OrStop<()> {
        let limit = REQUEST_BYTES_MAX as u64;
        self.bytes_left =
            self.bytes_left.checked_sub(bytes).ok_or(Refusal::ResultTooLarge { limit })?;
        Ok(())
    }

    fn compare(&mut self, compare: &Compare) -> OrStop<bool> {
        let malformed = Refusal::Malformed { what: "compare has no target or operator" };
        let comparison = Comparison::try_from(compare.comparison).map_err(|_| malformed)?;
        let target = compare.target.as_ref().ok_or(malformed)?;
        if compare.end.is_empty() {
            let entry = self.state.get(&compare.key)?;
            return Ok(compares(target, comparison, entry.as_ref()));
        }
        let (mut holds, mut seen) = (true, 0);
        self.state.visit(&compare.key, &compare.end, &mut |entry| {
            holds = compares(target, comparison, Some(&entry));
            seen += 1;
            if holds && seen <= RANGE_DELETE_KEYS_MAX { Visit::On } else { Visit::Stop }
        })?;
        if seen > RANGE_DELETE_KEYS_MAX {
            return Err(Refusal::TooManyKeys { limit: RANGE_DELETE_KEYS_MAX as u64 }.into());
        }
        Ok(holds)
    }
}

/// Whether the compared field of an entry satisfies the comparison with the target's value.
fn compares(target: &CompareTarget, comparison: Comparison, entry: Option<&Entry>) -> bool {
    let figure = |of: fn(&Entry) -> u64| entry.map_or(0, of);
    let ordering = match target {
        CompareTarget::Revision(given) => figure(|e| e.revision.0).cmp(given),
        CompareTarget::CreateRevision(given) => figure(|e| e.create_revision.0).cmp(given),
        CompareTarget::Version(given) => figure(|e| e.version).cmp(given),
        CompareTarget::Lease(given) => figure(|e| e.lease.0).cmp(given),
        CompareTarget::Exists(given) => entry.is_some().cmp(given),
        CompareTarget::Value(given) => match entry {
            Some(entry) => entry.value.cmp(given),
            None => return false,
        },
    };
    match comparison {
        Comparison::Equal => ordering.is_eq(),
        Comparison::NotEqual => ordering.is_ne(),
        Comparison::Greater => ordering.is_gt(),
        Comparison::Less => ordering.is_lt(),
    }
}

/// The live state: steps change it, under the revision after the newest one.
pub(super) struct Live<'b, 'a> {
    pub applier: &'b mut Applier<'a>,
    /// Number of changes that the transaction has made.
    pub ordinal: u32,
}

impl Live<'_, '_> {
    /// The revision of the changes.
    pub fn revision(&self) -> Revision {
        Revision(self.applier.work.revision.0 + 1)
    }

    pub fn next_ordinal(&mut self) -> u32 {
        self.ordinal += 1;
        self.ordinal - 1
    }

    /// Refuses a key that an earlier step has written.
    pub fn write_once(&self, key: &Bytes) -> Result<(), Refusal> {
        let again = self.applier.work.is_written(key, self.revision());
        if again { Err(Refusal::DuplicateKey) } else { Ok(()) }
    }
}

impl TxnState for Live<'_, '_> {
    fn get(&mut self, key: &Bytes) -> OrStop<Option<Entry>> {
        self.applier.own(key)?;
        let visible = self.applier.find(key)?.visible;
        Ok(visible.map(|version| self.applier.work.complete(&version)).transpose()?)
    }

    fn visit(
        &mut self,
        start: &Bytes,
        end: &Bytes,
        each: &mut dyn FnMut(Entry) -> Visit,
    ) -> OrStop<()> {
        let config = self.applier.configured()?;
        let clock_ms = self.applier.work.clock_ms;
        let revision = self.revision();
        let start = &self.applier.work.swept.skip(start);
        self.applier.work.scan(start, end, revision, |entry| {
            let shown = !entry.is_expired(clock_ms) && config.owns(&entry.key);
            Ok(if shown { each(entry) } else { Visit::On })
        })?;
        Ok(())
    }

    fn put(&mut self, put: &Put) -> OrStop<Option<Entry>> {
        if put.condition.is_some() {
            return Err(
                Refusal::Malformed { what: "a transaction step cannot have a condition" }.into()
            );
        }
        self.applier.own(&put.key)?;
        self.write_once(&put.key)?;
        let old = self.applier.find(&put.key)?.visible;
        let stored = self.applier.stored_by(put);
        self.applier.check_attachment(&put.key, stored.lease, lease_of(old.as_ref()))?;
        let asked = old.as_ref().filter(|_| put.return_previous);
        let replaced = asked.map(|old| self.applier.work.complete(old)).transpose()?;
        let revision = self.revision();
        let ordinal = self.next_ordinal();
        self.applier.store(stored, old, revision, ordinal)?;
        Ok(replaced)
    }

    fn delete(&mut self, key: &Bytes, is_wanted: bool) -> OrStop<Option<Entry>> {
        self.applier.own(key)?;
        let Some(version) = self.applier.find(key)?.visible else { return Ok(None) };
        self.write_once(key)?;
        let removed = match is_wanted {
            true => self.applier.work.complete(&version)?,
            false => version.entry.clone(),
        };
        let revision = self.revision();
        let ordinal = self.next_ordinal();
        self.applier.remove(&removed, revision, ordinal, version.into_previous())?;
        Ok(Some(removed))
    }

    fn increment(&mut self, increment: &Increment) -> OrStop<i64> {
        self.applier.own(&increment.key)?;
        self.write_once(&increment.key)?;
        let old = self.applier.find(&increment.key)?.visible;
        let entry = old.as_ref().map(|old| self.applier.work.complete(old)).transpose()?;
        let (sum, stored) = self.applier.incremented(increment, entry.as_ref())?;
        let revision = self.revision();
        let ordinal = self.next_ordinal();
        self.applier.store(stored, old, revision, ordinal)?;
        Ok(sum)
    }

    /// Removes expired keys under revisions of their own, before the transaction's.
    fn clear(&mut self, steps: &[TxnStep]) -> OrStop<()> {
        for step in steps {
            let key = match &step.operation {
                Some(TxnOperation::Put(put)) => &put.key,
                Some(TxnOperation::Increment(increment)) => &increment.key,
                Some(TxnOperation::Txn(txn)) => {
                    self.clear(&txn.success)?;
                    self.clear(&txn.failure)?;
                    continue;
                }
                _ => continue,
            };
            self.applier.own(key)?;
            let hidden = self.applier.find(key)?.hidden;
            self.applier.bury(hidden)?;
        }
        Ok(())
    }
}

/// The state just before a transaction ran, with the changes of its steps.
struct Past<'b, 'a> {
    applier: &'b Applier<'a>,
    /// The revision it ran on.
    base: Revision,
    /// The revision it made.
    made: Revision,
    /// Range time when it ran.
    clock_ms: u64,
    overlay: BTreeMap<Bytes, Option<Entry>>,
}

impl Past<'_, '_> {
    /// Returns the version of `key` that the transaction itself wrote.
    fn made(&mut self, key: &Bytes) -> OrStop<Option<Entry>> {
        let entry = self.applier.work.at(key, self.made)?;
        self.overlay.insert(key.clone(), entry.clone());
        Ok(entry)
    }
}

impl TxnState for Past<'_, '_> {
    fn get(&mut self, key: &Bytes) -> OrStop<Option<Entry>> {
        if let Some(entry) = self.overlay.get(key) {
            return Ok(entry.clone());
        }
        let entry = self.applier.work.at(key, self.base)?;
        Ok(entry.filter(|entry| !entry.is_expired(self.clock_ms)))
    }

    fn visit(
        &mut self,
        start: &Bytes,
        end: &Bytes,
        each: &mut dyn FnMut(Entry) -> Visit,
    ) -> OrStop<()> {
        let config = self.applier.configured()?;
        let inside = |key: &Bytes| key >= start && (end.is_empty() || key < end);
        let mut over = self.overlay.iter().filter(|(key, _)| inside(key)).peekable();
        let mut stopped = false;
        self.applier.work.scan(start, end, self.base, |entry| {
            let mut replaced = false;
            while let Some((key, value)) = over.next_if(|(key, _)| **key <= entry.key) {
                replaced |= *key == entry.key;
                if let Some(value) = value {
                    stopped = stopped || each(value.clone()) == Visit::Stop;
                }
            }
            if !replaced && !entry.is_expired(self.clock_ms) && config.owns(&entry.key) {
                stopped = stopped || each(entry) == Visit::Stop;
            }
            Ok(if stopped { Visit::Stop } else { Visit::On })
        })?;
        for value in over.filter_map(|(_, value)| value.as_ref()) {
            stopped = stopped || each(value.clone()) == Visit::Stop;
        }
        Ok(())
    }

    fn put(&mut self, put: &Put) -> OrStop<Option<Entry>> {
        let old = self.get(&put.key)?;
        self.made(&put.key)?;
        Ok(old.filter(|_| put.return_previous))
    }

    fn delete(&mut self, key: &Bytes, _is_wanted: bool) -> OrStop<Option<Entry>> {
        let old = self.get(key)?;
        self.overlay.insert(key.clone(), None);
        Ok(old)
    }

    fn increment(&mut self, increment: &Increment) -> OrStop<i64> {
        let entry = self.made(&increment.key)?;
        let value = entry.ok_or_else(|| Stop::from(Refusal::NotANumber))?.value;
        Ok(number(&value)?)
    }

    fn clear(&mut self, _steps: &[TxnStep]) -> OrStop<()> {
        Ok(())
    }
}
