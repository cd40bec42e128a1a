//! Validates commands before they are proposed to Raft: sizes, counts, and fields that contradict
//! each other.
//!
//! These checks do not depend on the stored state. A command is one request, and holds one *item*
//! per operation. In a client *session*, each item has a sequence number, and the *watermark* is
//! the lowest number that the client may still retry. A *share* is the portion of a transaction
//! that concerns one range (shard).

mod auth;
mod backup;
mod etcd;
mod split;

use std::time::Duration;

use bytes::Bytes;
use holdfast_model::{limits, millis};
use prost::Message;

pub(crate) use split::split;

use crate::command::{
    Command, CompareTarget, Comparison, Condition, DeleteRange, Increment, LOCK_OWNER_BYTES_MAX,
    LOCK_VALUE_BYTES_MAX, LockAcquire, Operation, Put, SessionTag, Txn, TxnOperation, TxnShare,
    TxnStep, replaced_keys,
};

/// Deepest nesting of transactions.
pub const TXN_DEPTH_MAX: usize = 4;
/// Maximum number of leases that one `Renew` command keeps alive.
pub const RENEW_LEASES_MAX: usize = 10_000;

/// Largest number of an operation in a session.
const SESSION_SEQ_MAX: u64 = u64::MAX - 1;

/// The limits of a request; the node's settings may lower them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Longest key that can be stored, bytes.
    pub key_bytes_max: usize,
    /// Longest value, bytes.
    pub value_bytes_max: usize,
    /// Largest command, bytes.
    pub request_bytes_max: usize,
    /// Maximum number of items of a command.
    pub batch_operations_max: usize,
    /// Maximum number of compares and steps of a transaction, including nested ones.
    pub transaction_operations_max: usize,
    /// Shortest TTL.
    pub ttl_min: Duration,
    /// Longest TTL of a key or lock.
    pub ttl_max: Duration,
    /// Longest TTL of a lease.
    pub lease_ttl_max: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            key_bytes_max: limits::KEY_BYTES_MAX,
            value_bytes_max: limits::VALUE_BYTES_MAX,
            request_bytes_max: limits::REQUEST_BYTES_MAX,
            batch_operations_max: limits::BATCH_OPERATIONS_MAX,
            transaction_operations_max: limits::TRANSACTION_OPERATIONS_MAX,
            ttl_min: limits::TTL_MIN,
            ttl_max: limits::TTL_MAX,
            lease_ttl_max: limits::LEASE_TTL_MAX,
        }
    }
}

/// A command that breaks a limit or a rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Invalid {
    /// A size, count or time over its limit.
    #[error("{what}: {given} exceeds the limit of {limit}")]
    TooLarge {
        /// The quantity that is too large, with its unit.
        what: &'static str,
        limit: u64,
        given: u64,
    },
    /// A size, count or time below its limit.
    #[error("{what} must be at least {limit}, got {given}")]
    TooSmall {
        /// The quantity that is too small, with its unit.
        what: &'static str,
        limit: u64,
        given: u64,
    },
    /// A transaction writes a key more than once.
    #[error("a transaction must not write the same key more than once")]
    DuplicateKey,
    /// A field is missing, or fields contradict each other.
    #[error("{0}")]
    Rule(&'static str),
}

type ValidationResult = Result<(), Invalid>;

