//! The plan of a restore, and all checks that are possible before anything is created.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use holdfast_client::{Backups, Client};
use holdfast_env::Clock;
use holdfast_model::limits::{NAME_BYTES_MAX, RANGES_PER_KEYSPACE_MAX};
use holdfast_model::{NodeId, SYSTEM_KEYSPACE, Span, Splits};
use holdfast_wire::v1::{Keyspace, KeyspaceKind, MapResponse};

use super::cursor::RestoreId;
use super::survey::{Survey, Temporary, restorer};
use super::{Options, Point, owners, select};
use crate::catalog::{Catalog, Layer, Moment};
use crate::format::{KeyspaceSummary, Run, backup_time_ms, cluster_name, format_time};
use crate::merge::stored_bytes;
use crate::newest::Sources;
use crate::tenants::{Tenants, listed};
use crate::{Error, Result, Snapshot};

/// The cluster version that can fill ranges.
const CLUSTER_VERSION: u32 = 5;
/// The cluster version that ends the leases whose keys a restore changes.
const STALE_LEASES_VERSION: u32 = 6;
/// The cluster version that has tenants.
const TENANTS_VERSION: u32 = 6;
/// The time for which a node that may be down is asked for its free disk space.
const STATUS_LIMIT: Duration = Duration::from_secs(5);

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
    /// The missing data, one sentence each. It is empty without [`Options::allow_partial`].
    pub gaps: Vec<String>,
    /// Whether an interrupted restore is continued.
    pub is_continued: bool,
    /// The keyspaces, by name.
    pub keyspaces: Vec<KeyspacePlan>,
    /// The effect on the users of the cluster.
    pub users: Users,
    /// The effect on the tenants of the backup.
    pub tenants: Tenants,
    /// Warnings for the operator, one sentence each.
    pub warnings: Vec<String>,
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
    /// The name that it gets.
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
    pub occupant: Occupant,
    pub(super) occupant_id: Option<u64>,
    /// A low estimate of the size of one replica of all its ranges.
    bytes_min: u64,
    /// The ID of the keyspace that is filled, once it is known.
    pub(super) id: Option<u64>,
    /// The highest revision that the store knows of.
    pub(super) above: u64,
}

/// The keyspace that has the name of a restored one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Occupant {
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
    },
}

