//! Deletes the chains that no time within the retention period needs, and leftover objects.
//!
//! Each schedule and scope is pruned by itself. Its newest chain and its newest verified chain
//! always stay, as do salvages and everything that cannot be read or has an unknown name.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};

use crate::Result;
use crate::catalog::{Backup, Catalog};
use crate::format::{MANIFEST, backup_time_ms, is_object_name};
use crate::store::ObjectInfo;
use crate::verify::Report;

/// The age from which a directory without a manifest cannot be a backup in progress: the marks of
/// its cut have expired.
const LEFTOVER_AGE_MS: u64 = 24 * 3600 * 1000;
const DELETES_IN_FLIGHT: usize = 16;

/// The chains and objects that [`carry_out`] deletes, and the chains that it keeps.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// The chains, oldest first.
    pub chains: Vec<Chain>,
    /// The backups without a manifest whose remains are deleted, with the size of these.
    pub leftovers: Vec<(String, u64)>,
}

/// A chain in a [`Plan`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chain {
    /// The ID of its full backup.
    pub id: String,
    /// The name of its schedule.
    pub schedule: String,
    /// The IDs of its backups, oldest first.
    pub backups: Vec<String>,
    /// The time of its first cut.
    pub first_ms: u64,
    /// The time of its last cut.
    pub last_ms: u64,
    /// The size of its objects.
    pub bytes: u64,
    /// The reason why it is kept, or `None` if it is deleted.
    pub kept_because: Option<&'static str>,
}

impl Plan {
    /// Returns the chains that are deleted.
    pub fn expired(&self) -> impl Iterator<Item = &Chain> {
        self.chains.iter().filter(|chain| chain.kept_because.is_none())
    }

    /// Returns whether nothing is deleted.
    pub fn is_empty(&self) -> bool {
        self.leftovers.is_empty() && self.expired().next().is_none()
    }

    /// Returns the size of the objects that are deleted.
    pub fn bytes(&self) -> u64 {
        let leftovers = self.leftovers.iter().map(|leftover| leftover.1);
        self.expired().map(|chain| chain.bytes).chain(leftovers).sum()
    }
}

/// Decides what to delete so that every time in the last `keep` can still be restored. If there is
/// a `schedule`, only its chains are considered.
///
/// The period is counted back from the last cut of each schedule if that is before `now_ms`. So
/// neither a clock that is ahead nor a schedule that has stopped shortens it.
///
/// # Errors
/// The store cannot be listed.
pub async fn plan(
    catalog: &Catalog,
    keep: Duration,
    now_ms: u64,
    schedule: Option<&str>,
) -> Result<Plan> {
    let keep_ms = u64::try_from(keep.as_millis()).unwrap_or(u64::MAX);
    let mut plan = Plan::default();
    let mut series = BTreeMap::<_, Vec<Vec<&Backup>>>::new();
    for backups in catalog.chains().into_values() {
        let first = &backups[0].summary;
        if schedule.is_none_or(|name| name == first.schedule) {
            let key = (&first.schedule, &first.scope.keyspaces, &first.scope.prefix);
            series.entry(key).or_default().push(backups);
        }
    }
    for chains in series.values() {
        let last_ms = chains.iter().flatten().map(|backup| backup.summary.wall_ms()).max();
        let horizon_ms = now_ms.min(last_ms.unwrap_or(0)).saturating_sub(keep_ms);
        plan.chains.extend(judge(catalog, chains, horizon_ms).await?);
    }
    plan.chains.sort_by(|a, b| a.id.cmp(&b.id));
    let ids = catalog.incomplete().iter().chain(catalog.vanished());
    for id in ids.collect::<BTreeSet<_>>() {
        // Verification must report a lost backup for as long as the retention period needs it.
        let has_vanished = catalog.vanished().contains(id);
        let age_ms = if has_vanished { keep_ms.max(LEFTOVER_AGE_MS) } else { LEFTOVER_AGE_MS };
        if backup_time_ms(id).is_some_and(|time_ms| time_ms.saturating_add(age_ms) <= now_ms) {
            let objects = leftovers(catalog, id).await?;
            if !objects.is_empty() || has_vanished {
                plan.leftovers.push((id.clone(), objects.iter().map(|object| object.bytes).sum()));
            }
        }
    }
    Ok(plan)
}

/// Deletes what `plan` lists. Manifests go first, and the newest of a chain before the others, so
/// that every backup that is left after an interruption can be restored.
///
/// # Errors
/// A request to the store failed. A new plan deletes the rest.
pub async fn carry_out(catalog: &Catalog, plan: &Plan) -> Result<()> {
    let (archive, cluster) = (catalog.archive(), catalog.cluster());
    for chain in &plan.chains {
        if chain.kept_because.is_some() {
            continue;
        }
        for id in chain.backups.iter().rev() {
            if catalog.backup(id)?.is_verified {
                archive.forget_verified(cluster, id).await?;
            }
            archive.store().delete(&format!("{cluster}/{id}/{MANIFEST}")).await?;
        }
        for id in &chain.backups {
            delete_objects(catalog, id).await?;
        }
    }
    for (id, _) in &plan.leftovers {
        delete_objects(catalog, id).await?;
        if catalog.vanished().contains(id) {
            archive.forget_verified(cluster, id).await?;
        }
    }
    Ok(())
}

