//! The memtable's skip list, on an arena: one writer, many readers, nothing ever removed.
//!
//! A hash index serves point reads. Inserts start from a *finger*, the position of an earlier
//! insert of a similar key, which usually saves the search from the top.
//!
//! Owns: order of the nodes, their publication to readers.
//! Must never know: column families, which entries are visible, files.
//! Invariants:
//! * Nodes are sorted by key ascending, then sequence number descending, then newest insert first.
//! * Memory of a node is freed only when the list is dropped; cursors own the list.
//! * Only the holder of the writer's mutex stores links or creates nodes.
//!
//! Compared with crossbeam's skip list (200,000 keys of 20 bytes, one thread): inserts in order
//! take a fifth of its time, in random order two thirds; searches take the same.
//! Source: LevelDB's and Pebble's arena skip lists.
#![allow(unsafe_code)]

use std::cmp::Ordering;
use std::sync::Arc;

use bytes::Bytes;
use holdfast_env::sync::{AtomicBool, AtomicUsize, Mutex, MutexGuard, Ordering as Sync};

use crate::memtable::arena::ChunkPool;
use crate::memtable::key_index::{KeyIndex, ResizeProgress};
use crate::memtable::log::NodeLog;
use crate::memtable::node::{Entry, Link, NodeId, NodeRef, Nodes, Prefix, Target};

/// Levels of the tallest node; as one node in four rises a level, this serves 16 million nodes.
const HEIGHT_MAX: usize = 12;
/// Fingers of a list, as a power of two.
const FINGERS_LOG2: u32 = 7;
/// A list has one finger until it holds this many nodes: all of them take 13 KB.
const FINGERS_FROM_NODES: usize = 2_048;
/// Maximum number of keys whose positions are searched at once.
pub(super) const SEARCHES_MAX: usize = 32;
/// Nodes from which on a list is unlikely to be in the CPU cache, which the lists of all
/// ranges share.
const COLD_FROM_NODES: usize = 256;
/// Cache lines that hold what a search reads of a node, and a whole record of usual length.
const SEARCH_LINES: usize = 2;
const RECORD_LINES: usize = 5;
/// Nodes that are prefetched ahead of a reader that follows the insertion order.
const INSERTIONS_AHEAD: usize = 8;

/// A skip list. See the module's invariants.
pub(crate) struct SkipList {
    head: [Link; HEIGHT_MAX],
    /// The prefix that most keys share. Nodes cache the key bytes that follow it.
    prefix: Prefix,
    index: KeyIndex,
    height: AtomicUsize,
    bytes: AtomicUsize,
    keys: AtomicUsize,
    /// Whether any two entries have equal key and sequence number.
    has_duplicates: AtomicBool,
    inner: Mutex<Inner>,
}

/// The position at which a node of some kind was last inserted: its predecessor at every level,
/// none for the head. The higher the level, the earlier the predecessor. Other nodes may have been
/// inserted since.
#[derive(Clone, Default)]
struct Finger {
    /// The tag of the keys inserted here, see [`finger_tag`].
    tag: u64,
    /// The predecessor at every level.
    splice: [NodeId; HEIGHT_MAX],
}

/// Returns the tag that chooses the finger for an insert. Keys of one length that begin alike have
/// equal tags, separately for puts and deletions: such records are often inserted next to each
/// other. The records of client sessions, for example, are appended at many positions in rotation.
fn finger_tag(target: &Target<'_>, is_tombstone: bool) -> u64 {
    const SPREAD: u64 = 0x9e37_79b9_7f4a_7c15;
    let shape = (target.key.len() as u64) << 1 | u64::from(is_tombstone);
    (target.prefix() ^ shape.wrapping_mul(SPREAD)).wrapping_mul(SPREAD)
}

/// The part of the list that only the writer touches.
struct Inner {
    nodes: Nodes,
    /// State of the generator of node heights.
    random: u64,
    /// The positions of earlier inserts: the next node often belongs right after one of them.
    fingers: Vec<Finger>,
    /// The finger of the last insert.
    last: usize,
    /// All nodes in insertion order.
    log: NodeLog,
    /// The nodes that create or delete their keys.
    count_changes: NodeLog,
    /// Progress in filling the next larger hash table of the index.
    resize_progress: ResizeProgress,
}

