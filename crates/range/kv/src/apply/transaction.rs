//! Evaluates the transactions of the native API (as opposed to etcd's): first the compares, then
//! the steps of one branch.
//!
//! For example, `if a = 1 then put b 2, get b else get a` at revision 7 finds that `a` is 1, writes
//! `b` at revision 8, and returns the new value. All writes share that revision. If a step is
//! refused, the earlier steps are rolled back.
//!
//! The same code also rebuilds the results for a retry. It runs on one of two implementations of
//! [`TxnState`]: the live state, or the state just before the original transaction, as read from
//! history. `commit.rs` also uses it for a *share*, the compares and steps that concern this range
//! (one shard) in a transaction across ranges.
//!
//! Keys are assigned to ranges by their hash, and if a key contains a `{tag}`, only the tag is
//! hashed. A read is *wide* if its interval is not within one tag, so that its keys can be in any
//! range.
//!
//! etcd's transactions (`etcd.rs`) have different rules. Here, a nested transaction compares the
//! state after the preceding steps, each step is checked when it runs, a compare over an interval
//! without keys holds, and steps read only the newest state.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use holdfast_env::defect;
use holdfast_model::limits::{RANGE_DELETE_KEYS_MAX, REQUEST_BYTES_MAX, SCAN_PAGE_KEYS_MAX};
use holdfast_model::{KeysDigest, LeaseId, Revision};

use super::data::{lease_of, number};
use super::session::refused;
use super::{Applier, KeyEighths, OpError, OpResult};
use crate::claims::KeyClaim;
use crate::command::{
    Compare, CompareTarget, Comparison, Delete, DeleteRange, DryRun, DryRunStep, Increment,
    LeaseAction, LeaseStep, Put, REPLACING_APPLY_VERSION, RangeRead, RangeReadPoint, Txn,
    TxnOperation, TxnShare, TxnStep, replaced_keys, tag_position,
};
use crate::reader::successor;
use crate::validate::TXN_DEPTH_MAX;
use crate::write_buffer::Visit;
use crate::{Claims, Entry, Error, Outcome, Refusal, TxnOutcome, TxnResult};

pub(super) const TOO_MANY_KEYS: Refusal =
    Refusal::TooManyKeys { limit: RANGE_DELETE_KEYS_MAX as u64 };
pub(super) const RESULT_TOO_LARGE: Refusal =
    Refusal::ResultTooLarge { limit: REQUEST_BYTES_MAX as u64 };

/// Truncates the results of the wide reads among `steps`, in their order, so that all results
/// together fit into one response. A truncated read reports that it has more.
pub fn truncate_wide_reads(steps: &[TxnStep], results: &mut [TxnResult]) {
    let others = steps.iter().zip(&*results).filter(|(step, _)| wide_read(step).is_none());
    let mut bytes_left = REQUEST_BYTES_MAX.saturating_sub(others.map(|(_, it)| it.weight()).sum());
    for (step, result) in steps.iter().zip(results) {
        if let (Some(_), TxnResult::Range { entries, more }) = (wide_read(step), result) {
            let fitting =
                entries.iter().take_while(|entry| try_charge(&mut bytes_left, entry)).count();
            *more |= fitting < entries.len();
            entries.truncate(fitting);
        }
    }
}

/// Returns the read of a step, if its interval is not within one `{tag}`.
fn wide_read(step: &TxnStep) -> Option<&RangeRead> {
    let Some(TxnOperation::Range(read)) = &step.operation else { return None };
    tag_position(&read.start, &read.end).is_none().then_some(read)
}

/// Subtracts the size (`weight`) of `entry` from `bytes_left`, if it fits.
fn try_charge(bytes_left: &mut usize, entry: &Entry) -> bool {
    bytes_left.checked_sub(entry.weight()).inspect(|left| *bytes_left = *left).is_some()
}

/// Returns the replaced entry `old` without its value, if `put` requests that.
fn metadata_for(put: &Put, old: &Entry) -> Option<Entry> {
    put.returns_metadata.then(|| Entry { value: Bytes::new(), ..old.clone() })
}

fn limit_of(range: &RangeRead) -> usize {
    match usize::try_from(range.limit) {
        Ok(limit) if (1..=SCAN_PAGE_KEYS_MAX).contains(&limit) => limit,
        _ => SCAN_PAGE_KEYS_MAX,
    }
}

