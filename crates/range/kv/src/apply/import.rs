//! Applies `Import`, the command that loads leases, versions of keys, and users into a range (one
//! shard). It serves restores from a backup, and *migrations*, which copy the data of an etcd
//! cluster.
//!
//! The data arrives in many imports, any of which may be retried. So the range stores a *cursor*,
//! an opaque progress marker. For example, an import with `after: A, cursor: B` is applied only if
//! the range's cursor is `A`, and sets it to `B`. Its retry finds `B`, and changes nothing. Both
//! return `restore_status`: the cursor, the revision, and whether the range is suspended. Its
//! argument `is_empty` matters only for the command that suspends a range, and is `false` here.
//!
//! Rules:
//! * The range must be *suspended*, which means that it rejects clients. That flag and the cursor
//!   are in `self.backup`.
//! * Versions keep their original revisions, but those of each key must ascend. A range at revision
//!   90 accepts key `a` at revision 40, unless `a` was written or deleted at 40 or later.
//! * Replicas drop deletions below the compacted revision at different times, and could disagree on
//!   that check. So a version below that revision is rejected without reading the key, unless the
//!   range has never stored a deletion.
//! * The lease of a version must exist if it is in this range, even if etcd has revoked it since. A
//!   migration can later remove a lease without keys, which creates no revision.
//! * A migration can also raise the revision and the compacted revision.
//!
//! A batch with versions below the range's revision invalidates the storage engine's cache of
//! records, and becomes visible record by record. No client sees that, because the range is
//! suspended.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use holdfast_model::{LeaseId, Revision};

use super::data::lease_of;
use super::{Applier, OpResult};
use crate::auth::{AuthRecordId, AuthStore};
use crate::command::{Import, KeyVersion};
use crate::validate::Limits;
use crate::{Entry, EventKind, Outcome, Refusal};

const FOREIGN_KEY: &str = "a key to import is outside the span of the range";
const REMOTE_LEASE: &str = "a key to import has a lease of another range, which requires cluster \
                            version 7; finish the upgrade, or restore into fewer ranges";
const NOT_ASCENDING: &str = "a version to import is not newer than the last version of its key";
const COMPACTED: &str = "a version to import is older than the compacted revision of a range that \
                         was in use; import into a new keyspace";

