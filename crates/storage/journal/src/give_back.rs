//! Gives back the memory that a burst took.
//!
//! Owns: how long cached payloads, buffers and the room of indexes outlive their use.
//! Must never know: files.
//! Invariants:
//! * A payload leaves the cache only once it can be read from its segment.
//! * No step holds the lock for long, however much there is to give back.
//!
//! The writer looks at everything every [`LOOK_INTERVAL`], in small steps. Memory that was there at
//! the last look and has not been needed since is given back. Payloads that their readers are
//! done with go earlier: under a full load, those of two looks take tens of megabytes.

use std::time::Duration;

use bytes::Bytes;
use smallvec::SmallVec;

use crate::group::{GroupId, cache_charge};
use crate::state::JournalState;
use crate::writer::Writer;

/// Time between two looks. Followers that are connected and lag by less are served from memory, as
/// far as the cache has room; the others from files that the system has most likely cached.
const LOOK_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum number of groups, payloads and lines of the eviction order that one step takes: some
/// microseconds of each, since callers wait for the lock.
const PER_STEP: usize = 128;
/// Payloads that their readers are done with stay while at most one in this many bytes of the cache
/// is in use. A new leader, or a follower that connects again, may need them after all.
const DONE_SHARE: u64 = 32;

/// The writer's progress in looking for memory to give back.
#[derive(Debug, Default)]
pub(crate) struct Look {
    /// The group at which the current look goes on; `None` between two looks.
    at: Option<GroupId>,
    /// The earliest time of the next look.
    due: Duration,
}

impl Writer {
    /// Does the next step of a look, if one is due. Returns whether the look goes on.
    pub(crate) fn give_back(&mut self) -> bool {
        let at = self.look.at.take();
        if at.is_none() {
            let now = self.clock.monotonic();
            if now < self.look.due {
                return false;
            }
            self.look.due = now + LOOK_INTERVAL;
        }
        let mut state = self.journal.lock();
        if at.is_none() {
            let needed = state.queue.shrink();
            self.idle.shrink(needed);
        }
        state.pass_lines_that_stay();
        let (unused, next) = state.take_unused(at.unwrap_or_default());
        drop(state);
        // Callers of the journal do not wait for this.
        drop(unused);
        self.look.at = next;
        next.is_some()
    }
}

impl JournalState {
    /// Implements [`Journal::uncache_below`](crate::Journal::uncache_below). Returns the payloads,
    /// which the caller must drop without the lock.
    pub(crate) fn uncache_below(&mut self, group: GroupId, index: u64) -> SmallVec<[Bytes; 2]> {
        let mut done = SmallVec::new();
        while done.len() < PER_STEP
            && self.cached_bytes > self.options.cache_bytes / DONE_SHARE
            && let Some(payload) = self.groups.get_mut(&group).and_then(|log| log.pop_below(index))
        {
            self.cached_bytes -= cache_charge(&payload);
            done.push(payload);
        }
        done
    }

    /// Moves the lines of payloads that stay from the start of the eviction order to its end, and
    /// drops stale ones. Otherwise a quiet group would keep all lines behind its own from going.
    fn pass_lines_that_stay(&mut self) {
        for _ in 0..PER_STEP.min(self.cache_order.len()) {
            let Some((group, upto)) = self.cache_order.pop_front() else { return };
            let Some(log) = self.groups.get(&group) else { continue };
            if log.keeps(upto) {
                self.cache_order.push_back((group, upto));
            } else if log.first_cached().is_some_and(|first| first <= upto) {
                self.cache_order.push_front((group, upto));
                return;
            }
        }
    }

    /// Takes payloads out of the cache that were there at the last look already, of the groups from
    /// `at` on. Returns them, and the group at which to go on unless this was the last one.
    fn take_unused(&mut self, at: GroupId) -> (Vec<Bytes>, Option<GroupId>) {
        let (mut effort, mut unused) = (PER_STEP, Vec::new());
        for (number, (id, group)) in self.groups.range_mut(at..).enumerate() {
            if number == PER_STEP {
                return (unused, Some(*id));
            }
            self.cached_bytes -= group.take_unused(&mut effort, &mut unused);
            if effort == 0 {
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
            clock.advance(LOOK_INTERVAL);
            settle(&mut writer);
        }
        let lines = journal.lock().cache_order.len();
        assert!((2..10).contains(&lines), "{lines} lines");
    }
}
