//! Collects the reasons why ranges (shards) wait for a replica move or a split, from the statuses
//! of all nodes.
//!
//! A reason comes from the range's own leader, or from the leader of range 0. That range stores the
//! cluster's metadata, and its leader plans the moves and splits of all ranges.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_wire::v1::StatusResponse;

/// Returns why each range waits: the reason for its move, followed by the one for its split.
///
/// If several nodes give a reason for the same thing, that of the range's leader counts, since it
/// is closer to the obstacle than the node that plans for all ranges. Reasons from a deposed
/// leader, which is partitioned and only believes that it leads, are outdated and ignored.
pub fn waits<'a>(
    statuses: impl Iterator<Item = &'a StatusResponse> + Clone,
) -> BTreeMap<u64, String> {
    // The highest Raft term in which any node claims to lead each range.
    let mut latest: BTreeMap<u64, u64> = BTreeMap::new();
    for (range, term) in statuses.clone().flat_map(terms_led) {
        latest.entry(range).and_modify(|known| *known = term.max(*known)).or_insert(term);
    }
    let mut reasons = BTreeMap::new();
    for status in statuses {
        let led = terms_led(status);
        let is_deposed = |range| led.get(&range).is_some_and(|term| latest[&range] > *term);
        let mut listed = BTreeSet::new();
        for wait in &status.waits {
            let subject = (wait.range_id, wait.concerns_split());
            let counts = if led.contains_key(&wait.range_id) {
                !is_deposed(wait.range_id)
            } else {
                !is_deposed(0) && !reasons.contains_key(&subject)
            };
            if listed.insert(subject) && counts {
                reasons.insert(subject, wait.reason.as_str());
            }
        }
    }
    let mut by_range: BTreeMap<u64, Vec<&str>> = BTreeMap::new();
    for ((range, _), reason) in reasons {
        by_range.entry(range).or_default().push(reason);
    }
    by_range.into_iter().map(|(range, reasons)| (range, reasons.join("; "))).collect()
}

/// Returns the terms of the ranges that a node believes it leads.
fn terms_led(status: &StatusResponse) -> BTreeMap<u64, u64> {
    let led = status.replicas.iter().filter(|replica| replica.role == "leader");
    led.map(|replica| (replica.range_id, replica.term)).collect()
}