// `Applier` is the state of a range (one shard) while a batch of log entries is applied. An
// `OpResult` fails with a `Refusal` for the client, or with a storage error.
impl Applier<'_> {
    pub(super) fn import(&mut self, import: &Import) -> OpResult<Outcome> {
        self.require_config()?;
        // This check comes first, so that a caller can query the cursor of any range without
        // changing it.
        if import.after != self.backup.cursor {
            return Ok(self.restore_status(false));
        }
        if !self.backup.is_suspended {
            return Err(Refusal::NotSuspended.into());
        }
        // A transaction across ranges is prepared here, holds locks, and may still write. The
        // caller can retry once it has finished.
        if let Some(part) = self.transactions.parts.iter().next() {
            return Err(Refusal::Claimed { by: part.attempt.id, must_abort: false }.into());
        }
        let malformed = |_| Refusal::Malformed { what: "import breaks a limit or a rule" };
        Limits::default().import(import).map_err(malformed)?;
        let highest = import.versions.iter().map(|version| version.revision).max().unwrap_or(0);
        let newest = self.buffer.revision.max(Revision(highest.max(import.revision)));
        let compacted = Revision(import.compact_revision);
        if compacted > newest {
            return Err(Refusal::FutureRevision { newest }.into());
        }
        let mut touched = BTreeSet::new();
        let auth = self.imported_auth(import, &mut touched)?;
        let had_no_deletions = self.backup.has_no_deletions(self.buffer.revision);
        let savepoint = self.buffer.savepoint();
        if let Err(stop) = self.import_records(import, had_no_deletions) {
            self.buffer.roll_back(savepoint);
            return Err(stop);
        }
        self.buffer.release_savepoint(savepoint);
        self.buffer.revision = newest;
        if compacted > self.compacted {
            self.compact_to(compacted);
        }
        if let Some(auth) = auth {
            self.auth = Arc::new(auth);
            touched.iter().for_each(|part| self.store_auth(part));
        }
        let has_deletions = import.versions.iter().any(KeyVersion::is_deletion);
        let revision = self.buffer.revision.0;
        let mut leases = import.versions.iter().map(|version| LeaseId(version.lease_id));
        let has_remote_lease = leases.any(|id| id.0 != 0 && !self.owns_lease(id));
        let backup = self.backup_mut();
        if has_remote_lease {
            // The repair attaches these keys to their leases.
            backup.has_unattached_keys = true;
            backup.repair_floor = backup.repair_floor.max(backup.repaired_floor + 1);
        }
        // A copy, which does not keep the log entry in memory.
        backup.cursor = Bytes::copy_from_slice(&import.cursor);
        backup.has_imported_users |= import.has_users();
        // While the range stays at this revision, it is known never to have stored a deletion;
        // `u64::MAX` if it may have. Being at revision 1 would not prove that, because an import of
        // deletions may leave the range at 1.
        backup.undeleted_revision =
            if had_no_deletions && !has_deletions { revision } else { u64::MAX };
        self.has_imported = true;
        // The times of the imported deletions are unknown.
        self.has_unknown_deletion_times = true;
        Ok(self.restore_status(false))
    }

    /// Returns the users after the import, if it changes them.
    fn imported_auth(
        &self,
        import: &Import,
        touched: &mut BTreeSet<AuthRecordId>,
    ) -> Result<Option<AuthStore>, Refusal> {
        let Import { auth, auth_set, token_key, .. } = import;
        // Before the first import of users, clients may have been authorized by the old ones. The
        // auth revision must then increase, so that their commands in flight are rejected.
        let has_served = !self.backup.has_imported_users;
        match auth_set {
            Some(set) => self.auth.replaced_by(set, token_key, has_served, touched).map(Some),
            None if auth.is_empty() => Ok(None),
            None => self.auth.with_saved(auth, token_key, touched).map(Some),
        }
    }

    fn import_records(&mut self, import: &Import, had_no_deletions: bool) -> OpResult<()> {
        for lease in &import.leases {
            self.import_lease(lease)?;
        }
        for version in &import.versions {
            self.import_version(version, had_no_deletions)?;
        }
        import.removed_leases.iter().try_for_each(|id| self.remove_unused_lease(LeaseId(*id)))
    }

    fn import_version(&mut self, version: &KeyVersion, had_no_deletions: bool) -> OpResult<()> {
        let key = &version.key;
        let revision = Revision(version.revision);
        if !self.owns(key) {
            return Err(Refusal::Malformed { what: FOREIGN_KEY }.into());
        }
        if !had_no_deletions && revision < self.compacted {
            return Err(Refusal::Malformed { what: COMPACTED }.into());
        }
        let old = self.buffer.newest(key)?;
        let is_outdated = match &old {
            Some(old) => old.entry.revision >= revision,
            None => self.buffer.is_deleted_since(key, revision, !had_no_deletions)?,
        };
        if is_outdated {
            return Err(Refusal::Malformed { what: NOT_ASCENDING }.into());
        }
        let entry = Entry {
            key: key.clone(),
            value: version.value.clone(),
            revision,
            create_revision: Revision(version.create_revision),
            version: version.version,
            lease: LeaseId(version.lease_id),
            expires_at_ms: version.expires_at_ms,
        };
        let existed = old.is_some();
        let old_lease = lease_of(old.as_ref());
        let old_expiry = old.map_or(0, |old| old.entry.expires_at_ms);
        if entry.lease.0 == 0 || self.owns_lease(entry.lease) {
            self.check_lease(entry.lease, old_lease)?;
        } else if !self.allows_remote_leases() {
            return Err(Refusal::Malformed { what: REMOTE_LEASE }.into());
        }
        // Updates the expiry index, and the key's attachment to its lease.
        self.update_expiry_index(key, (old_expiry, old_lease), (entry.expires_at_ms, entry.lease));
        self.change_lease(key, old_lease, entry.lease)?;
        let kind = if version.is_deletion() { EventKind::Delete } else { EventKind::Put };
        self.buffer.import(kind, entry, version.ordinal, existed);
        Ok(())
    }
}
