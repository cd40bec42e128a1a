//! Applies the two-phase commit of transactions whose keys are in several ranges (shards).
//!
//! The range of the first key is the *home*, and its leader is the coordinator. Each range gets its
//! *share* of the transaction's compares and steps. The steps form two *branches*, one for success
//! and one for failure. An *attempt* is one run of the protocol, with a random ID and the
//! coordinator's Raft term.
//!
//! Take `if alice = 100 and bob = 50 then put alice 90, put bob 60`, with `alice` in range 1 (the
//! home) and `bob` in range 2:
//!
//! 1. Range 2 applies `Prepare`. It evaluates its compare, and does a dry run of both branches to
//!    find their errors and their use of limits. It takes a *claim* (a lock) on `bob`, stores its
//!    share as a prepared *part*, and returns these results as its vote.
//! 2. Range 1 applies `Decide` with that vote. All compares hold, so it writes `alice` and stores
//!    the *decision*. The transaction is now committed.
//! 3. Range 2 applies `Finish`, which writes `bob` and releases the claim.
//! 4. Range 1 applies `Forget`, which deletes the decision.
//!
//! If the coordinator dies after step 1, range 2 has the home apply `Resolve`. That finds no
//! decision, so the part aborts. `Replay` rebuilds the results of a finished part for a retry.
//!
//! Invariants:
//! * `Finish` gets the same results as the dry run in `Prepare`. Claims block other operations,
//!   nothing that a part has read expires, and `Finish` runs at the range time (the replicated
//!   clock) of `Prepare`.
//! * A decision is stored only by an entry of its attempt's term. Once that attempt has stopped
//!   running, a missing decision is therefore final.
//! * A key whose TTL passed while it was claimed is no longer in the expiry index, and is deleted
//!   when its claim is released.

use std::sync::Arc;

use bytes::Bytes;
use holdfast_env::defect;
use holdfast_lsm::Family;
use holdfast_model::KeysDigest;
use holdfast_model::limits::{RANGE_DELETE_KEYS_MAX, REQUEST_BYTES_MAX};
use xxhash_rust::xxh3::Xxh3;

use super::data::lease_of;
use super::session::refusal;
use super::transaction::{
    Evaluator, RESULT_TOO_LARGE, RunMode, TOO_MANY_KEYS, TxnState, WritableState,
};
use super::{Applier, OpError, OpResult};
use crate::audit::{self, Step};
use crate::claims::KeyClaim;
use crate::command::{
    Compare, Decide, DryRun, Finish, Forget, Increment, Operation, Prepare, Put, RangeReadPoint,
    Replay, Resolve, TRANSACTIONS_APPLY_VERSION, Txn, TxnOperation, TxnShare, Vote,
};
use crate::hash::{hash_bytes, hash_u64};
use crate::records::{DECISION, PART, attempt_key, decode_record, encode_record};
use crate::write_buffer::Visit;
use crate::{
    Claims, CrossRangeDetails, Decision, Outcome, PreparedPart, Refusal, Result, TxnOutcome,
    TxnResult,
};

/// The changes of parts and decisions by one `apply` call.
#[derive(Clone, Copy, Default)]
pub(crate) struct CommitChanges {
    pub has_new_parts: bool,
    pub has_ended_parts: bool,
    pub has_new_decisions: bool,
    pub has_ended_decisions: bool,
}

impl DryRun {
    /// Returns the refusal of the first step that was refused, or that exceeds a limit. A step's
    /// `refusal` is a code, and 0 if it succeeded.
    pub fn refusal(&self) -> Option<Refusal> {
        let (mut keys, mut bytes) = (0_u64, 0_u64);
        self.steps.iter().find_map(|step| {
            (keys, bytes) = (keys.saturating_add(step.keys), bytes.saturating_add(step.bytes));
            match step.refusal {
                _ if keys > RANGE_DELETE_KEYS_MAX as u64 => Some(TOO_MANY_KEYS),
                0 => (bytes > REQUEST_BYTES_MAX as u64).then_some(RESULT_TOO_LARGE),
                code => Some(refusal(code, step.detail)),
            }
        })
    }
}

