//! The consistent-hashing ring, which chooses the nodes for the replicas of each range (shard).
//!
//! Each node has *tokens*, points on the ring, in proportion to its weight. A range walks clockwise
//! from its own point, and takes the nodes whose tokens it meets. It skips a node that would spread
//! its replicas unevenly over the failure zones, or that already holds 125 % of its *share*, its
//! fair number of replicas.

use std::collections::BTreeMap;

use holdfast_model::limits::WEIGHT_MILLI_MAX;
use holdfast_model::{NodeId, RangeId};
use xxhash_rust::xxh3::xxh3_64;

use crate::Placement;
use crate::shares::{MILLI_PER_REPLICA, Recipient, Zone, shares, zone_shares};

/// Tokens of a node of weight 1.0.
pub const TOKENS_PER_WEIGHT: u64 = 256;

/// Weights are given in thousandths.
const WEIGHT_ONE_MILLI: u64 = 1_000;

/// Maximum number of replicas of a node, as a percentage of its share.
const LOAD_MAX_PERCENT: u64 = 125;

/// A node, as input to the ring.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RingNode {
    pub id: NodeId,
    /// Failure zone; nodes without one are one zone.
    pub zone: String,
    /// Share of the ring in thousandths (1000 = weight 1.0; 0 = drained, holds nothing). More than
    /// [`WEIGHT_MILLI_MAX`] counts as that.
    pub weight_milli: u32,
}

/// A node with tokens.
#[derive(Debug)]
struct Member {
    id: NodeId,
    zone: usize,
    weight: u64,
}

/// The tokens of all nodes that have weight, in ring order.
#[derive(Debug)]
pub struct Ring {
    members: Vec<Member>,
    zones: usize,
    /// (token, member), sorted.
    tokens: Vec<(u64, u32)>,
}

impl Ring {
    /// Builds the ring of `nodes`, in any order; of several nodes with the same id the first is
    /// used. Cost: n log n in the number of tokens.
    pub fn new(nodes: &[RingNode]) -> Self {
        let mut by_id: BTreeMap<NodeId, &RingNode> = BTreeMap::new();
        for node in nodes.iter().filter(|node| node.weight_milli > 0) {
            by_id.entry(node.id).or_insert(node);
        }
        let mut zones: Vec<&str> = by_id.values().map(|node| node.zone.as_str()).collect();
        zones.sort_unstable();
        zones.dedup();
        let member = |node: &&RingNode| Member {
            id: node.id,
            zone: zones.partition_point(|zone| *zone < node.zone.as_str()),
            // Each thousandth costs memory on every node.
            weight: u64::from(node.weight_milli.min(WEIGHT_MILLI_MAX)),
        };
        let members: Vec<Member> = by_id.values().map(member).collect();
        let tokens = tokens_of(&members);
        Self { zones: zones.len(), members, tokens }
    }

    /// Returns the preferred replicas of `ranges`, most preferred first. Each range is given with
    /// its number of replicas; if fewer nodes have weight, it gets one on each of them.
    ///
    /// Ranges are placed in the order of their ids, so that ranges created later do not displace
    /// older ones. Cost: a short walk per replica.
    pub fn place(&self, ranges: &[(RangeId, u32)]) -> Placement {
        let ranges: BTreeMap<RangeId, u32> = ranges.iter().copied().collect();
        let mut loads = Loads::new(self, &ranges);
        ranges.iter().map(|(id, wanted)| (*id, self.replicas(*id, *wanted, &mut loads))).collect()
    }

    fn replicas(&self, range: RangeId, wanted: u32, loads: &mut Loads) -> Vec<NodeId> {
        let wanted = (wanted as usize).min(self.members.len());
        let mut chosen: Vec<usize> = Vec::with_capacity(wanted);
        while chosen.len() < wanted {
            let next = self.next_replica(point(range), &chosen, loads);
            let next = next.expect("a member is eligible until all have a replica");
            loads.held[next] += 1;
            chosen.push(next);
        }
        assert!(self.is_spread(&chosen), "replicas are spread evenly over the zones");
        chosen.into_iter().map(|member| self.members[member].id).collect()
    }

    /// Whether no replica of `chosen` could move to a zone that has at least two fewer.
    fn is_spread(&self, chosen: &[usize]) -> bool {
        let zone = |member: usize| self.members[member].zone;
        let in_zone_of = |one| chosen.iter().filter(|other| zone(**other) == zone(one)).count();
        let most = chosen.iter().copied().map(in_zone_of).max().unwrap_or(0);
        let mut free = (0..self.members.len()).filter(|member| !chosen.contains(member));
        free.all(|member| in_zone_of(member) + 1 >= most)
    }

    /// Returns the first member on the walk from `point` that is below its load limit, and is in a
    /// zone with the fewest replicas so far. If all of those are at their limits, returns the least
    /// loaded one.
    fn next_replica(&self, point: u64, chosen: &[usize], loads: &Loads) -> Option<usize> {
        let zone = |member: &usize| self.members[*member].zone;
        let neighbours =
            |one: &usize| chosen.iter().filter(|other| zone(other) == zone(one)).count();
        let free = (0..self.members.len()).filter(|member| !chosen.contains(member));
        let fewest = free.map(|member| neighbours(&member)).min()?;
        let is_eligible = |member: &usize| neighbours(member) == fewest && !chosen.contains(member);
        let with_capacity = |member: &usize| loads.has_capacity(*member) && is_eligible(member);
        self.walk(point).find(with_capacity).or_else(|| {
            let members = (0..self.members.len()).filter(is_eligible);
            members.min_by_key(|member| loads.overload(*member))
        })
    }

