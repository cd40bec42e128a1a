//! Serves the requests about *backup schedules*, which are named series of backups.
//!
//! The cluster takes no backups itself: a client process does, the schedule's *runner*. The cluster
//! keeps two processes from running the same schedule, and records the backups so that it can
//! report a late one.
//!
//! Example: a process *claims* the schedule `hourly`, which makes it the runner while it keeps
//! renewing the claim. Each backup copies a *cut*, a consistent state of all ranges (shards). It
//! leaves a *mark* in each range, which retains the later versions of keys for the next incremental
//! backup. The runner then records its success. It also updates the schedule's *condition*: the
//! last failure, known damage of its backups, and the progress of on-demand backups.
//!
//! The records are in the system range (range 0), the cluster's metadata. `Records` is a decoded
//! copy of it, and `Versioned` is one record with the revision of its last write.
//!
//! Invariants:
//! * A schedule has at most one runner. Its record is attached to a lease in range 0, so it expires
//!   by range time (the range's replicated clock), regardless of wall clocks.
//! * Renewing a claim changes no key. It creates no revision, and no node rebuilds its cluster map.
//! * Every write is conditional on both records of its schedule: the schedule and its runner.

mod marks;
mod retirement;
mod schedule;

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use holdfast_gateway::api::{ApiError, Lease, LeaseGrant};
use holdfast_kv::command::{Compare, Put, TxnOperation, TxnStep};
use holdfast_model::limits::TTL_MIN;
use holdfast_model::{LeaseId, SYSTEM_KEYSPACE, millis};
use holdfast_runtime::{Deadline, sleep};
use holdfast_wire::system::v1::{BackupRunnerRecord, BackupScheduleRecord};
use holdfast_wire::v1;
use prost::Message;

use self::schedule::{after_claim, describe, owned_record, with_condition};
use crate::shared::Context;
use crate::system_range::layout::{
    DELETED_BACKUP, Records, Versioned, backup_key, backup_runner_key,
};
use crate::system_range::store::{SystemStore, at_revision, delete_step, put_step};
use crate::system_range::transaction::{Transaction, revision_of};
use crate::system_range::{ATTEMPTS_MAX, POLL, TOO_MANY_CONFLICTS, decode};
use crate::versions::{BEGUN_BACKUPS, SCHEDULE_CONDITIONS};

pub(crate) use schedule::{describe_all, marks_kept_ms};

/// Time limit for releasing the marks of idle schedules that were deleted to admit a new one. The
/// marks that remain expire.
const RELEASE_LIMIT: Duration = Duration::from_secs(2);

/// Serves the requests about backup schedules.
pub struct BackupSchedules {
    context: Arc<Context>,
    /// The node's own gateway (request router), which serves leases. Weak, to avoid a reference
    /// cycle: see `SystemRange`.
    leases: OnceLock<Weak<dyn Lease>>,
}

/// The records of one schedule.
struct StoredSchedule {
    schedule: Option<Versioned<BackupScheduleRecord>>,
    runner: Option<Versioned<BackupRunnerRecord>>,
}

impl BackupSchedules {
    pub(crate) fn new(context: &Arc<Context>) -> Self {
        Self { context: context.clone(), leases: OnceLock::new() }
    }

    /// Sets the gateway through which leases of range 0 are reached. It is held weakly: the caller
    /// must keep it alive.
    ///
    /// # Panics
    /// On a second call.
    pub fn attach(&self, leases: &Arc<dyn Lease>) {
        assert!(self.leases.set(Arc::downgrade(leases)).is_ok(), "the system part is started once");
    }

    /// Returns the schedules in this node's copy of range 0.
    pub fn known(&self) -> Vec<v1::BackupSchedule> {
        describe_all(&self.context.system_range.peek(), self.context.clock.wall())
    }

    /// Returns the schedules with every change that was acknowledged before the call.
    pub(crate) async fn list(
        &self,
        deadline: Deadline,
    ) -> Result<v1::ListSchedulesResponse, ApiError> {
        let records = self.current_records(deadline).await?;
        // A recovery from a lost majority may lose writes. For each recent one, `lineage` has the
        // highest revision of range 0 that it knew of. An earlier backup with a higher revision
        // shows a client that the recovery has lost changes.
        let lineage = records.lineage.clone();
        let store = self.context.system_range.store()?;
        // A backup that no schedule records may mean that the cluster was rolled back, or just that
        // its schedule was deleted. No backup of a deleted schedule is later than this time.
        let deleted = read_record::<u64>(&store, DELETED_BACKUP.into(), deadline).await?;
        Ok(v1::ListSchedulesResponse {
            deleted_cut_wall_ms: deleted.map_or(0, |deleted| deleted.value),
            schedules: describe_all(&records, self.context.clock.wall()),
            recovered_revisions: lineage.map(|it| it.value.recovered_revisions).unwrap_or_default(),
        })
    }

