//! The part of a store in a recovery after a lost majority: which ranges and keyspaces it restores.
//!
//! The cluster compares its survivors with the backups that it is offered, and deletes the older
//! ones. Invariants:
//! * A backup is offered only after it was read back.
//! * Newer data that a plan does not restore is listed in [`Plan::gaps`].

use std::collections::{BTreeMap, BTreeSet};

use holdfast_client::{Client, RangeRecovery, RecoveryAction, RecoveryPlan};
use holdfast_model::limits::NAME_BYTES_MAX;
use holdfast_model::{NodeId, RangeId, Span};
use holdfast_wire::v1::{
    BackedUpKeyspace, BackedUpSpan, BackupComparison, ExportUsersRequest, Keyspace, MapResponse,
    RecoveryBackups, ReplaceKeyspaceRequest, Tenant,
};

use crate::catalog::{Backup, Catalog};
use crate::format::{KeyspaceBackup, KeyspaceSummary};
use crate::merge::overlap;
use crate::restore::{RangeSource, owners};
use crate::tenants::{Tenants, left_out_warning, listed};
use crate::{Error, Result, Snapshot};

/// The plan of a recovery, with what the store contributes.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The plan that the cluster carries out.
    pub cluster: RecoveryPlan,
    /// The backups from which ranges are filled.
    pub sources: BTreeMap<RangeId, RangeSource>,
    /// Whether the store is newer than a survivor, for the ranges of which that is known.
    pub is_newer: BTreeMap<RangeId, bool>,
    /// The data in the store that is or may be newer, and is not restored.
    pub gaps: Vec<String>,
    /// The changes of names, settings and users that the store shows to be lost.
    pub warnings: Vec<String>,
}

/// The uses of a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Preference {
    /// It fills every range of which it has newer data, and restores forgotten keyspaces.
    Newest,
    /// It fills only the ranges that have no survivor.
    Survivors,
}

/// The state of [`plan`].
struct Planner<'a> {
    catalog: &'a Catalog,
    preference: Preference,
    offer: RecoveryBackups,
    /// The results of reading back, by keyspace and span.
    read: BTreeMap<(u64, Span), Result<Option<RangeSource>>>,
    gaps: Vec<String>,
}

impl From<RecoveryPlan> for Plan {
    /// Returns the plan without a store.
    fn from(cluster: RecoveryPlan) -> Self {
        Self {
            cluster,
            sources: BTreeMap::new(),
            is_newer: BTreeMap::new(),
            gaps: Vec::new(),
            warnings: Vec::new(),
        }
    }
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
        Planner { catalog, preference, offer, read: BTreeMap::new(), gaps: Vec::new() };
    planner.describe_keyspaces(&map).await;
    let needs = recovery.plan_with_backups(lost, planner.offer.clone()).await?;
    for range in &needs.ranges {
        planner.offer(range).await;
    }
    let mut cluster = recovery.plan_with_backups(lost, planner.offer.clone()).await?;
    if planner.withdraw_unusable(&cluster) {
        cluster = recovery.plan_with_backups(lost, planner.offer.clone()).await?;
    }
    let mut plan = Plan::from(cluster.clone());
    for range in cluster.ranges.iter().filter(|range| range.range != RangeId(0)) {
        planner.judge(range, &mut plan).await?;
    }
    planner.judge_prefixes(&map, &mut plan).await;
    planner.judge_system_range(&map, &mut plan);
    if plan.is_newer.get(&RangeId(0)) == Some(&true) {
        plan.warnings.extend(compare_tenants(client, catalog).await.unwrap_or_default());
    }
    Ok(Plan { gaps: planner.gaps, ..plan })
}

/// Describes the tenants that differ between the contacted node's copy of range 0
/// and the last backup. Returns `None` if either cannot be read, which must not stop a recovery.
async fn compare_tenants(client: &Client, catalog: &Catalog) -> Option<Vec<String>> {
    let saved = saved_tenants(catalog, |backup| backup.summary.scope.keyspaces.is_empty()).await?;
    let known = known_tenants(client).await.ok()?;
    let is_outdated = |one: &&Tenant| {
        let newer = saved.iter().find(|newer| newer.name == one.name);
        newer.is_some_and(|newer| newer.client_ca != one.client_ca || newer.revoked != one.revoked)
    };
    let name = |tenant: &Tenant| tenant.name.clone();
    let outdated = listed(&known.iter().filter(is_outdated).map(name).collect::<Vec<_>>());
    let outdated = outdated.map(|names| {
        format!("the last backup has other CAs or revocations for {names}; set them again")
    });
    let [saved, known] = [saved, known].map(|all| all.iter().map(name).collect::<Vec<_>>());
    let lost = Tenants::skipped(&saved, &known).left_out;
    let lost = left_out_warning(&lost, "tenants come from the survivor of the system range");
    let revived = listed(&Tenants::skipped(&known, &saved).left_out).map(|names| {
        format!("the last backup lacks {names}; repeat any `holdfast tenant remove` afterwards")
    });
    Some(lost.into_iter().chain(revived).chain(outdated).collect())
}

