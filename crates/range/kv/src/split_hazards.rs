//! Tracks the leases and transactions that a split of a range (one shard) could break.
//!
//! A lock that is attached to a lease must stay in the same range as the lease. So must a key,
//! until the range has apply version 5. But each has its own *position*, a 64-bit hash, and a split
//! halves the range's *span* of positions. A lease ID stores only the upper 32 bits of its
//! position, and no split divides positions that agree in those bits. All other positions are
//! *separable*: some split could put them into different ranges.
//!
//! The top three bits of a position select its *eighth* of the hash ring. A range that may split
//! accepts only attachments in their lease's eighth, just like a keyspace with the default of eight
//! fixed ranges. So a split between two eighths is harmless, and only one within an eighth has to
//! wait. Separable attachments are counted per eighth, so that each half of a split knows its
//! counts without a scan.
//!
//! For example, a lease at `0x21…` has a key at `0x3a…`, and both are in eighth 1 (`0x20…` to
//! `0x3f…`). A range with eighths 0 and 1 can split at `0x20…`. The next split, at `0x30…`, would
//! separate the two, and is refused until the attachment is gone.
//!
//! Transactions have the same problem until the range reaches *apply version* 4 (the version of its
//! state machine's rules), which lets them cross ranges. A client may send a transaction again at
//! any time, so one with separable keys sets a flag on its eighth. The flag blocks automatic splits
//! within that eighth, even those planned earlier. It outlasts the upgrade, and only a split that
//! an operator requests there clears it.
//!
//! Invariants:
//! * The counts are exact while the range may split, and 0 otherwise.
//! * A split is applied only if it divides no eighth with separable attachments, and if no
//!   attachment crosses eighths.

use holdfast_model::{LeaseId, Span};

use crate::records::SplitHazardsRecord;

/// Number of equal arcs of the ring. A new attachment must be in the same one as its lease.
const EIGHTHS: usize = 8;
/// Bits of a position that do not select its eighth.
const EIGHTH_BITS: u32 = u64::BITS - EIGHTHS.ilog2();

/// The counts of a range's separable attachments, and the flags of its separable transactions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SplitHazards {
    /// The attachments in the eighth of their lease, by eighth.
    within: [u64; EIGHTHS],
    /// The others: they were imported, or made before the range was allowed to split.
    crossing: u64,
    /// One bit for each eighth in which a transaction with separable keys has run.
    pub transactions: u32,
}

impl SplitHazards {
    /// Adds `change` attachments at `position` to `lease`, if they are separable from it.
    pub fn count(&mut self, lease: LeaseId, position: u64, change: i64) {
        if !are_separable(position, lease.position()) {
            return;
        }
        let count = if crosses_eighths(lease, position) {
            &mut self.crossing
        } else {
            &mut self.within[eighth(position)]
        };
        *count = count.saturating_add_signed(change);
    }

    /// Returns the number of attachments that a split of `span` could separate from their lease.
    pub fn at_risk(&self, span: Span) -> u64 {
        if span.halves().is_none() {
            return 0;
        }
        self.crossing + divided_eighth(span).map_or(0, |number| self.within[number])
    }

    /// Records a transaction with separable keys, one of which is at `position`.
    pub fn flag_transaction(&mut self, position: u64) {
        self.transactions |= 1 << eighth(position);
    }

    /// Whether a split of `span` divides an eighth in which such a transaction has run.
    pub fn has_transactions_at_risk(&self, span: Span) -> bool {
        divided_eighth(span).is_some_and(|number| self.transactions & (1 << number) != 0)
    }

    /// Returns the state of one half, after a split of `whole` that had no attachment
    /// [at risk](SplitHazards::at_risk).
    pub fn of_half(mut self, whole: Span, half: Span) -> Self {
        assert_eq!(self.at_risk(whole), 0, "a split separates no attachment from its lease");
        if let Some(number) = divided_eighth(whole) {
            self.transactions &= !(1 << number);
        }
        let covered = eighth(half.start)..=eighth(half.end.wrapping_sub(1));
        for (number, count) in self.within.iter_mut().enumerate() {
            if !covered.contains(&number) {
                *count = 0;
                self.transactions &= !(1 << number);
            }
        }
        self
    }

    /// Returns the counts that a record holds; `None` if it is malformed.
    pub fn of(record: SplitHazardsRecord) -> Option<Self> {
        let SplitHazardsRecord { within, crossing, transactions } = record;
        Some(Self { within: within.try_into().ok()?, crossing, transactions })
    }

    /// Returns its record; `None` if there is no hazard.
    pub fn to_record(self) -> Option<SplitHazardsRecord> {
        let Self { within, crossing, transactions } = self;
        let record = || SplitHazardsRecord { within: within.to_vec(), crossing, transactions };
        (self != Self::default()).then(record)
    }
}

/// Returns the eighth that a split of `span` divides, unless it splits between two.
fn divided_eighth(span: Span) -> Option<usize> {
    let (_, upper) = span.halves()?;
    (upper.start.trailing_zeros() < EIGHTH_BITS).then(|| eighth(upper.start))
}

/// Whether splits can put the two positions into different ranges.
pub(crate) fn are_separable(one: u64, other: u64) -> bool {
    LeaseId::new(one, 0).position() != LeaseId::new(other, 0).position()
}

/// Whether `position` is in another eighth of the ring than `lease`.
pub(crate) fn crosses_eighths(lease: LeaseId, position: u64) -> bool {
    eighth(lease.position()) != eighth(position)
}

/// Returns the number of the eighth of the ring that contains `position`.
pub(crate) fn eighth(position: u64) -> usize {
    usize::try_from(position >> EIGHTH_BITS).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attachment_is_at_risk_only_in_a_split_of_its_eighth() {
        let (mut split_hazards, second) = (SplitHazards::default(), 1 << EIGHTH_BITS);
        split_hazards.count(LeaseId::new(second, 1), second + 7, 1);
        assert_eq!(split_hazards.to_record(), None, "the upper 32 bits are equal");
        split_hazards.count(LeaseId::new(second, 1), second + (1 << 32), 1);
        assert_eq!(split_hazards.to_record().and_then(SplitHazards::of), Some(split_hazards));
        let at_risk =
            |ranges, number: usize| split_hazards.at_risk(Span::split_ring(ranges)[number]);
        assert_eq!([at_risk(1, 0), at_risk(4, 0), at_risk(8, 0), at_risk(8, 1)], [0, 0, 0, 1]);

        let whole = Span::split_ring(4)[0];
        let (lower, upper) = whole.halves().unwrap();
        assert_eq!(split_hazards.of_half(whole, lower), SplitHazards::default());
        assert_eq!(split_hazards.of_half(whole, upper), split_hazards);
        split_hazards.count(LeaseId::new(second, 1), 0, 1);
        assert_eq!(split_hazards.at_risk(Span::ALL), 1);
    }
}
