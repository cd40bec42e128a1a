//! Rate limits of keyspaces, in operations and bytes per second.
//!
//! Nodes do not coordinate. Each enforces the share of a limit that corresponds to the ranges
//! (shards) it leads, since hashing spreads keys and their requests evenly. An operation is charged
//! to a [`TokenBucket`] after it has been served, because only then is its size known. So a
//! keyspace may exceed its rate for a moment, and its requests are rejected until that debt is paid
//! off.
//!
//! Example: with a limit of 100 operations per second, a node that leads 2 of 8 ranges admits 25.
//! After a batch of 75, it rejects requests for 2 s: the batch costs 3 s, of which 1 s is the
//! burst.
//!
//! Invariants:
//! * However many operations arrive at once, no more are admitted than the debt can cover.
//! * No debt is longer than `DEBT_MAX`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::{ArcSwap, Guard};
use holdfast_env::TokenBucket;
use holdfast_env::lock::Mutex;
use holdfast_model::{ClusterMap, KeyspaceId, KeyspaceLimits, RangeId, Revision};
use tokio::sync::{Semaphore, SemaphorePermit};

/// The size of the token bucket, as time at the full rate.
const BURST: Duration = Duration::from_secs(1);
/// Longest time for which a keyspace's requests are rejected after large operations.
const DEBT_MAX: Duration = Duration::from_secs(60);
/// Interval at which the ranges that this node leads are counted.
const COUNT_EVERY: Duration = Duration::from_millis(250);

/// The budgets of all keyspaces with a rate.
#[derive(Debug, Default)]
pub struct RateLimits {
    budgets: ArcSwap<Budgets>,
    /// The last revision of the cluster map (the list of nodes, keyspaces and ranges) in which no
    /// keyspace was found to have a rate limit.
    none_at: AtomicU64,
}

/// The budgets as of one revision of the map.
#[derive(Debug, Default)]
struct Budgets {
    revision: Revision,
    keyspaces: BTreeMap<KeyspaceId, Arc<Budget>>,
    ranges: BTreeMap<RangeId, Arc<Budget>>,
}

/// The part of a keyspace's rate that this node admits.
#[derive(Debug)]
pub struct Budget {
    keyspace: String,
    limits: KeyspaceLimits,
    ranges: Vec<RangeId>,
    used: Mutex<Usage>,
    /// One permit, so that only one list of keys is read at a time. Its size is known only
    /// afterwards, so concurrent lists would all be admitted before one is charged.
    lists: Semaphore,
}

/// The usage of a budget.
#[derive(Debug, Default)]
struct Usage {
    operations: TokenBucket,
    bytes: TokenBucket,
    /// The number and the known bytes of the operations in flight.
    in_flight: [u64; 2],
    /// The ranges that this node leads, and when they were counted.
    led: u64,
    counted_at: Option<Duration>,
}

/// An admitted operation, which counts as in flight until this is dropped.
pub struct Admitted {
    budget: Arc<Budget>,
    /// The number of operations, and their bytes.
    amounts: [u64; 2],
}

impl Drop for Admitted {
    fn drop(&mut self) {
        self.budget.end(self.amounts);
    }
}

/// The limit for which an operation was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RateExceeded {
    /// The unit of the rate: operations or bytes.
    pub unit: &'static str,
    pub per_second: u64,
    /// The time until operations are admitted again.
    pub wait: Duration,
}

impl RateLimits {
    /// Whether the map of this revision is known to have no rate.
    #[inline]
    pub fn are_unlimited(&self, map: Revision) -> bool {
        self.none_at.load(Ordering::Acquire) == map.0
    }

    /// Returns the budget of the keyspace of `range`; `None` if that has no rate.
    pub fn of(&self, map: &ClusterMap, range: RangeId) -> Option<Arc<Budget>> {
        let mut known = self.budgets.load();
        if known.revision != map.revision {
            let next = Arc::new(Budgets::of(map, &known));
            self.budgets.store(next.clone());
            known = Guard::from_inner(next);
        }
        if known.ranges.is_empty() {
            self.none_at.store(map.revision.0, Ordering::Release);
        }
        known.ranges.get(&range).cloned()
    }
}

