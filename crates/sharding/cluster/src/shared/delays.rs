//! Finds the nodes whose commits would be much slower than another's.
//!
//! Every node publishes its *delays*: the time of its syncs and of its round trips to the others.
//! A commit needs the leader's sync, and a round trip and a sync of enough followers for a quorum.
//! A voter is *slow* in a range if that would take over twice as long as with another voter as the
//! leader, plus [`DIFFERENCE_MIN`]. Of three nodes, that gives:
//!
//! | fault | commit led by A, B, C | slow |
//! |---|---|---|
//! | C is 160 ms away | 0, 0, 160 ms | C |
//! | C syncs in 1 s | 0, 0, 1 s | C |
//! | B and C sync in 1 s | 1 s, 1 s, 1 s | none |
//!
//! All nodes must reach the same conclusion, or they would transfer leaders back and forth. So the
//! hysteresis is in the published delays (see [`DampedDelay`]), and the conclusion is a function of
//! them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use holdfast_model::NodeId;
use holdfast_runtime::Backoff;
use holdfast_wire::peer::v1::{self as wire, delays::Link};
use holdfast_wire::v1::RoundTrip;

/// Difference between two commit times that is never worth a transfer.
const DIFFERENCE_MIN: Duration = Duration::from_millis(50);
/// Time for which a node must have been slow. Nodes notice a shared fault at different times.
const CONFIRMED_AFTER: Duration = Duration::from_secs(5);
/// Shortest delay that is published. In a fast cluster, nodes have nothing to send or compute.
const DELAY_MIN: Duration = Duration::from_millis(10);
/// Time for which a measurement must stay low before the delay follows it.
const HOLD_MIN: Duration = Duration::from_secs(30);
/// The longest such time. It doubles whenever a delay returns within [`RELAPSE`].
const HOLD_MAX: Duration = Duration::from_secs(240);
/// A delay that rises again within this time after it fell counts as recurring.
const RELAPSE: Duration = Duration::from_secs(60);

/// A delay that rises at once, falls late, and ignores small changes.
#[derive(Clone, Copy, Debug)]
struct DampedDelay {
    delay: Duration,
    /// The time since which all measurements were clearly lower, and the highest of them.
    low: Option<(Duration, Duration)>,
    /// The time at which the delay last fell.
    fell_at: Option<Duration>,
    /// The time for which measurements must stay low.
    hold: Backoff,
}

impl Default for DampedDelay {
    fn default() -> Self {
        let hold = Backoff::new(HOLD_MIN, HOLD_MAX);
        Self { delay: Duration::ZERO, low: None, fell_at: None, hold }
    }
}

impl DampedDelay {
    /// Takes a measurement, and returns the delay in milliseconds.
    fn update(&mut self, measured: Duration, now: Duration) -> u32 {
        let measured = if measured < DELAY_MIN { Duration::ZERO } else { measured };
        let low = self.low.take();
        if measured > self.delay * 5 / 4 {
            self.delay = measured;
            // A load that slows down whichever node leads must not chase the leaders around.
            if let Some(fell_at) = self.fell_at.take() {
                if now < fell_at + RELAPSE {
                    self.hold.advance();
                } else {
                    self.hold.reset();
                }
            }
        } else if measured < self.delay * 2 / 3 {
            let (since, peak) = low.unwrap_or((now, measured));
            if now < since + self.hold.peek() {
                self.low = Some((since, peak.max(measured)));
            } else {
                (self.delay, self.fell_at) = (peak, Some(now));
            }
        }
        u32::try_from(self.delay.as_millis()).unwrap_or(u32::MAX)
    }
}

/// The delays that this node publishes.
#[derive(Debug, Default)]
pub(super) struct OwnDelays {
    sync: DampedDelay,
    /// The round trip to each node, and its jitter.
    links: BTreeMap<u64, [DampedDelay; 2]>,
}

impl OwnDelays {
    /// Takes the current measurements, and returns what is to be published.
    pub(super) fn update(
        &mut self,
        sync: Duration,
        round_trips: &[RoundTrip],
        now: Duration,
    ) -> wire::Delays {
        self.links.retain(|id, _| round_trips.iter().any(|trip| trip.node_id == *id));
        let links = round_trips.iter().map(|&RoundTrip { node_id, time_us, min_us }| {
            let [time, jitter] = self.links.entry(node_id).or_default();
            let round_trip_ms = time.update(Duration::from_micros(time_us), now);
            let excess = Duration::from_micros(time_us.saturating_sub(min_us));
            Link { node_id, round_trip_ms, jitter_ms: jitter.update(excess, now) }
        });
        let links = links.filter(|link| link.round_trip_ms > 0).collect();
        wire::Delays { sync_ms: self.sync.update(sync, now), links }
    }
}

