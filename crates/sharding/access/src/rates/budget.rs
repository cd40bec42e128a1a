//! The queue in which the operations of one keyspace wait for its rate limit on this node.
//!
//! Only the first waiter watches the clock. Any task that finds the debt low enough admits as many
//! waiters as fit, so that throughput does not depend on how fast tasks wake each other.
//!
//! Amounts are pairs of a number of operations and their bytes.

use std::collections::BTreeMap;
use std::ops::DerefMut;
use std::sync::Arc;
use std::time::Duration;

use holdfast_env::lock::Mutex;
use holdfast_model::{KeyspaceDescriptor, KeyspaceId, KeyspaceLimits};
use holdfast_runtime::{Deadline, timeout};
use holdfast_wire::peer::v1::RateDemand;
use tokio::sync::Notify;

use super::RateEnvironment;
use super::pace::{BURST, Pace};

/// Maximum number of operations of one keyspace that wait on a node.
pub(super) const WAITERS_MAX: usize = 4_096;
/// Smallest reservation of a scan, since a large one may follow many small ones.
const SCAN_BYTES_MIN: u64 = 1 << 20;
/// Longest time for which the reservation of a page delays the next operation.
const PAGE_DELAY_MAX: Duration = Duration::from_millis(100);
/// Interval at which the node's share is computed from the demands of its peers.
const SHARE_INTERVAL: Duration = Duration::from_millis(100);

/// The part of a keyspace's rate that this node admits.
pub struct Budget {
    id: KeyspaceId,
    keyspace: String,
    limits: KeyspaceLimits,
    environment: Arc<dyn RateEnvironment>,
    /// A lock, since operations arrive on all reactors.
    state: Mutex<State>,
}

/// A class of operations whose responses have similar sizes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OperationKind {
    Write,
    /// A read of single keys.
    Lookup,
    /// A read of any number of keys in one range.
    Scan,
    /// A page of a scan of several ranges. It must pass [`Budget::schedule_page`] too.
    Page,
}

/// An admitted operation. It reserves bytes for its response, so keep it until that is charged.
pub struct Admitted {
    budget: Arc<Budget>,
    reserved: Duration,
    /// Whether it was in the queue, so that earlier checks may be outdated.
    pub has_waited: bool,
}

/// The limit for which an operation was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RateExceeded {
    /// The unit of the rate: operations or bytes.
    pub unit: &'static str,
    pub per_second: u64,
    /// The time after which a retry may succeed.
    pub wait: Duration,
}

struct State {
    operations: Pace,
    bytes: Pace,
    advanced_at: Duration,
    shared_at: Option<Duration>,
    /// The moving average of the response sizes of each [`OperationKind`].
    response_bytes: [u64; 4],
    /// The waiting operations, by ticket number.
    queue: BTreeMap<u64, Waiter>,
    /// The reservations of waiters that are admitted, but have not run since.
    admitted: BTreeMap<u64, Duration>,
    next_ticket: u64,
}

struct Waiter {
    kind: OperationKind,
    amounts: [u64; 2],
    /// Notified when it is admitted, or is first and should check its wait again.
    wake: Arc<Notify>,
}

/// A waiter's entry in the queue, which it leaves when this is dropped.
struct QueueTicket<'a> {
    budget: &'a Budget,
    number: u64,
}

impl Budget {
    pub(super) fn new(of: &KeyspaceDescriptor, environment: Arc<dyn RateEnvironment>) -> Self {
        let state = Mutex::new(State {
            operations: Pace::new("operations", of.limits.operations_per_second),
            bytes: Pace::new("bytes", of.limits.bytes_per_second),
            advanced_at: Duration::ZERO,
            shared_at: None,
            response_bytes: [0; 4],
            queue: BTreeMap::new(),
            admitted: BTreeMap::new(),
            next_ticket: 0,
        });
        Self { id: of.id, keyspace: of.name.clone(), limits: of.limits, environment, state }
    }

    /// Whether `keyspace` still has the name and the limits of this budget.
    pub(super) fn is_for(&self, keyspace: &KeyspaceDescriptor) -> bool {
        self.keyspace == keyspace.name && self.limits == keyspace.limits
    }

    /// Returns the name of the keyspace.
    pub fn keyspace(&self) -> &str {
        &self.keyspace
    }

