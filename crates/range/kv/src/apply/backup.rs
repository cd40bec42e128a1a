//! Applies the commands of backups and restores to a range (one shard).
//!
//! A backup reads a *cut*: one revision of each range, which together form a consistent state. The
//! command `Mark` returns this range's revision for a cut. It can also store a *kept mark*, which
//! protects the history from that revision on against compaction, until the mark expires or its
//! *holder*, a backup schedule, releases it.
//!
//! A restore uses four commands. `Suspend` makes the range reject clients, `Import` loads the data,
//! `Advance` raises the revision to a minimum (the *floor*), and `Resume` admits clients again. All
//! but `Import` carry an *order*, a fencing number. For example, once the range has seen `Resume`
//! with order 6, it ignores a delayed `Suspend` with order 5 from a previous coordinator.

use std::sync::Arc;

use bytes::Bytes;
use holdfast_lsm::Family;
use holdfast_model::Revision;

use super::{Applier, OpResult};
use crate::audit;
use crate::backup_state::{BackupState, KeptMark};
use crate::command::{
    Advance, KEPT_MARKS_MAX, MARK_KEEP_MS_MAX, Mark, Operation, REVISION_MAX, ReleaseMarks, Resume,
    Suspend,
};
use crate::records::{BACKUP, encode_record};
use crate::write_buffer::Visit;
use crate::{Error, Outcome, Refusal, Result};

/// Maximum number of records that are read to find out whether a range is empty.
const EMPTY_CHECK_RECORDS_MAX: usize = 256 << 10;