    /// Acquires, renews or releases the right to run a schedule, and records a success. A `user`
    /// is limited to its own schedules.
    pub(crate) async fn claim(
        &self,
        request: &v1::ClaimScheduleRequest,
        user: Option<&str>,
        deadline: Deadline,
    ) -> Result<v1::ClaimScheduleResponse, ApiError> {
        for _ in 0..ATTEMPTS_MAX {
            if let Some(response) = self.try_claim(request, user, deadline).await? {
                return Ok(response);
            }
            sleep(POLL).await;
        }
        Err(ApiError::NotReady(TOO_MANY_CONFLICTS.into()))
    }

    /// Changes the condition of a schedule, and returns the schedule. Returns `None` if there is no
    /// such schedule, or if some node may still be at a cluster version that would drop the
    /// condition.
    pub(crate) async fn update(
        &self,
        request: &v1::UpdateScheduleRequest,
        user: Option<&str>,
        deadline: Deadline,
    ) -> Result<Option<v1::BackupSchedule>, ApiError> {
        // The cluster version enables features. `common` is the one that all nodes have reached,
        // and `current` is this node's.
        if self.context.versions.common() < SCHEDULE_CONDITIONS {
            return Ok(None);
        }
        let mut request = request.clone();
        if self.context.versions.current() < BEGUN_BACKUPS {
            // Older cluster versions cannot store these two fields: the times of the latest backup
            // that was begun, and of a backup whose record the cluster has lost.
            (request.begun_cut_wall_ms, request.forgotten_cut_wall_ms) = (0, None);
        }
        let name = &request.name;
        for _ in 0..ATTEMPTS_MAX {
            let stored = self.read(name, deadline).await?;
            let Some(old) = &stored.schedule else { return Ok(None) };
            // This fails if the schedule belongs to another user.
            let new = with_condition(&owned_record(name, Some(&old.value), user)?, request.clone());
            let steps = vec![put_step(backup_key(name), new.encode_to_vec())];
            if new == old.value || self.write(name, &stored, steps, deadline).await? {
                let runner = stored.runner.as_ref().map(|runner| &runner.value);
                return Ok(Some(describe(name, &new, runner, self.context.clock.wall())));
            }
            sleep(POLL).await;
        }
        Err(ApiError::NotReady(TOO_MANY_CONFLICTS.into()))
    }

    /// Deletes a schedule that has no runner, and releases its marks. Returns whether it existed.
    pub(crate) async fn forget(&self, name: &str, deadline: Deadline) -> Result<bool, ApiError> {
        for _ in 0..ATTEMPTS_MAX {
            let stored = self.read(name, deadline).await?;
            if let Some(runner) = &stored.runner {
                let BackupRunnerRecord { description, hold_ms, .. } = &runner.value;
                return Err(ApiError::FailedPrecondition(format!(
                    "backup schedule {name:?} is being run by {description:?}; stop that process, \
                     or wait up to {} s if it has crashed",
                    hold_ms.div_ceil(1_000)
                )));
            }
            // First, so that marks never outlast the record by which operators can find them.
            let release = v1::ReleaseMarksRequest { holder: name.into(), ..<_>::default() };
            self.release_marks(&release, deadline).await?;
            let Some(schedule) = &stored.schedule else { return Ok(false) };
            let steps = vec![delete_step(backup_key(name))];
            let mut change =
                Transaction { compares: stored.compares(name), steps, ..<_>::default() };
            self.note_deletion(&mut change, begun_ms(&schedule.value), deadline).await?;
            if self
                .context
                .system_range
                .store()?
                .transact(change.compares, change.steps, deadline)
                .await?
            {
                return Ok(true);
            }
        }
        Err(ApiError::NotReady(TOO_MANY_CONFLICTS.into()))
    }

