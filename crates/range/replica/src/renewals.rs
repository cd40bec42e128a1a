//! Renews the leases of clients (TTLs that several keys share) with as few log entries as possible.
//!
//! A lease is *fresh* if the log has renewed it within a tenth of its TTL, and within 500 ms. A
//! request for a fresh lease gets the remaining time at once, without an entry. Towards the end of
//! that period, the lease is also renewed in the *background*, after the response, so that a client
//! that renews continually never waits.
//!
//! Any other renewal is proposed at once by the *collector* task, together with all that arrived
//! during the previous entry. Only a steady flow from independent clients makes the collector pause
//! between entries ([`CollectorPacing`]).
//!
//! For example, the log renews a lease of 10 s at time 0. A request at 100 ms gets 9.9 s. One at
//! 400 ms gets 9.6 s, and starts a background renewal. Had it come at 600 ms, it would have waited
//! for an entry.
//!
//! Owns: the collector of renewals, and the decision which of them need no entry.
//! Invariants:
//! * No response promises more time than the log holds. A new leader knows only the log, and
//!   neither expires a lease early nor restarts its time.
//! * A response without an entry comes from the applied state of a leader that a quorum has
//!   confirmed. A deposed leader renews nothing.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use holdfast_env::defect;
use holdfast_env::lock::Mutex;
use holdfast_kv::command::Renew;
use holdfast_kv::{
    Command, LeaseInfo, Operation, Outcome, RENEW_LEASES_MAX, ReadPoint, Reader, Refusal, Renewal,
};
use holdfast_lsm::Cached;
use holdfast_model::{LeaseId, RangeEpoch, Term};
use holdfast_runtime::stages::{self, Stage};
use holdfast_runtime::{BoxFuture, Deadline, sleep};
use tokio::sync::{mpsc, oneshot};

use crate::error::ProposeError;
use crate::replica::{Replica, ReplicaState};
use crate::request_queue;

/// Time for which renewals are collected into one entry while no caller waits for them.
const COLLECT_WINDOW: Duration = Duration::from_millis(100);
/// Half of a pause between two entries.
const HALF_PAUSE: Duration = Duration::from_millis(10);
/// Number of renewals that make the fixed cost of their entry negligible.
const LARGE_BATCH: usize = 64;
/// Number of entries without a pause after the first pause that gained nothing.
const UNPAUSED_MIN: u32 = 2;
/// That number doubles with each further such pause, up to this.
const UNPAUSED_MAX: u32 = 512;
/// Renewals that may wait, per range.
const RENEWALS_WAITING_MAX: usize = 10_000;
/// Time for which a fresh lease waits for committed entries to be applied, before it gets an entry
/// of its own.
const APPLY_WAIT_MAX: Duration = Duration::from_millis(100);
/// Time a proposal of renewals may take.
const PROPOSAL_MAX: Duration = Duration::from_secs(5);
/// A lease that the log renewed less than this fraction of its TTL ago is not renewed again: the
/// caller gets the remaining time.
const FRESH_TTL_DIVISOR: u64 = 10;
/// Upper limit of that time, milliseconds, so that a long lease does not lose minutes.
const FRESH_MS_MAX: u64 = 500;

/// Part of that time, percent, after which a lease is renewed in the background, so that the entry
/// is there before the time is over.
const BACKGROUND_PERCENT: u64 = 70;
/// The same while an entry is being collected, so that leases renewed at different times come to
/// share entries.
const BACKGROUND_PERCENT_COLLECTING: u64 = 35;

/// Renewed leases, as recorded in the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Renewed {
    /// One for each requested lease, in order. The time it has left is `expires_at_ms` minus the
    /// clock of `point`. One that [belongs to another range](Renewal::is_foreign) was not renewed.
    pub renewals: Vec<Renewal>,
    /// The revision, log index and replicated clock of the response.
    pub point: ReadPoint,
    /// The leader's term.
    pub term: Term,
    /// The epoch of the range (the shard), which increases with each split.
    pub epoch: RangeEpoch,
}

/// Renewals of one caller.
pub(crate) struct RenewalRequest {
    leases: Vec<LeaseId>,
    /// `None` if the caller already has its response.
    responder: Option<oneshot::Sender<Result<Renewed, ProposeError>>>,
}

/// The renewals of a range that are in flight.
pub(crate) struct Renewals {
    /// Boxed, because a channel preallocates 32 slots.
    waiting: mpsc::Sender<Box<RenewalRequest>>,
    /// Whether an entry is being collected.
    is_collecting: AtomicBool,
    /// Leases that wait to be renewed after their response, once each. Locked for moments only.
    background: Mutex<BTreeSet<LeaseId>>,
}