impl Compare {
    /// Whether it holds for the entry of its key. A malformed compare never does.
    pub fn holds(&self, entry: Option<&Entry>) -> bool {
        let known = self.target.as_ref().zip(Comparison::try_from(self.comparison).ok());
        known.is_some_and(|(target, comparison)| compares(target, comparison, entry))
    }
}

/// The state a transaction runs on.
pub(super) trait TxnState {
    /// Returns the entry of a key, after the steps so far.
    fn get(&mut self, key: &Bytes) -> OpResult<Option<Entry>>;
    /// Does the same, but may leave out the value.
    fn metadata(&mut self, key: &Bytes) -> OpResult<Option<Entry>> {
        self.get(key)
    }
    /// Visits the keys of `[start, end)` in order, after the steps so far.
    fn visit(
        &mut self,
        start: &Bytes,
        end: &Bytes,
        each: &mut dyn FnMut(Entry) -> Visit,
    ) -> OpResult<()>;
    /// Stores a value; returns the replaced entry if the put requests it.
    fn put(&mut self, put: &Put) -> OpResult<Option<Entry>>;
    /// Removes a key; returns the removed entry, possibly without its value unless `is_wanted`.
    fn delete(&mut self, key: &Bytes, is_wanted: bool) -> OpResult<Option<Entry>>;
    /// Adds to a number; returns the sum.
    fn increment(&mut self, increment: &Increment) -> OpResult<i64>;
    /// Runs a step in the range of its lease; returns whether its key is a remote attachment.
    fn lease_step(&mut self, _step: &LeaseStep) -> OpResult<bool> {
        Ok(false)
    }
    /// Removes the keys that `steps` will write, if their TTL or lease has already expired.
    fn remove_expired_keys(&mut self, steps: &[TxnStep]) -> OpResult<()>;
    /// Handles a wide read whose entries the coordinator of a transaction across ranges fetches
    /// later.
    fn defer(&mut self, _read: &RangeRead) -> OpResult<()> {
        Ok(())
    }
}

// `Applier` is the state of a range (one shard) while a batch of log entries is applied. An
// `OpResult` fails with a `Refusal` for the client, or with a storage error.
impl Applier<'_> {
    pub(super) fn txn(&mut self, txn: &Txn) -> OpResult<Outcome> {
        self.require_config()?;
        self.check_version(txn)?;
        // A transaction can have a *guard*, the condition that its client still holds a lock.
        self.check_guard(txn)?;
        let savepoint = self.buffer.savepoint();
        match self.run(txn) {
            Ok(outcome) => {
                self.buffer.release_savepoint(savepoint);
                Ok(Outcome::Txn(outcome))
            }
            Err(stop) => {
                self.buffer.roll_back(savepoint);
                Err(stop)
            }
        }
    }

    /// Refuses a transaction that needs the next apply version, which the range is about to get.
    pub(super) fn check_version(&self, txn: &Txn) -> Result<(), Refusal> {
        let version = self.sessions.apply_version;
        let has_remote_lease = || {
            txn.leased_puts().any(|put| put.has_remote_lease)
                || txn.operations().any(|step| matches!(step, TxnOperation::Lease(_)))
        };
        let is_early = version < REPLACING_APPLY_VERSION && txn.replaces_interval()
            || !self.allows_remote_leases() && has_remote_lease();
        if is_early { Err(Refusal::NotReady) } else { Ok(()) }
    }

    fn run(&mut self, txn: &Txn) -> OpResult<TxnOutcome> {
        // Until an upgrade allows transactions across ranges, a range that may split imitates a
        // keyspace of eight fixed ranges, so that no split changes the result. For example, `put a,
        // scan {t}` scans nothing unless `a` and `t` hash to the same eighth of the ring.
        let rules = self.rules(txn, !self.allows_cross_range());
        let mut live = WritableState::new(self);
        let (succeeded, results) = Evaluator::new(&mut live, rules).txn(txn, 1)?;
        // `ordinal` counts the changes that the transaction has made.
        let changed = live.ordinal > 0;
        if changed {
            self.next_revision();
        }
        if rules.is_legacy && self.may_split() {
            // Blocks automatic splits that could separate the keys of this transaction.
            self.flag_if_separable(txn, rules.eighths);
        }
        let revision = self.buffer.revision;
        Ok(TxnOutcome { succeeded, revision, changed, results, results_lost: false, across: None })
    }

    /// Returns the rules for `txn`. A legacy transaction must stay within one range, and sees only
    /// the eighths of the hash ring that contain its keys.
    fn rules(&self, txn: &Txn, is_legacy: bool) -> TxnRules {
        let eighths = if is_legacy { self.eighths_of(txn) } else { KeyEighths::default() };
        let fits_wide_reads = !is_legacy && self.may_split() || txn.covers_all();
        TxnRules { is_legacy, eighths, fits_wide_reads }
    }

    /// Rebuilds the results of a transaction that ran at the revision of `known` and at range time
    /// `clock_ms`.
    pub(super) fn rerun(
        &self,
        txn: &Txn,
        known: TxnOutcome,
        clock_ms: u64,
        was_legacy: bool,
    ) -> OpResult<TxnOutcome> {
        let read_revision = Revision(known.revision.0.saturating_sub(u64::from(known.changed)));
        if read_revision < self.compacted {
            return Ok(TxnOutcome { results_lost: true, ..known });
        }
        let mut past = HistoricalState {
            applier: self,
            read_revision,
            write_revision: known.revision,
            clock_ms,
            overlay: BTreeMap::new(),
        };
        match Evaluator::new(&mut past, self.rules(txn, was_legacy)).txn(txn, 1) {
            // Earlier releases dropped history too early; see `entry_at` in `session.rs`.
            Err(OpError::Failed(Error::Compacted { .. })) => {
                Ok(TxnOutcome { results_lost: true, ..known })
            }
            result => Ok(TxnOutcome { results: result?.1, ..known }),
        }
    }

    /// Rebuilds the outcome of a share that ran on `at`; none if history does not have it.
    pub(super) fn rerun_share(
        &self,
        share: &TxnShare,
        succeeded: bool,
        at: RangeReadPoint,
    ) -> Result<Option<TxnOutcome>, Error> {
        let (read_revision, clock_ms) = (Revision(at.revision), at.clock_ms);
        // A share that only compares, such as that of a guard, needs no history.
        let oldest =
            if share.txn.branch(succeeded).is_empty() { read_revision } else { self.compacted };
        let is_kept = (oldest..=self.buffer.revision).contains(&read_revision);
        if !self.responds || !is_kept || !at.span().covers(self.buffer.span) {
            return Ok(None);
        }
        let past = HistoricalState {
            applier: self,
            read_revision,
            write_revision: read_revision,
            clock_ms,
            overlay: BTreeMap::new(),
        };
        match past.run_share(share, succeeded) {
            Ok(outcome) => Ok(outcome),
            Err(OpError::Refused(_) | OpError::Failed(Error::Compacted { .. })) => Ok(None),
            Err(OpError::Failed(error)) => Err(error),
        }
    }
}

