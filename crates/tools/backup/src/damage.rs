//! Stores the results of verifications, as `.verified` and `.damaged` objects next to each backup.
//!
//! An incremental backup depends on all earlier backups back to its full backup, so their damage
//! counts as its own. A [`Catalog`] lists one cluster's backups in a *store*, a directory or
//! bucket. A backup is *sound* if no fault was found in it or in one that it depends on. A *chain*
//! is a full backup with its incremental ones.

use std::collections::BTreeSet;

use bytes::Bytes;
use holdfast_env::defect;

use crate::catalog::{Backup, Catalog};
use crate::format::DAMAGED_SUFFIX;
use crate::store::StoreError;
use crate::verify::Report;
use crate::{Error, Result};

impl Catalog {
    /// Returns the recorded damage of the backup `id`, or of one that it depends on.
    pub fn damage(&self, id: &str) -> Option<Error> {
        let previous = |id: &&str| Some(self.backup(id).ok()?.summary.previous.as_str());
        let mut needed = std::iter::successors(Some(id), previous);
        let damaged = needed.find(|id| self.damaged().contains(*id))?;
        let problem = "an earlier check found damage, which `holdfast backup verify` describes";
        Some(Error::corrupt(format!("backup {damaged}"), problem))
    }

    /// Records `error` in the store, if it is damage to one of the backups.
    ///
    /// # Errors
    /// The store cannot be written.
    pub async fn record_damage(&self, error: &Error) -> Result<()> {
        match self.faulty_backup(error).filter(|_| error.is_damage()) {
            Some(id) => self.mark_damaged(id, error).await,
            None => Ok(()),
        }
    }

    /// Returns the ID of the backup that contains the object which `error` refers to.
    pub(crate) fn faulty_backup(&self, error: &Error) -> Option<&str> {
        let (Error::Corrupt { object, .. }
        | Error::WrongKey { object, .. }
        | Error::TooNew { object, .. }
        | Error::Store(
            StoreError::Missing { object }
            | StoreError::Failed { object, .. }
            | StoreError::Archived { object, .. },
        )) = error
        else {
            return None;
        };
        // The location of a copy of the store can contain an ID too.
        let name = object.strip_prefix(&self.archive().location("")).unwrap_or(object);
        let ids = self.backups().iter().flat_map(|one| [&one.summary.id, &one.summary.previous]);
        let mut ids = ids.chain(self.unreadable().iter().map(|one| &one.id)).map(String::as_str);
        ids.find(|id| !id.is_empty() && name.contains(id))
    }

    /// Returns `ids`, and the backups that depend on one of them.
    pub(crate) fn dependents<'a>(
        &'a self,
        ids: impl IntoIterator<Item = &'a str>,
    ) -> BTreeSet<&'a str> {
        let mut dependents: BTreeSet<&str> = ids.into_iter().collect();
        for Backup { summary, .. } in self.backups() {
            if dependents.contains(&*summary.previous) {
                dependents.insert(&summary.id);
            }
        }
        dependents
    }

    /// Deletes the record that the backup `id` is damaged, if there is one.
    pub(crate) async fn forget_damage(&self, id: &str) -> Result<()> {
        if self.damaged().contains(id) {
            self.archive().store().delete(&self.damage_record(id)).await?;
        }
        Ok(())
    }

    async fn mark_damaged(&self, id: &str, error: &Error) -> Result<()> {
        // `defect!` is true only if a test enables the seeded bug: damage is not recorded.
        if !self.damaged().contains(id) && !defect!(DAMAGE_FORGOTTEN) {
            let content = Bytes::from(format!("{error}\n"));
            self.archive().store().put(&self.damage_record(id), content).await?;
        }
        Ok(())
    }

    fn damage_record(&self, id: &str) -> String {
        format!("{}/{id}{DAMAGED_SUFFIX}", self.cluster())
    }
}

/// Records the damage in `report`. `complete_at_ms` is set if the verification has read all data.
/// Then the sound backups whose content was hashed are recorded as verified, and the damage records
/// of repaired backups are deleted.
///
/// # Errors
/// The store cannot be written.
pub async fn record_verification(
    catalog: &Catalog,
    report: &Report,
    complete_at_ms: Option<u64>,
) -> Result<()> {
    for fault in report.faults.iter().filter(|fault| fault.error.is_damage()) {
        for id in &fault.backups {
            let backup = catalog.backup(id).ok();
            // Only the first affected backup of a chain is recorded. Later ones inherit the damage.
            if backup.is_none_or(|backup| !fault.backups.contains(&backup.summary.previous)) {
                catalog.mark_damaged(id, &fault.error).await?;
            }
            if backup.is_some_and(|backup| backup.is_verified) {
                // Only version 0.2.0 needs this, and a locked bucket may refuse it.
                let _ = catalog.archive().forget_verified(catalog.cluster(), id).await;
            }
        }
    }
    let Some(wall_ms) = complete_at_ms else { return Ok(()) };
    for verdict in report.backups.iter().filter(|verdict| verdict.is_sound) {
        catalog.forget_damage(&verdict.id).await?;
        let backup = catalog.backup(&verdict.id)?;
        if verdict.digest.is_some() && !backup.is_verified {
            catalog.archive().record_verified(&backup.summary, wall_ms).await?;
        }
    }
    Ok(())
}
