//! Finds the data that an *undelete*, which brings deleted keys back, must read. The old values are
//! in the history that each range (shard) retains or, once that is compacted, only in backups.
//!
//! For example, the user's `Selection` is "all deletions since 12:00":
//! 1. Each range is *probed* for the revisions that it still has, say 70 to 90, and for the known
//!    times of its revisions (its *timeline*). These show that 12:00 was at revision 45.
//! 2. The backups in the `Catalog` are searched for the older revisions. One has the state at 40,
//!    and the next the changes up to 50. A `SpanCoverage` collects all this for one *span*, an
//!    interval of key hashes.
//! 3. The result lists the *sources* to read: the two backups, and then the history. Revisions 51
//!    to 70 are a *gap*, whose changes no source has.
//!
//! A selection can also name revisions: `At` or `After` some, or those of a `PrefixDeletion`, a
//! command that deleted a whole prefix. `RangeSelection` is the selection within one range.
//!
//! Revisions are comparable only within one *incarnation* of a keyspace, which lasts until it is
//! restored or the cluster is recovered. A backup is of the current one if it has the same keyspace
//! ID and *lineage* (count of recoveries and rollbacks). If the selection reaches back further, the
//! previous incarnation's backups are read too, unless they belong to another *tenant* (customer).

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt, TryStreamExt, stream};
use holdfast_client::ReadPoint;
use holdfast_model::{RangeId, Span, millis};
use holdfast_wire::v1::{BackupReadRequest, DeletionTimeline};

use super::sources::{Continuity, Incarnation, RangeSources, SpanCoverage};
use super::timeline::{RangeSelection, Timeline};
use super::{Selection, Undelete, current_points};
use crate::catalog::{Backup, Catalog};
use crate::{Error, Result};

/// Maximum number of concurrent requests for the timelines of ranges.
const PROBES_AT_ONCE: usize = 16;

/// The sources of a selection.
pub(super) struct SelectedSources {
    /// The sources of each range.
    pub ranges: Vec<RangeSources>,
    /// For a selection by time, its start on the cluster's clock.
    pub since_wall_ms: Option<u64>,
    /// The reason why a backup was skipped.
    pub damage: Option<Error>,
}

/// The state of a range.
struct RangeStatus {
    range: RangeId,
    coverage: SpanCoverage,
    /// A lower bound of the time by which the cluster's clock is ahead of the client's.
    clock_offset_ms: i64,
}

