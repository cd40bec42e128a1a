//! Waits until a replica may serve a read at the requested consistency level.
//!
//! * A **linearizable** read has a quorum confirm the leader and its commit index, together with
//!   the reads of other ranges (`confirmation.rs`), or else in a *read round* (`rounds.rs`). It
//!   then waits until this replica has applied that index.
//! * A **lease** read skips the confirmation while the *leader lease* is valid: a quorum has
//!   recently promised to elect no other leader.
//! * A **follower** read uses the local state at once, and reports a *staleness bound*, the
//!   greatest possible age of that state. Earlier rounds prove the bound.
//!
//! At any level, a read can also wait for a *read point*, the revision and range time (the
//! replicated clock of the shard) of an earlier response, so that a client reads its own writes.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use holdfast_env::defect;
use holdfast_kv::{ReadPoint, Reader};
use holdfast_model::{RangeEpoch, Revision, Term};
use holdfast_runtime::stages::{self, Stage};
use holdfast_runtime::{BoxFuture, Deadline, sleep};
use tokio::sync::oneshot::Receiver;
use tokio::sync::oneshot::error::TryRecvError;

use crate::error::ReadError;
use crate::replica::Replica;
use crate::rounds::ReadIndex;

/// Pause before the next round after one that found no leader or no quorum.
const ROUND_RETRY: Duration = Duration::from_millis(20);
/// Longest wait of a follower read for a round to prove a staleness bound that it accepts. A
/// failover is over by then, and the client may do better elsewhere.
const PROOF_MAX: Duration = Duration::from_millis(1_500);
/// Margin added to a proven bound, percent. It covers a clock that runs 10 % slow, for which the
/// true age is a ninth more than the measured one.
const BOUND_MARGIN_PERCENT: u32 = 12;

/// The freshness that a read requires.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ReadLevel {
    /// Linearizable without any assumption about clocks; on the leader or a follower.
    #[default]
    Linearizable,
    /// Linearizable while clock rates differ by less than 10 %. Needs no round on the leader; on a
    /// follower it is the same as [`ReadLevel::Linearizable`].
    Lease,
    /// A prefix of history, with a bound on its age; anywhere.
    Follower,
}

/// The requirements of a read.
#[derive(Clone, Copy, Debug)]
pub struct ReadRequest {
    pub level: ReadLevel,
    /// The greatest acceptable age of the result, at [`ReadLevel::Follower`]; `None`: any age.
    pub max_staleness: Option<Duration>,
    /// A read point (revision, range clock) the result must have reached, at any level.
    pub min_point: Option<(Revision, u64)>,
    /// The time at which the read gives up.
    pub deadline: Deadline,
}

impl ReadRequest {
    /// A read at `level` without further conditions.
    pub fn new(level: ReadLevel, deadline: Deadline) -> Self {
        Self { level, max_staleness: None, min_point: None, deadline }
    }
}

/// The greatest possible age of a result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StalenessBound {
    /// Everything acknowledged longer ago than this is in the result.
    pub bound: Duration,
    /// Whether the bound relies on wall clocks that agree, not on a round: nothing better is known
    /// yet. Such a bound never satisfies a `max_staleness`.
    pub clock_based: bool,
}

/// Permission to read now.
///
/// Read from `reader` at its current state. It checks that each key belongs to this range.
#[derive(Clone)]
pub struct ReadView {
    /// The applied state.
    pub reader: Reader,
    /// A read point that fulfils the request; what `reader` shows is this or newer.
    pub point: ReadPoint,
    /// The greatest possible age of the result, at [`ReadLevel::Follower`].
    pub staleness: Option<StalenessBound>,
    /// The term this replica was in.
    pub term: Term,
    /// The range's epoch, which increases with each split.
    pub epoch: RangeEpoch,
}

