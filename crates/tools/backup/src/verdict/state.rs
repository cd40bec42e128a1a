//! Describes the result of a backup, restore or recovery, so that it can be checked for *gaps*:
//! data that it lacks, or has in an older state than some backup. A [`GapReport`] lists the gaps.
//!
//! A `ResultState` holds revisions, not data. Each shard owns a *span* of key hashes, and counts
//! its own revisions. For example, a restore may have the keyspace `shop` with one span at revision
//! 7, and no data for the other span. The second span is a gap in any case. The first is one only
//! if a backup has a newer revision of it.
//!
//! Revisions are reused after a cluster has lost its latest changes, in a recovery from a lost
//! majority or a rollback of its disks. The *lineage* counts these events, and is compared first.
//!
//! Terms:
//! * *Range 0* is the shard with the cluster's metadata: keyspace names, settings and users.
//! * A *cut* is a consistent state of all spans. A backup has its own cut, and may record others
//!   since the previous backup. A [`BackupCut`] is a cut with its backup.
//! * A *source* is a backup or a cluster from which data is taken.
//! * A *salvage* is a backup read from single replicas without a quorum.
//! * A backup's `scope` lists the keyspaces that it is limited to, and is empty if it has all.

use std::collections::BTreeSet;

use bytes::Bytes;
use holdfast_env::defect;
use holdfast_model::Span;
use holdfast_wire::v1::{Keyspace, ListSchedulesResponse};

use super::{Gap, GapKind, GapReport};
use crate::catalog::{BackupCut, Catalog};
use crate::format::{Manifest, Summary};
use crate::newest::Lineage;
use crate::{Error, Snapshot};

/// A state of a cluster, or of some of its keyspaces.
#[derive(Debug, Default)]
pub(crate) struct ResultState {
    pub lineage: Lineage,
    /// The revision of range 0 that its names, settings and users reflect. `u64::MAX` means that
    /// range 0 is known to have lost nothing.
    pub system_revision: u64,
    /// The time of its cut, if that was taken between two backups. Such a cut has no revision of
    /// range 0, so it is compared by time.
    pub cut_ms: Option<u64>,
    /// Whether it has every wanted keyspace that existed at that revision.
    pub is_whole: bool,
    pub keyspaces: Vec<KeyspaceState>,
    /// The export of its users; `None` if they were not requested.
    pub users: Option<Bytes>,
    /// The names of the keyspaces that existed at its cut, but cannot be restored to it.
    pub lacking: Vec<String>,
    /// Descriptions of the other things that a source has, and that the command leaves out.
    pub left_out: Vec<String>,
    /// The reasons why newer backups were skipped.
    pub skipped: Vec<Error>,
    /// Set if it is the live state of a cluster.
    pub history: Option<ClusterHistory>,
}

/// One keyspace of a [`ResultState`].
#[derive(Debug)]
pub(crate) struct KeyspaceState {
    pub settings: Keyspace,
    /// The prefix of the keys that it has.
    pub prefix: Bytes,
    /// The revision of each span, by position; `None` if it has no data. Spans that are known to
    /// have lost nothing are not listed.
    pub spans: Vec<(Span, Option<u64>)>,
}

/// A cluster's records of its own recoveries and backups.
#[derive(Debug)]
pub(crate) struct ClusterHistory {
    pub recoveries: u64,
    pub system_revision: u64,
    pub schedules: ListSchedulesResponse,
}

impl ResultState {
    /// Returns the state of a cut, without its keyspaces and users.
    pub fn of(BackupCut { backup, cut }: BackupCut<'_>) -> Self {
        let summary = &backup.summary;
        Self {
            lineage: summary.lineage(),
            system_revision: summary.system_revision,
            cut_ms: Some(cut.wall_ms).filter(|time_ms| *time_ms != summary.wall_ms()),
            is_whole: summary.scope.keyspaces.is_empty(),
            lacking: cut.lacking.clone(),
            ..Self::default()
        }
    }

    /// Returns the state that a new backup has.
    pub fn of_new(Manifest { summary, contents, .. }: &Manifest) -> Self {
        // `upto` is the revision of a span at the backup's own cut.
        let keyspaces = contents.keyspaces.iter().map(|keyspace| {
            let spans = keyspace.spans.iter();
            let spans =
                spans.map(|span| (span.span(), Some(span.upto).filter(|_| !span.is_missing)));
            KeyspaceState {
                settings: keyspace.settings.clone(),
                prefix: Bytes::new(),
                spans: spans.collect(),
            }
        });
        let lacks_users = summary.scope.keyspaces.is_empty() && contents.users.is_none();
        Self {
            keyspaces: keyspaces.collect(),
            lacking: summary.cuts.last().map(|cut| cut.lacking.clone()).unwrap_or_default(),
            left_out: Vec::from_iter(lacks_users.then(|| "the users and tenants".to_owned())),
            ..Self::default()
        }
    }

