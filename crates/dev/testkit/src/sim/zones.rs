//! Checks that no move costs a range a zone, unless no node there could hold its replica.
//!
//! A range that has a voter too many gives up a silent one first, whatever its zone.

use std::collections::{BTreeMap, BTreeSet};

use super::cluster::Violation;

/// The voters of a range, and the alternatives to them, at one reading of range 0.
#[derive(Clone, Debug, Default)]
pub(super) struct Spread {
    /// The nodes that have a voter, with their zones.
    pub(super) voters: BTreeMap<u64, String>,
    /// The nodes that could keep or take a replica, with their zones.
    pub(super) takers: BTreeMap<u64, String>,
    /// The nodes that are not leaving, even if they could take no replica of this range now.
    pub(super) staying: BTreeSet<u64>,
    /// Whether a move is planned.
    pub(super) is_moving: bool,
    /// Whether any voter may be silent.
    pub(super) has_silent: bool,
}

/// The checker, with the last reading.
#[derive(Debug, Default)]
pub(super) struct Zones {
    last: BTreeMap<u64, Spread>,
    /// For each range, what held at all readings around the time at which its move was planned.
    steady: BTreeMap<u64, Spread>,
}

impl Zones {
    /// Compares the spread of each range with that at the last reading.
    pub(super) fn note(&mut self, spreads: BTreeMap<u64, Spread>) -> Result<(), Violation> {
        for (range, now) in &spreads {
            let Some(last) = self.last.get(range) else { continue };
            let steady = self.steady.entry(*range).or_insert_with(|| last.clone());
            steady.has_silent |= now.has_silent;
            if let Some((node, zone)) = passed_over(last, now, steady) {
                let (from, to) = (&last.voters, &now.voters);
                return Err(Violation(format!(
                    "range {range} went from {from:?} to {to:?}, although n{node} is in {zone}"
                )));
            }
            if !now.is_moving {
                *steady = Spread { has_silent: last.has_silent || now.has_silent, ..last.clone() };
            }
            steady.takers.retain(|node, _| now.takers.contains_key(node));
        }
        self.last = spreads;
        Ok(())
    }
}

/// Returns a taker of `steady` that would have kept the range in as many zones as before.
fn passed_over<'a>(
    before: &Spread,
    after: &Spread,
    steady: &'a Spread,
) -> Option<(&'a u64, &'a String)> {
    let had: BTreeSet<&String> = before.voters.values().collect();
    let has: BTreeSet<&String> = after.voters.values().collect();
    let has_shrunk = after.voters.len() < before.voters.len();
    if has.len() >= had.len().min(after.voters.len()) || (has_shrunk && steady.has_silent) {
        return None;
    }
    // A node that has stopped being a taker since the last reading may be the reason for the move.
    // One that had a voter is none now in any case, until it has destroyed it.
    let is_taker = |node: &u64| {
        let could_keep = before.voters.contains_key(node) && after.staying.contains(node);
        could_keep || after.takers.contains_key(node)
    };
    steady.takers.iter().find(|(node, zone)| !has.contains(zone) && is_taker(node))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a reading without a planned move. The nodes are in three zones, in turn.
    fn at(voters: &[u64], takers: &[u64]) -> Spread {
        let zoned = |nodes: &[u64]| nodes.iter().map(|id| (*id, (id % 3).to_string())).collect();
        let staying = takers.iter().copied().collect();
        Spread { voters: zoned(voters), takers: zoned(takers), staying, ..Spread::default() }
    }

    /// Whether a range may be read like this, one reading after another.
    fn is_right(readings: impl IntoIterator<Item = Spread>) -> bool {
        let mut zones = Zones::default();
        readings.into_iter().all(|spread| zones.note([(7, spread)].into()).is_ok())
    }

    #[test]
    fn a_range_loses_a_zone_only_if_no_node_there_can_hold_it() {
        let moves_to = |node, takers| is_right([at(&[1, 2, 3], takers), at(&[1, 2, node], takers)]);
        assert!(moves_to(6, &[1, 2, 3, 4, 6]));
        assert!(!moves_to(4, &[1, 2, 3, 4]), "it could have stayed");
        assert!(!moves_to(4, &[1, 2, 4, 6]));
        assert!(moves_to(4, &[1, 2, 4]));
    }

    #[test]
    fn a_node_counts_if_it_came_before_the_move_was_planned() {
        let (before, after): (&[u64], &[u64]) = (&[1, 2, 4], &[1, 2, 4, 6]);
        for is_moving in [false, true] {
            let came = Spread { is_moving, ..at(&[1, 2, 3], after) };
            let readings = [at(&[1, 2, 3], before), came.clone(), came, at(&[1, 2, 4], after)];
            assert_eq!(is_right(readings), is_moving);
        }
    }

    #[test]
    fn a_range_that_gets_fewer_voters_keeps_its_zones_unless_a_voter_is_silent() {
        let all: &[u64] = &[1, 2, 3, 4, 5];
        assert!(is_right([at(all, all), at(&[1, 2, 3], all)]));
        assert!(!is_right([at(all, all), at(&[1, 2, 4], all)]));
        assert!(is_right([Spread { has_silent: true, ..at(all, all) }, at(&[1, 2, 4], all)]));
    }
}