/// Chooses the cut, and checks the options, the objects and the cluster. It changes nothing.
///
/// If the same options were used for a restore that is unfinished, the plan continues that one,
/// even if the options would select a later cut by now.
///
/// # Errors
/// [`Error::Invalid`] if the restore cannot succeed as it is asked for. Otherwise a manifest or an
/// object is missing or damaged, or a request failed.
pub async fn plan(
    client: &Client,
    catalog: &Catalog,
    options: &Options,
    clock: &dyn Clock,
) -> Result<Plan> {
    check_options(options)?;
    let backups = client.backups();
    let survey = Survey { ranges: &backups, map: backups.current_map().await? };
    let version = backups.status(NodeId(0)).await?.cluster_version.max(1);
    let free_bytes = check_nodes(&backups, &survey.map, version).await?;
    let command = select::command_hash(catalog.cluster(), options);
    let unfinished = match survey.unfinished(command).await? {
        None => lacking_users(&backups, catalog, options, &survey, command).await?,
        unfinished => unfinished,
    };
    let (sources, gaps) = match unfinished {
        None => select::choose(catalog, options, clock.wall()).await?,
        Some(restore) => {
            let found = select::again(catalog, options, clock.wall(), restore.cut).await;
            found.ok_or_else(|| cannot_continue(&survey.map, restore))?
        }
    };
    let moment = with_users(catalog, &sources).await?;
    let ids = sources.by_rank().into_iter().map(|source| source.backup.summary.id.clone());
    let base = survey.next_base(command);
    let mut plan = Plan {
        backup: moment.backup.summary.id.clone(),
        wall_ms: moment.cut.wall_ms,
        is_salvage: sources.base.backup.summary.is_salvage || !sources.salvages.is_empty(),
        combined: ids.filter(|id| *id != moment.backup.summary.id).collect(),
        gaps,
        is_continued: unfinished.is_some(),
        keyspaces: Vec::new(),
        users: users(&backups, catalog, moment, options, &survey.map).await?,
        tenants: Tenants::default(),
        warnings: warnings(catalog, sources.base, options, clock.wall()),
        restore: unfinished.unwrap_or(RestoreId { command, cut: sources.hash(), base }),
        options: options.clone(),
    };
    let mut checked = BTreeSet::new();
    for source in sources.keyspaces() {
        if select::is_selected(source, options) {
            let snapshot = sources.open(catalog, source.id).await?;
            if plan.is_continued {
                snapshot.check_objects(&mut checked).await?;
            }
            let mut keyspace = plan.keyspace(&snapshot, sources.base, survey.map.nodes.len())?;
            keyspace.above = highest_revision(catalog, &snapshot, source).await?;
            plan.keyspaces.push(keyspace);
            if !sources.salvages.is_empty() {
                plan.warnings.extend(sources.unsalvaged(catalog, source).await?);
            }
        }
    }
    if options.replace && version < STALE_LEASES_VERSION {
        let text = "holders of permits, leaderships and etcd locks may not learn of their loss; \
                    restart them, or run `holdfast cluster upgrade --finalize` first";
        plan.warnings.push(text.into());
    }
    let is_live = !plan.is_continued && cluster_name(&survey.map.cluster_id) == catalog.cluster();
    if is_live && let Point::Time(when) = options.point {
        let at_ms = when.wall_ms(clock.wall());
        plan.gaps.extend(unstored(&backups, catalog, sources.base, at_ms).await);
    }
    plan.check_gaps()?;
    plan.find_occupants(&survey).await?;
    plan.check_disk_space(&free_bytes)?;
    with_tenants(plan, &backups, catalog, version).await
}

impl Plan {
    fn keyspace(
        &mut self,
        snapshot: &Snapshot,
        moment: Moment<'_>,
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
        let (bytes, bytes_min) = sizes(snapshot);
        Ok(KeyspacePlan {
            prefix: select::prefix(moment, &self.options),
            temporary: self.restore.temporary_name(&name),
            name,
            ranges,
            replicas: replicas_requested.min(nodes as u32),
            replicas_requested,
            bytes,
            bytes_min,
            missing_spans: snapshot.missing_spans(),
            occupant: Occupant::None,
            occupant_id: None,
            id: None,
            above: 0,
            source,
        })
    }