impl Budgets {
    /// Returns the budgets of `map`. Keyspaces that have not changed keep their `known` budgets.
    fn of(map: &ClusterMap, known: &Self) -> Self {
        let mut next = Self { revision: map.revision, ..Self::default() };
        for keyspace in map.keyspaces.values().filter(|keyspace| keyspace.limits.has_rate()) {
            let ranges = map.ranges_of(&keyspace.name).unwrap_or_default();
            // The *child*, the new range of a split, serves requests before the map lists it as a
            // range of its own.
            let children = ranges.iter().filter_map(|range| range.child.as_ref());
            let children: Vec<RangeId> = children.map(|child| child.id).collect();
            let ranges: Vec<RangeId> = ranges.iter().map(|range| range.id).collect();
            let has_same_limits = |known: &&Arc<Budget>| {
                (&known.keyspace, known.limits) == (&keyspace.name, keyspace.limits)
            };
            let budget = match known.keyspaces.get(&keyspace.id).filter(has_same_limits) {
                Some(known) if known.ranges == ranges => known.clone(),
                known => Arc::new(Budget {
                    keyspace: keyspace.name.clone(),
                    limits: keyspace.limits,
                    ranges: ranges.clone(),
                    used: Mutex::new(known.map(|known| known.debt()).unwrap_or_default()),
                    lists: Semaphore::new(1),
                }),
            };
            let charged = ranges.into_iter().chain(children);
            next.ranges.extend(charged.map(|range| (range, budget.clone())));
            next.keyspaces.insert(keyspace.id, budget);
        }
        next
    }
}

impl Budget {
    /// Returns the name of the keyspace.
    pub fn keyspace(&self) -> &str {
        &self.keyspace
    }

    /// Whether the keyspace has a rate of bytes.
    pub fn limits_bytes(&self) -> bool {
        self.limits.bytes_per_second > 0
    }

