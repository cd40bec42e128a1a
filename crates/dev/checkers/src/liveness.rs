//! Rules for liveness checks: when a cluster must keep its Raft leaders and serve requests,
//! although some nodes or links are faulty.
//!
//! * [`Tenure`] checks that no new term starts once a leader has had a quorum for two seconds.
//! * [`Faults`] computes the nodes on which a request can rely.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::check::Finding;

/// The time with a quorum after which a leader must not be deposed.
pub const ESTABLISHED: Duration = Duration::from_secs(2);
/// The longest time for which a request may fail while a fast majority can commit.
pub const STALL_MAX: Duration = Duration::from_secs(5);
/// The longest time until two nodes are connected after a fault: an attempt that times out, a
/// pause, and one that succeeds.
const RECONNECT_MAX: Duration = Duration::from_millis(2_500);

/// The current Raft term of one range, and how long its leader has had a quorum.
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

    /// Returns the nodes, out of `nodes`, on which requests sent to node `entry` can rely; `None`
    /// if such requests need not succeed.
    ///
    /// Broken links must be a clean partition, or all belong to one other node, which is then left
    /// out. Either end of a single broken link may be the faulty one.
    pub fn working_with(&self, entry: usize, nodes: usize) -> Option<Vec<usize>> {
        let is_healthy = |node: &usize| !self.nodes.contains(node);
        let healthy = || (0..nodes).filter(is_healthy);
        let links = || self.links.iter().filter(|(a, b)| is_healthy(a) && is_healthy(b));
        let explains = |node: usize| links().all(|(a, b)| *a == node || *b == node);
        if !is_healthy(&entry) || (links().next().is_some() && explains(entry)) {
            return None;
        }
        let is_cut = |a, b| self.links.contains(&(a, b)) || self.links.contains(&(b, a));
        let (far, near): (Vec<usize>, _) = healthy().partition(|node| is_cut(entry, *node));
        let is_apart = |a: &usize| healthy().all(|b| is_cut(*a, b) == far.contains(&b));
        if near.iter().all(is_apart) {
            return Some(near);
        }
        let suspect = healthy().find(|node| explains(*node))?;
        Some(healthy().filter(|node| *node != suspect).collect())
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

    /// Returns the nodes of five on which requests through node 0 can rely.
    fn working(nodes: &[usize], links: &[(usize, usize)]) -> Option<Vec<usize>> {
        let (nodes, links) = (nodes.iter().copied().collect(), links.iter().copied().collect());
        Faults { nodes, links, has_slow_disk: false }.working_with(0, 5)
    }

    #[test]
    fn requests_rely_on_the_healthy_nodes_of_their_own_side() {
        assert_eq!(working(&[], &[]), Some(vec![0, 1, 2, 3, 4]));
        assert_eq!(working(&[1, 2], &[]), Some(vec![0, 3, 4]));
        let partition = [(0, 3), (1, 3), (2, 3), (0, 4), (1, 4), (2, 4)];
        assert_eq!(working(&[], &partition), Some(vec![0, 1, 2]));
        assert_eq!(working(&[4], &[(0, 1), (1, 2)]), Some(vec![0, 2, 3]));
    }

    #[test]
    fn requests_need_not_succeed_through_a_suspect_or_across_unrelated_broken_links() {
        assert_eq!(working(&[0], &[]), None);
        assert_eq!(working(&[], &[(0, 1)]), None);
        assert_eq!(working(&[], &[(1, 2), (3, 4)]), None);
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