/// Checks a command against `limits` and the rules of its operations.
///
/// Cost: one pass over the command without reading values; for transactions of Holdfast's own API
/// (not etcd's), the square of the number of steps.
///
/// # Errors
/// The first violated rule. Report it to the client; the command must not be proposed.
pub fn validate(command: &Command, limits: &Limits) -> Result<(), Invalid> {
    at_least("number of operations in the request", 1, command.items.len())?;
    at_most(
        "number of operations in the request",
        limits.batch_operations_max,
        command.items.len(),
    )?;
    // Only the share counts: the metadata of two-phase commit must not make a valid transaction too
    // large.
    let only = command.items.first().filter(|_| command.items.len() == 1);
    let share = only.and_then(|item| item.operation.as_ref()?.share());
    let bytes = share.map_or_else(|| command.encoded_len(), |share| share.txn.encoded_len());
    at_most("request size in bytes", limits.request_bytes_max, bytes)?;
    if let Some(tag) = &command.session {
        session_tag(command, tag)?;
    }
    for item in &command.items {
        match &item.operation {
            Some(Operation::Split(_)) if command.items.len() > 1 || command.session.is_some() => {
                return violation(
                    "a split must be the only operation of a request without a session",
                );
            }
            Some(operation) => limits.operation(operation)?,
            None => return violation("an operation is missing"),
        }
    }
    Ok(())
}

fn session_tag(command: &Command, tag: &SessionTag) -> ValidationResult {
    client(&tag.client)?;
    let mut last = None;
    for item in &command.items {
        if item.seq < tag.watermark {
            return too_small("sequence number", tag.watermark, item.seq);
        }
        // A range stores an item's result until the watermark exceeds its number. For a larger
        // number that is impossible, so the result would be stored forever.
        if item.seq > SESSION_SEQ_MAX {
            return too_large("sequence number", SESSION_SEQ_MAX, item.seq);
        }
        if let Some(last) = last.filter(|last| item.seq <= *last) {
            return too_small("next sequence number in the batch", last + 1, item.seq);
        }
        last = Some(item.seq);
        if let Some(
            Operation::SessionOpen(_) | Operation::SessionKeepAlive(_) | Operation::SessionClose(_),
        ) = &item.operation
        {
            return violation("a session operation cannot itself run in a session");
        }
    }
    Ok(())
}

impl Limits {
    fn operation(&self, operation: &Operation) -> ValidationResult {
        match operation {
            Operation::Put(put) => {
                self.put(put)?;
                self.condition(put.condition.as_ref())
            }
            Operation::Delete(delete) => {
                self.existing_key(&delete.key)?;
                self.condition(delete.condition.as_ref())
            }
            Operation::DeleteRange(delete) => self.interval(&delete.start, &delete.end),
            Operation::Increment(increment) => self.increment(increment),
            Operation::Txn(txn) => self.txn(txn),
            Operation::Prepare(prepare) => self.share(&prepare.share),
            Operation::Decide(decide) => self.share(&decide.share),
            Operation::Replay(replay) => self.share(&replay.share),
            Operation::Etcd(txn) => self.etcd(txn),
            Operation::EtcdAuth(auth) => self.etcd_auth(auth),
            Operation::LeaseGrant(grant) => {
                lease(grant.id)?;
                self.ttl(grant.ttl_ms, self.lease_ttl_max)
            }
            Operation::Renew(renew) => {
                at_most("number of leases to renew", RENEW_LEASES_MAX, renew.leases.len())
            }
            Operation::LeaseRevoke(revoke) => lease(revoke.id),
            Operation::LockAcquire(acquire) => self.lock_acquire(acquire),
            Operation::LockKeepAlive(keep) => lock(&keep.name, &keep.owner, 1),
            Operation::LockRelease(release) => {
                lock(&release.name, &release.owner, usize::from(release.token == 0))
            }
            Operation::SessionOpen(open) => client(&open.client),
            Operation::SessionKeepAlive(keep) => client(&keep.client),
            Operation::SessionClose(close) => client(&close.client),
            Operation::Mark(mark) => backup::mark(mark),
            Operation::Import(import) => self.import(import),
            Operation::Advance(advance) => backup::floor(advance.floor),
            Operation::Split(planned) => split(planned),
            Operation::ReleaseMarks(_)
            | Operation::DigestLeases(_)
            | Operation::ConfirmLeases(_)
            | Operation::Suspend(_)
            | Operation::Resume(_)
            | Operation::Expire(_)
            | Operation::Compact(_)
            | Operation::Configure(_)
            | Operation::EtcdAlarm(_)
            | Operation::Finish(_)
            | Operation::Resolve(_)
            | Operation::Forget(_)
            | Operation::EndSweep(_)
            | Operation::Repair(_)
            | Operation::Noop(()) => Ok(()),
        }
    }

