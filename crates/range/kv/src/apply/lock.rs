//! Applies the operations of the lock API: acquire, keep-alive and release.
//!
//! A lock has one holder and a FIFO queue of waiters. Each of these *contenders* is identified by a
//! random `owner` ID, and stays alive through its own TTL or through a lease. Every grant makes a
//! revision, which is its *fencing token*. The token is thus greater than all earlier tokens of all
//! locks in the range (the shard).
//!
//! The log entry that frees a lock also grants it to the first waiter that has not expired. For
//! example, in a range at revision 40:
//!
//! 1. A acquires the lock with a TTL of 10 s, and gets token 41.
//! 2. B and C try to acquire it, and are queued.
//! 3. A and B crash, while C keeps sending keep-alives.
//! 4. A's TTL passes. The leader's `Expire` command removes A, skips B if it has expired too, and
//!    grants C token 42.
//!
//! A *guard* makes a transaction conditional on a grant, so A's delayed writes with token 41 now
//! fail. A restore from a backup, or a recovery from a lost majority, can bring back a grant that
//! had ended. So these can declare all earlier grants *stale*, which can neither be extended nor
//! satisfy a guard.
//!
//! A keep-alive changes only the lock's record. The lock's entry in the *expiry index*, the list of
//! TTLs by time, is moved only when that entry comes due.

use bytes::Bytes;
use holdfast_env::defect;
use holdfast_lsm::Family;
use holdfast_model::limits::RANGE_DELETE_KEYS_MAX;
use holdfast_model::{LeaseId, Revision};

use super::{Applier, OpResult};
use crate::command::{
    LOCK_WAITERS_MAX, LockAcquire, LockKeepAlive, LockRelease, STALE_LOCKS_APPLY_VERSION, Txn,
    lock_secret, owner_hash,
};
use crate::records::{
    Attachment, Contender, ExpiryEntry, ExpirySubject, LockRecord, encode_record,
};
use crate::{LockGrant, LockOutcome, LockOwnerStatus, LockState, Outcome, Refusal, Result};

