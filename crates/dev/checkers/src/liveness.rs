//! Checks that a cluster makes progress while its faults allow it.
//!
//! * [`Tenure`]: no term rises while a leader has had a quorum for two seconds.
//! * [`Progress`]: while at most one node is faulty, requests through every other node succeed
//!   within five seconds, plus the time that a node takes to notice that its disk hangs.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::check::Finding;

/// The time with a quorum after which a leader must not be deposed.
pub const ESTABLISHED: Duration = Duration::from_secs(2);
/// The longest time for which a request may fail while at most one node is faulty.
pub const STALL_MAX: Duration = Duration::from_secs(5);
/// The longest time until two nodes are connected after a fault: an attempt that times out, a
/// pause, and one that succeeds.
const RECONNECT_MAX: Duration = Duration::from_millis(2_500);
/// The time for which a node waits for its disk before it gives its leaderships away.
const DISK_PATIENCE: Duration = Duration::from_secs(5);

/// The terms of one range.
#[derive(Clone, Copy, Debug, Default)]
pub struct Tenure {
    term: u64,
    /// The time since which the leader of that term has had a quorum.
    since: Option<Duration>,
}

impl Tenure {
    /// Notes the highest term of any replica, and the term of a leader that has had a quorum since
    /// the previous call and is not transferring its leadership.
    ///
    /// # Errors
    /// [`Finding`]: the term of an established leader is no longer the highest.
    pub fn note(&mut self, now: Duration, term: u64, led: Option<u64>) -> Result<(), Finding> {
        let is_led = led == Some(self.term);
        let since = self.since.filter(|_| is_led);
        if term <= self.term {
            self.since = since.or(is_led.then_some(now));
            return Ok(());
        }
        let before = std::mem::replace(self, Self { term, since: None }).term;
        match since.map(|since| now - since).filter(|tenure| *tenure >= ESTABLISHED) {
            None => Ok(()),
            Some(tenure) => Err(Finding::Violation(format!(
                "term {term} began although the leader of term {before} had a quorum for {tenure:?}"
            ))),
        }
    }
}

/// The faults of a cluster at one moment. Nodes are numbered from 0.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Faults {
    /// The nodes whose process or disk is faulty.
    pub nodes: BTreeSet<usize>,
    /// The pairs of nodes whose link is slow, or broken in at least one direction.
    pub links: BTreeSet<(usize, usize)>,
    /// Whether the disk of one of the faulty nodes is slow or hangs.
    pub has_slow_disk: bool,
}

impl Faults {
    /// Whether `leader` and the voters that it reaches are healthy, and a majority of `voters`.
    pub fn leave_quorum(&self, leader: usize, voters: &[usize]) -> bool {
        let is_cut = |node| self.links.contains(&(leader, node));
        let is_cut = |node| is_cut(node) || self.links.contains(&(node, leader));
        let reached = voters.iter().filter(|node| !self.nodes.contains(node) && !is_cut(**node));
        !self.nodes.contains(&leader) && 2 * reached.count() > voters.len()
    }

    /// Whether all faults can be attributed to `node`.
    fn are_of(&self, node: usize) -> bool {
        self.nodes.iter().all(|faulty| *faulty == node)
            && self.links.iter().all(|(a, b)| *a == node || *b == node)
    }

    /// Whether requests through `node` must succeed: there is no fault, or all faults are those of
    /// one other node. Either end of a single broken link may be the faulty one.
    fn spare(&self, node: usize) -> bool {
        let ends = self.links.iter().flat_map(|(a, b)| [a, b]);
        let mut suspects = self.nodes.iter().chain(ends);
        *self == Self::default() || (!self.are_of(node) && suspects.any(|one| self.are_of(*one)))
    }
}

/// The faults whose effect may last, because nodes take time to connect again.
#[derive(Clone, Debug, Default)]
pub struct RecentFaults {
    /// The last time at which each node, and each link, was faulty.
    nodes: BTreeMap<usize, Duration>,
    links: BTreeMap<(usize, usize), Duration>,
}

impl RecentFaults {
    /// Notes the current faults.
    pub fn note(&mut self, now: Duration, faults: &Faults) {
        self.nodes.extend(faults.nodes.iter().map(|node| (*node, now)));
        self.links.extend(faults.links.iter().map(|link| (*link, now)));
    }