/// The rules of a transaction that depend on its range. The default is for a share.
#[derive(Clone, Copy, Default)]
struct TxnRules {
    /// Whether it runs before apply version 4. Each range delete then has a limit of its own.
    is_legacy: bool,
    eighths: KeyEighths,
    /// Whether a wide read is truncated instead of refused, as it is with several ranges.
    fits_wide_reads: bool,
}

/// Evaluates one transaction, within its remaining budgets.
pub(super) struct Evaluator<'g, G> {
    state: &'g mut G,
    rules: TxnRules,
    bytes_left: usize,
    /// The budget of wide reads, which are truncated afterwards.
    wide_bytes_left: usize,
    /// The budget of range deletes.
    keys_left: usize,
}

impl<'g, G: TxnState> Evaluator<'g, G> {
    pub fn of_share(state: &'g mut G) -> Self {
        Self::new(state, TxnRules::default())
    }

    fn new(state: &'g mut G, rules: TxnRules) -> Self {
        let (bytes_left, keys_left) = (REQUEST_BYTES_MAX, RANGE_DELETE_KEYS_MAX);
        Self { state, rules, bytes_left, wide_bytes_left: bytes_left, keys_left }
    }

    /// Whether all compares of `txn` hold, apart from its guard, which was checked before.
    pub fn compares(&mut self, txn: &Txn) -> OpResult<bool> {
        let mut compares = txn.compares.iter().skip(usize::from(txn.guard().is_some()));
        compares.try_fold(true, |holds, compare| Ok(holds && self.compare(compare)?))
    }

    /// Returns whether the compares of a share hold, apart from those of wide intervals. For these,
    /// returns the digests of the range's keys.
    pub fn share_compares(&mut self, txn: &Txn) -> OpResult<(bool, Vec<KeysDigest>)> {
        let mut digests = Vec::new();
        for compare in txn.compares.iter().skip(usize::from(txn.guard().is_some())) {
            match compare.wide_digest() {
                Some(expected) => digests.push(self.digest(compare, expected.count)?),
                None if self.compare(compare)? => {}
                None => return Ok((false, Vec::new())),
            }
        }
        Ok((true, digests))
    }

