//! Division of a total among parts, in proportion to their weights and within their bounds.
//!
//! A node cannot hold two replicas of a range, and the amount of a zone that must (or may not) hold
//! a replica of each range is fixed. The amount that a part cannot take, or must take beyond its
//! weight, is divided among the others by their weights: water-filling.

use std::collections::BTreeMap;

/// Shares are counted in thousandths of a replica.
pub const REPLICA: u64 = 1_000;

/// Binary places of the water level, a fixed-point number.
const LEVEL_BITS: u32 = 24;

/// A part of the total.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Claimant {
    /// Its weight relative to the other parts; not 0.
    pub weight: u64,
    /// Its minimum.
    pub min: u64,
    /// Its maximum.
    pub max: u64,
}

impl Claimant {
    /// The part's amount at water level `level`.
    fn at(&self, level: u128) -> u64 {
        let filled = (u128::from(self.weight) * level) >> LEVEL_BITS;
        let filled = u64::try_from(filled).unwrap_or(u64::MAX);
        filled.clamp(self.min.min(self.max), self.max)
    }
}

/// The nodes of a failure zone that can hold replicas.
#[derive(Clone, Copy, Debug, Default)]
pub struct Zone {
    /// The sum of their weights; not 0.
    pub weight: u64,
    /// Their number.
    pub nodes: u64,
}

/// Returns the share of each zone in units of 1 / [`REPLICA`], if each range has as many replicas
/// as `wanted`, or one on every node. Rounding may add or take one unit.
///
/// Shares follow the weights, as far as the replicas of each range stay spread evenly: of five
/// replicas in three zones, each zone has one or two.
pub fn zone_shares(zones: &[Zone], wanted: &[u64]) -> Vec<u64> {
    let up_to = |level: u64| zones.iter().map(|zone| zone.nodes.min(level)).sum::<u64>();
    let nodes = up_to(u64::MAX);
    let mut ranges_by_replicas: BTreeMap<u64, u64> = BTreeMap::new();
    for replicas in wanted {
        *ranges_by_replicas.entry(nodes.min(*replicas)).or_default() += 1;
    }
    let mut parts: Vec<Claimant> =
        zones.iter().map(|zone| Claimant { weight: zone.weight, min: 0, max: 0 }).collect();
    let mut total = 0;
    for (replicas, ranges) in ranges_by_replicas {
        let fullest = (0..replicas).find(|level| up_to(*level) >= replicas).unwrap_or(replicas);
        let unused = up_to(fullest) - replicas;
        for (part, zone) in parts.iter_mut().zip(zones) {
            let most = zone.nodes.min(fullest);
            let least = zone.nodes.min(fullest.saturating_sub(1)).max(most.saturating_sub(unused));
            part.min += least * ranges * REPLICA;
            part.max += most * ranges * REPLICA;
        }
        total += replicas * ranges * REPLICA;
    }
    shares(total, &parts)
}

/// Returns the shares of `total`, or all maxima if they add up to less. Rounding may add a
/// few thousandths.
pub(crate) fn shares(total: u64, parts: &[Claimant]) -> Vec<u64> {
    let sum = |level: u128| parts.iter().map(|part| u128::from(part.at(level))).sum::<u128>();
    let full = |part: &Claimant| (u128::from(part.max) << LEVEL_BITS) / u128::from(part.weight) + 1;
    let mut low = 0;
    let mut high = parts.iter().map(full).max().unwrap_or(0);
    while low < high {
        let middle = low + (high - low) / 2;
        if sum(middle) < u128::from(total) {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    parts.iter().map(|part| part.at(low)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn part(weight: u64, min: u64, max: u64) -> Claimant {
        Claimant { weight, min, max }
    }

    #[test]
    fn without_bounds_shares_are_proportional_to_weights() {
        let parts = [part(1, 0, 9_000), part(2, 0, 9_000), part(3, 0, 9_000)];
        assert_eq!(shares(6_000, &parts), [1_000, 2_000, 3_000]);
    }

    #[test]
    fn what_a_full_part_cannot_take_goes_to_the_others() {
        let parts = [part(8, 0, 1_000), part(1, 0, 1_000), part(1, 0, 1_000)];
        assert_eq!(shares(2_000, &parts), [1_000, 500, 500]);
        assert_eq!(shares(9_000, &parts), [1_000; 3], "there is no more to give");
    }

    #[test]
    fn a_minimum_is_met_at_the_cost_of_the_others() {
        let parts = [part(1, 1_000, 3_000), part(9, 0, 3_000), part(9, 0, 3_000)];
        assert_eq!(shares(2_800, &parts), [1_000, 900, 900]);
    }
}
