//! The in-memory state of one group (the Raft log of one replica): the addresses of its records,
//! its Raft state, and its most recent payloads.
//!
//! The *journal* is the write-ahead log that all groups of a node share. Besides entries, a group
//! has *state records*: its creation, purge position, vote and committed position. Only the newest
//! of each kind is needed. Records that are needed are *live*, and the [`SegmentTable`] counts
//! their bytes for each segment file.
//!
//! Owns: the index of a group, its share of the cache.
//! Must never know: other groups, files.
//! Invariants:
//! * Indexes have no gaps; the purge position is right below the first one.
//! * The cache holds a suffix of the log, and every entry that is not written yet.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;

use bytes::Bytes;
use holdfast_model::{RangeId, ReplicaId};

use crate::record::{RecordKind, record_bytes};
use crate::segment_table::{RecordAddress, SegmentTable};

/// Identifies one log: a replica of a range (shard).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GroupId {
    pub range: RangeId,
    /// Its replica on this node.
    pub replica: ReplicaId,
}

impl fmt::Display for GroupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.range, self.replica)
    }
}

/// A full Raft log id. Ordered by term, leader, index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LogPosition {
    /// Term of the leader that proposed the entry.
    pub term: u64,
    /// That leader.
    pub leader: u64,
    /// Index in the log.
    pub index: u64,
}

/// One entry of a log. The journal never interprets `payload`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    pub position: LogPosition,
    pub payload: Bytes,
}

/// The extent of a group's log, in the form that openraft requires.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogState {
    /// Entries up to this position were purged.
    pub purged: Option<LogPosition>,
    /// The last entry, or the purge position if there is none.
    pub last: Option<LogPosition>,
}

/// The sequence number, size and address of a live record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RecordRef {
    pub(crate) sequence: u64,
    pub(crate) bytes: u64,
    pub(crate) address: RecordAddress,
}

/// An entry's item in the index.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EntrySlot {
    pub(crate) sequence: u64,
    /// Record bytes of this and all entries before it, since the group was opened.
    end_bytes: u64,
    pub(crate) address: RecordAddress,
}

/// Consecutive entries of one leader.
#[derive(Clone, Copy, Debug)]
struct LeaderRun {
    first: u64,
    term: u64,
    leader: u64,
}

/// Bytes of a group's newest entries that stay in the cache however long the group is idle: they
/// are the first to be read when it becomes active.
const TAIL_BYTES_CACHED: u64 = 16 * 1024;
/// Bytes that take about as long to copy as one payload takes to evict.
const COPIED_BYTES: usize = 512;
/// Unused capacity that an index may keep, in items.
const SPARE_CAPACITY: usize = 512;

/// The kinds of state records, in the order in which they are copied out of an old segment.
pub(crate) const STATE_RECORD_KINDS: [RecordKind; 4] =
    [RecordKind::Created, RecordKind::Purge, RecordKind::Vote, RecordKind::Committed];

#[derive(Debug, Default)]
pub(crate) struct Group {
    /// Sequence number of its last record. Records are numbered across all groups.
    pub(crate) last_sequence: u64,
    /// Whether it may have lost a durable record. It can then only be destroyed.
    pub(crate) retired: bool,
    /// The caller's metadata, given at its creation.
    pub(crate) descriptor: Bytes,
    pub(crate) vote: Option<Bytes>,
    pub(crate) committed: Option<LogPosition>,
    /// Whether `committed` has changed and its record is yet to be queued for the writer.
    pub(crate) committed_pending: bool,
    pub(crate) purged: Option<LogPosition>,
    state_records: BTreeMap<RecordKind, RecordRef>,
    /// The log index of the first of `slots`.
    first: u64,
    slots: VecDeque<EntrySlot>,
    /// `end_bytes` of the entry before the first.
    start_bytes: u64,
    runs: VecDeque<LeaderRun>,
    /// The payloads of the newest entries.
    cache: VecDeque<Bytes>,
    /// The log index below which payloads were already cached at the last complete eviction sweep
    /// ([`Group::take_unused`]). The next sweep evicts them.
    swept_below: u64,
    /// The log index below which cached payloads have their own allocation, and so keep no larger
    /// buffer alive.
    detached: u64,
    /// Live bytes by segment.
    live: BTreeMap<u32, u64>,
}

impl Group {
    /// Creates a group without a log.
    pub(crate) fn new(descriptor: Bytes) -> Self {
        Self { descriptor, ..Self::default() }
    }

