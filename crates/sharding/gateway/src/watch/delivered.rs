//! Tracks the last revision that a watch has delivered from each range, and encodes these revisions
//! as the resume token with which the client can continue after a disconnect.
//!
//! A *range* is one shard, and has its own revisions. It owns a *span*, an arc of the ring of key
//! hashes. `RunningToken` is a resume token that is updated in place. It has one `SpanPosition` for
//! each span, with the revision delivered there.

use bytes::Bytes;
use holdfast_model::{RangeId, Revision, Span};

use crate::token::{RunningToken, SpanPosition};
use crate::topology::RangeSpan;
use crate::types::HistoryPoint;

/// The ranges of a watch, and its resume token.
pub(super) struct DeliveredRevisions {
    /// The hash that ties the token to the watch's request; `None` if the watch has no resume
    /// tokens.
    fingerprint: Option<u64>,
    /// Sorted, each with the index of its span in the token.
    ranges: Vec<(RangeId, usize)>,
    token: RunningToken,
}

impl DeliveredRevisions {
    /// Starts from the revision that each range has `reached`. `is_compact` selects the shorter
    /// encoding of the token (version 2), where its spans allow that.
    pub fn new(
        fingerprint: Option<u64>,
        mut reached: Vec<(RangeId, Span, Revision)>,
        is_compact: bool,
    ) -> Self {
        reached.sort_unstable_by_key(|(_, span, _)| span.start);
        let mut ranges: Vec<_> = reached.iter().map(|(range, ..)| *range).zip(0..).collect();
        ranges.sort_unstable();
        let seen = |(_, span, revision)| SpanPosition {
            span,
            point: HistoryPoint { revision, clock_ms: 0 },
        };
        let seen = reached.into_iter().map(seen).collect();
        let token = RunningToken::new(fingerprint.unwrap_or_default(), seen, is_compact);
        Self { fingerprint, ranges, token }
    }

    pub fn ranges(&self) -> impl Iterator<Item = &RangeId> + Clone {
        self.ranges.iter().map(|(range, _)| range)
    }

    pub fn advance(&mut self, range: RangeId, revision: Revision) {
        if self.fingerprint.is_some()
            && let Ok(found) = self.ranges.binary_search_by_key(&range, |(range, _)| *range)
        {
            self.token.advance(self.ranges[found].1, revision);
        }
    }

    /// Replaces `whole`, which has split, by its halves. They have been delivered as far as it has.
    pub fn divide(&mut self, whole: RangeId, halves: &[RangeSpan]) {
        let mut reached = Vec::with_capacity(self.ranges.len() + halves.len());
        for &(range, index) in &self.ranges {
            let SpanPosition { span, point } = self.token.seen()[index];
            if range == whole {
                reached.extend(halves.iter().map(|half| (half.range, half.span, point.revision)));
            } else {
                reached.push((range, span, point.revision));
            }
        }
        *self = Self::new(self.fingerprint, reached, true);
    }

    /// Returns the resume token; empty if the watch has none.
    pub fn token(&self) -> Bytes {
        self.fingerprint.map_or_else(Bytes::new, |_| self.token.encode())
    }
}
