//! Shortens an automatic history that is about to exceed the quota on retained bytes.
//!
//! The *budget* of a history is what the live data and the leases leave of that quota. A history
//! that has used three quarters of it is compacted down to half of it. For example, with a quota of
//! 100 MiB and 20 MiB of live data, the history stays between 40 and 60 MiB.
//!
//! The ranges of a keyspace share the budget by max-min fairness: all get the same *cap*, and what
//! the small histories leave unused raises it. A compaction down to the cap does not change it,
//! so a leader with outdated sizes of the other ranges does not cut its own history repeatedly.

use std::collections::BTreeMap;
use std::time::Duration;

use holdfast_gateway::api::Usage;
use holdfast_model::KeyspaceId;
use holdfast_runtime::Deadline;

use super::sizes::SpanSizes;
use super::{Pressure, Quotas};

/// Shortest time between two log lines about the history of one keyspace.
const LOG_INTERVAL: Duration = Duration::from_secs(600);

/// The caps on the history of each range of a keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Shortening {
    /// The quota that demands it.
    quota: u64,
    /// A history above this size is compacted.
    above_bytes: u64,
    /// The size to which it is compacted.
    keep_bytes: u64,
}

impl Quotas {
    /// Makes the ranges that this node leads shorten their history where that is due.
    /// `logged_until` has the keyspaces for which that was logged recently.
    pub(super) fn shorten_histories(&self, logged_until: &mut BTreeMap<KeyspaceId, Deadline>) {
        logged_until.retain(|_, until| !until.has_passed());
        // The usages and the sizes must be from the same measurement.
        let _measuring = self.measuring.lock();
        let sizes = self.sizes.load();
        let mut due = BTreeMap::new();
        for hosted in self.context.registry.hosted().values() {
            let id = hosted.range.keyspace;
            let (Some(usage), Some(sizes)) = (self.usage(id), sizes.get(&id)) else { continue };
            let is_disk_low = self.pressure(id) >= Some(Pressure::ShortensHistory);
            let shortening =
                *due.entry(id).or_insert_with(|| Shortening::due(usage, sizes, is_disk_low));
            let Some(Shortening { quota, above_bytes, keep_bytes }) = shortening else { continue };
            let reader = hosted.replica.reader();
            let is_too_large = reader.counted().is_some_and(|own| own.history_bytes > above_bytes);
            if !is_too_large || !hosted.leads() || reader.is_suspended() {
                continue;
            }
            hosted.replica.shorten_history(keep_bytes);
            logged_until.entry(id).or_insert_with(|| {
                tracing::warn!(
                    keyspace = self.context.map.peek().keyspace_with_id(id).map(|it| &*it.name),
                    quota,
                    is_disk_low,
                    "the history is shortened to keep the keyspace within its quota"
                );
                Deadline::after(LOG_INTERVAL)
            });
        }
    }
}

impl Shortening {
    /// Returns the caps of a keyspace, if its history has to be shortened.
    fn due(usage: Usage, sizes: &SpanSizes, is_disk_low: bool) -> Option<Self> {
        let disk_quota = if is_disk_low { usage.disk_quota_bytes() } else { 0 };
        let quotas = [usage.quota_retained_bytes, disk_quota];
        let quota = quotas.into_iter().filter(|quota| *quota > 0).min()?;
        let budget = quota.saturating_sub(usage.fixed_bytes());
        if usage.compactable_bytes <= budget / 4 * 3 {
            return None;
        }
        // The files of a range that is not counted yet pass for live data, and leave no budget.
        let mut histories = sizes.histories()?;
        histories.sort_unstable();
        let above_bytes = cap(&histories, budget / 4 * 3);
        Some(Self { quota, above_bytes, keep_bytes: cap(&histories, budget / 2) })
    }
}

/// Returns the highest cap under which the ascending `sizes` add up to at most `total`.
fn cap(sizes: &[u64], mut total: u64) -> u64 {
    for (index, size) in sizes.iter().enumerate() {
        let share = total / (sizes.len() - index) as u64;
        if *size > share {
            return share;
        }
        total -= size;
    }
    u64::MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hot_range_keeps_what_the_others_do_not_use() {
        let mut sizes = [10; 64];
        sizes[63] = 9_000;
        assert_eq!(cap(&sizes, 5_000), 4_370);
        assert_eq!(cap(&sizes, 10_000), u64::MAX);
    }

    #[test]
    fn cap_is_the_same_after_one_range_is_compacted() {
        assert_eq!([[100, 800, 900], [100, 250, 900]].map(|sizes| cap(&sizes, 600)), [250; 2]);
    }
}
