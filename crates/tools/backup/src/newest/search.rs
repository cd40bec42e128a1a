//! Chooses the backups from which to restore the newest undamaged data of some keys, and records
//! which backups it skips.
//!
//! Example: a *store* (a directory or bucket) has backups of Monday and Tuesday. It also has a
//! *salvage* of Wednesday: an emergency backup, read from single replicas without a quorum. A file
//! (*object*) of Tuesday's backup is corrupt. If skipping is allowed, Monday's backup becomes the
//! *base*, and the salvage is used for the shards of which it has newer data. The result,
//! `RestoreSources`, has both.
//!
//! Terms:
//! * A *cut* is a consistent state of the cluster. A `Snapshot` reads one keyspace at a cut. The
//!   [`Catalog`] lists the backups.
//! * A *span* is an interval of key hashes, such as that of one shard.
//! * The *system range* is the shard with the cluster's settings and users.
//! * A backup's `lineage` counts the disaster recoveries and rollbacks of the cluster before it.
//!   Its `rank` orders backups from old to new: by lineage, then by the revision of the system
//!   range, then by time.

use std::collections::BTreeSet;

use holdfast_env::defect;
use holdfast_model::Span;

use super::RestoreSources;
use crate::catalog::{BackupCut, Catalog};
use crate::format::KeyspaceSummary;
use crate::{Error, Result, Snapshot};

/// The condition that a cut has to meet.
pub(crate) type CutFilter<'s> = &'s (dyn Fn(&BackupCut<'_>) -> bool + Sync);

/// The criteria of one search, and the errors that it has skipped.
pub(crate) struct BackupSearch<'a, 's> {
    pub catalog: &'a Catalog,
    /// The keyspaces, and the part of each, that are needed.
    pub is_wanted: &'s (dyn Fn(&KeyspaceSummary) -> bool + Sync),
    pub span: Span,
    /// Whether their settings and the users are needed too.
    pub wants_system_range: bool,
    /// The latest time of a cut.
    pub at_ms: u64,
    /// Whether to fall back to an older backup if one cannot be read.
    pub may_skip: bool,
    /// The reasons why backups were skipped.
    pub skipped: Vec<Error>,
}

impl<'a> BackupSearch<'a, '_> {
    /// Records why a backup is skipped, or returns the error if skipping is not allowed.
    pub fn skip(&mut self, error: Error) -> Result<()> {
        if !self.may_skip {
            return Err(error);
        }
        self.skipped.push(error);
        Ok(())
    }

    /// Returns the *base* of a restore: the newest undamaged cut, or a salvage if there is none.
    pub async fn base(&mut self, is_suitable: CutFilter<'_>) -> Result<Option<BackupCut<'a>>> {
        let catalog = self.catalog;
        let mut skipped: BTreeSet<&str> = BTreeSet::new();
        let mut failed: Option<(BackupCut<'_>, Error)> = None;
        loop {
            let is_candidate = |one: &BackupCut<'_>| {
                !skipped.contains(&*one.backup.summary.id) && is_suitable(one)
            };
            let salvage =
                self.salvages().filter(is_candidate).max_by_key(|s| s.backup.summary.rank());
            let found = catalog.newest_readable(self.at_ms, is_candidate).or(salvage);
            // `defect!` is true only if a test enables the seeded bug: a salvage is preferred to a
            // cut just because it was taken later.
            if defect!(SALVAGE_WINS_BY_TIME) && salvage.is_some() {
                return Ok(found.into_iter().chain(salvage).max_by_key(|one| one.cut.wall_ms));
            }
            // Falling back to another backup of the same cut loses no data.
            if let Some((backup_cut, error)) = failed.take()
                && found.is_none_or(|found| !found.is_same_cut(&backup_cut))
            {
                self.skip(error)?;
            }
            let Some(found) = found else { return Ok(None) };
            let Err(error) = self.check(found).await else { return Ok(Some(found)) };
            skipped.insert(&found.backup.summary.id);
            // Also skip the backup with the faulty object, and the increments that build on it.
            skipped.extend(catalog.dependents(catalog.faulty_backup(&error)));
            failed = Some((found, error));
        }
    }

    /// Returns `base` with the undamaged salvages that have newer data of the keys with `prefix`.
    pub async fn with_salvages(
        &mut self,
        base: BackupCut<'a>,
        prefix: &[u8],
    ) -> Result<RestoreSources<'a>> {
        let mut salvages: Vec<BackupCut<'a>> = self.salvages().collect();
        salvages.retain(|BackupCut { backup, .. }| {
            backup.summary.id != base.backup.summary.id
                // Skip a salvage from before a recovery or rollback that the base has seen.
                && backup.summary.lineage() >= base.backup.summary.lineage()
                && prefix.starts_with(&backup.summary.scope.prefix)
        });
        loop {
            let error =
                match self.combine(RestoreSources::new(self.catalog, base, salvages.clone())).await
                {
                    Ok(sources) => return Ok(sources),
                    Err(error) => error,
                };
            let faulty_backup = self.catalog.faulty_backup(&error);
            let at = salvages.iter().position(|one| Some(&*one.backup.summary.id) == faulty_backup);
            salvages.remove(at.ok_or_else(|| error.clone())?);
            self.skip(error)?;
        }
    }

    /// Checks that the wanted objects of `backup_cut` exist. It also reads them if a fallback to an
    /// older backup is allowed, or if damage is recorded, which may be repaired or affect other
    /// keys.
    pub async fn check(&self, backup_cut: BackupCut<'_>) -> Result<()> {
        let reads = self.may_skip || self.catalog.damage(&backup_cut.backup.summary.id).is_some();
        let mut checked = BTreeSet::new();
        for keyspace in backup_cut.keyspaces() {
            if (self.is_wanted)(keyspace) {
                let snapshot = Snapshot::open(self.catalog, backup_cut, keyspace.id).await?;
                snapshot.check_objects(&mut checked).await?;
                if reads {
                    snapshot.read_back(self.span).await?;
                }
            }
        }
        Ok(())
    }

    /// Drops the salvages that add nothing, and checks the others.
    async fn combine(&self, mut sources: RestoreSources<'a>) -> Result<RestoreSources<'a>> {
        if sources.salvages.is_empty() {
            return Ok(sources);
        }
        // The newest source has the newest users and settings.
        let newest = sources.by_rank().pop().map(|newest| newest.backup.summary.id.as_str());
        let mut used = BTreeSet::from_iter(newest.filter(|_| self.wants_system_range));
        for keyspace in sources.keyspaces() {
            if (self.is_wanted)(keyspace) {
                used.extend(sources.contributors(self.catalog, keyspace, self.span).await?);
            }
        }
        sources.salvages.retain(|salvage| used.contains(&*salvage.backup.summary.id));
        for salvage in &sources.salvages {
            self.check(*salvage).await?;
        }
        Ok(sources)
    }

    fn salvages(&self) -> impl Iterator<Item = BackupCut<'a>> {
        let backup_cuts = self.catalog.backups().iter().map(|backup| backup.own_cut());
        backup_cuts.filter(|one| one.backup.summary.is_salvage && one.cut.wall_ms <= self.at_ms)
    }
}
