//! Queues the requests that conflict with unfinished transactions across ranges (shards).
//!
//! Such a transaction uses two-phase commit. Its terms:
//! * An *attempt* is one try to commit it. Attempts are ordered by age.
//! * `Prepare` stores a *part*, the transaction's share of one range. The part has *claims*, or
//!   locks, on its keys until `Finish` applies or discards it.
//! * `Decide` commits the attempt in its *home*, the range of its first key, and stores the
//!   *decision* (commit record) there.
//! * An attempt that *gives way* is aborted in favour of another request.
//!
//! For example, attempt 9 has a claim on key `k` when two puts of `k` arrive. Apply would refuse
//! them, so they wait in the queue of attempt 9, outside the log. Once `Finish` is applied, they
//! are proposed in order. A `Prepare` of `k` waits there too if it is older than attempt 9, and
//! otherwise gives way.
//!
//! Apply decides which commands conflict; this module only keeps them out of the log until they can
//! succeed. Its state is in memory, and a new leader starts without it.
//!
//! Invariants:
//! * The requests that wait for one attempt continue one by one, in their order of arrival.
//! * An attempt waits only for younger attempts (wait-die), so there is no deadlock.
//! * A request that gives up while it waits has changed nothing.

mod commands;
mod holds;
mod reads;
mod waiter;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use holdfast_env::lock::Mutex;
use holdfast_kv::command::Attempt;
use holdfast_kv::{Claims, Reader};
use holdfast_runtime::Deadline;
use tokio::sync::{Notify, Semaphore};

pub use self::commands::{AuthRecheck, ClaimWaitResult};
pub use self::holds::DecisionHold;
pub use self::reads::ClaimWait;

/// The requests of one replica that contend for keys.
#[derive(Default)]
pub(crate) struct Contention {
    /// A lock, because requests arrive on any thread.
    state: Mutex<State>,
    /// Notified when an activity, a part or a decision ends.
    changed: Notify,
}

#[derive(Default)]
struct State {
    /// A ticket is the sequence number of an activity or of a waiting request.
    last_ticket: u64,
    /// By ticket.
    activities: BTreeMap<u64, Activity>,
    /// The waiting requests to which a `Prepare` gives way, by ticket.
    queued: BTreeMap<u64, PriorityWaiter>,
    /// The size of all waiting requests.
    waiting_bytes: usize,
    /// The queue of requests for each attempt. When the attempt ends, its semaphore gets one
    /// permit, which each request passes to the next.
    queues: BTreeMap<u64, Arc<Semaphore>>,
    /// The latest attempts that were aborted before they had a part here.
    aborted: VecDeque<u64>,
    /// The stored decisions whose parts have all finished.
    finished: BTreeSet<u64>,
    /// A split waits for all parts to finish. This is the time limit of that wait if it has last
    /// timed out, and otherwise zero.
    failed_split_hold: Duration,
}

/// Something in progress that attempts, cuts or splits have to respect. A *cut* takes a consistent
/// state of all ranges (shards), and a *split* divides one range in two.
enum Activity {
    /// A `Prepare` is in flight.
    Prepare(Attempt, Arc<Claims>),
    /// A `Decide` is in flight.
    Decide,
    /// A cut holds back `Decide`s, at most until then, so that it has no partial transaction.
    CutHold(Deadline),
    /// A split makes `Prepare`s give way.
    Split,
}

/// A waiting request that has priority over conflicting `Prepare`s.
struct PriorityWaiter {
    claims: Arc<Claims>,
    /// `None` for a read or a write, which sorts before all attempts.
    attempt: Option<Attempt>,
    /// Set for a read or write that has had to wait repeatedly: the time until which even the
    /// `Prepare`s of other keys give way, so that it does not starve.
    starving_until: Option<Deadline>,
}

/// Keeps an [`Activity`] listed until it is dropped.
pub(crate) struct ActivityGuard {
    contention: Arc<Contention>,
    reader: Reader,
    number: u64,
}

impl Contention {
    /// Wakes the requests that wait for attempts which have ended.
    pub(crate) fn release(&self, reader: &Reader) {
        let mut state = self.state.lock();
        let mut queues = std::mem::take(&mut state.queues);
        queues.retain(|attempt, queue| {
            assert_eq!(queue.available_permits(), 0, "a queue gets one permit, when it is removed");
            let has_claims = state.has_claims(*attempt, reader);
            queue.add_permits(usize::from(!has_claims));
            has_claims
        });
        state.queues = queues;
        drop(state);
        self.changed.notify_waiters();
    }

    fn begin(
        self: &Arc<Self>,
        state: &mut State,
        reader: &Reader,
        activity: Activity,
    ) -> ActivityGuard {
        let is_prepare = matches!(activity, Activity::Prepare(..));
        assert!(!(is_prepare && state.is_splitting()), "no `Prepare` begins while a split waits");
        state.last_ticket += 1;
        state.activities.insert(state.last_ticket, activity);
        ActivityGuard {
            contention: self.clone(),
            reader: reader.clone(),
            number: state.last_ticket,
        }
    }

    async fn until(&self, condition: impl Fn(&State) -> bool) {
        loop {
            let changed = self.changed.notified();
            if condition(&self.state.lock()) {
                return;
            }
            changed.await;
        }
    }
}

impl State {
    fn preparing(&self) -> impl Iterator<Item = (Attempt, &Claims)> {
        self.activities.values().filter_map(|activity| match activity {
            Activity::Prepare(attempt, claims) => Some((*attempt, &**claims)),
            _ => None,
        })
    }

    fn is_splitting(&self) -> bool {
        self.activities.values().any(|activity| matches!(activity, Activity::Split))
    }

    /// Whether a part of the attempt `id` is stored or in flight.
    fn has_claims(&self, id: u64, reader: &Reader) -> bool {
        reader.parts().contains(id) || self.preparing().any(|(attempt, _)| attempt.id == id)
    }
}

impl Drop for ActivityGuard {
    fn drop(&mut self) {
        self.contention.state.lock().activities.remove(&self.number);
        self.contention.release(&self.reader);
    }
}
