//! Samples the keys of client data, spread about evenly over the stored bytes.
//!
//! `state.version` is the current set of tables, and `Family::Data` is the column family of client
//! data. A *blob* is a large value that is stored outside its table.

use bytes::Bytes;

use crate::error::Result;
use crate::memtable::{Entry, Memtable};
use crate::table::{BlockCursor, ReadMode, StoredValue, Table};
use crate::tree::TreeState;
use crate::types::Family;

/// Memtables are left out if their size is below that of the tables divided by this, because
/// sampling a memtable means reading all of it.
const MEMTABLE_DIVISOR: u64 = 8;

/// Distributes `count` evenly spaced sample positions over consecutive pieces (tables, blocks or
/// records) that have `total` bytes together.
struct EvenSampler {
    count: u128,
    total: u128,
    /// Bytes of the pieces so far, and the number of positions in them.
    passed: u128,
    taken: u128,
}

impl EvenSampler {
    fn new(count: usize, total: u64) -> Self {
        Self { count: count as u128, total: u128::from(total.max(1)), passed: 0, taken: 0 }
    }

    /// Returns the number of positions in the next piece, which has `bytes`.
    fn take(&mut self, bytes: u64) -> usize {
        self.passed = self.total.min(self.passed + u128::from(bytes));
        let reached = (self.passed * self.count + self.total / 2) / self.total;
        let before = std::mem::replace(&mut self.taken, reached);
        usize::try_from(reached - before).unwrap_or(0)
    }
}

/// Returns up to `count` keys. Each memtable and table contributes in proportion to its bytes.
pub(crate) fn sample_keys(state: &TreeState, count: usize) -> Result<Vec<Bytes>> {
    let in_files: u64 = state.version.tables().map(|table| table_bytes(table)).sum();
    let memtable_total: u64 = state.memtables().map(|memtable| memtable.bytes()).sum();
    let memtables = state.memtables().filter(|_| memtable_total >= in_files / MEMTABLE_DIVISOR);
    let memtables: Vec<_> = memtables.map(|m| (m, memtable_bytes(m))).collect();
    let in_memory: u64 = memtables.iter().map(|(_, bytes)| bytes).sum();
    let mut spread = EvenSampler::new(count, in_files + in_memory);
    let mut keys = Vec::new();
    for (memtable, bytes) in memtables {
        let mut within = EvenSampler::new(spread.take(bytes), bytes);
        visit(memtable, |entry| {
            let copies = within.take(entry_bytes(entry));
            keys.extend((0..copies).map(|_| Bytes::copy_from_slice(entry.key)));
        });
    }
    for table in state.version.tables() {
        sample_table(table, spread.take(table_bytes(table)), &mut keys)?;
    }
    Ok(keys)
}

/// Returns the bytes of the data of a table before compression, with its large values.
fn table_bytes(table: &Table) -> u64 {
    let blob_bytes: u64 = table.properties().blobs.iter().map(|used| used.bytes).sum();
    table.family(Family::Data).map_or(0, |data| data.raw_bytes + blob_bytes)
}

fn memtable_bytes(memtable: &Memtable) -> u64 {
    let mut bytes = 0;
    visit(memtable, |entry| bytes += entry_bytes(entry));
    bytes
}

fn entry_bytes(entry: &Entry<'_>) -> u64 {
    (entry.key.len() + entry.value.as_slice().map_or(0, <[u8]>::len)) as u64
}

fn visit(memtable: &Memtable, mut visit: impl FnMut(&Entry<'_>)) {
    let mut cursor = memtable.forward(Family::Data, None);
    while let Some(entry) = cursor.entry() {
        visit(&entry);
        cursor.next();
    }
}

/// Adds `count` keys of `table` to `keys`. Cost: at most as many blocks.
fn sample_table(table: &Table, count: usize, keys: &mut Vec<Bytes>) -> Result<()> {
    if count == 0 {
        return Ok(());
    }
    let blocks = table.blocks(Family::Data);
    let mut spread = EvenSampler::new(count, blocks.len() as u64);
    for number in blocks {
        let count = spread.take(1);
        if count > 0 {
            let records = block_records(table, number)?;
            let mut within = EvenSampler::new(count, records.iter().map(|(_, bytes)| bytes).sum());
            for (key, bytes) in records {
                keys.extend(std::iter::repeat_n(key, within.take(bytes)));
            }
        }
    }
    Ok(())
}

/// Returns the key and the length of each record of the block with this number.
fn block_records(table: &Table, number: usize) -> Result<Vec<(Bytes, u64)>> {
    // The index has two levels: the top-level index finds the partition, which has the block's
    // location.
    let partition = table.partition(table.top_index().partition_of(number), ReadMode::FromDisk)?;
    let mut records = Vec::new();
    let Some((handle, _)) = partition.and_then(|partition| partition.block(number)) else {
        return Ok(records);
    };
    let damaged = || table.damaged(handle);
    let block = table.block(handle, ReadMode::FromDisk)?.ok_or_else(damaged)?;
    let mut walk = BlockCursor::new();
    walk.enter_forward(block, None).ok_or_else(damaged)?;
    while walk.forward().ok_or_else(damaged)? {
        let value_bytes = match walk.stored().ok_or_else(damaged)? {
            StoredValue::Blob(reference) => reference.raw as usize,
            value => value.len(),
        };
        records.push((Bytes::copy_from_slice(walk.key()), (walk.key().len() + value_bytes) as u64));
    }
    Ok(records)
}
