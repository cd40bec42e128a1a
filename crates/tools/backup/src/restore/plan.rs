//! The plan of a restore, and all checks that are possible before anything is created.
//!
//! A restore can take long and replace live data, so its effects are determined first. The plan
//! selects a *cut*, a consistent state that a backup has recorded, from the *catalog* of backups.
//! It then lists the keyspaces to create. Data that the result would lack is a *gap*, and the
//! restore is refused unless the operator accepts that.
//!
//! For example, the backup has the keyspace `orders`, and so does the cluster. The restore fills a
//! new keyspace under a temporary name. With the option `replace`, the two then swap their names,
//! and the existing keyspace stays *suspended*: it rejects all clients. Without that option, the
//! existing keyspace must be empty, and is dropped.
//!
//! A *salvage* is an emergency backup, taken without a quorum. It can supply newer data than the
//! cut for some *spans*, which are intervals of key hashes. A *tenant* is a group of etcd clients
//! with their own CA, and is the *owner* of the keyspace that has its data.

use std::collections::BTreeSet;

use bytes::Bytes;
use holdfast_client::Client;
use holdfast_env::{Clock, defect};
use holdfast_model::limits::{NAME_BYTES_MAX, RANGES_PER_KEYSPACE_MAX};
use holdfast_model::{NodeId, SYSTEM_KEYSPACE, Span, Splits};
use holdfast_wire::v1::{ImportMode, Keyspace, KeyspaceKind, MapResponse};

use super::access::TargetCluster;
use super::cluster_view::{ClusterView, TemporaryKeyspace, restored_by};
use super::cursor::RestoreId;
use super::{Options, Point, select};
use crate::catalog::{BackupCut, Catalog};
use crate::format::{KeyspaceSummary, backup_time_ms, cluster_name, format_time};
use crate::merge::stored_bytes;
use crate::newest::RestoreSources;
use crate::tenants::Tenants;
use crate::verdict::{
    ClusterHistory, GapReport, KeyspaceState, KnownBackups, ResultState, find_gaps,
};
use crate::{Error, Result, Snapshot};

/// The first cluster version that supports restores.
const CLUSTER_VERSION: u32 = 5;
/// The first cluster version that lets a lease expire if a restore has changed the keys attached to
/// it.
const STALE_LEASES_VERSION: u32 = 6;
/// The cluster version from which all nodes are known to reject imports while disk space is low.
const GUARDED_DISKS_VERSION: u32 = 7;

/// The changes that a restore will make.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The ID of the backup that records the cut and the users.
    pub backup: String,
    /// The time of the cut.
    pub wall_ms: u64,
    /// Whether data comes from a salvage, and so is not a consistent cut.
    pub is_salvage: bool,
    /// The IDs of the other backups and salvages that spans are taken from.
    pub combined: Vec<String>,
    /// The gaps. There is none without [`Options::allow_partial`].
    pub verdict: GapReport,
    /// Whether an interrupted restore is continued.
    pub is_continued: bool,
    /// The keyspaces, by name.
    pub keyspaces: Vec<KeyspacePlan>,
    /// The effect on the users of the cluster.
    pub users: Users,
    /// The effect on the backup's tenants (etcd keyspaces with their own CA).
    pub tenants: Tenants,
    /// Warnings for the operator, one sentence each.
    pub warnings: Vec<String>,
    /// The users, roles and tenants that the import leaves out or deletes.
    pub(super) conflicts: Vec<String>,
    /// Identifies this restore, however many processes work on it.
    pub(super) restore: RestoreId,
    pub(super) options: Options,
}