/// Withdraws the records of the backups that `report` has found faulty. With the time of a complete
/// verification, it also records the backups whose digests were computed.
///
/// # Errors
/// The store cannot be written.
pub async fn record_verdicts(
    catalog: &Catalog,
    report: &Report,
    complete_at_ms: Option<u64>,
) -> Result<()> {
    for fault in report.faults.iter().filter(|fault| fault.error.is_damage()) {
        for id in &fault.backups {
            if catalog.backup(id).is_ok_and(|backup| backup.is_verified) {
                catalog.archive().forget_verified(catalog.cluster(), id).await?;
            }
        }
    }
    let Some(wall_ms) = complete_at_ms else { return Ok(()) };
    for verdict in &report.backups {
        if verdict.is_sound && verdict.digest.is_some() {
            let backup = catalog.backup(&verdict.id)?;
            catalog.archive().record_verified(&backup.summary, wall_ms).await?;
        }
    }
    Ok(())
}

/// Judges the chains of one schedule and scope, which are given oldest first.
async fn judge(catalog: &Catalog, chains: &[Vec<&Backup>], horizon_ms: u64) -> Result<Vec<Chain>> {
    let mut judged = Vec::new();
    // The time of the full backup that serves the start of the retention period, or a later time.
    let mut successor_ms = None;
    let mut has_verified = false;
    for backups in chains.iter().rev() {
        let first = &backups[0].summary;
        let mut chain = describe(backups);
        let is_verified =
            backups.iter().any(|one| one.is_verified && catalog.lineage(&one.summary.id).is_ok());
        let is_superseded = successor_ms.is_some_and(|time_ms| chain.last_ms <= time_ms);
        chain.kept_because = [
            (first.is_salvage, "salvage"),
            (judged.is_empty(), "newest chain"),
            (!is_superseded, "within the retention period"),
            (is_verified && !has_verified, "newest verified chain"),
        ]
        .into_iter()
        .find_map(|(applies, reason)| applies.then_some(reason));
        has_verified |= is_verified;
        if successor_ms.is_none()
            && chain.first_ms <= horizon_ms
            && first.is_full()
            && has_its_objects(catalog, &first.id).await?
        {
            successor_ms = Some(chain.first_ms);
        }
        judged.push(chain);
    }
    Ok(judged)
}

fn describe(backups: &[&Backup]) -> Chain {
    let summaries = backups.iter().map(|backup| &backup.summary);
    let times = summaries.clone().flat_map(|summary| &summary.cuts).map(|cut| cut.wall_ms);
    Chain {
        id: backups[0].summary.chain.clone(),
        schedule: backups[0].summary.schedule.clone(),
        backups: summaries.clone().map(|summary| summary.id.clone()).collect(),
        first_ms: times.clone().min().unwrap_or_default(),
        last_ms: times.max().unwrap_or_default(),
        bytes: summaries.map(|summary| summary.bytes).sum(),
        kept_because: None,
    }
}

/// Returns whether a backup passes a quick check, so that older ones can be given up for it.
async fn has_its_objects(catalog: &Catalog, id: &str) -> Result<bool> {
    match catalog.manifest(id).await {
        Ok(manifest) => Ok(catalog.archive().objects(&manifest)?.check_sizes().await?.is_empty()),
        Err(error) if error.is_damage() => Ok(false),
        Err(error) => Err(error),
    }
}

/// Returns the objects that a backup has written into its directory, unless it has a manifest.
async fn leftovers(catalog: &Catalog, id: &str) -> Result<Vec<ObjectInfo>> {
    let directory = format!("{}/{id}", catalog.cluster());
    let mut objects = catalog.archive().store().list(&directory).await?.objects;
    let has_manifest = objects.iter().any(|object| object.name == MANIFEST);
    objects.retain(|object| !has_manifest && is_of_backup(&object.name));
    Ok(objects)
}

async fn delete_objects(catalog: &Catalog, id: &str) -> Result<()> {
    let mut deletes = Vec::new();
    for object in leftovers(catalog, id).await? {
        let name = format!("{}/{id}/{}", catalog.cluster(), object.name);
        deletes.push(async move { catalog.archive().store().delete(&name).await });
    }
    Ok(stream::iter(deletes).buffer_unordered(DELETES_IN_FLIGHT).try_collect().await?)
}

/// Returns whether `name` is that of a data object, or of a file that a killed writer has left.
fn is_of_backup(name: &str) -> bool {
    let partial = name.strip_suffix(".partial").and_then(|name| name.rsplit_once('.'));
    partial.map_or(is_object_name(name), |(name, _)| name == MANIFEST || is_object_name(name))
}
