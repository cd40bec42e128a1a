//! Counts of the keys and locks that a split could part from their lease.
//!
//! An attachment is *loose* if its position differs from its lease's in the upper 32 bits. A
//! keyspace of eight ranges accepts one within the lease's eighth of the ring, so a keyspace that
//! may split does too. They are counted by eighth: a split between two eighths parts none of them,
//! and each half then knows its own number without a scan.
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

/// The numbers of a range's loose attachments.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Loose {
    /// Those in the eighth of their lease, by eighth.
    within: [u64; EIGHTHS],
    /// The others: they were imported, or made before the range was allowed to split.
    crossing: u64,
}

impl Loose {
    /// Adds `change` attachments at `position` to `lease`, if they are loose.
    pub fn count(&mut self, lease: LeaseId, position: u64, change: i64) {
        if LeaseId::new(position, 0).position() == lease.position() {
            return;
        }
        let count = match crosses_eighths(lease, position) {
            true => &mut self.crossing,
            false => &mut self.within[eighth(position)],
        };
        *count = count.saturating_add_signed(change);
    }

    /// Returns the number of attachments that a split of `span` could part from their lease.
    pub fn at_risk(&self, span: Span) -> u64 {
        let Some((_, upper)) = span.halves() else { return 0 };
        let divides_eighth = upper.start.trailing_zeros() < EIGHTH_BITS;
        self.crossing + if divides_eighth { self.within[eighth(upper.start)] } else { 0 }
    }

    /// Returns the counts of one half, after a split that had none [at risk](Loose::at_risk).
    pub fn of_half(mut self, half: Span) -> Self {
        let covered = eighth(half.start)..=eighth(half.end.wrapping_sub(1));
        for (number, count) in self.within.iter_mut().enumerate() {
            if !covered.contains(&number) {
                *count = 0;
            }
        }
        self
    }

    /// Returns the counts that a record holds; `None` if it is malformed.
    pub fn of(record: LooseRecord) -> Option<Self> {
        Some(Self { within: record.within.try_into().ok()?, crossing: record.crossing })
    }

    /// Returns its record; `None` if all counts are 0.
    pub fn to_record(self) -> Option<LooseRecord> {
        let record = || LooseRecord { within: self.within.to_vec(), crossing: self.crossing };
        (self != Self::default()).then(record)
    }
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

        let (lower, upper) = Span::split_ring(4)[0].halves().unwrap();
        assert_eq!((loose.of_half(lower), loose.of_half(upper)), (Loose::default(), loose));
        loose.count(LeaseId::new(second, 1), 0, 1);
        assert_eq!(loose.at_risk(Span::ALL), 1);
    }
}
