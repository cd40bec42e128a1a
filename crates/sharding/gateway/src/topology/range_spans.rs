//! Divides a scan, watch or other request for many keys into one [`RangeSpan`] per range (shard).
//!
//! Keys hash to *positions* on a ring, and each range owns an arc of it, its *span*. A range can
//! split while a request is running. The request must still cover every position exactly once.
//!
//! For example, a scan reads range 7 with the positions 0..100. Range 7 then gives 50..100 to the
//! new range 12. The read fails with a split error, and `divide` replaces it with two reads: range
//! 7 with 0..50, and range 12 with 50..100.
//!
//! Each read is sent with the *epoch* (split counter) at which its range has exactly that span, so
//! a replica never serves more or less than was planned. The spans come from the *routes*: this
//! node's cached map of all ranges, plus the splits that it has seen since.

use holdfast_model::{ClusterMap, KeyspaceId, RangeDescriptor, RangeId, Span};

use super::{Topology, keyspace_of, no_range, not_part_of, range_of};
use crate::types::ApiError;

/// One range of a request, with the span that it owned when it was looked up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RangeSpan {
    pub keyspace: KeyspaceId,
    pub range: RangeId,
    pub span: Span,
    pub requested: RequestedPositions,
}

/// The positions that a request is about, which decide the halves that it continues in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequestedPositions {
    /// All positions of the span.
    Span,
    /// The position of one key, or of all keys with one hash tag (`{tag}`).
    Position(u64),
    /// The range that the client has specified by ID. Its span is fixed by its first response.
    Range(RangeId),
}

impl RangeSpan {
    pub(super) fn of(range: &RangeDescriptor, requested: RequestedPositions) -> Self {
        Self { keyspace: range.keyspace, range: range.id, span: range.span, requested }
    }

    /// Returns the value to use once the range has responded. If a range that was requested by ID
    /// splits before that, only the half with this ID is served. Afterwards both halves are.
    pub(crate) fn after_first_response(self) -> Self {
        match self.requested {
            RequestedPositions::Range(_) => Self { requested: RequestedPositions::Span, ..self },
            RequestedPositions::Span | RequestedPositions::Position(_) => self,
        }
    }

    /// Returns the range in `map`, if it still has this span.
    pub(super) fn range_in<'a>(
        self,
        map: &'a ClusterMap,
        keyspace: &str,
    ) -> Result<&'a RangeDescriptor, ApiError> {
        let space = keyspace_of(map, keyspace)?;
        if space.id != self.keyspace {
            return Err(not_part_of(self.range, space));
        }
        let range = first_within(map, keyspace, self.span)?;
        match (range.id, range.span) == (self.range, self.span) {
            true => Ok(range),
            false => Err(ApiError::Split { epoch: range.epoch }),
        }
    }
}

impl Topology {
    /// Returns the ranges that replace `range_span`, in ring order, if its request has failed with
    /// `error` because of a split that this node's routes (its map plus the splits it has seen)
    /// know.
    pub(crate) fn divide(
        &self,
        keyspace: &str,
        range_span: RangeSpan,
        error: &ApiError,
    ) -> Option<Vec<RangeSpan>> {
        if !error.is_split() {
            return None;
        }
        assert!(!error.is_unknown(), "a request that may have run is divided: {error}");
        let mut range_spans =
            self.range_spans_within(keyspace, range_span.span, range_span.requested).ok()?;
        range_spans.retain(|half| half.keyspace == range_span.keyspace);
        (!range_spans.is_empty() && range_spans != [range_span]).then_some(range_spans)
    }

    /// Returns the ranges within `span` that own the `requested` positions, in ring order.
    ///
    /// # Errors
    /// [`ApiError::NotHere`]: the routes lack a boundary of the span.
    pub(crate) fn range_spans_within(
        &self,
        keyspace: &str,
        span: Span,
        requested: RequestedPositions,
    ) -> Result<Vec<RangeSpan>, ApiError> {
        let map = self.routes();
        let (mut rest, mut range_spans) = (span, Vec::new());
        loop {
            let range = first_within(&map, keyspace, rest)?;
            let is_wanted = match requested {
                RequestedPositions::Span => true,
                RequestedPositions::Position(position) => range.span.contains(position),
                RequestedPositions::Range(id) => range.id == id,
            };
            range_spans.extend(is_wanted.then(|| RangeSpan::of(range, requested)));
            if range.span.end == rest.end {
                return Ok(range_spans);
            }
            rest.start = range.span.end;
        }
    }

    /// Returns the span of a range of `keyspace`, which may be the child of a planned split.
    pub(crate) fn span_of(&self, keyspace: &str, range: RangeId) -> Result<Span, ApiError> {
        range_of(&self.routes(), keyspace, range).map(|range| range.span)
    }

    /// Returns a range whose span in the routes extends across a boundary of one of `spans`.
    pub(crate) fn range_across(&self, keyspace: &str, spans: &[Span]) -> Option<RangeId> {
        let map = self.routes();
        let mut boundaries = spans.iter().flat_map(|span| [span.start, span.end]);
        boundaries.find_map(|boundary| {
            let range = map.lookup(keyspace, boundary).ok()?;
            (range.span.start != boundary).then_some(range.id)
        })
    }

    /// Whether the revisions of `range` continue those that `earlier` had for the same keys: it is
    /// that range, or may have been split off from it. Epoch 1 means that a range has never split,
    /// and the new range of a split gets the upper half.
    pub(crate) fn continues(&self, range: RangeId, earlier: RangeId) -> bool {
        if range == earlier {
            return true;
        }
        let map = self.routes();
        map.ranges.get(&range).zip(map.ranges.get(&earlier)).is_some_and(|(range, earlier)| {
            range.keyspace == earlier.keyspace
                && range.epoch.min(earlier.epoch).0 > 1
                && earlier.span.start < range.span.start
        })
    }
}

/// Returns the range at the start of `span`, unless it extends beyond the span.
fn first_within<'a>(
    map: &'a ClusterMap,
    keyspace: &str,
    span: Span,
) -> Result<&'a RangeDescriptor, ApiError> {
    let range = map.lookup(keyspace, span.start).map_err(|error| no_range(map, error))?;
    match span.covers(range.span) {
        true => Ok(range),
        false => Err(ApiError::NotHere(format!(
            "this node does not know the split of range {} yet",
            range.id.0
        ))),
    }
}
