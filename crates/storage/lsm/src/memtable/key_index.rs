//! A hash index over a memtable's skip list, which finds the newest node of a key in one step.
//!
//! A search of the list visits some twenty nodes, each a cache miss. Most reads check the memtable
//! first, and most of them find nothing there. With the index, both outcomes cost about one miss.
//!
//! A *table* here is a hash table. Its slots are `Link`s, atomic pointers to nodes. Its memory is a
//! `Chunk` from the `ChunkPool`, which recycles memory between memtables.
//!
//! Invariants:
//! * Open addressing with linear probing; at most half of the slots are taken, none is ever freed.
//! * A slot belongs to one key forever, and points to newer and newer nodes of it.
//! * Tables only grow. A larger one is filled before it is published, with some nodes at every
//!   insert, so that no single insert has to fill it. The smaller ones stay until the list is
//!   dropped. A reader that still uses a smaller one misses only keys inserted after it loaded the
//!   table, which are too new to be visible to it.
#![allow(unsafe_code)]

use std::ops::Deref;
use std::sync::{Arc, OnceLock};

use holdfast_env::sync::{AtomicUsize, Ordering as Sync};

use crate::memtable::arena::{Chunk, ChunkPool};
use crate::memtable::node::{Link, NodeId, NodeRef};

/// Slots of the smallest table, as a power of two.
const SLOTS_LOG2_MIN: usize = 6;
/// Slots of the largest table, as a power of two; hashes have 32 bits.
const SLOTS_LOG2_MAX: usize = 31;
/// Each table is this many times (as a power of two) larger than the one before.
const GROWTH_LOG2: usize = 2;
/// The first table is this many growth steps smaller than the expected keys need. The expectation
/// is the key count of the previous memtable. A list that gets far fewer keys then takes little
/// memory, and one that gets as many has to copy only a small part of them.
const INITIAL_STEPS_BELOW: usize = 3;
/// Eighths of the slots that are taken when the next table is begun.
const FULL_EIGHTHS: usize = 3;
/// Nodes copied into the next table at every insert. If keys have up to two versions on average,
/// the whole list is copied before half of the slots are taken.
const FILL_PER_INSERT: usize = 8;
/// Smaller tables are not worth keeping for the next list.
const POOLED_BYTES_MIN: usize = 128 * 1024;
const TABLES: usize = (SLOTS_LOG2_MAX - SLOTS_LOG2_MIN) / GROWTH_LOG2 + 1;

/// A hash index of the keys of one skip list.
pub(super) struct KeyIndex {
    tables: [OnceLock<Slots>; TABLES],
    pool: Arc<ChunkPool>,
    /// The table in use.
    current: AtomicUsize,
    /// The smallest table that takes the expected keys.
    expected: usize,
    /// Memory of all tables. Cached, because every insert needs it and the tables span many cache
    /// lines.
    bytes: std::sync::atomic::AtomicUsize,
}

/// The slots of a table.
struct Slots(Chunk);

impl Deref for Slots {
    type Target = [Link];

    #[inline]
    fn deref(&self) -> &[Link] {
        let count = self.0.bytes() / size_of::<Link>();
        // SAFETY: a chunk is aligned for links, and its initial zeros are links to no node. Until
        // it goes back to the pool, it is changed only through these links.
        unsafe { std::slice::from_raw_parts(self.0.memory().cast::<Link>().as_ptr(), count) }
    }
}

/// Progress in filling the next table, kept by the list's one writer.
#[derive(Default)]
pub(super) struct ResizeProgress {
    is_active: bool,
    /// The first node that may be missing in that table.
    rest: NodeId,
}

impl KeyIndex {
    /// Creates an index that grows at most once until it has `keys` keys; its tables come from
    /// `pool` and go back there.
    pub(super) fn expecting(keys: usize, pool: Arc<ChunkPool>) -> Self {
        let fits = |table: &usize| slots(*table) / 8 * FULL_EIGHTHS >= keys;
        let expected = (0..TABLES).find(fits).unwrap_or(TABLES - 1);
        let current = AtomicUsize::new(expected.saturating_sub(INITIAL_STEPS_BELOW));
        Self {
            tables: [const { OnceLock::new() }; TABLES],
            pool,
            current,
            expected,
            bytes: 0.into(),
        }
    }

    /// Memory held, bytes.
    pub(super) fn bytes(&self) -> usize {
        self.bytes.load(Sync::Relaxed)
    }