impl Renewals {
    pub(crate) fn new() -> (Self, mpsc::Receiver<Box<RenewalRequest>>) {
        let (waiting, received) = request_queue::channel(RENEWALS_WAITING_MAX);
        let is_collecting = AtomicBool::new(false);
        (Self { waiting, is_collecting, background: Mutex::default() }, received)
    }

    /// Renews leases whose callers already have their responses. If the queue is full, the leases
    /// are renewed at their next request.
    fn renew_in_background(&self, reader: &Reader, mut leases: Vec<LeaseId>) {
        if leases.is_empty() {
            return;
        }
        let mut background = self.background.lock();
        leases.retain(|lease| !background.contains(lease));
        if leases.is_empty() {
            return;
        }
        let request = RenewalRequest { leases: leases.clone(), responder: None };
        if request_queue::try_send(&self.waiting, reader, Box::new(request)).is_ok() {
            background.extend(leases);
        }
    }

    /// Records that an attempt to renew the leases of `batch` is over, whatever its result.
    fn attempted(&self, batch: &[RenewalRequest]) {
        let mut background = self.background.lock();
        for request in batch.iter().filter(|request| request.responder.is_none()) {
            for lease in &request.leases {
                background.remove(lease);
            }
        }
    }
}

/// Leases that can be reported without an entry.
struct FreshLeases {
    renewals: Vec<Renewal>,
    /// Those among them that an entry should renew soon.
    due: Vec<LeaseId>,
    point: ReadPoint,
}

impl Replica {
    /// Renews leases, together with all that other callers renew at the same time.
    ///
    /// Leases that an entry has just renewed need no other: while a quorum has acknowledged this
    /// leader within its lease, the response is the time that they have left.
    ///
    /// # Errors
    /// As [`Replica::propose`].
    pub fn renew(
        &self,
        leases: Vec<LeaseId>,
        deadline: Deadline,
    ) -> BoxFuture<'_, Result<Renewed, ProposeError>> {
        Box::pin(async move {
            let inner = &self.inner;
            if !inner.health.is_healthy() {
                return Err(ProposeError::Stopped);
            }
            if !inner.leadership.is_leader() {
                return Err(ProposeError::NotLeader { leader: inner.leadership.leader() });
            }
            if let Some(fresh) = inner.recent_renewals(&leases, deadline).await {
                return Ok(fresh);
            }
            let (responder, renewed) = oneshot::channel();
            let request = RenewalRequest { leases, responder: Some(responder) };
            let queued =
                request_queue::try_send(&inner.renewals.waiting, &inner.reader, Box::new(request));
            queued.map_err(|error| match error {
                mpsc::error::TrySendError::Full(_) => ProposeError::Overloaded {
                    budget: "too many lease renewals are queued for the range",
                    retry_after: COLLECT_WINDOW,
                },
                mpsc::error::TrySendError::Closed(_) => ProposeError::Stopped,
            })?;
            let _wait = inner.network.tail.wait();
            match deadline.limit(renewed).await {
                Ok(Ok(renewed)) => renewed,
                Ok(Err(_)) => Err(ProposeError::Unknown("the replica stopped")),
                Err(_) => Err(ProposeError::Unknown(
                    "the deadline expired while the request was in flight",
                )),
            }
        })
    }
}

impl ReplicaState {
    /// Returns the leases as the log has just renewed them, if that is true of all of them
    /// and this replica certainly leads.
    async fn recent_renewals(&self, leases: &[LeaseId], deadline: Deadline) -> Option<Renewed> {
        // Joining a round is only worth it if the leases are fresh.
        self.fresh(leases)?;
        let _wait = stages::wait(Stage::Replication);
        let found = deadline.limit(self.lease_rounds.join()).await.ok()?.ok()?;
        // `defect!` is true only if a test enables a seeded bug, in which the commit index need not
        // be applied first.
        if *self.progress.applied.borrow() < found.index && !defect!(LEASE_READ_SKIPS_APPLY) {
            // Renewing by an entry instead would make the next caller find one in flight too.
            let mut applied = self.progress.applied.subscribe();
            let soon = deadline.min(Deadline::after(APPLY_WAIT_MAX));
            soon.limit(applied.wait_for(|index| *index >= found.index)).await.ok()?.ok()?;
        }
        let FreshLeases { renewals, due, point } = self.fresh(leases)?;
        self.renewals.renew_in_background(&self.reader, due);
        let epoch = RangeEpoch(self.progress.epoch.load(Ordering::Acquire));
        Some(Renewed { renewals, point, term: Term(found.term), epoch })
    }