impl SkipList {
    /// Creates an empty list that expects to become like `before`.
    pub(crate) fn new(pool: Arc<ChunkPool>, before: Option<&Self>) -> Self {
        let keys_expected = before.map_or(0, Self::keys);
        let prefix = before.map_or_else(Prefix::default, |b| Prefix::after(b.common_bytes()));
        let inner = Inner {
            nodes: Nodes::new(pool.clone()),
            random: 0x9e37_79b9_7f4a_7c15,
            fingers: vec![Finger::default()],
            last: 0,
            log: NodeLog::default(),
            count_changes: NodeLog::default(),
            resize_progress: ResizeProgress::default(),
        };
        Self {
            head: Default::default(),
            prefix,
            index: KeyIndex::expecting(keys_expected, pool),
            height: AtomicUsize::new(1),
            bytes: AtomicUsize::new(0),
            keys: AtomicUsize::new(0),
            has_duplicates: AtomicBool::new(false),
            inner: Mutex::new(inner),
        }
    }

    /// Memory held, bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes.load(Sync::Relaxed)
    }

    /// Number of different keys.
    pub(crate) fn keys(&self) -> usize {
        self.keys.load(Sync::Relaxed)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.keys() == 0
    }

    /// Returns the prefix that all keys have in common.
    fn common_bytes(&self) -> &[u8] {
        let first = self.head[0].load();
        let last = self.seek_before(None);
        let (first, last) =
            (first.map_or(&[][..], NodeRef::key), last.map_or(&[][..], NodeRef::key));
        let shared = first.iter().zip(last).take_while(|(a, b)| a == b).count();
        // With a single key, the common prefix cannot be distinguished from the rest of the key.
        if self.keys() < 2 { &[] } else { &first[..shared] }
    }

    fn target<'a>(&self, key: &'a [u8], seq: u64) -> Target<'a> {
        Target::new(&self.prefix, key, seq)
    }

    /// Locks the list for its one writer until the guard is dropped.
    pub(crate) fn writer(&self) -> Writer<'_> {
        Writer { list: self, inner: self.inner.lock() }
    }

    /// Returns the first entry of `key`, whose hash is `hash`, with a sequence number of at
    /// most `seq`.
    #[inline]
    pub(crate) fn get(&self, key: &[u8], hash: u32, seq: u64) -> Option<Entry<'_>> {
        let mut node = self.index.get(key, hash)?;
        // Nodes of a key follow each other, newest first.
        while node.seq() > seq {
            node = node.link(0).load()?;
            if node.key() != key {
                return None;
            }
        }
        Some(node.entry())
    }

    /// Prefetches the memory that an insert of a key with this hash needs first.
    #[inline]
    pub(crate) fn prefetch(&self, hash: u32) {
        self.index.prefetch(hash);
    }

    /// Returns the entries with sequence numbers from `seq_min` to `seq_max`, in insertion order.
    ///
    /// Cost: reads those entries alone if insertion followed the sequence numbers, otherwise all.
    /// Blocks the writer while their addresses are copied.
    pub(crate) fn logged(self: &Arc<Self>, seq_min: u64, seq_max: u64) -> InsertionCursor {
        // SAFETY: logged nodes are nodes of this list, which outlives this call.
        let nodes = unsafe { self.inner.lock().log.between(seq_min, seq_max) };
        InsertionCursor { _list: self.clone(), nodes, at: 0 }
    }

    /// Returns the number of entries that create or delete their keys.
    pub(crate) fn count_changes_len(&self) -> usize {
        self.inner.lock().count_changes.len()
    }

    /// Like [`SkipList::logged`], for the entries up to `seq_max` that create or delete their keys.
    pub(crate) fn count_changes(self: &Arc<Self>, seq_max: u64) -> InsertionCursor {
        // SAFETY: logged nodes are nodes of this list, which outlives this call.
        let nodes = unsafe { self.inner.lock().count_changes.between(0, seq_max) };
        InsertionCursor { _list: self.clone(), nodes, at: 0 }
    }

    fn link<'a>(&'a self, node: Option<NodeRef<'a>>, level: usize) -> &'a Link {
        match node {
            Some(node) => node.link(level),
            None => &self.head[level],
        }
    }

    /// Returns the first node at or after `target`.
    fn seek(&self, target: &Target<'_>) -> Option<NodeRef<'_>> {
        let mut level = self.height.load(Sync::Relaxed) - 1;
        let mut before = None;
        let mut beyond = None;
        loop {
            let next = self.link(before, level).load();
            // A node already known to be beyond the target is met again one level lower.
            if next != beyond && next.is_some_and(|n| target.is_after(n)) {
                before = next;
                continue;
            }
            if level == 0 {
                return next;
            }
            beyond = next;
            level -= 1;
        }
    }

    /// Returns the last node before `target`; without a target, the last of all nodes.
    fn seek_before(&self, target: Option<&Target<'_>>) -> Option<NodeRef<'_>> {
        let mut level = self.height.load(Sync::Relaxed) - 1;
        let mut before = None;
        loop {
            let next = self.link(before, level).load();
            if next.is_some_and(|n| target.is_none_or(|t| t.is_after(n))) {
                before = next;
            } else if level == 0 {
                return before;
            } else {
                level -= 1;
            }
        }
    }
}

/// Exclusive access for inserting nodes.
pub(crate) struct Writer<'a> {
    list: &'a SkipList,
    inner: MutexGuard<'a, Inner>,
}

