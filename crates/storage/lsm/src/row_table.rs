//! One shard of the row cache (the cache of the newest record of each key): a hash table with CLOCK
//! eviction.
//!
//! Rows are seldom in the CPU cache, so a lookup costs as much as the pages that it touches. Here
//! these are two, the slot and the row; a general cache has four.
//!
//! Invariants:
//! * Open addressing with linear probing: no slot is free between a row and the slot that its tag
//!   (hash) selects. A quarter to three quarters of the slots are taken, in all but the smallest
//!   table.
//! * The rows take no more memory than `bytes_max`.

use std::sync::Arc;

/// Bytes that the table and the allocator need for a row.
const ENTRY_BYTES: u64 = 104;
/// Number of slots of the smallest table.
const SLOTS_MIN: usize = 16;
/// The golden ratio, as a fraction of 2¹⁶.
const GOLDEN: u64 = 40_503;

#[derive(Clone, Default)]
struct Slot {
    tag: u32,
    /// Whether the row was read or replaced since the clock hand passed it.
    is_used: bool,
    row: Option<Arc<[u8]>>,
}

/// Rows by their tags, which must be hashes.
pub(crate) struct RowTable {
    /// None before the first row, then a power of two.
    slots: Vec<Slot>,
    rows: usize,
    bytes: u64,
    bytes_max: u64,
    /// The slot that was last considered for eviction.
    hand: usize,
}

impl RowTable {
    /// Creates a table for rows of at most `bytes_max`, which takes no memory while it is empty.
    pub(crate) fn new(bytes_max: u64) -> Self {
        Self { slots: Vec::new(), rows: 0, bytes: 0, bytes_max, hand: 0 }
    }

    /// Returns the memory that the rows hold, bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the row with this tag, and counts it as used.
    #[inline]
    pub(crate) fn get(&mut self, tag: u32) -> Option<&Arc<[u8]>> {
        let index = self.find(tag).ok()?;
        let slot = &mut self.slots[index];
        slot.is_used = true;
        slot.row.as_ref()
    }

    /// Replaces the row with this tag, or adds one. Rows that were written only once are evicted
    /// first.
    pub(crate) fn insert(&mut self, tag: u32, row: Arc<[u8]>) {
        if weight(&row) > self.bytes_max {
            return self.remove(tag);
        }
        if self.rows >= self.slots.len() / 4 * 3 {
            self.resize(self.slots.len() * 2);
        }
        self.bytes += weight(&row);
        let found = self.find(tag);
        let (Ok(index) | Err(index)) = found;
        let slot = Slot { tag, is_used: found.is_ok(), row: Some(row) };
        match std::mem::replace(&mut self.slots[index], slot).row {
            Some(replaced) => self.bytes -= weight(&replaced),
            None => self.rows += 1,
        }
        while self.bytes > self.bytes_max {
            self.move_hand();
        }
    }

    /// Removes the row with this tag, if there is one.
    pub(crate) fn remove(&mut self, tag: u32) {
        if let Ok(index) = self.find(tag) {
            self.remove_at(index);
        }
    }

    /// Returns the slot of a tag, or else the free slot at which the search has ended.
    #[inline]
    fn find(&self, tag: u32) -> Result<usize, usize> {
        let mask = self.slots.len().wrapping_sub(1);
        let mut index = tag as usize & mask;
        while let Some(slot) = self.slots.get(index).filter(|slot| slot.row.is_some()) {
            if slot.tag == tag {
                return Ok(index);
            }
            index = (index + 1) & mask;
        }
        Err(index)
    }

    /// Moves the hand of the clock, and evicts the row there unless it was used. Long, odd steps
    /// reach all slots, and empty them evenly: short ones would leave crowded slots ahead.
    fn move_hand(&mut self) {
        let step = ((self.slots.len() as u64 * GOLDEN) >> 16) as usize | 1;
        self.hand = (self.hand + step) & (self.slots.len() - 1);
        if !std::mem::take(&mut self.slots[self.hand].is_used) {
            self.remove_at(self.hand);
        }
    }

    /// Empties a slot, and moves up the rows that a search would no longer reach.
    fn remove_at(&mut self, mut hole: usize) {
        let Some(row) = std::mem::take(&mut self.slots[hole]).row else { return };
        self.rows -= 1;
        self.bytes -= weight(&row);
        let mask = self.slots.len() - 1;
        let mut next = (hole + 1) & mask;
        while self.slots[next].row.is_some() {
            let distance = |index: usize| next.wrapping_sub(index) & mask;
            if distance(self.slots[next].tag as usize) >= distance(hole) {
                self.slots.swap(hole, next);
                hole = next;
            }
            next = (next + 1) & mask;
        }
        if self.rows < self.slots.len() / 4 && self.slots.len() > SLOTS_MIN {
            self.resize(self.slots.len() / 2);
        }
    }

