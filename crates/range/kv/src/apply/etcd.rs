//! Evaluates transactions with etcd's semantics. The reads and writes of etcd's KV API all become
//! such transactions.
//!
//! The same code runs for a log entry and for a read-only request; [`EtcdTxnState`] hides the
//! difference. It makes four passes: choose the branches, check their steps, remove expired keys,
//! and execute the steps. The first two see the state before the transaction, so they reject it
//! before anything changes.
//!
//! As in etcd, all writes of a transaction share one revision, and each step reports the newest
//! revision at that step. At revision 7, the steps `get a, put a, put b, get a` report 7, 8, 8 and
//! 8, and the last one sees the new value. A transaction without changes makes no revision.
//!
//! The transactions of Holdfast's own API (`transaction.rs`) have different rules. Here:
//! * All compares, including nested ones, are evaluated before the first step.
//! * A compare over an interval without keys is evaluated as for a missing key.
//! * A range read (etcd's `Range` request) may read an old revision.
//! * A put may keep the value or lease of its key. If the key is missing, nothing changes.
//! * Retries are not deduplicated, because etcd's clients have no sessions that identify them.
//!
//! A *bulk* transaction is one that may examine and delete more keys than the default limit of
//! 100,000 (`RANGE_DELETE_KEYS_MAX`). Its `bulk_keys_max` has the higher limit.

use std::borrow::Borrow;
use std::cmp::Ordering;

use bytes::Bytes;
use holdfast_model::limits::{RANGE_DELETE_KEYS_MAX, REQUEST_BYTES_MAX};
use holdfast_model::{LeaseId, Revision};

use super::data::EMPTY_INTERVAL_KEYS_MIN;
use super::deleted_intervals::DeletedIntervals;
use super::transaction::{TxnState as _, WritableState};
use super::{Applier, BulkDeletion, OpError, OpResult};
use crate::command::{
    BULK_APPLY_VERSION, Comparison, ETCD_DEPTH_MAX, EtcdCompare, EtcdDelete, EtcdKeys,
    EtcdOperation, EtcdOrder, EtcdPut, EtcdRange, EtcdSort, EtcdStep, EtcdTarget, EtcdTxn, Put,
};
use crate::reader::successor;
use crate::write_buffer::Visit;
use crate::{Entry, Error, EtcdOutcome, EtcdResult, Outcome, Previous, Refusal};

/// Number of entries that a sorted read may always buffer, even if its limit is lower.
const BUFFERED_MIN: usize = 64;
/// Maximum number of entries for which a read with a limit preallocates memory.
const RESERVED_MAX: usize = 1_024;
/// Cost of a seek past an interval that the transaction has deleted, as a number of examined keys.
const SEEK_KEYS: usize = 64;
/// Maximum size of the keys that a bulk transaction deletes. With their number, it bounds memory.
const BULK_KEY_BYTES_MAX: usize = 512 << 20;
const BULK_TOO_LARGE: Refusal = Refusal::Malformed {
    what: "the keys to delete exceed the limit of 512 MiB; delete them in several requests",
};

/// The fields of entries that a visit needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Projection {
    /// Everything but the values, which may be left out.
    Keys,
    /// Whole entries.
    Values,
}