    /// Runs a branch of a share, up to the first step that is refused.
    pub fn branch(
        &mut self,
        share: &TxnShare,
        succeeded: bool,
    ) -> Result<(Vec<TxnResult>, DryRun), Error> {
        let steps = share.txn.branch(succeeded);
        let indexes = if succeeded { &share.success_steps } else { &share.failure_steps };
        // This can be refused only for a key of another range, which its step refuses as well.
        if let Err(OpError::Failed(error)) = self.state.remove_expired_keys(steps) {
            return Err(error);
        }
        let (mut results, mut dry_run) = (Vec::with_capacity(steps.len()), DryRun::default());
        for (at, (step, &index)) in steps.iter().zip(indexes).enumerate() {
            let before = (self.bytes_left, self.keys_left);
            let mut step_usage = DryRunStep { step: index, ..DryRunStep::default() };
            let unread = |()| TxnResult::Range { entries: Vec::new(), more: false };
            let result = match wide_read(step).filter(|_| share.defers_wide_reads) {
                Some(read) => self.state.defer(read).map(unread),
                None => self.step(step, &steps[at + 1..], 1),
            };
            match result {
                Ok(result) => results.push(result),
                Err(OpError::Refused(refusal)) => {
                    (step_usage.refusal, step_usage.detail) = refused(&refusal)
                }
                Err(OpError::Failed(error)) => return Err(error),
            }
            step_usage.bytes = (before.0 - self.bytes_left) as u64;
            step_usage.keys = (before.1 - self.keys_left) as u64;
            if (step_usage.bytes, step_usage.keys, step_usage.refusal) != (0, 0, 0) {
                dry_run.steps.push(step_usage);
            }
            if step_usage.refusal != 0 {
                break;
            }
        }
        Ok((results, dry_run))
    }

    fn txn(&mut self, txn: &Txn, depth: usize) -> OpResult<(bool, Vec<TxnResult>)> {
        if depth > TXN_DEPTH_MAX {
            return Err(Refusal::Malformed { what: "transactions are nested too deeply" }.into());
        }
        let succeeded = self.compares(txn)?;
        let steps = txn.branch(succeeded);
        if depth == 1 {
            self.state.remove_expired_keys(steps)?;
        }
        let mut results = Vec::with_capacity(steps.len());
        for (at, step) in steps.iter().enumerate() {
            results.push(self.step(step, &steps[at + 1..], depth)?);
        }
        if depth == 1 && self.wide_bytes_left + self.bytes_left < REQUEST_BYTES_MAX {
            truncate_wide_reads(steps, &mut results);
        }
        Ok((succeeded, results))
    }

    /// Runs `step`, which the steps `later` follow.
    fn step(&mut self, step: &TxnStep, later: &[TxnStep], depth: usize) -> OpResult<TxnResult> {
        let Some(operation) = &step.operation else {
            return Err(Refusal::Malformed { what: "operation is missing" }.into());
        };
        Ok(match operation {
            TxnOperation::Get(get) => {
                let entry = self.state.get(&get.key)?;
                TxnResult::Get(self.counted(entry)?)
            }
            TxnOperation::Range(range) => {
                let may_fit = self.rules.fits_wide_reads && depth == 1;
                self.range(range, may_fit && wide_read(step).is_some())?
            }
            TxnOperation::Put(put) => {
                let previous = self.state.put(put)?;
                TxnResult::Put { previous: self.counted(previous)? }
            }
            TxnOperation::Delete(delete) => self.delete(delete)?,
            TxnOperation::DeleteRange(delete) => self.delete_range(delete, later)?,
            TxnOperation::Increment(increment) => {
                TxnResult::Increment(self.state.increment(increment)?)
            }
            TxnOperation::Lease(step) => self.lease_step(step)?,
            TxnOperation::Txn(txn) => {
                let (succeeded, results) = self.txn(txn, depth + 1)?;
                TxnResult::Txn { succeeded, results }
            }
        })
    }

