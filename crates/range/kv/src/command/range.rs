//! The log commands that maintain a range (one shard): expiry, compaction of history, and
//! configuration.
//!
//! Only the range's leader and the cluster's placement of ranges propose them. A range owns a
//! *span*, an arc of the ring of key hashes (*positions*). *Range time* is the replicated clock
//! that log entries carry. The *apply version* selects the semantics of commands, so that replicas
//! of different releases compute the same state.

use std::time::Duration;

use holdfast_model::{History, KeyspaceId, RangeEpoch, RangeId, Span, millis};
use prost::Message;

/// Removes the keys, leases, locks and idle sessions that have expired, in order of time.
///
/// The command does not list them. Apply reads the expiry index up to the entry's range time.
#[derive(Clone, PartialEq, Message)]
pub struct Expire {
    /// Maximum number of removed keys and examined index entries together; at least one entry is
    /// handled.
    #[prost(uint32, tag = "1")]
    pub keys_max: u32,
}

/// Drops history before a revision.
#[derive(Clone, PartialEq, Message)]
pub struct Compact {
    /// The oldest revision that stays readable.
    #[prost(uint64, tag = "1")]
    pub revision: u64,
}

/// Sets the range's own configuration.
///
/// Refused if `epoch` is lower than the range's, or equal with a different span.
#[derive(Clone, PartialEq, Message)]
pub struct Configure {
    /// The range's id; must not change once set.
    #[prost(uint64, tag = "1")]
    pub range: u64,
    /// The keyspace it belongs to; must not change once set.
    #[prost(uint64, tag = "2")]
    pub keyspace: u64,
    /// First position of its span.
    #[prost(fixed64, tag = "3")]
    pub span_start: u64,
    /// First position after its span; 0 means the top of the ring.
    #[prost(fixed64, tag = "4")]
    pub span_end: u64,
    /// Number of span changes, counted from 1.
    #[prost(uint64, tag = "5")]
    pub epoch: u64,
    /// The apply version of the range from here on; 0 keeps the current one. Never lowered.
    #[prost(uint32, tag = "6")]
    pub apply_version: u32,
    /// Whether the range accepts a [`Split`](super::Split); ignored before apply version 3.
    #[prost(bool, tag = "7")]
    pub may_split: bool,
    /// Retention of old versions; none means the default.
    #[prost(oneof = "HistorySetting", tags = "10, 11, 12, 13")]
    pub history: Option<HistorySetting>,
}

impl Configure {
    /// Returns the configuration of a range, with the oldest apply version.
    pub fn new(
        range: RangeId,
        keyspace: KeyspaceId,
        span: Span,
        epoch: RangeEpoch,
        history: History,
    ) -> Self {
        Self {
            range: range.0,
            keyspace: keyspace.0,
            span_start: span.start,
            span_end: span.end,
            epoch: epoch.0,
            apply_version: 1,
            may_split: false,
            history: Some(history.into()),
        }
    }

    /// Returns the same with another apply version, which every node of the cluster must know.
    #[must_use]
    pub fn with_apply_version(self, apply_version: u32) -> Self {
        Self { apply_version, ..self }
    }

    /// Returns the same for a range that may split, or may not. Allowing it makes every replica
    /// scan the keys and locks of all leases once, for those that a split could separate from their
    /// lease.
    #[must_use]
    pub fn with_may_split(self, may_split: bool) -> Self {
        Self { may_split, ..self }
    }
}

/// `model::History` in its encoded form.
#[derive(Clone, Copy, PartialEq, prost::Oneof)]
pub enum HistorySetting {
    /// Only the newest version of each key.
    #[prost(message, tag = "10")]
    Latest(()),
    /// Versions newer than this much range time, milliseconds.
    #[prost(uint64, tag = "11")]
    DurationMs(u64),
    /// The given number of latest revisions.
    #[prost(uint64, tag = "12")]
    Revisions(u64),
    /// All versions, until a [`Compact`].
    #[prost(message, tag = "13")]
    Manual(()),
}

impl From<History> for HistorySetting {
    fn from(history: History) -> Self {
        match history {
            History::Latest => Self::Latest(()),
            History::Duration(d) => Self::DurationMs(millis(d)),
            History::Revisions(count) => Self::Revisions(count),
            History::Manual => Self::Manual(()),
        }
    }
}

impl From<HistorySetting> for History {
    fn from(setting: HistorySetting) -> Self {
        match setting {
            HistorySetting::Latest(()) => Self::Latest,
            HistorySetting::DurationMs(ms) => Self::Duration(Duration::from_millis(ms)),
            HistorySetting::Revisions(count) => Self::Revisions(count),
            HistorySetting::Manual(()) => Self::Manual,
        }
    }
}