/// The delays of the nodes that publish any, at one moment.
#[derive(Debug, Default, PartialEq)]
struct Published(BTreeMap<NodeId, wire::Delays>);

impl Published {
    /// Returns a figure of the link between two nodes: the higher one of its ends.
    fn link(&self, one: NodeId, other: NodeId, figure: fn(&Link) -> u32) -> Duration {
        let ends = [(one, other), (other, one)].into_iter();
        let ends = ends.filter_map(|(from, to)| {
            self.0.get(&from)?.links.iter().find(|link| link.node_id == to.0).map(figure)
        });
        Duration::from_millis(ends.max().unwrap_or(0).into())
    }

    /// Estimates the commit time under `leader`. `trip` selects the figure to use for each link.
    fn commit(
        &self,
        leader: NodeId,
        voters: &BTreeSet<NodeId>,
        trip: fn(&Link) -> u32,
    ) -> Duration {
        let sync = |node| Duration::from_millis(self.0.get(&node).map_or(0, |d| d.sync_ms).into());
        let acknowledged = voters.iter().map(|node| self.link(leader, *node, trip) + sync(*node));
        let mut acknowledged: Vec<Duration> = acknowledged.collect();
        acknowledged.sort_unstable();
        acknowledged.get(voters.len() / 2).copied().unwrap_or_default().max(sync(leader))
    }

    /// With `ignores_distance`, only the jitter of the node's links counts against it.
    fn is_slow(&self, node: NodeId, voters: &BTreeSet<NodeId>, ignores_distance: bool) -> bool {
        let whole: fn(&Link) -> u32 = |link| link.round_trip_ms;
        let own = self.commit(node, voters, if ignores_distance { |l| l.jitter_ms } else { whole });
        // A node of an older version is not comparable: it would seem to have no delays.
        let mut others = voters.iter().filter(|other| self.0.contains_key(other));
        own > DIFFERENCE_MIN
            && others.any(|other| own > 2 * self.commit(*other, voters, whole) + DIFFERENCE_MIN)
    }
}

/// The published delays of the last [`CONFIRMED_AFTER`], each with the time it was last seen.
#[derive(Clone, Debug)]
pub(super) struct Delays(VecDeque<(Duration, Arc<Published>)>);

impl Delays {
    pub(super) fn new(now: Duration) -> Self {
        Self([(now, Arc::default())].into())
    }

    pub(super) fn update(&mut self, published: BTreeMap<NodeId, wire::Delays>, now: Duration) {
        match self.0.back_mut() {
            Some((seen, latest)) if latest.0 == published => *seen = now,
            _ => self.0.push_back((now, Arc::new(Published(published)))),
        }
        self.0.retain(|(seen, _)| now < *seen + CONFIRMED_AFTER);
    }

    /// Whether any node has a delay, and has had one for long enough to be slow.
    pub(super) fn exist(&self) -> bool {
        let is_delayed = |delays: &wire::Delays| delays.sync_ms > 0 || !delays.links.is_empty();
        self.0.iter().all(|(_, published)| published.0.values().any(is_delayed))
    }

    /// Whether `node` is slow among `voters`. If the operator wants it to lead, its distance is
    /// ignored, but not its packet loss or its disk.
    pub(super) fn is_slow(&self, node: NodeId, voters: &BTreeSet<NodeId>, is_wanted: bool) -> bool {
        self.0.iter().all(|(_, published)| published.is_slow(node, voters, is_wanted))
    }