// `Applier` is the state of a range (one shard) while a batch of log entries is applied. An
// `OpResult` fails with a `Refusal` for the client, or with a storage error.
impl Applier<'_> {
    /// Whether the range's state machine version supports transactions across ranges.
    pub(super) fn allows_cross_range(&self) -> bool {
        self.sessions.apply_version >= TRANSACTIONS_APPLY_VERSION
    }

    /// Refuses an operation whose keys a part has claimed. A command (one request) can hold several
    /// operations. The claims of its refused ones collect in `blocked_claims`, and a later one that
    /// conflicts with them is refused too, so that the operations on a key stay in order.
    #[inline(never)]
    pub(super) fn check_claims(&mut self, operation: &Operation) -> OpResult<()> {
        let claims = Claims::of(operation);
        let earlier =
            self.blocked_claims.as_deref().filter(|(blocked, _)| claims.conflicts(blocked));
        // Seeded bug: an ordinary write ignores claims.
        let is_ignored = defect!(WRITE_IGNORES_CLAIM) && operation.attempt().is_none();
        let refused = self.transactions.parts.refusal(&claims).filter(|_| !is_ignored);
        let Some(refusal) = refused.or(earlier.map(|(_, refusal)| *refusal)) else { return Ok(()) };
        let blocked =
            self.blocked_claims.get_or_insert_with(|| Box::new((Claims::default(), refusal)));
        blocked.0.add(operation);
        Err(refusal.into())
    }

    /// Whether a part has read `key` before its expiry at `due_ms`, and so keeps it from expiring.
    pub(super) fn is_expiry_blocked(&self, key: &Bytes, due_ms: u64) -> bool {
        let preserves = |part: &PreparedPart| part.clock_ms < due_ms && part.claims.preserves(key);
        // `defect!` is true only if a test enables a seeded bug, in which a claimed key expires
        // anyway.
        self.transactions.parts.iter().any(preserves) && !defect!(CLAIMED_KEY_EXPIRES)
    }

    #[inline(never)]
    pub(super) fn prepare(&mut self, prepare: Prepare) -> OpResult<Outcome> {
        let Prepare { attempt, home, mut share, .. } = prepare;
        self.check_share(&share)?;
        // A guard is a compare that requires the client to hold a given lock.
        if share.txn.guard().is_some() {
            return Err(Refusal::Malformed { what: "only the home can check a guard" }.into());
        }
        if self.transactions.parts.contains(attempt.id) {
            // The attempt is already prepared here.
            return Err(Refusal::Claimed { by: attempt.id, must_abort: true }.into());
        }
        let mut claims = self.claims_on_keys(&share.txn)?;
        if let Some(refusal) = self.transactions.parts.refusal(&claims) {
            return Err(refusal.into());
        }
        // An `Evaluator` runs compares and steps, here on the range's current data.
        let mode = RunMode::DryRun(&mut claims);
        let mut live = WritableState { mode, ..WritableState::new(self) };
        let (holds, digests) = Evaluator::of_share(&mut live).share_compares(&share.txn)?;
        let digests = digests.into_iter().map(Into::into).collect();
        let (failure, on_failure) = self.dry_run_branch(&share, false, &mut claims)?;
        let (success, on_success) = self.dry_run_branch(&share, true, &mut claims)?;
        share.txn.compares.clear();
        let (clock_ms, result_hashes) = (self.buffer.clock_ms, vec![on_failure, on_success]);
        let part = PreparedPart { attempt, home, clock_ms, share, claims, result_hashes };
        self.check_part(&part)?;
        // Delete expired versions now. `Replay` relies on the next version of a written key being
        // the transaction's own.
        WritableState::new(self).remove_expired_keys(&part.share.txn.success)?;
        WritableState::new(self).remove_expired_keys(&part.share.txn.failure)?;
        // `base` is the state on which the share ran. `Replay` can read that state again.
        let (record, base) = (encode_record(&part), self.span_point());
        let transactions = self.transactions.to_mut();
        if audit::checks_invariants() {
            let is_free = transactions.parts.conflicting(&part.claims).next().is_none();
            assert!(is_free, "the claims of two stored parts do not conflict");
        }
        transactions.retain_read_revision(base);
        // A copy, which does not keep the log entry in memory.
        Arc::make_mut(&mut transactions.parts)
            .insert(&Arc::new(decode_record("meta", record.clone())?));
        self.buffer.set(Family::Meta, attempt_key(PART, attempt.id), Some(record));
        self.commits.has_new_parts = true;
        if !part.share.txn.is_snapshot() {
            self.report(attempt.id, || Step::Prepared);
        }
        Ok(Outcome::Voted(Box::new(Vote { holds, success, failure, base, digests })))
    }

    fn check_share(&self, share: &TxnShare) -> OpResult<()> {
        self.require_config()?;
        if self.span_overlap_of_share(share).has_foreign {
            return Err(self.wrong_span().into());
        }
        self.check_version(&share.txn)?;
        if !self.allows_cross_range() {
            return Err(Refusal::NotReady.into());
        }
        crate::validate::share_shape(share).map_err(|what| Refusal::Malformed { what }.into())
    }

    /// Returns the claims of a part, apart from those for the entries of its intervals.
    fn claims_on_keys(&mut self, txn: &Txn) -> Result<Claims> {
        let mut claims = Claims::default();
        claims.add_part(txn);
        for at in 0..claims.keys.len() {
            let Some(version) = self.lookup(&claims.keys[at].start)?.visible else { continue };
            claims.add_lease(version.entry.lease.0, false);
            if version.entry.expires_at_ms != 0 {
                claims.keys[at].preserve(&version.entry);
            }
        }
        for put in txn.leased_puts().filter(|put| !put.has_remote_lease) {
            let gains_key = lease_of(self.lookup(&put.key)?.visible.as_ref()).0 != put.lease;
            claims.add_lease(put.lease, gains_key);
        }
        Ok(claims)
    }

    /// Runs a branch and rolls it back. Returns its errors and use of limits, and the hash of its
    /// results.
    fn dry_run_branch(
        &mut self,
        share: &TxnShare,
        succeeded: bool,
        claims: &mut Claims,
    ) -> Result<(DryRun, u64)> {
        // A rollback clears this hint, which would slow down a deletion of many keys elsewhere.
        let known_empty = self.buffer.known_empty.clone();
        let savepoint = self.buffer.savepoint();
        let mut live = WritableState { mode: RunMode::DryRun(claims), ..WritableState::new(self) };
        let outcome = Evaluator::of_share(&mut live).branch(share, succeeded);
        self.buffer.roll_back(savepoint);
        self.buffer.known_empty = known_empty;
        outcome.map(|(results, dry_run)| (dry_run, hash_of(&results)))
    }

    /// Refuses a part that cannot be stored now.
    fn check_part(&self, part: &PreparedPart) -> OpResult<()> {
        let parts = &self.transactions.parts;
        // The dry runs have added claims only if they have read an interval.
        if !part.claims.intervals.is_empty()
            && let Some(refusal) = parts.refusal(&part.claims)
        {
            return Err(refusal.into());
        }
        // Overlapping parts could otherwise keep an overdue lease alive indefinitely.
        if let Some(lease) = self.overdue_lease_of(part)? {
            let holder = self.holder_of_lease(lease)?;
            let (by, must_abort) = (holder.unwrap_or(0), holder.is_none());
            return Err(Refusal::Claimed { by, must_abort }.into());
        }
        if parts.has_capacity_for(part) { Ok(()) } else { Err(Refusal::TooManyParts.into()) }
    }

    #[inline(never)]
    pub(super) fn decide(&mut self, decide: &Decide) -> OpResult<Outcome> {
        let Decide { attempt, share, votes, .. } = decide;
        self.check_share(share)?;
        if attempt.term != self.term && !defect!(DECIDE_IN_LATER_TERM) {
            return Err(Refusal::TermEnded.into());
        }
        self.check_guard(&share.txn)?;
        if decide.is_refuted {
            let outcome = TxnOutcome { revision: self.buffer.revision, ..TxnOutcome::default() };
            return Ok(self.share_outcome(outcome, CrossRangeDetails::default()));
        }
        let succeeded =
            votes.iter().all(|vote| vote.holds) && self.holds_with(&share.txn, votes)?;
        let outcome = self.run_share(share, succeeded, RunMode::Running, votes)?;
        let revision = outcome.revision.0 - u64::from(outcome.changed);
        let base = RangeReadPoint { revision, ..self.span_point() };
        let parts = votes.iter().map(|vote| vote.base.span_start).collect();
        let decision = Decision { attempt: attempt.id, succeeded, parts, clock_ms: base.clock_ms };
        self.report(attempt.id, || Step::Decided {
            branch: Some(succeeded),
            // The parts of a snapshot write nothing, and may end regardless of the decision.
            parts: if share.txn.is_snapshot() { Vec::new() } else { decision.parts.clone() },
            session: self.deciding_request,
        });
        self.buffer.set(
            Family::Meta,
            attempt_key(DECISION, attempt.id),
            Some(encode_record(&decision)),
        );
        let transactions = self.transactions.to_mut();
        transactions.retain_read_revision(base);
        Arc::make_mut(&mut transactions.decisions).insert(attempt.id, Arc::new(decision));
        self.commits.has_new_decisions = true;
        let bases = [base].into_iter().chain(votes.iter().map(|vote| vote.base)).collect();
        Ok(self.share_outcome(outcome, CrossRangeDetails { bases, ..CrossRangeDetails::default() }))
    }

    /// Whether the compares of the home's share hold, given the digests in `votes`.
    fn holds_with(&mut self, txn: &Txn, votes: &[Vote]) -> OpResult<bool> {
        let (holds, own) =
            Evaluator::of_share(&mut WritableState::new(self)).share_compares(txn)?;
        let expected = txn.compares.iter().filter_map(Compare::wide_digest);
        let mut digests = own.into_iter().zip(expected).enumerate();
        Ok(holds
            && digests.all(|(index, (own, expected))| {
                let others = votes.iter().filter_map(|vote| vote.digests.get(index));
                own + others.map(|digest| KeysDigest::from(*digest)).sum() == expected
            }))
    }

    /// Runs a branch in one revision, unless it is refused together with the dry runs in `votes`.
    fn run_share(
        &mut self,
        share: &TxnShare,
        succeeded: bool,
        mode: RunMode<'_>,
        votes: &[Vote],
    ) -> OpResult<TxnOutcome> {
        let savepoint = self.buffer.savepoint();
        let mut live = WritableState { mode, ..WritableState::new(self) };
        let (results, mut dry_run) = Evaluator::of_share(&mut live).branch(share, succeeded)?;
        let changed = live.ordinal > 0;
        dry_run.steps.extend(votes.iter().flat_map(|vote| &vote.dry_run(succeeded).steps));
        dry_run.steps.sort_by_key(|step| step.step);
        if let Some(refusal) = dry_run.refusal() {
            self.buffer.roll_back(savepoint);
            return Err(refusal.into());
        }
        self.buffer.release_savepoint(savepoint);
        self.sweep_grown_leases(share.txn.branch(succeeded))?;
        let revision = if changed { self.next_revision() } else { self.buffer.revision };
        Ok(TxnOutcome { succeeded, revision, changed, results, ..TxnOutcome::default() })
    }

    #[inline(never)]
    pub(super) fn finish_part(&mut self, finish: &Finish) -> OpResult<Outcome> {
        self.check_position_owned(finish.position)?;
        if !self.transactions.parts.contains(finish.attempt) && defect!(MISSING_PART_AWAITED) {
            return Err(Refusal::NotReady.into());
        }
        let outcome = self.end_part(finish.attempt, finish.branch)?;
        Ok(outcome.map_or(Outcome::Noop, |outcome| {
            self.share_outcome(outcome, CrossRangeDetails::default())
        }))
    }

    /// Aborts all parts. After a change of the span, some of their keys may belong to another
    /// range.
    pub(super) fn abort_parts(&mut self) -> Result<()> {
        let parts = self.transactions.parts.clone();
        parts.iter().try_for_each(|part| self.end_part(part.attempt.id, None).map(drop))
    }

    /// Deletes the part of an attempt, if there is one, and runs `branch`.
    fn end_part(&mut self, attempt: u64, branch: Option<bool>) -> Result<Option<TxnOutcome>> {
        let parts = Arc::make_mut(&mut self.transactions.to_mut().parts);
        let Some(part) = parts.remove(attempt) else { return Ok(None) };
        self.buffer.set(Family::Meta, attempt_key(PART, attempt), None);
        self.commits.has_ended_parts = true;
        if !part.share.txn.is_snapshot() {
            self.report(attempt, || Step::Finished(branch));
        }
        let outcome = branch.map(|succeeded| self.run_part(&part, succeeded)).transpose()?;
        self.remove_overdue(&part)?;
        Ok(outcome)
    }

    fn run_part(&mut self, part: &PreparedPart, succeeded: bool) -> Result<TxnOutcome> {
        let now_ms = std::mem::replace(&mut self.buffer.clock_ms, part.clock_ms);
        let share = with_later_ttls(&part.share, now_ms.saturating_sub(part.clock_ms));
        let outcome = self.run_share(&share, succeeded, RunMode::Finishing, &[]);
        self.buffer.clock_ms = now_ms;
        let outcome = match outcome {
            Ok(outcome) => outcome,
            Err(OpError::Refused(_)) => self.without_results(succeeded),
            Err(OpError::Failed(error)) => return Err(error),
        };
        if audit::checks_invariants() {
            let hash = Some(hash_of(&outcome.results)).filter(|_| !outcome.results_lost);
            let expected = part.result_hashes.get(usize::from(succeeded)).copied();
            assert_eq!(hash, expected, "Finish gets the results that Prepare tried");
        }
        Ok(outcome)
    }

    /// Deletes the keys whose TTL passed while `part` kept them from expiring.
    fn remove_overdue(&mut self, part: &PreparedPart) -> Result<()> {
        let overdue = part.clock_ms.saturating_add(1)..=self.buffer.clock_ms;
        let is_due = |claim: &&KeyClaim| overdue.contains(&claim.due_ms) && !claim.is_snapshot;
        let mut keys: Vec<Bytes> =
            part.claims.keys.iter().filter(is_due).map(|claim| claim.start.clone()).collect();
        for claim in part.claims.intervals.iter().filter(is_due) {
            self.buffer.scan(&claim.start, &claim.end, self.buffer.revision, |entry| {
                keys.extend(overdue.contains(&entry.expires_at_ms).then_some(entry.key));
                Ok(Visit::Continue)
            })?;
        }
        keys.retain(|key| self.owns(key));
        keys.iter().try_for_each(|key| {
            self.lookup(key).and_then(|found| self.remove_expired(found.expired))
        })
    }

    pub(super) fn resolve(&self, resolve: &Resolve) -> OpResult<Outcome> {
        if !defect!(RESOLVED_BY_PARENT) {
            self.check_position_owned(resolve.home)?;
        }
        let branch = self.transactions.decisions.get(&resolve.attempt).map(|it| it.succeeded);
        self.report(resolve.attempt, || Step::Resolved(branch));
        Ok(Outcome::Resolved(branch))
    }

    #[inline(never)]
    pub(super) fn forget(&mut self, forget: &Forget) -> Outcome {
        for attempt in &forget.attempts {
            if Arc::make_mut(&mut self.transactions.to_mut().decisions).remove(attempt).is_some() {
                self.buffer.set(Family::Meta, attempt_key(DECISION, *attempt), None);
                self.commits.has_ended_decisions = true;
                self.report(*attempt, || Step::Forgotten);
            }
        }
        Outcome::Noop
    }

    #[inline(never)]
    pub(super) fn replay(&self, replay: &Replay) -> OpResult<Outcome> {
        self.check_share(&replay.share)?;
        let outcome = self.rerun_share(&replay.share, replay.succeeded, replay.base)?;
        let outcome = outcome.unwrap_or_else(|| self.without_results(replay.succeeded));
        Ok(self.share_outcome(outcome, CrossRangeDetails::default()))
    }

    /// Returns the outcome of a `Decide` that retries a committed transaction. `known` is the
    /// stored result. `bases` are the states on which the shares ran, the home's first.
    pub(super) fn replay_decision(
        &self,
        share: &TxnShare,
        known: TxnOutcome,
        bases: Vec<RangeReadPoint>,
    ) -> Result<Outcome> {
        let outcome = bases.first().map(|base| self.rerun_share(share, known.succeeded, *base));
        let outcome =
            outcome.transpose()?.flatten().unwrap_or(TxnOutcome { results_lost: true, ..known });
        Ok(self.share_outcome(
            outcome,
            CrossRangeDetails { bases, is_duplicate: true, ..CrossRangeDetails::default() },
        ))
    }

    fn without_results(&self, succeeded: bool) -> TxnOutcome {
        let revision = self.buffer.revision;
        TxnOutcome { succeeded, revision, results_lost: true, ..TxnOutcome::default() }
    }

    fn share_outcome(&self, outcome: TxnOutcome, across: CrossRangeDetails) -> Outcome {
        let point = RangeReadPoint {
            revision: outcome.revision.0,
            changed: outcome.changed,
            ..self.span_point()
        };
        let across = CrossRangeDetails { points: vec![point], ..across };
        Outcome::Txn(TxnOutcome { across: Some(Box::new(across)), ..outcome })
    }

    /// Returns the current read point, with the range and its span.
    pub(super) fn span_point(&self) -> RangeReadPoint {
        RangeReadPoint {
            range: self.config.map_or(0, |config| config.range.0),
            span_start: self.buffer.span.start,
            span_end: self.buffer.span.end,
            revision: self.buffer.revision.0,
            index: self.index,
            clock_ms: self.buffer.clock_ms,
            changed: false,
        }
    }

    fn check_position_owned(&self, position: u64) -> OpResult<()> {
        let is_own = self.require_config()?.span.contains(position);
        if is_own { Ok(()) } else { Err(self.wrong_span().into()) }
    }

    fn report(&self, attempt: u64, step: impl FnOnce() -> Step) {
        let (span, index) = (self.buffer.span, self.index);
        audit::report(|| audit::Applied { attempt: attempt.into(), span, index, step: step() });
    }
}

