//! Deletes expired *chains* (a full backup with its increments), and the objects of failed backups.
//!
//! Every time within the retention period must stay restorable. For example, the period is 7 days,
//! and full backups were taken 20, 10 and 3 days ago. The first chain has expired. The second has
//! not, because the state of 7 days ago needs it.
//!
//! The rules:
//! * Each *schedule* (a named series of backups) and *scope* (keyspaces and prefix) is pruned
//!   separately.
//! * A chain is deleted only if the full backup that replaces it has all its keyspaces, and has
//!   just been read back, even if it was verified before. If a lifecycle rule of the bucket has
//!   archived that backup, a later one must be intact instead.
//! * The period is counted back from the earlier of the local clock and the last *cut* (the last
//!   time that can be restored), so one clock that is ahead does not shorten it. When a schedule
//!   prunes, it also checks the cluster's clock.
//! * Salvages (backups taken without a quorum) are never deleted, nor is anything that cannot be
//!   read or has an unknown name.
//!
//! The *store* is the directory or bucket of the backups, and the `Catalog` lists them. A backup's
//! *manifest* lists its objects. It is written last, so a failed backup has none.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use holdfast_env::defect;
use holdfast_model::millis;

use crate::catalog::{Backup, Catalog};
pub use crate::damage::record_verification;
use crate::format::{MANIFEST, backup_time_ms, is_object_name};
use crate::store::{ObjectInfo, StoreError};
use crate::verify::{Depth, Fault, verify};
use crate::{Error, Result, verdict};

/// The age from which a directory without a manifest counts as a failed backup. One that is
/// still in progress then fails its check of the objects.
const LEFTOVER_AGE_MS: u64 = 24 * 3600 * 1000;
const DELETES_IN_FLIGHT: usize = 16;
/// The reason for keeping an expired chain if no newer full backup could be read back.
const HELD_BACK: &str = "no sound successor";