/// The state a transaction runs on.
pub(crate) trait EtcdTxnState {
    /// The newest revision, without changes of the transaction.
    fn start_revision(&self) -> Revision;
    /// The oldest readable revision; 0 if nothing was compacted.
    fn compacted(&self) -> Revision;
    /// Maximum number of keys that all compares and steps of a transaction may examine together.
    fn keys_max(&self) -> usize;
    /// Whether the transaction has changed something so far.
    fn has_changed(&self) -> bool;
    /// Whether the transaction is a log entry. It must then have the same result whenever it is
    /// applied. It also counts keys only by visiting them, because apply limits the number of keys
    /// that it examines.
    fn is_log_entry(&self) -> bool;
    /// Visits keys in order: after the steps so far, or as of a revision.
    fn visit(
        &mut self,
        keys: &EtcdKeys,
        at: Option<Revision>,
        projection: Projection,
        each: &mut dyn FnMut(Entry) -> Visit,
    ) -> OpResult<()>;
    /// Returns the number of keys of `[start, end)` that a visit would show; not available
    /// to log entries.
    fn count(&mut self, start: &Bytes, end: &Bytes, at: Option<Revision>) -> OpResult<u64>;
    /// Returns the lease of an existing key; id 0 if it has none.
    fn lease_of(&mut self, key: &Bytes) -> OpResult<Option<LeaseId>>;
    /// Refuses a lease to which no key can be attached; `current_lease` is the key's current one.
    fn check_lease(&mut self, id: LeaseId, current_lease: LeaseId) -> OpResult<()>;
    /// Removes a key that a step will write, if it has already expired.
    fn remove_if_expired(&mut self, key: &Bytes) -> OpResult<()>;
    /// Stores a value; returns the replaced entry if the put requests it.
    fn put(&mut self, put: &Put) -> OpResult<Option<Entry>>;
    /// Records that nothing is visible any more from `start` to `last`, inclusive, if enough keys
    /// were removed for that to save time.
    fn note_emptied(&mut self, start: &Bytes, last: &Bytes, keys: usize);
    /// Removes a visited entry; `previous` is for its event.
    fn delete(&mut self, entry: &Entry, previous: Previous) -> OpResult<()>;
    /// Removes the visited entries of an interval from `start`, and returns their number.
    fn delete_all(&mut self, start: &Bytes, to_delete: BulkDeletion) -> OpResult<u64>;
}

// `Applier` is the state of a range (one shard) while a batch of log entries is applied. An
// `OpResult` fails with a `Refusal` for the client, or with a storage error.
impl Applier<'_> {
    pub(super) fn etcd(&mut self, txn: &EtcdTxn) -> OpResult<Outcome> {
        // The apply version selects the semantics of commands during an upgrade.
        if self.require_config()?.apply_version < BULK_APPLY_VERSION && txn.bulk_keys_max > 0 {
            // Replicas of earlier releases do not know the field, so it is ignored until all do.
            return self.etcd(&EtcdTxn { bulk_keys_max: 0, ..txn.clone() });
        }
        let savepoint = self.buffer.savepoint();
        match self.run_etcd(txn) {
            Ok(outcome) => {
                self.buffer.release_savepoint(savepoint);
                Ok(outcome.map_or(Outcome::ConditionFailed { current: None }, Outcome::Etcd))
            }
            Err(stop) => {
                self.buffer.roll_back(savepoint);
                Err(stop)
            }
        }
    }

    /// Runs the transaction; `None` if a put is to keep the value or lease of a missing key.
    fn run_etcd(&mut self, txn: &EtcdTxn) -> OpResult<Option<EtcdOutcome>> {
        let mut live = WritableState::new(self);
        let Some((succeeded, results)) = evaluate_etcd(&mut live, txn)? else { return Ok(None) };
        // `ordinal` counts the changes that the transaction has made.
        let changed = live.ordinal > 0;
        if changed {
            self.next_revision();
        }
        Ok(Some(EtcdOutcome { succeeded, revision: self.buffer.revision, changed, results }))
    }
}

impl EtcdTxnState for WritableState<'_, '_> {
    fn start_revision(&self) -> Revision {
        self.applier.buffer.revision
    }

    fn compacted(&self) -> Revision {
        self.applier.compacted
    }

    /// The limit is low because all clients of the range wait for apply.
    fn keys_max(&self) -> usize {
        RANGE_DELETE_KEYS_MAX
    }

    fn has_changed(&self) -> bool {
        self.ordinal > 0
    }

    fn is_log_entry(&self) -> bool {
        true
    }