/// Returns the tenants in the newest backup that `is_wanted`; `None` if they cannot be read.
async fn saved_tenants(
    catalog: &Catalog,
    is_wanted: impl Fn(&Backup) -> bool,
) -> Option<Vec<Tenant>> {
    let last = catalog.newest_first().into_iter().find(|backup| is_wanted(backup))?;
    let users = catalog.manifest(&last.summary.id).await.ok()?.contents.users.clone()?;
    Some(owners::tenants(&users.content).unwrap_or_default())
}

async fn known_tenants(client: &Client) -> Result<Vec<Tenant>> {
    let request = ExportUsersRequest { salvage: true, private_keys: false };
    Ok(owners::tenants(&client.backups().export_users(request).await?.content).unwrap_or_default())
}

/// Whether `name` is that of a tenant which the backups do not show as the owner of keyspace `id`.
async fn has_other_tenant(client: &Client, catalog: &Catalog, name: &str, id: u64) -> Result<bool> {
    let named = |all: Vec<Tenant>| all.into_iter().find(|tenant| tenant.name == name);
    let Some(known) = named(known_tenants(client).await?) else { return Ok(false) };
    let has_it = |backup: &Backup| backup.summary.keyspaces.iter().any(|one| one.id == id);
    let owner = saved_tenants(catalog, has_it).await.and_then(named);
    Ok(owner.is_none_or(|owner| !owners::is_same_owner(&owner, &known)))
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
        if newer.kind() != older.kind() {
            notes.push(format!(
                "keyspace {name:?} is restored as {with:?}, because an older one of another kind \
                 has its name; drop that, and run `holdfast keyspace replace {name} --with {with}`"
            ));
            continue;
        }
        if has_other_tenant(client, catalog, name, *id).await? {
            notes.push(format!(
                "keyspace {name:?} is restored as {with:?}, because the tenant of that name has \
                 an older CA; set the right one with `holdfast tenant alter`, and run `holdfast \
                 keyspace replace {name} --with {with}`"
            ));
            continue;
        }
        notes.push(format!(
            "an older keyspace had the name {name:?}; it is suspended as {with:?} until you drop it"
        ));
        let request =
            ReplaceKeyspaceRequest { name: name.clone(), with, with_id: *id, ..<_>::default() };
        backups.replace_keyspace(request).await?;
    }
    Ok(notes)
}

