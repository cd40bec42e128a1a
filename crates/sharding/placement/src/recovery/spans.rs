//! Reconstructs how a keyspace is divided into ranges (shards), in a recovery after the permanent
//! loss of a majority. The remaining nodes can disagree about which splits have happened.
//!
//! Each range owns a *span* of the hash ring. In a split, this *parent* gives the upper half to a
//! new *child* range, and its *epoch* increases. A range's *survivor*, the replica from which it is
//! rebuilt, may lack a split that the metadata in range 0 shows. And range 0 may have forgotten a
//! split that replicas have applied.
//!
//! For example, the metadata shows that range 1 has split 0..100, and given 50..100 to range 2. The
//! survivor of range 1 has not applied that, and still has all of 0..100.
//! * If range 2 has data left, the split stands.
//! * If not, the survivor has the only copy of 50..100. The split is undone: range 1 gets 0..100 at
//!   a higher epoch, and its [`RecoveredSpan`] is *rejoined*.
//!
//! A range keeps the start of its span through all splits, and every span is a half of a wider one.
//! So the algorithm starts with the whole ring, and halves it recursively wherever a split stands.
//! Invariants:
//! * The spans cover the ring exactly once.
//! * A range with data keeps a span, and never gets a part of the ring that its data does not
//!   cover.
//! * A split is undone only if the parent's survivor has the last remaining copy of the upper half.
//! * The epoch of a range never decreases, and rises whenever its span changes.

use holdfast_model::{RangeEpoch, RangeId, Span};

/// The data that remains of a range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RemainingData {
    /// None that is usable.
    Nothing,
    /// All that it has committed, so it will apply every split that has happened.
    Everything,
    /// The data of its survivor, whose applied state has this span.
    Survivor(Span),
}

/// A range in the newest state that any remaining node knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KnownRange {
    pub id: RangeId,
    /// Its span at `epoch`.
    pub span: Span,
    /// Its highest epoch.
    pub epoch: RangeEpoch,
    /// Whether it is only known as the child of a planned split, which may never have happened.
    pub is_planned: bool,
    /// Its data.
    pub remaining_data: RemainingData,
}

/// A span of the keyspace after the recovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecoveredSpan {
    pub span: Span,
    /// Its range; `None` if no remaining node knows that range.
    pub range: Option<RangeId>,
    /// The epoch of the range.
    pub epoch: RangeEpoch,
    /// Whether it includes ranges that had been split from it.
    pub is_rejoined: bool,
}

/// Returns the spans of a keyspace by position; `None` if no series of splits explains `ranges`.
pub fn divide_ring(mut ranges: Vec<KnownRange>) -> Option<Vec<RecoveredSpan>> {
    // Of several children with one span, all but the last belong to cancelled splits.
    ranges.sort_by_key(|one| (one.span.start, one.has_data(), !one.is_planned, one.id));
    let mut recovered_spans = Vec::new();
    divide(Span::ALL, &ranges, &mut recovered_spans)?;
    let starts = recovered_spans.iter().map(|recovered_span| recovered_span.span.start);
    let ends = recovered_spans.iter().map(|recovered_span| recovered_span.span.end);
    // The top of the ring is 0.
    assert!(starts.chain([0]).eq([0].into_iter().chain(ends)), "the spans cover the ring once");
    Some(recovered_spans)
}

impl KnownRange {
    fn has_data(&self) -> bool {
        self.remaining_data != RemainingData::Nothing
    }
}

/// Divides `span`, in which `ranges` start. The depth is at most 32, as for [`Span::halves`].
fn divide(
    span: Span,
    ranges: &[KnownRange],
    recovered_spans: &mut Vec<RecoveredSpan>,
) -> Option<()> {
    if let Some(recovered_span) = undivided(span, ranges) {
        recovered_spans.push(recovered_span);
        return Some(());
    }
    let (lower, upper) = span.halves()?;
    let (below, above) =
        ranges.split_at(ranges.partition_point(|one| one.span.start < upper.start));
    divide(lower, below, recovered_spans)?;
    divide(upper, above, recovered_spans)
}

