//! Evicts cached entries and shrinks buffers, to release the memory that a burst of writes used.
//!
//! The *journal* is the write-ahead log that all replicas of a node share, and a *segment* is one
//! of its files. A *payload* is the content of a Raft log entry.
//!
//! Owns: how long cached payloads, buffers and spare index capacity outlive their use.
//! Must never know: files.
//! Invariants:
//! * A payload leaves the cache only once it can be read from its segment.
//! * No step holds the lock for long, however much there is to release.
//!
//! Every [`SWEEP_INTERVAL`], the writer *sweeps* all groups (the logs of the replicas) in small
//! steps. It releases memory that already existed at the previous sweep and has not been needed
//! since. So a payload that is appended at 1 s is seen by the sweep at 2 s and evicted at 4 s,
//! unless it is among the newest of its group. Payloads that their readers have finished with are
//! evicted earlier, because under full load two intervals' worth takes tens of megabytes.

use std::time::Duration;

use bytes::Bytes;
use smallvec::SmallVec;

use crate::group::{GroupId, cache_charge};
use crate::state::JournalState;
use crate::writer::Writer;

/// Time between two sweeps. Connected followers that lag by less are served from memory, as far as
/// the cache is large enough. The others are served from files, most likely from the page cache.
const SWEEP_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum number of groups, of payloads and of items of the eviction order that one step handles.
/// Each limit amounts to some microseconds, because callers wait for the lock.
const ITEMS_PER_STEP: usize = 128;
/// Payloads that their readers have finished with stay while the cache is filled to at most 1 /
/// this. A new leader, or a follower that reconnects, may still need them.
const KEEP_READ_DIVISOR: u64 = 32;

/// The writer's progress in the periodic sweep.
#[derive(Debug, Default)]
pub(crate) struct Sweep {
    /// The group at which the current sweep continues; `None` between sweeps.
    cursor: Option<GroupId>,
    /// The earliest time of the next sweep.
    due: Duration,
}

impl Writer {
    /// Runs the next step of a sweep, if one is due. Returns whether the sweep has more steps.
    pub(crate) fn sweep_step(&mut self) -> bool {
        let cursor = self.sweep.cursor.take();
        if cursor.is_none() {
            let now = self.clock.monotonic();
            if now < self.sweep.due {
                return false;
            }
            self.sweep.due = now + SWEEP_INTERVAL;
        }
        let mut state = self.journal.lock();
        if cursor.is_none() {
            let needed = state.queue.shrink();
            self.spare_buffer.shrink(needed);
        }
        state.requeue_retained();
        let (unused, next) = state.take_unused(cursor.unwrap_or_default());
        drop(state);
        // Callers of the journal do not wait for this.
        drop(unused);
        self.sweep.cursor = next;
        next.is_some()
    }
}

impl JournalState {
    /// Evicts the payloads of `group` below `index`, which its readers have finished with. Returns
    /// them, and the caller must drop them without the lock.
    pub(crate) fn uncache_below(&mut self, group: GroupId, index: u64) -> SmallVec<[Bytes; 2]> {
        let mut evicted = SmallVec::new();
        while evicted.len() < ITEMS_PER_STEP
            && self.cached_bytes > self.options.cache_bytes / KEEP_READ_DIVISOR
            && let Some(payload) = self.groups.get_mut(&group).and_then(|log| log.pop_below(index))
        {
            self.cached_bytes -= cache_charge(&payload);
            evicted.push(payload);
        }
        evicted
    }

    /// Tidies `cache_order`, the eviction queue, whose items are a group and the last index of an
    /// append. Moves the items of payloads that stay cached from the front to the back, and drops
    /// stale items. Otherwise the item of a quiet group would block all items behind it.
    fn requeue_retained(&mut self) {
        for _ in 0..ITEMS_PER_STEP.min(self.cache_order.len()) {
            let Some((group, upto)) = self.cache_order.pop_front() else { return };
            let Some(log) = self.groups.get(&group) else { continue };
            // `keeps`: payloads up to there are still cached, although the last sweep saw them all.
            if log.keeps(upto) {
                self.cache_order.push_back((group, upto));
            } else if log.first_cached().is_some_and(|first| first <= upto) {
                self.cache_order.push_front((group, upto));
                return;
            }
        }
    }

    /// Evicts the payloads that were already cached at the previous sweep, for the groups from
    /// `cursor` on. Returns them, and the group at which to continue unless the sweep is complete.
    fn take_unused(&mut self, cursor: GroupId) -> (Vec<Bytes>, Option<GroupId>) {
        let (mut budget, mut unused) = (ITEMS_PER_STEP, Vec::new());
        for (number, (id, group)) in self.groups.range_mut(cursor..).enumerate() {
            if number == ITEMS_PER_STEP {
                return (unused, Some(*id));
            }
            self.cached_bytes -= group.take_unused(&mut budget, &mut unused);
            if budget == 0 {
                return (unused, Some(*id));
            }
        }
        (unused, None)
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use holdfast_env::sim::{SimClock, SimDisk, SimEntropy, SimTime};
    use holdfast_model::{RangeId, ReplicaId};

    use super::*;
    use crate::{Entry, Journal, JournalOptions, LogPosition, Step};

    fn settle(writer: &mut Writer) {
        while !matches!(writer.step().unwrap(), Step::Idle { .. }) {}
    }

    #[test]
    fn a_quiet_group_does_not_make_the_eviction_order_grow_even_if_its_log_was_cut_off() {
        let clock = Arc::new(SimClock::new(SimTime::new()));
        let (disk, entropy) = (Arc::new(SimDisk::new()), Arc::new(SimEntropy::new(1)));
        let options = JournalOptions {
            segment_bytes: 1 << 20,
            limit_bytes: 8 << 20,
            queue_bytes_max: 1 << 20,
            ..JournalOptions::default()
        };
        let opened = Journal::open(disk, entropy, clock.clone(), Path::new("/journal"), options);
        let (journal, mut writer, _) = opened.unwrap();
        let group = |number| GroupId { range: RangeId(number), replica: ReplicaId(number) };
        let append = |number, index| {
            let position = LogPosition { term: 1, leader: 1, index };
            let entry = Entry { position, payload: vec![7; 4_000].into() };
            journal.append(group(number), vec![entry], Box::new(|_| {})).unwrap();
        };
        for number in 1..=2 {
            journal.create_group(group(number), Bytes::new(), Box::new(|_| {})).unwrap();
        }
        settle(&mut writer);
        append(1, 1);
        append(1, 2);
        journal.truncate_after(group(1), Some(1), Box::new(|_| {})).unwrap();
        for index in 1..=300 {
            append(2, index);
            settle(&mut writer);
        }
        for _ in 0..6 {
            clock.advance(SWEEP_INTERVAL);
            settle(&mut writer);
        }
        let lines = journal.lock().cache_order.len();
        assert!((2..10).contains(&lines), "{lines} lines");
    }
}