    /// Returns the gaps that the state shows by itself, without a comparison with backups.
    pub fn own_gaps(&self, is_wanted: &dyn Fn(&str) -> bool) -> GapReport {
        let mut verdict = GapReport::default();
        self.skipped.iter().for_each(|error| verdict.add(Gap::unreadable(error.clone())));
        for name in self.lacking.iter().filter(|name| is_wanted(name)) {
            let is_held = self.keyspaces.iter().any(|keyspace| keyspace.settings.name == *name);
            let fate = if is_held { "is taken from an earlier backup" } else { "is left out" };
            let why =
                "it was unavailable at the cut, or was created, dropped or replaced around it";
            verdict.add(Gap::new(GapKind::Outdated, format!("keyspace {name:?} {fate}: {why}")));
        }
        for what in &self.left_out {
            verdict.add(Gap::new(GapKind::Outdated, format!("this is left out: {what}")));
        }
        for KeyspaceState { settings, spans, .. } in &self.keyspaces {
            let absent = spans.iter().filter(|(_, revision)| revision.is_none());
            let absent: Vec<_> = absent.map(|(span, _)| span.to_string()).collect();
            if !absent.is_empty() {
                let (name, spans) = (&settings.name, absent.join(", "));
                let text = format!("no source has the keys of keyspace {name:?} in {spans}");
                verdict.add(Gap::new(GapKind::Absent, text));
            }
        }
        verdict
    }

    /// Whether it may be outdated, so that it must be compared with the backups.
    pub(super) fn may_be_outdated(&self) -> bool {
        self.system_revision < u64::MAX
            || self.history.is_some()
            || self.keyspaces.iter().any(|keyspace| !keyspace.spans.is_empty())
    }

    /// Whether a keyspace was created after `backup_cut`, so that no earlier backup has it.
    pub(super) fn has_created_since(
        &self,
        keyspace: &KeyspaceState,
        backup_cut: BackupCut<'_>,
    ) -> bool {
        let summary = &backup_cut.backup.summary;
        let ids = summary.keyspaces.iter().map(|one| &one.id).chain(&backup_cut.cut.lacking_ids);
        // IDs ascend. The backup must have all keyspaces, and must not be later than this state: a
        // later one would also lack a keyspace that was dropped meanwhile.
        (summary.scope.keyspaces.is_empty() && !summary.is_salvage && !self.precedes(backup_cut))
            && ids.max() < Some(&keyspace.settings.id)
    }

    /// Whether `backup_cut` has a later state of range 0.
    pub(super) fn precedes(&self, backup_cut: BackupCut<'_>) -> bool {
        let summary = &backup_cut.backup.summary;
        let (own, other) = match self.cut_ms {
            Some(time_ms) => (time_ms, backup_cut.cut.wall_ms),
            None => (self.system_revision, summary.system_revision),
        };
        (self.lineage, own) < (summary.lineage(), other)
    }
}

impl KeyspaceState {
    /// Returns the keys with `prefix` in a snapshot.
    pub fn of(snapshot: &Snapshot, prefix: Bytes) -> Self {
        let missing = snapshot.missing_spans();
        let spans = snapshot.points().iter().map(|point| {
            let has_data = missing.iter().all(|span| !span.contains(point.span.start));
            (point.span, has_data.then_some(point.revision))
        });
        Self { settings: snapshot.settings().clone(), prefix, spans: spans.collect() }
    }
}

impl ClusterHistory {
    /// Returns the newest backup of each schedule if it is not in the cluster's past. That proves a
    /// loss: the disks were rolled back, the nodes are copies, or a recovery has kept older data.
    pub fn backups_with_lost_changes<'a>(&self, catalog: &'a Catalog) -> Vec<&'a Summary> {
        let mut all: Vec<_> = catalog.backups().iter().map(|backup| &backup.summary).collect();
        all.sort_by_key(|summary| std::cmp::Reverse(summary.rank()));
        // Only a backup shows that the losses before it were accepted, and a salvage does not.
        let lineage = all.iter().find(|one| !one.is_salvage).map(|newest| newest.lineage());
        let mut seen = BTreeSet::new();
        all.retain(|it| {
            // A runner of version 0.3.0 continues its schedule after a loss.
            Some(it.lineage()) >= lineage
                && (seen.insert((&it.schedule, it.is_salvage)) || self.has_noted_loss(it))
        });
        // `defect!` is true only if a test enables the seeded bug: a rollback goes unreported.
        all.retain(|one| self.has_lost_changes_of(one) && !defect!(SETBACK_ACCEPTED));
        all
    }

    /// Whether `backup` is not in the cluster's past, even if the operator has accepted that.
    pub fn has_lost_changes_of(&self, backup: &Summary) -> bool {
        if backup.recoveries < self.recoveries {
            let later = (self.recoveries - backup.recoveries - 1) as usize;
            let known = self.schedules.recovered_revisions.get(later);
            return known.is_some_and(|revision| *revision < backup.system_revision);
        }
        // Revisions are reused after a loss, so the cluster also records each backup in advance.
        let own = self.schedules.schedules.iter().find(|one| one.name == backup.schedule);
        let mut begun_ms = own.and_then(|own| Some(own.condition.as_ref()?.begun_cut_wall_ms));
        if own.is_none_or(|own| own.last.is_none()) {
            begun_ms = begun_ms.max(Some(self.schedules.deleted_cut_wall_ms));
        }
        self.system_revision < backup.system_revision
            || backup.is_recorded_in_advance && begun_ms < Some(backup.wall_ms())
            || self.has_noted_loss(backup)
    }

    fn has_noted_loss(&self, backup: &Summary) -> bool {
        let mut conditions = self.schedules.schedules.iter().flat_map(|one| &one.condition);
        conditions.any(|known| known.forgotten_cut_wall_ms == backup.wall_ms())
    }
}
