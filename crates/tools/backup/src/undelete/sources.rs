//! Decides where an *undelete*, which brings deleted keys back, reads the old versions of a range
//! (shard). The range's own history has only recent revisions, so older ones come from backups.
//!
//! For example, the deletions after revision 45 are to be undone (they are *selected*), and the
//! history has revisions 70 to 90. The *sources*, in the order in which they are read, are:
//! 1. A full backup at revision 40: the newest *base* from before the selected deletions.
//! 2. An incremental backup with the changes from 41 to 50 (`Continuity::Increment`).
//! 3. The history, from its state at 70 on (`Continuity::Gap(50)`). A key that was created at 55
//!    and deleted at 60 lies in this *gap*, and cannot be found.
//!
//! Sources are joined by revision, which is valid only within one *incarnation* of a keyspace:
//! until it is restored or the cluster is recovered. So a gap always follows the backups of the
//! previous incarnation.
//!
//! A *run* is the data that one backup has of a *span*, the interval of key hashes of one range.
//!
//! Deletions can also be selected by a *period*, such as "since 12:00". A `Timeline` translates it
//! into revisions with *marks*, pairs like "revision 40 at 11:55". Backups supply marks, because
//! each records *cuts*: the revisions of all ranges at one instant.

use std::sync::Arc;

use holdfast_model::{RangeId, Span};
use holdfast_wire::v1::TimeMark;

use super::timeline::{RangeSelection, SelectionMatch, TimeBounds, Timeline};
use crate::catalog::{Backup, Catalog};
use crate::format::{KeyspaceBackup, Objects, SpanBackup};
use crate::merge::overlap;
use crate::{Error, Result};

/// The number of marks of a range beyond which only cuts near the start of the period are added.
const MARKS_MAX: usize = 2_048;
/// The distance from the start of the period within which a cut is near it.
const NEAR_MS: u64 = 10 * 60 * 1_000;
/// The most by which the time of a cut may precede that of a revision in it.
const SKEW_MS_MAX: u64 = 1_000;

/// The timeline, history and backups that are available for one span of one incarnation.
pub(super) struct SpanCoverage {
    pub span: Span,
    /// The selected deletions and the marks.
    pub timeline: Timeline,
    /// The history has the state at `oldest`, and the versions from there up to `newest`.
    pub oldest: u64,
    pub newest: u64,
    /// In order of preference.
    pub runs: Vec<StoredRun>,
}

/// The versions of a span in one backup.
#[derive(Clone)]
pub(super) struct StoredRun {
    pub objects: Arc<Objects>,
    pub span: Arc<SpanBackup>,
    pub is_base: bool,
    /// The time of the backup's cut.
    pub wall_ms: u64,
    /// The time by which the wall clock was ahead of the range's replicated clock then.
    pub clock_offset_ms: i64,
}

/// The versions of a span after the revision `since`, up to `upto`.
#[derive(Clone)]
pub(super) struct Source {
    pub span: Span,
    pub since: u64,
    pub upto: u64,
    pub origin: Origin,
    pub continuity: Continuity,
    pub timeline: Arc<Timeline>,
}

/// The location from which a source is read.
#[derive(Clone)]
pub(super) enum Origin {
    Backup(StoredRun),
    History,
    /// None, because it is known that no key had the prefix.
    Empty,
}

/// The relation of a source to the preceding one. An `Increment` only has the changes after
/// `since`. Any other source also has the full state at `since`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Continuity {
    First,
    Increment,
    /// The preceding sources must have led to the same state.
    Overlap,
    /// The versions after this revision are missing, up to `since`.
    Gap(u64),
}

/// The sources of one range, oldest first.
pub(super) struct RangeSources {
    pub range: RangeId,
    pub sources: Vec<Source>,
}

/// The backups of one incarnation of a keyspace.
pub(super) struct Incarnation<'a> {
    pub catalog: &'a Catalog,
    pub keyspace_id: u64,
    /// Newest first.
    pub backups: Vec<&'a Backup>,
}