    /// Makes `change` record the time of the last cut of the schedules that it deletes. Their
    /// backups would otherwise look as if the cluster had lost them.
    async fn note_deletion(
        &self,
        change: &mut Transaction,
        cut_ms: u64,
        deadline: Deadline,
    ) -> Result<(), ApiError> {
        if cut_ms > 0 {
            let store = self.context.system_range.store()?;
            let known = read_record::<u64>(&store, DELETED_BACKUP.into(), deadline).await?;
            let latest_ms = known.as_ref().map_or(cut_ms, |known| known.value.max(cut_ms));
            change.put(DELETED_BACKUP.into(), revision_of(known.as_ref()), &latest_ms);
        }
        Ok(())
    }

    /// Returns `None` if the records have changed meanwhile.
    async fn try_claim(
        &self,
        request: &v1::ClaimScheduleRequest,
        user: Option<&str>,
        deadline: Deadline,
    ) -> Result<Option<v1::ClaimScheduleResponse>, ApiError> {
        let name = &request.name;
        let stored = self.read(name, deadline).await?;
        let respond = |granted, schedule: &BackupScheduleRecord, runner: Option<&_>| {
            let schedule = Some(describe(name, schedule, runner, self.context.clock.wall()));
            Some(v1::ClaimScheduleResponse { granted, schedule })
        };
        let old = owned_record(name, stored.schedule.as_ref().map(|record| &record.value), user)?;
        let old_runner = stored.runner.as_ref().map(|record| &record.value);
        if old_runner.is_some_and(|runner| runner.runner_id != request.runner_id) {
            return Ok(respond(false, &old, old_runner));
        }
        let new = after_claim(&old, request, self.context.clock.wall());
        let runner = self.renew_runner(old_runner, request, deadline).await?;
        let mut steps = Vec::new();
        // A late release alone does not bring back a schedule that was deleted.
        if new != old || stored.schedule.is_none() && runner.is_some() {
            steps.push(put_step(backup_key(name), new.encode_to_vec()));
        }
        if runner.as_ref() != old_runner {
            steps.push(runner_step(name, runner.as_ref()));
        }
        let written = match stored.schedule {
            _ if steps.is_empty() => Ok(true),
            Some(_) => self.write(name, &stored, steps, deadline).await,
            None => self.create(name, &stored, &new, steps, deadline).await,
        };
        // A short lease can expire before its key is written.
        let is_written = !matches!(written, Err(ApiError::LeaseNotFound)) && written?;
        let lease_of = |runner: Option<&BackupRunnerRecord>| runner.map(|runner| runner.lease_id);
        let (old_lease, new_lease) = (lease_of(old_runner), lease_of(runner.as_ref()));
        let unused = if is_written { old_lease } else { new_lease };
        if let Some(unused) = unused.filter(|_| old_lease != new_lease) {
            let call = SystemStore::call(deadline);
            // If this fails, the lease expires.
            let _ = self.leases()?.revoke(&call, SYSTEM_KEYSPACE, LeaseId(unused), None).await;
        }
        Ok(respond(true, &new, runner.as_ref()).filter(|_| is_written))
    }

    /// Returns the caller's record as a runner, whose lease has just been renewed or granted;
    /// `None` if it releases its claim.
    async fn renew_runner(
        &self,
        current: Option<&BackupRunnerRecord>,
        request: &v1::ClaimScheduleRequest,
        deadline: Deadline,
    ) -> Result<Option<BackupRunnerRecord>, ApiError> {
        if request.hold_ms == 0 {
            return Ok(None);
        }
        let hold_ms = request.hold_ms.max(millis(TTL_MIN));
        let record = |lease: LeaseId| BackupRunnerRecord {
            runner_id: request.runner_id.clone(),
            description: request.runner.clone(),
            lease_id: lease.0,
            hold_ms,
        };
        let (leases, call) = (self.leases()?, SystemStore::call(deadline));
        if let Some(current) = current.filter(|current| current.hold_ms == hold_ms) {
            let lease = LeaseId(current.lease_id);
            if leases.renew(&call, SYSTEM_KEYSPACE, lease).await?.value.ttl_ms > 0 {
                return Ok(Some(record(lease)));
            }
        }
        let grant = LeaseGrant {
            keyspace: SYSTEM_KEYSPACE.into(),
            ttl_ms: hold_ms,
            key: backup_runner_key(&request.name),
            id: LeaseId(0),
            session: None,
        };
        Ok(Some(record(leases.grant(&call, grant).await?.value.id)))
    }