    /// Returns the leases as they are applied here, if all of them were renewed a
    /// moment ago. Never waits for a disk.
    fn fresh(&self, leases: &[LeaseId]) -> Option<FreshLeases> {
        if self.reader.is_suspended() {
            return None;
        }
        let point = self.reader.point();
        let now_ms = self.leadership.stamp_ms()?;
        let is_collecting = self.renewals.is_collecting.load(Ordering::Relaxed);
        let mut renewals = Vec::with_capacity(leases.len());
        let mut due = Vec::new();
        for id in leases {
            // A lease that is not in memory was not renewed a moment ago; a missing one
            // is reported by an entry. So is one that a split has taken, which the reader refuses.
            let Ok(Cached::Hit(Some(lease))) = self.reader.lease_cached(*id) else {
                return None;
            };
            if lease.is_stale {
                return None;
            }
            let age = RenewalAge::of(&lease, now_ms)?;
            let renewal = age.renewal(&lease, now_ms, point.clock_ms)?;
            assert!(
                renewal.expires_at_ms <= lease.expires_at_ms || defect!(RENEWAL_BEYOND_LOG),
                "no response promises more time than the log holds"
            );
            renewals.push(renewal);
            if age.is_due(is_collecting) {
                due.push(*id);
            }
        }
        (!renewals.is_empty()).then_some(FreshLeases { renewals, due, point })
    }
}

/// The time since the log renewed a live lease.
#[derive(Clone, Copy)]
struct RenewalAge {
    /// Time since the renewal, milliseconds.
    age_ms: u64,
    /// The age up to which it needs no entry, milliseconds.
    fresh_ms: u64,
}

impl RenewalAge {
    /// Returns the age at range time `now_ms`; `None` if the lease may have expired.
    fn of(lease: &LeaseInfo, now_ms: u64) -> Option<Self> {
        let left_ms = lease.expires_at_ms.checked_sub(now_ms).filter(|left_ms| *left_ms > 0)?;
        let age_ms = lease.ttl_ms.saturating_sub(left_ms);
        Some(Self { age_ms, fresh_ms: (lease.ttl_ms / FRESH_TTL_DIVISOR).min(FRESH_MS_MAX) })
    }

    /// Returns what may be promised of the lease without renewing it, relative to the clock
    /// `applied_ms` of the read point; `None` if an entry has to come first.
    fn renewal(self, lease: &LeaseInfo, now_ms: u64, applied_ms: u64) -> Option<Renewal> {
        let left_ms = lease.expires_at_ms.saturating_sub(now_ms);
        // Range time has advanced since the read point: the time left counts from now.
        let left_ms = if defect!(RENEWAL_BEYOND_LOG) { lease.ttl_ms } else { left_ms };
        let expires_at_ms = applied_ms.min(now_ms).saturating_add(left_ms);
        let renewal =
            Renewal { id: lease.id, ttl_ms: lease.ttl_ms, expires_at_ms, is_foreign: false };
        (self.age_ms <= self.fresh_ms).then_some(renewal)
    }

    /// Whether an entry should renew it soon.
    fn is_due(self, is_collecting: bool) -> bool {
        let percent =
            if is_collecting { BACKGROUND_PERCENT_COLLECTING } else { BACKGROUND_PERCENT };
        self.age_ms > self.fresh_ms * percent / 100
    }
}

/// Decides whether the collector pauses after a small entry.
///
/// Clients that renew on timers would cause an entry each, and share one after a pause. But a
/// client that waits for each response before its next renewal is only slowed down. A pause
/// distinguishes them, because only the renewals of timers keep arriving throughout it.
struct CollectorPacing {
    /// The number of entries before the next pause.
    unpaused: u32,
    /// The value of `unpaused` after the next pause, if that gains nothing.
    next_unpaused: u32,
}

impl CollectorPacing {
    async fn after_entry(&mut self, waiting: &mpsc::Receiver<Box<RenewalRequest>>) {
        if self.unpaused > 0 {
            self.unpaused -= 1;
            return;
        }
        for _ in 0..2 {
            let before = waiting.len();
            sleep(HALF_PAUSE).await;
            if waiting.len() == before {
                self.unpaused = self.next_unpaused;
                self.next_unpaused = (self.next_unpaused * 2).min(UNPAUSED_MAX);
                return;
            }
        }
        self.next_unpaused = UNPAUSED_MIN;
    }
}

