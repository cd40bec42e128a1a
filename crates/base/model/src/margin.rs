//! The *margin* of a range (one Raft group): how many of its voters, and which zones, can still
//! fail before it loses its quorum.
//!
//! Placement, readiness, the status and the alerts all derive from it. A voter counts only while it
//! *syncs*, that is, while it persists and acknowledges writes. One that is down, partitioned, hung
//! or corrupt does not.
//!
//! | voters by zone | spare voters | critical zones |
//! |---|---|---|
//! | a, b, c | 1 | none |
//! | a, a, a, b, c | 2 | a |
//! | a, b, c, of which c does not sync | 0 | a and b |
//! | a, b, c, of which only a syncs | no majority | a |

use std::collections::BTreeMap;

/// The failures that a range survives. `Zone` identifies a failure zone; nodes without one share
/// a zone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Margin<Zone> {
    /// The number of voters that can still fail; `None` if fewer than a majority sync.
    pub spare_voters: Option<usize>,
    /// The zones that have voters which sync, and without which no majority does, in order.
    pub critical_zones: Vec<Zone>,
}

impl<Zone: Ord + Clone> Margin<Zone> {
    /// Returns the margin of one set of voters, given the zone of each and whether it syncs.
    pub fn of(voters: impl IntoIterator<Item = (Zone, bool)>) -> Self {
        let mut all = 0;
        let mut syncing = Vec::new();
        for (zone, syncs) in voters {
            all += 1;
            syncing.extend(syncs.then_some(zone));
        }
        syncing.sort_unstable();
        let spare_voters = syncing.len().checked_sub(all / 2 + 1);
        let zones = syncing.chunk_by(|a, b| a == b);
        let critical = zones.filter(|zone| spare_voters.is_none_or(|spare| zone.len() > spare));
        Self { spare_voters, critical_zones: critical.map(|zone| zone[0].clone()).collect() }
    }

    /// Returns the target margin of a keyspace: that of `replicas` voters which all sync, and are
    /// spread as evenly as the nodes allow. `nodes` has the zone of each node.
    pub fn wanted(replicas: usize, nodes: impl IntoIterator<Item = Zone>) -> Self {
        let mut counts = BTreeMap::new();
        let mut ranked = Vec::new();
        for zone in nodes {
            let count = counts.entry(zone.clone()).or_insert(0_usize);
            *count += 1;
            ranked.push((*count, zone));
        }
        ranked.sort_unstable();
        let spread = Self::of(ranked.into_iter().take(replicas).map(|(_, zone)| (zone, true)));
        Self { spare_voters: replicas.checked_sub(replicas / 2 + 1), ..spread }
    }

    /// Returns the margin of a joint configuration, which needs a majority of both sets of voters.
    pub fn joint(mut self, other: Self) -> Self {
        self.spare_voters = self.spare_voters.min(other.spare_voters);
        self.critical_zones.extend(other.critical_zones);
        self.critical_zones.sort_unstable();
        self.critical_zones.dedup();
        self
    }

    /// Whether the range survives the loss of any one zone.
    pub fn survives_any_zone(&self) -> bool {
        self.spare_voters.is_some() && self.critical_zones.is_empty()
    }

    /// Whether this margin is at least as large as `other`, in voters and in zones.
    pub fn covers(&self, other: &Self) -> bool {
        self.spare_voters >= other.spare_voters
            && self.survives_any_zone() >= other.survives_any_zone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One letter for each voter, which is its zone. A capital is a voter that does not sync.
    fn margin(voters: &str) -> Margin<char> {
        Margin::of(voters.chars().map(|zone| (zone.to_ascii_lowercase(), zone.is_lowercase())))
    }

    fn summary(margin: Margin<char>) -> (Option<usize>, String) {
        (margin.spare_voters, margin.critical_zones.into_iter().collect())
    }

    #[test]
    fn only_voters_that_sync_count() {
        assert_eq!(summary(margin("abc")), (Some(1), "".into()));
        assert_eq!(summary(margin("abC")), (Some(0), "ab".into()));
        assert_eq!(summary(margin("aBC")), (None, "a".into()));
        assert_eq!(summary(margin("")), (None, "".into()));
    }

    #[test]
    fn zone_with_more_voters_than_can_be_spared_is_critical() {
        assert_eq!(summary(margin("aabbc")), (Some(2), "".into()));
        assert_eq!(summary(margin("aaabc")), (Some(2), "a".into()));
        assert_eq!(summary(margin("aabc")), (Some(1), "a".into()));
        assert_eq!(summary(margin("aabbC")), (Some(1), "ab".into()));
    }

    #[test]
    fn wanted_margin_has_zone_tolerance_only_if_the_nodes_allow_it() {
        let wanted = |replicas, nodes: &str| summary(Margin::wanted(replicas, nodes.chars()));
        assert_eq!(wanted(5, "aaabbbccc"), (Some(2), "".into()));
        assert_eq!(wanted(5, "aaabc"), (Some(2), "a".into()));
        assert_eq!(wanted(3, "aaabc"), (Some(1), "".into()));
        assert_eq!(wanted(3, "aabb"), (Some(1), "a".into()));
        assert_eq!(wanted(1, "abc"), (Some(0), "a".into()));
    }

    #[test]
    fn joint_configuration_survives_only_what_both_sets_survive() {
        assert_eq!(summary(margin("abc").joint(margin("aaabc"))), (Some(1), "a".into()));
    }

    #[test]
    fn more_voters_do_not_make_up_for_a_critical_zone() {
        assert!(!margin("aaabc").covers(&margin("abc")));
        assert!(margin("aabbc").covers(&margin("abc")));
        assert!(margin("aaaaa").covers(&margin("aaa")));
        assert!(!margin("abc").covers(&margin("aabbc")));
    }
}
