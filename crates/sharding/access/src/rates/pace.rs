//! The arithmetic of one limit of a keyspace, operations or bytes, on one node.
//!
//! Amounts are kept as the time that they take at the whole limit. Unlike in a [`TokenBucket`], a
//! debt is paid off at a speed that changes: the node's *share* of the limit.
//!
//! Shares are max-min fair. A node assumes that it could use the whole limit. Peers that need less
//! than an equal part keep their demand, and the rest is divided equally. For example, beside peers
//! that report 10 % and 60 %, a node takes 45 %. The second peer does the same.
//!
//! A peer that is unreachable or runs an earlier release reports nothing, and counts as idle. So no
//! request waits for another node, and each side of a partition may use the whole limit.

use std::time::Duration;

use holdfast_env::TokenBucket;

/// The debt up to which operations are admitted without waiting.
pub(super) const BURST: Duration = Duration::from_millis(100);
/// Largest debt above [`BURST`]. More is forgiven, so that one response cannot stop a keyspace for
/// hours.
const DEBT_MAX: Duration = Duration::from_secs(60);
/// The time over which demand is averaged.
const DEMAND_WINDOW: Duration = Duration::from_secs(1);
/// The whole limit. Shares and demands are in millionths.
const WHOLE: u32 = 1_000_000;

/// The state of one limit.
pub(super) struct Pace {
    pub unit: &'static str,
    /// The limit; 0 means none.
    pub per_second: u64,
    share: u32,
    debt: Duration,
    /// The reservations of operations in flight, which were added to the debt provisionally.
    reserved: Duration,
    /// The cost of returned pages that is not paid off. `advance` limits it to the debt.
    page_debt: Duration,
    /// The known cost of the waiting operations.
    pub queued: Duration,
    /// The sum of all charges, which decays over [`DEMAND_WINDOW`].
    recent: Duration,
}

impl Pace {
    pub fn new(unit: &'static str, per_second: u64) -> Self {
        let zero = Duration::ZERO;
        Self {
            unit,
            per_second,
            share: WHOLE,
            debt: zero,
            reserved: zero,
            page_debt: zero,
            queued: zero,
            recent: zero,
        }
    }

    /// Returns the time that `amount` takes at the whole limit.
    pub fn cost(&self, amount: u64) -> Duration {
        TokenBucket::cost(amount.into(), self.per_second.into()).min(BURST + DEBT_MAX)
    }

    /// Pays off debt for the time that has passed.
    pub fn advance(&mut self, elapsed: Duration) {
        let paid = self.paid_in(elapsed);
        self.debt = self.debt.saturating_sub(paid);
        self.page_debt = self.page_debt.saturating_sub(paid).min(self.debt);
        let kept_nanos = DEMAND_WINDOW.saturating_sub(elapsed).as_nanos();
        let recent_nanos = self.recent.as_nanos() * kept_nanos / DEMAND_WINDOW.as_nanos();
        self.recent = Duration::from_nanos(u64::try_from(recent_nanos).unwrap_or(u64::MAX));
    }

    fn paid_in(&self, time: Duration) -> Duration {
        time.saturating_mul(self.share) / WHOLE
    }

    pub fn charge(&mut self, amount: u64) {
        self.add(self.cost(amount), BURST + DEBT_MAX + self.reserved);
    }

    /// Charges no more than leaves the next operation without a wait.
    pub fn charge_within_burst(&mut self, amount: u64) {
        self.add(self.cost(amount), BURST);
    }

    fn add(&mut self, cost: Duration, debt_max: Duration) {
        let cost = cost.min(debt_max.saturating_sub(self.debt));
        self.debt += cost;
        self.recent += cost;
    }

    /// Adds `amount` to the debt until the result is passed to [`Pace::refund`].
    pub fn reserve(&mut self, amount: u64) -> Duration {
        self.reserve_cost(self.cost(amount))
    }

    /// Like [`Pace::reserve`], but delays the next operation by no more than `delay_max`.
    pub fn reserve_at_most(&mut self, amount: u64, delay_max: Duration) -> Duration {
        let cost_max = (BURST + self.paid_in(delay_max)).saturating_sub(self.debt);
        self.reserve_cost(self.cost(amount).min(cost_max))
    }

    fn reserve_cost(&mut self, cost: Duration) -> Duration {
        self.debt += cost;
        self.reserved += cost;
        cost
    }

    /// Returns the time until earlier pages are paid off, and puts a page of `amount` behind them;
    /// `None` if that is longer than `patience`, or if their cost would be partly forgiven. The
    /// amount must have been charged. A page that fits into the burst does not wait.
    pub fn schedule_page(&mut self, amount: u64, patience: Duration) -> Option<Duration> {
        let cost = self.cost(amount);
        if cost <= BURST {
            return Some(Duration::ZERO);
        }
        let wait = self.time_to_pay(self.page_debt);
        if wait > patience || !wait.is_zero() && self.page_debt + cost > BURST + DEBT_MAX {
            return None;
        }
        self.page_debt += cost;
        Some(wait)
    }

    pub fn refund(&mut self, reserved: Duration) {
        self.debt = self.debt.saturating_sub(reserved);
        self.reserved -= reserved;
    }

    /// Whether an operation may be admitted now.
    pub fn is_open(&self) -> bool {
        self.debt <= BURST
    }

    /// Returns the time until an operation may be admitted, if no reservation is refunded.
    pub fn wait(&self) -> Duration {
        self.time_to_pay(self.debt)
    }

    /// Returns the least wait of an operation behind others that cost `ahead`.
    pub fn wait_min(&self, ahead: Duration) -> Duration {
        self.time_to_pay(self.debt.saturating_sub(self.reserved) + ahead)
    }

    fn time_to_pay(&self, debt: Duration) -> Duration {
        debt.saturating_sub(BURST).saturating_mul(WHOLE) / self.share
    }

    /// Returns the part of the limit that this node asks for: its recent use and its backlog.
    pub fn demand(&self) -> u32 {
        let wanted = self.recent + self.debt.saturating_sub(self.reserved) + self.queued;
        let demand = wanted.as_nanos() * u128::from(WHOLE) / DEMAND_WINDOW.as_nanos();
        u32::try_from(demand).unwrap_or(WHOLE).min(WHOLE)
    }

    /// Takes the share that is fair beside peers with these `demands`.
    pub fn share_with(&mut self, demands: impl Iterator<Item = u32>) {
        let mut demands: Vec<u32> = demands.collect();
        demands.sort_unstable();
        let mut left = WHOLE;
        let mut nodes = u32::try_from(demands.len() + 1).unwrap_or(WHOLE);
        for demand in demands {
            if demand >= left / nodes {
                break;
            }
            left -= demand;
            nodes -= 1;
        }
        self.share = (left / nodes).max(1);
    }
}