/// A search that is carried out step by step, interleaved with others.
struct Search<'a> {
    target: Target<'a>,
    /// The last node known to be before the target, none for the head.
    before: Option<NodeRef<'a>>,
    level: usize,
}

impl<'a> Search<'a> {
    /// Passes one node or goes down one level, and prefetches the node of the next step. Returns
    /// false once the position of the target is found.
    #[inline]
    fn step(&mut self, list: &'a SkipList) -> bool {
        let next = list.link(self.before, self.level).load();
        if next.is_some_and(|next| self.target.is_after(next)) {
            self.before = next;
        } else if self.level == 0 {
            return false;
        } else {
            self.level -= 1;
        }
        list.link(self.before, self.level).prefetch_lines(SEARCH_LINES);
        true
    }
}

impl Writer<'_> {
    /// Prefetches the nodes that inserts of these keys and sequence numbers will pass. Handles at
    /// most [`SEARCHES_MAX`] keys, and changes nothing.
    ///
    /// A search has a cache miss at almost every node, and cannot know the next node beforehand.
    /// Interleaving many searches makes their misses overlap.
    pub(crate) fn prefetch_positions<'k>(
        &self,
        keys: impl ExactSizeIterator<Item = (&'k [u8], u64)>,
    ) {
        let list = self.list;
        if keys.len() < 2 || self.inner.log.len() < COLD_FROM_NODES {
            return;
        }
        let mut targets = keys.map(|(key, seq)| list.target(key, seq)).peekable();
        let last = &self.inner.fingers[self.inner.last].splice;
        if targets.peek().is_some_and(|first| self.encloses(last, 0, first)) {
            // The keys seem to come in order, and need no search.
            return;
        }
        let level = list.height.load(Sync::Relaxed) - 1;
        let search = |target| Search { target, before: None, level };
        let mut searches: Vec<_> = targets.take(SEARCHES_MAX).map(search).collect();
        while !searches.is_empty() {
            searches.retain_mut(|search| search.step(list));
        }
    }

    /// Inserts an entry; of equal key and sequence number the newest comes first. `hash` is the
    /// hash of the key. The entry contributes to key counts only if it is known whether the key
    /// `existed`.
    ///
    /// Returns whether an entry of the same key and sequence number existed.
    pub(crate) fn insert(
        &mut self,
        key: &[u8],
        hash: u32,
        seq: u64,
        ordinal: u32,
        value: Option<&Bytes>,
        existed: Option<bool>,
    ) -> bool {
        let list = self.list;
        let target = list.target(key, seq);
        self.reserve();
        let height = self.inner.random_height();
        self.find_splice(&target, value.is_none(), height);
        let splice = &self.inner.fingers[self.inner.last].splice;
        let links: [&Link; HEIGHT_MAX] = std::array::from_fn(|level| {
            // SAFETY: fingers hold nodes of this list, which outlives this call.
            let before = unsafe { NodeRef::of(splice[level]) };
            list.link(before.filter(|_| level < height), level)
        });
        let follower = links[0].load();
        let is_duplicate = follower.is_some_and(|f| target.compare(f) == Ordering::Equal);
        if is_duplicate {
            list.has_duplicates.store(true, Sync::Relaxed);
        }
        let was_live = existed == Some(true);
        let id = self.inner.nodes.create(&target, hash, ordinal, value, was_live, &links[..height]);
        // SAFETY: the node was created for this list, which outlives this call.
        let Some(node) = (unsafe { NodeRef::of(id) }) else { return is_duplicate };
        for link in &links[..height] {
            // SAFETY: the node belongs to this list.
            unsafe { link.store(node) };
        }
        if height > list.height.load(Sync::Relaxed) {
            list.height.store(height, Sync::Relaxed);
        }
        self.inner.log.push(id, seq);
        if existed.is_some_and(|existed| existed != value.is_some()) {
            self.inner.count_changes.push(id, seq);
        }
        // SAFETY: the node belongs to this list.
        let is_new = unsafe { list.index.put(&self.inner.resize_progress, node) };
        // The next version of a key goes before this one, so the finger stays in front of a key
        // that is overwritten. Every batch overwrites the applied position, and most a session.
        if is_new {
            self.inner.splice_mut()[..height].fill(id);
        }
        list.keys.store(list.keys() + usize::from(is_new), Sync::Relaxed);
        let bytes = self.inner.bytes() + list.index.bytes();
        list.bytes.store(bytes, Sync::Relaxed);
        is_duplicate
    }

    /// Reserves capacity in the index for one more key.
    fn reserve(&mut self) {
        let list = self.list;
        let first = list.head[0].load();
        let counts = (list.keys(), self.inner.log.len());
        // SAFETY: it is a node of the list the index belongs to.
        unsafe { list.index.reserve(&mut self.inner.resize_progress, counts, first) };
    }

    /// Makes `last` a finger whose splice holds the predecessors of `target` below `height`.
    ///
    /// Begins at the lowest level at which a finger still encloses the target, so that a key near
    /// an earlier one of its kind costs a few steps instead of a search from the top.
    fn find_splice(&mut self, target: &Target<'_>, is_tombstone: bool, height: usize) {
        let list_height = self.list.height.load(Sync::Relaxed);
        let last = &self.inner.fingers[self.inner.last].splice;
        let enclosing = if self.encloses(last, 0, target) {
            Some(0)
        } else {
            let is_known = self.inner.choose_finger(finger_tag(target, is_tombstone));
            let splice = &self.inner.fingers[self.inner.last].splice;
            let mut levels = 0..list_height;
            levels.find(|level| is_known && self.encloses(splice, *level, target))
        };
        let mut splice = self.inner.fingers[self.inner.last].splice;
        let start = enclosing.unwrap_or(list_height);
        let mut before = NodeId::default();
        if enclosing.is_some() {
            before = splice[start];
            // Other nodes may have been inserted in between at the levels above.
            for (level, id) in splice.iter_mut().enumerate().take(height).skip(start + 1) {
                *id = self.walk(*id, None, level, target).0;
            }
        }
        let mut beyond = None;
        for level in (0..start).rev() {
            (before, beyond) = self.walk(before, beyond, level, target);
            splice[level] = before;
        }
        *self.inner.splice_mut() = splice;
    }

    /// Whether `target` belongs between the splice at `level` and the node that follows it there.
    fn encloses(&self, splice: &[NodeId; HEIGHT_MAX], level: usize, target: &Target<'_>) -> bool {
        // SAFETY: fingers hold nodes of this list, which outlives this call.
        let before = unsafe { NodeRef::of(splice[level]) };
        before.is_none_or(|b| target.is_after(b))
            && self.list.link(before, level).load().is_none_or(|n| !target.is_after(n))
    }

    /// Returns the last node before `target` at `level`, searched from `from` on, and the node
    /// after it. `beyond` is a node known to be after the target, which need not be compared again.
    fn walk<'b>(
        &'b self,
        from: NodeId,
        beyond: Option<NodeRef<'b>>,
        level: usize,
        target: &Target<'_>,
    ) -> (NodeId, Option<NodeRef<'b>>) {
        // SAFETY: `from` is a node of this list, which outlives this call.
        let mut before = unsafe { NodeRef::of(from) };
        loop {
            let next = self.list.link(before, level).load();
            if level > 0 {
                // If `next` is too far, the search continues there; both nodes are fetched at the
                // same time.
                self.list.link(before, level - 1).prefetch();
            }
            if next == beyond || next.is_none_or(|n| !target.is_after(n)) {
                return (NodeId::of(before), next);
            }
            before = next;
        }
    }
}

