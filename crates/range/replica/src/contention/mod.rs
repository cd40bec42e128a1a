//! Queues the requests that conflict with unfinished transactions across ranges (shards).
//!
//! Such a transaction uses two-phase commit. Its terms:
//! * An *attempt* is one try to commit it. All attempts of a request have the same *age*.
//! * `Prepare` stores a *part*, the transaction's share of one range. The part has *claims*, or
//!   locks, on its keys until `Finish` applies or discards it.
//! * `Decide` commits the attempt in its *home*, the range of its first key, and stores the
//!   *decision* (commit record) there.
//! * An attempt that *gives way* is aborted, and its coordinator starts another.
//!
//! Reads, writes and attempts follow one rule, *wound-wait*: the oldest request goes first.
//! * A request waits in the queue while a part has claimed its keys.
//! * A `Prepare` also waits for the older requests in the queue that need its keys.
//! * A request that waits for a younger attempt *wounds* it: it asks its coordinator to abort it.
//!
//! For example, attempt 9 has a claim on key `k` when a put of `k` arrives, and then a `Prepare` of
//! the older attempt 7. Both wait outside the log, and attempt 7 wounds attempt 9. That aborts
//! unless it has already proposed `Decide`. After its `Finish`, both requests are proposed.
//!
//! Apply decides which commands conflict; this module only keeps them out of the log until they can
//! succeed. Its state is in memory, and a new leader starts without it.
//!
//! Invariants:
//! * A request waits only for an older one, or for an attempt that it has wounded. So there is no
//!   deadlock, and the oldest request cannot starve.
//! * The requests that wait for the same obstacle continue one by one, in their order of arrival.
//! * A request that gives up while it waits has changed nothing.
//!
//! Source: Rosenkrantz, Stearns and Lewis, 1978. The model is in `tests/models`.

mod attempts;
mod holds;
mod queue;
mod reads;
mod waiter;
mod writes;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use holdfast_env::lock::Mutex;
use holdfast_kv::command::{Attempt, Resolve};
use holdfast_kv::{Claims, Reader};
use holdfast_model::KeyspaceId;
use holdfast_runtime::Deadline;
use tokio::sync::Notify;

pub use self::attempts::Reservation;
pub use self::holds::DecisionHold;
use self::queue::{Holder, Queue};
pub use self::reads::ClaimWait;
pub use self::writes::{AuthRecheck, ClaimWaitResult};

/// Sends a wound to the coordinator of an attempt in a keyspace, without waiting for the response.
pub type WoundSender = Box<dyn Fn(KeyspaceId, Resolve) + Send + Sync>;

/// The requests of one replica that contend for keys.
#[derive(Default)]
pub(crate) struct Contention {
    /// A lock, because requests arrive on any thread.
    state: Mutex<State>,
    /// Notified when an activity, a part or a decision ends.
    changed: Notify,
    send_wound: OnceLock<WoundSender>,
}

#[derive(Default)]
struct State {
    /// A ticket is the sequence number of an activity or of a waiting request.
    last_ticket: u64,
    /// By ticket.
    activities: BTreeMap<u64, Activity>,
    queue: Queue,
    /// The stored decisions whose parts have all finished.
    finished: BTreeSet<u64>,
    /// A split waits for all parts to finish. This is the time limit of that wait if it has last
    /// timed out, and otherwise zero.
    failed_split_hold: Duration,
}

/// Something in progress that attempts, cuts or splits have to respect. A *cut* takes a consistent
/// state of all ranges (shards), and a *split* divides one range in two.
enum Activity {
    /// A `Prepare` is in flight, with the position of its home.
    Prepare(Attempt, u64, Arc<Claims>),
    /// A `Decide` is in flight.
    Decide,
    /// A cut holds back `Decide`s, at most until then, so that it has no partial transaction.
    CutHold(Deadline),
    /// A split holds back `Prepare`s.
    Split,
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
        let mut holders: BTreeSet<u64> = state.preparing().map(|held| held.attempt.id).collect();
        holders.extend(reader.parts().iter().map(|part| part.attempt.id));
        state.queue.release_attempts(&holders);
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
    fn preparing(&self) -> impl Iterator<Item = Holder<'_>> {
        self.activities.values().filter_map(|activity| match activity {
            Activity::Prepare(attempt, home, claims) => {
                Some(Holder { attempt: *attempt, home: *home, claims })
            }
            _ => None,
        })
    }

    fn is_splitting(&self) -> bool {
        self.activities.values().any(|activity| matches!(activity, Activity::Split))
    }
}

impl Drop for ActivityGuard {
    fn drop(&mut self) {
        self.contention.state.lock().activities.remove(&self.number);
        self.contention.release(&self.reader);
    }
}