impl Undelete<'_> {
    pub(super) async fn select(
        &self,
        selection: &Selection,
        store: Option<&Catalog>,
    ) -> Result<SelectedSources> {
        let mut probes = Vec::new();
        for (range, wanted) in self.wanted(selection).await? {
            probes.push(self.probe(range, wanted));
        }
        let probes: Vec<_> = stream::iter(probes).buffered(PROBES_AT_ONCE).try_concat().await?;
        let clock_offset_ms = probes.iter().map(|probe| probe.clock_offset_ms).max().unwrap_or(0);
        let (ranges, mut coverages): (Vec<_>, Vec<_>) =
            probes.into_iter().map(|probe| (probe.range, probe.coverage)).unzip();
        let mut selected =
            SelectedSources { ranges: Vec::new(), since_wall_ms: None, damage: None };
        for coverage in &mut coverages {
            if let RangeSelection::Since(start_ms) = &mut coverage.timeline.wanted {
                *start_ms = start_ms.saturating_add_signed(clock_offset_ms);
                selected.since_wall_ms = Some(*start_ms);
            }
        }
        let earlier = match store {
            Some(catalog) => {
                self.add_backups(catalog, selection, &mut coverages, &mut selected).await?
            }
            None => Vec::new(),
        };
        for (range, coverage) in ranges.into_iter().zip(coverages) {
            // Sources from the previous incarnation come first, and a gap always follows them.
            // `stored` returns the sources of a span in backups, and `sources` adds its history. A
            // source's `continuity` says how it continues the preceding one.
            let earlier =
                earlier.iter().filter(|earlier| coverage.span.contains(earlier.span.start));
            let mut sources: Vec<_> = earlier.flat_map(SpanCoverage::stored).collect();
            let mut own = coverage.sources(matches!(selection, Selection::PrefixDeletion(_)));
            if !sources.is_empty() {
                own[0].continuity = Continuity::Gap(0);
            } else if coverage.timeline.since() >= coverage.timeline.upto(coverage.newest) {
                continue;
            }
            sources.append(&mut own);
            selected.ranges.push(RangeSources { range, sources });
        }
        Ok(selected)
    }

    /// Adds the backups of the keyspace to `coverages`. Returns the coverages of its previous
    /// incarnation, where the selection reaches back to that.
    async fn add_backups(
        &self,
        catalog: &Catalog,
        selection: &Selection,
        coverages: &mut [SpanCoverage],
        selected: &mut SelectedSources,
    ) -> Result<Vec<SpanCoverage>> {
        let recoveries = self.map.recoveries;
        let is_own_store = catalog.cluster() == self.map.cluster.to_string();
        let mut backups = catalog.newest_first();
        let newest = backups.first().filter(|newest| newest.summary.recoveries == recoveries);
        let lineage = newest.filter(|_| is_own_store).map(|newest| newest.summary.lineage());
        backups.retain(|backup| self.prefix.starts_with(&backup.summary.scope.prefix));
        let has = |backup: &Backup, id| backup.summary.keyspaces.iter().any(|one| one.id == id);
        let (backups, mut others): (Vec<_>, Vec<_>) = backups.into_iter().partition(|backup| {
            Some(backup.summary.lineage()) == lineage && has(backup, self.keyspace.0)
        });
        let own = Incarnation { catalog, keyspace_id: self.keyspace.0, backups };
        let unreadable = catalog.unreadable().last().map(|backup| backup.error.clone());
        selected.damage = own.add_backups(coverages).await?.or(unreadable);

        // The previous incarnation is that of the newest other backup with this keyspace name.
        let name = self.client.keyspace_name();
        let last = others.iter().find_map(|one| Some((*one, one.own_cut().keyspace(name)?.id)));
        let Some((last, keyspace_id)) = last else { return Ok(Vec::new()) };
        others
            .retain(|one| one.summary.lineage() == last.summary.lineage() && has(one, keyspace_id));
        let previous = Incarnation { catalog, keyspace_id, backups: others };
        let is_other = !is_own_store || keyspace_id != self.keyspace.0;
        // Whether the selection consists of revisions of the current keyspace.
        let is_noted = matches!(selection, Selection::PrefixDeletion(_) | Selection::After(_));
        // A keyspace that was created again has a complete history of its own.
        let is_replaced = is_other
            && selected.since_wall_ms.is_some_and(|start_ms| start_ms < last.summary.wall_ms());
        // The spans for which the current incarnation does not reach back far enough.
        let open: Vec<_> =
            coverages.iter().filter(|one| is_replaced || one.lacks_start()).collect();
        if open.is_empty() || is_other && is_noted {
            return Ok(Vec::new());
        }
        // The name may have been that of another tenant. A manifest that cannot be read is a gap.
        let manifest = catalog.manifest(&last.summary.id).await;
        let owner =
            manifest.iter().find_map(|one| Some(&*one.keyspace(keyspace_id)?.settings.owner));
        let own = self.map.owner(self.keyspace).unwrap_or_default();
        if is_other && owner.map_or(!own.is_empty(), |owner| !owner.is_empty() && owner != own) {
            selected.damage = manifest.err().or(selected.damage.take());
            return Ok(Vec::new());
        }
        let mut earlier = previous.coverages_before(&open).await?;
        selected.damage = previous.add_backups(&mut earlier).await?.or(selected.damage.take());
        Ok(earlier)
    }

    async fn wanted(&self, selection: &Selection) -> Result<Vec<(RangeId, RangeSelection)>> {
        let points = current_points(&self.client, &self.prefix).await?;
        Ok(match selection {
            Selection::At(revisions) | Selection::PrefixDeletion(revisions) => {
                revisions.iter().try_for_each(|(range, of)| check_reached(&points, *range, of))?;
                revisions
                    .iter()
                    .map(|(range, of)| (*range, RangeSelection::At(of.clone())))
                    .collect()
            }
            Selection::AtEverywhere(revision) => points
                .iter()
                .map(|point| (point.range, RangeSelection::At([*revision].into())))
                .collect(),
            Selection::After(revisions) => {
                let spans = self.map.ranges.values().map(|range| (range.id, range.span)).collect();
                let all =
                    revisions.clone().into_iter().chain(inherited(&spans, revisions, &points));
                all.map(|(range, since)| (range, RangeSelection::After(since))).collect()
            }
            Selection::Since(start) => points
                .iter()
                .map(|point| (point.range, RangeSelection::Since(millis(*start))))
                .collect(),
        })
    }

    /// Returns the state of a range, and of those that have split off since the map was read.
    async fn probe(&self, range: RangeId, wanted: RangeSelection) -> Result<Vec<RangeStatus>> {
        let found = self.map.ranges.get(&range).filter(|found| found.keyspace == self.keyspace);
        let Some(Span { mut start, end }) = found.map(|found| found.span) else {
            let name = self.client.keyspace_name();
            let text = format!("range {} is not part of keyspace {name:?}", range.0);
            return Err(Error::Invalid(text));
        };
        let mut probes = Vec::new();
        loop {
            let request = BackupReadRequest { start, end, ..self.template() };
            let page = self.client.backups().read(request.clone()).await?;
            let DeletionTimeline { marks, oldest_revision, wall_ms } = match page.timeline {
                Some(timeline) => timeline,
                None => self.undated(request).await?,
            };
            let mut timeline = Timeline::new(wanted.clone(), wall_ms);
            timeline.extend(marks);
            let span = Span { start, end: page.end };
            let newest = page.upto.max(oldest_revision);
            let coverage =
                SpanCoverage { span, timeline, oldest: oldest_revision, newest, runs: Vec::new() };
            let clock_offset_ms = wall_ms.wrapping_sub(millis((self.wall)())).cast_signed();
            probes.push(RangeStatus { range, coverage, clock_offset_ms });
            if page.end == end {
                return Ok(probes);
            }
            start = page.end;
        }
    }

    /// Returns the timeline of a range on a node of version 0.2.0, which reports no times.
    async fn undated(&self, request: BackupReadRequest) -> Result<DeletionTimeline> {
        let first = BackupReadRequest { since: Some(0), bytes_max: 1, ..request };
        let oldest_revision = match self.client.backups().read(first).await {
            Err(holdfast_client::Error::Compacted { oldest }) => oldest.0,
            page => page?.since,
        };
        Ok(DeletionTimeline { marks: Vec::new(), oldest_revision, wall_ms: millis((self.wall)()) })
    }
}

