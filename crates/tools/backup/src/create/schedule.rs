//! Runs a backup schedule as a long-lived service.
//!
//! The process that holds the schedule's *claim*, an expiring lock in the cluster, is the *runner*.
//! Other processes wait as standbys. The runner creates backups, and between them records *cuts*
//! (consistent states that can be restored). It also verifies and prunes *chains*, each of which is
//! a full backup with its increments.
//!
//! A `Job` describes what is backed up, from which cluster, and into which *store* (a directory or
//! bucket). Its `Destination` is the cluster's directory in that store. To *locate* a job is to
//! find that destination and the name of the store's schedule.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};
use holdfast_runtime::{Deadline, sleep};
use holdfast_wire::v1::{BackupSchedule, CutRequest, UpdateScheduleRequest};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::claim::{POLL_EVERY, ScheduleClaim, unless_stopped};
use super::cut::{Cut, PendingCuts};
use super::destination::Destination;
use super::{Created, Event, Job, Options, condition, request};
use crate::format::{INCREMENTS_MAX, backup_time_ms};
use crate::store::StoreError;
use crate::{Error, Result};

/// The bounds of the pause after a failure. It doubles with each further one.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// The number of consecutive failed backups after which the claim is released for a standby.
const FAILURES_MAX: u32 = 8;
/// The time between a standby's checks that its store (backup directory or bucket) is the one that
/// the runner writes to. A copy of that store needs a schedule of its own.
const LOCATE_EVERY: Duration = Duration::from_secs(30);
/// The shortest time between backups, and between cuts.
const PERIOD_MIN: Duration = Duration::from_secs(1);
const PERIOD_MAX: Duration = Duration::from_secs(366 * 86_400);

/// A signal that can be awaited again after it has fired.
type StopSignal<'a> = Shared<BoxFuture<'a, ()>>;

/// The intervals and the retention period of a schedule.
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

/// The state of the process that runs a schedule, or waits to run it.
pub(super) struct Runner<'a> {
    pub job: &'a Job,
    pub timetable: Timetable,
    /// Whether the next backup must be a full one, because the current chain is damaged.
    pub needs_full: AtomicBool,
    /// Notified when a chain has begun.
    pub new_chain: Notify,
    /// The last success of the schedule. Locked because background pruning reads it.
    pub last: Mutex<Option<LastSuccess>>,
    destination: &'a Destination,
    claim: ScheduleClaim<'a>,
    /// The cuts that were taken since the last backup, and will be stored with the next one.
    recorded: PendingCuts,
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
    /// It retries during outages of the cluster and the store, and reports them to the observer.
    ///
    /// # Errors
    /// The job or the timetable is invalid, or the cluster rejects the first request. The store has
    /// been emptied, or has backups with changes that these nodes lack.
    pub async fn run(
        &self,
        timetable: Timetable,
        stop: impl Future<Output = ()> + Send,
    ) -> Result<()> {
        timetable.check()?;
        let stop = stop.boxed().shared();
        loop {
            let ended =
                match unless_stopped(stop.clone(), self.locate_with_retries(timetable.every)).await
                {
                    Ok((job, destination)) => {
                        Runner::new(&job, &destination, timetable).run(self, &stop).await
                    }
                    Err(error) => error,
                };
            match ended {
                Error::Interrupted => return Ok(()),
                // The store may now belong to another schedule, so look it up again.
                Error::Busy { .. } => {}
                error => return Err(error),
            }
        }
    }

    /// Determines the name of the store's schedule, and retries after temporary failures.
    async fn locate_with_retries(&self, interval: Duration) -> Result<(Self, Destination)> {
        let mut failures = 0;
        loop {
            match self.locate(Some(interval)).await {
                // The request itself is at fault, so a retry cannot help.
                Err(Error::Cluster(error)) if error.is_callers() => return Err(error.into()),
                Err(error) if !is_final(&error) => {
                    sleep(self.report_failure("claim the schedule", error, &mut failures)).await;
                }
                located => return located,
            }
        }
    }

    /// Counts and reports a failure, and returns the pause before the next attempt.
    pub(super) fn report_failure(
        &self,
        action: &'static str,
        error: Error,
        failures: &mut u32,
    ) -> Duration {
        let retry_after = PAUSE_MIN.saturating_mul(2u32.saturating_pow(*failures)).min(PAUSE_MAX);
        *failures = failures.saturating_add(1);
        self.observer.event(Event::Failed { action, error, retry_after });
        retry_after
    }
}

