//! Tracks the leases and transactions that a split of a range (one shard) could break.
//!
//! Keys and leases have *positions* on a hash ring, and a range owns a *span* of it. An
//! *attachment*, a key or lock that belongs to a lease, must stay in the same range as its lease.
//! It is *loose* if a split could separate the two. That is the case if their positions differ in
//! the upper 32 bits, which are all that a lease ID stores of its position.
//!
//! A keyspace without splits has eight ranges by default, each of which owns an *eighth* of the
//! ring. One that may split behaves the same, and so accepts any attachment within the lease's
//! eighth. Loose attachments are counted per eighth. The first three levels of splits fall between
//! eighths and separate nothing, and each half then knows its own counts without a scan. For
//! example, a range with eighths 0 and 1 can split despite a loose attachment in eighth 1. The new
//! range with only eighth 1 cannot split until that attachment is gone.
//!
//! A transaction is loose if the positions of its keys differ in the same way. The range cannot
//! know whether a client will send it again, so it flags its eighth until a split divides that
//! eighth. The flag blocks only automatic splits, including one that was planned before it was set.
//! From *apply version* 4 on (the version of the rules by which a range applies its log),
//! transactions can cross ranges and set no flags. Existing flags stay.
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