    /// Checks a key that is stored.
    fn key(&self, key: &Bytes) -> ValidationResult {
        not_empty(key)?;
        at_most("key size in bytes", self.key_bytes_max, key.len())
    }

    /// Checks a key that is read or removed.
    fn existing_key(&self, key: &Bytes) -> ValidationResult {
        not_empty(key)?;
        at_most("key size in bytes", self.existing_key_bytes_max(), key.len())
    }

    /// A bound of an interval may be the first key after the longest possible one: a caller that
    /// reads in parts continues from there.
    fn bound(&self, key: &Bytes) -> ValidationResult {
        at_most("start or end key size in bytes", self.existing_key_bytes_max() + 1, key.len())
    }

    /// The length of the longest key that may exist: it may be older than a lowered limit.
    fn existing_key_bytes_max(&self) -> usize {
        self.key_bytes_max.max(limits::KEY_BYTES_MAX)
    }

    fn value(&self, value: &Bytes) -> ValidationResult {
        at_most("value size in bytes", self.value_bytes_max, value.len())
    }

    fn ttl(&self, ttl_ms: u64, max: Duration) -> ValidationResult {
        let min = millis(self.ttl_min);
        let max = millis(max);
        if ttl_ms < min {
            return too_small("TTL in milliseconds", min, ttl_ms);
        }
        if ttl_ms > max {
            return too_large("TTL in milliseconds", max, ttl_ms);
        }
        Ok(())
    }

    fn optional_ttl(&self, ttl_ms: u64) -> ValidationResult {
        if ttl_ms == 0 { Ok(()) } else { self.ttl(ttl_ms, self.ttl_max) }
    }

    fn put(&self, put: &Put) -> ValidationResult {
        self.key(&put.key)?;
        self.value(&put.value)?;
        self.optional_ttl(put.ttl_ms)?;
        if put.ttl_ms != 0 && put.lease != 0 {
            return violation("a key cannot have both a TTL and a lease");
        }
        if put.keeps_expiry && (put.ttl_ms, put.lease) != (0, 0) {
            return violation("a put that keeps the expiry cannot also set a TTL or a lease");
        }
        Ok(())
    }

    fn increment(&self, increment: &Increment) -> ValidationResult {
        self.key(&increment.key)?;
        self.optional_ttl(increment.ttl_ms)
    }

    fn condition(&self, condition: Option<&Condition>) -> ValidationResult {
        match condition {
            Some(Condition::IfValue(value)) => self.value(value),
            Some(Condition::IfAbsent(()) | Condition::IfRevision(_)) | None => Ok(()),
        }
    }

    fn interval(&self, start: &Bytes, end: &Bytes) -> ValidationResult {
        self.bound(start)?;
        self.bound(end)?;
        if !end.is_empty() && end <= start {
            return violation("the end key must be greater than the start key");
        }
        Ok(())
    }

    fn lock_acquire(&self, acquire: &LockAcquire) -> ValidationResult {
        lock(&acquire.name, &acquire.owner, 1)?;
        at_most("lock value size in bytes", LOCK_VALUE_BYTES_MAX, acquire.value.len())?;
        match (acquire.ttl_ms, acquire.lease) {
            (0, 0) => violation("a lock needs either a TTL or a lease"),
            (0, _) => Ok(()),
            (ttl_ms, 0) => self.ttl(ttl_ms, self.ttl_max),
            _ => violation("a lock cannot have both a TTL and a lease"),
        }
    }

    fn share(&self, share: &TxnShare) -> ValidationResult {
        share_shape(share).map_err(Invalid::Rule)?;
        self.txn(&share.txn)
    }

    fn txn(&self, txn: &Txn) -> ValidationResult {
        let mut operations = 0;
        self.txn_at_depth(txn, 1, &mut operations)?;
        writes_of(&txn.success)?;
        writes_of(&txn.failure)?;
        Ok(())
    }

