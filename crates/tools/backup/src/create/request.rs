//! A single backup of a schedule that has a runner: the runner is asked for it, and is waited for.
//!
//! Requests are numbered. A runner notes the last number before it takes its cut, and reports it
//! with the outcome. So the backup has every write that was acknowledged before the request.

use std::time::Duration;

use holdfast_runtime::{Deadline, sleep};
use holdfast_wire::v1::{BackupSchedule, UpdateScheduleRequest};

use super::claim::{Claim, HOLD, POLL_EVERY};
use super::place::Place;
use super::{Created, Event, Job, condition};
use crate::format::Key;
use crate::store::StoreError;
use crate::{Error, Result};

/// The longest wait for a runner that has accepted a request.
const WAIT_MAX: Duration = Duration::from_secs(86_400);

impl Job {
    /// Acquires the claim and returns `None`, or returns the backup that its holder has created on
    /// request. It waits long enough for the claim of a killed process to expire.
    pub(super) async fn acquire_or_ask(
        &self,
        claim: &Claim<'_>,
        place: &Place,
        is_full: bool,
    ) -> Result<Option<Created>> {
        let started = self.clock.monotonic();
        let Some(busy) = claim.try_acquire().await? else { return Ok(None) };
        let number = self.ask(&busy, is_full).await?;
        let runner = busy.runner.escape_debug().to_string();
        self.observer.event(match number {
            Some(_) => Event::Asked { runner },
            None => Event::Standby { runner },
        });
        let is_reached = |count: u64| number.is_some_and(|number| count >= number);
        let accepted_by = Deadline::after(HOLD + POLL_EVERY);
        let served_by = Deadline::after(WAIT_MAX);
        loop {
            sleep(POLL_EVERY).await;
            let Some(busy) = claim.try_acquire().await? else { return Ok(None) };
            let now = condition::of(&busy);
            if is_reached(now.served) {
                return self.served(place, &busy, is_full, started).await.map(Some);
            }
            if is_reached(now.failed) {
                let object = self.archive.store().location();
                let reason = format!("{} has failed, and will retry: {}", busy.runner, now.failure);
                return Err(StoreError::Failed { action: "write", object, reason }.into());
            }
            let deadline = if is_reached(now.accepted) { served_by } else { accepted_by };
            if deadline.has_passed() {
                return Err(self.busy(&busy));
            }
        }
    }

    /// Returns the number of the request, if the schedule can take one.
    async fn ask(&self, schedule: &BackupSchedule, request_full: bool) -> Result<Option<u64>> {
        // Without an interval, the runner is another single backup.
        if schedule.interval_ms == 0 {
            return Ok(None);
        }
        let name = self.schedule.clone();
        let request =
            UpdateScheduleRequest { name, request: true, request_full, ..Default::default() };
        let asked = self.source.update_schedule(request).await?.schedule;
        Ok(asked.map(|schedule| condition::of(&schedule).requested))
    }

    /// Returns the runner's backup, if it is in this job's store, and has its scope and key.
    async fn served(
        &self,
        place: &Place,
        schedule: &BackupSchedule,
        is_full: bool,
        started: Duration,
    ) -> Result<Created> {
        let last = schedule.last.as_ref().ok_or_else(|| self.busy(schedule))?;
        let (summary, key_id) = match self.archive.summary(&place.cluster, &last.backup).await {
            Err(Error::Store(StoreError::Missing { .. })) => return Err(self.busy(schedule)),
            found => found?,
        };
        if summary.scope != self.scope || key_id != self.archive.key().map(Key::id) {
            return Err(self.busy(schedule));
        }
        // An increment can have followed since.
        let id = if is_full && !summary.is_full() { &summary.chain } else { &summary.id };
        let manifest = self.archive.manifest(&place.cluster, id).await?;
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