    fn resize(&mut self, slots: usize) {
        let old = std::mem::replace(&mut self.slots, vec![Slot::default(); slots.max(SLOTS_MIN)]);
        assert!(self.rows <= self.slots.len() / 4 * 3, "a quarter of the slots stays free");
        for slot in old.into_iter().filter(|slot| slot.row.is_some()) {
            let (Ok(index) | Err(index)) = self.find(slot.tag);
            self.slots[index] = slot;
        }
    }
}

fn weight(row: &[u8]) -> u64 {
    row.len() as u64 + ENTRY_BYTES
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use xxhash_rust::xxh3::xxh3_64;

    use super::*;

    fn hash(number: u64) -> u64 {
        xxh3_64(&number.to_le_bytes())
    }

    fn row(bytes: u64) -> Arc<[u8]> {
        vec![0; bytes as usize].into()
    }

    /// Returns a table that has room for this many empty rows.
    fn table(rows: u64) -> RowTable {
        RowTable::new(rows * ENTRY_BYTES)
    }

    #[test]
    fn it_returns_the_last_row_of_a_tag_or_none_and_loses_rows_only_if_it_is_full() {
        // Tags that crowd at the end of the table, and wrap around it; and scattered ones.
        let spreads: [fn(u64) -> u32; 2] =
            [|n| !((n % 5) as u32 | (n as u32) << 16), |n| hash(n) as u32];
        for (spread, room) in spreads.into_iter().flat_map(|s| [(s, 1), (s, 40), (s, 1_000)]) {
            let (mut table, mut model) = (table(room), BTreeMap::new());
            for step in 0..4_000 {
                let tag = spread(hash(step) % 100);
                // It fills and empties in turns.
                if hash(!step) % 16 < [1, 15][(step / 500 % 2) as usize] {
                    table.remove(tag);
                    model.remove(&tag);
                } else {
                    let row = row(step % 7);
                    table.insert(tag, row.clone());
                    model.insert(tag, row);
                }
                let rows: Vec<_> = table.slots.iter().filter(|slot| slot.row.is_some()).collect();
                for slot in &rows {
                    assert!(Arc::ptr_eq(slot.row.as_ref().unwrap(), &model[&slot.tag]));
                    assert!(std::ptr::eq(&table.slots[table.find(slot.tag).unwrap()], *slot));
                }
                let bytes = rows.iter().map(|slot| weight(&model[&slot.tag])).sum();
                assert_eq!((table.rows, table.bytes), (rows.len(), bytes));
                assert!(bytes <= table.bytes_max && (room < 1_000 || rows.len() == model.len()));
                assert!(table.slots.len() <= SLOTS_MIN.max(4 * rows.len()));
            }
        }
    }

    #[test]
    fn it_shrinks_while_long_rows_evict_short_ones() {
        let mut table = table(1_000);
        (0..1_100).for_each(|number| table.insert(hash(number) as u32, row(0)));
        for number in 0..10 {
            table.insert(!hash(number) as u32, row(100_000));
            assert!(table.bytes <= table.bytes_max);
        }
        assert!(table.slots.len() <= 128, "{} slots for {} rows", table.slots.len(), table.rows);
        let tags = (0..1_100).flat_map(|number| [hash(number) as u32, !hash(number) as u32]);
        let found: u64 = tags.filter_map(|tag| table.get(tag).map(|row| weight(row))).sum();
        assert_eq!(found, table.bytes);
    }

    #[test]
    fn rows_that_are_read_or_replaced_outlast_a_load_which_leaves_no_crowded_slots() {
        for is_replaced in [false, true] {
            let mut table = table(3_000);
            (0..100).for_each(|hot| table.insert(hash(hot) as u32, row(0)));
            let mut probes_max = 0;
            for number in 100..30_000 {
                let hot = hash(number % 100) as u32;
                if !is_replaced {
                    table.get(hot);
                } else if table.find(hot).is_ok() {
                    table.insert(hot, row(0));
                }
                let tag = hash(number) as u32;
                let (Ok(end) | Err(end)) = table.find(tag);
                probes_max = probes_max.max(end.wrapping_sub(tag as usize) % table.slots.len());
                table.insert(tag, row(0));
            }
            let lost = (0..100).filter(|hot| table.find(hash(*hot) as u32).is_err()).count();
            // A row that moves up may meet the hand twice in a short time.
            assert!(lost < 30 && probes_max < 300, "{lost} lost, {probes_max} probes");
        }
    }
}