    /// Waits until no other list of the keyspace is read on this node. The size of a list is known
    /// only afterwards, so lists that ran together would all be admitted before one is charged.
    pub async fn acquire_list_permit(&self) -> Option<SemaphorePermit<'_>> {
        // The semaphore is never closed.
        self.lists.acquire().await.ok()
    }

    /// Admits an operation of at least these amounts if the budget allows it at `now`; it is
    /// in flight until the result is dropped. `led` counts the ranges that this node leads.
    ///
    /// # Errors
    /// [`RateExceeded`]: the keyspace has used up its rate for now.
    pub fn admit(
        self: &Arc<Self>,
        now: Duration,
        amounts: [u64; 2],
        led: impl FnOnce(&[RangeId]) -> u64,
    ) -> Result<Admitted, RateExceeded> {
        self.begin(now, amounts, led)?;
        Ok(Admitted { budget: self.clone(), amounts })
    }

    /// Like [`Budget::admit`], for an operation that is in flight until [`Budget::end`].
    fn begin(
        &self,
        now: Duration,
        [operations, bytes]: [u64; 2],
        led: impl FnOnce(&[RangeId]) -> u64,
    ) -> Result<(), RateExceeded> {
        let used = &mut *self.used.lock();
        let share = self.share(used, now, led);
        let [operations_before, bytes_before] = used.in_flight;
        let KeyspaceLimits { operations_per_second, bytes_per_second, .. } = self.limits;
        let limits = [
            ("operations", operations_per_second, used.operations, operations_before, operations),
            ("bytes", bytes_per_second, used.bytes, bytes_before, bytes),
        ];
        for (unit, per_second, bucket, before, amount) in limits {
            let [ahead, own] = [before, amount].map(|amount| time_of(amount, per_second, share));
            // Debt above the maximum is forgiven, so more would never be paid for. Operations in
            // flight may fail and cost nothing, so the caller need not wait for all of them.
            let is_saturated = ahead.saturating_add(own) > DEBT_MAX
                && bucket.debt(now).saturating_add(ahead) > BURST;
            let least = if is_saturated { BURST } else { Duration::ZERO };
            let wait = bucket.wait(now, BURST).max(least);
            if per_second > 0 && !wait.is_zero() {
                return Err(RateExceeded { unit, per_second, wait });
            }
        }
        used.in_flight =
            [operations_before.saturating_add(operations), bytes_before.saturating_add(bytes)];
        Ok(())
    }

    /// Returns the usage that the keyspace keeps when it gets more ranges.
    fn debt(&self) -> Usage {
        let used = self.used.lock();
        Usage { operations: used.operations, bytes: used.bytes, ..Usage::default() }
    }

    /// Ends an operation that was admitted with these amounts.
    fn end(&self, [operations, bytes]: [u64; 2]) {
        let mut used = self.used.lock();
        let [all_operations, all_bytes] = used.in_flight;
        assert!(operations <= all_operations, "only admitted operations end");
        used.in_flight = [all_operations - operations, all_bytes.saturating_sub(bytes)];
    }

    /// Returns the number of ranges that this node leads, and of all: its share of the rate.
    fn share(
        &self,
        used: &mut Usage,
        now: Duration,
        led: impl FnOnce(&[RangeId]) -> u64,
    ) -> (u64, u64) {
        if used.counted_at.is_none_or(|at| now.saturating_sub(at) >= COUNT_EVERY) {
            // A node that leads none may still serve follower reads.
            (used.led, used.counted_at) = (led(&self.ranges).max(1), Some(now));
        }
        (used.led, self.ranges.len() as u64)
    }

    /// Charges for operations that were served at `now`. `led` counts the ranges that this node
    /// leads. Operations that are not `refusable` take no more than what is left.
    pub fn charge(
        &self,
        now: Duration,
        [operations, bytes]: [u64; 2],
        refusable: bool,
        led: impl FnOnce(&[RangeId]) -> u64,
    ) {
        let used = &mut *self.used.lock();
        let share = self.share(used, now, led);
        let limits = [
            (&mut used.operations, self.limits.operations_per_second, operations),
            (&mut used.bytes, self.limits.bytes_per_second, bytes),
        ];
        let debt_max = BURST + if refusable { DEBT_MAX } else { Duration::ZERO };
        for (bucket, per_second, amount) in limits {
            bucket.charge_up_to(now, time_of(amount, per_second, share), debt_max);
        }
    }
}

/// Returns the time in which `amount` is admitted by a node with this share of the rate: its part,
/// and the whole. No time without a rate.
fn time_of(amount: u64, per_second: u64, (part, whole): (u64, u64)) -> Duration {
    let per_second = u128::from(per_second) * u128::from(part);
    TokenBucket::cost(u128::from(amount) * u128::from(whole), per_second)
}

#[cfg(test)]
mod tests {
    use holdfast_model::{ClusterId, KeyspaceDescriptor, RangeDescriptor, RangeEpoch, Span};

    use super::*;

    fn budget(operations_per_second: u64, bytes_per_second: u64, ranges: u64) -> Budget {
        Budget {
            keyspace: "orders".to_owned(),
            limits: KeyspaceLimits { keys: 0, operations_per_second, bytes_per_second },
            ranges: (0..ranges).map(RangeId).collect(),
            used: Mutex::default(),
            lists: Semaphore::new(1),
        }
    }

    /// Asks whether something is left at `now`.
    fn check(budget: &Budget, now: Duration) -> Result<(), RateExceeded> {
        budget.begin(now, [0, 0], |_| 1)
    }

    /// Sends an operation of 10 bytes each millisecond for `seconds`; returns the admitted ones.
    fn admitted(budget: &Budget, led: u64, seconds: u64) -> u64 {
        let mut admitted = 0;
        for now in (0..seconds * 1_000).map(Duration::from_millis) {
            if budget.begin(now, [1, 10], |_| led).is_ok() {
                budget.charge(now, [1, 10], true, |_| led);
                budget.end([1, 10]);
                admitted += 1;
            }
        }
        admitted
    }

