//! One request that waits for *claims*, the key locks of transactions across ranges (shards).
//!
//! An *attempt* is one run of a transaction's two-phase commit, whose `Prepare` command takes the
//! claims. A [`Waiter`] finds the next *obstacle* of its request, wounds it if it is a younger
//! attempt, and waits in the replica's [`Queue`](super::queue::Queue) until it is gone.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use holdfast_kv::command::{Attempt, Resolve};
use holdfast_kv::{Claims, PreparedParts};
use holdfast_model::millis;
use holdfast_runtime::stages::{self, Stage};
use holdfast_runtime::{BoxFuture, Deadline, timeout};
use tokio::sync::{AcquireError, Notify, OwnedSemaphorePermit};

use super::State;
use super::queue::{Holder, Obstacle, Rank};
use crate::leadership::ReplicationState;
use crate::replica::ReplicaState;

/// Interval at which a waiting request checks whether it still has a reason to wait here.
pub(super) const RECHECK_INTERVAL: Duration = Duration::from_millis(100);

type Acquire = BoxFuture<'static, Result<OwnedSemaphorePermit, AcquireError>>;

/// A request that may have to wait. Dropping it leaves the queue.
pub(super) struct Waiter<'a> {
    /// The state of the replica.
    pub(super) inner: &'a ReplicaState,
    pub(super) deadline: Deadline,
    pub(super) rank: Rank,
    /// The claims that the request needs.
    pub(super) claims: Arc<Claims>,
    /// The size of the request.
    bytes: usize,
    /// Notified if its attempt is aborted.
    pub(super) abort: Arc<Notify>,
    /// The obstacle for which it waits, and the pending acquisition of that semaphore's permit.
    acquire: Option<(Obstacle, Acquire)>,
    /// The permit of its last obstacle. The requests behind it wait until this is dropped.
    permit: Option<OwnedSemaphorePermit>,
    /// The wounds that are sent before it waits, because the state is locked until then.
    wounds: Vec<Resolve>,
    /// Whether it needs the keys of a part whose home is unreachable.
    pub(super) is_stalled: bool,
    /// Whether it has waited for any obstacle, and for how long.
    pub(super) has_waited: bool,
    pub(super) waited: Duration,
}

/// The reason why a request stops waiting.
pub(super) enum WaitError {
    /// The queue has reached its limit.
    Full,
    Deadline,
    /// The replica is not keeping up with a leader, so it may not learn of the end of the claim.
    CutOff,
    Stopped,
}

impl<'a> Waiter<'a> {
    /// Ranks a request of `bytes` bytes by the age of its `attempt`, or else by the present time.
    pub(super) fn new(
        inner: &'a ReplicaState,
        attempt: Option<Attempt>,
        claims: Claims,
        bytes: usize,
        deadline: Deadline,
    ) -> Self {
        let plain = || (millis(inner.leadership.wall()), u64::MAX);
        let (age_ms, attempt) = attempt.map_or_else(plain, |own| (own.age_ms, own.id));
        let mut state = inner.progress.contention.state.lock();
        state.last_ticket += 1;
        Self {
            inner,
            deadline,
            rank: Rank { age_ms, attempt, ticket: state.last_ticket },
            claims: Arc::new(claims),
            bytes,
            abort: Arc::default(),
            acquire: None,
            permit: None,
            wounds: Vec::new(),
            is_stalled: false,
            has_waited: false,
            waited: Duration::ZERO,
        }
    }

    /// Enters the queue, so that no younger `Prepare` overtakes this request.
    pub(super) fn enter(&self, state: &mut State) -> Result<(), WaitError> {
        let has_entered = state.queue.enter(self.rank, &self.claims, self.bytes, &self.abort);
        if has_entered { Ok(()) } else { Err(WaitError::Full) }
    }

    /// Enters the queue after apply has refused the request for the claims of `holder`.
    pub(super) fn enter_after_refusal(&self, holder: u64) -> Result<(), WaitError> {
        let mut state = self.inner.progress.contention.state.lock();
        self.enter(&mut state)?;
        if !self.inner.reader.parts().contains(holder) {
            // The part is gone already, and may have had any key.
            state.queue.inherit(self.rank, &Claims::reading(&[], &[Default::default()]));
        }
        Ok(())
    }

