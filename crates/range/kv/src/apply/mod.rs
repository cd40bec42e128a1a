//! Executes committed commands on the state of a range (one shard).
//!
//! An [`Applier`] lives for one batch of log entries. Each entry holds commands, and each command
//! holds *items*, which are single operations. This file dispatches the items, and each submodule
//! implements one group of operations. Their changes collect in a [`WriteBuffer`],
//! and [`Applier::finish`] turns them into one engine batch.
//!
//! The *span* is the interval of key hashes that the range owns. *Range time* is the replicated
//! clock that entries carry. A restore *imports* data from a backup or from etcd; the range is
//! *suspended*, and rejects clients, meanwhile.
//!
//! Owns: the meaning of every operation.
//! Must never know: how the engine stores records, where entries come from.
//! Invariants:
//! * An item that is refused, or whose condition fails, changes nothing. Only an operation on a
//!   lock may first have removed expired contenders, and granted the lock to the next waiter.
//! * An expired key counts as missing. A write that replaces it first removes it under a
//!   revision of its own.
//! * A key, lease or lock outside the span is never touched; nor does any result depend on whether
//!   the engine still holds such a key.

mod alarm;
mod auth;
mod backup;
mod bulk;
mod commit;
mod data;
mod deleted_intervals;
mod etcd;
mod expire;
mod import;
mod lease;
mod legacy_txn;
mod lock;
mod range;
mod remote_leases;
mod session;
mod snapshot_claims;
mod span_overlap;
mod split;
mod stale_grants;
mod transaction;

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use holdfast_env::defect;
use holdfast_lsm::{Batch, Family, ReadPoint};
use holdfast_model::limits::REQUEST_BYTES_MAX;
use holdfast_model::{RangeEpoch, Revision};

use crate::auth::AuthStore;
use crate::backup_state::BackupState;
use crate::command::{Command, Envelope, Item, Operation, RECALL_BIT, RUNS_APPLY_VERSION, User};
use crate::deletion_times::DeletionTimes;
use crate::empty_interval::EmptyInterval;
use crate::progress::{applied_record, membership_record};
use crate::reader::RangeMetadata;
use crate::records::{
    APPLIED, ExpiryFloors, MEMBERSHIP, RUNS, RevisionSample, SPLIT_HAZARDS, encode_record,
};
use crate::runs::LeaderRuns;
use crate::sessions::Sessions;
use crate::split_hazards::SplitHazards;
use crate::tally::Tally;
use crate::transactions::Transactions;
use crate::write_buffer::WriteBuffer;
pub(crate) use bulk::BulkDeletion;
use commit::CommitChanges;
pub(crate) use etcd::{EtcdTxnState, Projection, evaluate_etcd};
pub use legacy_txn::KeyEighths;
pub(crate) use lock::state_of;
pub(crate) use range::compactable;
pub(crate) use split::SplitHalf;
pub use transaction::truncate_wide_reads;

use crate::{
    Alarm, Claims, Error, Event, Lineage, LockGrant, LogPosition, Outcome, PerCommand, RangeConfig,
    Refusal, Result,
};

/// Deletions of at least this many records of an internal column family use one range tombstone.
const RANGE_TOMBSTONE_RECORDS_MIN: usize = 64;

/// The reason why an operation ends early.
pub(crate) enum OpError {
    /// The state of the range does not allow the operation. The client gets this error.
    Refused(Refusal),
    /// The engine failed: the replica stops.
    Failed(Error),
}

