//! Plans how backups are used when a cluster recovers from the loss of a majority of its nodes.
//!
//! A recovery rebuilds each range (shard) from its best remaining replica, the *survivor*. But a
//! range may have none, or the *store* (the directory or bucket with the backups) may have newer
//! data. For example, the survivor of range 5 is at revision 80, and the last backup has 95:
//! 1. This module *offers* revision 95 for the range's *span*, its interval of key hashes.
//! 2. The cluster compares the offer with the survivor, and plans to delete the survivor.
//! 3. The plan lists that backup as the source from which range 5 is *filled* (imported).
//!
//! With `Preference::Survivors`, the range stays at 80. The lost revisions 81 to 95 are then a
//! *gap*: missing or outdated data, which the plan's `GapReport` reports to the operator.
//!
//! The `Catalog` lists the backups in the store. Range 0 holds the users and keyspace settings.
//!
//! Invariants:
//! * A backup is offered only after it was *read back*: all its data for the span was read.
//! * Newer data that a plan does not restore is reported as a *gap* in [`Plan::verdict`].

use std::collections::{BTreeMap, BTreeSet};

use holdfast_client::{Client, RangeRecovery, RecoveryAction, RecoveryPlan};
use holdfast_model::limits::NAME_BYTES_MAX;
use holdfast_model::{NodeId, RangeId, SYSTEM_KEYSPACE, Span};
use holdfast_wire::v1::{
    BackedUpKeyspace, BackedUpSpan, BackupComparison, BackupSchedule, ExportUsersRequest, Keyspace,
    MapResponse, RecoveryBackups, ReplaceKeyspaceRequest,
};

use crate::catalog::{Backup, Catalog};
use crate::format::{KeyspaceSummary, format_time};
use crate::merge::overlap;
use crate::restore::RangeSource;
use crate::verdict::{
    Gap, GapKind, GapReport, KeyspaceState, KnownBackups, ResultState, find_gaps,
};
use crate::{Error, Result, Snapshot};

/// The plan of a recovery, with what the store contributes.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The cluster's own plan, with the action for each range.
    pub cluster: RecoveryPlan,
    /// The backups from which ranges are filled.
    pub sources: BTreeMap<RangeId, RangeSource>,
    /// Whether the store is newer than a survivor, for the ranges of which that is known.
    pub is_newer: BTreeMap<RangeId, bool>,
    /// The data that is lost, or that is or may be newer in a store.
    pub verdict: GapReport,
    /// The time of the backup from which range 0 gets its users and settings. It is set only if
    /// that backup is newer than the surviving range 0.
    pub system_backup_ms: Option<u64>,
    /// The time of the last backup in the store or, without one, that the cluster has recorded.
    pub backup_ms: Option<u64>,
    /// The keyspaces that are kept, although a newer backup shows that they were dropped.
    pub dropped: Vec<String>,
}

/// The rule by which a recovery chooses between the store and the survivors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Preference {
    /// The store fills every range of which it has newer data, and restores the keyspaces that the
    /// surviving cluster map lacks.
    Newest,
    /// The store fills only the ranges that have no survivor.
    Survivors,
}

/// The state of [`plan`].
struct Planner<'a> {
    catalog: &'a Catalog,
    preference: Preference,
    offer: RecoveryBackups,
    /// The results of reading back, by keyspace and span.
    read: BTreeMap<(u64, Span), Result<Option<RangeSource>>>,
    /// The reasons why backups are not offered.
    skipped: Vec<Error>,
}

impl From<RecoveryPlan> for Plan {
    /// Returns the plan without a store or a verdict.
    fn from(cluster: RecoveryPlan) -> Self {
        let (sources, is_newer, verdict, dropped) = <_>::default();
        let (system_backup_ms, backup_ms) = (None, None);
        Self { cluster, sources, is_newer, verdict, system_backup_ms, backup_ms, dropped }
    }
}

