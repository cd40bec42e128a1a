//! Decides whether the result of a backup, restore or recovery would lack data, so that no command
//! loses data without the operator's consent.
//!
//! A command describes its result as a `ResultState`, with one revision for each *span*: the
//! interval of key hashes that a shard owns. `find_gaps` compares that with the `KnownBackups`:
//! those in the *store* (a directory or bucket), and the cluster's records of its backups. Each
//! case of missing or outdated data is a [`Gap`].
//!
//! Example: a restore uses Monday's backup, which has a span at revision 7. The store also has a
//! *salvage*, an emergency backup that was read from single replicas without a quorum, with that
//! span at revision 9. The restore would lose revisions 8 and 9, which is a gap.
//!
//! A *cut* is a consistent state of all spans, and a [`BackupCut`] is a cut with the backup that
//! records it. The `Catalog` lists the backups, and a backup's *manifest* describes its content.
//!
//! Invariant: no other code decides whether a result is complete. [`GapReport::require`] refuses a
//! gap that the operator has not accepted.

mod state;

use std::collections::BTreeSet;

use holdfast_env::defect;
use holdfast_model::{Span, Splits};
use holdfast_wire::v1::{BackupSchedule, Keyspace};

pub(crate) use self::state::{ClusterHistory, KeyspaceState, ResultState};
use crate::catalog::{BackupCut, Catalog};
use crate::format::{KeyspaceSummary, Manifest, Summary, format_time};
use crate::merge::overlap;
use crate::{Error, Result, tenants};

/// The missing or outdated data of a result.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GapReport {
    /// The gaps, each once.
    pub gaps: Vec<Gap>,
}

/// One case of missing or outdated data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Gap {
    pub kind: GapKind,
    /// The description for the operator.
    pub text: String,
    /// The ID of the backup that has the missing data, if one does.
    pub backup: Option<String>,
    /// The ID of the keyspace and the spans that this backup has newer data of.
    pub spans: Vec<(u64, Span)>,
    /// The reason why a backup cannot be read.
    pub cause: Option<Error>,
}

/// The kinds of gaps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GapKind {
    /// No source has the data.
    Absent,
    /// A source has data that the result lacks, or a newer state of it.
    Outdated,
    /// A backup that cannot be read may have such data.
    Unreadable,
    /// For `holdfast undelete`: some deletions may be outside the operator's selection.
    Uncertain,
}

/// All that a result is compared with.
pub(crate) struct KnownBackups<'a> {
    pub catalog: &'a Catalog,
    /// The time up to which the result should be the newest; `None` if one backup was requested.
    pub at_ms: Option<u64>,
    /// The requested keyspaces, by name, and the prefix of their keys.
    pub is_wanted: &'a (dyn Fn(&str) -> bool + Sync),
    pub prefix: &'a [u8],
    /// The cluster's records of its series of backups, as far as they are known and relevant. They
    /// reveal a backup that the store lacks.
    pub schedules: &'a [BackupSchedule],
}