    /// Refuses a partial result that the operator has not chosen.
    fn check_gaps(&mut self) -> Result<()> {
        for KeyspacePlan { source, missing_spans, .. } in &self.keyspaces {
            let spans: Vec<String> = missing_spans.iter().map(ToString::to_string).collect();
            if !spans.is_empty() {
                self.gaps.push(format!(
                    "the backup lacks all keys of {} of {} ranges of keyspace {}: {}",
                    spans.len(),
                    source.ranges,
                    source.name,
                    spans.join(", ")
                ));
            }
        }
        if self.gaps.is_empty() || self.options.allow_partial {
            return Ok(());
        }
        Err(Error::Invalid(format!(
            "the restore would be incomplete: {}. To continue without that data, add \
             --allow-partial",
            self.gaps.join(". Also, ")
        )))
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

    async fn find_occupants(&mut self, survey: &Survey<'_>) -> Result<()> {
        let mut taken = Vec::new();
        let mut restored = 0;
        for keyspace in &mut self.keyspaces {
            let temporary = survey.temporary(self.restore, &keyspace.temporary).await?;
            if let Temporary::Pending(id) = temporary {
                keyspace.id = Some(id);
            }
            let Some(occupant) = survey.keyspace(&keyspace.name) else { continue };
            keyspace.occupant_id = Some(occupant.id);
            restored += usize::from(restorer(occupant).is_some());
            if restorer(occupant) == Some(self.restore) {
                keyspace.occupant = Occupant::Restored;
                keyspace.id = Some(occupant.id);
            } else if occupant.kind() != keyspace.source.kind() {
                return Err(Error::Invalid(format!(
                    "keyspace {:?} is of another kind than {:?} in the backup; choose another \
                     name with --as",
                    keyspace.name, keyspace.source.name
                )));
            } else if self.options.replace {
                keyspace.occupant = Occupant::Replaced;
            } else {
                keyspace.occupant = Occupant::Empty;
                if !survey.is_empty(occupant).await? {
                    taken.push(keyspace.name.clone());
                }
            }
        }
        if taken.is_empty() {
            return Ok(());
        }
        Err(not_empty(&taken, restored == self.keyspaces.len()))
    }

    /// Refuses a restore that cannot fit.
    fn check_disk_space(&mut self, free_bytes: &[Option<u64>]) -> Result<()> {
        let new = || self.keyspaces.iter().filter(|keyspace| keyspace.id.is_none());
        let copy: u64 = new().map(|keyspace| keyspace.bytes_min).sum();
        let needed: u64 = new().map(|k| k.bytes_min.saturating_mul(k.replicas.into())).sum();
        // A node holds at most one replica of each range.
        let usable: u64 = free_bytes.iter().map(|free| free.unwrap_or(copy).min(copy)).sum();
        if usable >= needed {
            return Ok(());
        }
        let text = format!(
            "the replicas need at least {} MiB of disk space, but the nodes have {} MiB for them",
            needed.div_ceil(1 << 20),
            usable >> 20
        );
        if new().all(|keyspace| keyspace.prefix.is_empty()) {
            return Err(Error::Invalid(format!("{text}; add disk space or nodes")));
        }
        self.warnings.push(format!("if most keys have the prefix, {text}"));
        Ok(())
    }
}

/// Returns the stored size of all layers, and that of the keys of the base that must be left: each
/// later version deletes at most one.
fn sizes(snapshot: &Snapshot) -> (u64, u64) {
    let total = |layers: &[Layer], of: fn(&Run) -> u64| -> u64 {
        layers.iter().flat_map(|layer| &layer.spans).map(|span| of(&span.versions)).sum()
    };
    let (base, increments) = snapshot.layers().split_at(1);
    // The parts of a range that split while it was read share their first records.
    let keys = total(base, |run| run.records.saturating_sub(run.shared_records));
    let left = keys.saturating_sub(total(increments, |run| run.records));
    let bytes_min = u128::from(total(base, stored_bytes)) * u128::from(left);
    let records = total(base, |run| run.records).max(1);
    (total(snapshot.layers(), stored_bytes), (bytes_min / u128::from(records)) as u64)
}

/// Opens the keys that a plan restores into one keyspace.
pub(super) async fn open(
    catalog: &Catalog,
    plan: &Plan,
    keyspace: &KeyspacePlan,
) -> Result<Snapshot> {
    let sources = Sources::find(catalog, plan.restore.cut);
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
            // An earlier cut is often restored for this reason. The wall time is the main floor.
            Err(error) if error.is_damage() => {}
            Err(error) => return Err(error),
        }
    }
    Ok(highest.unwrap_or(0))
}

/// Returns the restore by `command` that has put all its keyspaces into service, but has not
/// imported its users. It may have left no temporary name behind.
async fn lacking_users(
    backups: &Backups,
    catalog: &Catalog,
    options: &Options,
    survey: &Survey<'_>,
    command: u32,
) -> Result<Option<RestoreId>> {
    let restorers = survey.map.keyspaces.iter().filter_map(restorer);
    let own = restorers.filter(|restore| restore.command == command && !options.replace);
    let Some(restore) = own.max_by_key(|restore| restore.base) else { return Ok(None) };
    let Some(sources) = Sources::find(catalog, restore.cut) else { return Ok(None) };
    let restorer_of = |name: &str| survey.keyspace(name).and_then(restorer);
    if sources.keyspaces().iter().any(|source| restorer_of(&source.name) != Some(restore)) {
        return Ok(None);
    }
    let moment = with_users(catalog, &sources).await?;
    let users = users(backups, catalog, moment, options, &survey.map).await?;
    Ok(matches!(users, Users::Imported { .. }).then_some(restore))
}