impl<'a> Runner<'a> {
    fn new(job: &'a Job, destination: &'a Destination, timetable: Timetable) -> Self {
        Self {
            job,
            destination,
            timetable,
            needs_full: AtomicBool::new(false),
            new_chain: Notify::new(),
            last: Mutex::default(),
            claim: ScheduleClaim::new(job, Some(timetable.every)),
            recorded: PendingCuts::default(),
        }
    }

    /// Runs the schedule whenever the claim is available, and returns the reason why it has
    /// stopped. That is [`Error::Busy`] if the store of the `given` job turns out to have another
    /// schedule.
    async fn run(&self, given: &Job, stop: &StopSignal<'_>) -> Error {
        let mut is_first = true;
        loop {
            let schedule = match unless_stopped(stop.clone(), self.acquire(given, is_first)).await {
                Ok(schedule) => schedule,
                Err(error) => return error,
            };
            is_first = false;
            self.job.observer.event(Event::Running);
            let halt = async {
                stop.clone().await;
                sleep(self.job.last_backup_limit).await;
            };
            let ended =
                self.claim.renew_during(halt, Box::pin(self.run_with_claim(&schedule, stop))).await;
            self.claim.release().await;
            if is_final(&ended) {
                return ended;
            }
        }
    }

    /// Waits for the claim, and returns the schedule.
    async fn acquire(&self, given: &Job, mut is_first: bool) -> Result<BackupSchedule> {
        if !is_first {
            sleep(2 * POLL_EVERY).await;
        }
        let mut failures = 0;
        let mut other = None;
        let mut next_check = Deadline::after(LOCATE_EVERY);
        loop {
            match self.claim.renew().await {
                Ok(schedule) => return Ok(schedule),
                Err(Error::Busy { schedule, runner }) => {
                    if next_check.has_passed() {
                        next_check = Deadline::after(LOCATE_EVERY);
                        if given.locate(None).await.is_ok_and(|(job, _)| job.schedule != schedule) {
                            return Err(Error::Busy { schedule, runner });
                        }
                    }
                    (is_first, failures) = (false, 0);
                    if other.replace(runner.clone()).as_ref() != Some(&runner) {
                        self.job.observer.event(Event::Standby { runner });
                    }
                    sleep(POLL_EVERY).await;
                }
                Err(Error::Cluster(error)) if is_first && error.is_callers() => {
                    return Err(error.into());
                }
                Err(error) => {
                    sleep(self.job.report_failure("claim the schedule", error, &mut failures)).await
                }
            }
        }
    }

    /// Does the work of the schedule, and returns the reason why it has stopped.
    async fn run_with_claim(&self, schedule: &BackupSchedule, stop: &StopSignal<'_>) -> Error {
        if let Some(last) = &schedule.last {
            self.note_success(&last.backup, last.cut_wall_ms.saturating_add(schedule.age_ms));
        }
        // Only a backup has anything to clean up, so the other loops are just dropped.
        let ended = tokio::select! {
            biased;
            ended = self.create_backups(schedule, stop) => ended,
            never = self.accept_requests() => never,
            never = self.record_cuts(&self.destination.cluster) => never,
            never = self.maintain(&self.destination.cluster) => never,
        };
        if ended == Error::Interrupted && !self.job.last_backup_limit.is_zero() {
            self.create_last_backup().await;
        }
        ended
    }