/// Completes the plan of a recovery without a store. The survivors cannot be compared with backups
/// then. If a range may lose data, that is reported as a gap, provided that the cluster has
/// recorded a backup or that one is `assumed` to exist.
///
/// # Errors
/// A request to the cluster failed.
pub async fn plan_without_store(
    client: &Client,
    cluster: RecoveryPlan,
    assumed: bool,
) -> Result<Plan> {
    let map = client.backups().map().await?;
    let successes =
        schedules(client, &map, &cluster.lost).await.into_iter().flat_map(|one| one.last);
    let mut plan = Plan::from(cluster);
    plan.backup_ms = successes.map(|last| last.cut_wall_ms).max();
    // `state` describes the data after the recovery, and `own_gaps` finds the gaps that show
    // without a comparison with backups.
    plan.verdict = plan.state(&map, &RecoveryBackups::default()).own_gaps(&|_| true);
    if plan.cluster.ranges.iter().any(may_lose) && (assumed || plan.backup_ms.is_some()) {
        let known =
            plan.backup_ms.map(|time_ms| format!(", such as that of {}", format_time(time_ms)));
        let text = format!("a backup may be newer than the survivors{}", known.unwrap_or_default());
        plan.verdict.add(Gap::new(GapKind::Unreadable, text));
    }
    Ok(plan)
}

/// Plans the recovery from the loss of some nodes. It changes nothing in the cluster. Cost: reads
/// all data that the plan restores.
///
/// # Errors
/// The cluster refuses a recovery, or the backup of a range without a survivor cannot be read.
pub async fn plan(
    client: &Client,
    catalog: &Catalog,
    lost: &[NodeId],
    preference: Preference,
) -> Result<Plan> {
    let recovery = client.recovery();
    let map = client.backups().map().await?;
    let offer = RecoveryBackups { recoveries: catalog.recoveries(), ..<_>::default() };
    let mut planner =
        Planner { catalog, preference, offer, read: BTreeMap::new(), skipped: Vec::new() };
    let users_ms = planner.offer_system_range().await;
    // A first plan shows which ranges need an offer.
    let needs = recovery.plan_with_backups(lost, planner.offer.clone()).await?;
    for range in &needs.ranges {
        planner.offer(range).await;
    }
    let mut cluster = recovery.plan_with_backups(lost, planner.offer.clone()).await?;
    if planner.withdraw_unusable(&cluster) {
        cluster = recovery.plan_with_backups(lost, planner.offer.clone()).await?;
    }
    let mut plan = Plan::from(cluster.clone());
    plan.backup_ms = catalog.newest_first().first().map(|newest| newest.summary.wall_ms());
    // The ranges of a suspended keyspace, which rejects all clients, are not filled.
    let is_suspended = |id| map.keyspaces.iter().any(|one| one.id == id && one.suspended);
    for range in
        cluster.ranges.iter().filter(|it| lacks_data(it) && !is_suspended(it.keyspace_id.0))
    {
        plan.sources.extend(planner.read_back(range).await?.map(|source| (range.range, source)));
    }
    let mut state = plan.state(&map, &planner.offer);
    // A lineage is a branch of the cluster's history. Each recovery begins a new one.
    state.lineage = catalog.lineage_of(map.recoveries);
    state.skipped.extend(planner.skipped);
    // Whether the backup's users are newer than the surviving range 0.
    let is_behind = planner.offer.users_revision > state.system_revision;
    plan.system_backup_ms = users_ms.filter(|_| is_behind && cluster.fills_system_range());
    // The maximum revision means that range 0 has lost nothing.
    if plan.system_backup_ms.is_none() && state.system_revision < u64::MAX {
        let own = ExportUsersRequest { salvage: true, private_keys: false };
        let own = client.backups().export_users(own).await.map(|users| users.content);
        state.users = Some(own.unwrap_or_else(|_| "unknown".into()));
    }
    let mut schedules = schedules(client, &map, lost).await;
    // The time up to which every range that may lose data has kept it; `None` if that is unknown.
    let kept_ms = cluster.ranges.iter().filter(|range| may_lose(range)).map(|range| {
        range.survivor.filter(|_| !lacks_data(range)).and_then(|survivor| survivor.kept_until_ms)
    });
    let kept_ms = kept_ms.min().unwrap_or(Some(u64::MAX));
    // Another store matters only if it is newer than a survivor.
    schedules.retain(|one| {
        catalog.has_schedule(&one.name) || one.last.as_ref().map(|it| it.cut_wall_ms) > kept_ms
    });
    let (at_ms, schedules) = (Some(u64::MAX), &schedules);
    let known_backups =
        KnownBackups { catalog, at_ms, is_wanted: &|_| true, prefix: b"", schedules };
    plan.verdict = find_gaps(&state, &known_backups).await;
    plan.dropped = dropped(catalog, &map, state.system_revision);
    plan.compare_survivors(planner.offer.system_revision > state.system_revision);
    Ok(plan)
}

