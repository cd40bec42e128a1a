//! One request that waits for a *claim*, the key lock of a transaction across ranges (shards).
//!
//! An *attempt* is one run of a transaction's two-phase commit, whose `Prepare` command takes the
//! claims. Each attempt with claims has a FIFO queue, which is a semaphore without permits. When
//! the attempt ends, the semaphore gets one permit. The request at the head takes it, proposes its
//! command, and then releases it to the next, which preserves their order.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use holdfast_kv::Claims;
use holdfast_kv::command::Attempt;
use holdfast_runtime::stages::{self, Stage};
use holdfast_runtime::{BoxFuture, Deadline, timeout};
use tokio::sync::{AcquireError, OwnedSemaphorePermit, Semaphore};

use super::PriorityWaiter;
use crate::leadership::ReplicationState;
use crate::options::READS_WAITING_MAX;
use crate::replica::ReplicaState;

/// Interval at which a waiting request checks whether it still has a reason to wait here.
pub(super) const RECHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum size of the requests that wait for the claims of one replica, bytes.
const WAITING_BYTES_MAX: usize = 64 << 20;
/// The smallest size that a request is counted with, which bounds the number of requests.
const REQUEST_BYTES_MIN: usize = WAITING_BYTES_MAX / READS_WAITING_MAX;
/// Number of waits after which a read or a write briefly has priority over all `Prepare`s. Some
/// claims depend on the TTLs and leases of keys, and are known only once a `Prepare` is applied, so
/// they could otherwise starve the request.
const STARVING_WAITS: usize = 4;

type Acquire = BoxFuture<'static, Result<OwnedSemaphorePermit, AcquireError>>;

/// A request that may have to wait. Dropping it leaves the queue.
pub(super) struct Waiter<'a> {
    /// The state of the replica.
    inner: &'a ReplicaState,
    deadline: Deadline,
    /// Its sequence number (*ticket*) and its size, from the first wait on.
    admitted: Option<(u64, usize)>,
    /// The attempt for which it waits, and the pending acquisition of that queue's permit.
    acquire: Option<(u64, Acquire)>,
    /// The permit of its last queue. The requests behind it wait until this is dropped.
    permit: Option<OwnedSemaphorePermit>,
    /// The number of attempts that have ended while it waited for them.
    pub(super) waits: usize,
    pub(super) waited: Duration,
}

/// The reason why a request stops waiting.
pub(super) enum WaitError {
    /// The waiting requests have reached [`WAITING_BYTES_MAX`].
    Full,
    Deadline,
    /// The replica is not keeping up with a leader, so it may not learn of the end of the claim.
    CutOff,
    Stopped,
}

impl<'a> Waiter<'a> {
    pub(super) fn new(inner: &'a ReplicaState, deadline: Deadline) -> Self {
        let waited = Duration::ZERO;
        Self { inner, deadline, admitted: None, acquire: None, permit: None, waits: 0, waited }
    }

    /// Joins the queue of the attempt `holder`, unless it is there already. `priority` has the
    /// claims that this request needs, and its own attempt if it is a transaction. New `Prepare`s
    /// that conflict with these claims are then rejected, so that they cannot overtake it. A
    /// transaction has this priority only over younger attempts.
    pub(super) fn join(
        &mut self,
        holder: u64,
        bytes: usize,
        priority: Option<(Arc<Claims>, Option<Attempt>)>,
    ) -> Result<(), WaitError> {
        if self.acquire.as_ref().is_some_and(|(awaited, _)| *awaited == holder) {
            return Ok(());
        }
        let mut state = self.inner.progress.contention.state.lock();
        if self.admitted.is_none() {
            let bytes = bytes.max(REQUEST_BYTES_MIN);
            if state.waiting_bytes + bytes > WAITING_BYTES_MAX {
                return Err(WaitError::Full);
            }
            state.waiting_bytes += bytes;
            state.last_ticket += 1;
            self.admitted = Some((state.last_ticket, bytes));
        }
        if let (Some((ticket, _)), Some((claims, attempt))) = (self.admitted, priority) {
            let is_starving = attempt.is_none() && self.waits >= STARVING_WAITS;
            let starving_until = is_starving.then(|| Deadline::after(RECHECK_INTERVAL));
            state.queued.insert(ticket, PriorityWaiter { claims, attempt, starving_until });
        }
        let queue = if state.has_claims(holder, &self.inner.reader) {
            state.queues.entry(holder).or_insert_with(|| Semaphore::new(0).into()).clone()
        } else {
            Arc::new(Semaphore::new(1))
        };
        self.acquire = Some((holder, Box::pin(queue.acquire_owned())));
        Ok(())
    }

    /// Waits to reach the head of the queue. Returns false after [`RECHECK_INTERVAL`], and stays
    /// queued then.
    pub(super) async fn wait(&mut self) -> Result<bool, WaitError> {
        let Some((holder, mut acquire)) = self.acquire.take() else { return Ok(true) };
        // Attributes this time to the claim in the request's latency breakdown.
        let _wait = stages::wait(Stage::Claim);
        let began = self.inner.clock.monotonic();
        let limit = RECHECK_INTERVAL.min(self.deadline.remaining());
        let permit = self.keeping_order(timeout(limit, &mut acquire)).await;
        self.waited += self.inner.clock.monotonic().saturating_sub(began);
        if self.deadline.has_passed() {
            return Err(WaitError::Deadline);
        }
        if let Ok(permit) = permit {
            self.permit = permit.ok();
            self.waits += 1;
            return Ok(true);
        }
        self.acquire = Some((holder, acquire));
        match self.inner.leadership.replication_state() {
            _ if !self.inner.health.is_healthy() => Err(WaitError::Stopped),
            ReplicationState::Current => Ok(false),
            _ => Err(WaitError::CutOff),
        }
    }

    /// Runs `next`, and releases the permit after its first poll, in which `next` joins its own
    /// queue.
    pub(super) async fn keeping_order<T>(&mut self, next: impl Future<Output = T>) -> T {
        let mut next = pin!(next);
        let polls = poll_fn(|context| {
            let _permit = self.permit.take();
            next.as_mut().poll(context)
        });
        polls.await
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        if let Some((ticket, bytes)) = self.admitted {
            let mut state = self.inner.progress.contention.state.lock();
            state.queued.remove(&ticket);
            state.waiting_bytes -= bytes;
        }
    }
}
