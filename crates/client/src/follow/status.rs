//! Tracks whether the state that a program got from [`Follow`](crate::Follow) is outdated.

use std::sync::Arc;
use std::time::Duration;

use holdfast_env::Clock;
use parking_lot::Mutex;

use crate::error::Error;

/// Reports whether the last state of a [`Follow`](crate::Follow) is outdated. Created by
/// [`Follow::status`](crate::Follow::status).
#[derive(Clone, Debug)]
pub struct FollowStatus {
    clock: Arc<dyn Clock>,
    /// Locked because the task of the follower writes it while the program reads it.
    doubts: Arc<Mutex<Doubts>>,
}

/// The evidence that a state is outdated, or may be.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Outdated {
    /// The time since the first change or failure that the state does not reflect was noticed.
    pub elapsed: Duration,
    /// The last error, if the prefix currently cannot be watched or read.
    pub last_error: Option<Error>,
}

/// The reasons to doubt the last state, each with the monotonic time at which it arose.
#[derive(Debug, Default)]
struct Doubts {
    /// The follower has not produced a state since a change, or since it lost its copy.
    behind: Option<Duration>,
    /// It has produced one, which the program has not taken.
    undelivered: Option<Duration>,
    failure: Option<(Duration, Error)>,
}

impl FollowStatus {
    /// Returns `None` if the state that was returned last is current, as far as the client knows.
    ///
    /// Otherwise a change was seen that no returned state has yet, or the watch or a read is
    /// failing. Before the first state and after the [`Follow`](crate::Follow) was dropped, the
    /// result is never `None`. This sends no request.
    pub fn outdated(&self) -> Option<Outdated> {
        let doubts = self.doubts.lock();
        let elapsed = self.clock.monotonic().saturating_sub(doubts.oldest()?);
        Some(Outdated { elapsed, last_error: doubts.failure.clone().map(|(_, error)| error) })
    }

    pub(super) fn new(clock: Arc<dyn Clock>) -> Self {
        let doubts = Doubts { behind: Some(clock.monotonic()), ..Doubts::default() };
        Self { clock, doubts: Arc::new(doubts.into()) }
    }

    pub(super) fn record_change(&self) {
        self.doubts.lock().behind.get_or_insert_with(|| self.clock.monotonic());
    }

    /// Records the error that has interrupted the watch, or that it works.
    pub(super) fn record_watch(&self, interruption: Option<&Error>) {
        let failure = &mut self.doubts.lock().failure;
        *failure = interruption.map(|error| {
            let since = failure.as_ref().map(|(since, _)| *since);
            (since.unwrap_or_else(|| self.clock.monotonic()), error.clone())
        });
    }

    /// Records an error after which only a scan can produce the next state.
    pub(super) fn record_loss(&self, error: &Error) {
        self.record_change();
        self.record_watch(Some(error));
    }

    /// Records that the follower has produced a state.
    pub(super) fn record_state(&self) {
        let mut doubts = self.doubts.lock();
        *doubts = Doubts { undelivered: doubts.oldest(), ..Doubts::default() };
    }

    /// Records that the program has taken that state.
    pub(super) fn record_delivery(&self) {
        self.doubts.lock().undelivered = None;
    }

    /// Records that the program will take no further state.
    pub(super) fn record_stop(&self) {
        self.doubts.lock().undelivered.get_or_insert_with(|| self.clock.monotonic());
    }
}

impl Doubts {
    fn oldest(&self) -> Option<Duration> {
        let failing = self.failure.as_ref().map(|(since, _)| *since);
        [self.behind, self.undelivered, failing].into_iter().flatten().min()
    }
}