    async fn create_backups(&self, schedule: &BackupSchedule, stop: &StopSignal<'_>) -> Error {
        let every = self.timetable.every;
        // Back up at once if there is a problem, so that it is promptly reported or cleared.
        let can_wait = schedule.last.is_some()
            && condition::of(schedule).failure.is_empty()
            && self.claim.guard(self.job.list(self.destination, schedule)).await.is_ok();
        let age = if can_wait { Duration::from_millis(schedule.age_ms) } else { every };
        let mut due = Deadline::after(every.saturating_sub(age));
        let mut failures = 0;
        let mut requests = self.claim.request.subscribe();
        loop {
            let wait = async {
                tokio::select! {
                    biased;
                    () = due.wait() => Ok(()),
                    _ = requests.wait_for(|number| *number > 0) => Ok(()),
                }
            };
            if let Err(error) = unless_stopped(stop.clone(), self.claim.guard(wait)).await {
                return error;
            }
            due = Deadline::after(every);
            let created = self.create_backup(false).await;
            // The next renewal shows whether a request is still pending.
            self.claim.request.send_replace(0);
            match created {
                Ok(()) => failures = 0,
                Err(error) if is_final(&error) || matches!(error, Error::Busy { .. }) => {
                    return error;
                }
                Err(error) => {
                    due = Deadline::after(self.job.report_failure(
                        "back up",
                        error.clone(),
                        &mut failures,
                    ));
                    if failures >= FAILURES_MAX {
                        return error;
                    }
                }
            }
        }
    }

    /// Confirms requests, so that their senders wait even while a long backup is in progress.
    async fn accept_requests<T>(&self) -> T {
        let mut requests = self.claim.request.subscribe();
        while requests.changed().await.is_ok() {
            let accepted = *requests.borrow_and_update();
            if accepted > 0 {
                self.job.report(UpdateScheduleRequest { accepted, ..Default::default() }).await;
            }
        }
        std::future::pending().await
    }

    /// Saves the recorded cuts, which exist only in this process.
    async fn create_last_backup(&self) {
        let reason = match self.create_backup(true).await {
            Ok(()) => return,
            Err(Error::Interrupted) => {
                format!("it took more than {:?}", self.job.last_backup_limit)
            }
            Err(error) => error.to_string(),
        };
        self.job.warn(format!(
            "the last backup before stopping failed, so the times since the previous one cannot be \
             restored: {reason}"
        ));
    }

    async fn create_backup(&self, is_last: bool) -> Result<()> {
        let schedule = self.claim.guard(self.claim.renew()).await?;
        let created = self.continue_chain(&schedule, is_last).await;
        self.job.report_outcome(self.destination, &schedule, &created).await;
        created.map(drop)
    }

    /// Creates a backup, and then a full one of the same cut if the chain has to end.
    async fn continue_chain(&self, schedule: &BackupSchedule, is_last: bool) -> Result<Created> {
        let options =
            Options { full: self.needs_full.load(Ordering::Relaxed), ..Options::default() };
        let done = self.job.back_up(
            &self.claim,
            self.destination,
            schedule,
            options,
            Some(&self.recorded),
        );
        let done = done.await?;
        let mut created = done.created.clone();
        self.job.observer.event(Event::Created(Box::new(created.clone())));
        if !created.is_recorded {
            return Ok(created);
        }
        self.recorded.drop_until(done.cut.wall_ms);
        let began_ms = backup_time_ms(&created.summary.chain).unwrap_or_default();
        let age = Duration::from_millis(done.cut.wall_ms.saturating_sub(began_ms));
        // Backups are never exactly on time, and a chain must not last a whole period longer.
        let is_old = age + self.timetable.every / 2 >= self.timetable.full_every;
        let is_due = !is_last && (is_old || created.summary.depth >= INCREMENTS_MAX);
        if !created.summary.is_full() && (is_due || request::wants_full(schedule)) {
            created = self.job.back_up_again(&self.claim, &done).await?;
            self.job.observer.event(Event::Created(Box::new(created.clone())));
        }
        self.note_success(&created.summary.id, done.cut.wall_ms);
        if created.summary.is_full() {
            self.needs_full.store(false, Ordering::Relaxed);
            self.new_chain.notify_one();
        }
        Ok(created)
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
            // The ranges retain all versions since the last backup, so this cut needs no marks.
            let keyspaces = self.job.scope.keyspaces.clone();
            let request = CutRequest { keyspaces, all_available: true, ..Default::default() };
            let response = self.job.source.cut(request).await;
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
}

/// Returns whether `error` stops the schedule, instead of being retried.
fn is_final(error: &Error) -> bool {
    matches!(
        error,
        Error::Interrupted | Error::Invalid(_) | Error::Store(StoreError::Emptied { .. })
    )
}