impl From<Refusal> for OpError {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

impl From<Error> for OpError {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

/// The result of an operation, or of one of its steps.
pub(crate) type OpResult<T> = std::result::Result<T, OpError>;

/// The state of the range while entries are applied, with their effects.
pub(crate) struct Applier<'a> {
    /// The write buffer, which also holds the current revision and range time.
    buffer: WriteBuffer<'a>,
    /// The stored results of each client's writes, by which retries are recognized.
    sessions: &'a mut Sessions,
    /// `None` until the range is configured. Each `*_changed` flag means that these entries have
    /// changed the field of that name.
    config: Option<RangeConfig>,
    config_changed: bool,
    /// The oldest readable revision.
    compacted: Revision,
    compacted_changed: bool,
    /// Samples of the revision at past times, which drive the compaction of history.
    revision_samples: Cow<'a, [RevisionSample]>,
    samples_changed: bool,
    /// The approximate wall times of past deletions. This and the other `Cow`s are borrowed until
    /// they change.
    deletions: Cow<'a, Arc<DeletionTimes>>,
    /// Whether the current entry adds history whose deletion times are unknown, as an import does.
    has_unknown_deletion_times: bool,
    /// The raised etcd alarms, sorted by kind and member.
    alarms: Vec<Alarm>,
    alarms_changed: bool,
    /// The users and roles of an etcd keyspace.
    auth: Arc<AuthStore>,
    auth_changed: bool,
    /// The revisions that are retained for backups, and the state of a restore.
    backup: Cow<'a, Arc<BackupState>>,
    backup_changed: bool,
    /// The prepared transactions and commit decisions of two-phase commit.
    transactions: Cow<'a, Transactions>,
    /// The kinds of changes that these entries have made to `transactions`.
    commits: CommitChanges,
    /// The claims (transaction locks) of the current command's items that hit a conflict, and the
    /// refusal that they got.
    blocked_claims: Option<Box<(Claims, Refusal)>>,
    /// The client ID and sequence number of the command that commits a transaction across ranges.
    /// Only the simulation's checks use it.
    deciding_request: Option<(u128, u64)>,
    /// The split that created the range, and its own latest split.
    lineage: Lineage,
    /// The latest leaders, each with the index of its first entry.
    runs: Cow<'a, Arc<LeaderRuns>>,
    /// Whether these entries have split the range.
    has_split: bool,
    /// The leases and transactions that a split could break, as of before these entries.
    hazards_before: SplitHazards,
    /// Whether a restore has suspended the range or raised its revision, which cancels its watches.
    ends_watches: bool,
    has_imported: bool,
    /// The locks that these entries have granted.
    grants: Vec<LockGrant>,
    /// Whether this replica responds to the clients. If not, it skips reads that only a response
    /// needs.
    pub responds: bool,
    /// Index of the entry being applied.
    index: u64,
    /// Its term.
    term: u64,
    /// Bytes of key-value entries that the current command's response may still contain.
    response_bytes_left: usize,
    /// Whether a condition has failed, and the key's current entry does not fit into the response.
    is_current_omitted: bool,
    /// The original revision of the last item, if it was a retry with a stored result.
    retried_revision: Option<Revision>,
    /// The lag of range time behind wall time at the last entry that carried it, milliseconds.
    lag_ms: Option<i64>,
    /// The size of the live data (the newest version of each key) before these entries.
    tally: Tally,
}

/// The effects of entries, ready for the engine, watchers and waiting callers.
pub(crate) struct ApplyChanges {
    pub batch: Batch,
    pub point: ReadPoint,
    pub lag_ms: Option<i64>,
    pub tally: Tally,
    pub events: Vec<Event>,
    pub grants: Vec<LockGrant>,
    pub config: Option<RangeConfig>,
    pub compacted: Option<Revision>,
    pub ends_watches: bool,
    pub has_split: bool,
    pub has_imported: bool,
    pub commits: CommitChanges,
    /// Set if the metadata that readers get from memory has changed.
    pub metadata: Option<RangeMetadata>,
    /// The earliest entry added to the expiry index.
    pub due_ms: Option<u64>,
    /// The earliest one of a lease, lock or session.
    pub urgent_due_ms: Option<u64>,
    /// The times at which scans of the expiry index start, to skip tombstones.
    pub floors: ExpiryFloors,
    pub expiry_removals: u64,
    pub has_key_expiry_removals: bool,
    /// A key interval that is known to be empty, which scans skip.
    pub known_empty: EmptyInterval,
}

impl<'a> Applier<'a> {
    /// Starts from the state in `buffer`.
    pub fn new(
        mut buffer: WriteBuffer<'a>,
        sessions: &'a mut Sessions,
        metadata: &'a RangeMetadata,
        lag_ms: Option<i64>,
        tally: Tally,
    ) -> Self {
        sessions.apply_version = metadata.config.map_or(0, |config| config.apply_version);
        (buffer.span, buffer.split_hazards) = (metadata.span(), metadata.split_hazards);
        Self {
            buffer,
            sessions,
            config: metadata.config,
            config_changed: false,
            compacted: metadata.compacted,
            compacted_changed: false,
            revision_samples: Cow::Borrowed(&metadata.revision_samples),
            samples_changed: false,
            deletions: Cow::Borrowed(&metadata.deletions),
            has_unknown_deletion_times: false,
            alarms: metadata.alarms.clone(),
            alarms_changed: false,
            auth: metadata.auth.clone(),
            auth_changed: false,
            backup: Cow::Borrowed(&metadata.backup),
            backup_changed: false,
            transactions: Cow::Borrowed(&metadata.transactions),
            commits: CommitChanges::default(),
            blocked_claims: None,
            deciding_request: None,
            lineage: metadata.lineage,
            runs: Cow::Borrowed(&metadata.runs),
            has_split: false,
            hazards_before: metadata.split_hazards,
            ends_watches: false,
            has_imported: false,
            grants: Vec::new(),
            responds: true,
            index: 0,
            term: 0,
            response_bytes_left: 0,
            is_current_omitted: false,
            retried_revision: None,
            lag_ms,
            tally,
        }
    }

