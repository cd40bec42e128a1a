//! The compact encoding of a keyspace's cuts in a manifest.
//!
//! A *cut* is a consistent state that can be restored. It consists of a revision and a clock
//! reading for each *span*, the arc of the hash ring that a range owns. A cut is stored as its
//! difference from the previous one, which takes two to four bytes per span.
//!
//! A *range* is a shard of the keyspace. It counts its own revisions, and has its own clock for
//! TTLs.

use holdfast_model::Span;

/// The revision and clock of one span at a cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SpanPoint {
    /// The span that a range had at the cut.
    pub span: Span,
    /// The revision of that range.
    pub revision: u64,
    /// The time on the clock of that range.
    pub clock_ms: u64,
}

/// One cut of one keyspace, as its difference from the previous cut.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct PackedCut {
    /// The time of the cut.
    #[prost(uint64, tag = "1")]
    pub wall_ms: u64,
    /// The first position of each span. If empty, the spans are those of the previous cut.
    /// Otherwise the other fields are differences from 0.
    #[prost(fixed64, repeated, tag = "2")]
    starts: Vec<u64>,
    /// The change of the revision of each span.
    #[prost(sint64, repeated, tag = "3")]
    revisions: Vec<i64>,
    /// The change of the offset of each span's clock from `wall_ms`.
    #[prost(sint64, repeated, tag = "4")]
    clock_offsets: Vec<i64>,
}

/// The start, revision and clock offset of each span at the previous cut.
type State = Vec<(u64, u64, u64)>;

/// Packs cuts, each with its time and its points. These must cover the ring in order.
pub fn pack_cuts<'a>(cuts: impl IntoIterator<Item = (u64, &'a [SpanPoint])>) -> Vec<PackedCut> {
    let mut state = State::new();
    let pack = |(wall_ms, points): (u64, &[SpanPoint])| {
        let mut cut = PackedCut { wall_ms, ..PackedCut::default() };
        let starts = points.iter().map(|point| point.span.start);
        if !starts.clone().eq(state.iter().map(|span| span.0)) {
            cut.starts = starts.collect();
            state = cut.starts.iter().map(|start| (*start, 0, 0)).collect();
        }
        for (point, (_, revision, offset)) in points.iter().zip(&mut state) {
            let new_offset = point.clock_ms.wrapping_sub(wall_ms);
            cut.revisions.push(point.revision.wrapping_sub(*revision) as i64);
            cut.clock_offsets.push(new_offset.wrapping_sub(*offset) as i64);
            (*revision, *offset) = (point.revision, new_offset);
        }
        cut
    };
    cuts.into_iter().map(pack).collect()
}

/// Returns the points of the cut at `wall_ms`, or `None` if there is none or it is malformed.
pub(super) fn unpack(cuts: &[PackedCut], wall_ms: u64) -> Option<Vec<SpanPoint>> {
    let mut state = State::new();
    let count = cuts.iter().position(|cut| cut.wall_ms == wall_ms)? + 1;
    for cut in cuts.iter().take(count) {
        if !cut.starts.is_empty() {
            state = cut.starts.iter().map(|start| (*start, 0, 0)).collect();
        }
        if cut.revisions.len() != state.len() || cut.clock_offsets.len() != state.len() {
            return None;
        }
        for (span, changes) in state.iter_mut().zip(cut.revisions.iter().zip(&cut.clock_offsets)) {
            span.1 = span.1.wrapping_add_signed(*changes.0);
            span.2 = span.2.wrapping_add_signed(*changes.1);
        }
    }
    state.first().filter(|first| first.0 == 0)?;
    let ends = state.iter().skip(1).map(|span| span.0).chain([0]);
    let points = state.iter().zip(ends).map(|(&(start, revision, offset), end)| {
        let clock_ms = offset.wrapping_add(wall_ms);
        Some(SpanPoint { span: Span::new(start, end)?, revision, clock_ms })
    });
    points.collect()
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;

    fn cut(number: u64, spans: u32) -> (u64, Vec<SpanPoint>) {
        let wall_ms = 1_798_670_470_000 + number * 10_003;
        let point = |(at, span): (u64, Span)| {
            let revision = (1 << 50) + at + number * (at % 5_000);
            SpanPoint { span, revision, clock_ms: wall_ms - (at + number) % 30 }
        };
        (wall_ms, (0..).zip(Span::split_ring(spans)).map(point).collect())
    }

    fn packed(cuts: &[(u64, Vec<SpanPoint>)]) -> Vec<PackedCut> {
        pack_cuts(cuts.iter().map(|(wall_ms, points)| (*wall_ms, points.as_slice())))
    }

    #[test]
    fn every_cut_is_unpacked_even_if_the_spans_change() {
        let cuts = [cut(0, 2), cut(1, 2), cut(2, 8), cut(3, 8), cut(4, 1)];
        for (wall_ms, points) in &cuts {
            assert_eq!(unpack(&packed(&cuts), *wall_ms).as_ref(), Some(points));
        }
        assert_eq!(unpack(&packed(&cuts), 7), None);
        assert_eq!(unpack(&packed(&cuts)[1..], cuts[1].0), None);
    }

    #[test]
    fn thirty_cuts_of_4096_busy_spans_take_less_than_half_a_mebibyte() {
        let cuts: Vec<_> = (0..30).map(|number| cut(number, 4096)).collect();
        assert!(packed(&cuts).iter().map(Message::encoded_len).sum::<usize>() < 512 * 1024);
    }
}
