//! The in-memory state of the journal, the write-ahead log that all replicas of a node share. It is
//! behind one lock. Callers queue records in it, and one thread, the *writer*, writes them.
//!
//! A *group* is the Raft log of one replica, and is *retired* (made unusable) if it is damaged. The
//! log is stored in files called *segments*, which are *short* under light load and otherwise
//! *long*. *Spares* are preallocated segments. A *mark* is a small write after each burst, which
//! proves that the burst was synced, and lists the last record of each group. Records are *live*
//! while a group needs them, and are *moved* to the end of the log to free the oldest segment.
//!
//! Owns: groups, queue, live bytes, cache bounds, free space; the effect of every operation on
//! them.
//! Must never know: files.
//! Invariants:
//! * A group's index of entries and the queue change together: every readable entry is queued or
//!   written.
//! * Entries are admitted only into space that is allocated on disk, beyond one whole segment (the
//!   *reserve*) that is kept for votes, truncations, marks and moved records.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;

use crate::batch::BATCH_OVERHEAD_MAX;
use crate::error::{Error, Result};
use crate::group::{Entry, Group, GroupId, LogPosition, RecordRef};
use crate::options::{CLIENT_USAGE_PERCENT_MAX, DESCRIPTOR_BYTES_MAX, JournalOptions};
use crate::options::{TAIL_BYTES, VOTE_BYTES_MAX, segment_capacity};
use crate::queue::{DurableCallback, NewRecord, Queue, QueuedRecord, WakePolicy};
use crate::record::{RecordKind, record_bytes};
use crate::segment_table::{RecordAddress, SegmentTable};
use crate::stats::Stats;

/// Number of records after which the `retention_allowance` for lagging followers is computed again.
const ALLOWANCE_REFRESH_RECORDS: u64 = 1024;

/// Maximum length of the eviction order, which has one item per append whose payloads are cached.
const CACHE_ORDER_MAX: usize = 64 * 1024;

/// The state behind the lock.
pub(crate) struct JournalState {
    pub(crate) options: JournalOptions,
    pub(crate) groups: BTreeMap<GroupId, Group>,
    /// The live bytes of each segment.
    pub(crate) segment_table: SegmentTable,
    /// The records that wait for the writer.
    pub(crate) queue: Queue,
    /// Groups whose committed position waits to be queued.
    pub(crate) committed_pending: BTreeSet<GroupId>,
    /// Records below this sequence number are durable.
    pub(crate) durable: u64,
    /// Bytes that the writer took and has not yet reported as written.
    pub(crate) writing_bytes: u64,
    /// Size of the longest record it took, bytes.
    pub(crate) writing_largest: u64,
    /// Bytes left in the current segment.
    pub(crate) current_free_bytes: u64,
    /// Prepared segments.
    pub(crate) spares: usize,
    /// Those of them that are longer than a short segment; they are used last.
    pub(crate) long_spares: usize,
    /// Whether the last allocation of a segment failed for lack of disk space.
    pub(crate) disk_full: bool,
    /// Whether the journal should release all the disk space that it can.
    pub(crate) is_space_wanted: bool,
    /// The error of a failed write or sync, after which every call fails.
    pub(crate) poisoned: Option<String>,
    /// Whether the writer sleeps on the condition variable.
    pub(crate) parked: bool,
    /// Whether the writer must skip its next sleep, although there may be nothing to do.
    pub(crate) is_woken: bool,
    /// Whether a probe (a test write that detects a hanging disk) was requested, and nothing has
    /// been synced since.
    pub(crate) is_probing: bool,
    /// Groups retired since the writer's last round, which the next mark must record.
    pub(crate) newly_retired: Vec<GroupId>,
    /// Whether the writer will wake up by itself within the delay of a mark. Records that no caller
    /// waits for are written then, and need not wake it.
    pub(crate) wakes_soon: bool,
    pub(crate) counters: Stats,
    pub(crate) cached_bytes: u64,
    /// Appends whose payloads are cached, oldest first, by their last index.
    pub(crate) cache_order: VecDeque<(GroupId, u64)>,
    /// The part of one group's log that is kept for lagging followers, bytes, and the sequence
    /// number at which it was computed.
    retention_allowance: (u64, u64),
}

