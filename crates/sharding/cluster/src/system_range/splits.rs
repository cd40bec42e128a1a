//! Queries about splits on the records of the system range (range 0).
//!
//! A split record without a *child* (the new range) is a *requested* split. With one, the split is
//! *planned*. The record of a keyspace keeps the number of ranges that it was created with, so that
//! splits that finish at the same time do not conflict on it.
//!
//! The *parent* is the range that splits, and gives the child the upper half of its span (arc of
//! the hash ring). A range is *published* once it has its own record in range 0.
//!
//! A *range* is a shard. `Records` is a decoded copy of range 0, which holds the cluster's
//! metadata, and `Versioned` is one record (`value`) with the revision of its last write.

use std::collections::BTreeMap;

use holdfast_model::{RangeDescriptor, RangeId};
use holdfast_wire::system::v1::KeyspaceRecord;
use holdfast_wire::v1;

use super::layout::{Records, Versioned};

impl Records {
    /// Returns the range that takes the upper half of `parent`, if a split is planned.
    pub(crate) fn planned_child(&self, parent: RangeId) -> Option<&v1::Range> {
        self.splits.get(&parent)?.value.child.as_ref()
    }

    /// Returns the parent and the child of each planned split.
    pub(crate) fn planned_splits(&self) -> impl Iterator<Item = (RangeId, &v1::Range)> {
        let splits = self.splits.iter();
        splits.filter_map(|(parent, record)| Some((*parent, record.value.child.as_ref()?)))
    }

    /// Whether a split of any range of a keyspace is planned.
    pub(crate) fn has_planned_split(&self, keyspace_id: u64) -> bool {
        self.planned_splits().any(|(_, child)| child.keyspace_id == keyspace_id)
    }

    /// Returns the range whose planned split creates `child`; `None` once that is published.
    pub(crate) fn parent_of(&self, child: RangeId) -> Option<RangeId> {
        self.planned_splits().find(|(_, planned)| planned.id == child.0).map(|(parent, _)| parent)
    }

    /// Returns the published copy of a range.
    pub(crate) fn published(&self, range: RangeId) -> Option<&v1::Range> {
        self.ranges.get(&range)?.value.range.as_ref()
    }

    /// Returns the record of the keyspace with this ID and its settings, in whatever state it is.
    pub(crate) fn keyspace_with_id(
        &self,
        id: u64,
    ) -> Option<(&Versioned<KeyspaceRecord>, &v1::Keyspace)> {
        self.keyspaces.values().find_map(|record| {
            Some((record, record.value.keyspace.as_ref().filter(|keyspace| keyspace.id == id)?))
        })
    }

    /// Returns the number of published ranges, by the ID of their keyspace.
    pub(crate) fn range_counts(&self) -> BTreeMap<u64, u32> {
        let mut counts = BTreeMap::new();
        for range in self.ranges.values().filter_map(|record| record.value.range.as_ref()) {
            *counts.entry(range.keyspace_id).or_default() += 1;
        }
        counts
    }

    /// Returns the planned child of `parent` for the cluster map. A child whose span or epoch
    /// (split counter) does not fit this copy of the parent is left out, since no client would
    /// accept the map.
    pub(super) fn child_hint(&self, parent: &RangeDescriptor) -> Option<Box<RangeDescriptor>> {
        let child = RangeDescriptor::try_from(self.planned_child(parent.id)?.clone()).ok()?;
        let (_, upper) = parent.span.halves()?;
        (child.span == upper && child.epoch > parent.epoch).then(|| Box::new(child))
    }
}