    /// Returns the first index in the log, or the next one to come if the log is empty.
    pub(crate) fn first(&self) -> u64 {
        if self.slots.is_empty() { self.next_index().unwrap_or(0) } else { self.first }
    }

    /// The index after the last one; `None` if the log may start anywhere.
    pub(crate) fn next_index(&self) -> Option<u64> {
        if self.slots.is_empty() {
            return self.purged.map(|p| p.index + 1);
        }
        Some(self.first + self.slots.len() as u64)
    }

    /// The last index held.
    pub(crate) fn last_index(&self) -> Option<u64> {
        (!self.slots.is_empty()).then(|| self.first + self.slots.len() as u64 - 1)
    }

    /// Returns the extent of the log.
    pub(crate) fn log_state(&self) -> LogState {
        let last = self.last_index().and_then(|index| self.position(index));
        LogState { purged: self.purged, last: last.or(self.purged) }
    }

    /// Returns the position of `index` if it is in the log or is the purge position.
    pub(crate) fn position(&self, index: u64) -> Option<LogPosition> {
        if let Some(purged) = self.purged.filter(|p| p.index == index) {
            return Some(purged);
        }
        if index < self.first || index > self.last_index()? {
            return None;
        }
        let after = self.runs.partition_point(|run| run.first <= index);
        let run = self.runs.get(after.checked_sub(1)?)?;
        Some(LogPosition { term: run.term, leader: run.leader, index })
    }

    /// Returns the slot of the entry at `index`.
    pub(crate) fn slot(&self, index: u64) -> Option<EntrySlot> {
        self.slots.get(usize::try_from(index.checked_sub(self.first)?).ok()?).copied()
    }

    fn slot_mut(&mut self, index: u64) -> Option<&mut EntrySlot> {
        self.slots.get_mut(usize::try_from(index.checked_sub(self.first)?).ok()?)
    }

    /// Length of the record of `index`, with padding.
    pub(crate) fn record_bytes_of(&self, index: u64) -> Option<u64> {
        let before = match index.checked_sub(1).and_then(|i| self.slot(i)) {
            Some(slot) => slot.end_bytes,
            None => self.start_bytes,
        };
        Some(self.slot(index)?.end_bytes - before)
    }

    /// Record bytes of all entries held.
    pub(crate) fn entry_bytes(&self) -> u64 {
        self.slots.back().map_or(0, |slot| slot.end_bytes - self.start_bytes)
    }

    /// Record bytes of the entries after `index`; of all entries if it precedes them.
    pub(crate) fn bytes_after(&self, index: u64) -> u64 {
        let Some(last) = self.slots.back() else { return 0 };
        let at = index.checked_sub(self.first).and_then(|at| usize::try_from(at).ok());
        let before = match at {
            None => self.start_bytes,
            Some(at) => self.slots.get(at).map_or(last.end_bytes, |slot| slot.end_bytes),
        };
        last.end_bytes - before
    }

    /// Returns the lowest index such that its entry and all later ones take at most `bytes`.
    pub(crate) fn index_within(&self, bytes: u64) -> u64 {
        let end = self.slots.back().map_or(self.start_bytes, |slot| slot.end_bytes);
        let floor = end.saturating_sub(bytes);
        if floor <= self.start_bytes {
            return self.first();
        }
        let dropped = self.slots.partition_point(|slot| slot.end_bytes < floor);
        // The slot after the dropped ones begins below the floor, so it does not fit either.
        self.first + dropped as u64 + 1
    }

    /// Adds an entry that continues the log; `slot` has its sequence number and its address.
    pub(crate) fn push(
        &mut self,
        position: LogPosition,
        slot_bytes: u64,
        slot: (u64, RecordAddress),
    ) {
        let (sequence, address) = slot;
        assert!(
            self.next_index().is_none_or(|next| next == position.index),
            "entries of a group have no gaps"
        );
        if self.slots.is_empty() {
            self.first = position.index;
            self.runs.clear();
        }
        let same = |run: &LeaderRun| run.term == position.term && run.leader == position.leader;
        if !self.runs.back().is_some_and(same) {
            let LogPosition { term, leader, index } = position;
            self.runs.push_back(LeaderRun { first: index, term, leader });
        }
        let end = self.slots.back().map_or(self.start_bytes, |slot| slot.end_bytes);
        self.slots.push_back(EntrySlot { sequence, end_bytes: end + slot_bytes, address });
    }