/// Compares `state` with all known backups. Cost: reads the manifest of the newest backup of each
/// scope (set of keyspaces and prefix), and of the salvages since the last recovery.
pub(crate) async fn find_gaps(state: &ResultState, known_backups: &KnownBackups<'_>) -> GapReport {
    // Start with the gaps that need no comparison. Only a state that may be outdated is compared
    // with the backups.
    let mut verdict = state.own_gaps(known_backups.is_wanted);
    let Some(at_ms) = known_backups.at_ms.filter(|_| state.may_be_outdated()) else {
        return verdict;
    };
    let catalog = known_backups.catalog;
    // If the result is a live cluster, `history` has its records of backups and recoveries. They
    // reveal backups with changes that this cluster has since lost, as in a rollback of its disks.
    for backup in
        state.history.iter().flat_map(|history| history.backups_with_lost_changes(catalog))
    {
        let (id, time) = (&backup.id, format_time(backup.wall_ms()));
        let text = format!("the cluster has lost changes that backup {id} of {time} has");
        verdict.add(Gap { backup: Some(id.clone()), ..Gap::new(GapKind::Outdated, text) });
    }
    // The backups to compare with, each with the keyspaces to compare.
    let comparisons = comparisons(state, known_backups, at_ms);
    for (backup_cut, keyspaces) in &comparisons {
        match catalog.manifest(&backup_cut.backup.summary.id).await {
            Ok(manifest) => {
                let comparison = Comparison { backup_cut: *backup_cut, manifest: &manifest, state };
                let gaps = keyspaces
                    .iter()
                    .filter_map(|one| comparison.keyspace(one, known_backups.prefix));
                gaps.chain(comparison.users()).for_each(|gap| verdict.add(gap));
            }
            Err(error) => verdict.add(Gap::unreadable(error)),
        }
    }
    // An unreadable backup may be newer than the newest readable one with these keys.
    for own_keyspace in state.keyspaces.iter().filter(|one| !one.spans.is_empty()) {
        // Whether a backup has all keys of this keyspace, or is older than the keyspace.
        let has_all = |backup_cut: &BackupCut<'_>| {
            own_keyspace.prefix.starts_with(&backup_cut.backup.summary.scope.prefix)
                && backup_cut.keyspaces().iter().any(|one| one.id == own_keyspace.settings.id)
                || state.has_created_since(own_keyspace, *backup_cut)
        };
        let possible_newer_cut =
            catalog.possible_newer_cut(catalog.newest_readable(at_ms, has_all), at_ms);
        possible_newer_cut.into_iter().for_each(|error| verdict.add(Gap::unreadable(error)));
    }
    // The cluster may have recorded a backup that this store lacks.
    let missing_from_store = known_backups
        .schedules
        .iter()
        .filter_map(|one| missing_from_store(known_backups, one, at_ms));
    missing_from_store.for_each(|text| verdict.add(Gap::new(GapKind::Outdated, text)));
    verdict
}

impl GapReport {
    /// Adds a gap, unless it is known.
    pub fn add(&mut self, gap: Gap) {
        if self.gaps.iter().all(|known| known.text != gap.text) {
            self.gaps.push(gap);
        }
    }

    /// Returns the descriptions of the gaps.
    pub fn texts(&self) -> Vec<String> {
        self.gaps.iter().map(|gap| gap.text.clone()).collect()
    }

    /// Returns the first gap of a kind that the operator has not accepted.
    pub fn first_unaccepted(&self, accepts: impl Fn(GapKind) -> bool) -> Option<&Gap> {
        self.gaps.iter().find(|gap| !accepts(gap.kind))
    }

    /// Refuses the `result`, such as "the restore", unless the operator `accepts` all its gaps.
    ///
    /// # Errors
    /// [`Error::Invalid`] with the gaps and the `remedy`.
    pub fn require(
        &self,
        accepts: impl Fn(GapKind) -> bool,
        result: &str,
        remedy: &str,
    ) -> Result<()> {
        let gaps = self.texts().join(". Also, ");
        let refusal = || Error::Invalid(format!("{result} would be incomplete: {gaps}. {remedy}"));
        self.first_unaccepted(accepts).map_or(Ok(()), |_| Err(refusal()))
    }
}

impl Gap {
    /// Returns a gap that refers to no backup.
    pub fn new(kind: GapKind, text: String) -> Self {
        Self { kind, text, backup: None, spans: Vec::new(), cause: None }
    }

    /// Returns the gap for a backup that cannot be read.
    pub fn unreadable(error: Error) -> Self {
        let text = format!("a backup that may have newer data cannot be used: {error}");
        Self { cause: Some(error), ..Self::new(GapKind::Unreadable, text) }
    }
}

