//! Reports cross-range transactions that keep keys locked for too long.
//!
//! A *range* is a shard. The *home* range of a transaction decides its outcome. Each other range
//! prepares a *part*, which locks its keys until the outcome is known there. The range's leader
//! *resolves* a part by fetching the outcome from the home, and the part is *blocked* while that
//! fails.
//!
//! `Health` reports the status and the problems of this node, and `registry.hosted()` returns its
//! replicas.

use std::time::Duration;

use holdfast_gateway::{BlockedTransaction, BlockedTransactions};
use holdfast_health::{can_commit, count};
use holdfast_model::RangeId;

use super::Health;

/// The age from which an unresolved part is a problem. An election of its home takes less.
const BLOCKED_AFTER: Duration = Duration::from_secs(2);

impl Health {
    /// Sets the source of the blocked parts. It belongs to the gateway (the node's request router),
    /// which is created later.
    pub fn attach(&self, blocked: BlockedTransactions) {
        self.blocked.get_or_init(|| blocked);
    }

    /// Returns the number of parts of transactions in the ranges that this node leads.
    pub fn prepared_transactions(&self) -> usize {
        let hosted = self.context.registry.hosted();
        let led = hosted.values().filter(|hosted| hosted.leads());
        led.map(|hosted| hosted.replica.reader().parts().len()).sum()
    }

    /// Returns the age of the oldest part that this node has failed to resolve, or zero.
    pub fn blocked_for(&self) -> Duration {
        self.blocked_transactions().iter().map(|(_, part)| part.age).max().unwrap_or_default()
    }

    /// Describes the oldest blocked transaction. Every user sees it, so it names no key.
    pub(super) fn blocked_transaction(&self) -> Option<String> {
        let mut blocked = self.blocked_transactions();
        blocked.retain(|(_, part)| part.age >= BLOCKED_AFTER);
        let (RangeId(range), part) = blocked.iter().max_by_key(|(_, part)| part.age)?;
        let cause = match part.home {
            Some(home) if !can_commit(self.availability_of(home)) => {
                format!("range {}, which decides it, has no quorum; restore its nodes", home.0)
            }
            Some(RangeId(home)) => format!("it waits for range {home}: {}", part.cause),
            None => part.cause.clone(),
        };
        let others = match blocked.len() - 1 {
            0 => String::new(),
            others => format!(" (also in {})", count(others, "other range")),
        };
        Some(format!(
            "access to some keys of range {range} is blocked by a transaction that began {} s \
             ago{others}: {cause}",
            part.age.as_secs()
        ))
    }

    fn blocked_transactions(&self) -> Vec<(RangeId, BlockedTransaction)> {
        let Some(blocked) = self.blocked.get() else { return Vec::new() };
        let hosted = self.context.registry.hosted();
        let led = hosted.iter().filter(|(_, one)| one.replica.reader().has_parts() && one.leads());
        led.filter_map(|(range, _)| Some((*range, blocked.of(*range)?))).collect()
    }
}