    fn visit(
        &mut self,
        keys: &EtcdKeys,
        at: Option<Revision>,
        _projection: Projection,
        each: &mut dyn FnMut(Entry) -> Visit,
    ) -> OpResult<()> {
        let found = match (keys, at) {
            (EtcdKeys::One(key), None) => self.get(key)?,
            (EtcdKeys::One(key), Some(revision)) => {
                self.applier.check_owned(key)?;
                self.applier.buffer.get_at(key, revision)?
            }
            (EtcdKeys::Interval(start, end), None) => {
                return super::transaction::TxnState::visit(self, start, end, each);
            }
            (EtcdKeys::Interval(start, end), Some(revision)) => {
                let config = self.applier.require_config()?;
                self.applier.buffer.scan(start, end, revision, |entry| {
                    Ok(if config.owns(&entry.key) { each(entry) } else { Visit::Continue })
                })?;
                return Ok(());
            }
        };
        found.map(each);
        Ok(())
    }

    fn count(&mut self, _start: &Bytes, _end: &Bytes, _at: Option<Revision>) -> OpResult<u64> {
        Err(Refusal::Malformed { what: "a log entry must count keys by visiting them" }.into())
    }

    fn lease_of(&mut self, key: &Bytes) -> OpResult<Option<LeaseId>> {
        self.applier.check_owned(key)?;
        let visible = self.applier.lookup(key)?.visible;
        Ok(visible.map(|version| version.entry.lease))
    }

    fn check_lease(&mut self, id: LeaseId, current_lease: LeaseId) -> OpResult<()> {
        self.applier.check_lease(id, current_lease)
    }

    fn remove_if_expired(&mut self, key: &Bytes) -> OpResult<()> {
        self.applier.check_owned(key)?;
        let expired = self.applier.lookup(key)?.expired;
        self.applier.remove_expired(expired)?;
        Ok(())
    }

    fn put(&mut self, put: &Put) -> OpResult<Option<Entry>> {
        super::transaction::TxnState::put(self, put)
    }

    fn note_emptied(&mut self, start: &Bytes, last: &Bytes, keys: usize) {
        if keys > EMPTY_INTERVAL_KEYS_MIN {
            self.applier.buffer.known_empty.note_emptied(start, last);
        }
    }

    fn delete(&mut self, entry: &Entry, previous: Previous) -> OpResult<()> {
        self.write_once(&entry.key)?;
        let revision = self.revision();
        let ordinal = self.next_ordinal();
        self.applier.delete_version(entry, revision, ordinal, previous)?;
        Ok(())
    }

    fn delete_all(&mut self, start: &Bytes, to_delete: BulkDeletion) -> OpResult<u64> {
        self.delete_run(start, to_delete)
    }
}

/// Runs a transaction. Returns whether its compares held, and the results of the branch that
/// ran. Returns `None` and changes nothing if a put that keeps the old value or lease names
/// a missing key.
pub(crate) fn evaluate_etcd<G: EtcdTxnState>(
    state: &mut G,
    txn: &EtcdTxn,
) -> OpResult<Option<(bool, Vec<EtcdResult>)>> {
    let bulk_keys_max = usize::try_from(txn.bulk_keys_max).ok().filter(|keys| *keys > 0);
    let keys_max = bulk_keys_max.unwrap_or(state.keys_max());
    let mut evaluator = Evaluator {
        state,
        keys_max,
        keys_left: keys_max,
        bytes_left: REQUEST_BYTES_MAX,
        bulk_key_bytes: bulk_keys_max.map(|_| 0),
        emptied: txn.is_bulk().then(DeletedIntervals::default),
    };
    let path = evaluator.choose(txn, 1)?;
    if !evaluator.check(&path)? {
        return Ok(None);
    }
    evaluator.remove_expired_keys(&path)?;
    Ok(Some((path.succeeded, evaluator.execute(&path)?)))
}

/// The branch that a transaction takes, with those of its nested transactions, in their order.
struct BranchPath<'t> {
    succeeded: bool,
    steps: &'t [EtcdStep],
    nested: Vec<BranchPath<'t>>,
}