impl Plan {
    /// Returns the state after the recovery, given the backups that the cluster was offered.
    fn state(&self, map: &MapResponse, offer: &RecoveryBackups) -> ResultState {
        let cluster = &self.cluster;
        let mut keyspaces: BTreeMap<u64, Keyspace> =
            map.keyspaces.iter().map(|known| (known.id, known.clone())).collect();
        for saved in offer.keyspaces.iter().flat_map(|one| &one.keyspace) {
            match keyspaces.get_mut(&saved.id) {
                Some(known) if cluster.fills_system_range() => {
                    *known = Keyspace { name: known.name.clone(), ..saved.clone() };
                }
                None if cluster.compares_backups() => {
                    drop(keyspaces.insert(saved.id, saved.clone()))
                }
                _ => {}
            }
        }
        let held = |settings| KeyspaceState { settings, prefix: <_>::default(), spans: Vec::new() };
        let mut keyspaces: BTreeMap<_, _> =
            keyspaces.into_iter().map(|(id, it)| (id, held(it))).collect();
        let mut state =
            ResultState { system_revision: u64::MAX, is_whole: true, ..ResultState::default() };
        for range in &cluster.ranges {
            let id = range.keyspace_id.0;
            let kept = range.survivor.map_or(0, |survivor| survivor.revision.0);
            let spans = match self.sources.get(&range.range) {
                Some(source) => {
                    state.skipped.extend(source.skipped.iter().cloned());
                    source.parts.clone()
                }
                None if lacks_data(range) => vec![(range.span, None)],
                // A survivor that a recovery has already forced no longer reports its old revision.
                None if range.is_lossless || range.action != RecoveryAction::Force => continue,
                None if range.range == RangeId(0) => {
                    state.system_revision = kept;
                    continue;
                }
                // The cluster has found the mark of that backup in the survivor's log.
                None if range.backup == BackupComparison::NotNewer => {
                    let span_key = (id, range.span.start);
                    let offered =
                        offer.spans.iter().find(|it| (it.keyspace_id, it.start) == span_key);
                    vec![(range.span, Some(offered.map_or(kept, |it| it.revision.max(kept))))]
                }
                None => vec![(range.span, Some(kept))],
            };
            let unknown = || held(Keyspace { id, name: range.keyspace.clone(), ..<_>::default() });
            keyspaces.entry(id).or_insert_with(unknown).spans.extend(spans);
        }
        state.keyspaces = keyspaces.into_values().collect();
        state.keyspaces.iter_mut().for_each(|held| held.spans.sort_by_key(|(span, _)| span.start));
        state
    }

    /// Notes for each survivor whether the store is newer, as far as the verdict shows that.
    fn compare_survivors(&mut self, is_system_range_behind: bool) {
        let gaps = &self.verdict.gaps;
        let is_readable = gaps.iter().all(|gap| gap.kind != GapKind::Unreadable);
        let compared = |range: &&RangeRecovery| range.action != RecoveryAction::Finish;
        for range in self.cluster.ranges.iter().filter(|it| it.survivor.is_some()).filter(compared)
        {
            let mut newer = gaps.iter().flat_map(|gap| &gap.spans);
            let is_newer = lacks_data(range)
                || range.range == RangeId(0) && is_system_range_behind
                || newer.any(|(id, span)| {
                    *id == range.keyspace_id.0 && overlap(*span, range.span).is_some()
                });
            if is_newer || is_readable || range.is_lossless {
                self.is_newer.insert(range.range, is_newer);
            }
        }
    }
}

/// Returns the keyspaces of a map at `system_revision` that a later backup no longer knows.
fn dropped(catalog: &Catalog, map: &MapResponse, system_revision: u64) -> Vec<String> {
    let newest =
        catalog.newest_first().into_iter().find(|it| it.summary.scope.keyspaces.is_empty());
    let newest = newest.filter(|newest| newest.summary.system_revision > system_revision);
    let is_dropped = |one: &&Keyspace| {
        newest.is_some_and(|newest| {
            !newest.own_cut().cut.lacking_ids.contains(&one.id)
                && newest.summary.keyspaces.iter().all(|it| it.id != one.id && it.name != one.name)
        })
    };
    let serving = map.keyspaces.iter().filter(|one| one.name != SYSTEM_KEYSPACE && !one.suspended);
    serving.filter(is_dropped).map(|one| one.name.clone()).collect()
}