impl Planner<'_> {
    /// Offers the settings of all keyspaces. The cluster decides which ones it has forgotten.
    async fn describe_keyspaces(&mut self, map: &MapResponse) {
        for (backup, saved) in newest_keyspaces(self.catalog) {
            match Snapshot::open(self.catalog, backup.moment(), saved.id).await {
                Ok(snapshot) if snapshot.settings().suspended => {}
                Ok(snapshot) => self.offer.keyspaces.push(BackedUpKeyspace {
                    keyspace: Some(Keyspace {
                        ranges: snapshot.undivided_ranges(),
                        ..snapshot.settings().clone()
                    }),
                    system_revision: backup.summary.system_revision,
                }),
                Err(error) if is_forgotten(map, backup, saved) => {
                    self.give_up(saved.id, &saved.name, &error.to_string());
                }
                Err(_) => {}
            }
        }
    }

    /// Offers the backup of `range` if it may be needed and is sound.
    async fn offer(&mut self, range: &RangeRecovery) {
        let keyspace_id = range.keyspace_id.0;
        if range.backup == BackupComparison::OnlyCopy {
            let problem = match self.preference {
                Preference::Survivors => "only the store has it".to_owned(),
                Preference::Newest => match self.read_back(range).await {
                    Ok(Some(_)) => return,
                    Ok(None) => "it has no sound backup".to_owned(),
                    Err(error) => error.to_string(),
                },
            };
            return self.give_up(keyspace_id, &range.keyspace, &problem);
        }
        let may_replace =
            range.action == RecoveryAction::Force && self.preference == Preference::Newest;
        let Some(kept) = range.survivor.filter(|_| may_replace) else { return };
        let is_better = |source: &RangeSource| source.is_newer_than(kept.revision.0);
        let found = RangeSource::find(self.catalog, keyspace_id, range.span).await;
        if !found.as_ref().is_ok_and(|found| found.as_ref().is_some_and(is_better)) {
            return;
        }
        if let Some(source) = self.read_back(range).await.ok().flatten().filter(is_better) {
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
            let place = (range.keyspace_id.0, range.span.start);
            self.offer.spans.retain(|span| (span.keyspace_id, span.start) != place);
        }
        self.offer.spans.len() < offered
    }

    /// Notes the source of `range`, or whether its survivor lacks data that the store has.
    async fn judge(&mut self, range: &RangeRecovery, plan: &mut Plan) -> Result<()> {
        if lacks_data(range) {
            if let Some(source) = self.read_back(range).await? {
                source.gaps.iter().for_each(|gap| self.gap(gap.clone()));
                plan.sources.insert(range.range, source);
                plan.is_newer.extend(range.survivor.map(|_| (range.range, true)));
            } else if let Err(error) = self.newest(range).await {
                self.gap(format!("keyspace {:?} may have backups, but {error}", range.keyspace));
            }
            return Ok(());
        }
        // A survivor that is forced already no longer shows its previous revision.
        let Some(kept) = range.survivor.filter(|_| range.action == RecoveryAction::Force) else {
            return Ok(());
        };
        if range.is_lossless || self.is_at_most(range, kept.revision.0).await {
            plan.is_newer.insert(range.range, false);
            return Ok(());
        }
        let name = &range.keyspace;
        let is_newer = match self.newest(range).await {
            Err(error) => {
                self.gap(format!("keyspace {name:?} may have a newer backup, but {error}"));
                return Ok(());
            }
            Ok(None) => false,
            Ok(Some(source)) => {
                source.gaps.iter().for_each(|gap| self.gap(gap.clone()));
                // With salvages, it can be newer in only a part of the span.
                let has_more = source.revision > kept.revision.0;
                if !source.gaps.is_empty() && !has_more {
                    return Ok(());
                }
                has_more && range.backup != BackupComparison::NotNewer
            }
        };
        if is_newer {
            self.gap(format!(
                "keyspace {name:?} keeps survivors that are older than its backup; restore that \
                 afterwards with `holdfast restore STORE --keyspace {name} --as NAME`"
            ));
        }
        plan.is_newer.insert(range.range, is_newer);
        Ok(())
    }

    /// Notes the backups of prefixes that are newer than the result. They cannot fill a range.
    async fn judge_prefixes(&mut self, map: &MapResponse, plan: &mut Plan) {
        let mut seen = BTreeSet::new();
        for backup in self.catalog.newest_first() {
            let (id, scope) = (&backup.summary.id, &backup.summary.scope);
            if scope.prefix.is_empty() || !seen.insert((&scope.keyspaces, &scope.prefix)) {
                continue;
            }
            let manifest = self.catalog.manifest(id).await.ok();
            for saved in &backup.summary.keyspaces {
                let found = manifest.as_ref().and_then(|manifest| manifest.keyspace(saved.id));
                let ranges = plan.cluster.ranges.iter().filter(|one| one.keyspace_id.0 == saved.id);
                let mut is_newer = ranges.clone().count() == 0 && is_forgotten(map, backup, saved);
                for range in ranges.filter(|range| lacks_data(range) || !range.is_lossless) {
                    let filled = plan.sources.get(&range.range).map(|source| source.revision);
                    let kept = range.survivor.filter(|_| !lacks_data(range));
                    let revision = filled.or(kept.map(|kept| kept.revision.0)).unwrap_or(0);
                    if found.is_none_or(|found| has_later(found, range.span, revision)) {
                        is_newer = true;
                        plan.is_newer.extend(kept.map(|_| (range.range, true)));
                    }
                }
                if is_newer {
                    self.gap(format!(
                        "a prefix of keyspace {0:?} has a newer backup; restore that afterwards \
                         with `holdfast restore STORE --at {id} --keyspace {0} --as NAME`",
                        saved.name
                    ));
                }
            }
        }
    }

    /// Notes what the store knows of range 0, and its survivor does not.
    fn judge_system_range(&mut self, map: &MapResponse, plan: &mut Plan) {
        let system = plan.cluster.ranges.iter().find(|range| range.range == RangeId(0));
        let system = system.filter(|one| one.action == RecoveryAction::Force && !one.is_lossless);
        let Some(kept) = system.and_then(|range| range.survivor) else { return };
        let mut later = newest_keyspaces(self.catalog);
        later.retain(|(backup, _)| backup.summary.system_revision > kept.revision.0);
        plan.is_newer.insert(RangeId(0), !later.is_empty());
        if !later.is_empty() {
            let text = "the system range (range 0) is older than the last backup, and cannot be \
                        restored from it; check the users, the tenants and the keyspace settings";
            plan.warnings.push(text.into());
        }
        for (backup, saved) in later {
            if !plan.cluster.compares_backups() && is_forgotten(map, backup, saved) {
                self.give_up(saved.id, &saved.name, "the node runs an older version");
            }
            let known = map.keyspaces.iter().find(|one| one.id == saved.id);
            let known = known.filter(|_| backup.summary.system_revision > map.revision);
            if let Some(Keyspace { name: old, .. }) = known.filter(|one| one.name != saved.name) {
                let name = &saved.name;
                self.gap(format!(
                    "keyspace {name:?} gets its earlier name {old:?} back; repeat the `holdfast \
                     keyspace replace` or `holdfast restore` that renamed it"
                ));
            }
        }
    }

    /// Returns whether the manifests show that the store has nothing of `range` after `revision`.
    /// Damage to its objects does not matter then.
    async fn is_at_most(&self, range: &RangeRecovery, revision: u64) -> bool {
        let id = range.keyspace_id.0;
        let has_keyspace = |backup: &&Backup| {
            let summary = &backup.summary;
            summary.scope.prefix.is_empty() && summary.keyspaces.iter().any(|one| one.id == id)
        };
        let newest = self.catalog.newest_first().into_iter().find(has_keyspace);
        let salvages = self.catalog.backups().iter().filter(|one| one.summary.is_salvage);
        for backup in salvages.filter(has_keyspace).chain(newest) {
            let Ok(manifest) = self.catalog.manifest(&backup.summary.id).await else {
                return false;
            };
            if manifest.keyspace(id).is_some_and(|saved| has_later(saved, range.span, revision)) {
                return false;
            }
        }
        self.catalog.hidden(newest.map(Backup::moment), u64::MAX).is_none()
    }

    /// Returns the newest data of the span of `range`, without reading it if that is avoidable.
    async fn newest(&self, range: &RangeRecovery) -> Result<Option<RangeSource>> {
        let id = range.keyspace_id.0;
        let found = match self.read.get(&(id, range.span)) {
            Some(read) => read.clone()?,
            None => RangeSource::find(self.catalog, id, range.span).await?,
        };
        let is_expected = || {
            !self.catalog.unreadable().is_empty()
                || newest_keyspaces(self.catalog).iter().any(|(_, saved)| saved.id == id)
        };
        match found {
            None if is_expected() => Err(Error::Invalid("none can be read".into())),
            found => Ok(found),
        }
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

    fn give_up(&mut self, id: u64, name: &str, problem: &str) {
        self.offer.keyspaces.retain(|one| one.keyspace.as_ref().is_some_and(|one| one.id != id));
        self.gap(format!("keyspace {name:?} is not restored: {problem}"));
    }

    fn gap(&mut self, gap: String) {
        if !self.gaps.contains(&gap) {
            self.gaps.push(gap);
        }
    }
}

