//! The running size of a range's [live data](crate::live) (the newest version of each key), kept
//! such that a split can divide it.
//!
//! A range (one shard) owns a *span* of the hash ring. If it may split, its size is kept as
//! [`ARCS`] counts, one for each equal *arc* of the span. Each half of a split takes its arcs
//! along, and so knows its exact size without reading anything. For example, the counts `1 2 3 4 5
//! 6 7 8` become `1 2 3 4` and `5 6 7 8`.
//!
//! A range with one arc left is counted again, by a scan of its keys, before its next split, while
//! its total stays exact. If it splits regardless, each half continues from half of the total, as
//! an estimate.
//!
//! Invariants:
//! * The number of arcs is 0 or a power of two.
//! * The sizes of the halves of a split add up to the size before it.
//!
//! The tally is stored in the `AppliedRecord`, next to the last applied log position: the exact
//! total in `live`, and the counts of the arcs in `live_arcs`.

use holdfast_env::defect;
use holdfast_model::{Span, position};

use crate::LiveData;
use crate::apply::SplitHalf;
use crate::records::AppliedRecord;

/// Arcs of a fresh count, which last for three splits. Every applied batch stores all of them.
pub(crate) const ARCS: usize = 8;

/// The size of the live data in a span, as a replica has counted it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LiveDataSize {
    /// The span of the range at that moment.
    pub span: Span,
    pub live: LiveData,
    /// The precision of that size.
    pub precision: Precision,
}

/// The precision of a count, from lowest to highest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Precision {
    /// Half of the size before a split, plus the changes since.
    Estimate,
    /// The total is exact.
    Total,
    /// The size of each half is exact too.
    Halves,
}

/// A size, or a change of one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SignedSize {
    keys: i64,
    bytes: i64,
}

impl SignedSize {
    /// The change by a key that is added with a record of `record_bytes`.
    pub fn added(key: &[u8], record_bytes: usize) -> Self {
        Self::of(LiveData { keys: 1, bytes: (key.len() + record_bytes) as u64 })
    }

    /// The change by such a key that is removed.
    pub fn removed(key: &[u8], record_bytes: usize) -> Self {
        Self { keys: -1, bytes: -Self::added(key, record_bytes).bytes }
    }

    fn of(live: LiveData) -> Self {
        let signed = |amount| i64::try_from(amount).unwrap_or(i64::MAX);
        Self { keys: signed(live.keys), bytes: signed(live.bytes) }
    }

    fn and(self, other: Self) -> Self {
        Self { keys: self.keys + other.keys, bytes: self.bytes + other.bytes }
    }

    /// Deletions can take an estimate below zero.
    fn live(self) -> LiveData {
        let unsigned = |amount| u64::try_from(amount).unwrap_or(0);
        LiveData { keys: unsigned(self.keys), bytes: unsigned(self.bytes) }
    }
}

/// One sum for each of the equal arcs of a span; none if nothing is counted.
#[derive(Clone, Debug, Default)]
pub(crate) struct ArcSizes(Vec<SignedSize>);

impl ArcSizes {
    pub fn new(count: usize) -> Self {
        assert!(count.is_power_of_two(), "splits can halve the arcs");
        Self(vec![SignedSize::default(); count])
    }

    /// Adds `change` to the arc of `key`, unless that is outside `span`. Cost: at most one hash.
    pub fn add(&mut self, span: Span, key: &[u8], change: SignedSize) {
        let index = match self.0.len() {
            0 => return,
            1 if span == Span::ALL => 0,
            // A *position* is the hash of a key. One before the span wraps around to one after it.
            count => {
                u128::from(position(key).wrapping_sub(span.start)) * count as u128 / span.width()
            }
        };
        if let Some(sum) = usize::try_from(index).ok().and_then(|index| self.0.get_mut(index)) {
            *sum = sum.and(change);
        }
    }

    fn total(&self) -> Option<LiveData> {
        self.0.iter().copied().reduce(SignedSize::and).map(SignedSize::live)
    }
}