/// Returns the schedules that the remaining node with the newest copy of range 0 knows.
async fn schedules(client: &Client, map: &MapResponse, lost: &[NodeId]) -> Vec<BackupSchedule> {
    let backups = client.backups();
    let remaining = map.nodes.iter().map(|node| NodeId(node.id)).filter(|id| !lost.contains(id));
    let statuses = futures_util::future::join_all(remaining.map(|node| backups.status(node))).await;
    let known = statuses.into_iter().flatten().filter(|status| !status.backups.is_empty());
    known.max_by_key(|status| status.map_revision).unwrap_or_default().backups
}

/// Returns whether a backup can have more of a range than the cluster keeps.
fn may_lose(range: &RangeRecovery) -> bool {
    lacks_data(range) || range.action == RecoveryAction::Force && !range.is_lossless
}

/// Returns whether a range is created without data, or still waits for it.
pub fn lacks_data(range: &RangeRecovery) -> bool {
    matches!(range.action, RecoveryAction::Recreate | RecoveryAction::Fill)
}

/// Gives each recovered keyspace its name back if an older one had taken it, because the cluster
/// had missed a drop or a replacement. Returns a sentence for each.
///
/// # Errors
/// A request to the cluster failed; call again.
pub async fn restore_names(client: &Client, catalog: &Catalog) -> Result<Vec<String>> {
    let backups = client.backups();
    let map = backups.current_map().await?;
    let mut notes = Vec::new();
    // The newest backup has the interim name if it was made before the recovery was continued.
    let saved = catalog.backups().iter().flat_map(|backup| &backup.summary.keyspaces);
    for (id, name) in saved.map(|one| (&one.id, &one.name)).collect::<BTreeSet<_>>() {
        let with = format!("{name:.0$}-{id}", NAME_BYTES_MAX / 2);
        let newer = map.keyspaces.iter().find(|one| (one.id, &one.name) == (*id, &with));
        let older = map.keyspaces.iter().find(|one| one.name == *name && one.id < *id);
        let Some((newer, older)) = newer.filter(|one| !one.suspended).zip(older) else { continue };
        // Before cluster version 7, a tenant gets whatever has its name.
        let may_leak = newer.owner.is_empty() && !older.owner.is_empty();
        if newer.kind() != older.kind() || may_leak {
            notes.push(format!(
                "keyspace {name:?} is restored as {with:?}, because an older one of another kind \
                 or owner has its name; check or drop that, and run `holdfast keyspace replace \
                 {name} --with {with}`"
            ));
            continue;
        }
        notes.push(format!(
            "an older keyspace had the name {name:?}; it is suspended as {with:?} until you drop it"
        ));
        let request = ReplaceKeyspaceRequest {
            name: name.clone(),
            with,
            with_id: *id,
            keep_owner: true,
            ..<_>::default()
        };
        backups.replace_keyspace(request).await?;
    }
    Ok(notes)
}