/// Describes the cuts up to `at_ms` that only the process of a running schedule has so far.
async fn unstored(
    backups: &Backups,
    catalog: &Catalog,
    found: Moment<'_>,
    at_ms: u64,
) -> Option<String> {
    let name = &found.backup.summary.schedule;
    let mut own = catalog.backups().iter().filter(|backup| backup.summary.schedule == *name);
    own.all(|backup| backup.summary.wall_ms() < at_ms).then_some(())?;
    let schedules = backups.list_schedules().await.ok()?.schedules;
    schedules.iter().any(|one| one.name == *name && !one.runner.is_empty()).then(|| {
        format!(
            "schedule {name} has not stored the times after {} yet; run `holdfast backup create` \
             with its store and options first",
            format_time(found.cut.wall_ms)
        )
    })
}

/// Returns the newest source that has the users, or else the base.
async fn with_users<'a>(catalog: &Catalog, sources: &Sources<'a>) -> Result<Moment<'a>> {
    for moment in sources.by_rank().into_iter().rev() {
        if catalog.manifest(&moment.backup.summary.id).await?.contents.users.is_some() {
            return Ok(moment);
        }
    }
    Ok(sources.base)
}

async fn users(
    backups: &Backups,
    catalog: &Catalog,
    moment: Moment<'_>,
    options: &Options,
    map: &MapResponse,
) -> Result<Users> {
    let manifest = catalog.manifest(&moment.backup.summary.id).await?;
    let saved = manifest.contents.users.as_ref();
    let saved = saved.filter(|saved| options.selection.is_none() && !saved.content.is_empty());
    let Some(saved) = saved else { return Ok(Users::None) };
    let present = match backups.export_users(<_>::default()).await {
        // The caller is one of the cluster's users.
        Err(holdfast_client::Error::PermissionDenied(_)) if map.has_users => {
            return Ok(Users::Kept);
        }
        present => present?,
    };
    // A cluster can require authentication from its bootstrap on, before it has any user.
    let has_nobody = present.users == 0 && present.tenants.is_empty();
    let awaits_users = present.enabled && has_nobody && present.content != saved.content;
    Ok(match present.content.is_empty() || awaits_users {
        true => Users::Imported { count: saved.users, is_enabled: saved.enabled },
        false => Users::Kept,
    })
}

/// Completes a plan that has its keyspaces and its users.
async fn with_tenants(
    mut plan: Plan,
    backups: &Backups,
    catalog: &Catalog,
    version: u32,
) -> Result<Plan> {
    let manifest = catalog.manifest(&plan.backup).await?;
    let saved = manifest.tenants();
    let is_restored = |name: &String| plan.keyspaces.iter().any(|one| one.source.name == *name);
    let (restored, others): (Vec<_>, _) = saved.imported.iter().cloned().partition(is_restored);
    if !matches!(plan.users, Users::Imported { .. }) {
        if plan.keyspaces.iter().all(|one| one.source.kind() != KeyspaceKind::Etcd) {
            return Ok(plan);
        }
        let present = match backups.export_users(<_>::default()).await {
            // The caller may restore a keyspace, but not know the tenants.
            Err(
                holdfast_client::Error::PermissionDenied(_)
                | holdfast_client::Error::Unauthenticated(_),
            ) => return Ok(plan),
            present => present?,
        };
        let export = manifest.contents.users.clone().unwrap_or_default().content;
        plan.warnings.extend(owners::warnings(&plan.keyspaces, &export, &present.content));
        plan.tenants = Tenants::skipped(&restored, &present.tenants);
        return Ok(plan);
    }
    let Some(names) = listed(&saved.imported) else { return Ok(plan) };
    if version < TENANTS_VERSION {
        return Err(Error::Invalid(format!(
            "restoring {names} requires cluster version {TENANTS_VERSION}, but the cluster is at \
             version {version}; upgrade all nodes, then run `holdfast cluster upgrade --finalize`"
        )));
    }
    plan.warnings.extend(listed(&others).map(|names| {
        format!(
            "this cut has no keyspace for {names}. A tenant has access to any keyspace of its \
             name; restore that from a later cut, or run `holdfast tenant remove NAME --keep-data`"
        )
    }));
    plan.tenants = saved;
    Ok(plan)
}

