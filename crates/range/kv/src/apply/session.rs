//! Executes each write of a client session at most once, and rebuilds its outcome for a retry.
//!
//! A client opens a *session* in a range (one shard), and gives each write a sequence number. The
//! session table (`sessions.rs`) stores a compact result for each number. Every command also
//! carries the client's *watermark*, the lowest number that it may still retry, and the results
//! below it are discarded. For example:
//!
//! 1. `increment n` with number 5 runs, and its result is stored. The response is lost.
//! 2. The client sends number 5 again. It gets the stored result, and `n` does not change.
//! 3. The client sends number 6 with watermark 6, which discards the result of number 5.
//!
//! A stored result contains no values. Those are read again from the history of the keys.
//!
//! # Splits
//!
//! The new range of a split (the *child*) inherits all sessions of the *parent*, so whichever half
//! has the keys recognizes a retry. But older clients number their writes separately for each
//! range, and two such sequences must not share a session. For example, a client retries at the
//! child its write 40 for the parent, with watermark 40. It also sends its first write for the
//! child, number 1, which is now below the watermark. Such a write is refused, and never runs
//! twice.
//!
//! To keep the sequences apart, a *young* child (in its first five minutes) makes a client that
//! opens an inherited session choose a new client ID. The client can keep its ID if the session was
//! opened after the split, or if it sends one request at a time and the session has become idle.

use std::time::Duration;

use bytes::Bytes;
use holdfast_env::defect;
use holdfast_model::limits::SESSION_RESULT_BYTES_MAX;
use holdfast_model::{ClientId, LeaseId, RangeEpoch, Revision};

use super::{Applier, OpError, OpResult, into_outcome};
use crate::auth::AuthRefusal;
use crate::command::{
    Item, Operation, RangeReadPoint, SPLITS_APPLY_VERSION, SessionClose, SessionKeepAlive,
    SessionOpen, SessionTag, User,
};
use crate::records::{ResultRecord, StoredResult};
use crate::sessions::{CachedResult, DedupResult, idle_max_ms};
use crate::write_buffer::Version;
use crate::{
    Entry, Error, LeaseOutcome, LockOutcome, LockOwnerStatus, Mutation, Outcome, Refusal, Result,
    TxnOutcome,
};

/// Codes of stored results. They are part of the storage format: never reuse one.
mod code {
    pub const APPLIED: u32 = 1;
    pub const CONDITION_FAILED: u32 = 2;
    pub const TXN: u32 = 3;
    pub const LEASE: u32 = 4;
    pub const LOCK_HELD: u32 = 5;
    pub const LOCK_WAITING: u32 = 6;
    pub const LOCK_ABSENT: u32 = 7;
    pub const WRONG_SPAN: u32 = 64;
    pub const DUPLICATE_KEY: u32 = 65;
    pub const NOT_A_NUMBER: u32 = 66;
    pub const OVERFLOW: u32 = 67;
    pub const LEASE_NOT_FOUND: u32 = 68;
    pub const LEASE_EXISTS: u32 = 69;
    pub const LEASE_FULL: u32 = 70;
    pub const TOO_MANY_KEYS: u32 = 71;
    pub const RESULT_TOO_LARGE: u32 = 72;
    pub const LOCK_QUEUE_FULL: u32 = 73;
    pub const LOCK_NOT_HELD: u32 = 74;
    pub const NO_SPACE: u32 = 75;
    pub const CORRUPT: u32 = 76;
    pub const PERMISSION_DENIED: u32 = 77;
    pub const KEY_NOT_FOUND: u32 = 78;
    pub const MALFORMED: u32 = 127;
}

/// Largest encoding of a stored result: ten fields of at most eleven bytes.
const RESULT_BYTES_MAX: usize = 10 * 11;
const _: () = assert!(RESULT_BYTES_MAX <= SESSION_RESULT_BYTES_MAX);