    /// Caches the payload of the entry pushed last. Returns its cache charge.
    pub(crate) fn cache(&mut self, payload: Bytes) -> u64 {
        let charge = cache_charge(&payload);
        self.cache.push_back(payload);
        assert!(self.cache.len() <= self.slots.len(), "the cache holds a suffix of the log");
        charge
    }

    /// The cached payload of `index`.
    pub(crate) fn cached(&self, index: u64) -> Option<&Bytes> {
        let back = self.next_index()?.checked_sub(index)?;
        let at = self.cache.len().checked_sub(usize::try_from(back).ok()?)?;
        self.cache.get(at)
    }

    /// The first cached index, if any.
    pub(crate) fn first_cached(&self) -> Option<u64> {
        if self.cache.is_empty() {
            return None;
        }
        Some(self.next_index()? - self.cache.len() as u64)
    }

    /// Evicts the oldest cached payload unless it is the only copy. Returns its cache charge.
    pub(crate) fn evict_oldest(&mut self) -> Option<u64> {
        let index = self.first_cached()?;
        if !self.slot(index)?.address.is_written() {
            return None;
        }
        self.cache.pop_front().map(|payload| cache_charge(&payload))
    }

    /// Evicts the payloads that were already cached at the previous sweep (see `eviction.rs`),
    /// oldest first, until `budget` is used up. Each costs 1, and a long one that has to be copied
    /// costs more. Returns the cache charge freed.
    pub(crate) fn take_unused(&mut self, budget: &mut usize, unused: &mut Vec<Bytes>) -> u64 {
        let mut charge = 0;
        while *budget > 0 {
            if let Some(payload) = self.pop_below(self.swept_below) {
                charge += cache_charge(&payload);
                *budget -= 1;
                unused.push(payload);
            } else if let Some(shared) = self.detach_next() {
                *budget = budget.saturating_sub(1 + shared.len() / COPIED_BYTES);
                unused.push(shared);
            } else {
                self.swept_below = self.next_index().unwrap_or(0);
                shrink(&mut self.slots);
                shrink(&mut self.cache);
                break;
            }
        }
        charge
    }

    /// Whether the cache still has any payload up to `index`, and had all of them at the last
    /// sweep. The log may have been truncated below `index` since.
    pub(crate) fn keeps(&self, index: u64) -> bool {
        let is_seen = self.last_index().is_some_and(|last| last.min(index) < self.swept_below);
        is_seen && self.first_cached().is_some_and(|first| first <= index)
    }

    /// Evicts the oldest payload if it is below `end`, written, and not one of the newest.
    pub(crate) fn pop_below(&mut self, end: u64) -> Option<Bytes> {
        let index = self.first_cached().filter(|index| *index < end)?;
        let is_written = self.slot(index)?.address.is_written();
        if is_written && !self.is_in_tail(index) { self.cache.pop_front() } else { None }
    }

    /// Replaces the next payload that stays cached with a copy, and returns the original. The
    /// original may be a small slice of a message, which it would keep in memory as a whole.
    fn detach_next(&mut self) -> Option<Bytes> {
        let first = self.first_cached()?;
        let index = self.detached.max(first);
        if index >= self.swept_below || !self.is_in_tail(index) {
            return None;
        }
        let payload = self.cache.get_mut(usize::try_from(index - first).ok()?)?;
        self.detached = index + 1;
        let copy = Bytes::copy_from_slice(payload);
        Some(std::mem::replace(payload, copy))
    }

    /// Whether the entry at `index` and all later ones take at most [`TAIL_BYTES_CACHED`].
    fn is_in_tail(&self, index: u64) -> bool {
        let own = self.record_bytes_of(index).unwrap_or(0);
        own + self.bytes_after(index) <= TAIL_BYTES_CACHED
    }

    /// Removes entries from `index` on; their records are dead once `sequence` is durable. Returns
    /// the cache charge freed.
    pub(crate) fn truncate_from(
        &mut self,
        index: u64,
        segment_table: &mut SegmentTable,
        sequence: u64,
    ) -> u64 {
        let mut charge = 0;
        while self.last_index().is_some_and(|last| last >= index) {
            charge += self.cache.pop_back().map_or(0, |payload| cache_charge(&payload));
            let last = self.last_index().unwrap_or(0);
            let bytes = self.record_bytes_of(last).unwrap_or(0);
            if let Some(slot) = self.slots.pop_back() {
                self.release(slot.address, bytes, segment_table, sequence);
            }
        }
        while self.runs.back().is_some_and(|run| run.first >= index) {
            self.runs.pop_back();
        }
        self.swept_below = self.swept_below.min(index);
        self.detached = self.detached.min(index);
        charge
    }