fn warnings(
    catalog: &Catalog,
    moment: Moment<'_>,
    options: &Options,
    now: Duration,
) -> Vec<String> {
    let mut warnings = Vec::new();
    let scope = &moment.backup.summary.scope;
    if options.selection.is_none() && !scope.keyspaces.is_empty() {
        let text = "the backup has only some keyspaces of its cluster, and no users or tenants";
        warnings.push(text.into());
    }
    if options.selection.is_none() && !moment.is_complete() {
        let lacking = moment.cut.lacking.join(", ");
        warnings.push(format!("these keyspaces cannot be restored to this cut: {lacking}"));
    }
    if moment.backup.key_id.is_none() && catalog.archive().key().is_some() {
        let text = "the backup is not encrypted, so the key does not prove who has written it";
        warnings.push(text.into());
    }
    if moment.backup.summary.recoveries < catalog.recoveries() {
        let text = "the backup lacks the last recovery of the cluster: it is older, or of the \
                    nodes that were declared lost";
        warnings.push(text.into());
    }
    let times = catalog.newest_first().into_iter().map(|backup| backup.summary.wall_ms());
    let last_ms = times.max().unwrap_or(moment.cut.wall_ms);
    let last = format_time(last_ms);
    let mut at_ms = 0;
    if let Point::Time(when) = options.point {
        at_ms = when.wall_ms(now);
        warnings.extend((at_ms > last_ms).then(|| {
            format!(
                "the store ends at {last}. A running schedule stores later times with its next \
                 backup; wait for that, or request it with `holdfast backup create`"
            )
        }));
    } else if options.point == Point::Latest {
        at_ms = u64::MAX;
        warnings.extend(
            (last_ms > moment.cut.wall_ms)
                .then(|| format!("the store has a later backup, of {last}, which is not used")),
        );
    }
    let is_later = |time_ms| moment.cut.wall_ms < time_ms && time_ms <= at_ms;
    let later = catalog.incomplete().iter().rfind(|id| backup_time_ms(id).is_some_and(is_later));
    warnings.extend(later.map(|id| {
        format!("the later backup {id} has no manifest; it is in progress, has failed, or lost it")
    }));
    for unreadable in catalog.unreadable().iter().rev().take(1) {
        if unreadable.wall_ms > moment.cut.wall_ms {
            warnings.push(format!("a later backup cannot be read: {}", unreadable.error));
        }
    }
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

/// Checks the cluster version, and returns the free disk space of each node as far as it is known.
async fn check_nodes(
    backups: &Backups,
    map: &MapResponse,
    version: u32,
) -> Result<Vec<Option<u64>>> {
    if version < CLUSTER_VERSION {
        return Err(Error::Invalid(format!(
            "a restore requires cluster version {CLUSTER_VERSION}, but the cluster is at version \
             {version}; upgrade all nodes, then run `holdfast cluster upgrade --finalize`"
        )));
    }
    let mut requests = Vec::new();
    for node in &map.nodes {
        requests.push(holdfast_runtime::timeout(STATUS_LIMIT, backups.status(NodeId(node.id))));
    }
    let statuses = join_all(requests).await.into_iter().map(|status| status.ok()?.ok());
    let known = statuses.map(|status| status.filter(|s| s.room_bytes > 0 || s.disk_full));
    Ok(known.map(|status| status.map(|status| status.room_bytes)).collect())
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
    let names = map.keyspaces.iter().map(|keyspace| keyspace.name.as_str());
    let names: Vec<&str> = names.filter(|name| RestoreId::of_name(name) == Some(restore)).collect();
    Error::Invalid(format!(
        "this restore was interrupted, and its backup cannot be read any more; check the key, or \
         start over after dropping these suspended keyspaces: {}",
        names.join(", ")
    ))
}
