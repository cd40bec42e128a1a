//! Looks up many keys at once (multi-get).
//!
//! Keys are first looked up in memory, in key order, so that neighbours find filters, indexes and
//! blocks still in the CPU cache. Missing blocks that follow each other in a table are then
//! read at once. Their keys are looked up again before anything else is read: a full cache gives
//! only a few percent of its memory to blocks that were used once, and would soon evict them.

use crate::error::Result;
use crate::table::{Lookup, ReadMode, UncachedBlock};
use crate::types::Record;

/// Blocks are read at once only if they begin in the same aligned part of a file of this size.
const RUN_BYTES: u64 = 256 << 10;
/// Maximum number of keys that wait for their blocks.
const CHUNK_KEYS_MAX: usize = 128;

/// Looks up `keys` with `find` and returns what `keep` makes of each record, in the order
/// of `keys`.
pub(crate) fn get_many<'a, T>(
    keys: &[&'a [u8]],
    find: impl Fn(&'a [u8], ReadMode) -> Result<Lookup>,
    keep: impl Fn(Record) -> T,
) -> Result<Vec<Option<T>>> {
    let mut found: Vec<Option<T>> = keys.iter().map(|_| None).collect();
    look_up(keys, &find, &mut |number, record| found[number] = Some(keep(record)))?;
    Ok(found)
}

/// Calls `take` with the number and the record of each key that exists.
fn look_up<'a>(
    keys: &[&'a [u8]],
    find: &dyn Fn(&'a [u8], ReadMode) -> Result<Lookup>,
    take: &mut dyn FnMut(usize, Record),
) -> Result<()> {
    let mut order: Vec<usize> = (0..keys.len()).collect();
    order.sort_unstable_by_key(|number| keys[*number]);
    let mut deliver = |number, lookup| {
        if let Lookup::Found(Some(record)) = lookup {
            take(number, record);
        }
    };
    for chunk in order.chunks(CHUNK_KEYS_MAX) {
        let mut waiting = Vec::new();
        for &number in chunk {
            // `NeedsIo` has the uncached data block, or `None` if something else is not cached.
            match find(keys[number], ReadMode::CacheOnly)? {
                Lookup::NeedsIo(Some(block)) => waiting.push((block, number)),
                Lookup::NeedsIo(None) => deliver(number, find(keys[number], ReadMode::FromDisk)?),
                decided => deliver(number, decided),
            }
        }
        waiting.sort_unstable_by_key(|(block, _)| (block.table.number(), block.handle.offset));
        for run in waiting.chunk_by(|(a, _), (b, _)| are_read_together(a, b)) {
            load(run)?;
            for &(_, number) in run {
                deliver(number, find(keys[number], ReadMode::FromDisk)?);
            }
        }
    }
    Ok(())
}

fn are_read_together(one: &UncachedBlock, next: &UncachedBlock) -> bool {
    one.table.number() == next.table.number()
        && next.handle.offset <= one.handle.end()
        && one.handle.offset / RUN_BYTES == next.handle.offset / RUN_BYTES
}

/// Reads the blocks of several keys into the cache. A single key is left to the lookup, which
/// caches its block only if that is in demand.
fn load(run: &[(UncachedBlock, usize)]) -> Result<()> {
    match run {
        [(first, _), _, ..] => {
            let mut handles: Vec<_> = run.iter().map(|(block, _)| block.handle).collect();
            handles.dedup();
            first.table.load_blocks(&handles)
        }
        _ => Ok(()),
    }
}