/// Returns `span` with its range, unless it has to be divided. Its *owner* is the range that starts
/// where it starts. Its *parts* are the ranges that cover only some of it, and so prove a split.
fn undivided(span: Span, ranges: &[KnownRange]) -> Option<RecoveredSpan> {
    let owner = ranges.iter().take_while(|one| one.span.start == span.start).last();
    if ranges.iter().any(|one| one.has_data() && Some(one) != owner) {
        return None;
    }
    let parts = ranges.iter().filter(|one| !one.is_planned && !one.span.covers(span));
    let newest_part = parts.map(|one| one.epoch).max();
    let Some(owner) = owner else {
        let unknown = RecoveredSpan { span, range: None, epoch: RangeEpoch(1), is_rejoined: false };
        return newest_part.is_none().then_some(unknown);
    };
    let recovered_span =
        |epoch, is_rejoined| RecoveredSpan { span, range: Some(owner.id), epoch, is_rejoined };
    match (newest_part, owner.remaining_data) {
        (None, _) => {
            let splits = owner.span.width().ilog2().saturating_sub(span.width().ilog2());
            Some(recovered_span(RangeEpoch(owner.epoch.0 + u64::from(splits)), false))
        }
        // An earlier recovery has undone the split: nothing else gives a range a higher epoch than
        // its parts.
        (Some(part), _) if owner.span == span && owner.epoch > part => {
            Some(recovered_span(owner.epoch, true))
        }
        // The survivor has not applied the split, and no other range here has data: undo it.
        (Some(part), RemainingData::Survivor(held)) if held.covers(span) => {
            Some(recovered_span(RangeEpoch(part.max(owner.epoch).0 + 1), true))
        }
        (Some(_), _) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the span of the quarters `from..to`.
    fn quarters(from: u64, to: u64) -> Span {
        Span { start: from << 62, end: (to % 4) << 62 }
    }

    fn known(id: u64, span: Span, epoch: u64, remaining_data: RemainingData) -> KnownRange {
        KnownRange {
            id: RangeId(id),
            span,
            epoch: RangeEpoch(epoch),
            is_planned: false,
            remaining_data,
        }
    }

    /// Returns all that the remaining nodes can know of a range that has had `spans`.
    fn states(id: u64, first_epoch: u64, spans: &[Span]) -> Vec<Option<KnownRange>> {
        let planned = known(id, spans[0], first_epoch, RemainingData::Nothing);
        let mut states = vec![None, Some(KnownRange { is_planned: true, ..planned })];
        for (at, span) in spans.iter().enumerate() {
            let survivors = spans[..=at].iter().map(|applied| RemainingData::Survivor(*applied));
            let holdings = survivors.chain([RemainingData::Nothing]);
            let holdings =
                holdings.chain((at + 1 == spans.len()).then_some(RemainingData::Everything));
            let epoch = first_epoch + at as u64;
            states.extend(
                holdings.map(|remaining_data| Some(known(id, *span, epoch, remaining_data))),
            );
        }
        states
    }

    fn check(ranges: &[KnownRange]) {
        let recovered_spans = divide_ring(ranges.to_vec()).unwrap();
        let end = recovered_spans.iter().fold(0, |end, recovered_span| {
            assert_eq!(recovered_span.span.start, end, "{ranges:?}");
            recovered_span.span.end
        });
        assert_eq!(end, 0);
        let mut recovered = ranges.to_vec();
        for range in &mut recovered {
            let Some(own) = recovered_spans
                .iter()
                .find(|recovered_span| recovered_span.range == Some(range.id))
            else {
                assert!(!range.has_data(), "{ranges:?}");
                continue;
            };
            assert!(
                own.epoch >= range.epoch && (own.span == range.span || own.epoch > range.epoch)
            );
            match range.remaining_data {
                RemainingData::Survivor(held) => assert!(held.covers(own.span), "{ranges:?}"),
                RemainingData::Everything => assert_eq!(own.span, range.span, "{ranges:?}"),
                RemainingData::Nothing => {}
            }
            let is_alone = |held: Span| {
                let mut others = ranges.iter().filter(|other| other.id != range.id);
                !others.any(|other| other.has_data() && held.contains(other.span.start))
            };
            if let RemainingData::Survivor(held) = range.remaining_data
                && is_alone(held)
            {
                assert_eq!(own.span, held, "the only copy of some keys is discarded: {ranges:?}");
            }
            *range = known(range.id.0, own.span, own.epoch.0, RemainingData::Everything);
        }
        let outline = |one: &RecoveredSpan| (one.span, one.range, one.epoch);
        let again = divide_ring(recovered).unwrap();
        assert!(again.iter().map(outline).eq(recovered_spans.iter().map(outline)), "{ranges:?}");
    }

    #[test]
    fn any_remains_of_three_splits_cover_the_ring_and_keep_their_data() {
        let first = states(1, 1, &[quarters(0, 4), quarters(0, 2), quarters(0, 1)]);
        for first in first {
            for second in states(2, 2, &[quarters(2, 4), quarters(2, 3)]) {
                for third in states(3, 3, &[quarters(1, 2)]) {
                    for fourth in states(4, 3, &[quarters(3, 4)]) {
                        let ranges = [first, second, third, fourth].into_iter().flatten();
                        check(&ranges.collect::<Vec<_>>());
                    }
                }
            }
        }
    }

    #[test]
    fn planned_child_names_a_span_but_does_not_prove_a_split() {
        let planned = |id| KnownRange {
            is_planned: true,
            ..known(id, quarters(2, 4), 2, RemainingData::Nothing)
        };
        let owners = |parent| {
            let recovered_spans = divide_ring(vec![planned(3), planned(2), parent]).unwrap();
            recovered_spans
                .iter()
                .map(|one| (one.range.unwrap().0, one.epoch.0))
                .collect::<Vec<_>>()
        };
        assert_eq!(owners(known(1, Span::ALL, 1, RemainingData::Everything)), [(1, 1)]);
        assert_eq!(
            owners(known(1, quarters(0, 2), 2, RemainingData::Everything)),
            [(1, 2), (3, 2)]
        );
    }

    #[test]
    fn two_ranges_with_data_at_one_position_are_refused() {
        let twins = [1, 2].map(|id| known(id, Span::ALL, 2, RemainingData::Everything));
        assert_eq!(divide_ring(twins.to_vec()), None);
    }
}