    /// Returns the newest node of `key`.
    #[inline]
    pub(super) fn get(&self, key: &[u8], hash: u32) -> Option<NodeRef<'_>> {
        let table = self.tables.get(self.current.load(Sync::Acquire))?.get()?;
        let mut slot = hash as usize & (table.len() - 1);
        // At most half of the slots are taken, so this ends.
        loop {
            let node = table.get(slot)?.load()?;
            if node.hash() == hash && node.key() == key {
                return Some(node);
            }
            slot = (slot + 1) & (table.len() - 1);
        }
    }

    /// Prefetches the memory in which a key with this hash is looked up.
    #[inline]
    pub(super) fn prefetch(&self, hash: u32) {
        let table = self.tables.get(self.current.load(Sync::Relaxed)).and_then(OnceLock::get);
        if let Some(slot) = table.and_then(|t| t.get(hash as usize & (t.len() - 1))) {
            slot.prefetch_self();
        }
    }

    /// Makes `node` the newest of its key, if it is; true if the key was not in the index. Only the
    /// list's one writer may call this, and must call [`KeyIndex::reserve`] first.
    ///
    /// # Safety
    /// `node` must be a node of the list this index belongs to.
    pub(super) unsafe fn put(&self, resize_progress: &ResizeProgress, node: NodeRef<'_>) -> bool {
        let current = self.current.load(Sync::Relaxed);
        let Some(table) = self.table(current) else { return false };
        if resize_progress.is_active
            && let Some(next) = self.table(self.following(current))
        {
            // SAFETY: the caller's promise.
            unsafe { put_into(next, node, true) };
        }
        // SAFETY: the caller's promise.
        unsafe { put_into(table, node, true) }
    }

    /// Reserves capacity for one more key than `keys`: begins a larger table early enough, and
    /// fills a part of it. The list has `nodes` nodes, of which `first` is the first.
    ///
    /// # Safety
    /// `first` must be a node of the list this index belongs to.
    pub(super) unsafe fn reserve(
        &self,
        resize_progress: &mut ResizeProgress,
        (keys, nodes): (usize, usize),
        first: Option<NodeRef<'_>>,
    ) {
        let current = self.current.load(Sync::Relaxed);
        // The first step must never copy many nodes, not even if they are versions of a few keys.
        let taken = if current < self.expected { nodes } else { keys };
        if taken < slots(current) / 8 * FULL_EIGHTHS {
            return;
        }
        let following = self.following(current);
        let Some(next) = self.table(following) else { return };
        if !resize_progress.is_active {
            *resize_progress = ResizeProgress { is_active: true, rest: NodeId::of(first) };
        }
        // There are so many versions of so few keys that the rest must be copied at once.
        let is_full = keys >= slots(current) / 2;
        for _ in 0..if is_full { usize::MAX } else { FILL_PER_INSERT } {
            // SAFETY: nodes live as long as their list, and links lead to nodes of the same one.
            let Some(node) = (unsafe { NodeRef::of(resize_progress.rest) }) else {
                assert!(keys < next.len() / 2, "at most half of the slots are taken");
                self.current.store(following, Sync::Release);
                *resize_progress = ResizeProgress::default();
                return;
            };
            // SAFETY: as above.
            unsafe { put_into(next, node, false) };
            resize_progress.rest = NodeId::of(node.link(0).load());
        }
    }

    /// Returns the number of the table that replaces this one.
    fn following(&self, table: usize) -> usize {
        (table + 1).max(self.expected)
    }

    /// Returns the table with this number, allocated at its first use.
    fn table(&self, number: usize) -> Option<&[Link]> {
        let allocate = || {
            let bytes = slots(number) * size_of::<Link>();
            self.bytes.fetch_add(bytes, Sync::Relaxed);
            Slots(self.pool.take_table(bytes))
        };
        Some(self.tables.get(number)?.get_or_init(allocate))
    }
}

impl Drop for KeyIndex {
    fn drop(&mut self) {
        for table in self.tables.iter_mut().filter_map(OnceLock::take) {
            if table.0.bytes() >= POOLED_BYTES_MIN {
                self.pool.recycle_table(table.0);
            }
        }
    }
}

/// Slots of the table with this number.
fn slots(table: usize) -> usize {
    1 << (SLOTS_LOG2_MIN + GROWTH_LOG2 * table)
}

/// Puts `node` into the slot of its key; true if the key had none. With `is_newest` it replaces a
/// node that is not newer.
///
/// # Safety
/// `node` must be a node of the list the table belongs to.
unsafe fn put_into(table: &[Link], node: NodeRef<'_>, is_newest: bool) -> bool {
    let mut slot = node.hash() as usize & (table.len() - 1);
    loop {
        let Some(link) = table.get(slot) else { return false };
        match link.load() {
            None => {
                // SAFETY: the caller's promise.
                unsafe { link.store(node) };
                return true;
            }
            Some(present) if present.hash() == node.hash() && present.key() == node.key() => {
                if is_newest && node.seq() >= present.seq() {
                    // SAFETY: the caller's promise.
                    unsafe { link.store(node) };
                }
                return false;
            }
            Some(_) => slot = (slot + 1) & (table.len() - 1),
        }
    }
}