impl Replica {
    /// Waits until this replica may serve a read at the requested level.
    ///
    /// Cost: at most one quorum round, shared with all reads that wait (linearizable); a message
    /// within the process (lease, while the lease is fresh); nothing (follower). No lock is taken
    /// and nothing is copied but the view.
    ///
    /// # Errors
    /// [`ReadError`]. Linearizable and lease reads wait for a leader and a quorum until the
    /// deadline.
    pub fn read<'a>(
        &'a self,
        request: &'a ReadRequest,
    ) -> BoxFuture<'a, Result<ReadView, ReadError>> {
        Box::pin(async move {
            self.inner.check_health_of_read()?;
            let (term, staleness) = match request.level {
                ReadLevel::Linearizable => {
                    // `false`: the leader lease must not replace the confirmation.
                    let found = self.by_round(false, request).await?;
                    (Term(found.term), None)
                }
                ReadLevel::Lease => {
                    let found = self.by_lease(request).await?;
                    (Term(found.term), None)
                }
                ReadLevel::Follower => {
                    let bound = self.within_staleness(request).await?;
                    (self.inner.leadership.info().term, Some(bound))
                }
            };
            self.view(request, term, staleness).await
        })
    }

    /// Like [`Replica::read`] on each replica, but it costs less if all reads are linearizable.
    /// Such a read then gives up instead of joining a round. Repeat a read that has no view alone.
    pub async fn read_all(reads: &[(&Self, ReadRequest)]) -> Vec<Option<ReadView>> {
        if reads.iter().any(|(_, request)| request.level != ReadLevel::Linearizable) {
            let views = reads.iter().map(|(replica, request)| replica.read(request));
            return join_all(views.map(|view| view.map(Result::ok))).await;
        }
        let _wait = stages::wait(Stage::Replication);
        // A follower delays its commits unless a read has subscribed to them.
        let enqueue =
            |Self { inner }: &Self| (inner.enqueue().ok(), inner.progress.applied.subscribe());
        let queued: Vec<_> = reads.iter().map(|(replica, _)| enqueue(replica)).collect();
        let mut views = Vec::with_capacity(reads.len());
        for ((replica, request), (found, _subscription)) in reads.iter().zip(queued) {
            let view = async {
                let found = confirmation(found?, request.deadline).await?;
                replica.applied(found.index, request.deadline).await.ok()?;
                replica.view(request, Term(found.term), None).await.ok()
            };
            views.push(view.await);
        }
        views
    }

    /// Returns the view for a read that is confirmed, once the replica has reached its `min_point`.
    async fn view(
        &self,
        request: &ReadRequest,
        term: Term,
        staleness: Option<StalenessBound>,
    ) -> Result<ReadView, ReadError> {
        let point = self.reach(request).await?;
        self.inner.check_health_of_read()?;
        let epoch = RangeEpoch(self.inner.progress.epoch.load(Ordering::Acquire));
        Ok(ReadView { reader: self.inner.reader.clone(), point, staleness, term, epoch })
    }

    /// Waits until this replica has applied the split that gave its range `epoch`. Returns the
    /// epoch that it has then, which may be a later one.
    ///
    /// # Errors
    /// [`ReadError::Behind`] at the deadline, [`ReadError::Stopped`].
    pub fn await_epoch(
        &self,
        epoch: RangeEpoch,
        deadline: Deadline,
    ) -> BoxFuture<'_, Result<RangeEpoch, ReadError>> {
        Box::pin(async move {
            let reached = || RangeEpoch(self.inner.progress.epoch.load(Ordering::Acquire));
            if reached() < epoch {
                self.apply_until(|_| reached() >= epoch, deadline).await?;
            }
            Ok(reached())
        })
    }

    /// Returns the current range time, milliseconds, as far as this replica knows.
    ///
    /// The clock of a read point stands still while there are no writes, so the remaining
    /// time to live of data that a read has found is counted from here. Nothing else may
    /// depend on it. Cost: one short lock.
    pub fn range_time_ms(&self) -> u64 {
        self.inner.leadership.now_ms()
    }

    /// Joins a lease round on the leader. Only the leader has a lease: on a follower, or if
    /// leadership is lost meanwhile, a quorum round takes its place, which proves more.
    async fn by_lease(&self, request: &ReadRequest) -> Result<ReadIndex, ReadError> {
        if self.inner.leadership.is_leader() {
            match self.by_round(true, request).await {
                Err(ReadError::NotLeader { .. }) => {}
                result => return result,
            }
        }
        self.by_round(false, request).await
    }

    /// Joins rounds until one succeeds and the log is applied here up to the index it found.
    async fn by_round(
        &self,
        by_lease: bool,
        request: &ReadRequest,
    ) -> Result<ReadIndex, ReadError> {
        let deadline = request.deadline;
        let mut last = ReadError::Deadline;
        let _wait = stages::wait(Stage::Replication);
        loop {
            let confirmed = async {
                if by_lease {
                    self.inner.lease_rounds.join().await
                } else {
                    self.inner.confirm_read().await
                }
            };
            match deadline.limit(confirmed).await {
                // `defect!` is true only if a test enables a seeded bug, in which the commit index
                // need not be applied first.
                Ok(Ok(found)) if by_lease && defect!(LEASE_READ_SKIPS_APPLY) => return Ok(found),
                Ok(Ok(found)) => {
                    // Also under a lease: during a split, the new range may already accept writes
                    // on other nodes.
                    self.applied(found.index, deadline).await?;
                    return Ok(found);
                }
                Ok(Err(error)) if is_final(&error, by_lease) => return Err(error),
                Ok(Err(error)) => last = retryable_error(error),
                Err(_) => return Err(last),
            }
            if deadline.remaining() <= ROUND_RETRY {
                return Err(last);
            }
            sleep(ROUND_RETRY).await;
        }
    }

    /// Waits until the log is applied up to `index`.
    async fn applied(&self, index: u64, deadline: Deadline) -> Result<(), ReadError> {
        if *self.inner.progress.applied.borrow() >= index || defect!(FOLLOWER_READ_BEFORE_APPLY) {
            return Ok(());
        }
        self.apply_until(|applied| *applied >= index, deadline).await
    }

    /// Waits until `is_enough` holds for the applied index. A replica that is removed from its
    /// range gets no more entries, and is stopped: the read can then be served by another one.
    async fn apply_until(
        &self,
        is_enough: impl FnMut(&u64) -> bool,
        deadline: Deadline,
    ) -> Result<(), ReadError> {
        let mut applied = self.inner.progress.applied.subscribe();
        let stop = self.inner.stop_signal();
        let _wait = stages::wait(Stage::Apply);
        tokio::select! {
            biased;
            waited = deadline.limit(applied.wait_for(is_enough)) => match waited {
                Ok(Ok(_)) => Ok(()),
                Ok(Err(_)) => Err(ReadError::Stopped),
                Err(_) => Err(self.behind()),
            },
            () = stop.wanted() => Err(ReadError::Stopped),
        }
    }

    /// Waits until the read point of a token is reached.
    async fn reach(&self, request: &ReadRequest) -> Result<ReadPoint, ReadError> {
        let point = self.inner.reader.point();
        let Some((revision, clock_ms)) = request.min_point else { return Ok(point) };
        let reached = |point: ReadPoint| point.revision >= revision && point.clock_ms >= clock_ms;
        if reached(point) || defect!(TOKEN_NOT_AWAITED) {
            return Ok(point);
        }
        let reader = &self.inner.reader;
        self.apply_until(|_| reached(reader.point()), request.deadline).await?;
        Ok(reader.point())
    }

    fn behind(&self) -> ReadError {
        let point = self.inner.reader.point();
        ReadError::Behind { revision: point.revision, index: point.index }
    }

    /// Returns the bound of a follower read. If the request needs a better one than is known, it is
    /// proven again, by a round that all such reads share.
    async fn within_staleness(&self, request: &ReadRequest) -> Result<StalenessBound, ReadError> {
        self.inner.follower_reads.note(self.inner.clock.monotonic());
        let bound = self.bound();
        let Some(max) = request.max_staleness else { return Ok(bound) };
        // Only a proof counts: no node can know that the clocks are right.
        let suffices = |bound: StalenessBound| {
            bound.bound <= max && (!bound.clock_based || defect!(BOUND_FROM_WALL_CLOCK))
        };
        if suffices(bound) {
            return Ok(bound);
        }
        let deadline = Deadline::after(PROOF_MAX.min(request.deadline.remaining()));
        let probe = ReadRequest { deadline, ..*request };
        let proof = self.by_round(false, &probe).await;
        let bound = self.bound();
        match (suffices(bound), proof) {
            (true, _) => Ok(bound),
            (false, Err(error @ (ReadError::Stopped | ReadError::Overloaded))) => Err(error),
            (false, _) => {
                Err(ReadError::TooStale { bound: Some(bound.bound).filter(|b| *b > max) })
            }
        }
    }

    /// Returns the greatest possible age of the applied state, as far as this replica knows.
    fn bound(&self) -> StalenessBound {
        let inner = &self.inner;
        let applied = *inner.progress.applied.borrow();
        if let Some(proven) = inner.proofs.proven(applied) {
            let age = inner.clock.monotonic().saturating_sub(proven);
            return StalenessBound { bound: with_margin(age), clock_based: false };
        }
        let age = inner.leadership.estimated_age();
        StalenessBound { bound: age + inner.options.timings.clock_offset_max, clock_based: true }
    }
}

