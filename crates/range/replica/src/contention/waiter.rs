//! The place of one request among those that wait for claims.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use holdfast_kv::Claims;
use holdfast_kv::command::Attempt;
use holdfast_runtime::stages::{self, Stage};
use holdfast_runtime::{BoxFuture, Deadline, timeout};
use tokio::sync::{AcquireError, OwnedSemaphorePermit, Semaphore};

use super::Queued;
use crate::leadership::ReplicationState;
use crate::options::READS_WAITING_MAX;
use crate::replica::Inner;

/// Interval at which a waiting request checks whether it still has a reason to wait here.
pub(super) const RECHECK: Duration = Duration::from_millis(100);
/// Maximum size of the requests that wait for the claims of one replica, bytes.
const WAITING_BYTES_MAX: usize = 64 << 20;
/// The least that a request counts as, which bounds their number.
const REQUEST_BYTES_MIN: usize = WAITING_BYTES_MAX / READS_WAITING_MAX;
/// Number of waits after which all `Prepare`s briefly give way to a read or a write. Only apply
/// finds the claims that follow from the TTLs and leases of keys, and those could starve it.
const STARVING_WAITS: usize = 4;

type Place = BoxFuture<'static, Result<OwnedSemaphorePermit, AcquireError>>;

/// A request that may have to wait. Dropping it gives up its place.
pub(super) struct Waiter<'a> {
    inner: &'a Inner,
    deadline: Deadline,
    /// Its ticket and its size, from the first wait on.
    admitted: Option<(u64, usize)>,
    /// The attempt for which it waits, and its place in that line.
    place: Option<(u64, Place)>,
    /// Keeps the rest of its last line waiting.
    turn: Option<OwnedSemaphorePermit>,
    /// The number of attempts that have ended while it waited for them.
    pub(super) waits: usize,
    pub(super) waited: Duration,
}

/// The reason why a request stops waiting.
pub(super) enum Interruption {
    Full,
    Deadline,
    /// The replica may not learn of the end of the claim.
    CutOff,
    Stopped,
}

impl<'a> Waiter<'a> {
    pub(super) fn new(inner: &'a Inner, deadline: Deadline) -> Self {
        let waited = Duration::ZERO;
        Self { inner, deadline, admitted: None, place: None, turn: None, waits: 0, waited }
    }

    /// Joins the line of `holder`, unless it is there already. With `priority`, conflicting
    /// `Prepare`s give way to it; if it is an attempt itself, only the younger ones do.
    pub(super) fn join(
        &mut self,
        holder: u64,
        bytes: usize,
        priority: Option<(Arc<Claims>, Option<Attempt>)>,
    ) -> Result<(), Interruption> {
        if self.place.as_ref().is_some_and(|(awaited, _)| *awaited == holder) {
            return Ok(());
        }
        let mut state = self.inner.progress.contention.state.lock();
        if self.admitted.is_none() {
            let bytes = bytes.max(REQUEST_BYTES_MIN);
            if state.waiting_bytes + bytes > WAITING_BYTES_MAX {
                return Err(Interruption::Full);
            }
            state.waiting_bytes += bytes;
            state.last_ticket += 1;
            self.admitted = Some((state.last_ticket, bytes));
        }
        if let (Some((ticket, _)), Some((claims, attempt))) = (self.admitted, priority) {
            let is_starving = attempt.is_none() && self.waits >= STARVING_WAITS;
            let starving_until = is_starving.then(|| Deadline::after(RECHECK));
            state.queued.insert(ticket, Queued { claims, attempt, starving_until });
        }
        let line = match state.has_claims(holder, &self.inner.reader) {
            true => state.lines.entry(holder).or_insert_with(|| Semaphore::new(0).into()).clone(),
            false => Arc::new(Semaphore::new(1)),
        };
        self.place = Some((holder, Box::pin(line.acquire_owned())));
        Ok(())
    }

    /// Waits for its turn. Returns false after [`RECHECK`], and keeps its place then.
    pub(super) async fn wait(&mut self) -> Result<bool, Interruption> {
        let Some((holder, mut place)) = self.place.take() else { return Ok(true) };
        let _wait = stages::wait(Stage::Claim);
        let began = self.inner.clock.monotonic();
        let limit = RECHECK.min(self.deadline.remaining());
        let turn = self.in_turn(timeout(limit, &mut place)).await;
        self.waited += self.inner.clock.monotonic().saturating_sub(began);
        if self.deadline.has_passed() {
            return Err(Interruption::Deadline);
        }
        if let Ok(turn) = turn {
            self.turn = turn.ok();
            self.waits += 1;
            return Ok(true);
        }
        self.place = Some((holder, place));
        match self.inner.leadership.replication_state() {
            _ if !self.inner.health.is_good() => Err(Interruption::Stopped),
            ReplicationState::Current => Ok(false),
            _ => Err(Interruption::CutOff),
        }
    }

    /// Runs `next`, and passes the turn on once that has taken a place in its own queue.
    pub(super) async fn in_turn<T>(&mut self, next: impl Future<Output = T>) -> T {
        let mut next = pin!(next);
        let polls = poll_fn(|context| {
            let _turn = self.turn.take();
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
