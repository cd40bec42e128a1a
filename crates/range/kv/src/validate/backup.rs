//! Validates the commands of backups and restores before they are proposed to Raft.
//!
//! `Mark` retains a revision for a backup schedule (its *holder*), `Import` loads saved data, and
//! `Advance` raises the revision to a minimum, its *floor*. Each import has a *cursor*, its
//! position in the data, and names the previous cursor in `after`.
//!
//! An import either adds single records of users and roles (`auth`), or replaces all of them
//! (`auth_set`). Its `token_key` is the random key that will sign their tokens.

use holdfast_model::limits::NAME_BYTES_MAX;
use holdfast_model::millis;

use super::{Limits, ValidationResult, at_least, at_most, lease, too_large, too_small, violation};
use crate::command::{
    AUTH_TOKEN_KEY_BYTES, IMPORT_CURSOR_BYTES_MAX, IMPORT_RECORDS_MAX, Import, KeyVersion,
    MARK_HOLDER_BYTES_MAX, MARK_KEEP_MS_MAX, Mark, REVISION_MAX, SavedLease,
};

impl Limits {
    /// Checks everything about an import that does not depend on the state of the range.
    pub(crate) fn import(&self, import: &Import) -> ValidationResult {
        at_most("number of records to import", IMPORT_RECORDS_MAX, import.records())?;
        at_most("import cursor size in bytes", IMPORT_CURSOR_BYTES_MAX, import.cursor.len())?;
        if import.cursor <= import.after {
            return violation("the cursor of an import must sort after the previous cursor");
        }
        bounded("revision", import.revision)?;
        bounded("compact revision", import.compact_revision)?;
        if let Some(set) = &import.auth_set {
            bounded("auth revision", set.revision)?;
            self.auth_set(set)?;
            if !import.auth.is_empty() {
                return violation("an import cannot both add auth records and replace all users");
            }
        }
        if import.has_users() {
            at_least("token key size in bytes", AUTH_TOKEN_KEY_BYTES, import.token_key.len())?;
            at_most("token key size in bytes", AUTH_TOKEN_KEY_BYTES, import.token_key.len())?;
        }
        import.leases.iter().try_for_each(|saved| self.saved_lease(saved))?;
        import.versions.iter().try_for_each(|version| self.key_version(version))
    }

    /// The shortest TTL does not apply: the lease may be from a cluster with other settings.
    fn saved_lease(&self, saved: &SavedLease) -> ValidationResult {
        lease(saved.id)?;
        at_most("lease owner size in bytes", NAME_BYTES_MAX, saved.owner.len())?;
        within("lease TTL in milliseconds", millis(self.lease_ttl_max), saved.ttl_ms)
    }

    fn key_version(&self, version: &KeyVersion) -> ValidationResult {
        self.key(&version.key)?;
        self.value(&version.value)?;
        within("revision", REVISION_MAX, version.revision)?;
        if !version.is_deletion() {
            return within("create revision", version.revision, version.create_revision);
        }
        let fields = [version.create_revision, version.lease_id, version.expires_at_ms];
        if fields != [0; 3] || !version.value.is_empty() {
            return violation("a deletion (version 0) must have only a key and a revision");
        }
        Ok(())
    }
}

pub(super) fn mark(mark: &Mark) -> ValidationResult {
    at_most("mark holder size in bytes", MARK_HOLDER_BYTES_MAX, mark.holder.len())?;
    if mark.keep_ms > MARK_KEEP_MS_MAX {
        return too_large("time to keep a mark in milliseconds", MARK_KEEP_MS_MAX, mark.keep_ms);
    }
    Ok(())
}

pub(super) fn floor(floor: u64) -> ValidationResult {
    bounded("revision floor", floor)
}

/// Checks a revision for which 0 is allowed.
fn bounded(what: &'static str, revision: u64) -> ValidationResult {
    if revision > REVISION_MAX { too_large(what, REVISION_MAX, revision) } else { Ok(()) }
}

/// Checks a number from 1 to `limit`.
fn within(what: &'static str, limit: u64, given: u64) -> ValidationResult {
    match given {
        0 => too_small(what, 1, given),
        given if given > limit => too_large(what, limit, given),
        _ => Ok(()),
    }
}
