//! The order of a torture's nemeses: each of them alone, then pairs without end.

use std::collections::VecDeque;

use anyhow::{Result, ensure};
use holdfast_testkit::Random;

use super::Strike;
use crate::nemesis::Kind;

/// The strikes to come.
pub(super) struct Order {
    kinds: Vec<Kind>,
    /// The kinds that the others are paired with.
    partners: Vec<Kind>,
    /// Never empty.
    next: VecDeque<Strike>,
    /// Number of strikes that are pairs asked for, and have not been taken.
    owed: usize,
}

impl Order {
    /// Shuffles the kinds, so that a short torture does not always use the same ones. With
    /// `partners`, it begins with every pair of a kind and a partner instead of the kinds alone.
    ///
    /// # Errors
    /// If the two of such a pair cannot act together.
    pub(super) fn of(mut kinds: Vec<Kind>, partners: &[Kind], random: &mut Random) -> Result<Self> {
        for at in (1..kinds.len()).rev() {
            kinds.swap(at, random.below(at as u64 + 1) as usize);
        }
        if partners.is_empty() {
            let next = kinds.iter().map(|kind| Strike { kinds: vec![*kind] }).collect();
            return Ok(Self { partners: kinds.clone(), kinds, next, owed: 0 });
        }
        let mut next = VecDeque::new();
        for kind in &kinds {
            for partner in partners {
                ensure!(kind.goes_with(*partner), "{kind} cannot strike together with {partner}");
                next.push_back(Strike { kinds: vec![*kind, *partner] });
            }
        }
        Ok(Self { kinds, partners: partners.to_vec(), owed: next.len(), next })
    }

    /// Returns the next strike.
    pub(super) fn next(&self) -> &Strike {
        &self.next[0]
    }

    /// Whether some of the pairs that were asked for are still to come.
    pub(super) fn owes_pairs(&self) -> bool {
        self.owed > 0
    }

    /// Removes the next strike and returns it.
    pub(super) fn take(&mut self, random: &mut Random) -> Strike {
        if self.next.len() == 1 {
            let pairs: Vec<Strike> =
                self.kinds.iter().map(|kind| self.pair(*kind, random)).collect();
            self.next.extend(pairs);
        }
        self.owed = self.owed.saturating_sub(1);
        self.next.pop_front().expect("it is never empty")
    }

    /// Returns `first` with a random partner; alone if none goes with it.
    fn pair(&self, first: Kind, random: &mut Random) -> Strike {
        let fitting: Vec<&Kind> =
            self.partners.iter().filter(|kind| kind.goes_with(first)).collect();
        let partner = fitting.get(random.below(fitting.len().max(1) as u64) as usize);
        Strike { kinds: [first].into_iter().chain(partner.map(|kind| **kind)).collect() }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const KINDS: [Kind; 2] = [Kind::DrainNode, Kind::Pause];

    #[test]
    fn each_kind_strikes_alone_and_then_in_pairs() {
        let random = &mut Random::new(1);
        let mut order = Order::of(KINDS.into(), &[], random).unwrap();
        assert!(!order.owes_pairs());
        let sizes: Vec<usize> = (0..7).map(|_| order.take(random).kinds.len()).collect();
        assert_eq!(sizes, [1, 1, 2, 2, 2, 2, 2]);
    }

    #[test]
    fn every_pair_that_was_asked_for_is_owed_until_it_has_struck() {
        let random = &mut Random::new(1);
        let mut order = Order::of(KINDS.into(), &[Kind::Isolate, Kind::DiskFull], random).unwrap();
        let owed = std::iter::from_fn(|| order.owes_pairs().then(|| order.take(random).kinds));
        let pairs: Vec<Vec<Kind>> = owed.collect();
        assert!(pairs.len() == 4 && pairs.iter().all(|pair| pair.len() == 2), "{pairs:?}");
        assert_eq!(BTreeSet::from_iter(pairs).len(), 4);
        assert!(Order::of(KINDS.into(), &[Kind::KillAll], random).is_err());
    }
}
