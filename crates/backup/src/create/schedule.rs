//! A schedule as a service: waits for the claim, and then creates backups and records cuts.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use holdfast_runtime::{Deadline, sleep};
use holdfast_wire::v1::{BackupSchedule, CutRequest};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::claim::{Claim, POLL_EVERY, until};
use super::cut::{Cut, Recorded};
use super::{Event, Job};
use crate::format::{INCREMENTS_MAX, backup_time_ms};
use crate::{Error, Result};

/// The bounds of the pause after a failure. It doubles with each further one.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// The number of backups that fail in a row before a standby gets its turn.
const FAILURES_MAX: u32 = 8;
/// The shortest time between backups, and between cuts.
const PERIOD_MIN: Duration = Duration::from_secs(1);
const PERIOD_MAX: Duration = Duration::from_secs(366 * 86_400);

/// The times of a schedule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timetable {
    /// The time between backups.
    pub every: Duration,
    /// The age of a chain at which a new one begins.
    pub full_every: Duration,
    /// The time for which cuts can be restored. `None` never prunes.
    pub keep: Option<Duration>,
    /// The time between the cuts that are recorded between backups. `None` records none.
    pub points: Option<Duration>,
}

/// A schedule that runs.
pub(super) struct Runner<'a> {
    pub job: &'a Job,
    pub timetable: Timetable,
    /// Whether the next backup must be a full one, because the current chain is damaged.
    pub needs_full: AtomicBool,
    /// Notified when a chain has begun.
    pub new_chain: Notify,
    /// The last success of the schedule. Locked because the upkeep reads it.
    pub last: Mutex<Option<LastSuccess>>,
    claim: Claim<'a>,
    recorded: Recorded,
}

/// A recorded backup, and a reading of the cluster's clock.
#[derive(Clone)]
pub(super) struct LastSuccess {
    pub backup: String,
    /// A wall time that the cluster had reached at `seen_at` on the monotonic clock.
    pub cluster_ms: u64,
    pub seen_at: Duration,
}

impl Timetable {
    /// Checks the times.
    ///
    /// # Errors
    /// [`Error::Invalid`]: a period is too short or too long.
    pub fn check(&self) -> Result<()> {
        let periods = [
            ("--every", Some(self.every)),
            ("--full-every", Some(self.full_every)),
            ("--points", self.points),
        ];
        for (name, period) in periods {
            if let Some(period) = period.filter(|one| !(PERIOD_MIN..=PERIOD_MAX).contains(one)) {
                let text = format!("{name} must be between 1s and 366d, but is {period:?}");
                return Err(Error::Invalid(text));
            }
        }
        Ok(())
    }
}

impl Job {
    /// Runs the schedule until `stop` completes, or waits as a standby while another process does.
    /// It outlasts outages of the cluster and the store, and reports them to the observer.
    ///
    /// # Errors
    /// The job or the timetable is invalid, or the cluster rejects the first request.
    pub async fn run(
        &self,
        timetable: Timetable,
        stop: impl Future<Output = ()> + Send,
    ) -> Result<()> {
        timetable.check()?;
        let runner = Runner {
            job: self,
            timetable,
            needs_full: AtomicBool::new(false),
            new_chain: Notify::new(),
            last: Mutex::default(),
            claim: Claim::new(self, Some(timetable.every)),
            recorded: Recorded::default(),
        };
        // Unlike the future itself, this can be awaited again after it has completed.
        let stop = futures_util::FutureExt::shared(stop);
        let mut is_first = true;
        loop {
            let (cluster, schedule) = match until(stop.clone(), runner.acquire(is_first)).await {
                Err(Error::Interrupted) => return Ok(()),
                acquired => acquired?,
            };
            is_first = false;
            self.observer.event(Event::Running);
            let ended = runner.claim.hold(stop.clone(), runner.lead(&cluster, &schedule)).await;
            runner.claim.release().await;
            match ended {
                Error::Interrupted => return Ok(()),
                error @ Error::Invalid(_) => return Err(error),
                _ => {}
            }
        }
    }
}