impl Incarnation<'_> {
    /// Returns a coverage without a history for each span of the newest backup that overlaps
    /// `coverages`.
    pub async fn coverages_before(&self, coverages: &[&SpanCoverage]) -> Result<Vec<SpanCoverage>> {
        let is_sound = |backup: &&&Backup| self.catalog.damage(&backup.summary.id).is_none();
        let Some(newest) = self.backups.iter().find(is_sound) else { return Ok(Vec::new()) };
        let manifest = self.catalog.manifest(&newest.summary.id).await?;
        let mut earlier = Vec::new();
        for stored in manifest.keyspace(self.keyspace_id).iter().flat_map(|found| &found.spans) {
            earlier.extend(coverages.iter().filter_map(|coverage| {
                Some(SpanCoverage {
                    span: overlap(coverage.span, stored.span())?,
                    timeline: Timeline::new(
                        coverage.timeline.wanted.clone(),
                        coverage.timeline.now_ms,
                    ),
                    oldest: stored.upto,
                    newest: stored.upto,
                    runs: Vec::new(),
                })
            }));
        }
        Ok(earlier)
    }

    /// Adds runs and cuts to `coverages`, newest first, until each has a base that is older than
    /// its selected deletions. Returns the damage of a backup that was skipped.
    pub async fn add_backups(&self, coverages: &mut [SpanCoverage]) -> Result<Option<Error>> {
        let mut damage = None;
        for Backup { summary, .. } in &self.backups {
            if coverages.iter().all(|coverage| coverage.first_base().is_some()) {
                break;
            }
            let manifest = match self.catalog.damage(&summary.id) {
                Some(error) => Err(error),
                None => self.catalog.manifest(&summary.id).await,
            };
            match manifest {
                Ok(manifest) => {
                    let objects = self.catalog.archive().objects(&manifest)?;
                    if let Some(keyspace) = manifest.keyspace(self.keyspace_id) {
                        add_backup(coverages, keyspace, &objects);
                    }
                }
                Err(error) => damage = damage.or(Some(error)),
            }
        }
        Ok(damage)
    }
}

fn add_backup(coverages: &mut [SpanCoverage], keyspace: &KeyspaceBackup, objects: &Arc<Objects>) {
    let cuts = keyspace.cuts.iter();
    let cuts: Vec<_> =
        cuts.filter_map(|cut| Some((cut.wall_ms, keyspace.points(cut.wall_ms)?))).collect();
    for coverage in coverages {
        let start = coverage.span.start;
        let stored =
            keyspace.spans[..keyspace.spans.partition_point(|at| at.start <= start)].last();
        let covers =
            |stored: &&SpanBackup| overlap(stored.span(), coverage.span) == Some(coverage.span);
        let points = cuts.iter().filter_map(|(wall_ms, points)| {
            Some((*wall_ms, points[..points.partition_point(|at| at.span.start <= start)].last()?))
        });
        let Some((stored, (wall_ms, point))) =
            stored.filter(covers).zip(points.clone().next_back())
        else {
            continue;
        };
        // After its disks were rolled back, a range uses the revisions of a backup again.
        let reached_ms =
            coverage.timeline.time(stored.upto.saturating_sub(1), u64::MAX).earliest_ms;
        if stored.upto > coverage.newest || reached_ms > wall_ms.saturating_add(SKEW_MS_MAX) {
            continue;
        }
        coverage.runs.push(StoredRun {
            objects: objects.clone(),
            span: Arc::new(stored.clone()),
            is_base: keyspace.is_base,
            wall_ms,
            clock_offset_ms: wall_ms.wrapping_sub(point.clock_ms).cast_signed(),
        });
        let start_ms =
            if let RangeSelection::Since(ms) = coverage.timeline.wanted { ms } else { 0 };
        let has_space = coverage.timeline.marks() < MARKS_MAX;
        let useful = points.filter(|(ms, _)| has_space || ms.abs_diff(start_ms) < NEAR_MS);
        coverage.timeline.extend(useful.chain([(wall_ms, point)]).map(|(ms, point)| TimeMark {
            revision: point.revision,
            before_wall_ms: ms,
            after_wall_ms: ms,
        }));
    }
}

