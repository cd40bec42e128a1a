//! Divides a scan, watch or other request for many keys into *parts*, one for each range (shard).
//!
//! Keys hash to *positions* on a ring, and each range owns an arc of it, its *span*. A range can
//! split while a request is running. The request must still cover every position exactly once.
//!
//! For example, a scan has a part for range 7 with the positions 0..100. Range 7 then gives 50..100
//! to the new range 12. The part fails with a split error, and `divide` replaces it with two parts:
//! range 7 with 0..50, and range 12 with 50..100.
//!
//! A part is sent with the *epoch* (split counter) at which its range has exactly that span, so a
//! replica never serves more or less than was planned. Parts are planned from the *routes*: this
//! node's cached map of all ranges, plus the splits that it has seen since. A *border* is the start
//! or end of a span.

use holdfast_model::{ClusterMap, KeyspaceId, RangeDescriptor, RangeId, Span};

use super::{Topology, keyspace_of, no_range, not_part_of, range_of};
use crate::types::ApiError;

/// The share of one range in a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Part {
    pub keyspace: KeyspaceId,
    pub range: RangeId,
    pub span: Span,
    pub subject: Subject,
}

/// The positions that a request is about, which decide the halves that it continues in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Subject {
    /// All positions of the span.
    Span,
    /// The position of one key, or of all keys with one hash tag (`{tag}`).
    Position(u64),
    /// The range that the client has specified by ID. Its span is fixed by its first response.
    Range(RangeId),
}

impl Part {
    pub(super) fn of(range: &RangeDescriptor, subject: Subject) -> Self {
        Self { keyspace: range.keyspace, range: range.id, span: range.span, subject }
    }

    /// Returns the part after its range has first responded. If a range that was requested by ID
    /// splits before that, only the half with this ID is served. Afterwards both halves are.
    pub(crate) fn begun(self) -> Self {
        match self.subject {
            Subject::Range(_) => Self { subject: Subject::Span, ..self },
            Subject::Span | Subject::Position(_) => self,
        }
    }

    /// Returns the range in `map`, if it still has the span of the part.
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
    /// Returns the parts that replace `part`, in ring order, if its request has failed with `error`
    /// because of a split that this node's routes (its map plus the splits it has seen) know.
    pub(crate) fn divide(&self, keyspace: &str, part: Part, error: &ApiError) -> Option<Vec<Part>> {
        if !error.is_split() {
            return None;
        }
        assert!(!error.is_unknown(), "a request that may have run is divided: {error}");
        let mut parts = self.parts_within(keyspace, part.span, part.subject).ok()?;
        parts.retain(|half| half.keyspace == part.keyspace);
        (!parts.is_empty() && parts != [part]).then_some(parts)
    }

    /// Returns the parts of a request about `subject` within `span`, in ring order.
    ///
    /// # Errors
    /// [`ApiError::NotHere`]: the routes lack a border of the span.
    pub(crate) fn parts_within(
        &self,
        keyspace: &str,
        span: Span,
        subject: Subject,
    ) -> Result<Vec<Part>, ApiError> {
        let map = self.routes();
        let (mut rest, mut parts) = (span, Vec::new());
        loop {
            let range = first_within(&map, keyspace, rest)?;
            let is_wanted = match subject {
                Subject::Span => true,
                Subject::Position(position) => range.span.contains(position),
                Subject::Range(id) => range.id == id,
            };
            parts.extend(is_wanted.then(|| Part::of(range, subject)));
            if range.span.end == rest.end {
                return Ok(parts);
            }
            rest.start = range.span.end;
        }
    }

    /// Returns the span of a range of `keyspace`, which may be the child of a planned split.
    pub(crate) fn span_of(&self, keyspace: &str, range: RangeId) -> Result<Span, ApiError> {
        range_of(&self.routes(), keyspace, range).map(|range| range.span)
    }

    /// Returns a range whose span in the routes extends across a border of one of `spans`.
    pub(crate) fn range_across(&self, keyspace: &str, spans: &[Span]) -> Option<RangeId> {
        let map = self.routes();
        let mut borders = spans.iter().flat_map(|span| [span.start, span.end]);
        borders.find_map(|border| {
            let range = map.lookup(keyspace, border).ok()?;
            (range.span.start != border).then_some(range.id)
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