    fn range(&mut self, range: &RangeRead, is_fitted: bool) -> OpResult<TxnResult> {
        if self.rules.eighths.excludes(range) {
            return Ok(TxnResult::Range { entries: Vec::new(), more: false });
        }
        let limit = limit_of(range);
        let mut entries = Vec::new();
        let (mut more, mut is_full) = (false, false);
        let bytes_left = if is_fitted { &mut self.wide_bytes_left } else { &mut self.bytes_left };
        self.state.visit(&range.start, &range.end, &mut |mut entry| {
            if entries.len() == limit {
                more = true;
                return Visit::Stop;
            }
            if range.keys_only {
                entry.value = Bytes::new();
            }
            is_full = !try_charge(bytes_left, &entry);
            if is_full {
                return Visit::Stop;
            }
            entries.push(entry);
            Visit::Continue
        })?;
        if is_full && !is_fitted {
            return Err(RESULT_TOO_LARGE.into());
        }
        Ok(TxnResult::Range { entries, more: more || is_full })
    }

    fn delete(&mut self, delete: &Delete) -> OpResult<TxnResult> {
        let removed = self.state.delete(&delete.key, delete.return_previous)?;
        let count = u64::from(removed.is_some());
        let previous = self.counted(removed.filter(|_| delete.return_previous))?;
        Ok(TxnResult::Delete { count, previous: previous.into_iter().collect() })
    }

    fn lease_step(&mut self, step: &LeaseStep) -> OpResult<TxnResult> {
        let is_counted = match step.action() {
            LeaseAction::Unbind => {
                // `defect!` is true only if a test enables the seeded bug of that name.
                let is_bound = |it: Entry| it.lease.0 == step.lease || defect!(UNBOUND_BLINDLY);
                self.state.metadata(&step.key)?.is_some_and(is_bound)
                    && self.state.delete(&step.key, false)?.is_some()
            }
            // The other steps that attach the key run concurrently, and may change that result.
            action => self.state.lease_step(step)? && action == LeaseAction::Detach,
        };
        Ok(TxnResult::Delete { count: is_counted.into(), previous: Vec::new() })
    }

    fn delete_range(&mut self, delete: &DeleteRange, later: &[TxnStep]) -> OpResult<TxnResult> {
        let replaced: BTreeSet<&Bytes> = replaced_keys(later).collect();
        let keys_max = if self.rules.is_legacy { RANGE_DELETE_KEYS_MAX } else { self.keys_left };
        let mut to_delete = Vec::new();
        self.state.visit(&delete.start, &delete.end, &mut |entry| {
            to_delete.extend(Some(entry.key).filter(|key| !replaced.contains(key)));
            if to_delete.len() > keys_max { Visit::Stop } else { Visit::Continue }
        })?;
        self.keys_left = keys_max.checked_sub(to_delete.len()).ok_or(TOO_MANY_KEYS)?;
        let count = to_delete.len() as u64;
        let mut previous = Vec::new();
        for key in &to_delete {
            let removed = self.state.delete(key, delete.return_previous)?;
            if delete.return_previous {
                previous.extend(self.counted(removed)?);
            }
        }
        Ok(TxnResult::Delete { count, previous })
    }

    /// Counts an entry that becomes part of the results.
    fn counted(&mut self, entry: Option<Entry>) -> OpResult<Option<Entry>> {
        let fits = entry.as_ref().is_none_or(|entry| try_charge(&mut self.bytes_left, entry));
        if fits { Ok(entry) } else { Err(RESULT_TOO_LARGE.into()) }
    }

    fn compare(&mut self, compare: &Compare) -> OpResult<bool> {
        let malformed = Refusal::Malformed { what: "compare has no target or operator" };
        let comparison = Comparison::try_from(compare.comparison).map_err(|_| malformed)?;
        let target = compare.target.as_ref().ok_or(malformed)?;
        if let Some(expected) = compare.digest() {
            return Ok(self.digest(compare, expected.count)? == expected);
        }
        if compare.end.is_empty() {
            let entry = match target {
                CompareTarget::Value(_) => self.state.get(&compare.key)?,
                _ => self.state.metadata(&compare.key)?,
            };
            return Ok(compares(target, comparison, entry.as_ref()));
        }
        let (mut holds, mut seen) = (true, 0);
        self.state.visit(&compare.key, &compare.end, &mut |entry| {
            holds = compares(target, comparison, Some(&entry));
            seen += 1;
            if holds && seen <= RANGE_DELETE_KEYS_MAX { Visit::Continue } else { Visit::Stop }
        })?;
        if seen > RANGE_DELETE_KEYS_MAX {
            return Err(TOO_MANY_KEYS.into());
        }
        Ok(holds)
    }