impl SpanCoverage {
    /// Whether neither the history nor a backup has a state from before the selection.
    pub fn lacks_start(&self) -> bool {
        self.timeline.since() < self.oldest && self.first_base().is_none()
    }

    /// Returns the sources of the selection: backups as far as necessary, and then the history.
    /// `empties_prefix` says that the selected revisions have deleted all keys with the prefix.
    pub fn sources(&self, empties_prefix: bool) -> Vec<Source> {
        let timeline = Arc::new(self.timeline.clone());
        let since = timeline.since().min(self.newest);
        let upto = timeline.upto(self.newest);
        let mut sources = if since < self.oldest { self.stored() } else { Vec::new() };
        let (origin, since, continuity) = match sources.last().map(|last| last.upto) {
            None if since >= self.oldest => (Origin::History, since, Continuity::First),
            Some(reached) if reached >= self.oldest => {
                (Origin::History, reached, Continuity::Overlap)
            }
            Some(reached) if reached >= upto => return sources,
            Some(at)
                if empties_prefix
                    && timeline.selection_match(at, upto) == SelectionMatch::Selected =>
            {
                (Origin::Empty, upto, Continuity::Gap(at))
            }
            reached => (Origin::History, self.oldest, Continuity::Gap(reached.unwrap_or(since))),
        };
        let upto = upto.max(since);
        sources.push(Source { span: self.span, since, upto, origin, continuity, timeline });
        sources
    }

    /// Returns the runs that lead from the start of the selection towards the history.
    pub fn stored(&self) -> Vec<Source> {
        let timeline = Arc::new(self.timeline.clone());
        let source = |run: &StoredRun, since, continuity| Source {
            span: self.span,
            since,
            upto: run.span.upto,
            origin: Origin::Backup(run.clone()),
            continuity,
            timeline: timeline.clone(),
        };
        let first = self.first_base().map(|run| source(run, run.span.upto, Continuity::First));
        let mut sources = Vec::from_iter(first);
        // Each iteration reaches a higher revision with another run, so the loop terminates.
        loop {
            let reached = sources.last().map_or(timeline.since(), |last| last.upto);
            if reached >= timeline.upto(self.oldest) {
                return sources;
            }
            let later = self.runs.iter().filter(|run| run.span.upto > reached);
            let continuing = later.clone().rfind(|run| run.span.since <= reached);
            let bases = later.filter(|run| run.is_base && run.span.upto < self.oldest);
            let base = bases.min_by_key(|run| run.span.upto);
            sources.push(match (continuing.filter(|_| !sources.is_empty()), base) {
                (Some(run), _) => source(run, reached, Continuity::Increment),
                (None, Some(run)) => source(run, run.span.upto, Continuity::Gap(reached)),
                (None, None) => return sources,
            });
        }
    }

    /// Returns the newest base from before the selection.
    fn first_base(&self) -> Option<&StoredRun> {
        let since = self.timeline.since().min(self.newest);
        self.runs.iter().find(|run| run.is_base && run.span.upto <= since)
    }
}

impl Source {
    /// Decides whether a deletion in the gap before this source is selected. A gap that follows
    /// revision 0 reaches back to another incarnation, which the timeline does not cover.
    pub fn gap_match(&self) -> SelectionMatch {
        match self.continuity {
            Continuity::Gap(0) => SelectionMatch::Uncertain,
            Continuity::Gap(after) => self.timeline.selection_match(after, self.since),
            Continuity::First | Continuity::Increment | Continuity::Overlap => {
                SelectionMatch::Unselected
            }
        }
    }

    /// Returns the time of a deletion in the gap after the revision `after`.
    pub fn gap_time(&self, after: u64) -> TimeBounds {
        let time = self.timeline.time(after, self.since);
        // The range has deleted nothing itself, so its timeline does not bound the gap.
        let latest_ms = if time.latest_ms == 0 { self.timeline.now_ms } else { time.latest_ms };
        TimeBounds { latest_ms, ..time }
    }
}
