//! Rate limits of keyspaces, in operations and bytes per second.
//!
//! A keyspace with a limit has one [`Budget`] on each node. An operation leaves a *debt* there: the
//! time that it takes at the limit. While the debt is too large, further operations wait in a
//! queue. For example, at 100 operations per second, a batch of 60 delays the next one by 0.5 s.
//!
//! Nodes report their demand to each other, and each pays off its debt with only its share of the
//! limit. So the limit holds for the cluster, however the requests are spread (`pace.rs`).
//!
//! The size of a response is known only afterwards. An operation therefore *reserves* the size that
//! recent responses of its kind had, until it is charged. Otherwise all waiting reads would be
//! admitted at once.
//!
//! A *page* of a scan of several ranges may wait long for one of them, so its reservation delays
//! others only briefly. Many slow pages can thus be in progress together. Each is held back at its
//! end until the pages that were complete before it are paid off. Time that has paid off a
//! reservation is credited with its refund, since the keyspace could not use it.
//!
//! Invariants:
//! * Operations are admitted in the order of their arrival.
//! * An operation is rejected only if the queue is full, or if it cannot be served in time. A
//!   reservation delays others, but is no reason to reject them early. A complete page is also
//!   rejected if it and the pages before it exceed the largest debt.

mod budget;
mod pace;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::{ArcSwap, Guard};
use holdfast_model::{ClusterMap, KeyspaceId, RangeId, Revision};
use holdfast_wire::peer::v1::RateDemand;

pub use budget::{Admitted, Budget, OperationKind, RateExceeded};

/// The inputs of budgets from the rest of the node.
pub trait RateEnvironment: Send + Sync {
    /// Returns the time of a monotonic clock.
    fn now(&self) -> Duration;

    /// Returns the demands for `keyspace` that other nodes have reported.
    fn peer_demands(&self, keyspace: KeyspaceId) -> Vec<RateDemand>;
}

/// The budgets of all keyspaces with a rate.
pub struct RateLimits {
    environment: Arc<dyn RateEnvironment>,
    budgets: ArcSwap<Budgets>,
    /// The last revision of the cluster map (the list of nodes, keyspaces and ranges) in which no
    /// keyspace was found to have a rate limit.
    none_at: AtomicU64,
}

/// The budgets as of one revision of the map.
#[derive(Default)]
struct Budgets {
    revision: Revision,
    keyspaces: BTreeMap<KeyspaceId, Arc<Budget>>,
    ranges: BTreeMap<RangeId, Arc<Budget>>,
}

impl RateLimits {
    /// Creates the limits of one node.
    pub fn new(environment: Arc<dyn RateEnvironment>) -> Self {
        Self { environment, budgets: ArcSwap::default(), none_at: AtomicU64::new(0) }
    }

    /// Whether the map of this revision is known to have no rate.
    #[inline]
    pub fn are_unlimited(&self, map: Revision) -> bool {
        self.none_at.load(Ordering::Acquire) == map.0
    }

    /// Returns the budget of the keyspace of `range`; `None` if that has no rate.
    pub fn of(&self, map: &ClusterMap, range: RangeId) -> Option<Arc<Budget>> {
        let mut known = self.budgets.load();
        if known.revision != map.revision {
            let next = Arc::new(self.budgets_of(map, &known));
            self.budgets.store(next.clone());
            known = Guard::from_inner(next);
        }
        if known.ranges.is_empty() {
            self.none_at.store(map.revision.0, Ordering::Release);
        }
        known.ranges.get(&range).cloned()
    }

    /// Returns this node's demands, ordered by keyspace. Idle keyspaces are left out.
    pub fn demands(&self) -> Vec<RateDemand> {
        self.budgets.load().keyspaces.values().filter_map(|budget| budget.demand()).collect()
    }

    /// Returns the budgets of `map`. Keyspaces with unchanged limits keep their `known` budgets.
    fn budgets_of(&self, map: &ClusterMap, known: &Budgets) -> Budgets {
        let mut next = Budgets { revision: map.revision, ..Budgets::default() };
        for keyspace in map.keyspaces.values().filter(|keyspace| keyspace.limits.has_rate()) {
            let budget = match known.keyspaces.get(&keyspace.id) {
                Some(known) if known.is_for(keyspace) => known.clone(),
                _ => Arc::new(Budget::new(keyspace, self.environment.clone())),
            };
            for range in map.ranges_of(&keyspace.name).unwrap_or_default() {
                next.ranges.insert(range.id, budget.clone());
                // The *child*, the new range of a split, serves requests before the map lists it as
                // a range of its own.
                next.ranges.extend(range.child.as_ref().map(|child| (child.id, budget.clone())));
            }
            next.keyspaces.insert(keyspace.id, budget);
        }
        next
    }
}