/// Returns the cuts that can have the newest data of wanted keys, each with those keyspaces.
fn comparisons<'a>(
    state: &ResultState,
    known_backups: &KnownBackups<'a>,
    at_ms: u64,
) -> Vec<(BackupCut<'a>, Vec<&'a KeyspaceSummary>)> {
    let backups = known_backups.catalog.backups().iter();
    let current = backups.filter(|backup| backup.summary.lineage() >= state.lineage);
    let backup_cuts = current.filter_map(|backup| {
        let mut cuts = backup.summary.cuts.iter().filter(|cut| cut.wall_ms <= at_ms);
        // `defect!` is true only if a test enables the seeded bug: a cut that lacks a keyspace is
        // silently skipped.
        let cut = cuts.rfind(|cut| cut.lacking.is_empty() || !defect!(RESTORE_SKIPS_CUTS))?;
        Some(BackupCut { backup, cut })
    });
    let mut backup_cuts: Vec<_> = backup_cuts.collect();
    backup_cuts.sort_by_key(|BackupCut { backup, cut }| {
        let time_ms = if at_ms < u64::MAX { cut.wall_ms } else { 0 };
        (backup.summary.lineage(), time_ms, backup.summary.rank())
    });
    let mut found = Vec::new();
    let mut seen = BTreeSet::<(&str, &[u8])>::new();
    // Set at the newest cut of the whole cluster: the only keyspaces that older cuts can add to.
    let mut lacking: Option<&[String]> = None;
    for backup_cut in backup_cuts.into_iter().rev() {
        let summary = &backup_cut.backup.summary;
        let prefix = &*summary.scope.prefix;
        let mut keyspaces = backup_cut.keyspaces();
        keyspaces.retain(|KeyspaceSummary { name, .. }| {
            let is_superseded = lacking.is_some_and(|lacking| !lacking.contains(name))
                || (0..=prefix.len()).any(|end| seen.contains(&(name.as_str(), &prefix[..end])));
            (known_backups.is_wanted)(name)
                && (prefix.starts_with(known_backups.prefix)
                    || known_backups.prefix.starts_with(prefix))
                && (summary.is_salvage || !is_superseded)
        });
        let is_whole = summary.scope.keyspaces.is_empty();
        if !summary.is_salvage {
            seen.extend(keyspaces.iter().map(|one| (one.name.as_str(), prefix)));
        }
        if !keyspaces.is_empty() || is_whole && lacking.is_none() {
            found.push((backup_cut, keyspaces));
        }
        lacking = lacking.or((is_whole && !summary.is_salvage).then_some(&backup_cut.cut.lacking));
    }
    found
}

/// A cut in the store that the result is compared with.
struct Comparison<'a> {
    backup_cut: BackupCut<'a>,
    manifest: &'a Manifest,
    state: &'a ResultState,
}

impl Comparison<'_> {
    fn keyspace(&self, summary: &KeyspaceSummary, wanted: &[u8]) -> Option<Gap> {
        let Self { backup_cut, state, .. } = *self;
        let (saved, name) = (self.manifest.keyspace(summary.id)?, &summary.name);
        let is_later = state.precedes(backup_cut);
        let Some(own_keyspace) = state.keyspaces.iter().find(|one| one.settings.id == summary.id)
        else {
            let is_named = state.keyspaces.iter().any(|one| one.settings.name == *name);
            let is_left_out = is_later || !is_named && !state.is_whole;
            let text = format!("keyspace {name:?}, which is left out");
            return (is_left_out && !summary.is_suspended).then(|| self.gap(&text));
        };
        let prefix = &*backup_cut.backup.summary.scope.prefix;
        if !prefix.starts_with(&own_keyspace.prefix) && !wanted.starts_with(&own_keyspace.prefix) {
            return Some(self.gap(&format!("other keys of keyspace {name:?}")));
        }
        let missing: Vec<_> = saved.spans.iter().filter(|span| span.is_missing).collect();
        let points = saved.points(backup_cut.cut.wall_ms).unwrap_or_default().into_iter();
        let points =
            points.filter(|at| missing.iter().all(|it| !it.span().contains(at.span.start)));
        let spans: Vec<_> =
            points.flat_map(|at| own_keyspace.behind(at.span, at.revision)).collect();
        if !spans.is_empty() {
            let spans = spans.into_iter().map(|span| (summary.id, span)).collect();
            return Some(Gap { spans, ..self.gap(&format!("newer data of keyspace {name:?}")) });
        }
        let (own, saved) = (&own_keyspace.settings, &saved.settings);
        let text = if !is_later || summary.is_suspended {
            return None;
        } else if own.name != *name {
            format!("the new name {name:?} of keyspace {:?}", own.name)
        } else if !has_settings(own, saved) {
            format!("newer settings of keyspace {name:?}")
        } else {
            return None;
        };
        Some(self.gap(&text))
    }

    fn users(&self) -> Option<Gap> {
        let (own, saved) = (self.state.users.as_ref()?, self.manifest.contents.users.as_ref()?);
        let is_newer =
            self.state.precedes(self.backup_cut) && !tenants::are_equal(own, &saved.content);
        is_newer.then(|| self.gap("newer users, roles or tenants"))
    }

    fn gap(&self, what: &str) -> Gap {
        let summary = &self.backup_cut.backup.summary;
        let kind = if summary.is_salvage { "salvage" } else { "backup" };
        let text = format!("{kind} {} has {what}", summary.id);
        Gap { backup: Some(summary.id.clone()), ..Gap::new(GapKind::Outdated, text) }
    }
}