    /// Finishes after the entry at `last`; `membership` is the last one among the entries.
    pub fn finish(
        mut self,
        last: LogPosition,
        membership: Option<&(LogPosition, Bytes)>,
    ) -> Result<ApplyChanges> {
        self.store_revision_samples();
        self.store_backup();
        let (split_hazards, hazards_changed) =
            (self.buffer.split_hazards, self.store_split_hazards());
        let changed = self.has_changed_metadata() || hazards_changed;
        self.sessions.store(&mut self.buffer);
        let revision = self.buffer.revision;
        let clock_ms = self.buffer.clock_ms;
        let point = ReadPoint { revision, index: last.index, clock_ms };
        let mut tally = self.tally;
        self.buffer.count_changes(&mut tally)?;
        tally.history.compact(self.compacted);
        let version = self.sessions.apply_version;
        let record =
            applied_record(&mut self.buffer.arena, last, point, self.lag_ms, &tally, version);
        self.buffer.set(Family::Meta, APPLIED, Some(record));
        if let Some((position, membership)) = membership {
            let record = membership_record(*position, membership);
            self.buffer.set(Family::Meta, MEMBERSHIP, Some(record));
        }
        let floors = self.buffer.floors;
        let (expiry_removals, has_key_expiry_removals) =
            (self.buffer.expiry_removals, self.buffer.has_key_expiry_removals);
        let is_some = |earliest_ms: &u64| *earliest_ms != u64::MAX;
        let due_ms = Some(self.buffer.earliest_due_ms).filter(is_some);
        let urgent_due_ms = Some(self.buffer.earliest_urgent_ms).filter(is_some);
        let Self { config, compacted, revision_samples, alarms, auth, backup, .. } = self;
        let known_empty = std::mem::take(&mut self.buffer.known_empty);
        let (batch, events) = self.buffer.into_batch(last.index.0);
        Ok(ApplyChanges {
            batch,
            point,
            lag_ms: self.lag_ms,
            tally,
            events,
            grants: self.grants,
            config: config.filter(|_| self.config_changed),
            compacted: self.compacted_changed.then_some(compacted),
            ends_watches: self.ends_watches,
            has_split: self.has_split,
            has_imported: self.has_imported,
            commits: self.commits,
            metadata: changed.then(|| RangeMetadata {
                since: last.index,
                config,
                compacted,
                revision_samples: revision_samples.into_owned(),
                deletions: self.deletions.into_owned(),
                alarms,
                auth,
                backup: backup.into_owned(),
                transactions: self.transactions.into_owned(),
                lineage: self.lineage,
                runs: self.runs.into_owned(),
                split_hazards,
            }),
            due_ms,
            urgent_due_ms,
            floors,
            expiry_removals,
            has_key_expiry_removals,
            known_empty,
        })
    }