impl Inner {
    /// Memory held, bytes.
    fn bytes(&self) -> usize {
        let logs = self.log.bytes() + self.count_changes.bytes();
        self.nodes.bytes() + logs + self.fingers.capacity() * size_of::<Finger>()
    }

    fn splice_mut(&mut self) -> &mut [NodeId; HEIGHT_MAX] {
        let last = self.last;
        &mut self.fingers[last].splice
    }

    /// Makes `last` the finger for `tag`; false if that finger belonged to another tag until now.
    fn choose_finger(&mut self, tag: u64) -> bool {
        if self.fingers.len() == 1 {
            if self.log.len() < FINGERS_FROM_NODES {
                return true;
            }
            self.fingers.resize(1 << FINGERS_LOG2, Finger::default());
        }
        self.last = (tag >> (u64::BITS - FINGERS_LOG2)) as usize;
        let finger = &mut self.fingers[self.last];
        let is_known = finger.tag == tag;
        if !is_known {
            *finger = Finger { tag, ..Finger::default() };
        }
        is_known
    }

    /// Returns 1 with probability ¾, 2 with ¾ of the rest, and so on.
    fn random_height(&mut self) -> usize {
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        let rises = (self.random | 1 << (2 * (HEIGHT_MAX - 1))).trailing_zeros() / 2;
        1 + rises as usize
    }
}

