//! Searches a store for the newest sound data of some keys, and notes what it has to pass over.

use std::collections::BTreeSet;

use holdfast_env::defect;
use holdfast_model::Span;

use super::Sources;
use crate::catalog::{Catalog, Moment};
use crate::format::{KeyspaceSummary, SpanBackup, Summary};
use crate::{Error, Result, Snapshot};

/// The condition that a cut has to meet.
pub(crate) type Suitable<'s> = &'s (dyn Fn(&Moment<'_>) -> bool + Sync);

/// One search.
pub(crate) struct Search<'a, 's> {
    pub catalog: &'a Catalog,
    /// The keyspaces, and the part of each, that are needed.
    pub is_wanted: &'s (dyn Fn(&KeyspaceSummary) -> bool + Sync),
    pub span: Span,
    /// The latest time of a cut.
    pub at_ms: u64,
    /// Whether the operator accepts a result with gaps.
    pub allows_partial: bool,
    /// The reasons why the result is not the newest and whole state.
    pub gaps: Vec<String>,
}

impl<'a> Search<'a, '_> {
    /// Notes a gap, or returns it as the error if the result must be complete.
    pub fn gap(&mut self, error: Error) -> Result<()> {
        if !self.allows_partial {
            return Err(error);
        }
        let gap = format!("a backup that may have newer data is skipped: {error}");
        if !self.gaps.contains(&gap) {
            self.gaps.push(gap);
        }
        Ok(())
    }

    /// Returns the newest sound backup, or a salvage if there is none.
    pub async fn base(&mut self, is_suitable: Suitable<'_>) -> Result<Option<Moment<'a>>> {
        let catalog = self.catalog;
        let mut skipped: BTreeSet<&str> = BTreeSet::new();
        let mut failed: Option<(Moment<'_>, Error)> = None;
        loop {
            let is_left =
                |one: &Moment<'_>| !skipped.contains(&*one.backup.summary.id) && is_suitable(one);
            let salvage = self.salvages().filter(is_left).max_by_key(|s| s.backup.summary.rank());
            let found = catalog.newest_readable(self.at_ms, is_left).or(salvage);
            if defect!(SALVAGE_WINS_BY_TIME) && salvage.is_some() {
                return Ok(found.into_iter().chain(salvage).max_by_key(|one| one.cut.wall_ms));
            }
            // Another backup of the same cut loses nothing.
            if let Some((moment, error)) = failed.take()
                && found.is_none_or(|found| !found.is_same_cut(&moment))
            {
                self.gap(error)?;
            }
            let Some(found) = found else { return Ok(None) };
            let Err(error) = self.check(found).await else { return Ok(Some(found)) };
            skipped.insert(&found.backup.summary.id);
            skipped.extend(catalog.dependents(catalog.culprit(&error)));
            failed = Some((found, error));
        }
    }

    /// Returns `base` with the sound salvages that have newer data of the keys with `prefix`.
    pub async fn with_salvages(&mut self, base: Moment<'a>, prefix: &[u8]) -> Result<Sources<'a>> {
        let mut salvages: Vec<Moment<'a>> = self.salvages().collect();
        salvages.retain(|Moment { backup, .. }| {
            backup.summary.id != base.backup.summary.id
                && backup.summary.lineage() >= base.backup.summary.lineage()
                && prefix.starts_with(&backup.summary.scope.prefix)
        });
        loop {
            let error = match self.combine(Sources { base, salvages: salvages.clone() }).await {
                Ok(sources) => return Ok(sources),
                Err(error) => error,
            };
            let culprit = self.catalog.culprit(&error);
            let at = salvages.iter().position(|one| Some(&*one.backup.summary.id) == culprit);
            salvages.remove(at.ok_or_else(|| error.clone())?);
            self.gap(error)?;
        }
    }

    /// Returns the IDs of the backups that `is_apart` accepts and that have newer data than `base`,
    /// each with the name of the keyspace.
    pub async fn newer_apart(
        &self,
        base: Moment<'_>,
        is_apart: Suitable<'_>,
    ) -> Result<Vec<(&'a str, &'a str)>> {
        let (mut seen, mut newer) = (BTreeSet::new(), Vec::new());
        for backup in self.catalog.newest_first() {
            let Summary { id, keyspaces, .. } = &backup.summary;
            let is_later = backup.summary.rank() > base.backup.summary.rank();
            if !is_later || backup.summary.wall_ms() > self.at_ms || !is_apart(&backup.moment()) {
                continue;
            }
            for keyspace in keyspaces {
                if !(self.is_wanted)(keyspace) || !seen.insert(&keyspace.name) {
                    continue;
                }
                if base.keyspace(&keyspace.name).is_some_and(|own| own.id == keyspace.id) {
                    let own = Snapshot::open(self.catalog, base, keyspace.id).await?;
                    let other = self.catalog.manifest(id).await.ok();
                    let other = other.as_ref().and_then(|other| other.keyspace(keyspace.id));
                    let is_equal =
                        |span: &SpanBackup| span.upto == own.point_at(span.start).revision;
                    if other.is_some_and(|other| other.spans.iter().all(is_equal)) {
                        continue;
                    }
                }
                newer.push((id.as_str(), keyspace.name.as_str()));
            }
        }
        Ok(newer)
    }

    /// Notes a backup that cannot be read, and may be newer than `found`.
    pub fn mind_unreadable(&mut self, found: Option<Moment<'_>>) -> Result<()> {
        // The time of a salvage says nothing about the age of its data.
        let found = found.filter(|found| !found.backup.summary.is_salvage);
        self.catalog.hidden(found, self.at_ms).map_or(Ok(()), |error| self.gap(error))
    }

    /// Checks that the wanted objects of `moment` exist. It reads them if an older backup would do
    /// in their place, or if damage is recorded, which may be repaired or affect other keys.
    pub async fn check(&self, moment: Moment<'_>) -> Result<()> {
        let reads = self.allows_partial || self.catalog.damage(&moment.backup.summary.id).is_some();
        let mut checked = BTreeSet::new();
        for keyspace in moment.keyspaces() {
            if (self.is_wanted)(keyspace) {
                let snapshot = Snapshot::open(self.catalog, moment, keyspace.id).await?;
                snapshot.check_objects(&mut checked).await?;
                if reads {
                    snapshot.read_back(self.span).await?;
                }
            }
        }
        Ok(())
    }

    /// Drops the salvages that add nothing, and checks the others.
    async fn combine(&self, mut sources: Sources<'a>) -> Result<Sources<'a>> {
        if sources.salvages.is_empty() {
            return Ok(sources);
        }
        let mut used = BTreeSet::new();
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

    fn salvages(&self) -> impl Iterator<Item = Moment<'a>> {
        let moments = self.catalog.backups().iter().map(|backup| backup.moment());
        moments.filter(|one| one.backup.summary.is_salvage && one.cut.wall_ms <= self.at_ms)
    }
}
