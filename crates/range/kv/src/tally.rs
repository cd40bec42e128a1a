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
//! total in `live`, and the counts of the arcs in `live_arcs`. Leases are counted by arc too. The
//! size of the history is not, since its error does not outlast a compaction.

use holdfast_env::defect;
use holdfast_model::{LeaseId, Revision, Span, position};

use crate::apply::SplitHalf;
use crate::command::{RETAINED_APPLY_VERSION, SPLIT_LIMITS_APPLY_VERSION};
use crate::history_size::HistorySize;
use crate::live::LEASE_BYTES;
use crate::records::AppliedRecord;
use crate::{LiveData, RetainedData};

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
    /// The size of the leases; `None` if the count is from a release that left them out.
    pub lease_bytes: Option<u64>,
    pub history_bytes: u64,
    /// The size of all versions that were written since the count was started or loaded.
    pub written_bytes: u64,
}

impl LiveDataSize {
    /// Returns the size of the live data, the leases and the history.
    pub fn retained(&self) -> RetainedData {
        let lease_bytes = self.lease_bytes.unwrap_or(0);
        RetainedData { live: self.live, lease_bytes, history_bytes: self.history_bytes }
    }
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
    leases: i64,
}

impl SignedSize {
    /// The change by a key that is added with a record of `record_bytes`.
    pub fn added(key: &[u8], record_bytes: usize) -> Self {
        Self::of(LiveData { keys: 1, bytes: (key.len() + record_bytes) as u64 })
    }

    /// The change by such a key that is removed.
    pub fn removed(key: &[u8], record_bytes: usize) -> Self {
        Self { keys: -1, bytes: -Self::added(key, record_bytes).bytes, leases: 0 }
    }

    /// The change by leases that are granted, or revoked if `leases` is negative.
    pub fn leases(leases: i64) -> Self {
        Self { leases, ..Self::default() }
    }

    fn of(live: LiveData) -> Self {
        let signed = |amount| i64::try_from(amount).unwrap_or(i64::MAX);
        Self { keys: signed(live.keys), bytes: signed(live.bytes), leases: 0 }
    }

    fn and(self, other: Self) -> Self {
        Self {
            keys: self.keys + other.keys,
            bytes: self.bytes + other.bytes,
            leases: self.leases + other.leases,
        }
    }

    /// Returns the larger and the smaller half.
    fn halves(self) -> (Self, Self) {
        let half = Self { keys: self.keys / 2, bytes: self.bytes / 2, leases: self.leases / 2 };
        (self.and(Self { keys: -half.keys, bytes: -half.bytes, leases: -half.leases }), half)
    }