/// The size of the live data, as far as the state machine knows it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tally {
    sizes: ArcSizes,
    /// Whether `sizes` goes back to half of a total, and so is not exact.
    is_estimate: bool,
    /// The ID of the scan that is counting the keys, and the changes since it began.
    begun: Option<(u64, ArcSizes)>,
}

impl Tally {
    /// Returns the tally that [`Tally::store`] has put into `record`.
    pub fn stored(record: &AppliedRecord) -> Self {
        let sizes = if record.live_arcs.len().is_power_of_two() {
            record.live_arcs.as_slice()
        } else {
            record.live.as_slice()
        };
        Self {
            sizes: ArcSizes(sizes.iter().copied().map(SignedSize::of).collect()),
            is_estimate: record.live.is_none(),
            begun: None,
        }
    }

    /// Puts the exact total into `record`. The arcs or the estimate are stored only if
    /// `may_have_arcs`, since earlier releases do not know them.
    pub fn store(&self, record: &mut AppliedRecord, may_have_arcs: bool) {
        record.live = if self.is_estimate { None } else { self.sizes.total() };
        if may_have_arcs && self.precision() != Precision::Total {
            record.live_arcs = self.sizes.0.iter().copied().map(SignedSize::live).collect();
        }
    }

    /// Whether changes have to be counted.
    pub fn counts(&self) -> bool {
        !self.sizes.0.is_empty() || self.begun.is_some()
    }

    /// Returns the count of a range with `span`, if there is one.
    pub fn counted(&self, span: Span) -> Option<LiveDataSize> {
        Some(LiveDataSize { span, live: self.sizes.total()?, precision: self.precision() })
    }

    fn precision(&self) -> Precision {
        match self.sizes.0.len() {
            _ if self.is_estimate => Precision::Estimate,
            0 | 1 => Precision::Total,
            _ => Precision::Halves,
        }
    }

    /// Counts a change of `key` in a range with `span`.
    pub fn add(&mut self, span: Span, key: &[u8], change: SignedSize) {
        self.sizes.add(span, key, change);
        if let Some((_, changes)) = &mut self.begun {
            changes.add(span, key, change);
        }
    }

    /// Starts the scan with the ID `number`, and abandons any other.
    pub fn begin(&mut self, number: u64, arcs: usize) {
        self.begun = Some((number, ArcSizes::new(arcs)));
    }

    /// Installs the result of the scan with the ID `number`, unless it was abandoned.
    pub fn end(&mut self, number: u64, found: &ArcSizes) {
        if let Some((_, changes)) = self.begun.take_if(|(begun, _)| *begun == number) {
            let sums = found.0.iter().zip(changes.0).map(|(found, change)| found.and(change));
            self.sizes = ArcSizes(sums.collect());
            self.is_estimate = false;
        }
    }

    /// Returns the tally of one half after a split. A scan in progress is abandoned.
    pub fn of_half(&self, half: SplitHalf) -> Self {
        let (lower, upper) = self.sizes.0.split_at(self.sizes.0.len() / 2);
        let sizes = match (self.sizes.0.as_slice(), half) {
            // `defect!` is true only if a test enables a seeded bug, in which both halves of a
            // split report the whole size.
            (all, _) if defect!(HALVES_COUNT_DOUBLE) => all.to_vec(),
            (&[SignedSize { keys, bytes }], SplitHalf::Parent) => {
                vec![SignedSize { keys: keys - keys / 2, bytes: bytes - bytes / 2 }]
            }
            (&[SignedSize { keys, bytes }], SplitHalf::Child) => {
                vec![SignedSize { keys: keys / 2, bytes: bytes / 2 }]
            }
            (_, SplitHalf::Parent) => lower.to_vec(),
            (_, SplitHalf::Child) => upper.to_vec(),
        };
        Self {
            sizes: ArcSizes(sizes),
            is_estimate: self.precision() < Precision::Halves,
            begun: None,
        }
    }
}