    /// Admits an operation and charges its `amounts`, unless it would have to wait.
    pub fn try_admit(self: &Arc<Self>, kind: OperationKind, amounts: [u64; 2]) -> Option<Admitted> {
        let mut state = self.current_state();
        let is_free = state.queue.is_empty() && state.is_open();
        let reserved = is_free.then(|| state.admit(kind, amounts))?;
        Some(Admitted { budget: self.clone(), reserved, has_waited: false })
    }

    /// Waits behind earlier operations until this one is admitted, and charges its `amounts`. A
    /// quarter of the time until `deadline` is left for its execution. Cancel safe.
    ///
    /// # Errors
    /// [`RateExceeded`], as soon as it is known that the wait is longer, or if the queue is full.
    pub async fn admit(
        self: &Arc<Self>,
        kind: OperationKind,
        amounts: [u64; 2],
        deadline: Deadline,
    ) -> Result<Admitted, RateExceeded> {
        let patience = Deadline::after(patience_until(deadline));
        let wake = Arc::new(Notify::new());
        let waiter = Waiter { kind, amounts, wake: wake.clone() };
        let number = self.current_state().join(waiter, patience.remaining())?;
        let ticket = QueueTicket { budget: self, number };
        loop {
            let pause = {
                let mut state = self.current_state();
                state.admit_waiters();
                if let Some(reserved) = state.admitted.remove(&ticket.number) {
                    return Ok(Admitted { budget: self.clone(), reserved, has_waited: true });
                }
                state.pause_of(ticket.number, patience.remaining())?
            };
            let _ = timeout(pause, wake.notified()).await;
        }
    }

    /// Charges for an operation that was served without being admitted.
    pub fn charge(&self, [operations, bytes]: [u64; 2]) {
        let mut state = self.current_state();
        state.operations.charge(operations);
        state.bytes.charge(bytes);
    }

    /// Charges for an operation that is exempt from the limit. It takes only what is left of the
    /// burst, so that deletions cannot stop everything else.
    pub fn charge_exempt(&self, [operations, bytes]: [u64; 2]) {
        let mut state = self.current_state();
        state.operations.charge_within_burst(operations);
        state.bytes.charge_within_burst(bytes);
    }

    /// Charges for a response, from whose size later reservations are estimated.
    pub fn charge_response(&self, kind: OperationKind, bytes: u64) {
        let mut state = self.current_state();
        state.bytes.charge(bytes);
        let average = &mut state.response_bytes[kind as usize];
        *average = average.midpoint(bytes);
    }

    /// Returns the time for which a complete page is held back, so that the pages before it are
    /// paid off. `bytes` were read and charged for it.
    ///
    /// # Errors
    /// [`RateExceeded`] if it cannot be returned in time, or only above the limit.
    pub fn schedule_page(&self, bytes: u64, deadline: Deadline) -> Result<Duration, RateExceeded> {
        let pace = &mut self.current_state().bytes;
        pace.schedule_page(bytes, patience_until(deadline)).ok_or_else(|| {
            let wait = pace.wait_min(pace.queued);
            RateExceeded { unit: pace.unit, per_second: pace.per_second, wait }.with_pause()
        })
    }

    /// Returns the demand to report to other nodes; `None` if there is none.
    pub(super) fn demand(&self) -> Option<RateDemand> {
        let demand_of = |state: &State| {
            let operations_millionths = state.operations.demand();
            let bytes_millionths = state.bytes.demand();
            let keyspace_id = self.id.0;
            (operations_millionths > 0 || bytes_millionths > 0).then_some(RateDemand {
                keyspace_id,
                operations_millionths,
                bytes_millionths,
            })
        };
        // An idle keyspace stays idle as time passes, and needs no share.
        demand_of(&self.state.lock())?;
        demand_of(&self.current_state())
    }

    /// Locks the state, and brings its debts and shares up to date.
    fn current_state(&self) -> impl DerefMut<Target = State> {
        let mut state = self.state.lock();
        let now = self.environment.now();
        let elapsed = now.saturating_sub(std::mem::replace(&mut state.advanced_at, now));
        state.operations.advance(elapsed);
        state.bytes.advance(elapsed);
        if state.shared_at.is_none_or(|at| now.saturating_sub(at) >= SHARE_INTERVAL) {
            state.shared_at = Some(now);
            let peers = self.environment.peer_demands(self.id);
            state.operations.share_with(peers.iter().map(|peer| peer.operations_millionths));
            state.bytes.share_with(peers.iter().map(|peer| peer.bytes_millionths));
        }
        state
    }
}

impl State {
    fn is_open(&self) -> bool {
        self.operations.is_open() && self.bytes.is_open()
    }