    /// Returns the digest of the interval of `compare`. It stops once it exceeds `count_max` keys.
    fn digest(&mut self, compare: &Compare, count_max: u64) -> OpResult<KeysDigest> {
        let mut digest = KeysDigest::default();
        self.state.visit(&compare.key, &compare.end, &mut |entry| {
            digest = digest + KeysDigest::of(&entry.key, entry.revision);
            if digest.count > count_max { Visit::Stop } else { Visit::Continue }
        })?;
        Ok(digest)
    }
}

/// Whether the compared field of an entry satisfies the comparison with the target's value.
fn compares(target: &CompareTarget, comparison: Comparison, entry: Option<&Entry>) -> bool {
    let field = |of: fn(&Entry) -> u64| entry.map_or(0, of);
    let ordering = match target {
        CompareTarget::Revision(given) => field(|e| e.revision.0).cmp(given),
        CompareTarget::CreateRevision(given) => field(|e| e.create_revision.0).cmp(given),
        CompareTarget::Version(given) => field(|e| e.version).cmp(given),
        CompareTarget::Lease(given) => field(|e| e.lease.0).cmp(given),
        CompareTarget::Exists(given) => entry.is_some().cmp(given),
        CompareTarget::Value(given) => match entry {
            Some(entry) => entry.value.cmp(given),
            None => return false,
        },
        CompareTarget::Guard(_) | CompareTarget::Digest(_) => return false,
    };
    match comparison {
        Comparison::Equal => ordering.is_eq(),
        Comparison::NotEqual => ordering.is_ne(),
        Comparison::Greater => ordering.is_gt(),
        Comparison::Less => ordering.is_lt(),
    }
}

/// The live state: steps change it, under the revision after the newest one.
pub(super) struct WritableState<'b, 'a> {
    pub applier: &'b mut Applier<'a>,
    /// Number of changes that the transaction has made.
    pub ordinal: u32,
    pub mode: RunMode<'b>,
}

/// The purpose of a run on the live state.
pub(super) enum RunMode<'b> {
    Running,
    /// `Prepare` does a dry run of a branch, and adds the claims for the entries of its intervals.
    DryRun(&'b mut Claims),
    /// `Finish` runs a branch whose leases were checked in the dry run.
    Finishing,
}

impl<'b, 'a> WritableState<'b, 'a> {
    pub fn new(applier: &'b mut Applier<'a>) -> Self {
        Self { applier, ordinal: 0, mode: RunMode::Running }
    }

    /// The revision of the changes.
    pub fn revision(&self) -> Revision {
        Revision(self.applier.buffer.revision.0 + 1)
    }

    pub fn next_ordinal(&mut self) -> u32 {
        self.ordinal += 1;
        self.ordinal - 1
    }

    /// Refuses a key that an earlier step has written.
    pub fn write_once(&self, key: &Bytes) -> Result<(), Refusal> {
        let again = self.applier.buffer.is_written(key, self.revision());
        if again { Err(Refusal::DuplicateKey) } else { Ok(()) }
    }
}

impl TxnState for WritableState<'_, '_> {
    fn get(&mut self, key: &Bytes) -> OpResult<Option<Entry>> {
        self.applier.check_owned(key)?;
        let visible = self.applier.lookup(key)?.visible;
        Ok(visible.map(|version| self.applier.buffer.load_value(&version)).transpose()?)
    }

    fn visit(
        &mut self,
        start: &Bytes,
        end: &Bytes,
        each: &mut dyn FnMut(Entry) -> Visit,
    ) -> OpResult<()> {
        let config = self.applier.require_config()?;
        let clock_ms = self.applier.buffer.clock_ms;
        let revision = self.revision();
        let start = &self.applier.buffer.known_empty.scan_start(start);
        // One claim from the first key with a TTL to the last, so that a part stays small.
        let mut preserved = None;
        self.applier.buffer.scan(start, end, revision, |entry| {
            let shown = !entry.is_expired(clock_ms) && config.owns(&entry.key);
            if let RunMode::DryRun(claims) = &mut self.mode
                && shown
                && entry.revision < revision
            {
                claims.add_lease(entry.lease.0, false);
                if entry.expires_at_ms != 0 {
                    let claim = preserved.get_or_insert_with(|| KeyClaim::shared(&entry.key));
                    claim.end = successor(&entry.key);
                    claim.preserve(&entry);
                }
            }
            Ok(if shown { each(entry) } else { Visit::Continue })
        })?;
        if let RunMode::DryRun(claims) = &mut self.mode {
            claims.intervals.extend(preserved);
        }
        Ok(())
    }

