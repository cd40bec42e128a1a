//! Fair retries for [`Client::update`] and [`Client::transact`].
//!
//! A *call* is one use of these methods, and a *run* is one execution of its function. A key is
//! *contended* while it has a queue, which the first conflict creates. Two rules share it fairly:
//! * The calls of one client take *turns*, in the order of their arrival. A call keeps its turn
//!   until it returns, and has at most one.
//! * Against other clients, the call whose turn it is pauses before each run, for a random part of
//!   the key's *window*. A conflict doubles the window, and a success halves it. The pauses of a
//!   call shrink as it ages, so that old calls try more often than new ones.
//!
//! The deadline of a call limits only its waits. Each request of a run has the full time limit, so
//! a commit never starts without the time to finish.

mod queues;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use holdfast_runtime::sleep;
use parking_lot::Mutex;

use crate::call::Limit;
use crate::client::Client;
use crate::error::Error;
use queues::{QueueTicket, WINDOW_MIN};

pub(crate) use queues::Queues;

/// The part of its time limit after which the pauses of a call are shortest.
const AGE_SHARE_MAX: f64 = 0.6;
/// The pauses of an old call are at most this many times as long as its last run. Runs slow down on
/// a busy cluster, where the old calls of many clients would leave no CPU time to a winner.
const OLD_PAUSE_RUNS: u32 = 16;
/// The bounds of that limit, as parts of the window.
const OLD_SHARE_MIN: f64 = 0.05;
const OLD_SHARE_MAX: f64 = 0.25;

tokio::task_local! {
    /// The call whose function is running in this task.
    static ENCLOSING: Arc<Contender>;
}

/// The retry state of one call. Dropping it releases its turn.
#[derive(Debug)]
pub(crate) struct Contender {
    client: Client,
    limit: Limit,
    /// The `last` error of the [`Error::Deadline`] that reports contention.
    reason: &'static str,
    /// Whether an enclosing call has a turn. This one must not wait then, because the calls before
    /// it may be waiting for that turn.
    is_nested: bool,
    /// Locked because the closure of a transaction joins a queue while the call awaits it.
    turn: Mutex<Option<Turn>>,
}

#[derive(Debug)]
struct Turn {
    ticket: QueueTicket,
    /// The start of the current run, or `None` if it had read keys before it got the turn.
    run_began: Option<Duration>,
}

impl Contender {
    /// Starts the time limit of a call.
    pub(crate) fn new(client: &Client, reason: &'static str) -> Self {
        let has_turn = |call: &Arc<Self>| call.is_nested || call.turn.lock().is_some();
        let is_nested = ENCLOSING.try_with(has_turn).unwrap_or(false);
        Self { client: client.clone(), limit: client.limit(), reason, is_nested, turn: None.into() }
    }

    /// Runs the function of this call, so that the calls which it makes know that they are nested.
    pub(crate) fn enclose<F: Future>(self: &Arc<Self>, run: F) -> impl Future<Output = F::Output> {
        ENCLOSING.scope(self.clone(), run)
    }

    /// Waits for a turn if the call has none and one of `keys` is contended. `is_first` is set for
    /// the first read of a run. Cancel safe.
    ///
    /// # Errors
    /// The error for contention, if the deadline passes.
    pub(crate) async fn before_read(&self, keys: &[Bytes], is_first: bool) -> Result<(), Error> {
        if self.turn.lock().is_some() {
            return Ok(());
        }
        let ticket = QueueTicket::if_contended(&self.client, keys);
        // A slow function may have used up the time, and its run is still completed.
        let Some(ticket) = ticket.filter(|_| !self.limit.deadline.has_passed()) else {
            return Ok(());
        };
        self.take_turn(ticket).await?;
        if is_first {
            self.begin_run(Duration::ZERO).await;
        }
        Ok(())
    }

    /// Waits until the next run may begin. Without a turn, the call first queues for `key`.
    ///
    /// # Errors
    /// The error for contention, if the deadline passes.
    pub(crate) async fn after_conflict(&self, key: &[u8]) -> Result<(), Error> {
        let (has_turn, lost_run) = match &*self.turn.lock() {
            Some(Turn { ticket, run_began: Some(began) }) => {
                let run = self.now().saturating_sub(*began);
                ticket.widen_window(run);
                (true, run)
            }
            // The call before it in the queue has probably caused this conflict.
            turn => (turn.is_some(), Duration::ZERO),
        };
        if self.limit.deadline.has_passed() {
            return Err(self.error());
        }
        if !has_turn {
            self.take_turn(QueueTicket::new(&self.client, key)).await?;
        }
        self.begin_run(lost_run).await;
        Ok(())
    }

    /// Records that the call has succeeded, and which keys or prefixes it `has_written`.
    pub(crate) fn after_success(&self, has_written: impl Fn(&Bytes) -> bool) {
        if let Some(turn) = &*self.turn.lock() {
            turn.ticket.record_success(has_written(turn.ticket.key()));
        }
    }

    async fn take_turn(&self, ticket: QueueTicket) -> Result<(), Error> {
        if !self.is_nested {
            let turn = ticket.wait(self.limit.total / 4);
            self.limit.deadline.limit(turn).await.map_err(|_| self.error())?;
        }
        *self.turn.lock() = Some(Turn { ticket, run_began: None });
        Ok(())
    }

    /// Pauses, and records the start of a run that has the turn. `lost_run` is the duration of the
    /// previous run, if that had a conflict with another client.
    async fn begin_run(&self, lost_run: Duration) {
        let window = self.turn.lock().as_ref().map_or(Duration::ZERO, |turn| turn.ticket.window());
        if window >= WINDOW_MIN {
            sleep(self.pause(window, lost_run)).await;
        }
        if let Some(turn) = &mut *self.turn.lock() {
            turn.run_began = Some(self.now());
        }
    }

    fn pause(&self, window: Duration, lost_run: Duration) -> Duration {
        let left = self.limit.deadline.remaining();
        let age = 1.0 - left.div_duration_f64(self.limit.total);
        let old_share = (OLD_PAUSE_RUNS * lost_run).div_duration_f64(window);
        let share = (1.0 - age / AGE_SHARE_MAX).max(old_share.clamp(OLD_SHARE_MIN, OLD_SHARE_MAX));
        let thousandths = self.client.inner.environment.entropy.u64() % 1_000;
        let random = window * u32::try_from(thousandths).unwrap_or(0) / 1_000;
        // The window may stem from calls with a much longer time limit.
        random.mul_f64(share).min(left / 2)
    }

    fn now(&self) -> Duration {
        self.client.inner.environment.clock.monotonic()
    }

    fn error(&self) -> Error {
        Error::Deadline { deadline: self.limit.total, last: self.reason.to_owned() }
    }
}
