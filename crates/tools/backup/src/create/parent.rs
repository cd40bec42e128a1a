//! Decides whether the next backup can be incremental, and finds its *parent*, the backup that it
//! builds on.
//!
//! An incremental backup can only be restored with its whole *chain*: the full backup and all
//! increments up to it. For example, Monday's backup is full, and Tuesday's is an increment.
//! Wednesday's builds on Tuesday's only if both still have all their files, with the right sizes
//! and no known damage. Otherwise it is a full backup.
//!
//! The cluster keeps a record of each *schedule*, a named series of backups. Only the *last
//! success*, the newest backup that this record lists as complete, can be the parent. No other
//! backup is certain to belong to the cluster's own history, and only for this one do the ranges
//! (shards) retain all later versions.
//!
//! The *store* is the directory or bucket with the backups, and the [`Job`] (the backup command)
//! reaches it through its `archive`. There, a backup consists of data files (*objects*) and a
//! *manifest* that lists them, and whose header is the *summary*. A `Listing` has only the names in
//! the cluster's directory, while a [`Catalog`] has the summaries of the backups.

use futures_util::{StreamExt, TryStreamExt, stream};
use holdfast_wire::v1::{BackupSchedule, UpdateScheduleRequest};

use super::destination::{Destination, was_last_written_to};
use super::{Job, condition};
use crate::catalog::Catalog;
use crate::format::{DAMAGED_SUFFIX, Manifest, Summary, backup_time_ms, is_object_name};
use crate::store::Listing;
use crate::{Error, Result};

/// Maximum number of backup directories that are listed concurrently.
const LISTINGS_IN_FLIGHT: usize = 16;

/// The state of the store before a backup.
pub struct StoreState {
    /// The last success, or the reason why no increment can follow it.
    pub parent: Result<Manifest, String>,
    /// Includes at least the parent's chain and all later backups.
    pub catalog: Catalog,
}

impl Job {
    /// Examines the store. Damage is recorded there, and reported to the cluster.
    pub(super) async fn examine_store(
        &self,
        destination: &Destination,
        schedule: &BackupSchedule,
        listing: &Listing,
    ) -> Result<StoreState> {
        let last = schedule.last.as_ref().map(|last| &last.backup);
        let mut damage = None;
        let reason = match last.filter(|last| backup_time_ms(last).is_some()) {
            None => format!("it is the first backup of schedule {}", self.schedule),
            Some(last) if !listing.directories.contains(last) => {
                // `is_here`: whether the last backup was written to this store's address, if that
                // is known. The caller reports such a store if it is empty, so no warning is needed
                // then.
                let is_here = was_last_written_to(schedule, &destination.address);
                if is_here.is_none_or(|is_here| is_here && *listing != Listing::default()) {
                    self.warn(format!("the last backup, {last}, is missing from the store"));
                }
                format!("the last chain cannot be continued: this store lacks backup {last}")
            }
            Some(last) => match self.intact_chain(&destination.cluster, last).await {
                Ok(state) => {
                    self.report_changes(schedule, listing, &state.catalog).await?;
                    return Ok(state);
                }
                Err(error) => {
                    damage = Some(error.clone()).filter(Error::is_damage);
                    self.reason_for_full(error)?
                }
            },
        };
        let catalog = Catalog::load(&self.archive, &destination.cluster).await?;
        // The report to the cluster on the schedule's damage and verifications.
        let mut store_report = condition::store_report(&catalog, &self.schedule);
        if let Some(damage) = damage {
            self.warn(format!("the last chain is damaged: {damage}"));
            if let Err(error) = catalog.record_damage(&damage).await {
                self.warn(format!("the damage was not recorded in the store: {error}"));
            }
            store_report.damage = Some(condition::status_text(&damage.to_string()));
        }
        self.report(store_report).await;
        Ok(StoreState { parent: Err(reason), catalog })
    }

    /// Fails unless `last` and all backups that it needs have their objects, and no known damage.
    async fn intact_chain(&self, cluster: &str, last: &str) -> Result<StoreState> {
        let manifest = self.archive.manifest(cluster, last).await?;
        // `first` is the oldest backup to load, normally the start of the chain. Version 0.2.0 did
        // not record the number of the cluster's recoveries and rollbacks (`has_lineage`), so these
        // must be derived from all earlier backups.
        let first = if manifest.summary.has_lineage { manifest.summary.chain.as_str() } else { "" };
        let catalog = Catalog::load_from(&self.archive, cluster, first).await?;
        catalog.damage(last).map_or(Ok(()), Err)?;
        // `last` and all backups before it in its chain.
        let needed = catalog.chain_up_to(last)?;
        let checks: Vec<_> = needed.iter().map(|one| self.check_objects(&one.summary)).collect();
        stream::iter(checks).buffered(LISTINGS_IN_FLIGHT).try_collect::<()>().await?;
        Ok(StoreState { parent: Ok(manifest), catalog })
    }

    /// Checks the sizes of a backup's objects. Its manifest is read only if their sum is wrong.
    async fn check_objects(&self, backup: &Summary) -> Result<()> {
        if backup.bytes == 0 {
            return Ok(());
        }
        let objects = self.archive.store().list(&backup.directory()).await?.objects;
        let sizes = objects.iter().filter(|one| is_object_name(&one.name)).map(|one| one.bytes);
        if sizes.sum::<u64>() == backup.bytes {
            return Ok(());
        }
        let manifest = self.archive.manifest(&backup.cluster, &backup.id).await?;
        let damaged = self.archive.objects(&manifest)?.check_sizes().await?;
        damaged.into_iter().next().map_or(Ok(()), Err)
    }

    /// Turns `error` into the reason for a full backup. Fails instead if that backup would silently
    /// be the first one without encryption.
    fn reason_for_full(&self, error: Error) -> Result<String> {
        match error {
            Error::WrongKey { needed, .. } if self.archive.key().is_none() => {
                Err(Error::Invalid(format!(
                    "the last backup of schedule {0} is encrypted with key {needed}, but no key \
                     was given; pass --backup-key, or run `holdfast backup forget {0}` to continue \
                     without encryption",
                    self.schedule
                )))
            }
            Error::WrongKey { .. } => Ok("the key has changed".to_owned()),
            error => Ok(format!("the last chain cannot be continued: {error}")),
        }
    }

    /// Reports changes that offline commands, such as a verification or pruning, have made in the
    /// store. Chains before `chain` are read only if the store and the cluster disagree about
    /// damage.
    async fn report_changes(
        &self,
        schedule: &BackupSchedule,
        listing: &Listing,
        chain: &Catalog,
    ) -> Result<()> {
        // The cluster's record of the schedule's damage and verifications.
        let Some(known) = &schedule.condition else { return Ok(()) };
        let has_damage = listing.objects.iter().any(|one| one.name.ends_with(DAMAGED_SUFFIX));
        let verified_ms = condition::verified_ms(chain, &self.schedule);
        // True if only one of the store and the cluster records damage.
        if has_damage == known.damage.is_empty() {
            let all = Catalog::load(&self.archive, chain.cluster()).await?;
            self.report(condition::store_report(&all, &self.schedule)).await;
        } else if verified_ms > known.verified_cut_wall_ms {
            let verified_cut_wall_ms = Some(verified_ms);
            self.report(UpdateScheduleRequest { verified_cut_wall_ms, ..Default::default() }).await;
        }
        Ok(())
    }
}