/// The restore of one keyspace.
#[derive(Clone, Debug)]
pub struct KeyspacePlan {
    /// Its ID, name and settings in the backup.
    pub source: Keyspace,
    /// The prefix of the keys that are restored.
    pub prefix: Bytes,
    /// Its name after the restore.
    pub name: String,
    /// Its name until then. A keyspace that it replaces gets this name.
    pub temporary: String,
    /// Its number of ranges.
    pub ranges: u32,
    /// The number of replicas that the nodes allow.
    pub replicas: u32,
    /// The number of replicas that it gets once there are enough nodes.
    pub replicas_requested: u32,
    /// The compressed size of the backups that it is merged from, whatever the prefix.
    pub bytes: u64,
    /// The spans that a salvage found on no node. Their keys are lost.
    pub missing_spans: Vec<Span>,
    /// The keyspace that has its name now.
    pub existing: ExistingKeyspace,
    pub(super) occupant_id: Option<u64>,
    /// Whether the tenant with its name gets access, regardless of the previous owner.
    pub(super) is_granted: bool,
    /// The ID of the keyspace that is filled, once it is known.
    pub(super) id: Option<u64>,
    /// Its highest revision in the restored or the newest backup. New revisions are higher.
    pub(super) above: u64,
}

/// The keyspace that has the name of a restored one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExistingKeyspace {
    /// There is none.
    None,
    /// It is empty, and is dropped.
    Empty,
    /// It is replaced, and stays suspended under the temporary name.
    Replaced,
    /// It is the restored keyspace, which is in service already.
    Restored,
}

/// The effect of a restore on users, roles and API keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Users {
    /// The backup has none, or only one keyspace is restored.
    None,
    /// The cluster has its own, and keeps them.
    Kept,
    /// They are imported.
    Imported {
        /// The number of users.
        count: u32,
        /// Whether that enables authentication.
        is_enabled: bool,
        /// The treatment of those that the cluster has.
        mode: ImportMode,
    },
}

/// Chooses the cut, and checks the options, the objects and the cluster. It changes nothing.
///
/// If the same options were used for a restore that is unfinished, the plan continues that one. If
/// they would select newer data by now, that is a gap.
///
/// # Errors
/// [`Error::Invalid`] if the restore cannot succeed as requested. Otherwise a manifest or an
/// object is missing or damaged, or a request failed.
pub async fn plan(
    client: &Client,
    catalog: &Catalog,
    options: &Options,
    clock: &dyn Clock,
) -> Result<Plan> {
    check_options(options)?;
    let backups = client.backups();
    // Reads the progress of earlier restores from the cluster.
    let view = ClusterView { ranges: &backups, map: backups.current_map().await? };
    let version = backups.status(NodeId(0)).await?.cluster_version.max(1);
    check_version(version)?;
    let map = &view.map;
    let mut history = ClusterHistory {
        recoveries: map.recoveries,
        system_revision: map.revision,
        schedules: <_>::default(),
    };
    let is_own = cluster_name(&map.cluster_id) == catalog.cluster();
    if is_own {
        history.schedules = backups.list_schedules().await?;
    }
    let loss =
        (is_own && !history.backups_with_lost_changes(catalog).is_empty()).then_some(&history);
    let cluster = TargetCluster { backups: &backups, map, version, loss };
    let at_ms = select::latest_ms(catalog, &options.point, clock.wall())?;
    let unfinished = unfinished(&cluster, catalog, options, &view).await?;
    let (sources, skipped) = match unfinished {
        None => select::choose(catalog, options, at_ms).await?,
        Some(restore) => {
            let found = RestoreSources::find(catalog, restore.cut);
            (found.ok_or_else(|| cannot_continue(map, restore))?, Vec::new())
        }
    };
    let mut plan = Plan::new(catalog, &sources, options, unfinished, &view).await?;
    plan.warnings = warnings(catalog, &sources, options, at_ms);
    if options.replace && version < STALE_LEASES_VERSION {
        let text = "holders of permits, leaderships and etcd locks may not learn of their loss; \
                    restart them, or run `holdfast cluster upgrade --finalize` first";
        plan.warnings.push(text.into());
    }
    if version < GUARDED_DISKS_VERSION {
        let text = "nodes before version 0.4.0 accept an import until their disks are full; check \
                    the free disk space first";
        plan.warnings.push(text.into());
    }
    let mut state = ResultState { skipped, ..state(catalog, &sources, options, at_ms) };
    plan.add_keyspaces(catalog, &sources, map.nodes.len(), &mut state).await?;
    let manifest = catalog.manifest(&plan.backup).await?;
    state.left_out = cluster.plan(&mut plan, &manifest).await?;
    let users = manifest.contents.users.clone().unwrap_or_default().content;
    state.users = options.selection.is_none().then_some(users);
    let selection = options.selection.as_ref();
    // The operator has chosen this store.
    history.schedules.schedules.retain(|schedule| catalog.has_schedule(&schedule.name));
    let known_backups = KnownBackups {
        catalog,
        // `defect!` is true only if a test enables the seeded bug: an interrupted restore is
        // continued although there are newer backups by now.
        at_ms: at_ms.filter(|_| !plan.is_continued || !defect!(RESTORE_CONTINUES_OUTDATED)),
        is_wanted: &|name| selection.is_none_or(|selection| selection.keyspace == name),
        prefix: selection.map_or(b"", |selection| &selection.prefix),
        schedules: &history.schedules.schedules,
    };
    plan.verdict = find_gaps(&state, &known_backups).await;
    plan.require(catalog, &sources, map)?;
    plan.find_occupants(&view).await?;
    Ok(plan)
}