/// The chains and objects that [`execute_plan`] deletes, and the chains that it keeps.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// The chains, oldest first.
    pub chains: Vec<Chain>,
    /// The backups without a manifest whose objects are deleted, each with the size of those.
    pub leftovers: Vec<(String, u64)>,
    /// The faults of backups that should have replaced older ones.
    pub faults: Vec<Fault>,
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

    /// Returns whether an expired chain is kept, because no newer backup could be read back.
    pub fn is_held_back(&self) -> bool {
        self.chains.iter().any(|chain| chain.kept_because == Some(HELD_BACK))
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
/// It reads the full backups back that replace older ones, and records the result in the store.
///
/// # Errors
/// A request to the store failed.
pub async fn plan(
    catalog: &Catalog,
    keep: Duration,
    now_ms: u64,
    schedule: Option<&str>,
) -> Result<Plan> {
    let keep_ms = millis(keep);
    let mut plan = Plan::default();
    let mut series = BTreeMap::<_, Vec<Vec<&Backup>>>::new();
    for backups in catalog.chains().into_values() {
        let first = &backups[0].summary;
        if schedule.is_none_or(|name| name == first.schedule) {
            let key = (&first.schedule, &first.scope.keyspaces, &first.scope.prefix);
            series.entry(key).or_default().push(backups);
        }
    }
    let mut verifier = Verifier { catalog, now_ms, states: BTreeMap::new(), faults: Vec::new() };
    for chains in series.values_mut() {
        // Oldest first: a newer backup has a higher rank.
        chains.sort_by_key(|backups| backups[0].summary.rank());
        let last_ms = chains.iter().flatten().map(|backup| backup.summary.wall_ms()).max();
        let horizon_ms = now_ms.min(last_ms.unwrap_or(0)).saturating_sub(keep_ms);
        plan.chains.extend(verifier.decide(chains, horizon_ms).await?);
    }
    plan.faults = verifier.faults;
    plan.chains.sort_by(|a, b| a.id.cmp(&b.id));
    // Directories without a manifest, and backups that were checked once and have since lost it.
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

/// Deletes what `plan` lists. Manifests are deleted first, from the newest of a chain to the
/// oldest, so that every backup that is left after an interruption can be restored.
///
/// # Errors
/// A request to the store failed. A new plan deletes the rest.
pub async fn execute_plan(catalog: &Catalog, plan: &Plan) -> Result<()> {
    let (archive, cluster) = (catalog.archive(), catalog.cluster());
    for chain in &plan.chains {
        if chain.kept_because.is_some() {
            continue;
        }
        for id in chain.backups.iter().rev() {
            if catalog.backup(id)?.is_verified || catalog.damage(id).is_some() {
                archive.forget_verified(cluster, id).await?;
            }
            archive.store().delete(&format!("{cluster}/{id}/{MANIFEST}")).await?;
            catalog.forget_damage(id).await?;
        }
        for id in &chain.backups {
            delete_objects(catalog, id).await?;
        }
    }
    for (id, _) in &plan.leftovers {
        delete_objects(catalog, id).await?;
        if catalog.vanished().contains(id) {
            archive.forget_verified(cluster, id).await?;
            catalog.forget_damage(id).await?;
        }
    }
    Ok(())
}

/// The full backups that one plan has read back.
struct Verifier<'a> {
    catalog: &'a Catalog,
    now_ms: u64,
    states: BTreeMap<&'a str, BackupHealth>,
    faults: Vec<Fault>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum BackupHealth {
    Sound,
    Damaged,
    /// Its objects exist, but the store refuses to read them, as after a lifecycle rule.
    Archived,
}

impl<'a> Verifier<'a> {
    /// Decides which chains of one schedule and scope to keep. They are given oldest first.
    async fn decide(&mut self, chains: &[Vec<&'a Backup>], horizon_ms: u64) -> Result<Vec<Chain>> {
        let mut decided = Vec::new();
        for backups in chains {
            let mut chain = describe(backups);
            let end = backups.iter().map(|backup| backup.summary.rank()).max();
            let mut newer: Vec<&Backup> = chains.iter().rev().map(|backups| backups[0]).collect();
            newer.retain(|one| one.summary.is_full() && Some(one.summary.rank()) > end);
            // These full backups can replace the chain at the start of the retention period.
            let mut successors = newer.clone();
            successors.retain(|one| (chain.last_ms..=horizon_ms).contains(&one.summary.wall_ms()));
            let is_due = !successors.is_empty();
            let had = backups.iter().flat_map(|one| &one.summary.keyspaces);
            let (ids, names): (BTreeSet<_>, BTreeSet<_>) = had.map(|it| (it.id, &*it.name)).unzip();
            let has_all = |one: &&Backup| {
                // A keyspace may have been renamed since.
                let lacks_id = one.own_cut().cut.lacking_ids.iter().any(|id| ids.contains(id));
                let is_wanted = |name: &str| lacks_id || names.contains(name);
                verdict::ResultState::of(one.own_cut()).own_gaps(&is_wanted).gaps.is_empty()
            };
            successors.retain(has_all);
            chain.kept_because = if backups[0].summary.is_salvage {
                Some("salvage")
            } else if newer.is_empty() {
                Some("newest chain")
            } else if !is_due {
                Some("within the retention period")
            } else if successors.is_empty() {
                Some("later backups lack a keyspace")
            } else {
                (!self.is_replaced(&successors, &newer).await?).then_some(HELD_BACK)
            };
            decided.push(chain);
        }
        Ok(decided)
    }

    async fn is_replaced(
        &mut self,
        successors: &[&'a Backup],
        newer: &[&'a Backup],
    ) -> Result<bool> {
        Ok(self.any(successors, BackupHealth::Sound).await?
            || (self.any(successors, BackupHealth::Archived).await?
                && self.any(newer, BackupHealth::Sound).await?))
    }

    async fn any(&mut self, backups: &[&'a Backup], wanted: BackupHealth) -> Result<bool> {
        for backup in backups {
            let id = backup.summary.id.as_str();
            if !self.states.contains_key(id) {
                let state = self.read_back(id).await?;
                self.states.insert(id, state);
            }
            if self.states[id] == wanted {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn read_back(&mut self, id: &str) -> Result<BackupHealth> {
        let mut report = verify(self.catalog, &[id], Depth::Quick, &()).await?;
        // `defect!` is true only if a test enables the seeded bug: older backups are pruned without
        // reading this one.
        if report.faults.is_empty() && !defect!(DAMAGE_FORGOTTEN) {
            report = match verify(self.catalog, &[id], Depth::Complete, &()).await {
                Err(Error::Store(StoreError::Archived { .. })) => {
                    return Ok(BackupHealth::Archived);
                }
                report => report?,
            };
        }
        // A store that is full must still be pruned.
        let _ = record_verification(self.catalog, &report, Some(self.now_ms)).await;
        let state =
            if report.faults.is_empty() { BackupHealth::Sound } else { BackupHealth::Damaged };
        self.faults.extend(report.faults);
        Ok(state)
    }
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
