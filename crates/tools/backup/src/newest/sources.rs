//! The set of backups that a restore reads from, and the choice among them for each part of the
//! keys.
//!
//! The main source, the *base*, is usually a *cut*: a consistent state that a backup has recorded.
//! Two kinds of backups can supplement the base:
//! * A *salvage* is an emergency backup of the replicas that remained after the loss of a quorum.
//!   It can have newer data for some *spans*, which are intervals of the *ring* of all key hashes.
//! * An *earlier* backup supplies a keyspace that the cut is `lacking`, for example because the
//!   keyspace was unavailable then. It must be limited to the same key prefix (`scope.prefix`).
//!
//! Each span is read from the source that has its highest revision. For example, the base has both
//! halves of a keyspace's ring at revision 100. A salvage has the lower half at 130, and the upper
//! one, from a lagging replica, at 90. The restore takes only the lower half from the salvage.
//! `newest_parts` returns that choice as *parts*: spans, each with the index of its source.
//!
//! The list of keyspaces is instead decided by *rank*, which is higher for a backup with newer
//! cluster metadata. The `Catalog` lists the backups in the *store*, a directory or bucket, and a
//! `Snapshot` reads the keys of one keyspace from them.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_model::Span;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::catalog::{BackupCut, Catalog};
use crate::format::{KeyspaceSummary, format_time};
use crate::merge::overlap;
use crate::{Error, Result, Snapshot};

/// The number of latest salvages that [`RestoreSources::find`] considers.
const SALVAGES_MAX: usize = 16;
/// The number of low bits of [`RestoreSources::hash`] that depend on the backups in `earlier`.
const EARLIER_BITS: u32 = 16;

/// The backups that some keys are read from.
#[derive(Clone, Debug)]
pub(crate) struct RestoreSources<'a> {
    /// A cut, or a salvage if the store has none.
    pub base: BackupCut<'a>,
    /// The salvages that have newer data than that.
    pub salvages: Vec<BackupCut<'a>>,
    /// The keyspaces that the cut lacks, each with the last backup before it that has the keyspace.
    pub earlier: Vec<(&'a KeyspaceSummary, BackupCut<'a>)>,
}

impl<'a> RestoreSources<'a> {
    pub fn new(catalog: &'a Catalog, base: BackupCut<'a>, salvages: Vec<BackupCut<'a>>) -> Self {
        let own = &base.backup.summary;
        let earlier = base.cut.lacking_ids.iter().filter_map(|id| {
            catalog.newest_first().into_iter().find_map(|backup| {
                let summary = &backup.summary;
                let keyspace = summary.keyspaces.iter().find(|one| one.id == *id)?;
                let fits = summary.rank() < own.rank() && summary.scope.prefix == own.scope.prefix;
                (fits && catalog.damage(&summary.id).is_none())
                    .then(|| (keyspace, backup.own_cut()))
            })
        });
        let earlier = earlier.filter(|(keyspace, _)| base.cut.lacking.contains(&keyspace.name));
        Self { base, salvages, earlier: earlier.collect() }
    }

    /// Returns the sources with this [`RestoreSources::hash`], even if the store has newer backups
    /// by now.
    pub fn find(catalog: &'a Catalog, hash: u64) -> Option<Self> {
        let backup_cuts = catalog.backup_cuts();
        let all =
            backup_cuts.iter().rev().filter(|backup_cut| backup_cut.backup.summary.is_salvage);
        let all: Vec<BackupCut<'a>> = all.take(SALVAGES_MAX).copied().collect();
        let bases = backup_cuts.iter().map(|one| (cut_hash(one) >> EARLIER_BITS, *one));
        let bases: BTreeMap<_, _> = bases.collect();
        // Try each subset of the salvages. The rest of the hash must then be that of a base.
        (0..1_u32 << all.len()).find_map(|subset| {
            let chosen = all.iter().enumerate().filter(|(at, _)| subset >> at & 1 == 1);
            let salvages: Vec<_> = chosen.map(|(_, salvage)| *salvage).collect();
            let base = *bases.get(&((hash ^ salvages_hash(&salvages)) >> EARLIER_BITS))?;
            Some(Self::new(catalog, base, salvages)).filter(|found| found.hash() == hash)
        })
    }

    /// Returns a hash of the cuts and their backups. A restore stores it in the cluster, so that it
    /// can continue from the same sources after an interruption.
    pub fn hash(&self) -> u64 {
        let earlier = self.earlier.iter().map(|(_, backup_cut)| cut_hash(backup_cut));
        let earlier = earlier.fold(0, u64::wrapping_add) % (1 << EARLIER_BITS);
        cut_hash(&self.base) ^ salvages_hash(&self.salvages) ^ earlier
    }

