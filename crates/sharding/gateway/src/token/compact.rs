//! The compact encoding of spans in a resume token of version 2, which takes a few bytes for each.
//!
//! A resume token lets a client continue a scan or watch. It holds a `HistoryPoint` for each
//! *span*, the arc of the hash ring that a range (shard) owns. A point is the revision that the
//! client has reached there, and the time of the range's replicated clock. Every span results from
//! halving the ring, so its *depth*, the number of halvings, gives its width. Spans are in ring
//! order, and most begin where the previous one ends. Numbers are varints: 7 bits per byte, the
//! lowest first. A difference is relative to the previous span, or to 0, modulo 2^64 and in zigzag
//! encoding.
//!
//! ```text
//! size  field of each span
//!    1  bits 0 to 5: depth; bit 6: a gap precedes the span; bit 7: the clock differs
//!    …  after a gap: the start, divided by the width
//!    …  difference of the revision
//!    …  if it differs: difference of the clock in ms
//! ```

use holdfast_model::{Revision, Span};
use prost::encoding::{decode_varint, encode_varint};

use super::SpanPosition;
use crate::types::HistoryPoint;

const DEPTH_MASK: u8 = 0x3f;
const AFTER_GAP: u8 = 0x40;
const HAS_CLOCK: u8 = 0x80;

/// Encodes spans in ring order; `None` if one of them does not result from halving the ring.
pub(super) fn encode(seen: &[SpanPosition]) -> Option<Vec<u8>> {
    let mut bytes = Vec::with_capacity(4 * seen.len() + 16);
    for (index, one) in seen.iter().enumerate() {
        put(&mut bytes, seen[..index].last(), one)?;
    }
    Some(bytes)
}

/// Appends the encoding of the span that follows `previous`; `None` as for `encode`.
pub(super) fn put(
    bytes: &mut Vec<u8>,
    previous: Option<&SpanPosition>,
    SpanPosition { span, point }: &SpanPosition,
) -> Option<()> {
    let (end, last) = previous.map(|last| (last.span.end, last.point)).unwrap_or_default();
    let shift = span.width().ilog2();
    let depth = u8::try_from(u64::BITS - shift).ok().filter(|depth| *depth <= DEPTH_MASK)?;
    if at_depth(depth, span.start) != Some(*span) {
        return None;
    }
    let gap = if span.start == end { 0 } else { AFTER_GAP };
    let clock = if point.clock_ms == last.clock_ms { 0 } else { HAS_CLOCK };
    bytes.push(depth | gap | clock);
    if gap != 0 {
        encode_varint(span.start.checked_shr(shift).unwrap_or(0), bytes);
    }
    encode_varint(difference(last.revision.0, point.revision.0), bytes);
    if clock != 0 {
        encode_varint(difference(last.clock_ms, point.clock_ms), bytes);
    }
    Some(())
}

/// Decodes exactly `count` spans.
pub(super) fn decode(mut bytes: &[u8], count: usize) -> Option<Vec<SpanPosition>> {
    let mut seen = Vec::with_capacity(count);
    let (mut end, mut point) = (0, HistoryPoint::default());
    for _ in 0..count {
        let head = *bytes.split_off_first()?;
        let depth = head & DEPTH_MASK;
        let start = match head & AFTER_GAP {
            0 => end,
            _ => {
                let number = u128::from(decode_varint(&mut bytes).ok()?);
                u64::try_from(number * width(depth)).ok()?
            }
        };
        let span = at_depth(depth, start)?;
        let revision = add(point.revision.0, decode_varint(&mut bytes).ok()?);
        // The highest possible revision is refused, since a watch continues at the next one.
        point.revision = (revision < u64::MAX).then_some(Revision(revision))?;
        if head & HAS_CLOCK != 0 {
            point.clock_ms = add(point.clock_ms, decode_varint(&mut bytes).ok()?);
        }
        seen.push(SpanPosition { span, point });
        end = span.end;
    }
    bytes.is_empty().then_some(seen)
}

fn width(depth: u8) -> u128 {
    1 << (u64::BITS - u32::from(depth))
}

/// Returns the span at `depth` that begins at `start`, if there is one.
fn at_depth(depth: u8, start: u64) -> Option<Span> {
    let is_aligned = u128::from(start).is_multiple_of(width(depth));
    // The top of the ring is 0.
    let end = u64::try_from(u128::from(start) + width(depth)).unwrap_or(0);
    Span::new(start, end).filter(|_| is_aligned)
}

fn difference(from: u64, to: u64) -> u64 {
    let signed = to.wrapping_sub(from).cast_signed();
    ((signed << 1) ^ (signed >> 63)).cast_unsigned()
}

fn add(from: u64, difference: u64) -> u64 {
    from.wrapping_add((difference >> 1) ^ (difference & 1).wrapping_neg())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(span: Span, revision: u64, clock_ms: u64) -> SpanPosition {
        SpanPosition { span, point: HistoryPoint { revision: Revision(revision), clock_ms } }
    }

    #[test]
    fn watch_of_4096_ranges_takes_at_most_6_bytes_for_each() {
        let revision = |number: u64| (1 << 52) + number % 2 * 10_000_000_000;
        let spans = (0..).zip(Span::split_ring(4_096));
        let seen: Vec<_> = spans.map(|(number, span)| at(span, revision(number), 0)).collect();
        let bytes = encode(&seen).unwrap();
        assert!(bytes.len() <= 6 * 4_096 + 3, "{} bytes", bytes.len());
        assert_eq!(decode(&bytes, 4_096), Some(seen));
    }

    #[test]
    fn spans_of_any_depth_with_gaps_and_extreme_points_survive() {
        let (eighths, halves) = (Span::split_ring(8), Span::split_ring(2));
        let uneven =
            vec![at(eighths[1], u64::MAX - 1, 7), at(eighths[2], 0, u64::MAX), at(halves[1], 9, 0)];
        for seen in [vec![at(Span::ALL, 1, 0)], uneven] {
            let bytes = encode(&seen).unwrap();
            assert!((0..bytes.len()).all(|cut| decode(&bytes[..cut], seen.len()).is_none()));
            assert_eq!(decode(&bytes, seen.len()), Some(seen));
        }
        assert_eq!(encode(&[at(Span { start: 4, end: 12 }, 1, 0)]), None);
        assert_eq!(decode(&encode(&[at(Span::ALL, u64::MAX, 0)]).unwrap(), 1), None);
    }
}