/// A position in a list, which keeps the list alive.
pub(crate) struct Cursor {
    list: Arc<SkipList>,
    node: NodeId,
}

impl Cursor {
    /// Starts at the first entry at or after (`key`, `seq`); at the very first without a key.
    pub(crate) fn forward(list: Arc<SkipList>, from: Option<(&[u8], u64)>) -> Self {
        let node = NodeId::of(match from {
            Some((key, seq)) => list.seek(&list.target(key, seq)),
            None => list.head[0].load(),
        });
        Self { list, node }
    }

    /// Starts at the last entry before (`key`, `seq`); at the very last without a key.
    pub(crate) fn backward(list: Arc<SkipList>, before: Option<(&[u8], u64)>) -> Self {
        let target = before.map(|(key, seq)| list.target(key, seq));
        let node = NodeId::of(list.seek_before(target.as_ref()));
        let mut cursor = Self { list, node };
        cursor.move_to_newest_duplicate();
        cursor
    }

    fn node(&self) -> Option<NodeRef<'_>> {
        // SAFETY: a cursor's node comes from its list, which it owns.
        unsafe { NodeRef::of(self.node) }
    }

    /// Returns the current entry; `None` past the end.
    #[inline]
    pub(crate) fn entry(&self) -> Option<Entry<'_>> {
        self.node().map(NodeRef::entry)
    }

    /// Moves to the following entry.
    pub(crate) fn next(&mut self) {
        let next = self.node().and_then(|node| node.link(0).load());
        if let Some(next) = next {
            // Nodes that follow each other are rarely close in memory.
            next.link(0).prefetch_lines(RECORD_LINES);
        }
        self.node = NodeId::of(next);
    }

    /// Moves to the newest entry of the first key at or after `key`.
    pub(crate) fn seek(&mut self, key: &[u8]) {
        self.node = NodeId::of(self.list.seek(&self.list.target(key, u64::MAX)));
    }

    /// Moves to the oldest entry of the last key before `key`.
    pub(crate) fn seek_before(&mut self, key: &[u8]) {
        *self = Self::backward(self.list.clone(), Some((key, u64::MAX)));
    }

    /// Moves to the preceding entry. Cost: a search, because there are no backward links.
    ///
    /// Of several entries with equal key and sequence number only the newest is visited.
    pub(crate) fn previous(&mut self) {
        let Some(node) = self.node() else { return };
        let target = self.list.target(node.key(), node.seq());
        self.node = NodeId::of(self.list.seek_before(Some(&target)));
        self.move_to_newest_duplicate();
    }

    /// Moves from the oldest of equal entries, where a backward search ends, to the newest.
    fn move_to_newest_duplicate(&mut self) {
        if !self.list.has_duplicates.load(Sync::Relaxed) {
            return;
        }
        if let Some(node) = self.node() {
            let target = self.list.target(node.key(), node.seq());
            self.node = NodeId::of(self.list.seek(&target));
        }
    }
}