    /// Removes entries up to `upto`; their records are dead once `sequence` is durable. Returns the
    /// cache charge freed.
    pub(crate) fn purge_to(
        &mut self,
        upto: LogPosition,
        segment_table: &mut SegmentTable,
        sequence: u64,
    ) -> u64 {
        let mut charge = 0;
        while !self.slots.is_empty() && self.first <= upto.index {
            if self.cache.len() == self.slots.len() {
                charge += self.cache.pop_front().map_or(0, |payload| cache_charge(&payload));
            }
            if let Some(slot) = self.slots.pop_front() {
                let bytes = slot.end_bytes - self.start_bytes;
                self.start_bytes = slot.end_bytes;
                self.release(slot.address, bytes, segment_table, sequence);
            }
            self.first += 1;
        }
        while self.runs.get(1).is_some_and(|run| run.first <= self.first) {
            self.runs.pop_front();
        }
        self.purged = Some(upto);
        charge
    }

    /// The newest record of `kind`.
    pub(crate) fn state_record(&self, kind: RecordKind) -> Option<RecordRef> {
        self.state_records.get(&kind).copied()
    }

    /// Replaces the record of `kind` with a newer one; the old one is dead once `at` is durable.
    pub(crate) fn set_state_record(
        &mut self,
        kind: RecordKind,
        record: RecordRef,
        segment_table: &mut SegmentTable,
        at: u64,
    ) {
        let before = self.state_records.insert(kind, record);
        if let Some(before) = before {
            self.release(before.address, before.bytes, segment_table, at);
        }
    }

    /// Records that the entry queued as `sequence` was written at `address`. `replaced` is the
    /// sequence number under which the index still has it, which differs if the entry was moved.
    pub(crate) fn set_entry_address(
        &mut self,
        index: u64,
        (sequence, replaced): (u64, u64),
        address: RecordAddress,
        segment_table: &mut SegmentTable,
    ) {
        let Some(bytes) = self.record_bytes_of(index) else { return };
        let Some(slot) = self.slot_mut(index) else { return };
        if slot.sequence != replaced {
            return;
        }
        let old = slot.address;
        slot.sequence = sequence;
        slot.address = address;
        self.release(old, bytes, segment_table, sequence + 1);
        self.add_live(address, bytes, segment_table);
    }

    /// Does the same as [`Group::set_entry_address`] for the state record queued as `sequence`.
    pub(crate) fn set_state_record_address(
        &mut self,
        kind: RecordKind,
        (sequence, replaced): (u64, u64),
        address: RecordAddress,
        segment_table: &mut SegmentTable,
    ) {
        let Some(record) =
            self.state_records.get_mut(&kind).filter(|record| record.sequence == replaced)
        else {
            return;
        };
        let old = record.address;
        let bytes = record.bytes;
        record.sequence = sequence;
        record.address = address;
        self.release(old, bytes, segment_table, sequence + 1);
        self.add_live(address, bytes, segment_table);
    }

    /// Releases all records, dead once `sequence` is durable. Returns the cache charge freed.
    pub(crate) fn release_all(&mut self, segment_table: &mut SegmentTable, sequence: u64) -> u64 {
        for (segment, bytes) in std::mem::take(&mut self.live) {
            segment_table.remove(segment, bytes, sequence);
        }
        self.state_records.clear();
        self.slots.clear();
        self.runs.clear();
        self.cache.drain(..).map(|payload| cache_charge(&payload)).sum()
    }

    /// Live bytes in `segment`.
    pub(crate) fn live_in(&self, segment: u32) -> u64 {
        self.live.get(&segment).copied().unwrap_or(0)
    }

    /// Returns the entries stored in `segment` with their indexes, lowest first.
    pub(crate) fn indexes_in(&self, segment: u32) -> impl Iterator<Item = (u64, EntrySlot)> {
        let slots = self.slots.iter().copied();
        (self.first..).zip(slots).filter(move |(_, slot)| slot.address.segment == segment)
    }

    /// Restores a state record that recovery found.
    pub(crate) fn restore(
        &mut self,
        kind: RecordKind,
        record: RecordRef,
        segment_table: &mut SegmentTable,
    ) {
        self.state_records.insert(kind, record);
        self.add_live(record.address, record.bytes, segment_table);
    }