    /// Queues the request behind the youngest older request that conflicts with it. Returns whether
    /// there is one.
    pub(super) fn queue_behind_older(&mut self, state: &mut State) -> Result<bool, WaitError> {
        let Some(ahead) = state.queue.ahead_of(self.rank, &self.claims) else { return Ok(false) };
        self.enter(state)?;
        self.join(state, Obstacle::Request(ahead));
        Ok(true)
    }

    /// Queues the request behind the oldest attempt that `is_obstacle`, and returns it. If that
    /// attempt is younger than the request, all of them are wounded.
    pub(super) fn queue_behind_claims(
        &mut self,
        state: &mut State,
        is_obstacle: impl Fn(&Claims, Holder<'_>) -> bool,
    ) -> Result<Option<Attempt>, WaitError> {
        // Loaded while the state is locked, so that the release of a part cannot be missed.
        let parts: Arc<PreparedParts> = self.inner.reader.parts();
        let stored = parts.iter().map(Holder::from);
        // An attempt that is both stored and in flight is listed twice, which does no harm.
        let holders: Vec<_> = stored
            .chain(state.preparing())
            .filter(|holder| is_obstacle(&self.claims, *holder))
            .map(|holder| (holder.attempt, holder.home))
            .collect();
        self.is_stalled = holders.iter().any(|(it, _)| state.queue.stuck.contains(&it.id));
        state.queue.set_stalled(self.rank, self.is_stalled);
        let Some(&(oldest, _)) = holders.iter().min() else { return Ok(None) };
        self.enter(state)?;
        if self.rank.precedes(oldest) && self.inner.leadership.is_leader() {
            for (attempt, home) in holders {
                if let Some(part) = parts.get(attempt.id) {
                    state.queue.inherit(self.rank, &part.claims);
                }
                self.wounds.extend(state.queue.wound(attempt.id, home));
            }
        }
        self.join(state, Obstacle::Attempt(oldest.id));
        Ok(Some(oldest))
    }

    /// Waits until the obstacle is gone. Returns false, and stays queued, after
    /// [`RECHECK_INTERVAL`] or if the request's attempt is aborted.
    pub(super) async fn wait(&mut self) -> Result<bool, WaitError> {
        for wound in self.wounds.drain(..) {
            let send = self.inner.progress.contention.send_wound.get();
            if let Some((send, config)) = send.zip(self.inner.reader.range_config()) {
                send(config.keyspace, wound);
            }
        }
        let Some((obstacle, mut acquire)) = self.acquire.take() else { return Ok(true) };
        // Attributes this time to the claim in the request's latency breakdown.
        let _wait = stages::wait(Stage::Claim);
        let began = self.inner.clock.monotonic();
        let limit = RECHECK_INTERVAL.min(self.deadline.remaining());
        let abort = self.abort.clone();
        let woken = async {
            tokio::select! {
                biased;
                permit = &mut acquire => permit.ok(),
                () = abort.notified() => None,
            }
        };
        let permit = self.keeping_order(timeout(limit, woken)).await;
        self.has_waited = true;
        self.waited += self.inner.clock.monotonic().saturating_sub(began);
        if self.deadline.has_passed() {
            return Err(WaitError::Deadline);
        }
        if let Ok(Some(permit)) = permit {
            self.permit = Some(permit);
            return Ok(true);
        }
        self.acquire = Some((obstacle, acquire));
        match self.inner.leadership.replication_state() {
            _ if !self.inner.health.is_healthy() => Err(WaitError::Stopped),
            ReplicationState::Current => Ok(false),
            _ => Err(WaitError::CutOff),
        }
    }

    /// Runs `next`, and releases the permit after its first poll, in which `next` joins its own
    /// queue.
    pub(super) async fn keeping_order<T>(&mut self, next: impl Future<Output = T>) -> T {
        // A permit for an obstacle that it no longer waits for must pass to the next request.
        let unneeded = self.acquire.take();
        let mut released = Some((self.permit.take(), unneeded));
        let mut next = pin!(next);
        let polls = poll_fn(|context| {
            let _released = released.take();
            next.as_mut().poll(context)
        });
        polls.await
    }

    fn join(&mut self, state: &mut State, obstacle: Obstacle) {
        if self.acquire.as_ref().is_none_or(|(awaited, _)| *awaited != obstacle) {
            let acquire = state.queue.semaphore_of(obstacle).acquire_owned();
            self.acquire = Some((obstacle, Box::pin(acquire)));
        }
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.inner.progress.contention.state.lock().queue.leave(self.rank);
    }
}