/// Entries in the order they were inserted.
pub(crate) struct InsertionCursor {
    /// Keeps the nodes alive.
    _list: Arc<SkipList>,
    nodes: Vec<NodeId>,
    at: usize,
}

impl InsertionCursor {
    /// Returns the current entry; `None` past the end.
    #[inline]
    pub(crate) fn entry(&self) -> Option<Entry<'_>> {
        let id = *self.nodes.get(self.at)?;
        // SAFETY: the nodes come from the list, which this owns.
        unsafe { NodeRef::of(id) }.map(NodeRef::entry)
    }

    /// Moves to the following entry.
    #[inline]
    pub(crate) fn next(&mut self) {
        self.at += 1;
        if let Some(ahead) = self.nodes.get(self.at + INSERTIONS_AHEAD) {
            ahead.prefetch_lines(SEARCH_LINES);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::thread;

    use super::*;

    fn pool() -> Arc<ChunkPool> {
        Arc::new(ChunkPool::new(0, Arc::default()))
    }

    /// A poor hash: keys collide, so that probing is tested.
    fn hash(key: &[u8]) -> u32 {
        key.iter().fold(0, |sum, byte| (sum * 3 + u32::from(*byte)) % 61)
    }

    fn keys(count: u32) -> impl Iterator<Item = (Bytes, u64)> {
        (0..count).map(move |n| {
            let key = Bytes::from(format!("{:x}", n.wrapping_mul(2_654_435_761) % (count / 2)));
            (key, u64::from(n) + 1)
        })
    }

    fn filled(count: u32) -> (Arc<SkipList>, BTreeMap<Bytes, BTreeMap<u64, usize>>) {
        let list = Arc::new(SkipList::new(pool(), None));
        let mut model: BTreeMap<Bytes, BTreeMap<u64, usize>> = BTreeMap::new();
        for (key, seq) in keys(count) {
            let bytes = if seq % 50 == 0 { 5_000 } else { seq as usize % 40 };
            let value = Bytes::from(vec![1; bytes]);
            assert!(!list.writer().insert(&key, hash(&key), seq, 0, Some(&value), None));
            model.entry(key).or_default().insert(seq, bytes);
        }
        (list, model)
    }

    fn length(entry: Entry<'_>) -> usize {
        entry.value.as_slice().map_or(0, <[u8]>::len)
    }

    #[test]
    fn the_newest_version_of_a_key_is_found_at_every_step_of_the_growth_of_the_index() {
        for versions in [1_u32, 5, 40] {
            let list = Arc::new(SkipList::new(pool(), None));
            let mut newest: BTreeMap<Bytes, u64> = BTreeMap::new();
            for n in 0..1_200_u32 {
                let key = Bytes::from(format!("{:x}", (n / versions).wrapping_mul(2_654_435_761)));
                let seq = u64::from(n) + 1;
                list.writer().insert(&key, hash(&key), seq, 0, None, None);
                newest.insert(key, seq);
                // All keys are checked around the sizes at which tables grow, otherwise a few.
                let step = if (20..40).contains(&newest.len()) { 1 } else { 17 };
                for (key, seq) in newest.iter().skip(n as usize % step).step_by(step) {
                    let found = list.get(key, hash(key), u64::MAX).map(|entry| entry.seq);
                    assert_eq!(found, Some(*seq), "after {n}, {versions} versions");
                }
            }
        }
    }

    #[test]
    fn an_index_becomes_as_large_as_the_one_before_only_if_as_many_keys_come() {
        const COUNT: u32 = if cfg!(miri) { 600 } else { 4_000 };
        let before = filled(COUNT).0;
        let list = Arc::new(SkipList::new(pool(), Some(&before)));
        let mut newest: BTreeMap<Bytes, u64> = BTreeMap::new();
        for (key, seq) in keys(COUNT) {
            list.writer().insert(&key, hash(&key), seq, 0, None, None);
            newest.insert(key, seq);
            if newest.len() == 10 {
                assert!(list.index.bytes() * 16 < before.index.bytes());
            }
            for (key, seq) in newest.iter().skip(seq as usize % 397).step_by(397) {
                let found = list.get(key, hash(key), u64::MAX).map(|entry| entry.seq);
                assert_eq!(found, Some(*seq));
            }
        }
        assert_eq!(list.keys(), before.keys());
        assert!(list.index.bytes() < before.index.bytes(), "it grew in one step");
    }

    #[test]
    fn a_search_in_steps_ends_where_a_whole_one_does() {
        let (list, model) = filled(3_000);
        let present = model.keys().step_by(7).map(|key| &key[..]);
        for key in present.chain([&b""[..], b"5-", b"zzz"]) {
            for seq in [0, 1_500, u64::MAX] {
                let level = list.height.load(Sync::Relaxed) - 1;
                let mut search = Search { target: list.target(key, seq), before: None, level };
                while search.step(&list) {}
                assert!(search.before == list.seek_before(Some(&search.target)), "{key:?} {seq}");
            }
        }
    }

    #[test]
    fn every_version_of_every_key_is_found() {
        let (list, model) = filled(600);
        assert_eq!(list.keys(), model.len());
        for (key, versions) in &model {
            for at in [0, 100, 300, 301, 600] {
                let expected = versions.range(..=at).next_back().map(|(seq, n)| (*seq, *n));
                let found = list.get(key, hash(key), at).map(|e| (e.seq, length(e)));
                assert_eq!(found, expected, "{key:?} at {at}");
            }
        }
        assert!(list.get(b"zz", hash(b"zz"), u64::MAX).is_none());
    }

    #[test]
    fn cursors_visit_all_entries_in_order_both_ways() {
        let (list, model) = filled(600);
        let in_order: Vec<(Bytes, u64)> = model
            .iter()
            .flat_map(|(key, versions)| versions.keys().rev().map(|s| (key.clone(), *s)))
            .collect();
        let mut forward = Cursor::forward(list.clone(), None);
        let mut backward = Cursor::backward(list, None);
        for (ahead, behind) in in_order.iter().zip(in_order.iter().rev()) {
            for (cursor, expected) in [(&forward, ahead), (&backward, behind)] {
                let entry = cursor.entry().unwrap();
                assert_eq!((entry.key, entry.seq), (expected.0.as_ref(), expected.1));
            }
            forward.next();
            backward.previous();
        }
        assert!(forward.entry().is_none() && backward.entry().is_none());
    }

    #[test]
    fn keys_without_the_common_prefix_of_the_list_before_are_in_order_too() {
        let before = SkipList::new(pool(), None);
        for key in ["user/1", "user/2", "user/9"] {
            before.writer().insert(key.as_bytes(), 1, 1, 0, None, None);
        }
        assert_eq!(before.common_bytes(), b"user/");
        let list = Arc::new(SkipList::new(pool(), Some(&before)));
        let mut keys = [
            "",
            "a",
            "use",
            "user",
            "user/",
            "user/\0",
            "user/\0\0",
            "user/12345678",
            "user/5",
            "user/123456789",
            "user/~~~~~~~~~",
            "user0",
            "v",
            "~",
        ];
        for (seq, key) in (1..).zip(keys) {
            list.writer().insert(key.as_bytes(), hash(key.as_bytes()), seq, 0, None, None);
        }
        keys.sort_unstable();
        let mut cursor = Cursor::forward(list.clone(), None);
        for key in keys {
            assert_eq!(cursor.entry().map(|e| e.key), Some(key.as_bytes()));
            let sought = Cursor::forward(list.clone(), Some((key.as_bytes(), u64::MAX)));
            assert_eq!(sought.entry().map(|e| e.key), Some(key.as_bytes()));
            cursor.next();
        }
    }

    #[test]
    fn entries_written_at_many_places_in_turn_are_in_order() {
        const COUNT: u64 = if cfg!(miri) { 300 } else { 30_000 };
        let list = Arc::new(SkipList::new(pool(), None));
        let mut model = BTreeMap::new();
        let mut random = 7u64;
        for seq in 1..=COUNT {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(seq);
            let place = (random >> 33) % 90;
            // Sessions append answers, delete old ones and overwrite their head; some keys are
            // placed at random.
            let (number, is_put) = match (random >> 50) % 4 {
                0 => (seq, true),
                1 => (seq.saturating_sub(200 + place), false),
                2 => (0, true),
                _ => (random >> 40, true),
            };
            let key = Bytes::from(format!("{:08}/{number:012}", place * 7919));
            let value = is_put.then(|| key.clone());
            let hash = crate::table::key_hash(crate::types::Family::Data, &key) as u32;
            list.writer().insert(&key, hash, seq, 0, value.as_ref(), None);
            model.insert((key, u64::MAX - seq), is_put);
        }
        let mut forward = Cursor::forward(list.clone(), None);
        for ((key, inverse), is_put) in &model {
            let entry = forward.entry().unwrap();
            let found = (entry.key, u64::MAX - entry.seq, entry.value.as_slice().is_some());
            assert_eq!(found, (key.as_ref(), *inverse, *is_put));
            // Every level is complete: a search from the top finds the same nodes as a walk on
            // level 0.
            let sought = Cursor::forward(list.clone(), Some((key, u64::MAX - inverse)));
            assert_eq!(sought.entry().map(|e| e.seq), Some(entry.seq));
            forward.next();
        }
        assert!(forward.entry().is_none());
        for level in 0..HEIGHT_MAX {
            let mut nodes =
                std::iter::successors(list.head[level].load(), |n| n.link(level).load());
            let key = |n: NodeRef<'_>| (n.key().to_vec(), u64::MAX - n.seq());
            let Some(mut last) = nodes.next() else { continue };
            for node in nodes {
                assert!(key(last) < key(node), "level {level} is sorted");
                last = node;
            }
        }
    }

    #[test]
    fn of_equal_entries_the_newest_is_found_first_and_alone_backward() {
        let list = Arc::new(SkipList::new(pool(), None));
        for value in ["old", "newer", "newest"] {
            list.writer().insert(b"k", 7, 5, 0, Some(&Bytes::from(value)), None);
        }
        list.writer().insert(b"j", 8, 5, 0, None, None);
        let newest = list.get(b"k", 7, u64::MAX).and_then(|e| e.value.as_slice());
        assert_eq!(newest, Some(&b"newest"[..]));
        let mut cursor = Cursor::backward(list, None);
        let newest = cursor.entry().and_then(|e| e.value.as_slice());
        assert_eq!(newest, Some(&b"newest"[..]));
        cursor.previous();
        assert_eq!(cursor.entry().map(|e| e.key), Some(&b"j"[..]));
    }

    #[test]
    fn logged_entries_are_those_between_the_bounds_in_order() {
        let (list, _) = filled(600);
        for (min, max) in [(0, 0), (1, 600), (590, u64::MAX), (300, 310), (700, 800)] {
            let mut logged = list.logged(min, max);
            for seq in min.max(1)..=max.min(600) {
                assert_eq!(logged.entry().map(|e| e.seq), Some(seq));
                logged.next();
            }
            assert!(logged.entry().is_none());
        }
        list.writer().insert(b"late", 1, 5, 0, None, None);
        let mut logged = list.logged(5, 5);
        logged.next();
        assert_eq!(logged.entry().map(|e| e.key), Some(&b"late"[..]));
    }

    #[test]
    fn readers_find_everything_published_before_they_look() {
        const COUNT: u32 = if cfg!(miri) { 150 } else { 3_000 };
        let list = Arc::new(SkipList::new(pool(), None));
        let published = AtomicUsize::new(0);
        thread::scope(|scope| {
            scope.spawn(|| {
                for (n, (key, seq)) in keys(COUNT).enumerate() {
                    list.writer().insert(&key, hash(&key), seq, 0, Some(&key), None);
                    published.store(n + 1, Sync::Release);
                }
            });
            scope.spawn(|| {
                let mut seen = 0;
                while seen < COUNT as usize {
                    seen = published.load(Sync::Acquire);
                    for (key, seq) in keys(COUNT).take(seen).skip(seen.saturating_sub(20)) {
                        let entry = list.get(&key, hash(&key), seq).unwrap();
                        assert_eq!((entry.seq, length(entry)), (seq, key.len()));
                        let cursor = Cursor::forward(list.clone(), Some((&key, seq)));
                        assert_eq!(cursor.entry().map(|e| e.seq), Some(seq));
                    }
                }
            });
        });
    }
}