/// Returns the state of `sources`, without the keyspaces and the users.
fn state(
    catalog: &Catalog,
    sources: &RestoreSources<'_>,
    options: &Options,
    at_ms: Option<u64>,
) -> ResultState {
    let mut state = ResultState::of(sources.base);
    for salvage in &sources.salvages {
        state.system_revision = state.system_revision.max(salvage.backup.summary.system_revision);
        state.lineage = state.lineage.max(salvage.backup.summary.lineage());
    }
    // The newest cut may lack a keyspace that was therefore found in an earlier one.
    if let Some((at_ms, selection)) = at_ms.zip(options.selection.as_ref()) {
        let name = &selection.keyspace;
        let knows =
            |one: &BackupCut<'_>| one.keyspace(name).is_some() || one.cut.lacking.contains(name);
        let newest = catalog.newest_readable(at_ms, knows);
        state.lacking.extend(newest.iter().flat_map(|newest| newest.cut.lacking.clone()));
    }
    state
}

impl Plan {
    /// Returns the plan without its keyspaces, users and verdict.
    async fn new(
        catalog: &Catalog,
        sources: &RestoreSources<'_>,
        options: &Options,
        unfinished: Option<RestoreId>,
        view: &ClusterView<'_>,
    ) -> Result<Self> {
        let backup_cut = with_users(catalog, sources).await?;
        let earlier = sources.earlier.iter().filter(|(one, _)| select::is_selected(one, options));
        let all = earlier.map(|(_, backup_cut)| *backup_cut).chain(sources.by_rank());
        let ids: BTreeSet<_> = all.map(|source| source.backup.summary.id.clone()).collect();
        let command = select::command_hash(catalog.cluster(), options);
        let new = RestoreId { command, cut: sources.hash(), base: view.next_base(command) };
        Ok(Self {
            backup: backup_cut.backup.summary.id.clone(),
            wall_ms: backup_cut.cut.wall_ms,
            is_salvage: sources.base.backup.summary.is_salvage || !sources.salvages.is_empty(),
            combined: ids.into_iter().filter(|id| *id != backup_cut.backup.summary.id).collect(),
            verdict: GapReport::default(),
            is_continued: unfinished.is_some(),
            keyspaces: Vec::new(),
            users: Users::None,
            tenants: Tenants::default(),
            warnings: Vec::new(),
            conflicts: Vec::new(),
            restore: unfinished.unwrap_or(new),
            options: options.clone(),
        })
    }