    fn metadata(&mut self, key: &Bytes) -> OpResult<Option<Entry>> {
        self.applier.check_owned(key)?;
        Ok(self.applier.lookup(key)?.visible.map(|version| version.entry))
    }

    fn lease_step(&mut self, step: &LeaseStep) -> OpResult<bool> {
        self.applier.lease_step(step, matches!(self.mode, RunMode::Finishing))
    }

    /// Claims the entries that the read may return, and the next one, which determines `more`.
    fn defer(&mut self, read: &RangeRead) -> OpResult<()> {
        let RunMode::DryRun(claims) = &mut self.mode else { return Ok(()) };
        if read.is_snapshot {
            claims.intervals.push(self.applier.snapshot_claim(read)?);
            return Ok(());
        }
        let mut wanted = 0..limit_of(read);
        self.visit(&read.start, &read.end, &mut |_| {
            wanted.next().map_or(Visit::Stop, |_| Visit::Continue)
        })
    }

    fn put(&mut self, put: &Put) -> OpResult<Option<Entry>> {
        if put.condition.is_some() {
            return Err(
                Refusal::Malformed { what: "a transaction step cannot have a condition" }.into()
            );
        }
        self.applier.check_owned(&put.key)?;
        self.write_once(&put.key)?;
        let old = self.applier.lookup(&put.key)?.visible;
        let stored = self.applier.version_to_put(put, old.as_ref()).ok_or(Refusal::KeyNotFound)?;
        if !matches!(self.mode, RunMode::Finishing) && !put.has_remote_lease {
            self.applier.check_attachment(&put.key, LeaseId(put.lease), lease_of(old.as_ref()))?;
        }
        let requested = old.as_ref().filter(|_| put.return_previous);
        let replaced = requested.map(|old| self.applier.buffer.load_value(old)).transpose()?;
        let replaced = replaced.or_else(|| metadata_for(put, &old.as_ref()?.entry));
        let revision = self.revision();
        let ordinal = self.next_ordinal();
        self.applier.write_version(stored, old, revision, ordinal)?;
        Ok(replaced)
    }

    fn delete(&mut self, key: &Bytes, is_wanted: bool) -> OpResult<Option<Entry>> {
        self.applier.check_owned(key)?;
        let Some(version) = self.applier.lookup(key)?.visible else { return Ok(None) };
        self.write_once(key)?;
        let removed = if is_wanted {
            self.applier.buffer.load_value(&version)?
        } else {
            version.entry.clone()
        };
        let revision = self.revision();
        let ordinal = self.next_ordinal();
        self.applier.delete_version(&removed, revision, ordinal, version.into_previous())?;
        Ok(Some(removed))
    }

    fn increment(&mut self, increment: &Increment) -> OpResult<i64> {
        self.applier.check_owned(&increment.key)?;
        self.write_once(&increment.key)?;
        let old = self.applier.lookup(&increment.key)?.visible;
        let entry = old.as_ref().map(|old| self.applier.buffer.load_value(old)).transpose()?;
        let (sum, stored) = self.applier.incremented(increment, entry.as_ref())?;
        let revision = self.revision();
        let ordinal = self.next_ordinal();
        self.applier.write_version(stored, old, revision, ordinal)?;
        Ok(sum)
    }

    /// Removes expired keys under revisions of their own, before the transaction's.
    fn remove_expired_keys(&mut self, steps: &[TxnStep]) -> OpResult<()> {
        for step in steps {
            let key = match &step.operation {
                Some(TxnOperation::Put(put)) => &put.key,
                Some(TxnOperation::Increment(increment)) => &increment.key,
                Some(TxnOperation::Txn(txn)) => {
                    self.remove_expired_keys(&txn.success)?;
                    self.remove_expired_keys(&txn.failure)?;
                    continue;
                }
                _ => continue,
            };
            self.applier.check_owned(key)?;
            let expired = self.applier.lookup(key)?.expired;
            self.applier.remove_expired(expired)?;
        }
        Ok(())
    }
}

/// The state just before a transaction ran, with the changes of its steps.
struct HistoricalState<'b, 'a> {
    applier: &'b Applier<'a>,
    /// The revision it ran on.
    read_revision: Revision,
    /// The revision it made.
    write_revision: Revision,
    /// Range time when it ran.
    clock_ms: u64,
    overlay: BTreeMap<Bytes, Option<Entry>>,
}