    /// Returns the faults that are present, or have ended a moment ago.
    pub fn at(&self, now: Duration) -> Faults {
        fn recent<T: Copy + Ord>(all: &BTreeMap<T, Duration>, now: Duration) -> BTreeSet<T> {
            all.iter().filter(|(_, at)| now - **at < RECONNECT_MAX).map(|(one, _)| *one).collect()
        }
        Faults {
            nodes: recent(&self.nodes, now),
            links: recent(&self.links, now),
            ..<_>::default()
        }
    }
}

/// The requests that have not succeeded yet.
#[derive(Clone, Debug, Default)]
pub struct Progress {
    /// The time of the first attempt and the last error, by node and range.
    pub pending: BTreeMap<(usize, u64), (Duration, String)>,
    faults: Faults,
    /// The time of the last change of the faults.
    since: Duration,
}

impl Progress {
    /// Notes the current faults.
    ///
    /// # Errors
    /// [`Finding`]: a request has failed for too long under these faults.
    pub fn note(&mut self, now: Duration, faults: &Faults) -> Result<(), Finding> {
        if self.faults != *faults {
            (self.faults, self.since) = (faults.clone(), now);
        }
        let limit = STALL_MAX + DISK_PATIENCE * u32::from(faults.has_slow_disk);
        for ((node, range), (began, error)) in &self.pending {
            if now.saturating_sub(self.since.max(*began)) > limit && faults.spare(*node) {
                return Err(Finding::Violation(format!(
                    "requests for range {range} through n{} have failed for {limit:?}, \
                     with nothing but {faults:?} (counted from 0): {error}",
                    node + 1
                )));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Notes, once a second, the highest term and that of a leader with a quorum.
    fn terms(notes: &[(u64, Option<u64>)]) -> Result<(), Finding> {
        let mut tenure = Tenure::default();
        let mut notes = (0..).map(Duration::from_secs).zip(notes);
        notes.try_for_each(|(now, (term, led))| tenure.note(now, *term, *led))
    }

    #[test]
    fn term_may_rise_only_without_an_established_leader() {
        let led = (1, Some(1));
        assert!(terms(&[(1, None), led, led, (2, Some(1))]).is_err());
        assert!(terms(&[(1, None), led, (2, Some(1))]).is_ok());
        assert!(terms(&[(1, None), led, led, (2, None)]).is_ok());
        assert!(terms(&[(1, None), led, led, (1, None), led, (2, Some(1))]).is_ok());
    }

    /// Whether requests through node 0 may fail for `seconds` under these faults.
    fn may_stall(seconds: u64, nodes: &[usize], links: &[(usize, usize)]) -> bool {
        let (nodes, links) = (nodes.iter().copied().collect(), links.iter().copied().collect());
        let faults = Faults { nodes, links, has_slow_disk: false };
        let mut progress = Progress::default();
        progress.pending.insert((0, 1), (Duration::ZERO, String::new()));
        [10, 10 + seconds].iter().all(|at| progress.note(Duration::from_secs(*at), &faults).is_ok())
    }

    #[test]
    fn healthy_node_must_serve_within_five_seconds_while_one_other_is_faulty() {
        assert!(may_stall(5, &[1], &[]));
        assert!(!may_stall(6, &[], &[]) && !may_stall(6, &[1], &[]));
        assert!(!may_stall(6, &[], &[(0, 1), (1, 2)]) && !may_stall(6, &[], &[(1, 2)]));
        assert!(may_stall(6, &[0], &[]) && may_stall(6, &[], &[(0, 1)]));
        assert!(may_stall(6, &[1, 2], &[]) && may_stall(6, &[2], &[(0, 1)]));
    }

    #[test]
    fn fault_counts_until_the_nodes_can_have_connected_again() {
        let faults = Faults { nodes: [2].into(), links: [(0, 1)].into(), has_slow_disk: false };
        let mut recent = RecentFaults::default();
        recent.note(Duration::from_secs(1), &faults);
        recent.note(Duration::from_secs(2), &Faults::default());
        assert_eq!(recent.at(Duration::from_secs(3)), faults);
        assert_eq!(recent.at(Duration::from_secs(4)), Faults::default());
    }

    #[test]
    fn leader_has_a_quorum_if_it_reaches_a_healthy_majority() {
        let faults = Faults { nodes: [2].into(), links: [(0, 3)].into(), has_slow_disk: false };
        assert!(faults.leave_quorum(0, &[0, 1, 2]));
        assert!(!faults.leave_quorum(2, &[0, 1, 2]) && !faults.leave_quorum(3, &[0, 2, 3]));
    }
}