    /// Adds the selected keyspaces to the plan, and to the `state` that it results in.
    async fn add_keyspaces(
        &mut self,
        catalog: &Catalog,
        sources: &RestoreSources<'_>,
        nodes: usize,
        state: &mut ResultState,
    ) -> Result<()> {
        let mut checked = BTreeSet::new();
        for source in sources.keyspaces() {
            if !select::is_selected(source, &self.options) {
                continue;
            }
            let is_earlier = sources.earlier.iter().any(|(one, _)| one.id == source.id);
            let opened = async {
                let snapshot = sources.open(catalog, source.id).await?;
                if self.is_continued || is_earlier {
                    snapshot.check_objects(&mut checked).await?;
                }
                Ok(snapshot)
            };
            let snapshot = match opened.await {
                Err(error) if is_earlier && !self.is_continued => {
                    state.skipped.push(error);
                    continue;
                }
                opened => opened?,
            };
            let mut keyspace = self.keyspace(&snapshot, sources.base, nodes)?;
            keyspace.above = highest_revision(catalog, &snapshot, source).await?;
            state.keyspaces.push(KeyspaceState::of(&snapshot, keyspace.prefix.clone()));
            self.keyspaces.push(keyspace);
            if !sources.salvages.is_empty() {
                self.warnings.extend(sources.unsalvaged(catalog, source).await?);
            }
        }
        Ok(())
    }

    /// Refuses the gaps that the operator has not accepted, with the ways to close them.
    fn require(
        &self,
        catalog: &Catalog,
        sources: &RestoreSources<'_>,
        map: &MapResponse,
    ) -> Result<()> {
        let accepts = |_| self.options.allow_partial && !self.keyspaces.is_empty();
        if let Some(cause) =
            self.verdict.first_unaccepted(accepts).and_then(|gap| gap.cause.clone())
        {
            return Err(cause);
        }
        let newer = self.verdict.gaps.iter().filter_map(|gap| gap.backup.as_ref());
        let newer = newer.filter_map(|id| catalog.backup(id).ok()).next();
        let own = &sources.base.backup.summary.id;
        let remedy = match newer.map(|backup| &backup.summary) {
            _ if self.keyspaces.is_empty() => "Nothing would be restored".to_owned(),
            Some(_) if self.is_continued => format!(
                "An interrupted restore has chosen its cut. To start over, drop {}; to finish it \
                 nevertheless, add --allow-partial",
                temporary_names(map, self.restore)
            ),
            Some(newer) if newer.is_salvage && !self.options.salvage => format!(
                "Combine the two with --salvage, restore only the consistent backup with --at \
                 {own}, or add --allow-partial"
            ),
            Some(newer) => format!(
                "Restore with --at {own}, and then take the rest from --at {} with --keyspace and \
                 --prefix; or add --allow-partial",
                newer.id
            ),
            None => "To continue without that, add --allow-partial".to_owned(),
        };
        self.verdict.require(accepts, "the restore", &remedy)
    }