// `Applier` is the state of a range (one shard) while a batch of log entries is applied. An
// `OpResult` fails with a `Refusal` for the client, or with a storage error.
impl Applier<'_> {
    /// Applies the items (single operations) of a command in the session that `tag` identifies by
    /// client ID and watermark. An item is *foreign* if one of its keys belongs to another range.
    pub(super) fn in_session(
        &mut self,
        tag: &SessionTag,
        items: Vec<Item>,
        user: Option<&User>,
    ) -> Result<Vec<Outcome>> {
        // `defect!` is true only if a test enables a seeded bug, in which the session stores the
        // refusal of a foreign item.
        if self.has_split_before()
            && items.iter().any(|item| self.is_foreign(item))
            && !defect!(WRONG_SPAN_REMEMBERED)
        {
            return self.with_foreign_items(tag, items, user);
        }
        match self.admit(tag, user) {
            Ok(client) => {
                self.each(items, |applier, item| applier.session_item(client, item, user))
            }
            Err(refusal) => Ok(items.iter().map(|_| Outcome::Refused(refusal)).collect()),
        }
    }

    /// Checks that the session may execute a command, keeps it alive and raises its watermark.
    fn admit(
        &mut self,
        tag: &SessionTag,
        user: Option<&User>,
    ) -> std::result::Result<ClientId, Refusal> {
        // The range rejects all clients, for example while it is being restored.
        if self.backup.is_suspended {
            return Err(Refusal::Suspended);
        }
        self.check_user(user)?;
        let client = tag.client_id().ok_or(Refusal::SessionExpired)?;
        self.sessions.touch(
            client,
            user.map(|user| &user.name),
            tag.watermark,
            &mut self.buffer,
        )?;
        Ok(client)
    }

    fn is_foreign(&self, item: &Item) -> bool {
        item.operation.as_ref().is_some_and(|operation| self.span_overlap(operation).has_foreign)
    }

    /// Applies a command of which some items belong to another range. If all do, the session is
    /// left alone: the command's watermark may be that of the other range.
    fn with_foreign_items(
        &mut self,
        tag: &SessionTag,
        items: Vec<Item>,
        user: Option<&User>,
    ) -> Result<Vec<Outcome>> {
        let mut admitted = None;
        self.each(items, |applier, item| {
            if applier.is_foreign(&item) {
                return applier.foreign_item(tag, &item, user);
            }
            match *admitted.get_or_insert_with(|| applier.admit(tag, user)) {
                Ok(client) => applier.session_item(client, item, user),
                Err(refusal) => Ok(Outcome::Refused(refusal)),
            }
        })
    }

    /// Applies a [recall](crate::Command::recall_at), a command that only looks up the stored
    /// results of its items, and executes nothing. After a split it does not raise the watermark,
    /// since the client may have numbered its items for the other half.
    pub(super) fn recall(
        &mut self,
        tag: SessionTag,
        items: Vec<Item>,
        user: Option<&User>,
    ) -> Result<Vec<Outcome>> {
        let watermark = if self.has_split_before() { 0 } else { tag.watermark };
        let admitted = self.admit(&SessionTag { watermark, ..tag }, user);
        self.each(items, |applier, item| match admitted {
            Ok(client) => applier.recalled_item(client, item),
            Err(refusal) => Ok(Outcome::Refused(refusal)),
        })
    }

    fn recalled_item(&mut self, client: ClientId, item: Item) -> Result<Outcome> {
        let Item { seq, operation: Some(operation) } = item else {
            return Ok(Outcome::Refused(Refusal::Malformed { what: "operation is missing" }));
        };
        // Only a gateway that does not yet divide transactions recalls one.
        if self.allows_cross_range() && matches!(operation, Operation::Txn(_)) {
            return Ok(Outcome::Refused(Refusal::NotReady));
        }
        let payload = operation.payload_hash_in(&mut self.buffer.arena);
        match self.sessions.deduplicate(client, seq, payload) {
            Ok(DedupResult::Execute) => {
                // An earlier attempt may still be in flight, and must not run after this refusal.
                if !self.span_overlap(&operation).has_foreign {
                    let result = StoredResult { code: code::MALFORMED, ..self.blank_result() };
                    let record = ResultRecord { seq, payload, result, votes: None };
                    self.sessions.store_result(client, self.index, record);
                }
                Ok(Outcome::Refused(self.wrong_span()))
            }
            // The record of an earlier recall.
            Ok(DedupResult::Duplicate(cached)) if cached.result.code == code::MALFORMED => {
                Ok(Outcome::Refused(self.wrong_span()))
            }
            Ok(DedupResult::Duplicate(cached)) => self.replay_result(&cached, &operation),
            Err(refusal) => Ok(self.refused_by_session(refusal)),
        }
    }

    fn session_item(
        &mut self,
        client: ClientId,
        item: Item,
        user: Option<&User>,
    ) -> Result<Outcome> {
        let Item { seq, operation: Some(operation) } = item else {
            return Ok(Outcome::Refused(Refusal::Malformed { what: "operation is missing" }));
        };
        let payload = operation.payload_hash_in(&mut self.buffer.arena);
        match self.sessions.deduplicate(client, seq, payload) {
            Ok(DedupResult::Execute) => {
                let mut votes = None;
                if let Operation::Decide(decide) = &operation {
                    self.deciding_request = Some((client.0, seq));
                    match self.sessions.record_of(&decide.votes) {
                        Ok(_) if defect!(DECIDE_IGNORES_SESSION) => {
                            return into_outcome(self.checked_mutation(&operation, user));
                        }
                        Ok(record) => votes = Some(Box::new(record)),
                        Err(refusal) => return Ok(Outcome::Refused(refusal)),
                    }
                }
                let outcome = into_outcome(self.checked_mutation(&operation, user))?;
                if let Some(result) = self.result_to_store(&outcome) {
                    let record = ResultRecord { seq, payload, result, votes };
                    self.sessions.store_result(client, self.index, record);
                }
                Ok(self.checked_for_size(outcome))
            }
            Ok(DedupResult::Duplicate(cached)) => self.replay_result(&cached, &operation),
            Err(refusal) => Ok(self.refused_by_session(refusal)),
        }
    }

    /// Returns the outcome of an item that the session table refuses.
    fn refused_by_session(&self, refusal: Refusal) -> Outcome {
        Outcome::Refused(match refusal {
            // The watermark may come from the client's other sequence. A client retries a write
            // after `SessionExpired`, but not after `SessionStale`.
            Refusal::SessionStale { .. } if self.is_young() && !defect!(STALE_STAYS_STALE) => {
                Refusal::SessionExpired
            }
            refusal => refusal,
        })
    }

    /// Returns the outcome for a retry of an operation that was executed.
    pub(super) fn replay_result(
        &mut self,
        cached: &CachedResult,
        operation: &Operation,
    ) -> Result<Outcome> {
        holdfast_env::sometimes!(DUPLICATE_ANSWERED);
        self.retried_revision = Some(Revision(cached.result.revision));
        let outcome = into_outcome(self.outcome(cached, operation))?;
        Ok(self.checked_for_size(outcome))
    }

    fn is_young(&self) -> bool {
        self.lineage.is_young(self.buffer.clock_ms)
    }

    fn checked_mutation(
        &mut self,
        operation: &Operation,
        user: Option<&User>,
    ) -> OpResult<Outcome> {
        self.check_alarms(operation)?;
        self.check_leases(operation, user)?;
        self.mutation(operation)
    }

    pub(super) fn session_open(
        &mut self,
        open: &SessionOpen,
        user: Option<&User>,
    ) -> OpResult<Outcome> {
        let range = self.require_config()?.range;
        let client = client(&open.client)?;
        let name = user.map(|user| &user.name);
        let birth = self.lineage.birth.filter(|_| self.is_young());
        if open.parent != 0 {
            // An older child may have had the session, and have forgotten that it ended.
            birth.filter(|birth| birth.parent.0 == open.parent).ok_or(Refusal::SessionExpired)?;
            // Open it as this range's own session. The client may have chosen this ID because the
            // child refused the previous one.
            self.sessions.open(range, client, name, &mut self.buffer)?;
        } else if birth.is_none()
            || !self.sessions.is_from_other_range(client, range)
            || defect!(INHERITED_OPENED)
        {
            self.sessions.open(range, client, name, &mut self.buffer)?;
        } else {
            let used_ms = self.sessions.last_sequential_use_ms(client).filter(|_| open.takes_over);
            let unused_ms =
                self.buffer.clock_ms.saturating_sub(used_ms.ok_or(Refusal::SessionExpired)?);
            if Duration::from_millis(unused_ms) < SessionOpen::QUIET {
                return Err(self.wrong_span().into());
            }
            self.sessions.take_over(range, client, name, &mut self.buffer)?;
        }
        Ok(Outcome::Session { idle_max_ms: idle_max_ms() })
    }

    pub(super) fn session_keep_alive(
        &mut self,
        keep: &SessionKeepAlive,
        user: Option<&User>,
    ) -> OpResult<Outcome> {
        let client = client(&keep.client)?;
        let name = user.map(|user| &user.name);
        self.sessions.touch(client, name, keep.watermark, &mut self.buffer)?;
        Ok(Outcome::Session { idle_max_ms: idle_max_ms() })
    }

    pub(super) fn session_close(
        &mut self,
        close: &SessionClose,
        user: Option<&User>,
    ) -> OpResult<Outcome> {
        let client = client(&close.client)?;
        self.sessions.close(client, user.map(|user| &user.name), &mut self.buffer)?;
        Ok(Outcome::Session { idle_max_ms: 0 })
    }

    /// Returns a result that has only the current revision and range time.
    fn blank_result(&self) -> StoredResult {
        StoredResult {
            revision: self.buffer.revision.0,
            clock_ms: self.buffer.clock_ms,
            ..StoredResult::default()
        }
    }

    /// Adds the range's span to the stored result of a transaction, from apply version 4 on. After
    /// a split, the span identifies the ranges whose history has the values.
    fn with_span(&self, result: StoredResult) -> StoredResult {
        let span = self.buffer.span;
        if self.allows_cross_range() {
            StoredResult { count: 1, create_revision: span.start, version: span.end, ..result }
        } else {
            result
        }
    }

    /// Returns the result to store for an outcome; `None` if a retry must be executed again.
    fn result_to_store(&self, outcome: &Outcome) -> Option<StoredResult> {
        let base = self.blank_result();
        Some(match outcome {
            Outcome::Applied(mutation) => StoredResult {
                code: code::APPLIED,
                revision: mutation.revision.0,
                create_revision: mutation.create_revision.0,
                version: mutation.version,
                count: mutation.count,
                number: mutation.number,
                flag: mutation.more,
                changed: mutation.count > 0,
                ..base
            },
            Outcome::ConditionFailed { .. } => {
                StoredResult { code: code::CONDITION_FAILED, ..base }
            }
            Outcome::Txn(txn) => StoredResult {
                code: code::TXN,
                revision: txn.revision.0,
                flag: txn.succeeded,
                changed: txn.changed,
                ..self.with_span(base)
            },
            Outcome::Lease(lease) => StoredResult {
                code: code::LEASE,
                revision: lease.revision.0,
                version: lease.ttl_ms,
                detail: lease.expires_at_ms,
                count: lease.keys_removed,
                ..base
            },
            Outcome::Lock(lock) => {
                let (code, count) = match lock.standing {
                    LockOwnerStatus::Held { token } => (code::LOCK_HELD, token.0),
                    LockOwnerStatus::Waiting { ahead } => (code::LOCK_WAITING, ahead),
                    LockOwnerStatus::Absent => (code::LOCK_ABSENT, 0),
                };
                StoredResult { code, count, detail: lock.expires_at_ms, flag: lock.changed, ..base }
            }
            Outcome::Refused(Refusal::WrongSpan { .. })
                if self.sessions.apply_version >= SPLITS_APPLY_VERSION
                    && !defect!(WRONG_SPAN_REMEMBERED) =>
            {
                return None;
            }
            Outcome::Refused(Refusal::Claimed { .. } | Refusal::TermEnded | Refusal::NotReady) => {
                return None;
            }
            Outcome::Refused(refusal) => {
                let (code, detail) = refused(refusal);
                StoredResult { code, detail, ..base }
            }
            _ => return None,
        })
    }

    /// Rebuilds the outcome from a stored result. Values are read from history, unless it is
    /// compacted.
    fn outcome(&mut self, cached: &CachedResult, operation: &Operation) -> OpResult<Outcome> {
        let (result, index) = (&cached.result, cached.index);
        let revision = Revision(result.revision);
        Ok(match result.code {
            code::APPLIED => Outcome::Applied(Mutation {
                revision,
                create_revision: Revision(result.create_revision),
                version: result.version,
                previous: self.previous(result, operation)?,
                count: self.replay_count(result, index, operation),
                number: result.number,
                more: result.flag,
            }),
            code::CONDITION_FAILED => self.replay_failed_condition(result, operation)?,
            code::TXN => self.replay_txn(cached, operation)?,
            code::LEASE => {
                let id = match operation {
                    Operation::LeaseGrant(grant) => grant.id,
                    Operation::LeaseRevoke(revoke) => revoke.id,
                    _ => return Err(payload_mismatch()),
                };
                Outcome::Lease(LeaseOutcome {
                    id: LeaseId(id),
                    ttl_ms: result.version,
                    expires_at_ms: result.detail,
                    keys_removed: result.count,
                    revision,
                })
            }
            code::LOCK_HELD | code::LOCK_WAITING | code::LOCK_ABSENT => {
                self.lock_outcome(result, operation)?
            }
            _ => Outcome::Refused(refusal(result.code, result.detail)),
        })
    }

    /// Rebuilds the outcome of a transaction. Either attempt may be for one range or for several.
    fn replay_txn(&self, cached: &CachedResult, operation: &Operation) -> OpResult<Outcome> {
        let StoredResult { flag: succeeded, changed, clock_ms, .. } = cached.result;
        let revision = Revision(cached.result.revision);
        let known = TxnOutcome { succeeded, revision, changed, ..TxnOutcome::default() };
        let has_span = cached.result.count != 0;
        if let Operation::Decide(decide) = operation {
            let own = has_span.then(|| RangeReadPoint {
                span_start: cached.result.create_revision,
                span_end: cached.result.version,
                revision: revision.0.saturating_sub(u64::from(changed)),
                index: cached.index,
                clock_ms,
                ..self.span_point()
            });
            let votes = cached.votes.iter().flat_map(|votes| &votes.bases);
            // The first vote of a refuted transaction is the point at which the home was read.
            let first = votes.clone().next().map(|base| base.span_start);
            let own = own.filter(|own| Some(own.span_start) != first);
            let bases = own.iter().chain(votes).copied().collect();
            return Ok(self.replay_decision(&decide.share, known, bases)?);
        }
        let Operation::Txn(txn) = operation else { return Err(payload_mismatch()) };
        let overlap = self.lineage.was_wider_at(cached.index).then(|| self.span_overlap(operation));
        let has_left =
            overlap.is_some_and(|overlap| overlap.has_foreign || overlap.has_wide_interval);
        if cached.votes.is_some() || has_left && !defect!(WRONG_SPAN_REMEMBERED) {
            // It may have seen keys that are in another range.
            return Ok(Outcome::Txn(TxnOutcome { results_lost: true, ..known }));
        }
        Ok(Outcome::Txn(self.rerun(txn, known, clock_ms, !has_span)?))
    }

    /// Returns the number of deleted keys to report for a retry. A deletion without a `{tag}` is
    /// retried at every range and the numbers are added up, so only the range that executed it
    /// reports its count. Its descendants still report whether keys were left.
    fn replay_count(&self, result: &StoredResult, index: u64, operation: &Operation) -> u64 {
        let is_reported_elsewhere = self.lineage.is_inherited(index)
            && self.span_overlap(operation).has_wide_interval
            && !defect!(DELETED_TWICE);
        if is_reported_elsewhere { 0 } else { result.count }
    }

    /// Rebuilds the outcome of a failed condition. If history no longer has the entry of that time,
    /// the current one is returned, provided that the condition fails for it too: a first attempt
    /// would get the same response now.
    fn replay_failed_condition(
        &mut self,
        result: &StoredResult,
        operation: &Operation,
    ) -> OpResult<Outcome> {
        let (key, condition) = match operation {
            Operation::Put(put) => (&put.key, put.condition.as_ref()),
            Operation::Delete(delete) => (&delete.key, delete.condition.as_ref()),
            _ => return Err(payload_mismatch()),
        };
        let revision = Revision(result.revision);
        if revision >= self.compacted {
            let then = self.entry_at(key, revision, result.clock_ms)?.map(Version::with_value);
            return self.condition_failed(then.as_ref());
        }
        let now = self.lookup(key)?.visible;
        let needs_key = matches!(operation, Operation::Put(put) if put.keeps_expiry);
        if self.holds(condition, now.as_ref())? && !(needs_key && now.is_none()) {
            return Err(Refusal::Compacted { oldest: self.compacted }.into());
        }
        self.condition_failed(now.as_ref())
    }

    /// Returns the entry that a mutation replaced, if it was requested and history still has it.
    fn previous(&mut self, result: &StoredResult, operation: &Operation) -> Result<Option<Entry>> {
        let key = match operation {
            Operation::Put(put) if put.return_previous => &put.key,
            Operation::Delete(delete) if delete.return_previous => &delete.key,
            _ => return Ok(None),
        };
        let before = Revision(result.revision.saturating_sub(u64::from(result.changed)));
        let previous = self.entry_at(key, before, result.clock_ms)?.map(Version::with_value);
        self.response_entry(previous.as_ref())
    }

    /// Returns the entry of a key at an earlier revision and time; none if history no
    /// longer has it.
    fn entry_at(&self, key: &Bytes, at: Revision, clock_ms: u64) -> Result<Option<Entry>> {
        if at < self.compacted {
            return Ok(None);
        }
        match self.buffer.get_at(key, at) {
            // Earlier releases dropped history before the compaction was durable. This affects only
            // entries that are applied again after a restart, and no client gets their responses.
            Err(Error::Compacted { .. }) => Ok(None),
            found => Ok(found?.filter(|entry| !entry.is_expired(clock_ms))),
        }
    }

    /// Rebuilds a lock outcome from the caller's stored relation to the lock, and the lock's
    /// current state.
    fn lock_outcome(&self, result: &StoredResult, operation: &Operation) -> OpResult<Outcome> {
        let name = match operation {
            Operation::LockAcquire(acquire) => &acquire.name,
            Operation::LockKeepAlive(keep) => &keep.name,
            Operation::LockRelease(release) => &release.name,
            _ => return Err(payload_mismatch()),
        };
        let standing = match result.code {
            code::LOCK_HELD => LockOwnerStatus::Held { token: Revision(result.count) },
            code::LOCK_WAITING => LockOwnerStatus::Waiting { ahead: result.count },
            _ => LockOwnerStatus::Absent,
        };
        Ok(Outcome::Lock(LockOutcome {
            standing,
            expires_at_ms: result.detail,
            changed: result.flag,
            state: self.current_lock_state(name)?,
        }))
    }
}

