//! The queue of a replica: the requests that wait for claims, oldest first.
//!
//! A request waits for one *obstacle* at a time: an attempt that has claims, or an older request in
//! the queue. Each obstacle has a FIFO semaphore without permits. When the obstacle is gone, the
//! semaphore gets one permit, which each request passes to the next. So the end of an obstacle
//! wakes only the requests that waited for it, and preserves their order.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use holdfast_env::defect;
use holdfast_kv::command::{Attempt, Resolve};
use holdfast_kv::{Claims, PreparedPart};
use holdfast_runtime::Deadline;
use tokio::sync::{Notify, Semaphore};

use crate::options::READS_WAITING_MAX;

/// Maximum size of the requests that wait for the claims of one replica, bytes.
const WAITING_BYTES_MAX: usize = 64 << 20;
/// The smallest size that a request is counted with, which bounds the number of requests.
const REQUEST_BYTES_MIN: usize = WAITING_BYTES_MAX / READS_WAITING_MAX;
/// Number of aborted attempts that are remembered, so that a late `Prepare` is rejected. A
/// `Prepare` of a forgotten one stores a part, which blocks its keys until the range has asked the
/// coordinator for the outcome.
const ABORTED_MAX: usize = 256;
/// Time after which an attempt that still has its claims is wounded again.
const WOUND_INTERVAL: Duration = Duration::from_millis(100);

/// The priority of a request. A lower rank is older, and all ranges agree on the order of attempts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank {
    pub age_ms: u64,
    /// The ID of the attempt; `u64::MAX` for a read or a write.
    pub attempt: u64,
    /// The order of arrival in this queue.
    pub ticket: u64,
}

/// An attempt whose part is stored or in flight.
#[derive(Clone, Copy)]
pub(super) struct Holder<'a> {
    pub attempt: Attempt,
    /// The position of its home.
    pub home: u64,
    pub claims: &'a Claims,
}

/// That for which a request waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Obstacle {
    /// The claims of the attempt with this ID.
    Attempt(u64),
    Request(Rank),
}

#[derive(Default)]
pub(super) struct Queue {
    requests: BTreeMap<Rank, Request>,
    /// The size of all requests.
    bytes: usize,
    /// The obstacles for which a request waits.
    awaited: BTreeMap<Obstacle, Arc<Semaphore>>,
    /// The attempts that were wounded, with the time from which that is repeated.
    wounded: BTreeMap<u64, Deadline>,
    /// The attempts whose parts are *stuck*, because their home is unreachable.
    pub stuck: BTreeSet<u64>,
    /// The latest attempts that were aborted while they had no part here.
    aborted: VecDeque<u64>,
}

struct Request {
    /// The claims that a younger `Prepare` must not conflict with.
    claims: Arc<Claims>,
    bytes: usize,
    /// Whether it waits for a stuck part. It then holds back no other request.
    is_stalled: bool,
    /// Notified if the request belongs to an attempt that is aborted.
    abort: Arc<Notify>,
}

impl Rank {
    /// Whether this request is older than `attempt`.
    pub(super) fn precedes(self, attempt: Attempt) -> bool {
        (self.age_ms, self.attempt) < (attempt.age_ms, attempt.id)
    }
}

impl<'a> From<&'a PreparedPart> for Holder<'a> {
    fn from(part: &'a PreparedPart) -> Self {
        Self { attempt: part.attempt, home: part.home, claims: &part.claims }
    }
}

impl Queue {
    /// Adds a request, unless it is there already. Returns false if the queue is full.
    pub(super) fn enter(
        &mut self,
        rank: Rank,
        claims: &Arc<Claims>,
        bytes: usize,
        abort: &Arc<Notify>,
    ) -> bool {
        let bytes = bytes.max(REQUEST_BYTES_MIN);
        if self.requests.contains_key(&rank) {
            return true;
        }
        if self.bytes + bytes > WAITING_BYTES_MAX {
            return false;
        }
        self.bytes += bytes;
        let (claims, abort) = (claims.clone(), abort.clone());
        self.requests.insert(rank, Request { claims, bytes, is_stalled: false, abort });
        true
    }

