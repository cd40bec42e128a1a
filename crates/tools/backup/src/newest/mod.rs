//! Decides which backup has the newest data, for restores, recoveries, undeletes and pruning.
//!
//! Timestamps cannot decide that, because clocks can be wrong. So backups are ordered by their
//! *system revision*, the revision of the cluster's metadata, which rises with every backup. But a
//! cluster's history can branch, through a recovery from a lost majority or a rollback of its
//! disks. The [`Lineage`] counts these events, and is compared first. For example, a backup taken
//! after one recovery is newer than any backup of the nodes that were declared lost, whose count is
//! still 0, whatever its time and revision.
//!
//! Special cases:
//! * A *salvage* is a backup taken without a quorum. Each shard in it is as old as the replica that
//!   it was read from, so salvages are compared shard by shard, by revision.
//! * Version 0.2.0 recorded no lineage. Such a backup inherits that of an earlier backup whose
//!   system revision is not higher. A recovery that was not counted still shows as a large jump of
//!   the revision. If times and revisions disagree otherwise, the operator must choose.
//! * Wall time is only used to translate a time that the user requests, to date a backup that
//!   cannot be read, and to order concurrent cuts that have the same system revision.
//!
//! A *cut* is a consistent state to which one can restore. A backup's `Summary` lists its `cuts`:
//! all since the `previous` backup of its series (*schedule*), ending with its own. The [`Catalog`]
//! lists the backups in a *store*, a directory or bucket.

mod search;
mod sources;
#[cfg(test)]
mod tests;

pub(crate) use search::BackupSearch;
pub(crate) use sources::RestoreSources;

use crate::catalog::{Backup, BackupCut, Catalog};
use crate::format::{Summary, backup_time_ms};
use crate::{Error, Result};

/// A recovery of the system range raises its revision to the wall time in microseconds. Ordinary
/// writes reach neither a revision of `RECOVERY_REVISION_MIN` nor a jump of `RECOVERY_JUMP_MIN`.
const RECOVERY_REVISION_MIN: u64 = 1_000_000_000_000_000;
const RECOVERY_JUMP_MIN: u64 = 10_000_000;

/// One branch of a cluster's history. A higher lineage has replaced the end of a lower one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Lineage {
    /// The number of times that the cluster has recovered from the loss of a quorum.
    pub recoveries: u64,
    /// The number of times that the operator has accepted a rollback of the cluster to a state
    /// older than its backups.
    pub rollbacks: u64,
}

impl Summary {
    /// Returns the history that the backup belongs to.
    pub fn lineage(&self) -> Lineage {
        Lineage { recoveries: self.recoveries, rollbacks: self.rollbacks }
    }

    /// Returns a value that is higher for a newer backup. Only concurrent cuts have the same system
    /// revision. Of two backups of one cut, the full one is preferred.
    pub fn rank(&self) -> impl Ord + Copy + use<> {
        (self.lineage(), self.system_revision, self.wall_ms(), self.is_full())
    }

    /// Returns whether the revisions show a recovery between `system_revision` and this backup.
    /// Recoveries are not counted below cluster version 6.
    fn is_recovered_since(&self, system_revision: u64) -> bool {
        self.system_revision
            >= RECOVERY_REVISION_MIN.max(system_revision.saturating_add(RECOVERY_JUMP_MIN))
    }
}

impl Catalog {
    /// Returns the backups other than salvages, newest first.
    pub fn newest_first(&self) -> Vec<&Backup> {
        let mut backups: Vec<_> = self.backups().iter().filter(|b| !b.summary.is_salvage).collect();
        backups.sort_by_key(|backup| backup.summary.rank());
        backups.reverse();
        backups
    }

    /// Returns the IDs of the newest backup, and of the salvages and unreadable backups after it.
    pub fn latest(&self) -> Vec<&str> {
        let newest = self.newest_first().first().map(|backup| &backup.summary);
        let is_later = |one: &Summary| {
            newest.is_none_or(|newest| (one.lineage(), &one.id) > (newest.lineage(), &newest.id))
        };
        let summaries = self.backups().iter().map(|backup| &backup.summary);
        let salvages = summaries.filter(|one| one.is_salvage && is_later(one));
        let readable = newest.into_iter().chain(salvages).map(|one| one.id.as_str());
        readable
            .chain(self.unreadable_between(newest.map_or(0, Summary::wall_ms), u64::MAX))
            .collect()
    }

    /// Returns the highest number of recoveries that a backup has recorded.
    pub fn recoveries(&self) -> u64 {
        self.backups().iter().map(|backup| backup.summary.recoveries).max().unwrap_or(0)
    }

    /// Returns the lineage that a cluster with this many `recoveries` has in the store.
    pub(crate) fn lineage_of(&self, recoveries: u64) -> Lineage {
        let rollbacks = self.newest_first().first().map_or(0, |newest| newest.summary.rollbacks);
        Lineage { recoveries, rollbacks }
    }