// `Applier` is the state of a range (one shard) while a batch of log entries is applied. An
// `OpResult` fails with a `Refusal` for the client, or with a storage error.
impl Applier<'_> {
    /// Applies an operation of a backup or a restore; `None` for any other one.
    pub(super) fn backup_operation(&mut self, operation: &Operation) -> Option<OpResult<Outcome>> {
        Some(match operation {
            Operation::Mark(mark) => self.keep_mark(mark),
            Operation::ReleaseMarks(release) => self.release_marks(release),
            Operation::Suspend(suspend) => self.suspend(suspend),
            Operation::Resume(resume) => Ok(self.resume(resume)),
            Operation::Advance(advance) => self.advance(advance),
            Operation::Import(import) => self.import(import),
            // A restore makes leases *stale*, so that they cannot be renewed. The first command
            // returns digests of the leases for comparison, and the second makes chosen ones
            // renewable again.
            Operation::DigestLeases(digest) => self.digest_leases(digest),
            Operation::ConfirmLeases(confirm) => self.confirm_leases(confirm),
            _ => return None,
        })
    }

    /// Applies any other operation in a suspended range.
    pub(super) fn while_suspended(&mut self, operation: &Operation) -> OpResult<Outcome> {
        match operation {
            Operation::Configure(configure) => self.configure(configure),
            Operation::Noop(()) => Ok(Outcome::Noop),
            Operation::Expire(_) => Ok(Outcome::Expired { keys: 0, more: false }),
            _ => Err(Refusal::Suspended.into()),
        }
    }

    /// Returns the range's state for the cut with the ID `mark.cut`. If the command names a holder,
    /// it also keeps a mark for `keep_ms`. The holder's marks of other cuts are dropped, except
    /// that of the cut with the ID `retain_cut`.
    fn keep_mark(&mut self, mark: &Mark) -> OpResult<Outcome> {
        let marked = self.marked()?;
        if mark.holder.is_empty() {
            return Ok(marked);
        }
        let expires_at_ms = self.buffer.clock_ms.saturating_add(mark.keep_ms.min(MARK_KEEP_MS_MAX));
        let is_same = |kept: &KeptMark| kept.holder == mark.holder && kept.cut == mark.cut;
        self.drop_marks(|kept| {
            kept.holder == mark.holder && !is_same(kept) && !is_retained(kept, mark.retain_cut)
        });
        if mark.keep_ms == 0 {
            return Ok(marked);
        }
        let revision = self.buffer.revision.0;
        if audit::checks_invariants() {
            let newest_kept = self.backup.kept.last().map_or(0, |kept| kept.revision);
            let is_newest = revision >= newest_kept.max(self.compacted.0);
            assert!(is_newest, "the oldest revision that must stay readable never decreases");
        }
        let kept = &mut self.backup_mut().kept;
        match kept.iter_mut().find(|kept| is_same(kept)) {
            // This is a retry. The caller may have received the outcome of either command, so the
            // older revision stays.
            Some(same) => same.expires_at_ms = same.expires_at_ms.max(expires_at_ms),
            None => {
                // A copy, which does not keep the log entry in memory.
                let holder = Bytes::copy_from_slice(&mark.holder);
                kept.push(KeptMark { holder, cut: mark.cut, revision, expires_at_ms });
            }
        }
        // Evict the mark that expires first, so that the short-lived marks of snapshot reads do not
        // displace those of backups. Never evict the last mark, which this command acknowledges.
        if kept.len() > KEPT_MARKS_MAX
            && let Some(first) = (0..kept.len() - 1).min_by_key(|at| kept[*at].expires_at_ms)
        {
            kept.remove(first);
        }
        // Lets the leader schedule the mark's expiry.
        self.buffer.earliest_due_ms = self.buffer.earliest_due_ms.min(expires_at_ms);
        Ok(marked)
    }

    fn release_marks(&mut self, release: &ReleaseMarks) -> OpResult<Outcome> {
        let marked = self.marked()?;
        self.drop_marks(|kept| {
            (release.holder.is_empty() || kept.holder == release.holder)
                && !is_retained(kept, release.retain_cut)
        });
        Ok(marked)
    }

    /// Returns the range's revision, its replicated clock, its `span` of key hashes, and its
    /// unfinished transactions across ranges: the prepared ones (`parts`), and those whose commit
    /// it has recorded (`decisions`).
    fn marked(&self) -> OpResult<Outcome> {
        let span = self.require_config()?.span;
        Ok(Outcome::Marked {
            revision: self.buffer.revision,
            clock_ms: self.buffer.clock_ms,
            span,
            parts: self.transactions.parts.iter().map(|part| part.attempt.id).collect(),
            // Whether the TTL of a key has passed since a prepared transaction read it.
            has_overdue_part: self.transactions.parts.has_overdue(self.buffer.clock_ms),
            decisions: self.transactions.decisions.keys().copied().collect(),
        })
    }

    /// Drops the kept marks whose time has passed.
    pub(super) fn expire_marks(&mut self) {
        let clock_ms = self.buffer.clock_ms;
        self.drop_marks(|kept| kept.expires_at_ms <= clock_ms);
    }

    fn drop_marks(&mut self, is_dropped: impl Fn(&KeptMark) -> bool) {
        if self.backup.kept.iter().any(&is_dropped) {
            self.backup_mut().kept.retain(|kept| !is_dropped(kept));
        }
    }

    fn suspend(&mut self, suspend: &Suspend) -> OpResult<Outcome> {
        if self.accept_order(suspend.order) && !self.backup.is_suspended {
            self.backup_mut().is_suspended = true;
            self.ends_watches = true;
        }
        // Only the replica that responds to the client needs this costly check.
        let is_empty = self.responds && self.is_empty()?;
        Ok(self.restore_status(is_empty))
    }

    fn resume(&mut self, resume: &Resume) -> Outcome {
        if self.accept_order(resume.order) && self.backup.is_suspended {
            let clock_ms = self.buffer.clock_ms;
            let backup = self.backup_mut();
            backup.is_suspended = false;
            backup.cursor = Bytes::new();
            backup.has_imported_users = false;
            backup.resumed_at_ms = clock_ms;
            // Anything may have expired during the suspension, so make the leader check.
            self.buffer.earliest_due_ms = self.buffer.earliest_due_ms.min(clock_ms);
            self.buffer.earliest_urgent_ms = self.buffer.earliest_urgent_ms.min(clock_ms);
        }
        self.restore_status(false)
    }

    fn advance(&mut self, advance: &Advance) -> OpResult<Outcome> {
        if advance.floor > REVISION_MAX {
            return Err(Refusal::Malformed { what: "revision floor exceeds 2^62" }.into());
        }
        if !self.accept_order(advance.order) {
            return Ok(self.restore_status(false));
        }
        if advance.outdates_leases && advance.floor > self.backup.stale_below {
            self.backup_mut().stale_below = advance.floor;
        }
        let floor = Revision(advance.floor);
        let is_new = floor > self.compacted;
        // A retry must not drop the marks that were made since the first attempt.
        self.drop_marks(|kept| is_new || kept.revision < floor.0);
        if is_new {
            // A keyspace that is being created has no history. A recovery sends order 0, and all
            // other advances are for suspended ranges.
            let is_creation = self.buffer.revision == Revision(1)
                && advance.order != 0
                && !self.backup.is_suspended;
            self.has_unknown_deletion_times |= !is_creation;
            let has_no_deletions = self.backup.has_no_deletions(self.buffer.revision);
            self.buffer.revision = self.buffer.revision.max(floor);
            if has_no_deletions {
                self.backup_mut().undeleted_revision = self.buffer.revision.0;
            }
            self.compact_to(floor);
            self.ends_watches = true;
        }
        Ok(self.restore_status(false))
    }

    /// Stores the fencing number of a command. Returns false if the command is outdated.
    pub(super) fn accept_order(&mut self, order: u64) -> bool {
        if order > self.backup.order {
            self.backup_mut().order = order;
        }
        order == 0 || order == self.backup.order
    }

    /// Returns the state that every command of a restore reports.
    pub(super) fn restore_status(&self, is_empty: bool) -> Outcome {
        Outcome::Filled {
            suspended: self.backup.is_suspended,
            cursor: self.backup.cursor.clone(),
            revision: self.buffer.revision,
            clock_ms: self.buffer.clock_ms,
            is_empty,
            compacted: self.compacted,
            parts: self.transactions.parts.len() as u64,
        }
    }

    /// Whether the range is known to have no live keys, leases, locks, users or roles.
    fn is_empty(&mut self) -> Result<bool> {
        if self.auth.users().next().is_some() || self.auth.roles().next().is_some() {
            return Ok(false);
        }
        self.buffer.limit_scans(Some(EMPTY_CHECK_RECORDS_MAX));
        let found = self.has_records();
        self.buffer.limit_scans(None);
        match found {
            Err(Error::Canceled) => Ok(false),
            found => found.map(|has_records| !has_records),
        }
    }

    fn has_records(&self) -> Result<bool> {
        // Lease IDs and lock names are shorter than this.
        let end = Bytes::from(vec![u8::MAX; holdfast_model::limits::NAME_BYTES_MAX + 1]);
        for family in [Family::Lease, Family::Lock] {
            if !self.buffer.records(family, (Bytes::new(), end.clone()), 1)?.is_empty() {
                return Ok(true);
            }
        }
        let mut is_found = false;
        self.buffer.scan(&Bytes::new(), &Bytes::new(), self.buffer.revision, |entry| {
            is_found = !entry.is_expired(self.buffer.clock_ms) && self.owns(&entry.key);
            Ok(if is_found { Visit::Stop } else { Visit::Continue })
        })?;
        Ok(is_found)
    }

    pub(super) fn backup_mut(&mut self) -> &mut BackupState {
        self.backup_changed = true;
        Arc::make_mut(self.backup.to_mut())
    }

    /// Stores the state if it has changed.
    pub(super) fn store_backup(&mut self) {
        if self.backup_changed {
            self.buffer.set(Family::Meta, BACKUP, Some(encode_record(&**self.backup)));
        }
    }
}

fn is_retained(kept: &KeptMark, retain_cut: u64) -> bool {
    retain_cut != 0 && kept.cut == retain_cut
}
