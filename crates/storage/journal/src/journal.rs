//! The public interface of the journal, the write-ahead log that all replicas of a node share.
//!
//! A *group* is the Raft log of one replica. A group is *retired* if its data is damaged. The log
//! is stored in files called *segments*. A *mark* is a small batch that is written soon after each
//! burst of writes, and proves to recovery that they were synced.
//!
//! The *writer* writes and syncs the queued records. It is *parked* while it sleeps on the
//! condition variable, and `wakes_soon` if its timer for the next mark will wake it anyway.

use std::fmt;
use std::ops::Range;
use std::sync::OnceLock;

use bytes::Bytes;
use holdfast_env::sync::{Condvar, Mutex, MutexGuard};
use smallvec::SmallVec;

use crate::error::{Error, Result};
use crate::group::{Entry, GroupId, LogPosition, LogState};
use crate::queue::{DurableCallback, WakePolicy};
use crate::read;
use crate::state::JournalState;
use crate::stats::Stats;

/// Called when the writer has something to do, or has done it.
type Hook = Box<dyn Fn() + Send + Sync>;

/// One append-only log for all groups of a node.
///
/// Every method takes one short lock and does no I/O, except [`Journal::read`] of entries that are
/// no longer cached. The [`Writer`](crate::Writer) writes what is queued.
///
/// After a failed write or sync every call fails with [`Error::Poisoned`](crate::Error::Poisoned),
/// and the process must exit.
pub struct Journal {
    state: Mutex<JournalState>,
    /// Never changes, so that it can be read without the lock.
    entry_bytes_max: usize,
    /// The writer sleeps on this.
    work: Condvar,
    /// See [`Journal::set_wake`] and [`Journal::set_synced`].
    wake: OnceLock<Hook>,
    synced: OnceLock<Hook>,
}

impl fmt::Debug for Journal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Journal").field("stats", &self.stats()).finish_non_exhaustive()
    }
}

impl Journal {
    pub(crate) fn new(state: JournalState) -> Self {
        let (wake, synced) = (OnceLock::new(), OnceLock::new());
        let entry_bytes_max = state.options.entry_bytes_max();
        Self { state: Mutex::new(state), entry_bytes_max, work: Condvar::new(), wake, synced }
    }