    fn lease_count(self) -> u64 {
        u64::try_from(self.leases).unwrap_or(0)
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

    /// Adds `change` to the arc of `position`, unless that is outside `span`.
    pub fn add(&mut self, span: Span, position: impl FnOnce() -> u64, change: SignedSize) {
        let index = match self.0.len() {
            0 => return,
            1 if span == Span::ALL => 0,
            // A *position* is the hash of a key. One before the span wraps around to one after it.
            count => u128::from(position().wrapping_sub(span.start)) * count as u128 / span.width(),
        };
        if let Some(sum) = usize::try_from(index).ok().and_then(|index| self.0.get_mut(index)) {
            *sum = sum.and(change);
        }
    }

    fn total(&self) -> Option<SignedSize> {
        self.0.iter().copied().reduce(SignedSize::and)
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
    /// Whether `sizes` includes the leases.
    has_leases: bool,
    pub history: HistorySize,
    written_bytes: u64,
    /// The growth of the live data in the current batch.
    batch_growth_bytes: i64,
}

impl Tally {
    /// Returns the tally that [`Tally::store`] has put into `record`, without the history; see
    /// [`Tally::load_history`].
    pub fn stored(record: &AppliedRecord) -> Self {
        let sizes = if record.live_arcs.len().is_power_of_two() {
            record.live_arcs.as_slice()
        } else {
            record.live.as_slice()
        };
        let mut sizes: Vec<_> = sizes.iter().copied().map(SignedSize::of).collect();
        for (size, leases) in sizes.iter_mut().zip(&record.lease_arcs) {
            size.leases = i64::try_from(*leases).unwrap_or(0);
        }
        Self {
            sizes: ArcSizes(sizes),
            is_estimate: record.live.is_none(),
            has_leases: !record.lease_arcs.is_empty(),
            ..Self::default()
        }
    }

    /// Sets the history of a stored tally, which has the revisions `(compacted, newest]`.
    /// `file_bytes` returns the size of the files, for a count that was stored without history.
    pub fn load_history(
        &mut self,
        stored_bytes: u64,
        (compacted, newest): (Revision, Revision),
        file_bytes: impl FnOnce() -> u64,
    ) {
        if self.has_leases {
            self.history.prepend(compacted, newest, stored_bytes);
        } else {
            self.estimate_history((compacted, newest), file_bytes);
        }
    }

    /// Attributes what the files have beyond the counted data to the revisions `(compacted, upto]`,
    /// which were written before the count. Does nothing without a count.
    pub fn estimate_history(
        &mut self,
        (compacted, upto): (Revision, Revision),
        file_bytes: impl FnOnce() -> u64,
    ) {
        if let Some(counted) = self.counted(Span::ALL) {
            let bytes = file_bytes().saturating_sub(counted.retained().bytes());
            self.history.prepend(compacted, upto, bytes);
        }
    }

    /// Puts the tally into `record`, as far as the releases with `apply_version` know its parts.
    pub fn store(&self, record: &mut AppliedRecord, apply_version: u32) {
        let arcs = self.sizes.0.iter().copied();
        record.live = self.sizes.total().filter(|_| !self.is_estimate).map(SignedSize::live);
        if apply_version >= SPLIT_LIMITS_APPLY_VERSION && self.precision() != Precision::Total {
            record.live_arcs = arcs.clone().map(SignedSize::live).collect();
        }
        if apply_version >= RETAINED_APPLY_VERSION && self.has_leases {
            record.lease_arcs = arcs.map(SignedSize::lease_count).collect();
            record.history_bytes = self.history.bytes();
        }
    }

    /// Whether changes have to be counted.
    pub fn counts(&self) -> bool {
        !self.sizes.0.is_empty() || self.begun.is_some()
    }

    /// Returns the count of a range with `span`, if there is one.
    pub fn counted(&self, span: Span) -> Option<LiveDataSize> {
        let total = self.sizes.total()?;
        Some(LiveDataSize {
            span,
            live: total.live(),
            precision: self.precision(),
            lease_bytes: self.has_leases.then_some(total.lease_count() * LEASE_BYTES),
            history_bytes: self.history.bytes(),
            written_bytes: self.written_bytes,
        })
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
        self.batch_growth_bytes += change.bytes;
        self.add_at(span, || position(key), change);
    }

    /// Counts a lease that was granted or, with a `change` of -1, revoked.
    pub fn add_lease(&mut self, span: Span, lease: LeaseId, change: i64) {
        self.add_at(span, || lease.position(), SignedSize::leases(change));
    }

    fn add_at(&mut self, span: Span, position: impl Fn() -> u64, change: SignedSize) {
        self.sizes.add(span, &position, change);
        if let Some((_, changes)) = &mut self.begun {
            changes.add(span, &position, change);
        }
    }

    /// Ends a batch that wrote versions of `written_bytes` in the revisions `(after, upto]`, once
    /// its changes are counted. What has not made the live data grow has become history.
    pub fn finish_batch(&mut self, after: Revision, upto: Revision, written_bytes: u64) {
        let growth_bytes = std::mem::take(&mut self.batch_growth_bytes);
        if self.counts() {
            self.written_bytes += written_bytes;
            self.history.push(after, upto, written_bytes.saturating_add_signed(-growth_bytes));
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
            (self.is_estimate, self.has_leases) = (false, true);
        }
    }

    /// Returns the tally of one half after a split. A scan in progress is abandoned.
    pub fn of_half(&self, half: SplitHalf) -> Self {
        let (lower, upper) = self.sizes.0.split_at(self.sizes.0.len() / 2);
        let sizes = match (self.sizes.0.as_slice(), half) {
            // `defect!` is true only if a test enables a seeded bug, in which both halves of a
            // split report the whole size.
            (all, _) if defect!(HALVES_COUNT_DOUBLE) => all.to_vec(),
            (&[whole], SplitHalf::Parent) => vec![whole.halves().0],
            (&[whole], SplitHalf::Child) => vec![whole.halves().1],
            (_, SplitHalf::Parent) => lower.to_vec(),
            (_, SplitHalf::Child) => upper.to_vec(),
        };
        Self {
            sizes: ArcSizes(sizes),
            is_estimate: self.precision() < Precision::Halves,
            has_leases: self.has_leases,
            history: self.history.half(),
            ..Self::default()
        }
    }
}
