//! Finds the table of a sorted level that can hold a key.

use std::sync::Arc;

use crate::table::fence::{FencePointers, PackedKeys};
use crate::table::reader::Table;
use crate::types::Family;

/// The largest keys of a level's tables, separately for each column family, in a searchable form. A
/// search in the tables themselves would have several cache misses for each one passed.
#[derive(Debug, Default)]
pub(crate) struct LevelMap {
    families: [FamilyMap; Family::COUNT],
}

#[derive(Debug, Default)]
struct FamilyMap {
    /// Number of the first table that has records or range tombstones of the family.
    first: usize,
    /// The largest key of each such table, packed for binary search.
    largest: FencePointers,
}

impl LevelMap {
    /// Creates the map of `tables`, which are sorted and do not overlap.
    pub(crate) fn new(tables: &[Arc<Table>]) -> Self {
        let of_family = |family| {
            let mut first = None;
            let mut keys = PackedKeys::default();
            for (number, table) in tables.iter().enumerate() {
                if let Some(largest) = table.largest_of(family) {
                    first.get_or_insert(number);
                    keys.push(&largest);
                }
            }
            let largest = FencePointers::new(&keys, 0..keys.len());
            FamilyMap { first: first.unwrap_or(0), largest }
        };
        Self { families: Family::ALL.map(of_family) }
    }

    /// Returns the number of the only table that can have a record or a range tombstone for `key`.
    /// If no table can, the result is `None` or the number of the next one, which need not exist.
    #[inline]
    pub(crate) fn table_of(&self, family: Family, key: &[u8]) -> Option<usize> {
        let map = self.families.get(family.index())?;
        // Tables of a family follow each other, so its numbers have no gap.
        (!map.largest.is_empty()).then(|| map.first + map.largest.seek(key))
    }
}