    /// Locks the state. It needs a lock because index and queue must change together; the lock is
    /// held for nanoseconds only.
    pub(crate) fn lock(&self) -> MutexGuard<'_, JournalState> {
        self.state.lock()
    }

    /// The condition variable on which the writer sleeps.
    pub(crate) fn work(&self) -> &Condvar {
        &self.work
    }

    /// Registers `wake`, which is called without locks held whenever there is work for the writer.
    /// It is meant for writers that do not sleep in [`Writer::wait`](crate::Writer::wait). Only the
    /// first call has an effect.
    pub fn set_wake(&self, wake: impl Fn() + Send + Sync + 'static) {
        // A second hook is ignored by contract; the first one stays.
        let _ = self.wake.set(Box::new(wake));
    }

    /// Registers `hook`, which is called without locks held after the callbacks of every sync. It
    /// can do work once that each callback would otherwise repeat.
    ///
    /// # Panics
    /// On a second call.
    pub fn set_synced(&self, hook: impl Fn() + Send + Sync + 'static) {
        assert!(self.synced.set(Box::new(hook)).is_ok(), "the journal has such a hook already");
    }

    /// Reports that the callbacks of a sync were called.
    pub(crate) fn has_synced(&self) {
        if let Some(hook) = self.synced.get() {
            hook();
        }
    }

    /// Wakes the writer even if there is nothing to do, for example to stop its thread.
    pub fn wake(&self) {
        let mut state = self.lock();
        state.parked = false;
        state.is_woken = true;
        drop(state);
        self.work.notify_one();
        if let Some(wake) = self.wake.get() {
            wake();
        }
    }

    /// Runs `change` under the lock, then wakes the writer if the change gave it work.
    fn change<T>(&self, change: impl FnOnce(&mut JournalState) -> Result<T>) -> Result<T> {
        let mut state = self.lock();
        let was_wanted = state.queue.wants_writer();
        let work = state.has_work();
        let result = change(&mut state)?;
        // A caller that waits wakes the writer. Other work does so only if no timer will soon.
        let has_new_work = !state.wakes_soon && state.has_work() != work;
        let wake = state.queue.wants_writer() != was_wanted || has_new_work;
        let parked = wake && std::mem::take(&mut state.parked);
        drop(state);
        if parked {
            self.work.notify_one();
        }
        if wake && let Some(hook) = self.wake.get() {
            hook();
        }
        Ok(result)
    }

    /// Appends `entries` of `group`; they are readable at once and durable when `done` is called.
    ///
    /// Indexes must continue the group's log; the log of a group that never held an entry may start
    /// anywhere. If more entries of the group are appended before `done` was called, it may be
    /// dropped: the later callback then covers both appends.
    ///
    /// Cost: one copy of payloads below 16 KiB; write and sync are shared with all groups.
    ///
    /// # Errors
    /// [`Error::Full`](crate::Error::Full): nothing was queued; purge or wait, then retry. Other
    /// caller errors change nothing. After any error `done` is dropped without being called.
    pub fn append(&self, group: GroupId, entries: Vec<Entry>, done: DurableCallback) -> Result<()> {
        self.append_waking(group, &entries, &mut Some(done), WakePolicy::Now)
    }

    /// Appends like [`Journal::append`], for a caller that is about to append more. The wake-up of
    /// the writer is deferred until [`Journal::release`], so that one sync covers all appends.
    ///
    /// The entries themselves are not deferred: any other write includes them. Without a release
    /// they are written when the next mark is due, some milliseconds later.
    ///
    /// # Errors
    /// Those of [`Journal::append`], but `done` is taken only on success, so a retry can reuse it.
    /// If it is `None`, an earlier callback of the group stays as it is.
    pub fn append_deferring_wake(
        &self,
        group: GroupId,
        entries: &[Entry],
        done: &mut Option<DurableCallback>,
    ) -> Result<()> {
        self.append_waking(group, entries, done, WakePolicy::AtRelease)
    }

    /// Wakes the writer for the entries of all calls of [`Journal::append_deferring_wake`] so far.
    pub fn release(&self) {
        let released = self.change(|state| {
            state.queue.release();
            Ok(())
        });
        assert!(released.is_ok(), "a release needs nothing");
    }

    fn append_waking(
        &self,
        group: GroupId,
        entries: &[Entry],
        done: &mut Option<DurableCallback>,
        wake: WakePolicy,
    ) -> Result<()> {
        // The superseded callback is dropped here, after the lock was released.
        let superseded = self.change(|state| state.append(group, entries, done, wake))?;
        drop(superseded);
        Ok(())
    }

    /// Saves the group's vote (at most 64 bytes); it is durable when `done` is called.
    ///
    /// Never fails for lack of space; other errors are those of [`Journal::append`].
    pub fn save_vote(&self, group: GroupId, vote: Bytes, done: DurableCallback) -> Result<()> {
        self.change(|state| state.save_vote(group, vote, done))
    }

    /// Removes the entries after index `last`, all entries if `None`; durable when `done` is
    /// called. No later call supersedes `done`. Never fails for lack of space.
    pub fn truncate_after(
        &self,
        group: GroupId,
        last: Option<u64>,
        done: DurableCallback,
    ) -> Result<()> {
        self.change(|state| state.truncate_after(group, last, done))
    }

    /// Saves the committed position. It becomes durable with some later batch; a crash may lose it.
    pub fn save_committed(&self, group: GroupId, position: LogPosition) -> Result<()> {
        self.change(|state| state.save_committed(group, position))
    }

    /// Purges the entries up to `upto`, which may be beyond the last one (after a snapshot).
    ///
    /// Not synced: a crash may restore the entries, but never loses them without recording `upto`.
    pub fn purge(&self, group: GroupId, upto: LogPosition) -> Result<()> {
        self.change(|state| state.purge(group, upto))
    }

    /// Creates a group with a descriptor (at most 4 KiB) that recovery returns.
    ///
    /// # Errors
    /// `GroupExists`, `TooLarge`, `TooManyGroups`, `Full`.
    pub fn create_group(
        &self,
        group: GroupId,
        descriptor: Bytes,
        done: DurableCallback,
    ) -> Result<()> {
        self.change(|state| state.create_group(group, descriptor, done))
    }

    /// Destroys a group and all its records. The only change that a retired group allows.
    pub fn destroy_group(&self, group: GroupId, done: DurableCallback) -> Result<()> {
        self.change(|state| state.destroy_group(group, done))
    }

    /// Retires a group because some of its data, here or elsewhere, turned out to be damaged: from
    /// now on it may only be destroyed, even after a restart.
    ///
    /// The retirement becomes durable with the next write, a few milliseconds later; until then no
    /// record of the group is overwritten. Retiring a group again, or one that does not exist, has
    /// no effect.
    pub fn retire_group(&self, group: GroupId) {
        let retired = self.change(|state| {
            state.retire(group);
            Ok(())
        });
        assert!(retired.is_ok(), "retiring needs nothing");
    }

    /// Returns the groups retired because of corruption, in order.
    pub fn retired_groups(&self) -> Vec<GroupId> {
        let state = self.lock();
        state.groups.iter().filter(|(_, group)| group.retired).map(|(id, _)| *id).collect()
    }

    /// All groups, retired ones included, in order.
    pub fn groups(&self) -> Vec<GroupId> {
        self.lock().groups.keys().copied().collect()
    }

    /// Whether the group was retired because of corruption.
    pub fn is_retired(&self, group: GroupId) -> bool {
        self.lock().groups.get(&group).is_some_and(|state| state.retired)
    }

    /// The descriptor the group was created with.
    pub fn descriptor(&self, group: GroupId) -> Option<Bytes> {
        self.lock().readable(group).ok().map(|state| state.descriptor.clone())
    }

    /// The newest vote, durable or not.
    pub fn vote(&self, group: GroupId) -> Option<Bytes> {
        self.lock().readable(group).ok().and_then(|state| state.vote.clone())
    }

    /// The newest committed position.
    pub fn committed(&self, group: GroupId) -> Option<LogPosition> {
        self.lock().readable(group).ok().and_then(|state| state.committed)
    }

    /// The extent of the group's log; empty if there is no such group.
    pub fn log_state(&self, group: GroupId) -> LogState {
        self.lock().readable(group).map(|state| state.log_state()).unwrap_or_default()
    }

    /// The position of the entry at `index`, or the purge position if it has that index. No I/O.
    pub fn position(&self, group: GroupId, index: u64) -> Option<LogPosition> {
        self.lock().readable(group).ok().and_then(|state| state.position(index))
    }

    /// Returns the entries of `range` that are in the log, in order, up to `bytes_max` of payload
    /// but at least one if there is one.
    ///
    /// Cost: none for cached entries, else reads of up to 1 MiB; every checksum is verified.
    ///
    /// # Errors
    /// [`Error::Purged`](crate::Error::Purged) if the range starts below the first index in the
    /// log. [`Error::Corrupt`](crate::Error::Corrupt): the journal retired the group, as by
    /// [`Journal::retire_group`]; retire the replica.
    pub fn read(&self, group: GroupId, range: Range<u64>, bytes_max: u64) -> Result<Vec<Entry>> {
        self.read_inline(group, range, bytes_max).map(SmallVec::into_vec)
    }

    /// Reads like [`Journal::read`], but allocates nothing for a single entry that is cached.
    ///
    /// # Errors
    /// Those of [`Journal::read`].
    pub fn read_inline(
        &self,
        group: GroupId,
        range: Range<u64>,
        bytes_max: u64,
    ) -> Result<SmallVec<[Entry; 1]>> {
        let plan = read::plan(&self.lock(), group, range, bytes_max)?;
        let read = plan.run();
        if read.as_ref().is_err_and(Error::is_corruption) {
            self.retire_group(group);
        }
        read
    }

    /// Reports that the entries below `index` are unlikely to be read again. Up to 128 of them
    /// leave the cache, unless it is nearly empty, or they are unwritten or among the newest.
    pub fn uncache_below(&self, group: GroupId, index: u64) {
        let done = self.lock().uncache_below(group, index);
        // Other callers do not wait for this.
        drop(done);
    }

    /// Whether the entry at `index` and all later ones are in memory, so that [`Journal::read`]
    /// does not wait for the disk.
    pub fn is_in_memory(&self, group: GroupId, index: u64) -> bool {
        let state = self.lock();
        let first = state.readable(group).ok().and_then(|group| group.first_cached());
        first.is_some_and(|first| first <= index)
    }

    /// The position after everything queued so far. Positions count records, and can only be
    /// compared within one run of the process.
    pub fn logical_end(&self) -> u64 {
        self.lock().queue.next_sequence
    }

    /// Everything below this position is durable.
    pub fn durable(&self) -> u64 {
        self.lock().durable
    }

    /// Makes the writer write and sync one block, which shows whether an idle disk still responds.
    /// The journal does not grow.
    pub fn probe(&self) {
        self.lock().is_probing = true;
        self.wake();
    }

    /// Whether nothing has been synced since the last [`Journal::probe`].
    pub fn is_probing(&self) -> bool {
        self.lock().is_probing
    }

    /// Returns the groups that keep the oldest segment from being reused, with their bytes in it,
    /// most first. To free it, make their engines durable and purge their logs.
    pub fn pins(&self) -> Vec<(GroupId, u64)> {
        let state = self.lock();
        let Some(oldest) = state.segment_table.oldest().map(|entry| entry.segment.sequence) else {
            return Vec::new();
        };
        let live = state.groups.iter().map(|(group, state)| (*group, state.live_in(oldest)));
        let mut pins: Vec<_> = live.filter(|(_, bytes)| *bytes > 0).collect();
        drop(state);
        pins.sort_by_key(|(group, bytes)| (std::cmp::Reverse(*bytes), *group));
        pins
    }

    /// Returns the lowest index that lagging followers may keep from being purged. From there on
    /// the log takes at most `retention_group_bytes`, and at most a quarter of the limit in all
    /// groups together. A follower that needs an earlier entry gets a snapshot instead.
    pub fn retained_from(&self, group: GroupId) -> u64 {
        let mut state = self.lock();
        let retention_allowance = state.retention_allowance();
        state.readable(group).map(|group| group.index_within(retention_allowance)).unwrap_or(0)
    }

    /// Record bytes of the entries a group holds.
    pub fn group_bytes(&self, group: GroupId) -> u64 {
        self.lock().readable(group).map(|state| state.entry_bytes()).unwrap_or(0)
    }

    /// Record bytes of the entries a group holds after `index`. Cost: one lookup.
    pub fn bytes_after(&self, group: GroupId, index: u64) -> u64 {
        self.lock().readable(group).map(|state| state.bytes_after(index)).unwrap_or(0)
    }

    /// Bytes of segments in use.
    pub fn usage(&self) -> u64 {
        self.lock().usage()
    }

    /// Bytes that the segments take on disk, including their free parts and the prepared ones.
    pub fn file_bytes(&self) -> u64 {
        let state = self.lock();
        state.segment_table.bytes() + state.spare_bytes()
    }

    /// Bytes all segments together may take.
    pub fn limit(&self) -> u64 {
        self.lock().options.limit_bytes
    }

    /// Largest payload of one entry.
    pub fn entry_bytes_max(&self) -> usize {
        self.entry_bytes_max
    }

    /// Whether client writes may be proposed: false from nine tenths of the limit on, on a
    /// full disk, after a failure, and while too much waits to be written. Followers' appends
    /// continue until [`Journal::append`] returns `Full`.
    pub fn accepts_writes(&self) -> bool {
        self.lock().accepts_writes()
    }

    /// Whether client writes are rejected for lack of space, or after a failure. If both this and
    /// [`Journal::accepts_writes`] are false, the disk is only behind, because it is slow or hangs.
    pub fn is_out_of_space(&self) -> bool {
        self.lock().is_out_of_space()
    }

    /// Whether a burst has used up the prepared segments, so that an entry of `bytes` should wait
    /// for the writer. Short segments fill quickly, so this is no reason to reject client writes.
    /// Always false if all segments have one size, and if [`Journal::is_out_of_space`].
    pub fn is_catching_up(&self, bytes: u64) -> bool {
        self.lock().is_catching_up(bytes)
    }

    /// Whether an append of `bytes`, headers included, would be accepted now. Also true after a
    /// failure: the append then reports it.
    pub fn has_space_for(&self, bytes: u64) -> bool {
        self.lock().accepts_append(bytes)
    }

    /// Whether the last attempt to allocate a segment failed for lack of disk space.
    pub fn is_disk_full(&self) -> bool {
        self.lock().disk_full
    }

    /// Sets whether the journal should release all the disk space that it can, whatever its load.
    pub fn want_space(&self, is_wanted: bool) {
        self.lock().is_space_wanted = is_wanted;
    }

    /// Whether the groups that [pin](Journal::pins) segments should flush and purge their logs.
    pub fn wants_purges(&self) -> bool {
        let state = self.lock();
        let usage_max = if state.is_space_wanted {
            2 * state.options.short_bytes()
        } else {
            state.options.limit_bytes / 2
        };
        // On a full disk the journal may lack space although it holds little.
        state.usage() > usage_max || state.disk_full
    }

    /// Counters and sizes.
    pub fn stats(&self) -> Stats {
        self.lock().stats()
    }
}