    fn keyspace(
        &mut self,
        snapshot: &Snapshot,
        backup_cut: BackupCut<'_>,
        nodes: usize,
    ) -> Result<KeyspacePlan> {
        let source = snapshot.settings().clone();
        let selection = self.options.selection.as_ref();
        let name = selection.map_or(&source.name, |selection| &selection.name).clone();
        let ranges = match self.options.ranges {
            Some(ranges) if source.kind() != KeyspaceKind::Etcd => ranges,
            Some(ranges) if ranges > 1 && selection.is_some() => {
                let name = &source.name;
                let text = format!("etcd keyspace {name:?} must have 1 range, not {ranges}");
                return Err(Error::Invalid(text));
            }
            _ => snapshot.undivided_ranges(),
        };
        self.warn_of_fewer_ranges(snapshot, &name, ranges);
        let replicas_requested = match source.replication_factor_requested {
            // Two replicas are only a step on the way to three.
            0 if source.replication_factor == 2 => 3,
            0 => source.replication_factor,
            requested => requested,
        };
        if replicas_requested == 1 && nodes >= 3 {
            self.warnings.push(format!(
                "keyspace {name:?} gets 1 replica, as in the backup; raise that with `holdfast \
                 keyspace alter {name} --replication-factor 3`"
            ));
        } else if replicas_requested == 2 {
            self.warnings.push(holdfast_model::two_replicas_warning(&name));
        }
        let spans = snapshot.layers().iter().flat_map(|layer| &layer.spans);
        Ok(KeyspacePlan {
            prefix: select::prefix(backup_cut, &self.options),
            temporary: self.restore.temporary_name(&name),
            name,
            ranges,
            replicas: replicas_requested.min(nodes as u32),
            replicas_requested,
            bytes: spans.map(|span| stored_bytes(&span.versions)).sum(),
            is_granted: false,
            missing_spans: snapshot.missing_spans(),
            existing: ExistingKeyspace::None,
            occupant_id: None,
            id: None,
            above: 0,
            source,
        })
    }

    fn warn_of_fewer_ranges(&mut self, snapshot: &Snapshot, name: &str, ranges: u32) {
        // A salvage counts neighboring ranges that it lacks as the backup has them.
        let had = snapshot.points().len().max(if self.is_salvage {
            snapshot.settings().ranges as usize
        } else {
            0
        });
        let splits = Splits::from(snapshot.settings().splits());
        if self.options.ranges.is_none() && had > ranges as usize && splits != Splits::Auto {
            let allow = if splits.may_split() { "" } else { " --splits manual" };
            self.warnings.push(format!(
                "keyspace {name:?} had {had} ranges after splits, and starts with {ranges}; split \
                 it again with `holdfast keyspace alter {name} --ranges {had}{allow}`"
            ));
        }
    }

    async fn find_occupants(&mut self, view: &ClusterView<'_>) -> Result<()> {
        let mut taken = Vec::new();
        let mut restored = 0;
        for keyspace in &mut self.keyspaces {
            let temporary = view.temporary(self.restore, &keyspace.temporary).await?;
            if let TemporaryKeyspace::Pending(id) = temporary {
                keyspace.id = Some(id);
            }
            let Some(existing) = view.keyspace(&keyspace.name) else { continue };
            keyspace.occupant_id = Some(existing.id);
            restored += usize::from(restored_by(existing).is_some());
            if restored_by(existing) == Some(self.restore) {
                keyspace.existing = ExistingKeyspace::Restored;
                keyspace.id = Some(existing.id);
            } else if existing.kind() != keyspace.source.kind() {
                return Err(Error::Invalid(format!(
                    "keyspace {:?} is of another kind than {:?} in the backup; choose another \
                     name with --as",
                    keyspace.name, keyspace.source.name
                )));
            } else if self.options.replace {
                keyspace.existing = ExistingKeyspace::Replaced;
            } else {
                keyspace.existing = ExistingKeyspace::Empty;
                if !view.is_empty(existing).await? {
                    taken.push(keyspace.name.clone());
                }
            }
        }
        if taken.is_empty() {
            return Ok(());
        }
        Err(not_empty(&taken, restored == self.keyspaces.len()))
    }
}

/// Opens the keys that a plan restores into one keyspace.
pub(super) async fn open(
    catalog: &Catalog,
    plan: &Plan,
    keyspace: &KeyspacePlan,
) -> Result<Snapshot> {
    let sources = RestoreSources::find(catalog, plan.restore.cut);
    let sources = sources.ok_or_else(|| Error::Invalid("the plan is of another store".into()))?;
    let snapshot = sources.open(catalog, keyspace.source.id).await?;
    let snapshot = snapshot.with_prefix(keyspace.prefix.clone());
    Ok(match plan.options.point {
        Point::Revision(revision) => snapshot.at_revision(revision),
        _ => snapshot,
    })
}

