//! Queues the conflicting transactions that this node coordinates, oldest first.
//!
//! Conflicts are resolved by *wait-die*: an attempt that meets the *claim* (lock) of an older one
//! aborts and retries. With that rule alone, all requests for a hot key retry at once, and most log
//! entries belong to aborted attempts. So a request that has met a conflict queues here, and
//! younger requests for its keys wait for it. They hold no claims meanwhile, and safety does not
//! depend on this order.
//!
//! An *attempt* is one run of two-phase commit for a request. A request is *decided* once its
//! commit record is stored. Its *age* (`age_ms`) is the wall time of its first attempt, so a lower
//! value is older. A `SessionTag` has the client ID and sequence number that identify a resent
//! request.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use holdfast_env::lock::Mutex;
use holdfast_kv as kv;
use holdfast_model::{ClientId, KeyspaceId};
use holdfast_runtime::Deadline;
use holdfast_runtime::stages::{self, Stage};
use tokio::sync::Semaphore;

use super::coordinator::TxnRequest;
use crate::types::SessionTag;

/// Maximum number of queued requests, and of ages that are kept for retries.
const REQUESTS_MAX: usize = 1_024;
/// A request makes one attempt out of order if no conflicting request is decided for this long. The
/// requests ahead of it may be waiting for a range without a quorum.
const STALL_MAX: Duration = Duration::from_millis(500);

/// The queued requests of a node. The lock is needed because every thread coordinates requests.
#[derive(Default)]
pub(crate) struct ConflictQueue(Mutex<State>);

#[derive(Default)]
struct State {
    last_ticket: u64,
    /// By age and ticket.
    queued: BTreeMap<(u64, u64), Arc<Queued>>,
    /// The client, sequence number and age of the latest requests that left without a decision.
    ages: VecDeque<(ClientId, u64, u64)>,
}

struct Queued {
    /// With `claims`, the keys that the request needs.
    keyspace: KeyspaceId,
    claims: kv::Claims,
    /// Set when a conflicting request is decided.
    has_advanced: AtomicBool,
    /// Has no permits, and is closed when the request leaves, which wakes those that wait for it.
    presence: Semaphore,
}

/// One request's handle on the queue. Dropping it removes the request from the queue.
pub(super) struct QueueTicket<'a> {
    queue: &'a ConflictQueue,
    request: &'a TxnRequest,
    /// The ticket number and the entry, while the request is in the queue.
    listed: Option<(u64, Arc<Queued>)>,
    is_decided: bool,
    /// Whether its attempt runs after a stall. Its decision is then no progress of the queue.
    is_out_of_order: bool,
}

impl ConflictQueue {
    /// Returns the age of an earlier copy of a request. SDKs send it again after a second, and it
    /// could starve if that made it the youngest.
    pub(super) fn age_of(&self, session: Option<SessionTag>) -> Option<u64> {
        let SessionTag { client, seq, .. } = session?;
        let state = self.0.lock();
        state.ages.iter().find(|kept| (kept.0, kept.1) == (client, seq)).map(|kept| kept.2)
    }

    /// Returns a ticket for `request`, which is not queued yet.
    pub(super) fn ticket<'a>(&'a self, request: &'a TxnRequest) -> QueueTicket<'a> {
        QueueTicket {
            queue: self,
            request,
            listed: None,
            is_decided: false,
            is_out_of_order: false,
        }
    }
}

impl QueueTicket<'_> {
    /// Queues the request, unless it is queued already or the queue is full.
    pub(super) fn join(&mut self) {
        let own = self.entry();
        let mut state = self.queue.0.lock();
        if self.listed.is_none() && state.queued.len() < REQUESTS_MAX {
            state.last_ticket += 1;
            let ticket = state.last_ticket;
            state.queued.insert((self.request.age_ms, ticket), own.clone());
            self.listed = Some((ticket, own));
        }
    }

    /// Waits for the older queued requests that conflict. Returns false at the request's deadline.
    pub(super) async fn wait_for_older(&mut self) -> bool {
        let deadline = self.request.call.deadline;
        self.is_out_of_order = false;
        let mut stall = Deadline::after(STALL_MAX);
        while let Some(ahead) = self.ahead() {
            self.join();
            // Attributes the time from here on to a stage in the log of slow requests.
            let _wait = stages::wait(Stage::Claim);
            let _ = deadline.min(stall).limit(ahead.presence.acquire()).await;
            if deadline.has_passed() {
                return false;
            }
            if self.entry().has_advanced.swap(false, Ordering::Relaxed) {
                stall = Deadline::after(STALL_MAX);
            } else if stall.has_passed() {
                self.is_out_of_order = self.ahead().is_some();
                break;
            }
        }
        true
    }

    pub(super) fn is_queued(&self) -> bool {
        self.listed.is_some()
    }

    /// Lets the younger requests continue.
    pub(super) fn leave(&mut self) {
        let Some((ticket, own)) = self.listed.take() else { return };
        let mut state = self.queue.0.lock();
        state.queued.remove(&(self.request.age_ms, ticket));
        if self.is_decided {
            let advances = |other: &&Arc<Queued>| !self.is_out_of_order && other.conflicts(&own);
            for other in state.queued.values().filter(advances) {
                other.has_advanced.store(true, Ordering::Relaxed);
            }
        } else if let Some(session) = self.request.session {
            state.ages.truncate(REQUESTS_MAX - 1);
            state.ages.push_front((session.client, session.seq, self.request.age_ms));
        }
        own.presence.close();
    }

    /// Leaves the queue after the decision.
    pub(super) fn finish(mut self) {
        self.is_decided = true;
        self.leave();
    }

    /// Returns the youngest of the older requests that conflict.
    fn ahead(&self) -> Option<Arc<Queued>> {
        let rank = (self.request.age_ms, self.listed.as_ref().map_or(u64::MAX, |own| own.0));
        let older: Vec<_> =
            self.queue.0.lock().queued.range(..rank).map(|(_, one)| one.clone()).collect();
        let own = (!older.is_empty()).then(|| self.entry())?;
        older.into_iter().rfind(|one| one.conflicts(&own))
    }

    fn entry(&self) -> Arc<Queued> {
        if let Some((_, own)) = &self.listed {
            return own.clone();
        }
        let claims = kv::Claims::of(&kv::Operation::Txn(self.request.txn.clone()));
        Arc::new(Queued {
            keyspace: self.request.keyspace,
            claims,
            has_advanced: AtomicBool::new(false),
            presence: Semaphore::new(0),
        })
    }
}

impl Queued {
    fn conflicts(&self, other: &Self) -> bool {
        self.keyspace == other.keyspace && self.claims.conflicts(&other.claims)
    }
}

impl Drop for QueueTicket<'_> {
    fn drop(&mut self) {
        self.leave();
    }
}