impl JournalState {
    /// Creates a state without groups.
    pub(crate) fn new(
        options: JournalOptions,
        segment_table: SegmentTable,
        next_sequence: u64,
    ) -> Self {
        Self {
            retention_allowance: (options.retention_group_bytes, 0),
            options,
            groups: BTreeMap::new(),
            segment_table,
            queue: Queue::starting_at(next_sequence),
            committed_pending: BTreeSet::new(),
            durable: next_sequence,
            writing_bytes: 0,
            writing_largest: 0,
            current_free_bytes: 0,
            spares: 0,
            long_spares: 0,
            disk_full: false,
            is_space_wanted: false,
            poisoned: None,
            parked: false,
            is_woken: false,
            is_probing: false,
            newly_retired: Vec::new(),
            wakes_soon: false,
            counters: Stats::default(),
            cached_bytes: 0,
            cache_order: VecDeque::new(),
        }
    }

    /// Fails if an earlier write failed.
    pub(crate) fn check(&self) -> Result<()> {
        match &self.poisoned {
            Some(reason) => Err(Error::Poisoned(reason.clone())),
            None => Ok(()),
        }
    }

    /// Whether the writer has anything to write, urgent or not.
    pub(crate) fn has_work(&self) -> bool {
        !self.queue.is_empty()
            || !self.committed_pending.is_empty()
            || !self.newly_retired.is_empty()
    }

