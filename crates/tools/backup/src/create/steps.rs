//! The steps of one backup: take a cut, copy the data, write the manifest, record the success.
//!
//! The cluster keeps changing during a backup, so the backup copies a *cut*: one revision of each
//! range (shard), which together form a consistent state. Taking a cut sets a *mark* in each range,
//! which keeps compaction from dropping the versions from that revision on.
//!
//! For example, the previous backup (the *parent*) has a range at revision 100, and the new cut has
//! it at 180. An incremental backup copies the versions 101 to 180, which the parent's mark has
//! retained. That mark is released last, so that another attempt can follow a failure.
//!
//! A [`Job`] holds the settings of the backup command. It reads the keyspaces and the key prefix in
//! its `scope` from the cluster (its `source`). It writes to the *store*, a directory or bucket
//! whose backups the `catalog` lists. The *schedule* is the cluster's record of this series of
//! backups. A job works under the schedule's *claim*, an expiring lock; a step inside `claim.guard`
//! is abandoned if that is lost.

use std::sync::Arc;
use std::time::Duration;

use holdfast_client::Error as ClientError;
use holdfast_env::defect;
use holdfast_runtime::timeout;
use holdfast_wire::v1::{
    BackupSchedule, BackupSuccess, CutRequest, ExportUsersRequest, ExportUsersResponse,
    ReleaseMarksRequest, UpdateScheduleRequest,
};

use super::claim::{CLEANUP_LIMIT, ScheduleClaim};
use super::copy::Copier;
use super::cut::{Cut, PendingCuts};
use super::destination::Destination;
use super::parent::StoreState;
use super::{Created, Event, Job, Options, condition, plan};
use crate::catalog::{Backup, Catalog};
use crate::format::{
    Contents, Key, KeyspaceBackup, KeyspaceSummary, MANIFEST, Manifest, Summary, backup_id,
    backup_time_ms,
};
use crate::store::{Listing, StoreError};
use crate::verdict::{KnownBackups, find_gaps};
use crate::{Error, Result};

/// The number of cuts that a backup tries if keyspaces are dropped or replaced while it reads them.
const CUTS_MAX: u32 = 3;
/// The first cluster version in which a key can have a lease of another range.
pub(super) const REMOTE_LEASES_CLUSTER_VERSION: u32 = 7;
/// Maximum amount by which the time of a cut is raised to be later than the last backup.
pub(super) const CLOCK_STEP_MS_MAX: u64 = 60_000;
/// The time limit for deleting the objects of a failed backup.
const DISCARD_LIMIT: Duration = Duration::from_secs(20);

/// A complete backup, and its cut.
pub struct FinishedBackup {
    pub created: Created,
    pub cut: Cut,
}

/// A backup that is about to be written.
struct Draft<'a> {
    id: String,
    cut: &'a Cut,
    /// The backup that it follows, or the reason why there is none.
    parent: Result<&'a Manifest, String>,
    /// The cuts that were taken since the parent, so that those times can be restored too.
    recorded: Vec<Arc<Cut>>,
    interval_ms: u64,
}

