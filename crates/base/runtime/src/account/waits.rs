//! Measures how long a keyspace waits for a resource.
//!
//! The figure is the time during which at least one of its tasks waits. A sum over tasks would
//! mostly show how many tasks it has.

use std::time::Duration;

use holdfast_env::lock::Mutex;
use tokio::time::Instant;

use super::Account;

/// A resource for which the work of a keyspace may wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resource {
    /// Its share of a reactor.
    Cpu,
    /// Its share of the node's memory budget.
    Memory,
    /// Its rate limit.
    Rate,
}

/// A wait in progress, which ends when this is dropped.
#[derive(Debug)]
pub struct Waiting {
    account: Account,
    resource: Resource,
}

/// The waits of one account for one resource. A lock, since tasks wait on all reactors.
#[derive(Debug, Default)]
pub(super) struct WaitTimer(Mutex<Waits>);

#[derive(Debug, Default)]
struct Waits {
    in_progress: usize,
    /// The time since which a wait has been in progress without a break.
    since: Option<Instant>,
    /// The total before `since`.
    finished: Duration,
}

impl Waiting {
    pub(super) fn begin(account: Account, resource: Resource) -> Self {
        let mut waits = account.wait_timer(resource).0.lock();
        waits.in_progress += 1;
        waits.since.get_or_insert_with(Instant::now);
        drop(waits);
        Self { account, resource }
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        let mut waits = self.account.wait_timer(self.resource).0.lock();
        waits.in_progress -= 1;
        if waits.in_progress == 0 {
            waits.finished = waits.total();
            waits.since = None;
        }
    }
}

impl WaitTimer {
    pub(super) fn total(&self) -> Duration {
        self.0.lock().total()
    }
}

impl Waits {
    fn total(&self) -> Duration {
        self.finished + self.since.map_or(Duration::ZERO, |since| since.elapsed())
    }
}