    /// Whether the metadata that readers get from memory has changed.
    fn has_changed_metadata(&self) -> bool {
        self.samples_changed
            || matches!(self.deletions, Cow::Owned(_))
            || self.config_changed
            || self.compacted_changed
            || self.alarms_changed
            || self.auth_changed
            || self.backup_changed
            || matches!(self.transactions, Cow::Owned(_))
            || matches!(self.runs, Cow::Owned(_))
    }

    /// Stores the obstacles to a split if they have changed, and returns whether they have.
    fn store_split_hazards(&mut self) -> bool {
        let has_changed = self.buffer.split_hazards != self.hazards_before;
        if has_changed {
            let record = self.buffer.split_hazards.to_record();
            self.buffer.set(Family::Meta, SPLIT_HAZARDS, record.as_ref().map(encode_record));
        }
        has_changed
    }

    /// Records a change of the leader before an entry is applied; see [`LeaderRuns::after`].
    pub fn record_leader_run(
        &mut self,
        previous: Option<LogPosition>,
        position: LogPosition,
        stamp: Option<(u64, Option<i64>)>,
    ) {
        if self.sessions.apply_version >= RUNS_APPLY_VERSION
            && let Some(runs) = previous.and_then(|it| self.runs.after(it, position, stamp))
        {
            self.set_runs(runs);
        }
    }

    fn set_runs(&mut self, runs: LeaderRuns) {
        self.buffer.set(Family::Meta, RUNS, Some(encode_record(&runs)));
        self.runs = Cow::Owned(Arc::new(runs));
    }

    /// Returns the newest revision.
    pub fn revision(&self) -> Revision {
        self.buffer.revision
    }

    /// Applies one entry. Returns one outcome per command and item, and the revision after each
    /// command. Both lists are empty unless this replica responds to the clients.
    pub fn envelope(
        &mut self,
        envelope: Envelope,
        position: LogPosition,
    ) -> Result<(PerCommand<Vec<Outcome>>, PerCommand<Revision>)> {
        self.term = position.term.0;
        self.begin_entry(position.index.0, envelope.stamp_ms, envelope.lag_ms);
        let before = self.buffer.revision;
        let capacity = if self.responds { envelope.commands.len() } else { 0 };
        let (mut outcomes, mut revisions) =
            (PerCommand::with_capacity(capacity), PerCommand::with_capacity(capacity));
        for command in envelope.commands {
            let (outcome, revision) = self.command(command)?;
            if self.responds {
                outcomes.push(outcome);
                revisions.push(revision);
            }
        }
        self.record_deletion_times(before);
        Ok((outcomes, revisions))
    }

    /// Advances to the entry at `index`, and to its range time.
    fn begin_entry(&mut self, index: u64, stamp_ms: u64, lag_ms: Option<i64>) {
        self.index = index;
        self.lag_ms = lag_ms;
        if stamp_ms > self.buffer.clock_ms {
            self.buffer.clock_ms = stamp_ms;
            self.sample_revision();
            self.expire_marks();
        }
    }