impl KeyspaceState {
    /// Returns the parts of `span` that have not reached `revision`.
    fn behind(&self, span: Span, revision: u64) -> impl Iterator<Item = Span> {
        let first = self.spans.partition_point(|(own, _)| own.start <= span.start);
        let near = self.spans.iter().skip(first.saturating_sub(1));
        let near = near.take_while(move |(own, _)| span.end == 0 || own.start < span.end);
        let behind = near.filter(move |(_, own)| *own < Some(revision));
        behind.filter_map(move |(own, _)| overlap(*own, span))
    }
}

fn has_settings(own: &Keyspace, saved: &Keyspace) -> bool {
    let of = |one: &Keyspace| {
        (one.history, one.quota_bytes, one.limits, Splits::from(one.splits()), one.range_bytes)
    };
    // A map from before a restart has no requested factor, and that of an old node no owner.
    let replicas = [own, saved].map(|one| one.replication_factor_requested);
    of(own) == of(saved)
        && (replicas[0] == replicas[1] || replicas.contains(&0))
        && (own.owner == saved.owner || own.owner.is_empty() || saved.owner.is_empty())
}

/// Describes what a schedule has up to `at_ms`, and the store does not.
fn missing_from_store(
    known_backups: &KnownBackups<'_>,
    schedule: &BackupSchedule,
    at_ms: u64,
) -> Option<String> {
    let (catalog, name, last) = (known_backups.catalog, &schedule.name, schedule.last.as_ref()?);
    let all = || catalog.backups().iter().map(|backup| &backup.summary);
    let own = all().rfind(|backup| backup.schedule == *name).map(|backup| &backup.scope.keyspaces);
    if own.is_some_and(|own| !own.is_empty() && !own.iter().any(|it| (known_backups.is_wanted)(it)))
    {
        return None;
    }
    let is_complete = |it: &Summary| {
        it.scope.keyspaces.is_empty()
            && !it.is_salvage
            && it.cuts.last().is_some_and(|cut| cut.lacking.is_empty())
    };
    let stored =
        all().filter(|it| it.schedule == *name || is_complete(it) && it.wall_ms() <= at_ms);
    let end_ms = stored.map(Summary::wall_ms).max().unwrap_or(0);
    let is_unreadable = catalog.unreadable().iter().any(|one| one.id == last.backup);
    if end_ms < last.cut_wall_ms && last.cut_wall_ms <= at_ms && !is_unreadable {
        let id = &last.backup;
        return Some(format!(
            "the store lacks backup {id}, which schedule {name} has recorded; if that has the lost \
             keyspaces and another store, pass that store"
        ));
    }
    (end_ms < at_ms && at_ms < u64::MAX && !schedule.runner.is_empty()).then(|| {
        format!(
            "schedule {name} has not stored the times after {} yet; run `holdfast backup create` \
             with its store and options first",
            format_time(end_ms)
        )
    })
}
