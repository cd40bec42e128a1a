//! Applies the attachments of keys to leases of other ranges (shards).
//!
//! A lease lists its keys as *attachments*, in its own range. A key is *remote* if it is in another
//! range, from the start or after a split. For example, lease 7 is in range 1, and `b` in range 2:
//!
//! 1. `put b` with lease 7 is a transaction, in which range 1 runs `Attach`.
//! 2. If `b` is overwritten or deleted, range 1 does not learn of it. The attachment is *stale*.
//! 3. When lease 7 expires or is revoked, it is only marked as *ended*. It cannot be renewed,
//!    attached to or granted then.
//! 4. The leader of range 1 *sweeps* it: a transaction runs `Unbind` in range 2, which deletes `b`
//!    if it still names the lease, and `Detach` in range 1. `EndSweep` then removes the lease.
//!
//! A live lease is swept too whenever its attachments have doubled, which drops the stale ones.
//!
//! Invariant: every key that names a lease is among that lease's attachments. A restore or a
//! recovery can break it, and is therefore followed by a *repair* of every range.

use std::sync::Arc;

use bytes::Bytes;
use holdfast_env::defect;
use holdfast_lsm::Family;
use holdfast_model::limits::RANGE_DELETE_KEYS_MAX;
use holdfast_model::{LeaseId, Span};

use super::{Applier, OpResult};
use crate::command::{
    EndSweep, LeaseAction, LeaseStep, REMOTE_LEASES_APPLY_VERSION, Repair, TxnOperation, TxnStep,
};
use crate::records::{
    Attachment, LeaseRecord, SWEEP, attachment_from_key, attachment_key, attachments_of,
    attempt_key, encode_record,
};
use crate::write_buffer::Visit;
use crate::{Outcome, Refusal, Result};

/// Smallest number of attachments at which a live lease is swept.
const SWEPT_ATTACHMENTS_MIN: u64 = 64;