    fn command(&mut self, command: Command) -> Result<(Vec<Outcome>, Revision)> {
        let Command { session, items, user, epoch } = command;
        self.response_bytes_left = if self.responds { REQUEST_BYTES_MAX } else { 0 };
        (self.retried_revision, self.blocked_claims, self.deciding_request) = (None, None, None);
        let outcomes = match session {
            Some(tag) if self.is_recall(epoch) => self.recall(tag, items, user.as_ref())?,
            _ if epoch != 0 && self.config.is_none_or(|config| config.epoch.0 != epoch) => {
                self.each(items, |applier, _| Ok(Outcome::Refused(applier.wrong_span())))?
            }
            Some(tag) => self.in_session(&tag, items, user.as_ref())?,
            None => self.each(items, |applier, item| applier.item(item, user.as_ref()))?,
        };
        // A retry gets the revision of the first attempt.
        let retried_revision = self.retried_revision.filter(|_| outcomes.len() == 1);
        Ok((outcomes, retried_revision.unwrap_or(self.buffer.revision)))
    }

    /// Whether the epoch of a command marks it as a [recall](Command::recall_at) for the range's
    /// current epoch.
    fn is_recall(&self, epoch: u64) -> bool {
        epoch >= RECALL_BIT
            && self.config.is_some_and(|config| config.epoch.0 == epoch - RECALL_BIT)
    }

    /// Applies each item. Returns their outcomes if this replica responds to the clients.
    fn each(
        &mut self,
        items: Vec<Item>,
        mut apply: impl FnMut(&mut Self, Item) -> Result<Outcome>,
    ) -> Result<Vec<Outcome>> {
        let mut outcomes = Vec::with_capacity(if self.responds { items.len() } else { 0 });
        for item in items {
            let outcome = apply(self, item)?;
            if self.responds {
                outcomes.push(outcome);
            }
        }
        Ok(outcomes)
    }

    fn item(&mut self, item: Item, user: Option<&User>) -> Result<Outcome> {
        let Some(operation) = item.operation else {
            return Ok(Outcome::Refused(Refusal::Malformed { what: "operation is missing" }));
        };
        if self.has_split_before() && self.span_overlap(&operation).has_foreign {
            return Ok(Outcome::Refused(self.wrong_span()));
        }
        let outcome = into_outcome(self.outside_session(operation, user))?;
        Ok(self.checked_for_size(outcome))
    }

    /// Returns the outcome for the client. A failed condition whose current entry does not fit into
    /// the response becomes `ResultTooLarge`, because without the entry it would mean that the key
    /// is missing.
    fn checked_for_size(&mut self, outcome: Outcome) -> Outcome {
        if std::mem::take(&mut self.is_current_omitted) {
            Outcome::Refused(Refusal::ResultTooLarge { limit: REQUEST_BYTES_MAX as u64 })
        } else {
            outcome
        }
    }

