//! A *span*: the interval of key hashes that a range (one shard) owns. The hashes are called
//! *positions*, and together form the *ring*.

use std::fmt;

use crate::limits::SPAN_WIDTH_MIN;

/// The arc `[start, end)` of the ring `0..2^64`; `end == 0` means "to the top".
///
/// A span never wraps: `start < end`, or `end == 0`. The whole ring is `[0, 0)`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Span {
    /// First position in the span.
    pub start: u64,
    /// First position after the span; 0 for the top of the ring.
    pub end: u64,
}

impl Span {
    /// The whole ring.
    pub const ALL: Self = Self { start: 0, end: 0 };

    /// Returns the arc `[start, end)`, or `None` if it would be empty or wrap.
    pub fn new(start: u64, end: u64) -> Option<Self> {
        (end == 0 || start < end).then_some(Self { start, end })
    }

    /// Whether `position` is in the arc.
    pub fn contains(self, position: u64) -> bool {
        position >= self.start && (self.end == 0 || position < self.end)
    }

    /// Whether every position of `other` is in the arc.
    pub fn covers(self, other: Self) -> bool {
        self.contains(other.start) && self.contains(other.end.wrapping_sub(1))
    }

    /// Returns the number of positions in the arc.
    pub fn width(self) -> u128 {
        u128::from(self.end.wrapping_sub(1).wrapping_sub(self.start)) + 1
    }

    /// Returns the lower and the upper half; `None` if they would be narrower than
    /// [`SPAN_WIDTH_MIN`].
    pub fn halves(self) -> Option<(Self, Self)> {
        let half = u64::try_from(self.width() / 2).ok().filter(|half| *half >= SPAN_WIDTH_MIN)?;
        let middle = self.start + half;
        Some((Self { end: middle, ..self }, Self { start: middle, ..self }))
    }

    /// Returns `count` equal arcs that cover the ring, in order.
    ///
    /// # Panics
    /// If `count` is not a power of two between 1 and 65,536.
    pub fn split_ring(count: u32) -> Vec<Self> {
        assert!(count.is_power_of_two() && count <= 65_536, "ranges: power of two, got {count}");
        let width = (1u128 << 64) / u128::from(count);
        (0..u128::from(count))
            .map(|i| {
                let end = (i + 1) * width;
                Self { start: (i * width) as u64, end: if end == 1 << 64 { 0 } else { end as u64 } }
            })
            .collect()
    }
}

impl fmt::Display for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.end {
            // An end of 0 would read as an empty interval.
            0 => write!(f, "[{:016x}, {:016x}]", self.start, u64::MAX),
            end => write!(f, "[{:016x}, {end:016x})", self.start),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn top_of_the_ring_is_halved_down_to_the_narrowest_span() {
        let (mut span, mut splits) = (Span::ALL, 0);
        while let Some((lower, upper)) = span.halves() {
            assert_eq!((lower.start, lower.end, upper.end), (span.start, upper.start, 0));
            assert_eq!((lower.width(), upper.width()), (span.width() / 2, span.width() / 2));
            assert!(span.covers(lower) && span.covers(upper) && !upper.covers(span));
            (span, splits) = (upper, splits + 1);
        }
        assert_eq!((span.width(), splits), (u128::from(SPAN_WIDTH_MIN), 32));
    }

    #[test]
    fn equal_arcs_cover_the_ring_without_overlap() {
        for count in [1u32, 2, 8, 64, 256] {
            let arcs = Span::split_ring(count);
            assert_eq!(arcs.len(), count as usize);
            assert_eq!(arcs[0].start, 0);
            assert_eq!(arcs[arcs.len() - 1].end, 0);
            for pair in arcs.windows(2) {
                assert_eq!(pair[0].end, pair[1].start);
            }
            for position in [0, 1, u64::MAX / 3, u64::MAX / 2, u64::MAX] {
                assert_eq!(arcs.iter().filter(|a| a.contains(position)).count(), 1);
            }
        }
    }
}