    /// Charges an operation, and returns the reservation for its response.
    fn admit(&mut self, kind: OperationKind, [operations, bytes]: [u64; 2]) -> Duration {
        self.operations.charge(operations);
        self.bytes.charge(bytes);
        let expected = self.response_bytes[kind as usize];
        match kind {
            OperationKind::Write | OperationKind::Lookup => self.bytes.reserve(expected),
            OperationKind::Scan => self.bytes.reserve(expected.max(SCAN_BYTES_MIN)),
            OperationKind::Page => {
                self.bytes.reserve_at_most(expected.max(SCAN_BYTES_MIN), PAGE_DELAY_MAX)
            }
        }
    }

    /// Appends a waiter that may wait for `patience`, and returns its ticket number.
    fn join(&mut self, waiter: Waiter, patience: Duration) -> Result<u64, RateExceeded> {
        let exceeded = self.exceeded(true);
        if exceeded.wait > patience || self.queue.len() >= WAITERS_MAX {
            return Err(exceeded.with_pause());
        }
        let [operations, bytes] = waiter.amounts;
        self.operations.queued += self.operations.cost(operations);
        self.bytes.queued += self.bytes.cost(bytes);
        self.next_ticket += 1;
        self.queue.insert(self.next_ticket, waiter);
        Ok(self.next_ticket)
    }

    fn remove(&mut self, number: u64) -> Option<Waiter> {
        let waiter = self.queue.remove(&number)?;
        let [operations, bytes] = waiter.amounts;
        self.operations.queued -= self.operations.cost(operations);
        self.bytes.queued -= self.bytes.cost(bytes);
        Some(waiter)
    }

    fn first(&self) -> Option<u64> {
        self.queue.keys().next().copied()
    }

    fn wake_first(&self) {
        if let Some(first) = self.queue.values().next() {
            first.wake.notify_one();
        }
    }

    /// Admits waiters in order, as long as the debt allows it.
    fn admit_waiters(&mut self) {
        let waiting = self.queue.len();
        while self.is_open()
            && let Some(number) = self.first()
            && let Some(waiter) = self.remove(number)
        {
            let reserved = self.admit(waiter.kind, waiter.amounts);
            self.admitted.insert(number, reserved);
            waiter.wake.notify_one();
        }
        if self.queue.len() < waiting {
            self.wake_first();
        }
    }

    /// Returns the time for which a waiter sleeps, unless it has to give up.
    fn pause_of(&self, number: u64, patience: Duration) -> Result<Duration, RateExceeded> {
        let is_first = self.first() == Some(number);
        let exceeded = self.exceeded(!is_first);
        if patience.is_zero() || is_first && exceeded.wait > patience {
            return Err(exceeded.with_pause());
        }
        if !is_first {
            return Ok(patience);
        }
        // The share may grow meanwhile.
        Ok(self.operations.wait().max(self.bytes.wait()).min(SHARE_INTERVAL).min(patience))
    }

    /// Returns the limit that delays an operation most, and the least wait for it.
    fn exceeded(&self, is_behind_queue: bool) -> RateExceeded {
        let wait_min =
            |pace: &Pace| pace.wait_min(if is_behind_queue { pace.queued } else { Duration::ZERO });
        let rank = |pace: &Pace| (wait_min(pace), pace.wait(), pace.per_second > 0);
        let pace = std::cmp::max_by_key(&self.operations, &self.bytes, |pace| rank(pace));
        RateExceeded { unit: pace.unit, per_second: pace.per_second, wait: wait_min(pace) }
    }

    fn refund(&mut self, reserved: Duration) {
        self.bytes.refund(reserved);
        self.admit_waiters();
        self.wake_first();
    }
}

impl RateExceeded {
    /// Keeps a client from retrying at once behind operations of unknown size.
    fn with_pause(self) -> Self {
        Self { wait: self.wait.max(BURST), ..self }
    }
}

impl Drop for Admitted {
    fn drop(&mut self) {
        if !self.reserved.is_zero() {
            self.budget.current_state().refund(self.reserved);
        }
    }
}

impl Drop for QueueTicket<'_> {
    fn drop(&mut self) {
        let mut state = self.budget.current_state();
        if state.remove(self.number).is_some() {
            state.wake_first();
        } else if let Some(reserved) = state.admitted.remove(&self.number) {
            state.refund(reserved);
        }
    }
}

/// Returns the longest wait of an operation, which leaves a quarter of its time for the rest.
fn patience_until(deadline: Deadline) -> Duration {
    deadline.remaining() / 4 * 3
}