    /// Applies an operation that is not part of a session.
    fn outside_session(&mut self, operation: Operation, user: Option<&User>) -> OpResult<Outcome> {
        if let Some(outcome) = self.backup_operation(&operation) {
            return outcome;
        }
        match &operation {
            // `defect!` is true only if a test enables a seeded bug, in which a suspended range
            // refuses to finish transactions.
            _ if defect!(SUSPENDED_REFUSES) && self.backup.is_suspended => {}
            // Nothing may keep a transaction that has begun from finishing.
            Operation::Finish(finish) => return self.finish_part(finish),
            Operation::Resolve(resolve) => return self.resolve(resolve),
            Operation::Forget(forget) => return Ok(self.forget(forget)),
            Operation::Replay(replay) => return self.replay(replay),
            Operation::Repair(repair) => return self.repair(repair),
            _ => {}
        }
        if self.backup.is_suspended {
            return self.while_suspended(&operation);
        }
        // Permission to change users depends on the current users, not on the command's
        // auth revision.
        if let Operation::EtcdAuth(auth) = &operation {
            return self.etcd_auth(auth, user);
        }
        self.check_user(user)?;
        self.check_alarms(&operation)?;
        self.check_leases(&operation, user)?;
        match operation {
            Operation::Renew(renew) => self.renew(&renew),
            Operation::SessionOpen(open) => self.session_open(&open, user),
            Operation::SessionKeepAlive(keep) => self.session_keep_alive(&keep, user),
            Operation::SessionClose(close) => self.session_close(&close, user),
            Operation::Expire(expire) => self.expire(&expire),
            Operation::Compact(compact) => self.compact(&compact),
            Operation::Configure(configure) => self.configure(&configure),
            Operation::Noop(()) => Ok(Outcome::Noop),
            Operation::EtcdAlarm(alarm) => self.etcd_alarm(&alarm),
            Operation::Etcd(txn) => self.etcd(&txn),
            Operation::Prepare(prepare) => self.prepare(*prepare),
            Operation::Split(_) => {
                Err(Refusal::Malformed { what: "a split needs an entry of its own" }.into())
            }
            operation => self.mutation(&operation),
        }
    }

    /// Applies an operation whose result a session can store.
    fn mutation(&mut self, operation: &Operation) -> OpResult<Outcome> {
        if !self.transactions.parts.is_empty() {
            self.check_claims(operation)?;
        }
        let before = self.buffer.revision;
        let result = match operation {
            Operation::Put(put) => self.put(put),
            Operation::Delete(delete) => self.delete(delete),
            Operation::DeleteRange(delete) => self.delete_range(delete),
            Operation::Increment(increment) => self.increment(increment),
            Operation::Txn(txn) => self.txn(txn),
            Operation::Decide(decide) => self.decide(decide),
            Operation::LeaseGrant(grant) => self.lease_grant(grant),
            Operation::LeaseRevoke(revoke) => self.lease_revoke(revoke),
            Operation::EndSweep(sweep) => self.end_sweep(sweep),
            Operation::LockAcquire(acquire) => self.lock_acquire(acquire),
            Operation::LockKeepAlive(keep) => self.lock_keep_alive(keep),
            Operation::LockRelease(release) => self.lock_release(release),
            _ => Err(Refusal::Malformed { what: "this operation cannot run in a session" }.into()),
        };
        if matches!(result, Ok(Outcome::ConditionFailed { .. }) | Err(OpError::Refused(_)))
            && !matches!(operation, Operation::LockAcquire(_) | Operation::LockKeepAlive(_))
        {
            assert_eq!(self.buffer.revision, before, "a refused operation makes no revision");
        }
        result
    }

    /// Returns the range's configuration; a range that was never configured serves nothing.
    fn require_config(&self) -> std::result::Result<RangeConfig, Refusal> {
        self.config.ok_or(Refusal::WrongSpan { epoch: RangeEpoch(0) })
    }

    /// Whether a key is in the range's span.
    fn owns(&self, key: &[u8]) -> bool {
        self.config.is_some_and(|config| config.owns(key))
    }

    /// Refuses a key outside the range's span.
    fn check_owned(&self, key: &[u8]) -> std::result::Result<(), Refusal> {
        let config = self.require_config()?;
        if config.owns(key) { Ok(()) } else { Err(Refusal::WrongSpan { epoch: config.epoch }) }
    }

    /// Advances to the next revision.
    fn next_revision(&mut self) -> Revision {
        self.buffer.revision = Revision(self.buffer.revision.0 + 1);
        self.buffer.revision
    }
}

/// Converts a refusal into an outcome, and passes an engine error on.
fn into_outcome(step: OpResult<Outcome>) -> Result<Outcome> {
    match step {
        Ok(outcome) => Ok(outcome),
        Err(OpError::Refused(refusal)) => Ok(Outcome::Refused(refusal)),
        Err(OpError::Failed(error)) => Err(error),
    }
}
