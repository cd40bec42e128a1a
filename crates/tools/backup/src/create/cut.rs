//! Consistent cuts as the backup process holds them in memory.
//!
//! A *cut* is a consistent state of the cluster. It has one *point* (a revision and a clock
//! reading) for each *span*, the arc of the hash ring that a range (shard) owns. A process that
//! backs up periodically also takes cuts between backups and stores them with the next one, so that
//! those times can be restored too.

use std::sync::Arc;

use holdfast_model::{SYSTEM_KEYSPACE, Span};
use holdfast_wire::v1::{CutResponse, CutSpan, Keyspace, ListSchedulesResponse};
use parking_lot::Mutex;

use super::malformed;
use super::steps::CLOCK_STEP_MS_MAX;
use crate::catalog::Catalog;
use crate::format::{SpanPoint, cluster_name};
use crate::verdict::{ClusterHistory, KeyspaceState, ResultState};
use crate::{Error, Result};

/// Maximum numbers of cuts, and of points in them, that are buffered between two backups.
const CUTS_MAX: usize = 2_000;
const POINTS_MAX: usize = 500_000;
/// The number of points that take as much memory as the settings of a keyspace.
const POINTS_PER_KEYSPACE: usize = 8;

/// A consistent cut, without the system range, which holds the cluster's metadata.
#[derive(Clone, Debug, Default)]
pub struct Cut {
    pub cluster: String,
    pub id: u64,
    pub wall_ms: u64,
    /// The revision of the system range at the cut.
    pub system_revision: u64,
    /// The number of times that the cluster has recovered from the loss of a quorum.
    pub recoveries: u64,
    /// The number of times that the operator has accepted a rollback of the cluster to a state
    /// older than its backups.
    pub rollbacks: u64,
    /// Whether the cluster has recorded the time of the cut. If it later lacks that record, its
    /// disks were rolled back.
    pub is_recorded_in_advance: bool,
    /// The keyspaces that were left out, because they were unavailable.
    pub unavailable: Vec<Keyspace>,
    /// Sorted by name.
    pub keyspaces: Vec<CutKeyspace>,
}

#[derive(Clone, Debug)]
pub struct CutKeyspace {
    pub settings: Keyspace,
    /// One for each span, in ring order. The spans cover the whole ring.
    pub points: Vec<SpanPoint>,
}

/// The cuts that are not yet stored in a successful backup, oldest first. Locked because cuts are
/// added while a backup is in progress.
#[derive(Default)]
pub struct PendingCuts(Mutex<Vec<Arc<Cut>>>);

impl Cut {
    /// Converts a response, and checks that it is from `cluster`.
    pub fn new(response: CutResponse, cluster: &str) -> Result<Self> {
        let found = cluster_name(&response.cluster_id);
        if found != cluster {
            return Err(Error::Invalid(format!(
                "the endpoints now belong to cluster {found}, not {cluster}; start the backup again"
            )));
        }
        let mut spans = response.spans;
        spans.sort_by_key(|span| (span.keyspace_id, span.start));
        let mut keyspaces = Vec::new();
        for settings in response.keyspaces.into_iter().filter(|one| one.name != SYSTEM_KEYSPACE) {
            let first = spans.partition_point(|span| span.keyspace_id < settings.id);
            let own = spans.iter().skip(first).take_while(|span| span.keyspace_id == settings.id);
            let points: Option<Vec<SpanPoint>> = own.map(point).collect();
            let points = points.filter(|points| covers_ring(points.iter().map(|point| point.span)));
            let points = points.ok_or_else(|| malformed("a cut does not cover a keyspace"))?;
            keyspaces.push(CutKeyspace { settings, points });
        }
        keyspaces.sort_by(|a, b| a.settings.name.cmp(&b.settings.name));
        let CutResponse { id, wall_ms, system_revision, recoveries, unavailable, .. } = response;
        Ok(Self {
            cluster: found,
            id,
            wall_ms,
            system_revision,
            recoveries,
            rollbacks: 0,
            is_recorded_in_advance: false,
            unavailable,
            keyspaces,
        })
    }

    /// Returns the points of the keyspace that has the ID and the name of `settings`.
    pub fn points(&self, settings: &Keyspace) -> Option<&[SpanPoint]> {
        let at = self.keyspaces.binary_search_by(|one| one.settings.name.cmp(&settings.name));
        let found = self.keyspaces.get(at.ok()?).filter(|one| one.settings.id == settings.id)?;
        Some(&found.points)
    }

    /// Describes the live cluster at the cut, for the check that no backup in `catalog` has newer
    /// data.
    ///
    /// The result's `system_revision` is `u64::MAX`, which means that users and settings are not
    /// compared with those of the backups. Only the cluster's record of its backups, `schedules`,
    /// can show that some were lost.
    pub fn state(&self, catalog: &Catalog, schedules: ListSchedulesResponse) -> ResultState {
        let Self { recoveries, system_revision, .. } = *self;
        let keyspaces = self.keyspaces.iter().map(|CutKeyspace { settings, points }| {
            let spans = points.iter().map(|point| (point.span, Some(point.revision))).collect();
            KeyspaceState { settings: settings.clone(), prefix: <_>::default(), spans }
        });
        ResultState {
            // The counts of recoveries and rollbacks, which order the histories of a cluster.
            lineage: catalog.lineage_of(recoveries),
            system_revision: u64::MAX,
            // No keyspace that existed counts as missing.
            is_whole: true,
            keyspaces: keyspaces.collect(),
            history: Some(ClusterHistory { recoveries, system_revision, schedules }),
            ..ResultState::default()
        }
    }