    fn txn_at_depth(&self, txn: &Txn, depth: usize, operations: &mut usize) -> ValidationResult {
        at_most("transaction nesting depth", TXN_DEPTH_MAX, depth)?;
        let compares = txn.compares.len() - usize::from(txn.guard().is_some());
        // The cluster adds the steps on leases itself.
        let added = txn.operations().filter(|step| matches!(step, TxnOperation::Lease(_))).count();
        *operations += compares + txn.success.len() + txn.failure.len() - added;
        at_most(
            "number of operations in the transaction",
            self.transaction_operations_max,
            *operations,
        )?;
        for (index, compare) in txn.compares.iter().enumerate() {
            if compare.grant().is_some() && (index > 0 || depth > 1 || !compare.end.is_empty()) {
                return violation("a transaction can have only one guard, as its first compare");
            }
            if compare.digest().is_none() {
                self.existing_key(&compare.key)?;
            }
            if compare.is_of_interval() {
                self.interval(&compare.key, &compare.end)?;
            }
            match (&compare.target, Comparison::try_from(compare.comparison)) {
                (None, _) => return violation("compare has no target"),
                (_, Err(_)) => return violation("compare operator is unknown"),
                (Some(CompareTarget::Exists(_)), Ok(Comparison::Greater | Comparison::Less)) => {
                    return violation("existence can only be compared with equal or not equal");
                }
                (Some(CompareTarget::Digest(_)), Ok(operator)) if operator != Comparison::Equal => {
                    return violation("the keys of an interval can only be compared with equal");
                }
                _ => {}
            }
        }
        let counts = txn.compares.iter().filter_map(|compare| Some(compare.digest()?.count));
        let (keys, keys_max) = (counts.fold(0, u64::saturating_add), limits::RANGE_DELETE_KEYS_MAX);
        if keys > keys_max as u64 {
            return too_large("number of keys in compared intervals", keys_max as u64, keys);
        }
        for step in txn.success.iter().chain(&txn.failure) {
            self.step(step, depth, operations)?;
        }
        Ok(())
    }

    fn step(&self, step: &TxnStep, depth: usize, operations: &mut usize) -> ValidationResult {
        const CONDITION: &str = "a transaction step cannot have a condition; use a compare instead";
        match &step.operation {
            None => violation("an operation is missing"),
            Some(TxnOperation::Get(get)) => self.existing_key(&get.key),
            Some(TxnOperation::Range(range)) => self.interval(&range.start, &range.end),
            Some(TxnOperation::Put(put)) if put.condition.is_some() => violation(CONDITION),
            Some(TxnOperation::Put(put)) => self.put(put),
            Some(TxnOperation::Delete(d)) if d.condition.is_some() => violation(CONDITION),
            Some(TxnOperation::Delete(delete)) => self.existing_key(&delete.key),
            Some(TxnOperation::DeleteRange(delete)) => self.interval(&delete.start, &delete.end),
            Some(TxnOperation::Increment(increment)) => self.increment(increment),
            Some(TxnOperation::Txn(txn)) => self.txn_at_depth(txn, depth + 1, operations),
            Some(TxnOperation::Lease(step)) => lease(step.lease),
        }
    }
}

/// Checks the rules that a share has in addition to those of a transaction.
pub(crate) fn share_shape(share: &TxnShare) -> Result<(), &'static str> {
    let TxnShare { txn, success_steps, failure_steps, .. } = share;
    if (txn.success.len(), txn.failure.len()) != (success_steps.len(), failure_steps.len()) {
        return Err("each step of a share needs its index in the transaction");
    }
    if txn.compares.iter().any(|compare| compare.is_of_interval() && compare.digest().is_none())
        || txn.operations().any(|operation| matches!(operation, TxnOperation::Txn(_)))
    {
        return Err("a transaction across ranges cannot be nested or compare an interval");
    }
    Ok(())
}