// `Applier` is the state of a range (one shard) while a batch of log entries is applied. An
// `OpResult` fails with a `Refusal` for the client, or with a storage error.
impl Applier<'_> {
    pub(super) fn lock_acquire(&mut self, acquire: &LockAcquire) -> OpResult<Outcome> {
        // Refuses a lock whose name belongs to another range.
        self.check_owned(&acquire.name)?;
        if (acquire.ttl_ms == 0) == (acquire.lease == 0) {
            return Err(Refusal::Malformed { what: "a lock needs either a TTL or a lease" }.into());
        }
        let old = self.lock(&acquire.name)?;
        self.check_contender_lease(&acquire.name, LeaseId(acquire.lease), &old)?;
        let mut lock = old.clone();
        // Removes an expired holder, and grants a free lock to the first live waiter.
        self.advance_queue(&acquire.name, &mut lock)?;
        self.drop_dead_waiters(&mut lock, |contender| has_owner(contender, &acquire.owner))?;
        // A holder whose grant is stale gives it up by acquiring again, and can get a new one.
        if self.has_stale_holder(&lock)? {
            lock.holder.take_if(|holder| has_owner(holder, &acquire.owner));
        }
        // Whether the caller already holds the lock or waits for it.
        let is_known = standing(&lock, &acquire.owner).is_some();
        if lock.holder.is_none() {
            let contender = self.contender(acquire);
            self.grant(&acquire.name, &mut lock, contender);
        } else if !is_known && acquire.wait {
            if lock.waiters.len() >= LOCK_WAITERS_MAX {
                self.drop_dead_waiters(&mut lock, |_| true)?;
            }
            if lock.waiters.len() >= LOCK_WAITERS_MAX {
                self.set_lock(&acquire.name, &old, lock)?;
                let limit = LOCK_WAITERS_MAX as u64;
                return Err(Refusal::LockQueueFull { limit }.into());
            }
            let contender = self.contender(acquire);
            lock.waiters.push(contender);
        }
        let changed = !is_known && standing(&lock, &acquire.owner).is_some();
        self.store_and_report(&acquire.name, &acquire.owner, &old, lock, changed)
    }

    pub(super) fn lock_keep_alive(&mut self, keep: &LockKeepAlive) -> OpResult<Outcome> {
        self.check_owned(&keep.name)?;
        let old = self.lock(&keep.name)?;
        let mut lock = old.clone();
        self.advance_queue(&keep.name, &mut lock)?;
        let clock_ms = self.buffer.clock_ms;
        let is_caller = |contender: &&mut Contender| {
            has_owner(contender, &keep.owner) && (keep.token == 0 || contender.token == keep.token)
        };
        let is_stale = self.has_stale_holder(&lock)?;
        let mut contenders = lock.holder.iter_mut().filter(|_| !is_stale).chain(&mut lock.waiters);
        let found = match contenders.find(is_caller) {
            Some(contender) if contender.lease == 0 && contender.expires_at_ms > clock_ms => {
                contender.expires_at_ms = clock_ms.saturating_add(contender.ttl_ms);
                true
            }
            Some(contender) => contender.lease != 0,
            None => false,
        };
        if !found {
            self.set_lock(&keep.name, &old, lock)?;
            return Err(Refusal::LockNotHeld.into());
        }
        self.store_and_report(&keep.name, &keep.owner, &old, lock, true)
    }

    pub(super) fn lock_release(&mut self, release: &LockRelease) -> OpResult<Outcome> {
        self.check_owned(&release.name)?;
        let old = self.lock(&release.name)?;
        let mut lock = old.clone();
        self.advance_queue(&release.name, &mut lock)?;
        let is_caller = |contender: &Contender| {
            // `defect!` is true only if a test enables a seeded bug, in which an old token releases
            // a newer grant.
            (release.token == 0 || contender.token == release.token || defect!(LOCK_GRANTED_TO_TWO))
                && (has_owner(contender, &release.owner)
                    || release.owner.is_empty() && release.token != 0)
        };
        let waiters = lock.waiters.len();
        lock.waiters.retain(|contender| !is_caller(contender));
        let mut changed = lock.waiters.len() != waiters;
        // A cancelled waiter sets `queue_only`, so that it cannot release a lock that its own retry
        // was granted meanwhile.
        if !release.queue_only && lock.holder.as_ref().is_some_and(is_caller) {
            lock.holder = None;
            changed = true;
            self.advance_queue(&release.name, &mut lock)?;
        }
        self.store_and_report(&release.name, &release.owner, &old, lock, changed)
    }

    /// Refuses a transaction whose guard does not hold.
    pub(super) fn check_guard(&mut self, txn: &Txn) -> OpResult<()> {
        let Some((name, grant)) = txn.guard() else { return Ok(()) };
        self.check_owned(name)?;
        // The current grant, as (token, holder, lease). A *slot* is a key with a lease that stands
        // for a member of an election or semaphore; its revision is its token.
        let held = if grant.is_slot {
            let slot = self.lookup(name)?.visible.filter(|slot| slot.entry.lease.0 != 0);
            slot.map(|slot| (slot.entry.revision.0, slot.entry.lease.0, slot.entry.lease))
        } else {
            let lock = self.current_lock_state(name)?;
            lock.is_held().then(|| (lock.token.0, owner_hash(&lock.owner), lock.lease))
        };
        let named =
            held.filter(|(token, holder, _)| (*token, *holder) == (grant.token, grant.holder));
        let (token, _, lease) = named.ok_or(Refusal::LockNotHeld)?;
        // `has_stale_locks` is false while an upgrade keeps the rules of an earlier release.
        if (grant.is_slot || self.has_stale_locks()) && self.is_stale(token, lease)? {
            return Err(Refusal::LockNotHeld.into());
        }
        Ok(())
    }

    fn has_stale_holder(&self, lock: &LockRecord) -> Result<bool> {
        match &lock.holder {
            Some(holder) if self.has_stale_locks() => {
                self.is_stale(holder.token, LeaseId(holder.lease))
            }
            _ => Ok(false),
        }
    }

    /// Whether locks can be stale. During an upgrade, the range keeps the apply version (the
    /// command semantics) of the earlier release, in which they cannot.
    pub(super) fn has_stale_locks(&self) -> bool {
        self.sessions.apply_version >= STALE_LOCKS_APPLY_VERSION
    }

    /// Handles a lock that is due in the expiry index. Passes it to the next waiter, or indexes it
    /// at its current expiry.
    pub(super) fn expire_lock_if_due(&mut self, name: &Bytes) -> Result<()> {
        let old = LockRecord { indexed_ms: 0, ..self.lock(name)? };
        let mut lock = old.clone();
        self.advance_queue(name, &mut lock)?;
        self.set_lock(name, &old, lock)
    }

    /// Removes the holder and the waiters that depended on a lease that has ended.
    pub(super) fn remove_lease_contenders(&mut self, name: &Bytes, id: LeaseId) -> Result<()> {
        let old = self.lock(name)?;
        let mut lock = old.clone();
        lock.waiters.retain(|contender| contender.lease != id.0);
        if lock.holder.as_ref().is_some_and(|contender| contender.lease == id.0) {
            lock.holder = None;
        }
        self.advance_queue(name, &mut lock)?;
        self.set_lock(name, &old, lock)
    }

    /// Removes an expired holder. A lock without a holder is granted to the first live waiter.
    fn advance_queue(&mut self, name: &Bytes, lock: &mut LockRecord) -> Result<()> {
        if let Some(holder) = &lock.holder
            && self.keeps_lock(holder)?
        {
            return Ok(());
        }
        lock.holder = None;
        while lock.holder.is_none() && !lock.waiters.is_empty() {
            let contender = lock.waiters.remove(0);
            if self.is_alive(&contender)? || defect!(LOCK_GRANTED_AFTER_EXPIRY) {
                self.grant(name, lock, contender);
            }
        }
        Ok(())
    }

    fn grant(&mut self, name: &Bytes, lock: &mut LockRecord, mut contender: Contender) {
        assert!(lock.holder.is_none(), "a lock has at most one holder");
        let token = self.next_revision();
        contender.token = token.0;
        if contender.lease == 0 {
            contender.expires_at_ms = self.buffer.clock_ms.saturating_add(contender.ttl_ms);
        }
        self.grants.push(LockGrant {
            name: name.clone(),
            owner: contender.owner.slice_ref(lock_secret(&contender.owner)),
            token,
            expires_at_ms: contender.expires_at_ms,
        });
        lock.holder = Some(contender);
    }

    /// Removes the expired waiters among those that `is_selected` selects.
    fn drop_dead_waiters(
        &self,
        lock: &mut LockRecord,
        is_selected: impl Fn(&Contender) -> bool,
    ) -> Result<()> {
        let mut kept = Vec::with_capacity(lock.waiters.len());
        for contender in std::mem::take(&mut lock.waiters) {
            if !is_selected(&contender) || self.is_alive(&contender)? {
                kept.push(contender);
            }
        }
        lock.waiters = kept;
        Ok(())
    }

    /// Whether the holder keeps the lock. An expired lease that is not removed yet, for example
    /// because a transaction has claimed it, keeps its locks as long as its keys. Otherwise a write
    /// that requires one of those keys could follow the next holder's grant.
    fn keeps_lock(&self, holder: &Contender) -> Result<bool> {
        if holder.lease != 0 && self.allows_cross_range() {
            return Ok(self.lease(LeaseId(holder.lease))?.is_some());
        }
        self.is_alive(holder)
    }

    fn is_alive(&self, contender: &Contender) -> Result<bool> {
        if contender.lease == 0 {
            return Ok(contender.expires_at_ms > self.buffer.clock_ms);
        }
        Ok(self.live_lease(LeaseId(contender.lease))?.is_some())
    }

    fn contender(&self, acquire: &LockAcquire) -> Contender {
        let by_ttl = acquire.lease == 0;
        Contender {
            owner: acquire.owner.clone(),
            token: 0,
            ttl_ms: acquire.ttl_ms,
            expires_at_ms: if by_ttl {
                self.buffer.clock_ms.saturating_add(acquire.ttl_ms)
            } else {
                0
            },
            lease: acquire.lease,
            value: acquire.value.clone(),
        }
    }

    /// Stores the lock and returns the relation of `owner` to it.
    fn store_and_report(
        &mut self,
        name: &Bytes,
        owner: &Bytes,
        old: &LockRecord,
        lock: LockRecord,
        changed: bool,
    ) -> OpResult<Outcome> {
        let (standing, expires_at_ms) =
            standing(&lock, owner).unwrap_or((LockOwnerStatus::Absent, 0));
        let state = state_of(&lock);
        self.set_lock(name, old, lock)?;
        Ok(Outcome::Lock(LockOutcome { standing, expires_at_ms, changed, state }))
    }

    /// Returns the current state of a lock, without changing it.
    pub(super) fn current_lock_state(&self, name: &Bytes) -> Result<LockState> {
        let mut lock = self.lock(name)?;
        if let Some(holder) = &lock.holder
            && !self.keeps_lock(holder)?
        {
            lock.holder = None;
        }
        Ok(state_of(&lock))
    }

    fn lock(&self, name: &Bytes) -> Result<LockRecord> {
        Ok(self.buffer.record(Family::Lock, name)?.unwrap_or_default())
    }

    /// Stores a lock that was `old`, and updates the expiry index and the attachments to leases.
    fn set_lock(&mut self, name: &Bytes, old: &LockRecord, mut lock: LockRecord) -> Result<()> {
        assert!(lock.holder.is_some() || lock.waiters.is_empty(), "a free lock has no waiters");
        let by_ttl = lock.holder.as_ref().filter(|holder| holder.lease == 0);
        let due_ms = by_ttl.map_or(0, |holder| holder.expires_at_ms);
        let keeps_index_entry = due_ms != 0 && old.indexed_ms != 0 && old.indexed_ms <= due_ms;
        lock.indexed_ms = if keeps_index_entry { old.indexed_ms } else { due_ms };
        if lock == *old {
            return Ok(());
        }
        if old.indexed_ms != lock.indexed_ms {
            if old.indexed_ms != 0 {
                self.buffer.remove_expiry(&ExpiryEntry::new(
                    old.indexed_ms,
                    ExpirySubject::Lock(name.clone()),
                ));
            }
            if lock.indexed_ms != 0 {
                self.buffer.add_expiry(
                    &ExpiryEntry::new(lock.indexed_ms, ExpirySubject::Lock(name.clone())),
                    LeaseId(0),
                );
            }
        }
        let before = leases(old);
        let after = leases(&lock);
        for id in after.iter().filter(|id| !before.contains(id)) {
            self.attach(*id, &Attachment::Lock(name.clone()))?;
        }
        for id in before.iter().filter(|id| !after.contains(id)) {
            self.detach(*id, &Attachment::Lock(name.clone()))?;
        }
        let value = lock.holder.is_some().then(|| encode_record(&lock));
        self.buffer.set(Family::Lock, name.clone(), value);
        Ok(())
    }

    fn check_contender_lease(&self, name: &Bytes, id: LeaseId, lock: &LockRecord) -> OpResult<()> {
        if id.0 == 0 {
            return Ok(());
        }
        let record = self.live_lease(id)?.ok_or(Refusal::LeaseNotFound)?;
        let limit = RANGE_DELETE_KEYS_MAX as u64;
        if leases(lock).contains(&id) {
            return Ok(());
        }
        self.check_eighth(id, name)?;
        if record.attached >= limit {
            return Err(Refusal::LeaseFull { limit }.into());
        }
        Ok(())
    }
}

