//! The configuration of a range (one shard), as set by its own Raft log. The cluster map, by which
//! requests are routed, only caches it.
//!
//! A *keyspace* is a named set of keys. They are hashed to *positions* on a ring, and each range
//! owns one arc of it, its *span*. By default, a keyspace that never splits has 8 ranges, each with
//! an eighth of the ring. One that may split can start with a single range, which must behave like
//! those 8 together. For example, its `limit_factor` and `budget_factor` are both 8. After a split,
//! each half still has a `limit_factor` of 8, but a `budget_factor` of 4.

use holdfast_model::limits::SPLITTABLE_FACTOR;
use holdfast_model::{History, KeyspaceId, RangeEpoch, RangeId, Span};

/// A range's span, epoch, keyspace and settings, as set by its own log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RangeConfig {
    pub range: RangeId,
    /// The keyspace it belongs to.
    pub keyspace: KeyspaceId,
    /// The arc of the hash ring that it owns.
    pub span: Span,
    /// Number of span changes, counted from 1.
    pub epoch: RangeEpoch,
    /// Retention of old versions.
    pub history: History,
    /// The version of the command semantics; see [`APPLY_VERSION`](crate::command::APPLY_VERSION).
    pub apply_version: u32,
    /// Whether it accepts a split. A key or lock must stay in the same range as the lease that it
    /// is attached to. So both must then be in the same eighth of the ring, which the first three
    /// levels of splits do not divide.
    pub may_split: bool,
}

impl RangeConfig {
    /// Returns the multiplier of the range's limits for watches and waiting requests. A keyspace
    /// that may split can start with one range, which must accept as much as all the ranges of a
    /// keyspace that cannot. The factor does not shrink with the span, because either half of a
    /// split may inherit all watches and requests.
    pub fn limit_factor(&self) -> usize {
        if self.may_split { SPLITTABLE_FACTOR } else { 1 }
    }

    /// Returns the share of [`Self::limit_factor`] that belongs to the span, at least 1. It is for
    /// limits that keep a range from using up a budget of its node.
    pub fn budget_factor(&self) -> u64 {
        let share = self.limit_factor() as u128 * self.span.width() / Span::ALL.width();
        u64::try_from(share).map_or(1, |share| share.max(1))
    }

    /// Whether `key` is in the range's span. Cost: one hash; none if the span is the whole ring.
    pub fn owns(&self, key: &[u8]) -> bool {
        self.owns_position(|| holdfast_model::position(key))
    }

    /// Whether a position is in the range's span; it is computed only if the span is not
    /// the whole ring.
    pub(crate) fn owns_position(&self, position: impl FnOnce() -> u64) -> bool {
        self.span == Span::ALL || self.span.contains(position())
    }
}
