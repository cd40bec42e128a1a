//! The split history of a range (one shard).
//!
//! In a split, the *parent* gives half of its keys to a new range, the *child*. A range records the
//! split that created it and its own latest split. Client *sessions*, which store the results of
//! writes for retries, use them to determine whether a stored result predates a split. Times are in
//! *range time*, the replicated clock that log entries carry.

use std::time::Duration;

use holdfast_model::{LogIndex, RangeId};

use crate::records::{SplitOriginRecord, SplitRecord};

/// Range time after its creation for which a child counts as *young*. It is longer than a client
/// keeps an outdated cluster map.
pub(crate) const YOUNG_PERIOD: Duration = Duration::from_secs(300);

/// The origin of a range, and its latest split. Empty for a range that took part in none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Lineage {
    /// The child of its latest split.
    pub child: Option<RangeId>,
    /// The log index of that split.
    pub split_index: Option<LogIndex>,
    /// The split that created it.
    pub birth: Option<SplitOrigin>,
}

/// The split that created a range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SplitOrigin {
    /// The range that was split.
    pub parent: RangeId,
    /// Index of the split in the parent's log. The child's own entries follow it.
    pub index: LogIndex,
    /// Range time of the split, milliseconds.
    pub clock_ms: u64,
}

impl Lineage {
    /// Whether a split created the range less than five minutes before range time `clock_ms`.
    /// Clients may then still treat it as a part of its parent.
    pub fn is_young(&self, clock_ms: u64) -> bool {
        let youth_ms = YOUNG_PERIOD.as_secs() * 1_000;
        self.birth.is_some_and(|birth| clock_ms < birth.clock_ms.saturating_add(youth_ms))
    }

    /// Whether an ancestor of the range applied the entry at `index`.
    pub(crate) fn is_inherited(&self, index: u64) -> bool {
        self.birth.is_some_and(|birth| index <= birth.index.0)
    }

    /// Whether the range, or its ancestor, owned more keys at the entry at `index` than it does
    /// now.
    pub(crate) fn was_wider_at(&self, index: u64) -> bool {
        self.is_inherited(index) || self.split_index.is_some_and(|split| index <= split.0)
    }

    /// Returns the lineage that a record holds.
    pub(crate) fn of(record: &SplitRecord) -> Self {
        let has_split = record.child != 0;
        Self {
            child: has_split.then_some(RangeId(record.child)),
            split_index: has_split.then_some(LogIndex(record.index)),
            birth: record.birth.map(|SplitOriginRecord { parent, index, clock_ms }| SplitOrigin {
                parent: RangeId(parent),
                index: LogIndex(index),
                clock_ms,
            }),
        }
    }

    /// Returns its record.
    pub(crate) fn to_record(self) -> SplitRecord {
        SplitRecord {
            child: self.child.map_or(0, |child| child.0),
            index: self.split_index.map_or(0, |index| index.0),
            birth: self.birth.map(|SplitOrigin { parent, index, clock_ms }| SplitOriginRecord {
                parent: parent.0,
                index: index.0,
                clock_ms,
            }),
        }
    }
}