fn client(bytes: &Bytes) -> std::result::Result<ClientId, Refusal> {
    ClientId::from_bytes(bytes).ok_or(Refusal::Malformed { what: "client id must be 16 bytes" })
}

/// The error for a stored result that does not fit the operation. The payload hash rules this out.
fn payload_mismatch() -> OpError {
    OpError::Refused(Refusal::SessionPayload)
}

/// Returns the code and detail of a refusal.
pub(super) fn refused(refusal: &Refusal) -> (u32, u64) {
    match *refusal {
        Refusal::WrongSpan { epoch } => (code::WRONG_SPAN, epoch.0),
        Refusal::DuplicateKey => (code::DUPLICATE_KEY, 0),
        Refusal::NotANumber => (code::NOT_A_NUMBER, 0),
        Refusal::Overflow => (code::OVERFLOW, 0),
        Refusal::LeaseNotFound => (code::LEASE_NOT_FOUND, 0),
        Refusal::LeaseExists => (code::LEASE_EXISTS, 0),
        Refusal::LeaseFull { limit } => (code::LEASE_FULL, limit),
        Refusal::TooManyKeys { limit } => (code::TOO_MANY_KEYS, limit),
        Refusal::ResultTooLarge { limit } => (code::RESULT_TOO_LARGE, limit),
        Refusal::LockQueueFull { limit } => (code::LOCK_QUEUE_FULL, limit),
        Refusal::LockNotHeld => (code::LOCK_NOT_HELD, 0),
        Refusal::KeyNotFound => (code::KEY_NOT_FOUND, 0),
        Refusal::NoSpace => (code::NO_SPACE, 0),
        Refusal::Corrupt => (code::CORRUPT, 0),
        Refusal::Auth(AuthRefusal::PermissionDenied) => (code::PERMISSION_DENIED, 0),
        Refusal::Malformed { .. }
        | Refusal::SessionExpired
        | Refusal::SessionStale { .. }
        | Refusal::SessionPayload
        | Refusal::SessionUnanswered { .. }
        | Refusal::SessionMemory { .. }
        | Refusal::SessionTableFull { .. }
        | Refusal::SessionOwner
        | Refusal::Compacted { .. }
        | Refusal::FutureRevision { .. }
        | Refusal::TooManyAlarms { .. }
        | Refusal::Suspended
        | Refusal::NotSuspended
        | Refusal::Auth(_)
        | Refusal::Claimed { .. }
        | Refusal::TermEnded
        | Refusal::NotReady
        | Refusal::TooManyParts
        | Refusal::Unsplittable(_)
        | Refusal::StaleConfiguration { .. } => (code::MALFORMED, 0),
    }
}