impl Job {
    /// Takes a cut and backs it up, together with the `recorded` cuts before it.
    pub(super) async fn back_up(
        &self,
        claim: &ScheduleClaim<'_>,
        destination: &Destination,
        schedule: &BackupSchedule,
        options: Options,
        recorded: Option<&PendingCuts>,
    ) -> Result<FinishedBackup> {
        let cluster = &destination.cluster;
        let last = schedule.last.as_ref().map(|last| last.backup.clone());
        // `loss` is the message to report if the store was unexpectedly empty.
        let (listing, loss) = match claim.guard(self.list(destination, schedule)).await {
            // A job that runs only on command (it has no interval) may write to a staging
            // directory, which is emptied after each backup.
            Err(error @ Error::Store(StoreError::Emptied { .. }))
                if options.new_store || schedule.interval_ms == 0 =>
            {
                (Listing::default(), (!options.new_store).then(|| error.to_string()))
            }
            listing => (listing?, None),
        };
        let StoreState { parent, catalog } =
            claim.guard(self.examine_store(destination, schedule, &listing)).await?;
        if let Some(loss) = loss {
            let damage = Some(condition::status_text(&loss));
            self.warn(loss);
            self.report(UpdateScheduleRequest { damage, ..Default::default() }).await;
        }
        let parent_cut_id = parent.as_ref().map_or(0, |parent| parent.summary.cut_id);
        // `defect!` is true only if a test enables the seeded bug: the parent's marks are released
        // before this backup is complete.
        let retain_cut_id = if defect!(MARKS_RELEASED_EARLY) { 0 } else { parent_cut_id };
        let mut cuts_left = CUTS_MAX;
        loop {
            cuts_left -= 1;
            let mut cut = claim.guard(self.cut(cluster, retain_cut_id, last.as_deref())).await?;
            let written = async {
                claim.guard(self.check_for_rollback(&catalog, &mut cut, options)).await?;
                let parent = parent.as_ref().map_err(String::clone);
                let draft = Draft {
                    id: self.new_id(cut.wall_ms),
                    cut: &cut,
                    parent: parent.and_then(|parent| self.continued(parent, &cut, options)),
                    recorded: recorded.map(PendingCuts::list).unwrap_or_default(),
                    interval_ms: schedule.interval_ms,
                };
                self.write(claim, draft).await
            };
            match written.await {
                Ok(created) => {
                    self.store_id(destination, &listing).await;
                    return Ok(FinishedBackup { created, cut });
                }
                Err(error) if is_outdated(&error) && cuts_left > 0 => self.warn(format!(
                    "a keyspace was dropped or replaced, or lost its history, while it was read \
                     ({error}); starting again"
                )),
                Err(error) => {
                    let _ = timeout(CLEANUP_LIMIT, self.abandon(claim, last, retain_cut_id)).await;
                    return Err(error);
                }
            }
        }
    }

    /// Rejects a cut that lacks changes which an earlier backup has, as after a rollback of the
    /// cluster's disks, unless the operator accepts the loss. Then records the cut's time in the
    /// cluster, so that a later loss of its changes is detected.
    async fn check_for_rollback(
        &self,
        catalog: &Catalog,
        cut: &mut Cut,
        options: Options,
    ) -> Result<()> {
        // Fails if the cut was taken on nodes that have missed a disaster recovery.
        catalog.check_recoveries(cut.recoveries, cut.system_revision)?;
        let state = cut.state(catalog, self.source.list_schedules().await?);
        // Seeded bug: no keyspace is compared, so a rollback is accepted without consent.
        let is_wanted = &|_: &str| !defect!(SETBACK_ACCEPTED);
        let known_backups =
            KnownBackups { catalog, at_ms: Some(u64::MAX), is_wanted, prefix: b"", schedules: &[] };
        // Compare the cut with the stored backups. Each gap is data that the cut lacks, or may
        // lack.
        let mut verdict = find_gaps(&state, &known_backups).await;
        // An unreadable backup must not block this one: it is a reason to create another.
        verdict.gaps.retain(|gap| gap.backup.is_some());
        // The backups that have changes which the cluster has lost.
        let ahead = verdict.gaps.iter().filter_map(|gap| catalog.backup(gap.backup.as_ref()?).ok());
        // If the operator accepts the loss (`allow_partial`), this backup supersedes all in the
        // store, whatever their scope. So it must cover all keyspaces, or have the scope of every
        // backup in `ahead`.
        let may_accept = self.scope.keyspaces.is_empty()
            || ahead.clone().all(|backup| backup.summary.scope == self.scope);
        let (ahead, accepts) = (ahead.clone().next(), options.allow_partial && may_accept);
        let is_refused = ahead.is_some() && !accepts;
        let request = UpdateScheduleRequest {
            name: self.schedule.clone(),
            begun_cut_wall_ms: if is_refused { 0 } else { cut.wall_ms },
            forgotten_cut_wall_ms: ahead.map(|backup| backup.summary.wall_ms()),
            ..Default::default()
        };
        let updated = self.source.update_schedule(request).await.unwrap_or_default().schedule;
        cut.is_recorded_in_advance =
            updated.is_some_and(|it| condition::of(&it).begun_cut_wall_ms >= cut.wall_ms);
        // The number of accepted rollbacks, which orders this backup after those that are ahead.
        cut.rollbacks = state.lineage.rollbacks
            + u64::from(ahead.is_some() || is_seeded_rollback(catalog, cut));
        let whole = if may_accept { "" } else { " for the whole cluster" };
        let remedy = format!(
            "The cluster's disks were set back, it is a copy, or a recovery has kept older data. \
             Get that data back with `holdfast restore --replace`, or give it up. Then run \
             `holdfast backup create --allow-partial` once{whole}, and restart the schedule"
        );
        verdict.require(|_| accepts, "a new backup", &remedy)?;
        verdict.texts().into_iter().for_each(|text| self.warn(format!("accepted that {text}")));
        Ok(())
    }

