//! Admission control by bytes: work under way is bounded before it is proposed.
//!
//! Apply never blocks, and openraft's core must never wait for room in the journal: only the
//! core can purge, which makes room. So work can only be refused on entry. Two budgets apply
//! there: one per range, one for the whole node. Entries from leaders wait there for the
//! journal. Work that ranges start by themselves waits in a queue of the node, so that many
//! ranges together use no more of the node than one.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use holdfast_journal::Journal;
use tokio::sync::{Mutex, MutexGuard};

use crate::options::ENTRY_BYTES_MAX;
use crate::probes::ProbeBudget;

/// Range 0 leaves one in this many of the bytes that other ranges leave in the journal.
const SYSTEM_SHARE: u64 = 16;
/// Time entries may wait for room before the wait is logged.
const WAIT_LOGGED_AFTER: Duration = Duration::from_secs(1);

/// A budget of bytes of commands that are currently queued, replicated or applied.
#[derive(Debug)]
pub struct Admission {
    name: &'static str,
    bytes_max: u64,
    used: AtomicU64,
    refuses_growth: AtomicBool,
    /// Bytes of leaders' entries on their way into the journal.
    entering: AtomicU64,
    /// Whether a wait for room was logged whose end is not logged yet.
    is_wait_logged: AtomicBool,
    /// Held by the range that is working through its backlog.
    backlog: Mutex<()>,
    probes: ProbeBudget,
}

impl Admission {
    /// Creates a budget of `bytes_max` bytes; `name` shows clients which one is used up.
    pub fn new(name: &'static str, bytes_max: u64) -> Arc<Self> {
        Arc::new(Self {
            name,
            bytes_max,
            used: AtomicU64::new(0),
            refuses_growth: AtomicBool::new(false),
            entering: AtomicU64::new(0),
            is_wait_logged: AtomicBool::new(false),
            backlog: Mutex::new(()),
            probes: ProbeBudget::default(),
        })
    }

    /// Takes `bytes` out of the budget until the permit is dropped; `None` if they do not fit.
    ///
    /// A command larger than the whole budget passes while nothing else is under way: it could
    /// never pass otherwise.
    pub fn try_acquire(self: &Arc<Self>, bytes: u64) -> Option<Permit> {
        self.try_acquire_scaled(bytes, 1)
    }

    /// Does the same as if the budget were `factor` times as large.
    pub(crate) fn try_acquire_scaled(self: &Arc<Self>, bytes: u64, factor: u64) -> Option<Permit> {
        let bytes_max = self.bytes_max.saturating_mul(factor);
        let fits = |used: u64| (used == 0 || used + bytes <= bytes_max).then_some(used + bytes);
        let taken = self.used.fetch_update(Ordering::AcqRel, Ordering::Acquire, fits);
        taken.ok().map(|_| Permit { admission: self.clone(), bytes })
    }

    /// Waits until it is the caller's turn to work through its backlog, such as expired keys: the
    /// ranges of a node do so one after the other, in the order they asked.
    pub async fn backlog_turn(&self) -> MutexGuard<'_, ()> {
        self.backlog.lock().await
    }

    /// Returns the budget of the probes that prove staleness bounds.
    pub fn probes(&self) -> &ProbeBudget {
        &self.probes
    }

    /// Bytes under way.
    pub fn used_bytes(&self) -> u64 {
        self.used.load(Ordering::Relaxed)
    }

    /// The name that errors carry.
    pub fn name(&self) -> &'static str {
        self.name
    }

    /// Admits `bytes` of a leader's entries if the journal has room for them beside those that were
    /// admitted before and have not arrived there, and beside what their range leaves to others
    /// ([`room_left`]).
    pub(crate) fn try_enter(
        self: &Arc<Self>,
        journal: &Journal,
        bytes: u64,
        left: u64,
    ) -> Option<Entering> {
        let before = self.entering.fetch_add(bytes, Ordering::AcqRel);
        let entering = Entering { admission: self.clone(), bytes };
        journal.has_room(before + bytes + left).then_some(entering)
    }

    /// Notes that entries have waited for room for `waited`: logged once, until
    /// [`Self::look_for_room`] finds that the wait is over.
    pub(crate) fn note_wait(&self, waited: Duration) {
        if waited >= WAIT_LOGGED_AFTER && !self.is_wait_logged.swap(true, Ordering::AcqRel) {
            tracing::warn!(
                "the journal is full: replicas cannot accept entries from their leaders"
            );
        }
    }

    /// Whether replicas take no entries from their leaders because the journal has no room.
    pub fn is_waiting_for_room(&self) -> bool {
        self.is_wait_logged.load(Ordering::Acquire)
    }

    /// Logs once that entries are taken again, when the journal accepts writes and so
    /// has room for a while.
    pub(crate) fn look_for_room(&self, journal: &Journal) {
        let is_over = self.is_wait_logged.load(Ordering::Acquire) && journal.accepts_writes();
        if is_over && self.is_wait_logged.swap(false, Ordering::AcqRel) {
            tracing::info!("the journal has space again: replicas are accepting entries");
        }
    }

    /// Refuses (or admits again) commands that make data grow, because the disk is nearly full.
    /// Deletes, expiry and compaction go on, since they free space.
    pub fn refuse_growth(&self, refuse: bool) {
        self.refuses_growth.store(refuse, Ordering::Relaxed);
    }

    /// Whether growth is refused.
    pub fn refuses_growth(&self) -> bool {
        self.refuses_growth.load(Ordering::Relaxed)
    }
}