/// Returns the refusal with this code and detail.
pub(super) fn refusal(code: u32, detail: u64) -> Refusal {
    match code {
        code::WRONG_SPAN => Refusal::WrongSpan { epoch: RangeEpoch(detail) },
        code::DUPLICATE_KEY => Refusal::DuplicateKey,
        code::NOT_A_NUMBER => Refusal::NotANumber,
        code::OVERFLOW => Refusal::Overflow,
        code::LEASE_NOT_FOUND => Refusal::LeaseNotFound,
        code::LEASE_EXISTS => Refusal::LeaseExists,
        code::LEASE_FULL => Refusal::LeaseFull { limit: detail },
        code::TOO_MANY_KEYS => Refusal::TooManyKeys { limit: detail },
        code::RESULT_TOO_LARGE => Refusal::ResultTooLarge { limit: detail },
        code::LOCK_QUEUE_FULL => Refusal::LockQueueFull { limit: detail },
        code::LOCK_NOT_HELD => Refusal::LockNotHeld,
        code::KEY_NOT_FOUND => Refusal::KeyNotFound,
        code::NO_SPACE => Refusal::NoSpace,
        code::CORRUPT => Refusal::Corrupt,
        code::PERMISSION_DENIED => AuthRefusal::PermissionDenied.into(),
        _ => Refusal::Malformed { what: "its first attempt was rejected" },
    }
}