    /// Returns the time that retransmissions and queues add to a round trip between two nodes.
    pub(super) fn jitter(&self, [one, other]: [NodeId; 2]) -> Duration {
        let latest = self.0.back().map(|(_, latest)| latest.link(one, other, |l| l.jitter_ms));
        latest.unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Returns the delays of nodes 1, 2, … with `syncs`, and `links` of (from, to, time, jitter).
    fn published(syncs: &[u32], links: &[(u64, u64, u32, u32)]) -> Published {
        let of = |(id, &sync_ms): (u64, &u32)| {
            let own = links.iter().filter(|link| link.0 == id);
            let link = |&(_, node_id, round_trip_ms, jitter_ms)| Link {
                node_id,
                round_trip_ms,
                jitter_ms,
            };
            (NodeId(id), wire::Delays { sync_ms, links: own.map(link).collect() })
        };
        Published((1..).zip(syncs).map(of).collect())
    }

    fn slow(published: &Published, voters: &[u64]) -> Vec<u64> {
        let set = voters.iter().copied().map(NodeId).collect();
        voters.iter().copied().filter(|id| published.is_slow(NodeId(*id), &set, false)).collect()
    }

    #[test]
    fn a_node_is_slow_only_if_another_would_commit_much_faster() {
        let of = |syncs: [u32; 3], links: &[_]| slow(&published(&syncs, links), &[1, 2, 3]);
        assert_eq!(of([0, 0, 1_000], &[]), [3]);
        assert_eq!(of([0; 3], &[(1, 3, 160, 0), (3, 2, 160, 0)]), [3]);
        assert_eq!(of([0, 0, 45], &[]), [0; 0], "below the floor");
        assert_eq!(of([0, 1_000, 1_000], &[]), [0; 0], "every quorum has a slow disk");
        assert_eq!(of([500, 600, 1_000], &[]), [0; 0]);
        assert_eq!(of([0; 3], &[(1, 3, 160, 0)]), [0; 0], "both have a fast follower");
    }

    #[test]
    fn the_voters_of_each_range_decide_which_site_is_distant() {
        let links = [1, 2, 3].map(|near| [(near, 4, 160, 0), (near, 5, 160, 0)]).concat();
        let sites = published(&[0; 5], &links);
        assert_eq!(slow(&sites, &[1, 2, 4]), [4]);
        assert_eq!(slow(&sites, &[1, 4, 5]), [1]);
    }

    #[test]
    fn a_wanted_leader_may_be_distant_but_not_lossy() {
        let voters = [1, 2, 3].map(NodeId).into();
        for (jitter, is_slow) in [(0, false), (150, true)] {
            let delays = published(&[0; 3], &[(3, 1, 160, jitter), (3, 2, 160, jitter)]);
            assert_eq!(delays.is_slow(NodeId(3), &voters, true), is_slow);
        }
    }

    #[test]
    fn nodes_that_publish_nothing_do_not_seem_faster() {
        assert_eq!(slow(&published(&[1_000], &[]), &[1, 2, 3]), [0; 0]);
    }

    #[test]
    fn a_fault_that_all_nodes_share_makes_none_slow_although_one_notices_first() {
        let voters = [1, 2, 3].map(NodeId).into();
        for (others_notice_at, expected) in [(14, None), (60, Some(14))] {
            let mut delays = Delays::new(Duration::ZERO);
            let slow_from = (1..30).find(|second| {
                let sync = |from| if *second >= from { 1_000 } else { 0 };
                let syncs = [sync(others_notice_at), sync(others_notice_at), sync(10)];
                delays.update(published(&syncs, &[]).0, *second * SECOND);
                delays.is_slow(NodeId(3), &voters, false)
            });
            assert_eq!(slow_from, expected);
        }
    }

    /// Returns the seconds at which the delay changes, with its values, in 20 minutes.
    fn changes(measured_ms: impl Fn(u32, u32) -> u64) -> Vec<(u32, u32)> {
        let (mut held, mut delay) = (DampedDelay::default(), 0);
        let changes = (0..1_200).filter_map(|second| {
            let measured = Duration::from_millis(measured_ms(second, delay));
            let before = std::mem::replace(&mut delay, held.update(measured, second * SECOND));
            (before != delay).then_some((second, delay))
        });
        changes.collect()
    }

    #[test]
    fn a_delay_ignores_noise_and_falls_after_a_recovery() {
        let noisy = |second: u32, _| match second {
            0..100 => [200, 0, 240, 150, 3][second as usize % 5],
            _ => 2,
        };
        assert_eq!(changes(noisy), [(0, 200), (129, 0)]);
    }

    #[test]
    fn a_delay_that_returns_whenever_the_node_leads_is_held_ever_longer() {
        let changes = changes(|_, delay| if delay == 0 { 200 } else { 0 });
        let falls: Vec<u32> = changes.iter().filter(|c| c.1 == 0).map(|c| c.0).collect();
        assert_eq!(falls, [31, 93, 215, 457, 699, 941, 1_183]);
    }
}