/// The result of visiting the keys of a range.
#[derive(Default)]
struct RangeScanResult {
    /// The entries that may be returned, not yet sorted.
    entries: Vec<Entry>,
    /// Number of visited keys; 0 for a partial read (one with `part_bytes`).
    count: u64,
    /// Whether a partial read stopped before the end of the interval.
    is_truncated: bool,
    /// The first key of the rest of the interval, which has yet to be counted.
    uncounted: Option<Bytes>,
}

/// Evaluates one transaction, within its remaining budgets of keys and result bytes.
struct Evaluator<'g, G> {
    state: &'g mut G,
    keys_max: usize,
    keys_left: usize,
    bytes_left: usize,
    /// The size of the keys deleted so far; `None` unless it is a bulk transaction.
    bulk_key_bytes: Option<usize>,
    /// `None` unless [`EtcdTxn::is_bulk`].
    emptied: Option<DeletedIntervals>,
}

impl<G: EtcdTxnState> Evaluator<'_, G> {
    fn choose<'t>(&mut self, txn: &'t EtcdTxn, depth: usize) -> OpResult<BranchPath<'t>> {
        if depth > ETCD_DEPTH_MAX {
            return Err(Refusal::Malformed { what: "transactions are nested too deeply" }.into());
        }
        let mut succeeded = true;
        for compare in &txn.compares {
            succeeded = succeeded && self.compare(compare)?;
        }
        let steps = if succeeded { &txn.success } else { &txn.failure };
        let mut nested = Vec::new();
        for step in steps {
            if let Some(EtcdOperation::Txn(txn)) = &step.operation {
                nested.push(self.choose(txn, depth + 1)?);
            }
        }
        Ok(BranchPath { succeeded, steps, nested })
    }

    fn compare(&mut self, compare: &EtcdCompare) -> OpResult<bool> {
        let malformed = Refusal::Malformed { what: "compare has no target or operator" };
        let comparison = Comparison::try_from(compare.comparison).map_err(|_| malformed)?;
        let target = compare.target.as_ref().ok_or(malformed)?;
        let (mut holds, mut seen) = (true, false);
        let projection = if matches!(target, EtcdTarget::Value(_)) {
            Projection::Values
        } else {
            Projection::Keys
        };
        self.visit(&compare.keys(), None, projection, |entry| {
            seen = true;
            holds = compares(target, comparison, &entry);
            if holds { Visit::Continue } else { Visit::Stop }
        })?;
        let holds_for_missing_key = || match target {
            EtcdTarget::Value(_) => false,
            _ => compares(target, comparison, &Entry::default()),
        };
        Ok(if seen { holds } else { holds_for_missing_key() })
    }

    /// Refuses steps that the state before the transaction does not allow, in order. Returns false
    /// if a put keeps the value or lease of a missing key.
    fn check(&mut self, path: &BranchPath<'_>) -> OpResult<bool> {
        let mut nested = path.nested.iter();
        for step in path.steps {
            let is_valid = match &step.operation {
                Some(EtcdOperation::Range(range)) => {
                    self.check_revision(range.revision)?;
                    true
                }
                Some(EtcdOperation::Put(put)) => self.check_put(put)?,
                Some(EtcdOperation::DeleteRange(_)) => true,
                Some(EtcdOperation::Txn(_)) => nested.next().map_or(Ok(true), |p| self.check(p))?,
                None => return Err(Refusal::Malformed { what: "operation is missing" }.into()),
            };
            if !is_valid {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn check_revision(&self, revision: i64) -> OpResult<()> {
        let newest = self.state.start_revision();
        let oldest = self.state.compacted();
        if revision > signed(newest.0) {
            return Err(Refusal::FutureRevision { newest }.into());
        }
        // As in etcd, the oldest revision is -1 before the first compaction.
        let oldest_signed = if oldest.0 == 0 { -1 } else { signed(oldest.0) };
        if revision != 0 && revision < oldest_signed {
            return Err(Refusal::Compacted { oldest }.into());
        }
        Ok(())
    }

    fn check_put(&mut self, put: &EtcdPut) -> OpResult<bool> {
        let current_lease = self.state.lease_of(&put.key)?;
        if current_lease.is_some() {
            self.charge_keys(1)?;
        }
        self.state.check_lease(LeaseId(put.lease), current_lease.unwrap_or_default())?;
        Ok(current_lease.is_some() || !put.ignore_value && !put.ignore_lease)
    }

    fn remove_expired_keys(&mut self, path: &BranchPath<'_>) -> OpResult<()> {
        for step in path.steps {
            if let Some(EtcdOperation::Put(put)) = &step.operation {
                self.state.remove_if_expired(&put.key)?;
            }
        }
        path.nested.iter().try_for_each(|path| self.remove_expired_keys(path))
    }

    fn execute(&mut self, path: &BranchPath<'_>) -> OpResult<Vec<EtcdResult>> {
        let mut nested = path.nested.iter();
        let mut results = Vec::with_capacity(path.steps.len());
        for step in path.steps {
            results.push(match &step.operation {
                Some(EtcdOperation::Range(range)) => self.range_or_current(range)?,
                Some(EtcdOperation::Put(put)) => self.put(put)?,
                Some(EtcdOperation::DeleteRange(delete)) => {
                    let result = self.delete_range(delete)?;
                    if let Some(emptied) = &mut self.emptied
                        && let EtcdKeys::Interval(start, end) = delete.keys()
                    {
                        emptied.insert(start, end);
                    }
                    result
                }
                Some(EtcdOperation::Txn(_)) => {
                    let Some(path) = nested.next() else { continue };
                    let results = self.execute(path)?;
                    EtcdResult::Txn { succeeded: path.succeeded, results }
                }
                None => return Err(Refusal::Malformed { what: "operation is missing" }.into()),
            });
        }
        Ok(results)
    }

    fn put(&mut self, put: &EtcdPut) -> OpResult<EtcdResult> {
        let mut value = put.value.clone();
        let mut lease = put.lease;
        if put.ignore_value || put.ignore_lease {
            // The key existed when the transaction began, so an earlier step has removed it.
            let old = self.entry(&put.key)?.ok_or(Refusal::DuplicateKey)?;
            if put.ignore_value {
                value = old.value;
            }
            if put.ignore_lease {
                lease = old.lease.0;
            }
        }
        let key = put.key.clone();
        let return_previous = put.return_previous;
        let stored = Put { key, value, lease, return_previous, ..Put::default() };
        let previous = self.state.put(&stored)?;
        if let Some(emptied) = &mut self.emptied {
            emptied.remove(&put.key);
        }
        self.charge_bytes(previous.as_ref().map_or(0, Entry::weight))?;
        Ok(EtcdResult::Put { previous, revision: self.revision() })
    }

    fn delete_in_bulk(
        &mut self,
        delete: &EtcdDelete,
        mut key_bytes: usize,
    ) -> OpResult<EtcdResult> {
        let mut to_delete = BulkDeletion::default();
        self.visit(&delete.keys(), None, Projection::Values, |entry| {
            to_delete.push(&entry);
            key_bytes += entry.key.len();
            if key_bytes > BULK_KEY_BYTES_MAX { Visit::Stop } else { Visit::Continue }
        })?;
        if key_bytes > BULK_KEY_BYTES_MAX {
            return Err(BULK_TOO_LARGE.into());
        }
        self.bulk_key_bytes = Some(key_bytes);
        let count = self.state.delete_all(&delete.key, to_delete)?;
        Ok(EtcdResult::DeleteRange { count, previous: Vec::new(), revision: self.revision() })
    }

    fn delete_range(&mut self, delete: &EtcdDelete) -> OpResult<EtcdResult> {
        if let Some(key_bytes) = self.bulk_key_bytes
            && !delete.return_previous
            && !delete.range_end.is_empty()
        {
            return self.delete_in_bulk(delete, key_bytes);
        }
        let mut to_delete = Vec::new();
        let mut bytes = 0;
        let bytes_left = self.bytes_left;
        self.visit(&delete.keys(), None, Projection::Values, |mut entry| {
            if delete.return_previous {
                bytes += entry.weight();
            } else {
                // Many values are not held in memory for watchers, which can read them again.
                entry.value = Bytes::new();
            }
            to_delete.push(entry);
            if bytes > bytes_left { Visit::Stop } else { Visit::Continue }
        })?;
        if bytes > bytes_left {
            return Err(too_large());
        }
        let count = to_delete.len() as u64;
        for entry in &to_delete {
            if delete.return_previous {
                self.charge_bytes(entry.weight())?;
                self.state.delete(entry, Previous::Loaded(Some(entry.clone())))?;
            } else {
                self.state.delete(entry, Previous::OnDemand)?;
            }
        }
        if let (EtcdKeys::Interval(start, _), Some(last)) = (delete.keys(), to_delete.last()) {
            self.state.note_emptied(&start, &last.key, to_delete.len());
        }
        let previous = if delete.return_previous { to_delete } else { Vec::new() };
        Ok(EtcdResult::DeleteRange { count, previous, revision: self.revision() })
    }

    /// Runs [`Evaluator::range`]. If a log entry reads a revision that is missing although it was
    /// not compacted, reads the current state instead.
    ///
    /// Earlier releases dropped history too early, so this can happen when a transaction is applied
    /// again after a restart. No client gets its response. But if it was refused for the size of
    /// its results, it must be refused again. That size is no longer known, and the current state
    /// is the best estimate. A replica that stopped here could never start again.
    fn range_or_current(&mut self, range: &EtcdRange) -> OpResult<EtcdResult> {
        match self.range(range) {
            Err(OpError::Failed(Error::Compacted { .. })) if self.state.is_log_entry() => {
                self.range(&EtcdRange { revision: 0, ..range.clone() })
            }
            result => result,
        }
    }

    fn range(&mut self, range: &EtcdRange) -> OpResult<EtcdResult> {
        let unknown = |_| Refusal::Malformed { what: "sort order or sort target is unknown" };
        let order = EtcdOrder::try_from(range.order).map_err(unknown)?;
        let sort = EtcdSort::try_from(range.sort).map_err(unknown)?;
        let limit = usize::try_from(range.limit).ok().filter(|limit| *limit > 0);
        let RangeScanResult { mut entries, mut count, is_truncated, uncounted } =
            self.gather(range, limit, sort, order)?;
        arrange(&mut entries, sort, order);
        let more = is_truncated || limit.is_some_and(|limit| entries.len() > limit);
        entries.truncate(limit.unwrap_or(usize::MAX));
        if range.keys_only && sort == EtcdSort::Value {
            entries.iter_mut().for_each(|entry| entry.value = Bytes::new());
        }
        self.charge_bytes(entries.iter().map(Entry::weight).sum())?;
        if let (Some(start), EtcdKeys::Interval(_, end)) = (uncounted, range.keys()) {
            count += self.state.count(&start, &end, at(range.revision))?;
        }
        Ok(EtcdResult::Range { entries, more, count, revision: self.revision() })
    }

    /// Visits the keys of a range for as long as they may be returned, or have to be counted by
    /// visits.
    fn gather(
        &mut self,
        range: &EtcdRange,
        limit: Option<usize>,
        sort: EtcdSort,
        order: EtcdOrder,
    ) -> OpResult<RangeScanResult> {
        let part_bytes = usize::try_from(range.part_bytes).ok().filter(|bytes| *bytes > 0);
        let keys = range.keys();
        let is_interval = matches!(keys, EtcdKeys::Interval(..));
        let can_count = is_interval && part_bytes.is_none() && !self.state.is_log_entry();
        if can_count && range.count_only {
            return Ok(RangeScanResult {
                uncounted: Some(range.key.clone()),
                ..RangeScanResult::default()
            });
        }
        // For sorting, at most twice the number of returned entries is held in memory.
        let wanted = limit.map_or(usize::MAX, |limit| limit.saturating_add(1));
        let buffered_max = wanted.saturating_mul(2).max(BUFFERED_MIN);
        // Without filter and sort, one entry beyond the limit is enough to know that
        // there are more.
        let is_plain = range.is_in_scan_order() && !range.is_filtered();
        let gathered_max = if is_plain { wanted } else { usize::MAX };
        let drops_values = range.keys_only && sort != EtcdSort::Value;
        let projection =
            if drops_values || range.count_only { Projection::Keys } else { Projection::Values };
        let is_page = can_count && gathered_max <= RESERVED_MAX;
        let mut entries = Vec::with_capacity(if is_page { gathered_max } else { 0 });
        let (mut count, mut is_truncated, mut uncounted) = (0, false, None);
        let (mut bytes, bytes_left) = (0, self.bytes_left);
        self.visit(&keys, at(range.revision), projection, |mut entry| {
            if part_bytes.is_some_and(|part_bytes_max| {
                bytes >= part_bytes_max || entries.len() == gathered_max
            }) {
                is_truncated = true;
                return Visit::Stop;
            }
            count += u64::from(part_bytes.is_none());
            if range.count_only || entries.len() == gathered_max || !range.passes(&entry) {
                return Visit::Continue;
            }
            if drops_values {
                // etcd serves this from its index, which has no leases.
                (entry.value, entry.lease) = (Bytes::new(), LeaseId(0));
            }
            if can_count && entries.len() + 1 == gathered_max {
                uncounted = Some(successor(&entry.key));
            }
            bytes += entry.weight();
            entries.push(entry);
            if entries.len() >= buffered_max {
                arrange(&mut entries, sort, order);
                entries.truncate(wanted);
                bytes = entries.iter().map(Entry::weight).sum();
            }
            if bytes > bytes_left || uncounted.is_some() { Visit::Stop } else { Visit::Continue }
        })?;
        if bytes > bytes_left {
            return Err(too_large());
        }
        Ok(RangeScanResult { entries, count, is_truncated, uncounted })
    }

    /// Returns the newest revision, or the transaction's own if it has changed something.
    fn revision(&self) -> Revision {
        Revision(self.state.start_revision().0 + u64::from(self.state.has_changed()))
    }

    fn entry(&mut self, key: &Bytes) -> OpResult<Option<Entry>> {
        let mut found = None;
        self.visit(&EtcdKeys::One(key.clone()), None, Projection::Values, |entry| {
            found = Some(entry);
            Visit::Continue
        })?;
        Ok(found)
    }

    /// Visits keys, apart from the intervals that the transaction has deleted, and counts them
    /// against the budget.
    fn visit(
        &mut self,
        keys: &EtcdKeys,
        at: Option<Revision>,
        projection: Projection,
        mut each: impl FnMut(Entry) -> Visit,
    ) -> OpResult<()> {
        let (Some(emptied), EtcdKeys::Interval(start, end), None) = (&self.emptied, keys, at)
        else {
            return self.visit_all(keys, at, projection, each);
        };
        let mut gap = emptied.first_gap(start, end);
        while let Some((from, to)) = gap {
            let mut is_done = to == *end;
            self.visit_all(&EtcdKeys::Interval(from, to.clone()), None, projection, |entry| {
                let visit = each(entry);
                is_done |= visit == Visit::Stop;
                visit
            })?;
            gap =
                self.emptied.as_ref().filter(|_| !is_done).and_then(|all| all.first_gap(&to, end));
            if gap.is_some() {
                self.charge_keys(SEEK_KEYS)?;
            }
        }
        Ok(())
    }

    fn visit_all(
        &mut self,
        keys: &EtcdKeys,
        at: Option<Revision>,
        projection: Projection,
        mut each: impl FnMut(Entry) -> Visit,
    ) -> OpResult<()> {
        let mut left = Some(self.keys_left);
        self.state.visit(keys, at, projection, &mut |entry| {
            left = left.and_then(|left| left.checked_sub(1));
            if left.is_some() { each(entry) } else { Visit::Stop }
        })?;
        let limit = self.keys_max as u64;
        self.keys_left = left.ok_or(Refusal::TooManyKeys { limit })?;
        Ok(())
    }

    /// Counts keys that were examined without a visit.
    fn charge_keys(&mut self, keys: usize) -> OpResult<()> {
        let limit = self.keys_max as u64;
        self.keys_left = self.keys_left.checked_sub(keys).ok_or(Refusal::TooManyKeys { limit })?;
        Ok(())
    }

    /// Counts bytes of the results against the budget.
    fn charge_bytes(&mut self, bytes: usize) -> OpResult<()> {
        self.bytes_left = self.bytes_left.checked_sub(bytes).ok_or_else(too_large)?;
        Ok(())
    }
}

fn too_large() -> OpError {
    Refusal::ResultTooLarge { limit: REQUEST_BYTES_MAX as u64 }.into()
}

/// The revision at which a range is read; none means the newest.
fn at(revision: i64) -> Option<Revision> {
    u64::try_from(revision).ok().filter(|revision| *revision > 0).map(Revision)
}

fn signed(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

impl EtcdRange {
    /// Whether an entry's revisions are within the requested bounds.
    pub fn passes(&self, entry: &Entry) -> bool {
        let inside = |revision: Revision, min: i64, max: i64| {
            let revision = signed(revision.0);
            (min == 0 || revision >= min) && (max == 0 || revision <= max)
        };
        inside(entry.revision, self.min_mod_revision, self.max_mod_revision)
            && inside(entry.create_revision, self.min_create_revision, self.max_create_revision)
    }

    /// Sorts entries that were read in key order as the range requests, and truncates them to its
    /// limit. Returns whether entries were left out.
    pub fn arrange(&self, entries: &mut Vec<impl Borrow<Entry>>) -> bool {
        let sort = EtcdSort::try_from(self.sort).unwrap_or(EtcdSort::Key);
        let order = EtcdOrder::try_from(self.order).unwrap_or(EtcdOrder::None);
        arrange(entries, sort, order);
        let limit = usize::try_from(self.limit).ok().filter(|limit| *limit > 0);
        let limit = limit.unwrap_or(usize::MAX);
        let more = entries.len() > limit;
        entries.truncate(limit);
        more
    }
}

/// Sorts entries that are in key order.
fn arrange(entries: &mut [impl Borrow<Entry>], sort: EtcdSort, order: EtcdOrder) {
    let ordering = |a: &Entry, b: &Entry| match sort {
        EtcdSort::Key => a.key.cmp(&b.key),
        EtcdSort::Version => a.version.cmp(&b.version),
        EtcdSort::Create => a.create_revision.cmp(&b.create_revision),
        EtcdSort::Mod => a.revision.cmp(&b.revision),
        EtcdSort::Value => a.value.cmp(&b.value),
    };
    match order {
        EtcdOrder::Descend => entries.sort_by(|a, b| ordering(b.borrow(), a.borrow())),
        EtcdOrder::None | EtcdOrder::Ascend if sort == EtcdSort::Key => {}
        EtcdOrder::None | EtcdOrder::Ascend => {
            entries.sort_by(|a, b| ordering(a.borrow(), b.borrow()));
        }
    }
}

/// Whether the compared field of an entry satisfies the comparison with the target's value.
fn compares(target: &EtcdTarget, comparison: Comparison, entry: &Entry) -> bool {
    let ordering = match target {
        EtcdTarget::Version(given) => signed(entry.version).cmp(given),
        EtcdTarget::CreateRevision(given) => signed(entry.create_revision.0).cmp(given),
        EtcdTarget::ModRevision(given) => signed(entry.revision.0).cmp(given),
        EtcdTarget::Lease(given) => entry.lease.0.cast_signed().cmp(given),
        EtcdTarget::Value(given) => entry.value.cmp(given),
    };
    match comparison {
        Comparison::Equal => ordering == Ordering::Equal,
        Comparison::NotEqual => ordering != Ordering::Equal,
        Comparison::Greater => ordering == Ordering::Greater,
        Comparison::Less => ordering == Ordering::Less,
    }
}