/// Collects renewals into entries, one at a time: one task of the replica.
pub(crate) async fn collect(
    inner: Arc<ReplicaState>,
    mut waiting: mpsc::Receiver<Box<RenewalRequest>>,
) {
    let mut pauses = CollectorPacing { unpaused: UNPAUSED_MAX, next_unpaused: UNPAUSED_MAX };
    let mut carried = None;
    loop {
        let first = match carried.take() {
            Some(request) => request,
            None => match waiting.recv().await {
                Some(request) => *request,
                None => return,
            },
        };
        inner.renewals.is_collecting.store(true, Ordering::Relaxed);
        let collected = Deadline::after(COLLECT_WINDOW);
        let mut is_awaited = first.responder.is_some();
        let mut count = first.leases.len();
        let mut batch = vec![first];
        while let Some(next) = match is_awaited {
            true => waiting.try_recv().ok(),
            false => collected.limit(waiting.recv()).await.ok().flatten(),
        } {
            is_awaited |= next.responder.is_some();
            count += next.leases.len();
            if count > RENEW_LEASES_MAX {
                carried = Some(*next);
                break;
            }
            batch.push(*next);
        }
        inner.renewals.is_collecting.store(false, Ordering::Relaxed);
        // Boxed: most ranges have no leases, and all have this task.
        Box::pin(renew_batch(&inner, batch)).await;
        if is_awaited && count + waiting.len() < LARGE_BATCH {
            pauses.after_entry(&waiting).await;
        }
    }
}

async fn renew_batch(inner: &ReplicaState, batch: Vec<RenewalRequest>) {
    let leases = batch.iter().flat_map(|r| r.leases.iter().map(|lease| lease.0)).collect();
    let command = Command::single(Operation::Renew(Renew { leases }));
    let proposed = inner.proposer.submit(&command, Deadline::after(PROPOSAL_MAX)).await;
    let renewed = proposed.and_then(|committed| {
        let point = committed.point;
        let term = committed.term;
        let epoch = committed.epoch;
        match committed.outcomes.into_iter().next() {
            Some(Outcome::Renewed(renewals)) => Ok(Renewed { renewals, point, term, epoch }),
            Some(Outcome::Refused(Refusal::Suspended)) => Err(ProposeError::Suspended),
            _ => Err(ProposeError::Unknown(
                "the range returned an unexpected response to a lease renewal",
            )),
        }
    });
    inner.renewals.attempted(&batch);
    let mut offset = 0;
    for RenewalRequest { leases, responder } in batch {
        let part = renewed.as_ref().map_err(Clone::clone).map(|all| {
            let renewals = all.renewals.iter().skip(offset).take(leases.len()).copied().collect();
            Renewed { renewals, ..*all }
        });
        offset += leases.len();
        if let Some(responder) = responder {
            // The caller may have given up.
            let _ = responder.send(part);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lease(ttl_ms: u64, expires_at_ms: u64) -> LeaseInfo {
        let (is_stale, has_ended) = (false, false);
        LeaseInfo { id: LeaseId(1), ttl_ms, expires_at_ms, attached: 0, is_stale, has_ended }
    }

    /// Returns the response at range time `now_ms` without an entry.
    fn at_once(lease: &LeaseInfo, now_ms: u64, applied_ms: u64) -> Option<Renewal> {
        RenewalAge::of(lease, now_ms)?.renewal(lease, now_ms, applied_ms)
    }

    #[test]
    fn what_is_left_is_never_more_than_the_log_holds_whatever_the_applied_clock() {
        for applied_ms in [900, 1_000, 1_050, 2_000] {
            let renewal = at_once(&lease(1_000, 2_000), 1_050, applied_ms).unwrap();
            assert!(renewal.expires_at_ms - applied_ms.min(1_050) == 950);
            assert!(renewal.expires_at_ms <= 2_000);
        }
    }

    #[test]
    fn a_lease_is_fresh_for_a_tenth_of_its_time_and_half_a_second_at_most() {
        let is_fresh = |ttl_ms, age_ms: u64| {
            let granted_ms = 10_000;
            let now_ms = granted_ms + age_ms;
            at_once(&lease(ttl_ms, granted_ms + ttl_ms), now_ms, now_ms).is_some()
        };
        assert!(is_fresh(1_000, 100) && !is_fresh(1_000, 101));
        assert!(is_fresh(60_000, 500) && !is_fresh(60_000, 501));
        assert!(!is_fresh(1_000, 1_000) && !is_fresh(1_000, 5_000), "it may have expired");
    }

    #[test]
    fn a_lease_is_due_before_it_is_no_longer_fresh_and_earlier_where_others_are_collected() {
        let is_due =
            |age_ms, others| RenewalAge::of(&lease(60_000, 60_000), age_ms).unwrap().is_due(others);
        assert!(!is_due(350, false) && is_due(351, false));
        assert!(!is_due(175, true) && is_due(176, true));
    }
}