impl Runner<'_> {
    /// Waits for the claim, and returns the ID of the cluster and the schedule.
    async fn acquire(&self, mut is_first: bool) -> Result<(String, BackupSchedule)> {
        if !is_first {
            sleep(2 * POLL_EVERY).await;
        }
        let mut failures = 0;
        let mut other = None;
        loop {
            let attempt = async { Ok((self.job.cluster().await?, self.claim.renew().await?)) };
            match attempt.await {
                Ok(acquired) => return Ok(acquired),
                Err(Error::Busy { runner, .. }) => {
                    (is_first, failures) = (false, 0);
                    if other.replace(runner.clone()).as_ref() != Some(&runner) {
                        self.job.observer.event(Event::Standby { runner });
                    }
                    sleep(POLL_EVERY).await;
                }
                Err(error @ Error::Invalid(_)) => return Err(error),
                Err(Error::Cluster(error)) if is_first && error.is_callers() => {
                    return Err(error.into());
                }
                Err(error) => sleep(self.failed("claim the schedule", error, &mut failures)).await,
            }
        }
    }

    /// Does the work of the schedule, and returns the reason why it has stopped.
    async fn lead(&self, cluster: &str, schedule: &BackupSchedule) -> Error {
        if let Some(last) = &schedule.last {
            self.note_success(&last.backup, last.cut_wall_ms.saturating_add(schedule.age_ms));
        }
        // Only a backup has anything to clean up, so the other loops are just dropped.
        tokio::select! {
            biased;
            ended = self.create_backups(cluster, schedule) => ended,
            never = self.record_cuts(cluster) => never,
            never = self.maintain(cluster) => never,
        }
    }

    async fn create_backups(&self, cluster: &str, schedule: &BackupSchedule) -> Error {
        let every = self.timetable.every;
        let age = schedule.last.as_ref().map_or(every, |_| Duration::from_millis(schedule.age_ms));
        let mut due = Deadline::after(every.saturating_sub(age));
        let mut failures = 0;
        loop {
            let wait = async {
                due.wait().await;
                Ok(())
            };
            if let Err(error) = self.claim.guard(wait).await {
                return error;
            }
            due = Deadline::after(every);
            match self.create_backup(cluster).await {
                Ok(()) => failures = 0,
                Err(error @ (Error::Interrupted | Error::Busy { .. } | Error::Invalid(_))) => {
                    return error;
                }
                Err(error) => {
                    due = Deadline::after(self.failed("back up", error.clone(), &mut failures));
                    if failures >= FAILURES_MAX {
                        return error;
                    }
                }
            }
        }
    }

    async fn create_backup(&self, cluster: &str) -> Result<()> {
        let is_full = self.needs_full.load(Ordering::Relaxed);
        let done = self.job.back_up(&self.claim, cluster, is_full, Some(&self.recorded)).await?;
        let mut created = done.created;
        self.job.observer.event(Event::Created(Box::new(created.clone())));
        if !created.is_recorded {
            return Ok(());
        }
        self.recorded.drop_until(done.cut.wall_ms);
        let began_ms = backup_time_ms(&created.summary.chain).unwrap_or_default();
        let age = Duration::from_millis(done.cut.wall_ms.saturating_sub(began_ms));
        // Backups are never exactly on time, and a chain must not last a whole period longer.
        let is_old = age + self.timetable.every / 2 >= self.timetable.full_every;
        if !created.summary.is_full() && (is_old || created.summary.depth >= INCREMENTS_MAX) {
            created = self.job.back_up_again(&self.claim, &done.cut).await?;
            self.job.observer.event(Event::Created(Box::new(created.clone())));
        }
        self.note_success(&created.summary.id, done.cut.wall_ms);
        if created.summary.is_full() {
            self.needs_full.store(false, Ordering::Relaxed);
            self.new_chain.notify_one();
        }
        Ok(())
    }

    fn note_success(&self, backup: &str, cluster_ms: u64) {
        let seen_at = self.job.clock.monotonic();
        *self.last.lock() = Some(LastSuccess { backup: backup.to_owned(), cluster_ms, seen_at });
    }

    async fn record_cuts<T>(&self, cluster: &str) -> T {
        let Some(period) = self.timetable.points else { return std::future::pending().await };
        let mut is_failing = false;
        loop {
            sleep(period).await;
            // The marks of the last backup retain the versions of this cut too.
            let keyspaces = self.job.scope.keyspaces.clone();
            let response =
                self.job.source.cut(CutRequest { keyspaces, ..Default::default() }).await;
            let cut = response.map_err(Error::from).and_then(|cut| Cut::new(cut, cluster));
            let was_failing = std::mem::replace(&mut is_failing, cut.is_err());
            match cut {
                Ok(cut) => self.recorded.add(cut),
                Err(_) if was_failing => {}
                Err(error) => {
                    let (action, retry_after) = ("record a cut", period);
                    self.job.observer.event(Event::Failed { action, error, retry_after });
                }
            }
        }
    }

    /// Counts and reports a failure, and returns the pause before the next attempt.
    pub fn failed(&self, action: &'static str, error: Error, failures: &mut u32) -> Duration {
        let retry_after = PAUSE_MIN.saturating_mul(2u32.saturating_pow(*failures)).min(PAUSE_MAX);
        *failures = failures.saturating_add(1);
        self.job.observer.event(Event::Failed { action, error, retry_after });
        retry_after
    }
}