    /// Restores the entries that recovery found, lowest index first. Neighbours in the same segment
    /// are accounted for together.
    pub(crate) fn restore_entries(
        &mut self,
        entries: impl Iterator<Item = (LogPosition, RecordRef)>,
        segment_table: &mut SegmentTable,
    ) {
        let (mut address, mut bytes) = (RecordAddress::default(), 0);
        for (position, at) in entries {
            self.push(position, at.bytes, (at.sequence, at.address));
            if at.address.segment != address.segment && bytes > 0 {
                self.add_live(address, bytes, segment_table);
                bytes = 0;
            }
            address = at.address;
            bytes += at.bytes;
        }
        if bytes > 0 {
            self.add_live(address, bytes, segment_table);
        }
    }

    fn add_live(&mut self, address: RecordAddress, bytes: u64, segment_table: &mut SegmentTable) {
        segment_table.add(address, bytes);
        *self.live.entry(address.segment).or_default() += bytes;
    }

    fn release(
        &mut self,
        address: RecordAddress,
        bytes: u64,
        segment_table: &mut SegmentTable,
        sequence: u64,
    ) {
        if !address.is_written() {
            return;
        }
        segment_table.remove(address.segment, bytes, sequence);
        let left = self.live.entry(address.segment).or_default();
        *left = left.saturating_sub(bytes);
        if *left == 0 {
            self.live.remove(&address.segment);
        }
    }
}

/// Releases capacity if a queue has become much shorter than it was. Cost: a copy of the remaining
/// items, which are a small fraction of the previous ones.
fn shrink<T>(queue: &mut VecDeque<T>) {
    let wanted = 2 * queue.len() + SPARE_CAPACITY;
    if queue.capacity() > 4 * wanted {
        queue.shrink_to(wanted);
    }
}

/// Cache charge of a payload: its bytes and an allowance for its slot in the index.
pub(crate) fn cache_charge(payload: &Bytes) -> u64 {
    record_bytes(payload.len()) as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(index: u64) -> LogPosition {
        LogPosition { term: 1, leader: 1, index }
    }

    #[test]
    fn a_payload_that_stays_in_memory_keeps_no_long_message_there() {
        let message = Bytes::from(vec![7; 1 << 20]);
        let mut group = Group::new(Bytes::new());
        for index in 1..=3 {
            group.push(at(index), 64, (index, RecordAddress::default()));
            group.cache(message.slice(..10));
        }
        group.take_unused(&mut 9, &mut Vec::new());
        assert!(!message.is_unique(), "it has just come");
        assert_eq!(group.take_unused(&mut 9, &mut Vec::new()), 0, "the payloads stay");
        assert!(message.is_unique());
        assert_eq!(group.cached(2), Some(&message.slice(..10)));
    }

    #[test]
    fn long_payloads_that_stay_are_copied_in_several_steps() {
        let mut group = Group::new(Bytes::new());
        for index in 1..=4 {
            group.push(at(index), 3_072, (index, RecordAddress::default()));
            group.cache(vec![7; 3_000].into());
        }
        group.take_unused(&mut 9, &mut Vec::new());
        let copied = |group: &mut Group| {
            let (mut budget, mut shared) = (9, Vec::new());
            group.take_unused(&mut budget, &mut shared);
            (shared.len(), budget == 0)
        };
        let steps = [(); 3].map(|()| copied(&mut group));
        assert_eq!(steps, [(2, true), (2, true), (0, false)]);
    }

    #[test]
    fn the_index_of_a_purged_log_gives_its_room_back() {
        const COUNT: u64 = 100_000;
        let mut group = Group::new(Bytes::new());
        for index in 1..=COUNT {
            group.push(at(index), 64, (index, RecordAddress::default()));
        }
        group.take_unused(&mut 1, &mut Vec::new());
        assert!(group.slots.capacity() as u64 >= COUNT);
        group.purge_to(at(COUNT - 10), &mut SegmentTable::default(), COUNT);
        group.take_unused(&mut 1, &mut Vec::new());
        assert!(group.slots.capacity() < 5_000, "{} places", group.slots.capacity());
        assert_eq!(group.log_state().last, Some(at(COUNT)));
        assert_eq!(group.slot(COUNT - 9).map(|slot| slot.sequence), Some(COUNT - 9));
    }
}