    /// Checks a cut that was taken after this catalog was loaded.
    ///
    /// # Errors
    /// [`Error::Invalid`]: the cut was taken on nodes that have missed a recovery.
    pub(crate) fn check_recoveries(&self, recoveries: u64, system_revision: u64) -> Result<()> {
        let newest = self.newest_first().first().map(|backup| &backup.summary);
        let newest = newest.filter(|one| one.recoveries == recoveries);
        if recoveries < self.recoveries()
            || newest.is_some_and(|one| one.is_recovered_since(system_revision))
        {
            return Err(Error::Invalid(format!(
                "{} has backups from after a recovery of this cluster that these nodes have \
                 missed; stop the nodes that were declared lost, or save their data in another \
                 store",
                self.archive().store().location()
            )));
        }
        Ok(())
    }

    /// Returns an error if an unreadable or ambiguous backup may have a newer cut than `found`.
    pub(crate) fn possible_newer_cut(
        &self,
        found: Option<BackupCut<'_>>,
        at_ms: u64,
    ) -> Option<Error> {
        let unreadable = |after_ms, until_ms| {
            self.backup(self.unreadable_between(after_ms, until_ms).max()?).err()
        };
        // If nothing was found, the cut may be in a later backup.
        let Some(found) = found else { return unreadable(0, u64::MAX) };
        let own = &found.backup.summary;
        let series = self.backups().iter().map(|backup| &backup.summary);
        let mut series = series.filter(|other| other.schedule == own.schedule);
        // The cuts between two backups are stored in the later one.
        let mut until_ms = at_ms;
        if found.cut.wall_ms < at_ms && series.clone().any(|other| other.cuts.len() > 1) {
            let next = series
                .clone()
                .filter(|other| other.wall_ms() >= at_ms)
                .min_by_key(|other| other.wall_ms());
            until_ms = match next {
                Some(next) if self.backup(&next.previous).is_ok() => at_ms,
                next => next.map_or(u64::MAX, Summary::wall_ms),
            };
        }
        // Without a recorded lineage, a later backup with a lower revision makes the order
        // ambiguous.
        let rival = series.rfind(|other| {
            !own.has_lineage
                && other.lineage() == own.lineage()
                && (own.wall_ms()..=at_ms).contains(&other.wall_ms())
                && other.system_revision < own.system_revision
                && !own.is_recovered_since(other.system_revision)
        });
        let doubt = rival.map(|rival| {
            Error::Invalid(format!(
                "backup {} has a later time but a lower revision than {}, so either a clock or all \
                 disks were set back; choose with --at, or take the latter with --allow-partial",
                rival.id, own.id
            ))
        });
        unreadable(found.cut.wall_ms, until_ms).or(doubt)
    }

    /// Returns the unreadable or vanished backups whose ID has a time in the given period.
    fn unreadable_between(&self, after_ms: u64, until_ms: u64) -> impl Iterator<Item = &str> {
        let ids = self.unreadable().iter().map(|one| &one.id).chain(self.vanished());
        ids.map(String::as_str).filter(move |id| {
            backup_time_ms(id).is_some_and(|time_ms| after_ms < time_ms && time_ms <= until_ms)
        })
    }

    /// Returns the newest cut at or before `at_ms` that `is_suitable` accepts, but no salvage.
    pub(crate) fn newest_readable(
        &self,
        at_ms: u64,
        is_suitable: impl Fn(&BackupCut<'_>) -> bool,
    ) -> Option<BackupCut<'_>> {
        let order = |backup_cut: &BackupCut<'_>| {
            (backup_cut.backup.summary.lineage(), backup_cut.cut.wall_ms)
        };
        let mut best: Option<BackupCut<'_>> = None;
        for backup in self.newest_first() {
            let mut backup_cuts = backup.summary.cuts.iter().map(|cut| BackupCut { backup, cut });
            let found = backup_cuts.rfind(|one| one.cut.wall_ms <= at_ms && is_suitable(one));
            let Some(found) = found else { continue };
            // A cut between two backups of one schedule can precede a backup of another one.
            if best.is_none_or(|best| order(&best) < order(&found)) {
                best = Some(found);
            }
            if found.is_own_cut() {
                break;
            }
        }
        best
    }
}

/// Gives each backup that has recorded no lineage that of an earlier one which it continues. A
/// schedule can run an older version than the cluster.
pub(crate) fn inherit_lineages(backups: &mut [Backup]) {
    let mut newest = (Lineage::default(), 0);
    for Backup { summary, .. } in backups {
        if summary.has_lineage {
            newest = newest.max((summary.lineage(), summary.system_revision));
        } else if summary.system_revision >= newest.1 {
            (summary.recoveries, summary.rollbacks) = (newest.0.recoveries, newest.0.rollbacks);
        }
    }
}