    #[test]
    fn a_node_admits_its_share_of_the_rate_and_a_burst_of_one_second() {
        for (operations, bytes, led, expected) in [
            (100, 0, 8, 100),
            (100, 0, 2, 25),
            (0, 1_000, 8, 100),
            (100, 500, 8, 50),
            (1_000_000, u64::MAX, 8, 1_000),
        ] {
            let found = admitted(&budget(operations, bytes, 8), led, 10);
            let most = (expected * 11 + 1).min(10_000);
            assert!((expected * 10..=most).contains(&found), "{found} of {expected} per second");
        }
    }

    #[test]
    fn a_refusal_names_the_limit_and_when_it_ends() {
        let (budget, now) = (budget(10, 0, 1), Duration::from_secs(7));
        budget.charge(now, [30, 0], true, |_| 1);
        let (unit, wait) = ("operations", Duration::from_secs(2));
        assert_eq!(check(&budget, now), Err(RateExceeded { unit, per_second: 10, wait }));
        assert_eq!(check(&budget, now + wait), Ok(()));
        budget.charge(now + wait, [u64::MAX, 0], true, |_| 1);
        let until = now + wait + DEBT_MAX;
        assert!(check(&budget, until - Duration::from_millis(1)).is_err());
        assert_eq!(check(&budget, until), Ok(()), "no debt lasts longer");
    }

    #[test]
    fn many_operations_at_once_get_no_further_than_one_after_another() {
        let (budget, batch) = (budget(10, 0, 1), [50, 0]);
        let mut operations = 0;
        for now in (0..600).map(Duration::from_secs) {
            let admitted = (0..100).filter(|_| budget.begin(now, batch, |_| 1).is_ok()).count();
            for _ in 0..admitted {
                budget.charge(now, batch, true, |_| 1);
                budget.end(batch);
            }
            operations += 50 * admitted;
        }
        // The last ones are paid for in the minute after that.
        assert!((6_000..=6_610).contains(&operations), "{operations} in 600 seconds");
    }

    #[test]
    fn deletions_leave_nothing_to_others_but_no_debt() {
        let (budget, now) = (budget(10, 0, 1), Duration::from_secs(7));
        budget.charge(now, [1_000, 0], false, |_| 1);
        assert_eq!(check(&budget, now), Ok(()));
        budget.charge(now, [1, 0], true, |_| 1);
        assert!(check(&budget, now).is_err());
        assert_eq!(check(&budget, now + Duration::from_millis(100)), Ok(()));
    }

    #[test]
    fn budgets_outlive_changes_of_the_map_that_do_not_concern_them() {
        let mut map = ClusterMap::new(ClusterId(1), Revision(1));
        let limits = KeyspaceLimits { operations_per_second: 10, ..KeyspaceLimits::default() };
        let keyspace = KeyspaceDescriptor {
            id: KeyspaceId(1),
            name: "orders".into(),
            ranges: 1,
            replication_factor: 1,
            limits,
            ..Default::default()
        };
        map.keyspaces.insert(keyspace.name.clone(), keyspace);
        map.put_range(RangeDescriptor {
            id: RangeId(5),
            keyspace: KeyspaceId(1),
            span: Span::ALL,
            epoch: RangeEpoch(1),
            membership_log: (1, 1),
            replicas: Vec::new(),
            leader: None,
            child: None,
        });
        let rates = RateLimits::default();
        let first = rates.of(&map, RangeId(5)).unwrap();
        assert!(rates.of(&map, RangeId(6)).is_none());
        assert!(!rates.are_unlimited(map.revision), "another range has one");
        map.revision = Revision(2);
        assert!(Arc::ptr_eq(&first, &rates.of(&map, RangeId(5)).unwrap()));
        map.revision = Revision(3);
        map.keyspaces.get_mut("orders").unwrap().limits = KeyspaceLimits::default();
        assert!(rates.of(&map, RangeId(5)).is_none());
        assert!(rates.are_unlimited(Revision(3)) && !rates.are_unlimited(Revision(4)));
    }
}