/// Returns the highest revision of a keyspace in the store, which can be later than the cut.
async fn highest_revision(
    catalog: &Catalog,
    snapshot: &Snapshot,
    source: &KeyspaceSummary,
) -> Result<u64> {
    let mut highest =
        snapshot.layers().iter().flat_map(|layer| &layer.spans).map(|span| span.upto).max();
    let newest = catalog.newest_first().into_iter().find_map(|backup| {
        let mut keyspaces = backup.summary.keyspaces.iter();
        let found = keyspaces.find(|found| found.name == source.name || found.id == source.id)?;
        Some((&backup.summary.id, found.id))
    });
    if let Some((backup, id)) = newest {
        match catalog.manifest(backup).await {
            Ok(manifest) => {
                let spans = manifest.keyspace(id).into_iter().flat_map(|found| &found.spans);
                highest = highest.max(spans.map(|span| span.upto).max());
            }
            // Such damage is often why an earlier cut is restored. The wall time is the main lower
            // bound of the new revisions.
            Err(error) if error.is_damage() => {}
            Err(error) => return Err(error),
        }
    }
    Ok(highest.unwrap_or(0))
}

/// Returns the unfinished restore with these options, perhaps begun without `allow_partial`.
async fn unfinished(
    cluster: &TargetCluster<'_>,
    catalog: &Catalog,
    options: &Options,
    view: &ClusterView<'_>,
) -> Result<Option<RestoreId>> {
    let strict = options.allow_partial.then(|| Options { allow_partial: false, ..options.clone() });
    for options in [options].into_iter().chain(&strict) {
        let command = select::command_hash(catalog.cluster(), options);
        if let Some(restore) = view.unfinished(command).await? {
            return Ok(Some(restore));
        }
        // One that has put all its keyspaces into service may have left no temporary name behind.
        let restorers = view.map.keyspaces.iter().filter_map(restored_by);
        let own = restorers.filter(|restore| restore.command == command && !options.replace);
        let own = own.max_by_key(|restore| restore.base).filter(|_| options.selection.is_none());
        let Some(sources) = own.and_then(|own| RestoreSources::find(catalog, own.cut)) else {
            continue;
        };
        let is_done = |source: &&KeyspaceSummary| {
            source.is_suspended || view.keyspace(&source.name).and_then(restored_by) == own
        };
        let manifest =
            catalog.manifest(&with_users(catalog, &sources).await?.backup.summary.id).await?;
        if sources.keyspaces().iter().all(is_done)
            && matches!(cluster.import(&manifest).await?.users, Users::Imported { .. })
        {
            return Ok(own);
        }
    }
    Ok(None)
}

/// Returns the newest source that has the users, or else the base.
async fn with_users<'a>(catalog: &Catalog, sources: &RestoreSources<'a>) -> Result<BackupCut<'a>> {
    for backup_cut in sources.by_rank().into_iter().rev() {
        if catalog.manifest(&backup_cut.backup.summary.id).await?.contents.users.is_some() {
            return Ok(backup_cut);
        }
    }
    Ok(sources.base)
}

