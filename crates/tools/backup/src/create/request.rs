//! On-demand backups of a schedule that another process, the *runner*, holds the claim (lock) on.
//! The request is stored in the cluster, and this process polls for its outcome.
//!
//! Requests are numbered. The runner reads the latest number before it takes its cut (the
//! consistent state to back up), and reports that number with the outcome. So the backup has every
//! write that was acknowledged before the request.
//!
//! The schedule's status record, its *condition*, has the number of the last request that was made
//! (`requested`), that the runner has seen (`accepted`), and whose backup has succeeded (`served`)
//! or failed (`failed`).
//!
//! A *schedule* is the cluster's record of a series of backups. The `archive` is the job's store (a
//! directory or bucket) with its encryption key, and the *scope* is the selection of data to back
//! up.

use std::time::Duration;

use holdfast_runtime::{Deadline, sleep};
use holdfast_wire::v1::{BackupSchedule, UpdateScheduleRequest};

use super::claim::{CLAIM_TTL, POLL_EVERY, ScheduleClaim};
use super::destination::Destination;
use super::{Created, Event, Job, condition};
use crate::format::Key;
use crate::store::StoreError;
use crate::{Error, Result};

/// The longest wait for a runner that has accepted a request.
const WAIT_MAX: Duration = Duration::from_secs(86_400);

impl Job {
    /// Acquires the claim and returns `None`, or returns the backup that its holder has created on
    /// request. It waits long enough for the claim of a killed process to expire.
    pub(super) async fn acquire_or_request(
        &self,
        claim: &ScheduleClaim<'_>,
        destination: &Destination,
        is_full: bool,
    ) -> Result<Option<Created>> {
        let started = self.clock.monotonic();
        let Some(busy) = claim.try_acquire().await? else { return Ok(None) };
        let number = self.request_backup(&busy, is_full).await?;
        let runner = busy.runner.escape_debug().to_string();
        self.observer.event(match number {
            Some(_) => Event::Asked { runner },
            None => Event::Standby { runner },
        });
        let is_reached = |count: u64| number.is_some_and(|number| count >= number);
        let accepted_by = Deadline::after(CLAIM_TTL + POLL_EVERY);
        let served_by = Deadline::after(WAIT_MAX);
        loop {
            sleep(POLL_EVERY).await;
            let Some(busy) = claim.try_acquire().await? else { return Ok(None) };
            let current = condition::of(&busy);
            if is_reached(current.served) {
                return self.served(destination, &busy, is_full, started).await.map(Some);
            }
            if is_reached(current.failed) {
                let object = self.archive.store().location();
                let reason =
                    format!("{} has failed, and will retry: {}", busy.runner, current.failure);
                return Err(StoreError::Failed { action: "write", object, reason }.into());
            }
            let deadline = if is_reached(current.accepted) { served_by } else { accepted_by };
            if deadline.has_passed() {
                return Err(self.busy(&busy));
            }
        }
    }

    /// Requests a backup. Returns the number of the request, if the schedule accepts requests.
    async fn request_backup(
        &self,
        schedule: &BackupSchedule,
        request_full: bool,
    ) -> Result<Option<u64>> {
        // Without an interval, the runner is a one-off command, which serves no requests.
        if schedule.interval_ms == 0 {
            return Ok(None);
        }
        let name = self.schedule.clone();
        let request =
            UpdateScheduleRequest { name, request: true, request_full, ..Default::default() };
        let updated = self.source.update_schedule(request).await?.schedule;
        Ok(updated.map(|schedule| condition::of(&schedule).requested))
    }

    /// Returns the runner's backup, if it is in this job's store, and has its scope and key.
    async fn served(
        &self,
        destination: &Destination,
        schedule: &BackupSchedule,
        is_full: bool,
        started: Duration,
    ) -> Result<Created> {
        let last = schedule.last.as_ref().ok_or_else(|| self.busy(schedule))?;
        let (summary, key_id) = match self.archive.summary(&destination.cluster, &last.backup).await
        {
            Err(Error::Store(StoreError::Missing { .. })) => return Err(self.busy(schedule)),
            found => found?,
        };
        if summary.scope != self.scope || key_id != self.archive.key().map(Key::id) {
            return Err(self.busy(schedule));
        }
        // An increment can have followed since. `chain` is the ID of its full backup.
        let id = if is_full && !summary.is_full() { &summary.chain } else { &summary.id };
        let manifest = self.archive.manifest(&destination.cluster, id).await?;
        Ok(Created::of(&manifest, true, self.clock.monotonic() - started))
    }

    /// Returns the error for a schedule that another process runs.
    pub(super) fn busy(&self, schedule: &BackupSchedule) -> Error {
        let runner = schedule.runner.escape_debug().to_string();
        Error::Busy { schedule: self.schedule.clone(), runner }
    }
}

/// Returns whether a request for a full backup has not been served yet.
pub fn wants_full(schedule: &BackupSchedule) -> bool {
    schedule.condition.as_ref().is_some_and(|found| found.requested_full > found.served)
}