    /// Writes a full backup of the cut of the increment that was just recorded.
    pub(super) async fn back_up_again(
        &self,
        claim: &ScheduleClaim<'_>,
        done: &FinishedBackup,
    ) -> Result<Created> {
        let cut = &done.cut;
        let interval_ms = done.created.summary.interval_ms;
        // The ID must sort after that of the increment.
        let id = self.new_id(cut.wall_ms + 1);
        let parent = Err("a new chain is due".to_owned());
        self.write(claim, Draft { id, cut, parent, recorded: Vec::new(), interval_ms }).await
    }

    pub(super) fn new_id(&self, wall_ms: u64) -> String {
        backup_id(wall_ms, self.entropy.u64() as u32)
    }

    /// Returns `parent`, or the reason why the backup at `cut` does not follow it.
    fn continued<'a>(
        &self,
        parent: &'a Manifest,
        cut: &Cut,
        options: Options,
    ) -> Result<&'a Manifest, String> {
        let is_old = options.full_every.is_some_and(|age| plan::is_old(&parent.summary, cut, age));
        let reason = options
            .full
            .then_some("a full backup was requested")
            .or(plan::full_backup_reason(parent, cut, &self.scope, self.archive.key().map(Key::id)))
            .or(is_old.then_some("a new chain is due"));
        reason.map_or(Ok(parent), |reason| Err(reason.to_owned()))
    }

    async fn cut(&self, cluster: &str, retain_cut_id: u64, last: Option<&str>) -> Result<Cut> {
        let request = CutRequest {
            keyspaces: self.scope.keyspaces.clone(),
            holder: self.schedule.clone(),
            keep_ms: 0,
            retain_cut_id,
            all_available: true,
        };
        let mut cut = Cut::new(self.source.cut(request).await?, cluster)?;
        // Backups are ordered by their times, but the nodes' clocks differ a little.
        let earliest_ms = last.and_then(backup_time_ms).map_or(0, |last_ms| last_ms + 1);
        if earliest_ms.saturating_sub(cut.wall_ms) <= CLOCK_STEP_MS_MAX {
            cut.wall_ms = cut.wall_ms.max(earliest_ms);
        } else {
            self.warn(format!(
                "backup {} is dated later than the cluster's clock, so a restore with --at may \
                 choose the wrong one; check the clocks of the nodes",
                last.unwrap_or_default()
            ));
        }
        Ok(cut)
    }

    async fn write(&self, claim: &ScheduleClaim<'_>, draft: Draft<'_>) -> Result<Created> {
        let started = self.clock.monotonic();
        let full_because = draft.parent.as_ref().err().cloned();
        self.observer.event(Event::Started { id: draft.id.clone(), full_because });
        let copier = Copier::new(self, format!("{}/{}", draft.cut.cluster, draft.id));
        let manifest = claim.guard(self.fill(&copier, &draft)).await;
        let manifest = self.commit(&copier, manifest).await?;
        self.warn_of_secrets(&manifest, draft.parent.ok());
        let is_recorded = self.record(claim, &manifest.summary).await;
        let elapsed = self.clock.monotonic() - started;
        Ok(Created::of(&manifest, is_recorded, elapsed))
    }

    /// Writes the objects, and returns their manifest.
    async fn fill(&self, copier: &Copier<'_>, draft: &Draft<'_>) -> Result<Manifest> {
        let Draft { cut, .. } = draft;
        let parent = draft.parent.as_ref().ok().copied();
        let mut users = None;
        if self.scope.keyspaces.is_empty() {
            users = Some(self.export_users(false).await?);
        }
        let mut keyspaces = Vec::new();
        for keyspace in &cut.keyspaces {
            let increment = parent.and_then(|parent| plan::increment(keyspace, parent));
            keyspaces.push(increment.unwrap_or_else(|| plan::base(keyspace)));
        }
        let compacted = copier.keyspaces(keyspaces.iter_mut().collect()).await?;
        let mut bases = Vec::new();
        for (keyspace, at_cut) in keyspaces.iter_mut().zip(&cut.keyspaces) {
            if compacted.contains(&keyspace.settings.id) {
                self.warn(format!(
                    "keyspace {:?} no longer has its changes since the last backup, so all its \
                     keys are copied; the times in between cannot be restored; for backups \
                     that are more than a day apart, pass --expect-every",
                    keyspace.settings.name
                ));
                *keyspace = plan::base(at_cut);
                bases.push(keyspace);
            }
        }
        copier.keyspaces(bases).await?;
        let mut summary = Summary {
            schedule: self.schedule.clone(),
            interval_ms: draft.interval_ms,
            ..self.summary(&draft.id, cut)
        };
        if let Some(Manifest { summary: parent, .. }) = parent {
            (summary.previous, summary.chain) = (parent.id.clone(), parent.chain.clone());
            summary.depth = parent.depth + 1;
        }
        let after_ms = parent.map_or(0, |parent| parent.summary.wall_ms());
        summary.cuts = plan::attach_cuts(&mut keyspaces, cut, &draft.recorded, after_ms);
        // The version is requested after the cut, so it is not older than that of the data.
        let has_remote_leases = parent.is_some_and(|parent| parent.has_remote_leases)
            || plan::has_leases_and_spans(&keyspaces, parent)
                && copier.cluster_version().await? >= REMOTE_LEASES_CLUSTER_VERSION;
        self.finish(copier, summary, keyspaces, users, has_remote_leases).await
    }

    /// Returns the summary of a full backup of `cut`, without its cuts and contents.
    pub(super) fn summary(&self, id: &str, cut: &Cut) -> Summary {
        Summary {
            cluster: cut.cluster.clone(),
            id: id.to_owned(),
            chain: id.to_owned(),
            scope: self.scope.clone(),
            cut_id: cut.id,
            system_revision: cut.system_revision,
            recoveries: cut.recoveries,
            rollbacks: cut.rollbacks,
            has_lineage: true,
            is_recorded_in_advance: cut.is_recorded_in_advance,
            ..Summary::default()
        }
    }

    /// Returns the users and tenants, with private keys only if the manifest will be encrypted.
    pub(super) async fn export_users(&self, salvage: bool) -> Result<ExportUsersResponse> {
        let private_keys = self.archive.key().is_some();
        Ok(self.source.export_users(ExportUsersRequest { salvage, private_keys }).await?)
    }

    /// Waits until the store has all objects, and completes the manifest.
    pub(super) async fn finish(
        &self,
        copier: &Copier<'_>,
        mut summary: Summary,
        keyspaces: Vec<KeyspaceBackup>,
        users: Option<ExportUsersResponse>,
        has_remote_leases: bool,
    ) -> Result<Manifest> {
        let objects = copier.writer.finish().await?;
        summary.bytes = objects.iter().map(|object| object.bytes).sum();
        for KeyspaceBackup { settings, is_base, spans, .. } in &keyspaces {
            let (id, name) = (settings.id, settings.name.clone());
            let (is_base, is_suspended) = (*is_base, settings.suspended);
            summary.keyspaces.push(KeyspaceSummary { id, name, is_base, is_suspended });
            summary.versions += spans.iter().map(|span| span.versions.records).sum::<u64>();
            summary.missing_spans += spans.iter().filter(|span| span.is_missing).count() as u32;
        }
        let key_id = self.archive.key().map(Key::id);
        let contents = Contents { keyspaces, objects, users };
        let manifest = Manifest { summary, contents, key_id, has_remote_leases };
        // Objects can have been pruned or unmounted since they were written.
        let damaged = self.archive.objects(&manifest)?.check_sizes().await?;
        damaged.into_iter().next().map_or(Ok(manifest), Err)
    }

    /// Writes the manifest if there is one. Deletes the objects if the manifest was certainly not
    /// written.
    pub(super) async fn commit(
        &self,
        copier: &Copier<'_>,
        manifest: Result<Manifest>,
    ) -> Result<Manifest> {
        let written = async {
            let manifest = manifest?;
            self.put_manifest(&manifest).await?;
            Ok(manifest)
        };
        let written = written.await;
        if written.as_ref().is_err_and(|error| !matches!(error, Error::Unknown(_))) {
            let _ = timeout(DISCARD_LIMIT, copier.writer.discard()).await;
        }
        written
    }

    async fn put_manifest(&self, manifest: &Manifest) -> Result<()> {
        let content = manifest.encode(self.archive.key(), &*self.entropy)?;
        let name = format!("{}/{MANIFEST}", manifest.summary.directory());
        let store = self.archive.store();
        let Err(error) = store.put(&name, content).await else { return Ok(()) };
        // "Full" is a definite response, so no request is in flight that could still succeed.
        if matches!(error, StoreError::Full { .. }) && store.delete(&name).await.is_ok() {
            return Err(error.into());
        }
        Err(Error::Unknown(format!(
            "{error}; backup {} may or may not exist, which `holdfast backup list` shows",
            manifest.summary.id
        )))
    }

    /// Records the success, and then releases all other marks. Returns whether it was recorded.
    async fn record(&self, claim: &ScheduleClaim<'_>, summary: &Summary) -> bool {
        let success = BackupSuccess {
            backup: summary.id.clone(),
            cut_wall_ms: summary.wall_ms(),
            bytes: summary.bytes,
            full: summary.is_full(),
        };
        let id = &summary.id;
        if let Err(error) = claim.record(success).await {
            // The marks of both cuts stay, because either can be the parent of the next backup.
            self.warn(format!(
                "backup {id} is complete, but the cluster may not have recorded it, and may report \
                 the schedule as late: {error}"
            ));
            return false;
        }
        let is_complete = summary.cuts.last().is_some_and(|cut| cut.lacking.is_empty());
        let available = summary.keyspaces.iter().map(|keyspace| keyspace.name.clone());
        let keyspaces =
            if is_complete { self.scope.keyspaces.clone() } else { available.collect() };
        if let Err(error) = self.release_marks(keyspaces, summary.cut_id).await {
            self.warn(format!(
                "the cluster retains the versions before backup {id} until the next backup: {error}"
            ));
        }
        true
    }

    /// Releases the marks of a failed backup, unless another runner has recorded a backup since.
    async fn abandon(
        &self,
        claim: &ScheduleClaim<'_>,
        last: Option<String>,
        retain: u64,
    ) -> Result<()> {
        if claim.renew().await?.last.map(|last| last.backup) == last {
            self.release_marks(self.scope.keyspaces.clone(), retain).await?;
        }
        Ok(())
    }

    async fn release_marks(&self, keyspaces: Vec<String>, retain_cut_id: u64) -> Result<()> {
        let holder = self.schedule.clone();
        self.source.release_marks(ReleaseMarksRequest { keyspaces, holder, retain_cut_id }).await?;
        Ok(())
    }

    /// Warns if `manifest` is the first of its chain with unencrypted hashes of passwords, or
    /// without the key of some tenant.
    pub(super) fn warn_of_secrets(&self, manifest: &Manifest, parent: Option<&Manifest>) {
        let has_hashes = |manifest: &Manifest| {
            let Contents { users, keyspaces, .. } = &manifest.contents;
            let mut spans = keyspaces.iter().flat_map(|keyspace| &keyspace.spans);
            // One record holds only the settings.
            users.as_ref().is_some_and(|users| users.users > 0)
                || spans.any(|span| span.auth.records > 1)
        };
        if manifest.key_id.is_none() && has_hashes(manifest) && !parent.is_some_and(has_hashes) {
            self.warn(
                "the backup is not encrypted, and contains the hashes of passwords and API keys; \
                 restrict access to the store, or encrypt with --backup-key"
                    .to_owned(),
            );
        }
        let mut lacking = manifest.tenants().without_key;
        let known = parent.map(Manifest::tenants).unwrap_or_default().without_key;
        lacking.retain(|name| !known.contains(name));
        if let Some(tenants) = crate::tenants::listed(&lacking) {
            let remedy = match manifest.key_id {
                None => "encrypt with --backup-key, or supply it again after a restore",
                Some(_) => "the cluster has none either, see `holdfast tenant list`",
            };
            self.warn(format!("the backup has no server key for {tenants}; {remedy}"));
        }
    }
}

/// Returns whether the seeded defect lets a cut supersede a store that is ahead of it.
fn is_seeded_rollback(catalog: &Catalog, cut: &Cut) -> bool {
    let is_ahead = |newest: &&Backup| newest.summary.system_revision > cut.system_revision;
    defect!(SETBACK_ACCEPTED) && catalog.newest_first().first().is_some_and(is_ahead)
}

/// Returns whether the cluster can no longer be read at the cut, but at a new one.
fn is_outdated(error: &Error) -> bool {
    use ClientError::{Compacted, FutureRevision, UnknownKeyspace};
    matches!(error, Error::Cluster(Compacted { .. } | FutureRevision { .. } | UnknownKeyspace(_)))
}
