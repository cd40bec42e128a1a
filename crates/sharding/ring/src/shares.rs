//! Computes the *share* of each zone and node: the number of replicas that it should hold.
//!
//! Shares follow the weights, within bounds. A node cannot hold two replicas of a range (shard),
//! and even spreading gives each zone a minimum and a maximum. What one recipient cannot take, or
//! must take beyond its weight, is divided among the others by their weights. This is called
//! water-filling. For example, 12 replicas for the weights 1, 1 and 4, with a maximum of 6 each,
//! give the shares 3, 3 and 6.

use std::collections::BTreeMap;

/// Shares are counted in thousandths of a replica.
pub const MILLI_PER_REPLICA: u64 = 1_000;

/// Binary places of the water level, a fixed-point number.
const LEVEL_BITS: u32 = 24;

/// A zone or node that receives a share of the total.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Recipient {
    /// Its weight relative to the other recipients; not 0.
    pub weight: u64,
    pub min: u64,
    pub max: u64,
}

impl Recipient {
    /// Returns its share at water level `level`.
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

/// Returns the share of each zone in units of 1 / [`MILLI_PER_REPLICA`], if each range has as many
/// replicas as `wanted`, or one on every node. Rounding may add or take one unit.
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
    let mut recipients: Vec<Recipient> =
        zones.iter().map(|zone| Recipient { weight: zone.weight, min: 0, max: 0 }).collect();
    let mut total = 0;
    for (replicas, ranges) in ranges_by_replicas {
        let fullest = (0..replicas).find(|level| up_to(*level) >= replicas).unwrap_or(replicas);
        let unused = up_to(fullest) - replicas;
        for (recipient, zone) in recipients.iter_mut().zip(zones) {
            let most = zone.nodes.min(fullest);
            let least = zone.nodes.min(fullest.saturating_sub(1)).max(most.saturating_sub(unused));
            recipient.min += least * ranges * MILLI_PER_REPLICA;
            recipient.max += most * ranges * MILLI_PER_REPLICA;
        }
        total += replicas * ranges * MILLI_PER_REPLICA;
    }
    shares(total, &recipients)
}

/// Returns the shares of `total`, or all maxima if they add up to less. Rounding may add a
/// few thousandths.
pub(crate) fn shares(total: u64, recipients: &[Recipient]) -> Vec<u64> {
    let sum = |level: u128| {
        recipients.iter().map(|recipient| u128::from(recipient.at(level))).sum::<u128>()
    };
    let full = |recipient: &Recipient| {
        (u128::from(recipient.max) << LEVEL_BITS) / u128::from(recipient.weight) + 1
    };
    let mut low = 0;
    let mut high = recipients.iter().map(full).max().unwrap_or(0);
    while low < high {
        let middle = low + (high - low) / 2;
        if sum(middle) < u128::from(total) {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    recipients.iter().map(|recipient| recipient.at(low)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn recipient(weight: u64, min: u64, max: u64) -> Recipient {
        Recipient { weight, min, max }
    }

    #[test]
    fn without_bounds_shares_are_proportional_to_weights() {
        let recipients = [recipient(1, 0, 9_000), recipient(2, 0, 9_000), recipient(3, 0, 9_000)];
        assert_eq!(shares(6_000, &recipients), [1_000, 2_000, 3_000]);
    }

    #[test]
    fn what_a_full_part_cannot_take_goes_to_the_others() {
        let recipients = [recipient(8, 0, 1_000), recipient(1, 0, 1_000), recipient(1, 0, 1_000)];
        assert_eq!(shares(2_000, &recipients), [1_000, 500, 500]);
        assert_eq!(shares(9_000, &recipients), [1_000; 3], "there is no more to give");
    }

    #[test]
    fn a_minimum_is_met_at_the_cost_of_the_others() {
        let recipients =
            [recipient(1, 1_000, 3_000), recipient(9, 0, 3_000), recipient(9, 0, 3_000)];
        assert_eq!(shares(2_800, &recipients), [1_000, 900, 900]);
    }
}