/// Returns the leases of a lock's holder and waiters, each once.
fn leases(lock: &LockRecord) -> Vec<LeaseId> {
    let mut leases: Vec<LeaseId> =
        lock.holder.iter().chain(&lock.waiters).map(|contender| LeaseId(contender.lease)).collect();
    leases.retain(|id| id.0 != 0);
    leases.sort_unstable();
    leases.dedup();
    leases
}

/// Whether a holder or waiter is `owner`. Only the secret part of the ID is compared.
fn has_owner(contender: &Contender, owner: &[u8]) -> bool {
    lock_secret(&contender.owner) == lock_secret(owner)
}

/// Returns the relation of `owner` to a lock, and its expiry; none if it neither holds nor waits.
fn standing(lock: &LockRecord, owner: &Bytes) -> Option<(LockOwnerStatus, u64)> {
    if let Some(holder) = lock.holder.as_ref().filter(|holder| has_owner(holder, owner)) {
        return Some((
            LockOwnerStatus::Held { token: Revision(holder.token) },
            holder.expires_at_ms,
        ));
    }
    let (ahead, waiter) = (0..).zip(&lock.waiters).find(|(_, waiter)| has_owner(waiter, owner))?;
    Some((LockOwnerStatus::Waiting { ahead }, waiter.expires_at_ms))
}

/// Returns the public state of a lock.
pub(crate) fn state_of(lock: &LockRecord) -> LockState {
    let waiters = lock.waiters.len() as u64;
    match &lock.holder {
        None => LockState { waiters, ..LockState::default() },
        Some(holder) => LockState {
            owner: holder.owner.clone(),
            token: Revision(holder.token),
            value: holder.value.clone(),
            expires_at_ms: holder.expires_at_ms,
            lease: LeaseId(holder.lease),
            waiters,
        },
    }
}