impl HistoricalState<'_, '_> {
    /// Rebuilds the outcome of a share; none if it has not run.
    fn run_share(mut self, share: &TxnShare, succeeded: bool) -> OpResult<Option<TxnOutcome>> {
        // The key was claimed until the share ran, so its next version is the share's.
        if let Some(key) = self.first_changed(share.txn.branch(succeeded))? {
            let Some(write_revision) = self.applier.buffer.next_change(&key, self.read_revision)?
            else {
                return Ok(None);
            };
            self.write_revision = write_revision;
        }
        let (results, dry_run) = Evaluator::of_share(&mut self).branch(share, succeeded)?;
        let (revision, changed) = (self.write_revision, self.write_revision > self.read_revision);
        let outcome = TxnOutcome { succeeded, revision, changed, results, ..TxnOutcome::default() };
        Ok(dry_run.refusal().is_none().then_some(outcome))
    }

    /// Returns the first key that `steps` change.
    fn first_changed(&mut self, steps: &[TxnStep]) -> OpResult<Option<Bytes>> {
        let mut first = None;
        // A key that a deletion skips is put by a later step, in the same revision.
        for operation in steps.iter().filter_map(|step| step.operation.as_ref()) {
            match operation {
                _ if first.is_some() => break,
                TxnOperation::Put(put) => first = Some(put.key.clone()),
                TxnOperation::Increment(increment) => first = Some(increment.key.clone()),
                TxnOperation::Delete(delete) => first = self.get(&delete.key)?.map(|it| it.key),
                TxnOperation::DeleteRange(delete) => {
                    self.visit(&delete.start, &delete.end, &mut |entry| {
                        first = Some(entry.key);
                        Visit::Stop
                    })?;
                }
                TxnOperation::Lease(step) if step.action() == LeaseAction::Unbind => {
                    let bound = self.get(&step.key)?.filter(|it| it.lease.0 == step.lease);
                    first = bound.map(|it| it.key);
                }
                TxnOperation::Get(_)
                | TxnOperation::Range(_)
                | TxnOperation::Txn(_)
                | TxnOperation::Lease(_) => {}
            }
        }
        Ok(first)
    }

    /// Returns the version of `key` that the transaction itself wrote.
    fn written_version(&mut self, key: &Bytes) -> OpResult<Option<Entry>> {
        let entry = self.applier.buffer.get_at(key, self.write_revision)?;
        self.overlay.insert(key.clone(), entry.clone());
        Ok(entry)
    }
}

impl TxnState for HistoricalState<'_, '_> {
    fn get(&mut self, key: &Bytes) -> OpResult<Option<Entry>> {
        if let Some(entry) = self.overlay.get(key) {
            return Ok(entry.clone());
        }
        let entry = self.applier.buffer.get_at(key, self.read_revision)?;
        Ok(entry.filter(|entry| !entry.is_expired(self.clock_ms)))
    }

    fn visit(
        &mut self,
        start: &Bytes,
        end: &Bytes,
        each: &mut dyn FnMut(Entry) -> Visit,
    ) -> OpResult<()> {
        let config = self.applier.require_config()?;
        let inside = |key: &Bytes| key >= start && (end.is_empty() || key < end);
        let mut over = self.overlay.iter().filter(|(key, _)| inside(key)).peekable();
        let mut stopped = false;
        self.applier.buffer.scan(start, end, self.read_revision, |entry| {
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
            Ok(if stopped { Visit::Stop } else { Visit::Continue })
        })?;
        for value in over.filter_map(|(_, value)| value.as_ref()) {
            stopped = stopped || each(value.clone()) == Visit::Stop;
        }
        Ok(())
    }

    fn put(&mut self, put: &Put) -> OpResult<Option<Entry>> {
        let old = self.get(&put.key)?;
        self.written_version(&put.key)?;
        Ok(if put.return_previous { old } else { old.and_then(|old| metadata_for(put, &old)) })
    }

    fn delete(&mut self, key: &Bytes, _is_wanted: bool) -> OpResult<Option<Entry>> {
        let old = self.get(key)?;
        self.overlay.insert(key.clone(), None);
        Ok(old)
    }

    fn increment(&mut self, increment: &Increment) -> OpResult<i64> {
        let entry = self.written_version(&increment.key)?;
        let value = entry.ok_or_else(|| OpError::from(Refusal::NotANumber))?.value;
        Ok(number(&value)?)
    }

    fn remove_expired_keys(&mut self, _steps: &[TxnStep]) -> OpResult<()> {
        Ok(())
    }
}