    /// Returns whether no revision is lower than it was at `earlier`.
    fn follows(&self, earlier: &Self) -> bool {
        self.system_revision >= earlier.system_revision
            && self.keyspaces.iter().all(|keyspace| {
                let earlier = earlier.points(&keyspace.settings);
                earlier.is_none_or(|earlier| is_at_or_after(&keyspace.points, earlier))
            })
    }

    /// Estimates the memory of the cut, in points.
    fn weight(&self) -> usize {
        self.keyspaces.iter().map(|keyspace| POINTS_PER_KEYSPACE + keyspace.points.len()).sum()
    }
}

impl PendingCuts {
    /// Adds the newest cut. Beyond the limits, every other cut is dropped, so that a long outage of
    /// the backup store lowers the resolution instead of leaving a gap.
    pub fn add(&self, cut: Cut) {
        let mut cuts = self.0.lock();
        if cuts.last().is_some_and(|last| !cut.follows(last)) {
            // The cluster was rolled back, and the earlier cuts may belong to the lost history.
            cuts.clear();
        }
        // A cut taken while a clock was far ahead would cause all later cuts to be rejected.
        cuts.retain(|earlier| earlier.wall_ms <= cut.wall_ms.saturating_add(CLOCK_STEP_MS_MAX));
        if cuts.last().is_some_and(|last| cut.wall_ms <= last.wall_ms) {
            return;
        }
        let weight = cut.weight() + cuts.iter().map(|cut| cut.weight()).sum::<usize>();
        if cuts.len() >= CUTS_MAX || weight > POINTS_MAX {
            *cuts = cuts.iter().skip(1).step_by(2).cloned().collect();
        }
        cuts.push(Arc::new(cut));
    }

    pub fn list(&self) -> Vec<Arc<Cut>> {
        self.0.lock().clone()
    }

    pub fn drop_until(&self, wall_ms: u64) {
        self.0.lock().retain(|cut| cut.wall_ms > wall_ms);
    }
}

/// Returns the arcs in which a span of `a` overlaps one of `b`, with the revisions of both. Both
/// must cover the ring in order.
pub fn overlaps(a: &[SpanPoint], b: &[SpanPoint]) -> Vec<(Span, u64, u64)> {
    let mut starts: Vec<u64> = a.iter().chain(b).map(|point| point.span.start).collect();
    starts.sort_unstable();
    starts.dedup();
    let at = |points: &[SpanPoint], position: u64| {
        points[points.partition_point(|point| point.span.start <= position) - 1].revision
    };
    let ends = starts.iter().skip(1).copied().chain([0]);
    let arcs = starts.iter().zip(ends);
    arcs.map(|(&start, end)| (Span { start, end }, at(a, start), at(b, start))).collect()
}

/// Returns whether `later` has at least the revision of `earlier` at every position.
pub fn is_at_or_after(later: &[SpanPoint], earlier: &[SpanPoint]) -> bool {
    overlaps(later, earlier).iter().all(|(_, later, earlier)| later >= earlier)
}

pub fn covers_ring(mut spans: impl Iterator<Item = Span>) -> bool {
    let mut next = Some(0);
    spans.all(|span| {
        std::mem::replace(&mut next, (span.end > 0).then_some(span.end)) == Some(span.start)
    }) && next.is_none()
}

fn point(span: &CutSpan) -> Option<SpanPoint> {
    let point = span.point?;
    let span = Span::new(span.start, span.end)?;
    Some(SpanPoint { span, revision: point.revision, clock_ms: point.clock_ms })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cut(wall_ms: u64, spans: u32, revision: u64) -> Cut {
        let point = |span| SpanPoint { span, revision, clock_ms: wall_ms };
        let points = Span::split_ring(spans).into_iter().map(point).collect();
        let keyspaces = vec![CutKeyspace { settings: Keyspace::default(), points }];
        Cut { wall_ms, keyspaces, ..Cut::default() }
    }

    #[test]
    fn recorded_cuts_are_thinned_out_at_their_limits() {
        let recorded = PendingCuts::default();
        (1..=2_500).for_each(|time| recorded.add(cut(time, 1, time)));
        let cuts = recorded.list();
        assert_eq!((cuts.len(), cuts[0].wall_ms, cuts[1_499].wall_ms), (1_500, 2, 2_500));

        let recorded = PendingCuts::default();
        (1..=130).for_each(|time| recorded.add(cut(time, 4_096, time)));
        assert!((60..=70).contains(&recorded.list().len()));
    }

    #[test]
    fn cut_with_a_time_in_the_future_does_not_end_the_recording() {
        let recorded = PendingCuts::default();
        [1_000, 1 << 40, 2_000].into_iter().for_each(|wall_ms| recorded.add(cut(wall_ms, 1, 7)));
        let times: Vec<u64> = recorded.list().iter().map(|cut| cut.wall_ms).collect();
        assert_eq!(times, [1_000, 2_000]);
    }

    #[test]
    fn cuts_of_a_lost_history_are_dropped() {
        let recorded = PendingCuts::default();
        for (wall_ms, spans, revision) in [(1, 1, 5), (2, 2, 9), (3, 4, 8), (3, 4, 8), (4, 4, 8)] {
            recorded.add(cut(wall_ms, spans, revision));
        }
        assert_eq!(recorded.list().iter().map(|cut| cut.wall_ms).collect::<Vec<_>>(), [3, 4]);
    }
}
