//! Balances the leaders of ranges (shards) by request rate, and decides which measured rates to
//! trust.
//!
//! Each range runs on one *reactor*, a thread of its node. A leader moves if its reactor and node
//! are much busier than those of another replica.
//!
//! Measurements are noisy, so no decision uses them directly. Decisions use the *record*, one
//! measurement that is stored in the cluster's metadata. It is replaced only after some reactor's
//! rate has differed from it by a factor of 1.5 for a while ([`TrafficChangeDetector`]).
//!
//! Balancing comes to rest under a steady load. Measurements within 20 % of that load never differ
//! by that factor, wherever the leaders are, so the record stays constant. Each replica move lowers
//! a measure of imbalance that does not depend on leaders, so the moves stop. The desired leaders
//! depend only on the record and on the replicas, so the leader transfers then stop too.
//!
//! Load is counted in requests, because those of a range are the same on any node. Its CPU time
//! depends on its neighbors, so each move would change the figures that it was based on.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use holdfast_model::{NodeId, RangeId};
use holdfast_ring::Placement;

/// The time for which a record must be outdated before it is replaced. A measurement covers up to
/// 70 s, so the next record has nothing from before the change.
const OUTDATED_MIN: Duration = Duration::from_secs(75);
/// The difference in a reactor's requests per second that never matters.
const RATE_IGNORED: u64 = 250;
/// The most passes over all ranges in search of better leaders. Few are needed.
const PASSES_MAX: usize = 16;

/// The load of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    /// The requests per second of each range that has any.
    pub rates: BTreeMap<RangeId, u32>,
    /// The number of reactors of each node. Any other node counts as the smallest of these.
    pub reactors: BTreeMap<NodeId, u32>,
}

/// Decides when the recorded [`Traffic`] is replaced.
#[derive(Clone, Copy, Debug, Default)]
pub struct TrafficChangeDetector {
    /// The time since which the record has been outdated.
    since: Option<Duration>,
}

/// The requests per second that leaders serve.
struct LeaderRates<'a> {
    traffic: &'a Traffic,
    by_node: BTreeMap<NodeId, u64>,
    by_reactor: BTreeMap<(NodeId, usize), u64>,
}

/// Returns the index of the reactor that runs `range` on a node with `count` reactors.
pub fn reactor_of(range: RangeId, count: usize) -> usize {
    usize::try_from(range.0 % count.max(1) as u64).unwrap_or_default()
}

impl Traffic {
    /// Changes `leaders` until no range would have a seventh less pressure on another `healthy`
    /// node that has one of its replicas (see `placement`). The result is the same on every
    /// machine.
    ///
    /// The pressure on a range is the mean of two rates: that of its reactor, and that of its node
    /// per reactor. This is a congestion game with linear costs, so each change lowers a potential:
    /// the sum of rate × (pressure + pressure if it were alone on its node) over all ranges.
    pub fn balance_leaders(
        &self,
        leaders: &mut BTreeMap<RangeId, NodeId>,
        placement: &Placement,
        healthy: &BTreeSet<NodeId>,
    ) {
        let mut served = LeaderRates::new(self, leaders);
        let mut busiest_first = Vec::from_iter(&self.rates);
        busiest_first.sort_by_key(|(_, rate)| Reverse(**rate));
        for _ in 0..PASSES_MAX {
            let mut is_settled = true;
            for &(range, &rate) in &busiest_first {
                let Some(leader) = leaders.get_mut(range) else { continue };
                let able = placement.get(range).into_iter().flatten();
                let able = able.filter(|node| healthy.contains(node));
                let best = able.map(|node| (served.pressure(*range, *node, rate), *node)).min();
                if let Some((pressure, node)) = best
                    && pressure + pressure / 6 + RATE_IGNORED < served.pressure(*range, *leader, 0)
                {
                    served.add(*range, *leader, -i64::from(rate));
                    served.add(*range, node, i64::from(rate));
                    *leader = node;
                    is_settled = false;
                }
            }
            if is_settled {
                return;
            }
        }
    }

    fn reactors_of(&self, node: NodeId) -> usize {
        let known = self.reactors.get(&node).or_else(|| self.reactors.values().min());
        known.map_or(1, |count| (*count).max(1) as usize)
    }
}

impl TrafficChangeDetector {
    /// Records a measurement, and returns whether it should replace the record. A record is
    /// outdated while it is off by more than a factor of 1.5 for any reactor, given the current
    /// `leaders`.
    pub fn observe(
        &mut self,
        recorded: &Traffic,
        measured: &Traffic,
        leaders: &BTreeMap<RangeId, NodeId>,
        now: Duration,
    ) -> bool {
        let recorded = LeaderRates::new(recorded, leaders);
        let measured = LeaderRates::new(measured, leaders);
        let is_outdated = recorded.far_exceeds(&measured) || measured.far_exceeds(&recorded);
        self.since = is_outdated.then(|| self.since.unwrap_or(now));
        self.since.is_some_and(|since| now >= since + OUTDATED_MIN)
    }
}

impl<'a> LeaderRates<'a> {
    fn new(traffic: &'a Traffic, leaders: &BTreeMap<RangeId, NodeId>) -> Self {
        let mut served = Self { traffic, by_node: BTreeMap::new(), by_reactor: BTreeMap::new() };
        for (range, rate) in &traffic.rates {
            if let Some(leader) = leaders.get(range) {
                served.add(*range, *leader, i64::from(*rate));
            }
        }
        served
    }

    fn add(&mut self, range: RangeId, node: NodeId, rate: i64) {
        let reactor = (node, reactor_of(range, self.traffic.reactors_of(node)));
        let of_reactor = self.by_reactor.entry(reactor).or_default();
        for sum in [self.by_node.entry(node).or_default(), of_reactor] {
            *sum = sum.saturating_add_signed(rate);
        }
    }

    /// Returns the pressure on `range` at `node` if `more` requests per second arrive for it there.
    fn pressure(&self, range: RangeId, node: NodeId, more: u32) -> u64 {
        let reactors = self.traffic.reactors_of(node);
        let rate = |sum: Option<&u64>| sum.copied().unwrap_or_default() + u64::from(more);
        let of_reactor = rate(self.by_reactor.get(&(node, reactor_of(range, reactors))));
        of_reactor.midpoint(rate(self.by_node.get(&node)) / reactors as u64)
    }

    fn far_exceeds(&self, other: &Self) -> bool {
        self.by_reactor.iter().any(|(reactor, rate)| {
            let other = other.by_reactor.get(reactor).copied().unwrap_or_default();
            *rate > other + other / 2 + RATE_IGNORED
        })
    }
}