/// A write of a step: a key or an interval, stored or removed.
struct Write<'a> {
    start: &'a [u8],
    end: Option<&'a [u8]>,
    stores: bool,
    /// The keys that the deletion of an interval skips.
    skipped: Vec<&'a Bytes>,
}

impl<'a> Write<'a> {
    fn of_key(key: &'a [u8], stores: bool) -> Self {
        Self { start: key, end: None, stores, skipped: Vec::new() }
    }

    /// Whether this and the later write `other` affect the same key, and one of them stores it.
    fn collides(&self, other: &Write<'_>) -> bool {
        let reaches = |a: &Write<'_>, b: &Write<'_>| match a.end {
            None => a.start >= b.start,
            Some([]) => true,
            Some(end) => end > b.start,
        };
        (self.stores || other.stores)
            && reaches(self, other)
            && reaches(other, self)
            && !self.skipped.iter().any(|key| **key == *other.start)
    }
}

/// Returns the writes of a branch. Fails if two of them collide.
fn writes_of(steps: &[TxnStep]) -> Result<Vec<Write<'_>>, Invalid> {
    let mut writes: Vec<Write<'_>> = Vec::new();
    for (index, step) in steps.iter().enumerate() {
        let added = match &step.operation {
            Some(TxnOperation::Put(put)) => vec![Write::of_key(&put.key, true)],
            Some(TxnOperation::Increment(increment)) => vec![Write::of_key(&increment.key, true)],
            Some(TxnOperation::Delete(delete)) => vec![Write::of_key(&delete.key, false)],
            Some(TxnOperation::DeleteRange(DeleteRange { start, end, .. })) => {
                let skipped = replaced_keys(&steps[index + 1..]).collect();
                vec![Write { start, end: Some(end), stores: false, skipped }]
            }
            Some(TxnOperation::Txn(txn)) => {
                let mut both = writes_of(&txn.success)?;
                both.extend(writes_of(&txn.failure)?);
                both
            }
            Some(TxnOperation::Get(_) | TxnOperation::Range(_) | TxnOperation::Lease(_)) | None => {
                Vec::new()
            }
        };
        if added.iter().any(|a| writes.iter().any(|w| w.collides(a))) {
            return Err(Invalid::DuplicateKey);
        }
        writes.extend(added);
    }
    Ok(writes)
}

fn client(bytes: &Bytes) -> ValidationResult {
    at_least("client id size in bytes", 16, bytes.len())?;
    at_most("client id size in bytes", 16, bytes.len())
}

fn not_empty(key: &Bytes) -> ValidationResult {
    if key.is_empty() { violation("key must not be empty") } else { Ok(()) }
}

fn lease(id: u64) -> ValidationResult {
    if id == 0 { violation("lease id must not be 0") } else { Ok(()) }
}

fn lock(name: &Bytes, owner: &Bytes, owner_bytes_min: usize) -> ValidationResult {
    at_least("lock name size in bytes", 1, name.len())?;
    at_most("lock name size in bytes", limits::NAME_BYTES_MAX, name.len())?;
    at_least("lock owner size in bytes", owner_bytes_min, owner.len())?;
    at_most("lock owner size in bytes", LOCK_OWNER_BYTES_MAX, owner.len())
}

fn at_most(what: &'static str, limit: usize, given: usize) -> ValidationResult {
    if given <= limit { Ok(()) } else { too_large(what, limit as u64, given as u64) }
}

fn at_least(what: &'static str, limit: usize, given: usize) -> ValidationResult {
    if given >= limit { Ok(()) } else { too_small(what, limit as u64, given as u64) }
}

fn too_large(what: &'static str, limit: u64, given: u64) -> ValidationResult {
    Err(Invalid::TooLarge { what, limit, given })
}

fn too_small(what: &'static str, limit: u64, given: u64) -> ValidationResult {
    Err(Invalid::TooSmall { what, limit, given })
}

fn violation(rule: &'static str) -> ValidationResult {
    Err(Invalid::Rule(rule))
}