/// Returns `share` with TTLs that count from `delay_ms` later.
fn with_later_ttls(share: &TxnShare, delay_ms: u64) -> TxnShare {
    let mut share = share.clone();
    for step in share.txn.success.iter_mut().chain(&mut share.txn.failure) {
        if let Some(
            TxnOperation::Put(Put { ttl_ms, .. })
            | TxnOperation::Increment(Increment { ttl_ms, .. }),
        ) = &mut step.operation
            && *ttl_ms != 0
        {
            *ttl_ms = ttl_ms.saturating_add(delay_ms);
        }
    }
    share
}

/// Returns a hash of results, without the revisions and expiry times that a delay changes.
fn hash_of(results: &[TxnResult]) -> u64 {
    let mut hash = Xxh3::new();
    for result in results {
        let number = match result {
            TxnResult::Range { more, .. } => u64::from(*more),
            TxnResult::Delete { count, .. } => *count,
            TxnResult::Increment(sum) => sum.cast_unsigned(),
            _ => 0,
        };
        hash_u64(&mut hash, number);
        for entry in result.entries() {
            hash_bytes(&mut hash, &entry.key);
            hash_bytes(&mut hash, &entry.value);
            hash_u64(&mut hash, entry.version);
            hash_u64(&mut hash, entry.lease.0);
        }
    }
    hash.digest()
}
