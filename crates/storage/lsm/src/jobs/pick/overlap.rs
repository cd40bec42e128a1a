//! Finds the tables of a sorted level that overlap a range of keys, for picking compactions.

use std::sync::Arc;

use crate::limits::LEVELS;
use crate::table::{FamilyKey, Table};
use crate::version::Version;

/// The range from the smallest to the largest key of some tables, both included.
pub(crate) struct KeyBounds<'a> {
    smallest: &'a FamilyKey,
    largest: &'a FamilyKey,
}

impl<'a> KeyBounds<'a> {
    pub(crate) fn of_one(table: &'a Arc<Table>) -> Self {
        Self { smallest: table.smallest(), largest: table.largest() }
    }

    /// `None` if there are no tables.
    pub(crate) fn of(tables: &'a [Arc<Table>]) -> Option<Self> {
        let smallest = tables.iter().map(|t| t.smallest()).min()?;
        let largest = tables.iter().map(|t| t.largest()).max()?;
        Some(Self { smallest, largest })
    }
}

/// The tables of a sorted level that share keys with `bounds`.
pub(crate) fn overlapping<'a>(level: &'a [Arc<Table>], bounds: &KeyBounds<'_>) -> &'a [Arc<Table>] {
    let start = level.partition_point(|t| t.largest() < bounds.smallest);
    let end = level.partition_point(|t| t.smallest() <= bounds.largest);
    level.get(start..end).unwrap_or_default()
}

/// Whether no table below `level` shares keys with `table`.
pub(crate) fn is_bottommost(version: &Version, level: usize, table: &Arc<Table>) -> bool {
    let bounds = KeyBounds::of_one(table);
    (level + 1..LEVELS).all(|below| overlapping(version.level(below), &bounds).is_empty())
}

/// Bytes of the tables of a sorted level that share keys with `bounds`.
pub(crate) fn overlapping_bytes(level: &[Arc<Table>], bounds: &KeyBounds<'_>) -> u64 {
    overlapping(level, bounds).iter().map(|t| t.bytes()).sum()
}