    /// Returns a group that may be written to.
    fn writable<'a>(
        groups: &'a mut BTreeMap<GroupId, Group>,
        poisoned: &Option<String>,
        group: GroupId,
    ) -> Result<&'a mut Group> {
        if let Some(reason) = poisoned {
            return Err(Error::Poisoned(reason.clone()));
        }
        let state = groups.get_mut(&group).ok_or(Error::UnknownGroup(group))?;
        if state.retired { Err(Error::GroupRetired(group)) } else { Ok(state) }
    }

    /// Returns a group that may be read.
    pub(crate) fn readable(&self, group: GroupId) -> Result<&Group> {
        self.check()?;
        let state = self.groups.get(&group).ok_or(Error::UnknownGroup(group))?;
        if state.retired { Err(Error::GroupRetired(group)) } else { Ok(state) }
    }

    /// Whether `bytes` of entries, the longest of them `largest`, fit beyond the reserve. A
    /// record that does not fit at the end of a segment leaves a gap there, in the worst case
    /// the largest one.
    fn has_space(&self, bytes: u64, largest: u64) -> bool {
        self.fits(bytes, largest, self.spares)
    }

    /// Like [`Self::has_space`], if there were `spares` prepared segments.
    fn fits(&self, bytes: u64, largest: u64, spares: usize) -> bool {
        // A full disk yields no new spare while dead records are reclaimed, so one more is kept.
        let reserve = 1 + usize::from(self.disk_full);
        let Some(beyond_reserve) = spares.checked_sub(reserve) else { return false };
        let wanted = self.queue.bytes() + self.writing_bytes + bytes;
        if wanted + BATCH_OVERHEAD_MAX <= self.current_free_bytes {
            return true;
        }
        let largest = largest.max(self.queue.largest()).max(self.writing_largest);
        let lost = largest + BATCH_OVERHEAD_MAX;
        let capacity = self.spare_capacity(spares, beyond_reserve, lost);
        self.current_free_bytes.saturating_sub(lost) + capacity >= wanted
            || beyond_reserve > 0 && self.fits_short_segment(wanted)
    }

    /// Whether `bytes` of records fit into one short segment, and so leave no gap at its end. The
    /// largest entry and a gap of its size would not fit. An eighth is left for batches and marks.
    fn fits_short_segment(&self, bytes: u64) -> bool {
        self.options.has_two_sizes()
            && bytes <= segment_capacity(self.options.short_bytes(), self.groups.len()) / 8 * 7
    }

    /// Returns the usable bytes in the `first` of `spares` prepared segments, if each loses `lost`.
    pub(crate) fn spare_capacity(&self, spares: usize, first: usize, lost: u64) -> u64 {
        let capacity = |bytes| segment_capacity(bytes, self.groups.len()).saturating_sub(lost);
        let short = first.min(spares - self.long_spares);
        short as u64 * capacity(self.options.short_bytes())
            + (first - short) as u64 * capacity(self.options.segment_bytes)
    }

    /// Returns the bytes that further files may take within the limit. A longer segment of
    /// earlier options counts as a long one: without spares, the log could never leave it.
    pub(crate) fn bytes_left(&self) -> u64 {
        let used = self.segment_table.bytes_capped(self.options.segment_bytes);
        self.options.limit_bytes.saturating_sub(used + self.spare_bytes())
    }

    /// Bytes of the prepared segments.
    pub(crate) fn spare_bytes(&self) -> u64 {
        let short = (self.spares - self.long_spares) as u64 * self.options.short_bytes();
        short + self.long_spares as u64 * self.options.segment_bytes
    }

    /// Bytes of all segments in use, without the free part of the current one.
    pub(crate) fn usage(&self) -> u64 {
        self.segment_table.bytes().saturating_sub(self.current_free_bytes)
    }

    /// Whether clients may write: below nine tenths of the limit with space for an eighth of a
    /// short segment, or while the writer is about to prepare that space.
    pub(crate) fn accepts_writes(&self) -> bool {
        self.may_grow() && self.has_space(self.options.short_bytes() / 8, 0)
            || self.is_catching_up(0)
    }

    /// Implements [`Journal::is_catching_up`](crate::Journal::is_catching_up).
    pub(crate) fn is_catching_up(&self, bytes: u64) -> bool {
        let bytes = bytes.min(self.options.entry_bytes_max() as u64);
        self.options.has_two_sizes()
            && !self.has_space(bytes.max(self.options.short_bytes() / 8), bytes)
            && !self.is_out_of_space()
    }

    /// Whether clients may not write for lack of space, even once the writer has caught up.
    pub(crate) fn is_out_of_space(&self) -> bool {
        // The writer prepares further segments as it needs them.
        let short_bytes = self.options.short_bytes();
        let further = usize::try_from(self.bytes_left() / short_bytes).unwrap_or(0);
        !self.may_grow() || !self.fits(short_bytes / 8, 0, self.spares + further)
    }

    /// Whether the limit and the disk, as last seen, allow more client writes.
    fn may_grow(&self) -> bool {
        let limit = self.options.limit_bytes / 100 * CLIENT_USAGE_PERCENT_MAX;
        self.poisoned.is_none() && !self.disk_full && self.usage() < limit
    }

    /// Whether the queue is too full for `bytes` more of entries.
    fn is_queue_full(&self, bytes: u64) -> bool {
        self.queue.bytes() > 0 && self.queue.bytes() + bytes > self.options.queue_bytes_max
    }

    /// Whether an append of `bytes` would be accepted, or fail for another reason than lack of
    /// space.
    pub(crate) fn accepts_append(&self, bytes: u64) -> bool {
        self.poisoned.is_some() || !self.is_queue_full(bytes) && self.has_space(bytes, bytes)
    }

    /// Appends entries. Returns the callback that `done` supersedes.
    pub(crate) fn append(
        &mut self,
        group: GroupId,
        entries: &[Entry],
        done: &mut Option<DurableCallback>,
        wake: WakePolicy,
    ) -> Result<Option<DurableCallback>> {
        let next = Self::writable(&mut self.groups, &self.poisoned, group)?.next_index();
        let (bytes, largest) = self.check_entries(group, next, entries)?;
        if self.is_queue_full(bytes) || !self.has_space(bytes, largest) {
            self.counters.refused += 1;
            return Err(Error::Full { bytes });
        }
        let state = Self::writable(&mut self.groups, &self.poisoned, group)?;
        for entry in entries {
            let draft = NewRecord {
                kind: RecordKind::Entry,
                group,
                position: entry.position,
                payload: entry.payload.clone(),
                moves: None,
            };
            let sequence = self.queue.push(draft, &mut state.last_sequence);
            let bytes = record_bytes(entry.payload.len()) as u64;
            state.push(entry.position, bytes, (sequence, RecordAddress::default()));
            self.cached_bytes += state.cache(entry.payload.clone());
        }
        if let Some(last) = state.last_index() {
            self.cache_order.push_back((group, last));
        }
        if self.cache_order.len() > CACHE_ORDER_MAX {
            self.compact_cache_order();
        }
        match wake {
            WakePolicy::Now => self.queue.set_urgent(),
            WakePolicy::AtRelease => self.queue.set_urgent_deferred(),
        }
        Ok(done.take().and_then(|done| self.queue.appended(group, done)))
    }

    /// Checks indexes and sizes; returns the record bytes of all entries and of the longest one.
    fn check_entries(
        &self,
        group: GroupId,
        next: Option<u64>,
        entries: &[Entry],
    ) -> Result<(u64, u64)> {
        let start = next.or(entries.first().map(|e| e.position.index)).unwrap_or(0);
        let maximum = self.options.entry_bytes_max();
        let (mut bytes, mut largest) = (0, 0);
        for (expected, entry) in (start..).zip(entries) {
            let found = entry.position.index;
            if found != expected {
                return Err(Error::NotContiguous { group, expected, found });
            }
            check_size("entry", entry.payload.len(), maximum)?;
            let record = record_bytes(entry.payload.len()) as u64;
            bytes += record;
            largest = largest.max(record);
        }
        Ok((bytes, largest))
    }

    /// Queues the group's vote.
    pub(crate) fn save_vote(
        &mut self,
        group: GroupId,
        vote: Bytes,
        done: DurableCallback,
    ) -> Result<()> {
        check_size("vote", vote.len(), VOTE_BYTES_MAX)?;
        Self::writable(&mut self.groups, &self.poisoned, group)?.vote = Some(vote.clone());
        self.push_state_record(group, RecordKind::Vote, LogPosition::default(), vote);
        self.queue.set_urgent();
        self.queue.done(done);
        Ok(())
    }

    /// Removes entries after `last`, all if `None`.
    pub(crate) fn truncate_after(
        &mut self,
        group: GroupId,
        last: Option<u64>,
        done: DurableCallback,
    ) -> Result<()> {
        let state = Self::writable(&mut self.groups, &self.poisoned, group)?;
        let index = last.map_or(0, |last| last.saturating_add(1));
        let draft = NewRecord {
            kind: RecordKind::Truncate,
            group,
            position: LogPosition { term: 0, leader: 0, index },
            payload: Bytes::new(),
            moves: None,
        };
        self.queue.push(draft, &mut state.last_sequence);
        let sequence = self.queue.next_sequence;
        self.cached_bytes -= state.truncate_from(index, &mut self.segment_table, sequence);
        self.queue.set_urgent();
        self.queue.done(done);
        Ok(())
    }

    /// Saves the committed position; it is queued with the next batch.
    pub(crate) fn save_committed(&mut self, group: GroupId, position: LogPosition) -> Result<()> {
        let state = Self::writable(&mut self.groups, &self.poisoned, group)?;
        state.committed = Some(position);
        state.committed_pending = true;
        self.committed_pending.insert(group);
        Ok(())
    }

    /// Queues the committed positions that wait.
    pub(crate) fn queue_committed(&mut self) {
        // One by one, so that the set keeps its memory.
        while let Some(group) = self.committed_pending.pop_first() {
            let position =
                self.groups.get_mut(&group).filter(|state| !state.retired).and_then(|s| {
                    s.committed_pending = false;
                    s.committed
                });
            if let Some(position) = position {
                self.push_state_record(group, RecordKind::Committed, position, Bytes::new());
            }
        }
    }

    /// Purges entries up to `upto`.
    pub(crate) fn purge(&mut self, group: GroupId, upto: LogPosition) -> Result<()> {
        let state = Self::writable(&mut self.groups, &self.poisoned, group)?;
        if state.purged.is_some_and(|purged| purged.index >= upto.index) {
            return Ok(());
        }
        self.push_state_record(group, RecordKind::Purge, upto, Bytes::new());
        let sequence = self.queue.next_sequence;
        let state = Self::writable(&mut self.groups, &self.poisoned, group)?;
        self.cached_bytes -= state.purge_to(upto, &mut self.segment_table, sequence);
        Ok(())
    }

    /// Creates a group.
    pub(crate) fn create_group(
        &mut self,
        group: GroupId,
        descriptor: Bytes,
        done: DurableCallback,
    ) -> Result<()> {
        self.check()?;
        check_size("descriptor", descriptor.len(), DESCRIPTOR_BYTES_MAX)?;
        let maximum = self.options.groups_max();
        if self.groups.len() >= maximum {
            return Err(Error::TooManyGroups { maximum });
        }
        if self.groups.contains_key(&group) {
            return Err(Error::GroupExists(group));
        }
        let bytes = (record_bytes(descriptor.len()) + TAIL_BYTES) as u64;
        if !self.has_space(bytes, bytes) {
            self.counters.refused += 1;
            return Err(Error::Full { bytes: descriptor.len() as u64 });
        }
        self.groups.insert(group, Group::new(descriptor.clone()));
        self.push_state_record(group, RecordKind::Created, LogPosition::default(), descriptor);
        self.queue.set_urgent();
        self.queue.done(done);
        Ok(())
    }

    /// Destroys a group, even one that was retired.
    pub(crate) fn destroy_group(&mut self, group: GroupId, done: DurableCallback) -> Result<()> {
        self.check()?;
        let mut state = self.groups.remove(&group).ok_or(Error::UnknownGroup(group))?;
        let draft = NewRecord {
            kind: RecordKind::Destroyed,
            group,
            position: LogPosition::default(),
            payload: Bytes::new(),
            moves: None,
        };
        self.queue.push(draft, &mut state.last_sequence);
        let sequence = self.queue.next_sequence;
        self.cached_bytes -= state.release_all(&mut self.segment_table, sequence);
        self.committed_pending.remove(&group);
        self.queue.set_urgent();
        self.queue.done(done);
        Ok(())
    }

    /// Queues a record that replaces the previous one of its kind.
    fn push_state_record(
        &mut self,
        group: GroupId,
        kind: RecordKind,
        position: LogPosition,
        payload: Bytes,
    ) {
        let Some(state) = self.groups.get_mut(&group) else { return };
        let bytes = record_bytes(payload.len()) as u64;
        let draft = NewRecord { kind, group, position, payload, moves: None };
        let sequence = self.queue.push(draft, &mut state.last_sequence);
        let record = RecordRef { sequence, bytes, address: RecordAddress::default() };
        state.set_state_record(kind, record, &mut self.segment_table, sequence + 1);
    }

    /// Queues a copy of a record of the oldest segment, if that record is still live.
    pub(crate) fn push_moved(&mut self, draft: NewRecord) {
        let Some(state) = self.groups.get_mut(&draft.group).filter(|state| !state.retired) else {
            return;
        };
        let current = match draft.kind {
            RecordKind::Entry => state.slot(draft.position.index).map(|slot| slot.sequence),
            kind => state.state_record(kind).map(|record| record.sequence),
        };
        if current.is_some() && current == draft.moves {
            self.counters.rewritten_records += 1;
            self.counters.rewritten_bytes += record_bytes(draft.payload.len()) as u64;
            self.queue.push(draft, &mut state.last_sequence);
            self.queue.set_urgent();
        }
    }

    /// Retires a damaged group and releases its records; from now on it may only be destroyed.
    pub(crate) fn retire(&mut self, group: GroupId) {
        let sequence = self.queue.next_sequence;
        if let Some(state) = self.groups.get_mut(&group).filter(|state| !state.retired) {
            state.retired = true;
            self.cached_bytes -= state.release_all(&mut self.segment_table, sequence);
            self.committed_pending.remove(&group);
            self.newly_retired.push(group);
        }
    }

    /// Indexes the addresses of written records, and evicts payloads beyond the bound of the cache.
    pub(crate) fn index_written(&mut self, records: &[QueuedRecord]) {
        for record in records {
            let Some(state) = self.groups.get_mut(&record.group).filter(|state| !state.retired)
            else {
                continue;
            };
            let sequences = (record.sequence, record.replaced);
            let segment_table = &mut self.segment_table;
            match record.kind {
                RecordKind::Entry => {
                    state.set_entry_address(record.index, sequences, record.address, segment_table);
                }
                RecordKind::Truncate | RecordKind::Destroyed => {
                    segment_table.add_dead(record.address, record.bytes);
                }
                kind => {
                    state.set_state_record_address(kind, sequences, record.address, segment_table)
                }
            }
        }
        self.evict();
    }

    /// Keeps the cache within its bound, and its eviction order free of stale items.
    fn evict(&mut self) {
        while let Some(&(group, upto)) = self.cache_order.front() {
            let over = self.cached_bytes > self.options.cache_bytes;
            let Some(state) = self.groups.get_mut(&group) else {
                self.cache_order.pop_front();
                continue;
            };
            match state.first_cached() {
                Some(first) if first <= upto => {
                    if !over {
                        return;
                    }
                    let Some(charge) = state.evict_oldest() else { return };
                    self.cached_bytes -= charge;
                }
                _ => {
                    self.cache_order.pop_front();
                }
            }
        }
    }

    /// Drops stale items from the eviction order; if that is not enough, merges the items of each
    /// group, which only makes eviction coarser.
    fn compact_cache_order(&mut self) {
        let groups = &self.groups;
        let first_cached = |group: &GroupId| groups.get(group).and_then(Group::first_cached);
        self.cache_order.retain(|(group, upto)| first_cached(group).is_some_and(|f| f <= *upto));
        if self.cache_order.len() <= CACHE_ORDER_MAX / 2 {
            return;
        }
        let mut seen = BTreeSet::new();
        self.cache_order.retain(|(group, _)| seen.insert(*group));
        for (group, upto) in &mut self.cache_order {
            *upto = groups.get(group).and_then(Group::last_index).unwrap_or(*upto);
        }
    }

    /// The part of one group's log that lagging followers may keep from being purged, bytes: the
    /// configured amount, or less if all groups together would exceed a quarter of the journal's
    /// limit. The largest logs are capped first.
    pub(crate) fn retention_allowance(&mut self) -> u64 {
        let (value, computed_at) = self.retention_allowance;
        let now = self.queue.next_sequence;
        if computed_at != 0 && now - computed_at < ALLOWANCE_REFRESH_RECORDS {
            return value;
        }
        let mut sizes: Vec<u64> = self.groups.values().map(Group::entry_bytes).collect();
        sizes.sort_unstable();
        let value = share_evenly(&sizes, self.options.limit_bytes / 4)
            .min(self.options.retention_group_bytes);
        self.retention_allowance = (value, now);
        value
    }

    /// Returns the counters with the current sizes.
    pub(crate) fn stats(&self) -> Stats {
        Stats {
            segments_used: self.segment_table.segments.len() as u64,
            segments_spare: self.spares as u64,
            live_bytes: self.segment_table.live_bytes(),
            cached_bytes: self.cached_bytes,
            queued_bytes: self.queue.bytes() + self.writing_bytes,
            groups: self.groups.len() as u64,
            retired_groups: self.groups.values().filter(|group| group.retired).count() as u64,
            disk_full: self.disk_full,
            ..self.counters
        }
    }
}

/// Returns the largest share such that all of `sizes` (ascending), each capped at it, fit `budget`.
fn share_evenly(sizes: &[u64], budget: u64) -> u64 {
    let mut left = budget;
    for (at, bytes) in sizes.iter().enumerate() {
        let share = left / (sizes.len() - at) as u64;
        if *bytes > share {
            return share;
        }
        left -= bytes;
    }
    u64::MAX
}

fn check_size(what: &'static str, bytes: usize, maximum: usize) -> Result<()> {
    if bytes > maximum { Err(Error::TooLarge { what, bytes, maximum }) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::share_evenly;

    #[test]
    fn the_largest_holders_give_way_first() {
        assert_eq!(share_evenly(&[], 10), u64::MAX);
        assert_eq!(share_evenly(&[3, 3, 4], 10), u64::MAX);
        assert_eq!(share_evenly(&[1, 2, 100], 10), 7);
        assert_eq!(share_evenly(&[1, 50, 100], 11), 5);
    }
}
