//! Counts the live keys of an interval without scanning them.
//!
//! Each record has a *count delta*: +1 if it creates its key, −1 if it deletes it, else 0. Tables
//! store the sums of their blocks (`table/sum.rs`), so the count is a sum over memtables and
//! tables.
//!
//! A split divides the engine's shard in two. Both halves share the old tables, so these may
//! contain keys that the shard no longer owns. `Family::Data` is the column family of the clients'
//! keys.

use crate::error::Result;
use crate::read::scan::{IsWanted, KeyRange, ReadProgress};
use crate::table::{KeyCounter, Table};
use crate::tree::TreeState;
use crate::types::Family;

/// Returns the number of keys of `range` that are live at revision `seq_max`; `None` if the count
/// deltas do not add up to it, so that the caller has to scan. `span_epoch` increases with each
/// split of the shard, and `is_wanted` returns false to cancel the count.
pub(crate) fn count_keys(
    state: &TreeState,
    range: &KeyRange,
    seq_max: u64,
    span_epoch: u64,
    is_wanted: Option<IsWanted>,
) -> Result<Option<u64>> {
    if range.is_empty() {
        return Ok(Some(0));
    }
    let is_touched = |table: &&Table| table.family(Family::Data).is_some_and(|f| range.touches(f));
    let tables = || state.version.tables().map(AsRef::as_ref).filter(is_touched);
    // Range tombstones have no count delta. A table of an older epoch may still count keys that a
    // split has moved away.
    let is_known = state.memtables().all(|memtable| memtable.can_count())
        && !state.version.has_data_range_tombstones()
        && tables().all(|table| table.has_sums() && table.properties().span_epoch == span_epoch);
    if !is_known {
        return Ok(None);
    }
    let mut keys: i64 = state.memtables().map(|memtable| memtable.sum(range, seq_max)).sum();
    let mut progress = ReadProgress { records: 0, is_wanted };
    let mut counter = KeyCounter { range, seq_max, progress: &mut progress };
    for table in tables() {
        keys += counter.table(table)?;
    }
    Ok(u64::try_from(keys).ok())
}
