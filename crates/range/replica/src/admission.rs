//! Admission control: limits the bytes in flight by rejecting work before it is proposed.
//!
//! Work cannot be held back at a later stage. Apply never blocks, and openraft's core (its main
//! task) must never wait for space in the journal (the node's shared log), because only the core
//! can purge the log to free that space. There are three kinds of limit:
//! * A command needs a [`Permit`] from two budgets: that of its range (shard), and its keyspace's
//!   share of the node's.
//! * Entries from a leader reserve journal space before they are passed to openraft.
//! * Ranges work through their backlogs of expired keys one at a time, so that many ranges together
//!   use no more of the node than one does.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use holdfast_journal::Journal;
use holdfast_runtime::account::{Account, Charge, MemoryPool};
use tokio::sync::{Mutex, MutexGuard};

use crate::options::ENTRY_BYTES_MAX;
use crate::probes::ProbeBudget;

/// A range's entries must leave some journal space free, its *reserve*. That of the system range
/// (range 0, which stores the cluster's metadata) is the usual one divided by this.
const SYSTEM_SHARE: u64 = 16;
/// Time entries may wait for journal space before the wait is logged.
const WAIT_LOGGED_AFTER: Duration = Duration::from_secs(1);

/// A budget of bytes of commands that are currently queued, replicated or applied.
#[derive(Debug)]
pub struct Admission {
    name: &'static str,
    bytes_max: u64,
    used: AtomicU64,
    /// Whether commands that add data are refused.
    rejects_new_data: AtomicBool,
    /// Bytes reserved for leaders' entries that have not reached the journal yet.
    reserved: AtomicU64,
    /// Whether the start of a wait for journal space was logged, and its end was not.
    is_wait_logged: AtomicBool,
    /// Held by the range that is working through its backlog.
    backlog: Mutex<()>,
    probes: ProbeBudget,
}

impl Admission {
    /// Creates a budget of `bytes_max` bytes. Clients see `name` in the error when it is exhausted.
    pub fn new(name: &'static str, bytes_max: u64) -> Arc<Self> {
        Arc::new(Self {
            name,
            bytes_max,
            used: AtomicU64::new(0),
            rejects_new_data: AtomicBool::new(false),
            reserved: AtomicU64::new(0),
            is_wait_logged: AtomicBool::new(false),
            backlog: Mutex::new(()),
            probes: ProbeBudget::default(),
        })
    }

    /// Creates another budget of this size.
    pub(crate) fn of_same_size(&self, name: &'static str) -> Arc<Self> {
        Self::new(name, self.bytes_max)
    }

    /// Takes `bytes` out of the budget until the permit is dropped; `None` if they do not fit.
    ///
    /// A command larger than the whole budget is admitted if nothing else is in flight. Otherwise
    /// it could never be admitted.
    pub fn try_acquire(self: &Arc<Self>, bytes: u64) -> Option<Permit> {
        self.try_acquire_scaled(bytes, 1)
    }

    /// Does the same as if the budget were `factor` times as large.
    pub(crate) fn try_acquire_scaled(self: &Arc<Self>, bytes: u64, factor: u64) -> Option<Permit> {
        let bytes_max = self.bytes_max.saturating_mul(factor);
        let fits = |used: u64| (used == 0 || used + bytes <= bytes_max).then_some(used + bytes);
        let taken = self.used.fetch_update(Ordering::AcqRel, Ordering::Acquire, fits);
        taken.ok().map(|_| Permit { admission: self.clone(), bytes, _share: None })
    }

    /// Like [`Self::try_acquire`], for the budget of the node. The limit of a client's command is
    /// the share of its keyspace, so that a busy keyspace leaves some of the budget to the others.
    pub(crate) fn try_acquire_share(self: &Arc<Self>, bytes: u64) -> Option<Permit> {
        let Some(account) = Account::current() else { return self.try_acquire(bytes) };
        let share = account.charge(MemoryPool::Proposals).try_reserve(bytes as usize)?;
        self.used.fetch_add(bytes, Ordering::AcqRel);
        Some(Permit { admission: self.clone(), bytes, _share: Some(share) })
    }