/// Waits for a confirmation. Most have arrived with the first of their list, and need no timer.
async fn confirmation(mut found: Receiver<ReadIndex>, deadline: Deadline) -> Option<ReadIndex> {
    match found.try_recv() {
        Err(TryRecvError::Empty) => deadline.limit(found).await.ok()?.ok(),
        arrived => arrived.ok(),
    }
}

/// Returns the greatest true age of something that is `age` old by this node's clock.
fn with_margin(age: Duration) -> Duration {
    age * (100 + BOUND_MARGIN_PERCENT) / 100
}

/// Whether waiting for another round would not help.
fn is_final(error: &ReadError, by_lease: bool) -> bool {
    match error {
        ReadError::NotLeader { .. } => by_lease,
        ReadError::NoQuorum(_) => false,
        _ => true,
    }
}

/// Returns the error that a linearizable read reports if no later round succeeds before
/// its deadline.
fn retryable_error(error: ReadError) -> ReadError {
    match error {
        ReadError::NotLeader { leader: None } => ReadError::NoQuorum("no leader is known".into()),
        ReadError::NotLeader { leader: Some((_, node)) } => {
            ReadError::NoQuorum(format!("the leader on node {} is not responding", node.0))
        }
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bound_holds_where_the_clock_that_shows_it_runs_a_tenth_slow() {
        let shown = Duration::from_secs(9);
        assert!(with_margin(shown) >= Duration::from_secs(10));
    }
}
