//! Finds the ranges that can hold the keys with a prefix.
//!
//! A key's range follows from its *position*, the hash of the key or of its hash tag (`{tag}`). So
//! a prefix with a whole tag needs one range, and any other prefix needs all of them. A
//! [`RangeSpan`] is a range (shard) with its span of the hash ring. It also records whether the
//! request needs the whole span or one position, and so which halves it continues in after a split.
//!
//! `Topology` is this node's view of the cluster, and `routes()` returns its newest map of the
//! ranges.

use holdfast_model::{ClusterMap, hashed_part, position};

use super::{RangeSpan, RequestedPositions, Topology, keyspace_of, no_range};
use crate::types::ApiError;

/// The position that all keys starting with `prefix` share; `None` unless the prefix contains a
/// whole `{tag}`.
pub(crate) fn position_of_prefix(prefix: &[u8]) -> Option<u64> {
    let tagged = hashed_part(prefix).len() < prefix.len();
    tagged.then(|| position(prefix))
}

impl Topology {
    /// The ranges that can contain keys starting with `prefix`, in ring order; never empty.
    pub(crate) fn ranges_of_prefix(
        &self,
        keyspace: &str,
        prefix: &[u8],
    ) -> Result<Vec<RangeSpan>, ApiError> {
        self.ranges_at(keyspace, position_of_prefix(prefix))
    }

    /// The range of `position`, or all ranges in ring order if there is none; never empty.
    pub(crate) fn ranges_at(
        &self,
        keyspace: &str,
        position: Option<u64>,
    ) -> Result<Vec<RangeSpan>, ApiError> {
        ranges_in(&self.routes(), keyspace, position)
    }
}

/// Returns [`Topology::ranges_at`] for one copy of the map.
pub(crate) fn ranges_in(
    map: &ClusterMap,
    keyspace: &str,
    position: Option<u64>,
) -> Result<Vec<RangeSpan>, ApiError> {
    let Some(position) = position else { return all_ranges(map, keyspace) };
    let range = map.lookup(keyspace, position).map_err(|error| no_range(map, error))?;
    Ok(vec![RangeSpan::of(range, RequestedPositions::Position(position))])
}

/// Every range of a keyspace, which must cover the ring in this copy of the map.
fn all_ranges(map: &ClusterMap, keyspace: &str) -> Result<Vec<RangeSpan>, ApiError> {
    let name = &keyspace_of(map, keyspace)?.name;
    let ranges = map.ranges_of(keyspace).map_err(|error| no_range(map, error))?;
    let mut next = Some(0);
    for range in &ranges {
        if next != Some(range.span.start) {
            break;
        }
        next = (range.span.end != 0).then_some(range.span.end);
    }
    if next.is_some() {
        let text = format!("this node does not know all ranges of keyspace {name:?} yet");
        return Err(ApiError::NotHere(text));
    }
    Ok(ranges.iter().map(|range| RangeSpan::of(range, RequestedPositions::Span)).collect())
}

#[cfg(test)]
mod tests {
    use holdfast_model::{
        KeyspaceDescriptor, KeyspaceId, RangeDescriptor, RangeEpoch, RangeId, Span,
    };

    use super::*;

    #[test]
    fn only_a_prefix_with_a_whole_tag_lies_in_one_range() {
        assert_eq!(position_of_prefix(b"{user1}."), Some(position(b"user1")));
        assert_eq!(position_of_prefix(b"a{user1}"), Some(position(b"user1")));
        for open in [&b""[..], b"plain", b"{user1", b"a{}", b"}{"] {
            assert_eq!(position_of_prefix(open), None, "{open:?}");
        }
    }

    #[test]
    fn a_map_with_a_hole_in_the_ring_is_not_scanned() {
        let mut map = ClusterMap::new(holdfast_model::ClusterId(1), Default::default());
        let space = KeyspaceDescriptor {
            id: KeyspaceId(1),
            name: "default".into(),
            ranges: 4,
            replication_factor: 1,
            ..Default::default()
        };
        map.keyspaces.insert("default".into(), space);
        for (i, span) in Span::split_ring(4).into_iter().enumerate() {
            assert!(all_ranges(&map, "").is_err(), "{i} ranges");
            map.put_range(RangeDescriptor {
                id: RangeId(i as u64 + 1),
                keyspace: KeyspaceId(1),
                span,
                epoch: RangeEpoch(1),
                membership_log: (1, 1),
                replicas: Vec::new(),
                leader: None,
                child: None,
            });
        }
        assert_eq!(all_ranges(&map, "").unwrap().len(), 4);
        map.remove_range(RangeId(2));
        assert!(all_ranges(&map, "").is_err());
    }
}