    /// Waits until the caller may work through its backlog, such as expired keys. The ranges of a
    /// node do so one at a time, in order of arrival.
    pub async fn lock_backlog(&self) -> MutexGuard<'_, ()> {
        self.backlog.lock().await
    }

    /// Returns the node's budget of probes: the background quorum checks that bound the staleness
    /// of follower reads.
    pub fn probes(&self) -> &ProbeBudget {
        &self.probes
    }

    /// Returns the bytes in flight.
    pub fn used_bytes(&self) -> u64 {
        self.used.load(Ordering::Relaxed)
    }

    /// The name that errors carry.
    pub fn name(&self) -> &'static str {
        self.name
    }

    /// Reserves `bytes` for a leader's entries, if the journal has space for them, for all earlier
    /// reservations, and for `reserve` more bytes (see [`journal_reserve`]).
    pub(crate) fn try_reserve(
        self: &Arc<Self>,
        journal: &Journal,
        bytes: u64,
        reserve: u64,
    ) -> Option<Reservation> {
        let before = self.reserved.fetch_add(bytes, Ordering::AcqRel);
        let reserved = Reservation { admission: self.clone(), bytes };
        journal.has_space_for(before + bytes + reserve).then_some(reserved)
    }

    /// Logs a long wait for journal space, once until [`Self::log_end_of_wait`] sees it end.
    pub(crate) fn note_wait(&self, waited: Duration) {
        if waited >= WAIT_LOGGED_AFTER && !self.is_wait_logged.swap(true, Ordering::AcqRel) {
            tracing::warn!(
                "the journal is full: replicas cannot accept entries from their leaders"
            );
        }
    }

    /// Whether replicas accept no entries from their leaders because the journal has no space.
    pub fn is_waiting_for_journal_space(&self) -> bool {
        self.is_wait_logged.load(Ordering::Acquire)
    }

    /// Logs the end of a logged wait once the journal accepts writes, which means that it has space
    /// for a while.
    pub(crate) fn log_end_of_wait(&self, journal: &Journal) {
        let is_over = self.is_wait_logged.load(Ordering::Acquire) && journal.accepts_writes();
        if is_over && self.is_wait_logged.swap(false, Ordering::AcqRel) {
            tracing::info!("the journal has space again: replicas are accepting entries");
        }
    }

    /// Refuses (or admits again) commands that add data, because the disk is nearly full. Deletes,
    /// expiry and compaction continue, since they free space.
    pub fn reject_new_data(&self, refuse: bool) {
        self.rejects_new_data.store(refuse, Ordering::Relaxed);
    }

    /// Whether commands that add data are refused.
    pub fn rejects_new_data(&self) -> bool {
        self.rejects_new_data.load(Ordering::Relaxed)
    }
}

/// Returns the bytes of the journal that a range's entries must leave free.
///
/// openraft appends the first entry of a new leader without admission, and its core could purge
/// nothing while it waited for space. Range 0 has a smaller reserve: without its entries no
/// keyspace could be dropped, and that may be the only way to free space.
pub(crate) fn journal_reserve(journal: &Journal, is_system: bool) -> u64 {
    let reserve = ENTRY_BYTES_MAX.min(journal.entry_bytes_max() / 4) as u64;
    if is_system { reserve / SYSTEM_SHARE } else { reserve }
}

/// Bytes taken from an [`Admission`]; returned when dropped.
#[derive(Debug)]
pub struct Permit {
    admission: Arc<Admission>,
    bytes: u64,
    _share: Option<Charge>,
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.admission.used.fetch_sub(self.bytes, Ordering::AcqRel);
    }
}

/// Journal space for a leader's entries. It is dropped once the journal has accepted them.
pub(crate) struct Reservation {
    admission: Arc<Admission>,
    bytes: u64,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.admission.reserved.fetch_sub(self.bytes, Ordering::AcqRel);
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use bytes::Bytes;
    use holdfast_env::sim::{SimClock, SimDisk, SimEntropy};
    use holdfast_journal::{Entry, GroupId, JournalOptions, LogPosition, Step};

    use super::*;

    #[tokio::test]
    async fn busy_keyspaces_leave_some_of_the_budget_to_a_quiet_one() {
        use holdfast_runtime::account::{Accounts, MemoryLimits};
        let accounts = Accounts::new(MemoryLimits::uniform(1 << 20));
        let node = Admission::new("node", 1 << 20);
        let fill = |keyspace| {
            let all = || std::iter::from_fn(|| node.try_acquire_share(1 << 10)).collect::<Vec<_>>();
            accounts.of(keyspace).schedule(Box::pin(async move { all() }))
        };
        let permits = [fill("a").await, fill("b").await, fill("c").await, fill("quiet").await];
        assert!(permits[0].len() > 768 && permits[3].len() >= 32);
        assert!(node.used_bytes() <= 1 << 20);
    }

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
            let reserve = journal_reserve(&journal, is_system);
            admission.try_reserve(&journal, 7_100, reserve)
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
