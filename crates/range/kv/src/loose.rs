//! Tracks the leases and transactions that a split of a range (one shard) could break.
//!
//! An *attachment* is a key or lock that expires with a lease, so both must stay in one range. But
//! each has its own *position*, a 64-bit hash, and a split halves the range's *span* of positions.
//! A split could thus put them into different ranges. Such an attachment is *loose*: its position
//! and the lease's differ in the upper 32 bits, which are all that a lease ID stores of its
//! position.
//!
//! The *ring* of all positions consists of eight equal *eighths*, given by the top three bits. A
//! range that may split accepts only attachments in their lease's eighth, just like a keyspace with
//! the default of eight fixed ranges. So a split between two eighths is harmless, and only one
//! within an eighth has to wait. Loose attachments are counted per eighth, so that each half of a
//! split knows its counts without a scan.
//!
//! For example, a lease at `0x21…` has a key at `0x3a…`, and both are in eighth 1 (`0x20…` to
//! `0x3f…`). A range with eighths 0 and 1 can split at `0x20…`. The next split, at `0x30…`, would
//! separate the two, and is refused until the attachment is gone.
//!
//! Transactions have the same problem until the range reaches *apply version* 4 (the version of its
//! state machine's rules), which lets them cross ranges. A transaction is loose if the positions of
//! its keys differ in the upper 32 bits. Its client may send it again at any time, so it sets a
//! flag on its eighth. The flag blocks automatic splits within that eighth, even those planned
//! earlier. It outlasts the upgrade, and only a split that an operator requests there clears it.
//!
//! Invariants:
//! * The counts are exact while the range may split, and 0 otherwise.
//! * A split is applied only if it divides no eighth with loose attachments, and if no attachment
//!   crosses eighths.

use holdfast_model::{LeaseId, Span};

use crate::records::LooseRecord;

/// Number of equal arcs of the ring within which an attachment may be loose.
const EIGHTHS: usize = 8;
/// Bits of a position that do not select its eighth.
const EIGHTH_BITS: u32 = u64::BITS - EIGHTHS.ilog2();

/// The counts of a range's loose attachments, and the flags of its loose transactions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Loose {
    /// Those in the eighth of their lease, by eighth.
    within: [u64; EIGHTHS],
    /// The others: they were imported, or made before the range was allowed to split.
    crossing: u64,
    /// One bit for each eighth in which a loose transaction has run.
    transactions: u32,
}

impl Loose {
    /// Adds `change` attachments at `position` to `lease`, if they are loose.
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

    /// Records a loose transaction with a key at `position`.
    pub fn mark_transaction(&mut self, position: u64) {
        self.transactions |= 1 << eighth(position);
    }

    /// Whether a split of `span` divides an eighth in which a loose transaction has run.
    pub fn has_transactions_at_risk(&self, span: Span) -> bool {
        divided_eighth(span).is_some_and(|number| self.transactions & (1 << number) != 0)
    }

    /// Returns the state of one half, after a split of `whole` that had no attachment
    /// [at risk](Loose::at_risk).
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
    pub fn of(record: LooseRecord) -> Option<Self> {
        let LooseRecord { within, crossing, transactions } = record;
        Some(Self { within: within.try_into().ok()?, crossing, transactions })
    }

    /// Returns its record; `None` if nothing is loose.
    pub fn to_record(self) -> Option<LooseRecord> {
        let Self { within, crossing, transactions } = self;
        let record = || LooseRecord { within: within.to_vec(), crossing, transactions };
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
        let (mut loose, second) = (Loose::default(), 1 << EIGHTH_BITS);
        loose.count(LeaseId::new(second, 1), second + 7, 1);
        assert_eq!(loose.to_record(), None, "the upper 32 bits are equal");
        loose.count(LeaseId::new(second, 1), second + (1 << 32), 1);
        assert_eq!(loose.to_record().and_then(Loose::of), Some(loose));
        let at_risk = |ranges, number: usize| loose.at_risk(Span::split_ring(ranges)[number]);
        assert_eq!([at_risk(1, 0), at_risk(4, 0), at_risk(8, 0), at_risk(8, 1)], [0, 0, 0, 1]);

        let whole = Span::split_ring(4)[0];
        let (lower, upper) = whole.halves().unwrap();
        assert_eq!(loose.of_half(whole, lower), Loose::default());
        assert_eq!(loose.of_half(whole, upper), loose);
        loose.count(LeaseId::new(second, 1), 0, 1);
        assert_eq!(loose.at_risk(Span::ALL), 1);
    }
}