    /// Returns the records with all acknowledged changes: this node's copy, unless it lags.
    async fn current_records(&self, deadline: Deadline) -> Result<Arc<Records>, ApiError> {
        let newest = self.context.system_range.store()?.newest_revision(deadline).await?;
        let copy = self.context.system_range.load();
        if copy.revision >= newest.0 {
            Ok(copy)
        } else {
            self.context.system_range.current_records(true, deadline).await
        }
    }

    async fn read(&self, name: &str, deadline: Deadline) -> Result<StoredSchedule, ApiError> {
        let store = self.context.system_range.store()?;
        // The runner first: a standby must see the last success of a runner that has gone.
        let runner = read_record(&store, backup_runner_key(name), deadline).await?;
        Ok(StoredSchedule {
            runner,
            schedule: read_record(&store, backup_key(name), deadline).await?,
        })
    }

    /// Applies `steps` if the records of the schedule are still `stored`. Returns whether it did.
    async fn write(
        &self,
        name: &str,
        stored: &StoredSchedule,
        steps: Vec<TxnStep>,
        deadline: Deadline,
    ) -> Result<bool, ApiError> {
        self.context.system_range.store()?.transact(stored.compares(name), steps, deadline).await
    }

    /// Writes a schedule that does not exist yet, and deletes the idle schedules that it displaces.
    async fn create(
        &self,
        name: &str,
        stored: &StoredSchedule,
        new: &BackupScheduleRecord,
        steps: Vec<TxnStep>,
        deadline: Deadline,
    ) -> Result<bool, ApiError> {
        // Committed as a decision (see `Transaction`), so that concurrent creations cannot exceed
        // the limit.
        let records = self.current_records(deadline).await?;
        let to_delete =
            retirement::to_delete(&records, name, new, millis(self.context.clock.wall()))?;
        let compares = stored.compares(name);
        let mut transaction = Transaction { compares, steps, ..Transaction::new(&records) };
        for other in &to_delete {
            transaction.delete(backup_key(other), revision_of(records.backups.get(*other)));
            transaction.require(backup_runner_key(other), 0);
        }
        let all = to_delete.iter().filter_map(|other| records.backups.get(*other));
        let cut_ms = all.map(|record| begun_ms(&record.value)).max().unwrap_or(0);
        self.note_deletion(&mut transaction, cut_ms, deadline).await?;
        if !self.context.system_range.commit(&records, transaction, deadline).await? {
            return Ok(false);
        }
        let deadline = deadline.min(Deadline::after(RELEASE_LIMIT));
        for other in to_delete {
            tracing::info!(schedule = other, successor = name, "forgot an idle backup schedule");
            let release = v1::ReleaseMarksRequest { holder: other.into(), ..<_>::default() };
            let _ = self.release_marks(&release, deadline).await;
        }
        Ok(true)
    }

    fn leases(&self) -> Result<Arc<dyn Lease>, ApiError> {
        let leases = self.leases.get().and_then(Weak::upgrade);
        leases.ok_or_else(|| ApiError::NotReady("the node is starting or has stopped".into()))
    }
}

impl StoredSchedule {
    /// Returns the conditions that both records are unchanged.
    fn compares(&self, name: &str) -> Vec<Compare> {
        vec![
            at_revision(backup_key(name), revision_of(self.schedule.as_ref())),
            at_revision(backup_runner_key(name), revision_of(self.runner.as_ref())),
        ]
    }
}

fn begun_ms(schedule: &BackupScheduleRecord) -> u64 {
    schedule.condition.as_ref().map_or(0, |condition| condition.begun_cut_wall_ms)
}

async fn read_record<M: Message + Default>(
    store: &SystemStore,
    key: Bytes,
    deadline: Deadline,
) -> Result<Option<Versioned<M>>, ApiError> {
    let Some(entry) = store.get(key, deadline).await? else { return Ok(None) };
    Ok(Some(Versioned { value: decode(&entry.value)?, revision: entry.revision.0 }))
}

/// Returns the step that stores the runner of a schedule, or deletes it.
fn runner_step(name: &str, runner: Option<&BackupRunnerRecord>) -> TxnStep {
    let key = backup_runner_key(name);
    let Some(runner) = runner else { return delete_step(key) };
    let value = runner.encode_to_vec().into();
    let put = Put { key, value, lease: runner.lease_id, ..Put::default() };
    TxnStep { operation: Some(TxnOperation::Put(put)) }
}