    /// Removes a request, and wakes those that wait for it.
    pub(super) fn leave(&mut self, rank: Rank) {
        self.bytes -= self.requests.remove(&rank).map_or(0, |request| request.bytes);
        if let Some(semaphore) = self.awaited.remove(&Obstacle::Request(rank)) {
            semaphore.add_permits(1);
        }
    }

    /// Returns the youngest of the older requests that conflict with `claims`.
    pub(super) fn ahead_of(&self, rank: Rank, claims: &Claims) -> Option<Rank> {
        let mut older = self.requests.range(..rank).rev().filter(|(_, other)| !other.is_stalled);
        older.find(|(_, other)| other.claims.conflicts(claims)).map(|(rank, _)| *rank)
    }

    pub(super) fn set_stalled(&mut self, rank: Rank, is_stalled: bool) {
        self.requests.entry(rank).and_modify(|request| request.is_stalled = is_stalled);
    }

    /// Whether a read or a write waits for any of `claims`.
    pub(super) fn has_plain_request(&self, claims: &Claims) -> bool {
        let mut plain = self.requests.iter().filter(|(rank, _)| rank.attempt == u64::MAX);
        plain.any(|(_, request)| request.claims.conflicts(claims))
    }

    /// Makes younger `Prepare`s on any of `claims` wait for the request `rank` too.
    ///
    /// Some claims follow from the TTLs and leases of keys, and are known only once a `Prepare` is
    /// applied. The queue cannot see those conflicts, so a request *inherits* the claims of the
    /// attempts that have overtaken it. More attempts on the same keys could otherwise starve it.
    pub(super) fn inherit(&mut self, rank: Rank, claims: &Claims) {
        if let Some(request) = self.requests.get_mut(&rank) {
            Arc::make_mut(&mut request.claims).add_exclusively(claims);
        }
    }

    /// Returns the wound for `attempt`, whose home is at `home`, unless one was just sent.
    pub(super) fn wound(&mut self, attempt: u64, home: u64) -> Option<Resolve> {
        // `defect!` is true only if a test enables the seeded bug of that name.
        if self.wounded.get(&attempt).is_some_and(|next| !next.has_passed()) || defect!(NO_WOUND) {
            return None;
        }
        self.wounded.insert(attempt, Deadline::after(WOUND_INTERVAL));
        Some(Resolve { attempt, home, is_wound: true })
    }

    /// Returns the semaphore that gets a permit once `obstacle` is gone.
    pub(super) fn semaphore_of(&mut self, obstacle: Obstacle) -> Arc<Semaphore> {
        self.awaited.entry(obstacle).or_insert_with(|| Semaphore::new(0).into()).clone()
    }

    /// Wakes the requests that wait for an attempt which is not among `holders` any more.
    pub(super) fn release_attempts(&mut self, holders: &BTreeSet<u64>) {
        self.wounded.retain(|id, _| holders.contains(id));
        self.stuck.retain(|id| holders.contains(id));
        self.awaited.retain(|obstacle, semaphore| {
            let has_ended = matches!(obstacle, Obstacle::Attempt(id) if !holders.contains(id));
            semaphore.add_permits(usize::from(has_ended));
            !has_ended
        });
    }

    /// Makes the present and later requests of an attempt give way.
    pub(super) fn abort(&mut self, attempt: u64) {
        if !self.is_aborted(attempt) {
            self.aborted.truncate(ABORTED_MAX - 1);
            self.aborted.push_front(attempt);
        }
        let own = self.requests.iter().filter(|(rank, _)| rank.attempt == attempt);
        own.for_each(|(_, request)| request.abort.notify_one());
    }

    pub(super) fn is_aborted(&self, attempt: u64) -> bool {
        self.aborted.contains(&attempt)
    }
}