/// Returns the room in the journal that the entries of a range leave to others, bytes. openraft
/// itself appends the first entry of a new leader, and its core could purge nothing while it waited
/// for room. Range 0 leaves little: without its entries, no keyspace could be dropped, and that may
/// be the only way to free space.
pub(crate) fn room_left(journal: &Journal, is_system: bool) -> u64 {
    let left = ENTRY_BYTES_MAX.min(journal.entry_bytes_max() / 4) as u64;
    if is_system { left / SYSTEM_SHARE } else { left }
}

/// Bytes taken from an [`Admission`]; given back when dropped.
#[derive(Debug)]
pub struct Permit {
    admission: Arc<Admission>,
    bytes: u64,
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.admission.used.fetch_sub(self.bytes, Ordering::AcqRel);
    }
}

/// Admitted entries of a leader; dropped when the journal has taken them.
pub(crate) struct Entering {
    admission: Arc<Admission>,
    bytes: u64,
}

impl Drop for Entering {
    fn drop(&mut self) {
        self.admission.entering.fetch_sub(self.bytes, Ordering::AcqRel);
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use bytes::Bytes;
    use holdfast_env::sim::{SimClock, SimDisk, SimEntropy};
    use holdfast_journal::{Entry, GroupId, JournalOptions, LogPosition, Step};

    use super::*;

    #[test]
    fn entries_of_leaders_leave_room_for_the_first_ones_of_new_leaders() {
        let (entropy, clock) = (Arc::new(SimEntropy::new(1)), Arc::new(SimClock::default()));
        let options = JournalOptions {
            segment_bytes: 256 << 10,
            limit_bytes: 8 * (256 << 10),
            queue_bytes_max: 256 << 10,
            ..JournalOptions::default()
        };
        let disk = Arc::new(SimDisk::new());
        let opened = Journal::open(disk, entropy, clock, Path::new("/journal"), options);
        let (journal, mut writer, _) = opened.unwrap();
        let group = GroupId::default();
        journal.create_group(group, Bytes::new(), Box::new(drop)).unwrap();
        let mut settle = || while !matches!(writer.step().unwrap(), Step::Idle { .. }) {};
        settle();
        let append = |index, bytes: usize| {
            let position = LogPosition { term: 1, leader: 1, index };
            let entry = Entry { position, payload: vec![0; bytes].into() };
            journal.append(group, vec![entry], Box::new(drop))
        };
        let (admission, mut last) = (Admission::new("test", 100), 0);
        let enter = |is_system| {
            let left = room_left(&journal, is_system);
            admission.try_enter(&journal, 7_100, left)
        };
        while let Some(_entering) = enter(false) {
            last += 1;
            append(last, 7_000).unwrap();
            settle();
        }
        assert!(last > 100, "the journal is not full");
        assert!(enter(true).is_some(), "range 0 can free some space");
        for index in last + 1..=last + 100 {
            append(index, 50).expect("there is room for small entries");
        }
    }

    #[test]
    fn a_budget_refuses_what_does_not_fit_and_takes_it_once_there_is_room() {
        let admission = Admission::new("test", 100);
        let first = admission.try_acquire(60).unwrap();
        assert!(admission.try_acquire(41).is_none());
        let second = admission.try_acquire(40).unwrap();
        drop(first);
        assert!(admission.try_acquire(60).is_some());
        drop(second);
        assert_eq!(admission.used_bytes(), 0);
    }

    #[test]
    fn a_command_larger_than_the_budget_passes_alone() {
        let admission = Admission::new("test", 100);
        let small = admission.try_acquire(1).unwrap();
        assert!(admission.try_acquire(200).is_none());
        drop(small);
        let large = admission.try_acquire(200).unwrap();
        assert!(admission.try_acquire(1).is_none());
        drop(large);
        assert!(admission.try_acquire(1).is_some());
    }
}
