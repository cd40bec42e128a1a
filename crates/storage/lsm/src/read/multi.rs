//! Looks up many keys at once.
//!
//! Keys are first looked up in memory, in key order, so that neighbours find filters, indexes and
//! blocks still in the processor's cache. Missing blocks are then read together, with one read for
//! those that follow each other in a table, and the keys that wait for them are looked up again.

use std::sync::Arc;

use crate::error::Result;
use crate::table::{Cold, Fill, Lookup, Table};
use crate::types::Record;

/// Maximum number of bytes read at once.
const RUN_BYTES_MAX: u64 = 256 << 10;
/// Keys whose blocks are read together: few enough that the blocks are still cached when the keys
/// are looked up again.
const KEYS_TOGETHER: usize = 128;
/// Rounds of reading missing blocks; a key needs one for each table that may hold it. Keys that are
/// still undecided are then read one by one.
const ROUNDS_MAX: usize = 4;

/// Looks up `keys` with `find` and returns what `keep` makes of each record, in the order
/// of `keys`.
pub(crate) fn get_many<'a, T>(
    keys: &[&'a [u8]],
    find: impl Fn(&'a [u8], Fill) -> Result<Lookup>,
    keep: impl Fn(Record) -> T,
) -> Result<Vec<Option<T>>> {
    let mut order: Vec<(&[u8], usize)> = keys.iter().copied().zip(0..).collect();
    order.sort_unstable();
    let mut found: Vec<Option<T>> = keys.iter().map(|_| None).collect();
    for together in order.chunks(KEYS_TOGETHER) {
        let mut waiting = together.to_vec();
        for _ in 0..ROUNDS_MAX {
            let (mut cold, mut still) = (Vec::new(), Vec::new());
            for (key, number) in waiting {
                match (find(key, Fill::CacheOnly)?, found.get_mut(number)) {
                    (Lookup::NeedsIo(block), _) => {
                        cold.extend(block);
                        still.push((key, number));
                    }
                    (Lookup::Found(record), Some(slot)) => *slot = record.map(&keep),
                    _ => {}
                }
            }
            waiting = still;
            if cold.is_empty() {
                break;
            }
            load(cold)?;
        }
        for (key, number) in waiting {
            if let (Lookup::Found(record), Some(slot)) =
                (find(key, Fill::FromDisk)?, found.get_mut(number))
            {
                *slot = record.map(&keep);
            }
        }
    }
    Ok(found)
}

/// Reads blocks into the cache.
fn load(mut cold: Vec<Cold>) -> Result<()> {
    cold.sort_unstable_by_key(|c| (Arc::as_ptr(&c.table) as usize, c.handle.offset));
    cold.dedup_by(|a, b| Arc::ptr_eq(&a.table, &b.table) && a.handle == b.handle);
    let mut rest = cold.as_slice();
    while let Some(first) = rest.first() {
        let (now, later) = rest.split_at(run_length(&first.table, rest));
        let handles: Vec<_> = now.iter().map(|c| c.handle).collect();
        first.table.load_blocks(&handles)?;
        rest = later;
    }
    Ok(())
}

/// Returns how many of the blocks follow each other in `table`, from the first one on.
fn run_length(table: &Arc<Table>, cold: &[Cold]) -> usize {
    let start = cold.first().map_or(0, |c| c.handle.offset);
    let follows = |pair: &[Cold]| match pair {
        [a, b] => {
            Arc::ptr_eq(&b.table, table)
                && b.handle.offset == a.handle.end()
                && b.handle.end() - start <= RUN_BYTES_MAX
        }
        _ => false,
    };
    1 + cold.windows(2).take_while(|pair| follows(pair)).count()
}