/// Describes the choice of the cut, as far as that may surprise the operator.
fn warnings(
    catalog: &Catalog,
    sources: &RestoreSources<'_>,
    options: &Options,
    at_ms: Option<u64>,
) -> Vec<String> {
    let BackupCut { backup, cut } = sources.base;
    let mut warnings = Vec::new();
    if options.selection.is_none() && !backup.summary.scope.keyspaces.is_empty() {
        let text = "the backup has only some keyspaces of its cluster, and no users or tenants";
        warnings.push(text.into());
    }
    let replaced = sources.keyspaces().into_iter().filter(|one| one.is_suspended);
    warnings.extend(replaced.filter(|_| options.selection.is_none()).map(|one| {
        format!("keyspace {} had been replaced, so only --keyspace restores it", one.name)
    }));
    if backup.key_id.is_none() && catalog.archive().key().is_some() {
        let text = "the backup is not encrypted, so the key does not prove who has written it";
        warnings.push(text.into());
    }
    if backup.summary.recoveries < catalog.recoveries() {
        let text = "the backup lacks the last recovery of the cluster: it is older, or of the \
                    nodes that were declared lost";
        warnings.push(text.into());
    }
    let times = catalog.newest_first().into_iter().map(|backup| backup.summary.wall_ms());
    let (last_ms, at_ms) = (times.max().unwrap_or(cut.wall_ms), at_ms.unwrap_or(0));
    if (last_ms + 1..u64::MAX).contains(&at_ms) {
        warnings.push(format!(
            "the store ends at {}. A running schedule stores later times with its next backup; \
             wait for that, or request it with `holdfast backup create`",
            format_time(last_ms)
        ));
    }
    let is_later = |time_ms| cut.wall_ms < time_ms && time_ms <= at_ms;
    let later = catalog.incomplete().iter().rfind(|id| backup_time_ms(id).is_some_and(is_later));
    warnings.extend(later.map(|id| {
        format!("the later backup {id} has no manifest; it is in progress, has failed, or lost it")
    }));
    warnings
}

fn check_options(options: &Options) -> Result<()> {
    let is_invalid = |ranges: &u32| !ranges.is_power_of_two() || *ranges > RANGES_PER_KEYSPACE_MAX;
    if let Some(ranges) = options.ranges.filter(is_invalid) {
        return Err(Error::Invalid(format!(
            "--ranges must be a power of two from 1 to {RANGES_PER_KEYSPACE_MAX}, not {ranges}"
        )));
    }
    let Some(name) = options.selection.as_ref().map(|selection| &selection.name) else {
        return Ok(());
    };
    let is_allowed = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'.' | b'_' | b'-');
    let is_valid = (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_allowed);
    if !is_valid || name.starts_with('.') || name == SYSTEM_KEYSPACE {
        return Err(Error::Invalid(format!(
            "{name:?} cannot be the name of a keyspace; use 1 to {NAME_BYTES_MAX} characters from \
             a-z, 0-9, '.', '_' and '-', without a leading dot, other than {SYSTEM_KEYSPACE:?}"
        )));
    }
    Ok(())
}

fn check_version(version: u32) -> Result<()> {
    if version < CLUSTER_VERSION {
        return Err(Error::Invalid(format!(
            "a restore requires cluster version {CLUSTER_VERSION}, but the cluster is at version \
             {version}; upgrade all nodes, then run `holdfast cluster upgrade --finalize`"
        )));
    }
    Ok(())
}

fn not_empty(names: &[String], are_restored: bool) -> Error {
    let subject = match names {
        [name] => format!("keyspace {name:?} is"),
        names => format!("keyspaces {} are", names.join(", ")),
    };
    let origin = if are_restored { ": an earlier restore has completed there" } else { "" };
    Error::Invalid(format!(
        "{subject} not empty{origin}; add --replace to replace the data, or restore next to it \
         with --keyspace and --as"
    ))
}

fn cannot_continue(map: &MapResponse, restore: RestoreId) -> Error {
    Error::Invalid(format!(
        "this restore was interrupted, and its backup cannot be read any more; check the key, or \
         start over after dropping {}",
        temporary_names(map, restore)
    ))
}

fn temporary_names(map: &MapResponse, restore: RestoreId) -> String {
    let names = map.keyspaces.iter().map(|keyspace| keyspace.name.as_str());
    let names: Vec<&str> = names.filter(|name| RestoreId::of_name(name) == Some(restore)).collect();
    format!("these suspended keyspaces: {}", names.join(", "))
}