    /// The members whose tokens follow `point` clockwise; a member appears once per token.
    fn walk(&self, point: u64) -> impl Iterator<Item = usize> {
        let start = self.tokens.partition_point(|(token, _)| *token < point);
        let (before, after) = self.tokens.split_at(start);
        after.iter().chain(before).map(|(_, member)| *member as usize)
    }
}

/// Returns all tokens, sorted. A member's tokens depend only on its id and their number, so they
/// stay when its weight changes, and every machine computes the same.
fn tokens_of(members: &[Member]) -> Vec<(u64, u32)> {
    let mut tokens = Vec::new();
    for (index, member) in (0u32..).zip(members) {
        let count = (TOKENS_PER_WEIGHT * member.weight).div_ceil(WEIGHT_ONE_MILLI);
        tokens.extend((0..count as u32).map(|i| (token(member.id, i), index)));
    }
    tokens.sort_unstable();
    tokens
}

/// `xxh3_64(node id as LE u64 ‖ i as LE u32)`.
fn token(node: NodeId, i: u32) -> u64 {
    let mut bytes = [0; 12];
    bytes[..8].copy_from_slice(&node.0.to_le_bytes());
    bytes[8..].copy_from_slice(&i.to_le_bytes());
    xxh3_64(&bytes)
}

/// `xxh3_64(range id as LE u64)`: the start of the walk for a range.
///
/// It is not the start of the range's span: keyspaces of 8 ranges all start at the same 8 points,
/// so all would prefer the same few nodes, and the bound on load would decide everything.
fn point(range: RangeId) -> u64 {
    xxh3_64(&range.0.to_le_bytes())
}

/// The replicas that each member holds so far, and its share.
#[derive(Debug)]
struct Loads {
    held: Vec<u64>,
    /// Share of each member, in thousandths of a replica.
    share: Vec<u64>,
}

impl Loads {
    fn new(ring: &Ring, ranges: &BTreeMap<RangeId, u32>) -> Self {
        let mut share = vec![0; ring.members.len()];
        let weight = |member: usize| ring.members[member].weight;
        let zone = |zone| Zone {
            weight: members_of(ring, zone).map(weight).sum(),
            nodes: members_of(ring, zone).count() as u64,
        };
        let zones: Vec<Zone> = (0..ring.zones).map(zone).collect();
        let wanted: Vec<u64> = ranges.values().map(|wanted| u64::from(*wanted)).collect();
        for (zone, zone_share) in zone_shares(&zones, &wanted).into_iter().enumerate() {
            let members: Vec<usize> = members_of(ring, zone).collect();
            let recipient = |member: &usize| Recipient {
                weight: ring.members[*member].weight,
                min: 0,
                max: ranges.len() as u64 * MILLI_PER_REPLICA,
            };
            let recipients: Vec<Recipient> = members.iter().map(recipient).collect();
            for (member, amount) in members.into_iter().zip(shares(zone_share, &recipients)) {
                share[member] = amount;
            }
        }
        Self { held: vec![0; ring.members.len()], share }
    }

    /// Whether the member may hold one more replica. The bound is rounded up to whole replicas.
    fn has_capacity(&self, member: usize) -> bool {
        let bound = (self.share[member] * LOAD_MAX_PERCENT).div_ceil(100 * MILLI_PER_REPLICA);
        self.held[member] < bound
    }

    /// The member's load relative to its share if it held one more replica, for sorting.
    fn overload(&self, member: usize) -> u64 {
        (self.held[member] + 1) * MILLI_PER_REPLICA * MILLI_PER_REPLICA / self.share[member].max(1)
    }
}

fn members_of(ring: &Ring, zone: usize) -> impl Iterator<Item = usize> {
    (0..ring.members.len()).filter(move |member| ring.members[*member].zone == zone)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_and_points_are_the_golden_vectors() {
        assert_eq!(token(NodeId(1), 0), 0x1ae5_c641_2588_0f18);
        assert_eq!(token(NodeId(1), 255), 0x0237_4135_0a27_02a9);
        assert_eq!(token(NodeId(0xdead_beef), 7), 0x995f_38ff_269f_e0ec);
        assert_eq!(point(RangeId(0)), 0xc77b_3abb_6f87_acd9);
        assert_eq!(point(RangeId(1)), 0x2fbc_5935_64db_792e);
    }

    #[test]
    fn a_heavier_node_keeps_the_tokens_it_had() {
        let node = |weight_milli| RingNode { id: NodeId(7), zone: String::new(), weight_milli };
        let light = Ring::new(&[node(1_000)]).tokens;
        let heavy = Ring::new(&[node(2_500)]).tokens;
        assert_eq!((light.len(), heavy.len()), (256, 640));
        assert!(light.iter().all(|token| heavy.contains(token)));
    }

    #[test]
    fn no_weight_takes_more_tokens_than_the_largest_that_can_be_set() {
        let tokens = |weight_milli| {
            Ring::new(&[RingNode { id: NodeId(7), zone: String::new(), weight_milli }]).tokens
        };
        assert_eq!(tokens(WEIGHT_MILLI_MAX + 1_000).len(), tokens(WEIGHT_MILLI_MAX).len());
    }
}
