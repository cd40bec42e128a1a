//! Shortens an automatic history that is about to exceed the quota on retained bytes.
//!
//! The *budget* of a history is what the live data and the leases leave of that quota. A history
//! that has used three quarters of it is compacted down to half of it. For example, with a quota of
//! 100 MiB and 20 MiB of live data, the history stays between 40 and 60 MiB.
//!
//! The ranges of a keyspace share the budget by the width of their spans. A leader therefore needs
//! no current sizes of the other ranges to know how much to keep.

use std::collections::BTreeMap;
use std::time::Duration;

use holdfast_model::{KeyspaceId, Span};
use holdfast_runtime::Deadline;

use super::Quotas;

/// Shortest time between two log lines about the history of one keyspace.
const LOG_INTERVAL: Duration = Duration::from_secs(600);

impl Quotas {
    /// Makes the ranges that this node leads shorten their history where that is due.
    /// `logged_until` has the keyspaces for which that was logged recently.
    pub(super) fn shorten_histories(&self, logged_until: &mut BTreeMap<KeyspaceId, Deadline>) {
        logged_until.retain(|_, until| !until.has_passed());
        for hosted in self.context.registry.hosted().values() {
            let id = hosted.range.keyspace;
            let Some(usage) = self.usage(id) else { continue };
            let is_disk_low = self.yields_disk_space(hosted);
            let disk_quota = if is_disk_low { usage.disk_quota_bytes() } else { 0 };
            let quotas = [usage.quota_retained_bytes, disk_quota];
            let Some(quota) = quotas.into_iter().filter(|quota| *quota > 0).min() else { continue };
            let budget = quota.saturating_sub(usage.fixed_bytes());
            let reader = hosted.replica.reader();
            let Some(own) = reader.counted() else { continue };
            let share = u128::from(budget) * own.span.width() / Span::ALL.width();
            let share = u64::try_from(share).unwrap_or(budget);
            let is_due = usage.compactable_bytes > budget / 4 * 3
                && own.history_bytes > share / 4 * 3
                && hosted.leads()
                && !reader.is_suspended();
            if !is_due {
                continue;
            }
            hosted.replica.shorten_history(share / 2);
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