    /// Returns the cut and the salvages, from the oldest cluster metadata to the newest.
    pub fn by_rank(&self) -> Vec<BackupCut<'a>> {
        let mut backup_cuts: Vec<_> = self.salvages.iter().copied().chain([self.base]).collect();
        backup_cuts.sort_by_key(|one| (one.backup.summary.rank(), &one.backup.summary.id));
        backup_cuts
    }

    /// Returns the keyspaces by name. A salvage adds or replaces one only if its cluster metadata
    /// is newer than that of the cut.
    pub fn keyspaces(&self) -> Vec<&'a KeyspaceSummary> {
        let base = &self.base.backup.summary;
        let mut backup_cuts = self.by_rank();
        backup_cuts.retain(|one| base.is_salvage || one.backup.summary.rank() >= base.rank());
        let earlier = self.earlier.iter().map(|(one, _)| (one.name.as_str(), *one));
        let mut named: BTreeMap<&str, &KeyspaceSummary> = earlier.collect();
        for keyspaces in backup_cuts.iter().map(BackupCut::keyspaces) {
            named.retain(|_, earlier| keyspaces.iter().all(|one| one.id != earlier.id));
            named.extend(keyspaces.into_iter().map(|one| (one.name.as_str(), one)));
        }
        named.into_values().collect()
    }

    /// Opens a keyspace, with each span from the source that has its highest revision.
    pub async fn open(&self, catalog: &Catalog, keyspace_id: u64) -> Result<Snapshot> {
        let mut opened = self.open_each(catalog, keyspace_id).await?;
        if opened.len() == 1 {
            return Ok(opened.remove(0).1);
        }
        let parts = newest_parts(&opened);
        Ok(Snapshot::spliced(opened.into_iter().map(|one| one.1).collect(), &parts))
    }

    /// Returns the IDs of the backups that give a keyspace its name, or its data in `span`.
    pub async fn contributors(
        &self,
        catalog: &Catalog,
        keyspace: &KeyspaceSummary,
        span: Span,
    ) -> Result<BTreeSet<&'a str>> {
        let opened = self.open_each(catalog, keyspace.id).await?;
        let parts = newest_parts(&opened).into_iter();
        let used = parts.filter(|part| overlap(part.0, span).is_some()).map(|part| part.1);
        let is_known = self.base.keyspace(&keyspace.name).is_some_and(|one| one.id == keyspace.id);
        let used = used.chain((!is_known).then(|| opened.len() - 1));
        Ok(used.map(|index| opened[index].0.backup.summary.id.as_str()).collect())
    }

    /// Describes the part of a keyspace that is only as new as the base, if there is one.
    pub async fn unsalvaged(
        &self,
        catalog: &Catalog,
        keyspace: &KeyspaceSummary,
    ) -> Result<Option<String>> {
        let opened = self.open_each(catalog, keyspace.id).await?;
        let mut parts = newest_parts(&opened);
        parts.retain(|part| !opened[part.1].0.backup.summary.is_salvage);
        let width: u128 = parts.iter().map(|part| part.0.width()).sum();
        Ok((width > 0).then(|| {
            format!(
                "{} % of keyspace {:?} is as of {}, because no salvage has newer data of it",
                (100 * width).div_ceil(Span::ALL.width()),
                keyspace.name,
                format_time(self.base.cut.wall_ms)
            )
        }))
    }

    async fn open_each(
        &self,
        catalog: &Catalog,
        id: u64,
    ) -> Result<Vec<(BackupCut<'a>, Snapshot)>> {
        let mut opened = Vec::new();
        let earlier = self.earlier.iter().filter(|(keyspace, _)| keyspace.id == id);
        for backup_cut in earlier.map(|(_, backup_cut)| *backup_cut).chain(self.by_rank()) {
            if backup_cut.keyspaces().iter().any(|keyspace| keyspace.id == id) {
                opened.push((backup_cut, Snapshot::open(catalog, backup_cut, id).await?));
            }
        }
        if opened.is_empty() {
            return Err(Error::Invalid(format!("the backup does not have keyspace {id}")));
        }
        Ok(opened)
    }
}

/// Divides the ring at the borders of all sources, and returns the index of the newest one for each
/// part. The revision at a position rises through splits, restores and recoveries.
fn newest_parts(sources: &[(BackupCut<'_>, Snapshot)]) -> Vec<(Span, usize)> {
    let points = sources.iter().flat_map(|source| source.1.points());
    let starts: BTreeSet<u64> = points.map(|point| point.span.start).collect();
    let ends = starts.iter().copied().skip(1).chain([0]);
    let missing: Vec<Vec<Span>> = sources.iter().map(|one| one.1.missing_spans()).collect();
    let mut parts: Vec<(Span, usize)> = Vec::new();
    for (&start, end) in starts.iter().zip(ends) {
        let newest = (0..sources.len()).max_by_key(|index| {
            let (BackupCut { backup, .. }, snapshot) = &sources[*index];
            let has_data = !missing[*index].iter().any(|span| span.contains(start));
            let revision = snapshot.point_at(start).revision;
            (has_data, backup.summary.rollbacks, revision, !backup.summary.is_salvage)
        });
        let newest = newest.expect("there is a source");
        match parts.last_mut() {
            Some((span, index)) if *index == newest => span.end = end,
            _ => parts.push((Span { start, end }, newest)),
        }
    }
    parts
}

fn cut_hash(backup_cut: &BackupCut<'_>) -> u64 {
    xxh3_64_with_seed(backup_cut.backup.summary.id.as_bytes(), backup_cut.cut.wall_ms)
}

/// The rotation distinguishes a salvage that is the base from one that is not.
fn salvages_hash(salvages: &[BackupCut<'_>]) -> u64 {
    salvages.iter().fold(0, |hash, salvage| hash ^ cut_hash(salvage).rotate_left(1))
}
