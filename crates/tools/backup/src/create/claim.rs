//! The claim on a backup schedule (a named series of backups): an expiring lock in the cluster that
//! selects the one process (the *runner*) that creates its backups. It is renewed while work is in
//! progress.
//!
//! The claim only keeps two runners from wasting each other's work. If it expires unnoticed, both
//! backups are still correct: a shard that no longer retains the requested versions of its keys
//! fails the read, instead of returning incomplete data.

use std::time::Duration;

use bytes::Bytes;
use holdfast_client::Error as ClientError;
use holdfast_runtime::{sleep, timeout};
use holdfast_wire::v1::{
    BackupSchedule, BackupSuccess, ClaimScheduleRequest, ClaimScheduleResponse,
};
use tokio::sync::watch;

use super::{Job, condition};
use crate::{Error, Result};

/// The time for which a claim is valid, and thus the time that a waiting process (a *standby*)
/// needs to take over.
pub const CLAIM_TTL: Duration = Duration::from_secs(15);
const RENEW_EVERY: Duration = Duration::from_secs(4);
/// The time between the attempts of a process that waits for the claim.
pub const POLL_EVERY: Duration = Duration::from_secs(2);
/// The time limit of requests that only clean up.
pub const CLEANUP_LIMIT: Duration = Duration::from_secs(5);

/// One process's claim on a schedule.
pub struct ScheduleClaim<'a> {
    /// The settings of the backups: the cluster (`source`), the name of the `schedule`, and the
    /// description of this process (`runner`).
    job: &'a Job,
    runner_id: Bytes,
    /// The time between backups that the cluster should expect. `None` leaves it unchanged.
    interval: Option<Duration>,
    /// The reason why the work under the claim must stop, once there is one.
    abort_reason: watch::Sender<Option<Error>>,
    /// The number of the latest on-demand backup request if it has no outcome yet, or else 0.
    pub request: watch::Sender<u64>,
}

impl<'a> ScheduleClaim<'a> {
    pub fn new(job: &'a Job, interval: Option<Duration>) -> Self {
        let runner_id = Bytes::copy_from_slice(&job.entropy.u128().to_le_bytes());
        Self {
            job,
            runner_id,
            interval,
            abort_reason: watch::Sender::new(None),
            request: watch::Sender::new(0),
        }
    }

    /// Acquires or renews the claim, and returns the schedule. Fails with [`Error::Busy`] if
    /// another process holds it.
    pub async fn renew(&self) -> Result<BackupSchedule> {
        self.send(CLAIM_TTL, None).await
    }

    /// Acquires the claim, or returns the schedule that another process runs.
    pub async fn try_acquire(&self) -> Result<Option<BackupSchedule>> {
        let response = self.exchange(CLAIM_TTL, None).await?;
        Ok((!response.granted).then(|| response.schedule.unwrap_or_default()))
    }

    /// Records the last success of the schedule.
    pub async fn record(&self, success: BackupSuccess) -> Result<()> {
        self.send(CLAIM_TTL, Some(success)).await.map(drop)
    }

    /// Releases the claim if the cluster responds soon. Otherwise it expires.
    pub async fn release(&self) {
        let _ = timeout(CLEANUP_LIMIT, self.send(Duration::ZERO, None)).await;
    }

    /// Renews the claim while `work` runs. If the claim is lost or `stop` completes, the steps that
    /// `work` runs through [`Self::guard`] fail, and `work` can clean up.
    pub async fn renew_during<T>(
        &self,
        stop: impl Future<Output = ()>,
        work: impl Future<Output = T>,
    ) -> T {
        self.abort_reason.send_replace(None);
        let watch = async {
            let lost = async {
                loop {
                    sleep(RENEW_EVERY).await;
                    // While the cluster is unavailable, no standby can acquire the claim either.
                    if let Err(error @ Error::Busy { .. }) = self.renew().await {
                        return Err::<(), _>(error);
                    }
                }
            };
            self.abort_reason.send_replace(unless_stopped(stop, lost).await.err());
            std::future::pending().await
        };
        tokio::select! {
            biased;
            never = watch => never,
            done = work => done,
        }
    }

    /// Runs `step`, and abandons it if the work under the claim must stop.
    pub async fn guard<T>(&self, step: impl Future<Output = Result<T>>) -> Result<T> {
        let mut abort_reason = self.abort_reason.subscribe();
        let reason = async {
            let reason = abort_reason.wait_for(Option::is_some).await;
            reason.ok().and_then(|reason| reason.clone()).unwrap_or(Error::Interrupted)
        };
        tokio::select! {
            biased;
            reason = reason => Err(reason),
            done = step => done,
        }
    }

    async fn send(&self, ttl: Duration, success: Option<BackupSuccess>) -> Result<BackupSchedule> {
        let response = self.exchange(ttl, success).await?;
        let schedule = response.schedule.unwrap_or_default();
        if !response.granted {
            return Err(self.job.busy(&schedule));
        }
        // On-demand requests are numbered. `served` and `failed` are the last with that outcome.
        let current = condition::of(&schedule);
        let is_pending = current.requested > current.served.max(current.failed);
        self.request.send_replace(if is_pending { current.requested } else { 0 });
        Ok(schedule)
    }

    async fn exchange(
        &self,
        ttl: Duration,
        success: Option<BackupSuccess>,
    ) -> Result<ClaimScheduleResponse> {
        let request = ClaimScheduleRequest {
            name: self.job.schedule.clone(),
            runner_id: self.runner_id.clone(),
            runner: self.job.runner.clone(),
            hold_ms: ttl.as_millis() as u64,
            interval_ms: self.interval.map(|interval| interval.as_millis() as u64),
            success,
        };
        let response = self.job.source.claim_schedule(request).await;
        // A claim with an unknown outcome simply expires, so the user has nothing to check.
        response.map_err(|error| match error {
            ClientError::Unknown(text) => ClientError::Unavailable(text).into(),
            error => error.into(),
        })
    }
}

/// Runs `step`, and fails with [`Error::Interrupted`] when `stop` completes.
pub async fn unless_stopped<T>(
    stop: impl Future<Output = ()>,
    step: impl Future<Output = Result<T>>,
) -> Result<T> {
    tokio::select! {
        biased;
        () = stop => Err(Error::Interrupted),
        done = step => done,
    }
}