impl Planner<'_> {
    /// Offers the users, and the settings of all keyspaces. The cluster decides which of them are
    /// newer, and which keyspaces it has forgotten. Returns the time of the users.
    async fn offer_system_range(&mut self) -> Option<u64> {
        let catalog = self.catalog;
        let mut backups: Vec<&Backup> = catalog.backups().iter().collect();
        backups.sort_by_key(|backup| std::cmp::Reverse(backup.summary.rank()));
        let newest = &backups.first()?.summary;
        self.offer.system_revision = newest.system_revision;
        let is_used = self.preference == Preference::Newest;
        backups.retain(|backup| is_used && backup.summary.rollbacks == newest.rollbacks);
        for (backup, saved) in newest_keyspaces(&backups) {
            match Snapshot::open(catalog, backup.own_cut(), saved.id).await {
                Ok(snapshot) if snapshot.settings().suspended => {}
                Ok(snapshot) => self.offer.keyspaces.push(BackedUpKeyspace {
                    keyspace: Some(Keyspace {
                        ranges: snapshot.undivided_ranges(),
                        ..snapshot.settings().clone()
                    }),
                    system_revision: backup.summary.system_revision,
                }),
                // The verdict has a gap if the keyspace is missed.
                Err(_) => {}
            }
        }
        for Backup { summary, .. } in
            backups.into_iter().filter(|it| it.summary.scope.keyspaces.is_empty())
        {
            let manifest = catalog.manifest(&summary.id).await;
            if let Some(users) = manifest.ok().and_then(|it| it.contents.users.clone()) {
                (self.offer.users, self.offer.users_revision) =
                    (Some(users), summary.system_revision);
                return Some(summary.wall_ms());
            }
        }
        None
    }

    /// Offers the backup of `range` if it may be needed and is sound.
    async fn offer(&mut self, range: &RangeRecovery) {
        let keyspace_id = range.keyspace_id.0;
        if range.backup == BackupComparison::OnlyCopy {
            let read = self.read_back(range).await;
            if !matches!(read, Ok(Some(_))) {
                self.skipped.extend(read.err());
                let is_other = |one: &Keyspace| one.id != keyspace_id;
                self.offer.keyspaces.retain(|one| one.keyspace.as_ref().is_some_and(is_other));
            }
            return;
        }
        let may_replace =
            range.action == RecoveryAction::Force && self.preference == Preference::Newest;
        let Some(kept) = range.survivor.filter(|_| may_replace) else { return };
        let is_better = |source: &RangeSource| source.is_newer_than(kept.revision.0);
        // Check the manifests first. If the backup is not newer, damage to its objects is
        // irrelevant.
        let found = RangeSource::find(self.catalog, keyspace_id, range.span).await;
        if !found.as_ref().is_ok_and(|found| found.as_ref().is_some_and(is_better)) {
            return;
        }
        let read = self.read_back(range).await;
        self.skipped.extend(read.as_ref().err().cloned());
        if let Some(source) = read.ok().flatten().filter(is_better) {
            let cut_id = self.catalog.backup(&source.backup).map_or(0, |one| one.summary.cut_id);
            let Span { start, end } = range.span;
            let revision = source.revision;
            self.offer.spans.push(BackedUpSpan { keyspace_id, start, end, revision, cut_id });
        }
    }

    /// Withdraws the backups that the cluster cannot use. Returns whether there were any.
    fn withdraw_unusable(&mut self, plan: &RecoveryPlan) -> bool {
        let offered = self.offer.spans.len();
        for range in plan.ranges.iter().filter(|one| one.backup == BackupComparison::Unusable) {
            let span_key = (range.keyspace_id.0, range.span.start);
            self.offer.spans.retain(|span| (span.keyspace_id, span.start) != span_key);
        }
        self.offer.spans.len() < offered
    }

    async fn read_back(&mut self, range: &RangeRecovery) -> Result<Option<RangeSource>> {
        let id = range.keyspace_id.0;
        if let Some(read) = self.read.get(&(id, range.span)) {
            return read.clone();
        }
        let read = RangeSource::read_back(self.catalog, id, range.span).await;
        self.read.insert((id, range.span), read.clone());
        read
    }
}

/// Returns the keyspaces that `backups`, newest first, do not show to be dropped, each with its
/// newest backup.
fn newest_keyspaces<'a>(backups: &[&'a Backup]) -> Vec<(&'a Backup, &'a KeyspaceSummary)> {
    let mut found: Vec<(&Backup, &KeyspaceSummary)> = Vec::new();
    // Set at the newest backup of the whole cluster: the IDs of the keyspaces that it lacks.
    let mut lacking: Option<&[u64]> = None;
    for &backup in backups.iter().filter(|backup| backup.summary.scope.prefix.is_empty()) {
        let summary = &backup.summary;
        for saved in
            summary.keyspaces.iter().filter(|it| lacking.is_none_or(|ids| ids.contains(&it.id)))
        {
            if found.iter().all(|(_, newer)| newer.id != saved.id && newer.name != saved.name) {
                found.push((backup, saved));
            }
        }
        let is_whole = summary.scope.keyspaces.is_empty() && !summary.is_salvage;
        lacking = lacking.or(is_whole.then_some(&backup.own_cut().cut.lacking_ids));
    }
    found
}