/// Refuses a revision that a range has not reached, which a read would wait for.
fn check_reached(points: &[ReadPoint], range: RangeId, revisions: &BTreeSet<u64>) -> Result<()> {
    let newest = points.iter().find(|point| point.range == range).map(|point| point.revision.0);
    match newest.zip(revisions.last()) {
        Some((newest, last)) if *last > newest => Err(Error::Invalid(format!(
            "range {} has not reached revision {last}; its newest revision is {newest}",
            range.0
        ))),
        _ => Ok(()),
    }
}

/// Returns the ranges of `points` that were split off since `revisions` were recorded, each with
/// the revision of its ancestor. A range keeps its start when it splits, so the ancestor is the
/// nearest range below it on the ring.
fn inherited(
    spans: &BTreeMap<RangeId, Span>,
    revisions: &BTreeMap<RangeId, u64>,
    points: &[ReadPoint],
) -> Vec<(RangeId, u64)> {
    let noted = revisions.iter().filter_map(|(range, at)| Some((spans.get(range)?.start, *at)));
    let noted: BTreeMap<u64, u64> = noted.collect();
    let new = points.iter().filter(|point| !revisions.contains_key(&point.range));
    let inherited = new.filter_map(|point| {
        let (_, revision) = noted.range(..spans.get(&point.range)?.start).next_back()?;
        Some((point.range, *revision))
    });
    inherited.collect()
}