/// Returns whether a backup has a part of `span` at a later revision than `revision`.
fn has_later(saved: &KeyspaceBackup, span: Span, revision: u64) -> bool {
    saved.spans.iter().any(|one| one.upto > revision && overlap(one.span(), span).is_some())
}

/// Returns the keyspaces that the store does not show to be dropped, each with its newest backup.
fn newest_keyspaces(catalog: &Catalog) -> Vec<(&Backup, &KeyspaceSummary)> {
    let mut found: Vec<(&Backup, &KeyspaceSummary)> = Vec::new();
    let backups = catalog.newest_first().into_iter();
    for backup in backups.filter(|backup| backup.summary.scope.prefix.is_empty()) {
        for saved in &backup.summary.keyspaces {
            if found.iter().all(|(_, newer)| newer.id != saved.id && newer.name != saved.name) {
                found.push((backup, saved));
            }
        }
        if backup.summary.scope.keyspaces.is_empty() {
            break;
        }
    }
    found
}

/// Returns whether a keyspace of `backup` was created after `map` was made.
fn is_forgotten(map: &MapResponse, backup: &Backup, saved: &KeyspaceSummary) -> bool {
    backup.summary.system_revision > map.revision
        && map.keyspaces.iter().all(|known| known.id != saved.id)
}