impl Applier<'_> {
    pub(super) fn allows_remote_leases(&self) -> bool {
        self.sessions.apply_version >= REMOTE_LEASES_APPLY_VERSION
    }

    pub(super) fn owns_lease(&self, id: LeaseId) -> bool {
        self.buffer.span.contains(id.position())
    }

    /// Runs a step in the range of its lease. Returns whether the key is a remote attachment. A
    /// step that `is_checked` has passed a dry run, and cannot be refused.
    pub(super) fn lease_step(&mut self, step: &LeaseStep, is_checked: bool) -> OpResult<bool> {
        let (id, attachment) = (LeaseId(step.lease), Attachment::Key(step.key.clone()));
        self.check_lease_owned(id)?;
        let record = attachment_key(id, &attachment);
        let was_attached = self.buffer.has_record(Family::Lease, &record)?;
        match step.action() {
            action @ (LeaseAction::Attach | LeaseAction::Reattach) => {
                let is_counted = was_attached || action == LeaseAction::Reattach;
                if !is_checked {
                    self.check_lease(id, if is_counted { id } else { LeaseId(0) })?;
                }
                if !was_attached {
                    self.attach(id, &attachment)?;
                }
            }
            LeaseAction::Detach if was_attached => self.detach(id, &attachment)?,
            // `defect!` is true only if a test enables the seeded bug of that name.
            LeaseAction::RequireEnded
                if self.lease(id)?.is_some_and(|lease| !lease.has_ended)
                    && !defect!(UNBOUND_WHILE_LIVE) =>
            {
                return Err(Refusal::LeaseExists.into());
            }
            _ => {}
        }
        Ok(was_attached && !self.owns(&step.key))
    }

    /// Requests a sweep of the leases that `steps`, which have just run, have made grow enough.
    pub(super) fn sweep_grown_leases(&mut self, steps: &[TxnStep]) -> Result<()> {
        for step in steps {
            if let Some(TxnOperation::Lease(step)) = &step.operation
                && step.action() == LeaseAction::Attach
                && let Some(LeaseRecord { attached, swept, .. }) =
                    self.lease(LeaseId(step.lease))?
            {
                // Stale attachments must not fill the lease.
                let halfway_to_limit = swept.midpoint(RANGE_DELETE_KEYS_MAX as u64);
                let threshold = (2 * swept).min(halfway_to_limit).max(SWEPT_ATTACHMENTS_MIN);
                if attached >= threshold && attached > swept {
                    self.set_sweep(LeaseId(step.lease), true);
                }
            }
        }
        Ok(())
    }

    /// Requests a sweep of a lease that is being renewed, if stale attachments may have filled it.
    pub(super) fn sweep_if_full(&mut self, id: LeaseId, lease: &LeaseRecord) {
        let may_have_remote_keys = self.allows_remote_leases() && self.buffer.span != Span::ALL;
        if may_have_remote_keys && lease.attached >= RANGE_DELETE_KEYS_MAX as u64 {
            self.set_sweep(id, true);
        }
    }

    /// Whether a lease has an attachment in another range.
    pub(super) fn has_remote_key(&self, id: LeaseId) -> Result<bool> {
        let mut has_remote_key = false;
        if self.allows_remote_leases() && self.buffer.span != Span::ALL {
            self.buffer.visit_records(Family::Lease, attachments_of(id), |record, _| {
                let attachment = attachment_from_key(&record)?;
                has_remote_key = matches!(attachment, Attachment::Key(key) if !self.owns(&key));
                Ok(if has_remote_key { Visit::Stop } else { Visit::Continue })
            })?;
        }
        Ok(has_remote_key)
    }

    /// Marks a lease as ended if it has a remote key. Returns whether it has one.
    pub(super) fn end_if_remote(&mut self, id: LeaseId, lease: &LeaseRecord) -> Result<bool> {
        let has_remote_key = self.has_remote_key(id)? && !defect!(REMOTE_KEYS_FORGOTTEN);
        if has_remote_key {
            let expires_at_ms = lease.expires_at_ms.min(self.buffer.clock_ms);
            self.set_lease(
                id,
                Some(&LeaseRecord { expires_at_ms, has_ended: true, ..lease.clone() }),
            );
            self.set_sweep(id, true);
        }
        Ok(has_remote_key)
    }

    pub(super) fn end_sweep(&mut self, sweep: &EndSweep) -> OpResult<Outcome> {
        let id = LeaseId(sweep.lease);
        self.check_lease_owned(id)?;
        match self.lease(id)? {
            Some(lease) if lease.has_ended => self.revoke(id, &lease).map(drop)?,
            Some(lease) if self.transactions.sweeps.contains(&id) => {
                self.set_lease(id, Some(&LeaseRecord { swept: lease.attached, ..lease }));
                self.set_sweep(id, false);
            }
            _ => self.set_sweep(id, false),
        }
        Ok(Outcome::Noop)
    }

    pub(super) fn set_sweep(&mut self, id: LeaseId, is_due: bool) {
        if self.transactions.sweeps.contains(&id) == is_due {
            return;
        }
        let sweeps = Arc::make_mut(&mut self.transactions.to_mut().sweeps);
        if is_due {
            sweeps.insert(id);
        } else {
            sweeps.remove(&id);
        }
        let record: Option<Bytes> = is_due.then(|| encode_record(&id.0));
        self.buffer.set(Family::Meta, attempt_key(SWEEP, id.0), record);
    }

    /// Drops the sweeps of the leases that a new span has left to another range.
    pub(super) fn drop_foreign_sweeps(&mut self) {
        for &id in self.transactions.sweeps.clone().iter() {
            self.set_sweep(id, self.owns_lease(id));
        }
    }

    pub(super) fn repair(&mut self, repair: &Repair) -> OpResult<Outcome> {
        if !self.allows_remote_leases() {
            return Err(Refusal::NotReady.into());
        }
        if repair.is_complete && repair.floor > self.backup.repaired_floor {
            let backup = self.backup_mut();
            backup.repaired_floor = repair.floor;
            backup.has_unattached_keys &= repair.floor < backup.repair_floor;
        } else if repair.floor > self.backup.repair_floor {
            self.backup_mut().repair_floor = repair.floor;
        }
        Ok(Outcome::Noop)
    }
}
