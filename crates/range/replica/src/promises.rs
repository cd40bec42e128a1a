//! Reports a replica's *promises* to a simulation, which checks them against the disk. A promise is
//! a statement that a vote or a log entry is durable.
//!
//! A promise is reported where it is made: where a vote or an acknowledgement is passed to the
//! transport, and where the Raft core learns that the replica's own log counts towards a quorum.
//!
//! Invariant: outside a simulation a report does nothing, and costs one relaxed load.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::atomic::{AtomicUsize, Ordering};

use holdfast_journal::{GroupId, Journal, LogPosition};

use crate::raft::codec;
use crate::raft::types::{LogId, Vote};

/// Something that a replica must still know after a power cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Promise {
    /// It has voted, for another replica or for itself.
    Vote {
        term: u64,
        /// The id of the replica that got it.
        candidate: u64,
        /// Whether the leader asked for the election, and thereby gave up its lease.
        is_transfer: bool,
    },
    /// Its log contains all entries up to this one.
    Entry(LogPosition),
}

impl Promise {
    pub(crate) fn vote(vote: &Vote, is_transfer: bool) -> Self {
        Self::Vote { term: vote.leader_id.term, candidate: vote.leader_id.node_id.0, is_transfer }
    }

    pub(crate) fn entry(log_id: &LogId) -> Self {
        Self::Entry(codec::to_journal(log_id))
    }

    /// Whether the log of `group` in `journal`, the node's write-ahead log, keeps this promise. A
    /// later vote releases the replica from it, since a later leader may replace entries.
    pub fn is_kept_by(self, journal: &Journal, group: GroupId) -> bool {
        let vote = journal.vote(group).and_then(|bytes| codec::decode_vote(&bytes).ok());
        let vote = vote.map(|vote| (vote.leader_id.term, vote.leader_id.node_id.0));
        match self {
            Self::Vote { term, candidate, .. } => vote >= Some((term, candidate)),
            Self::Entry(entry) => {
                journal.position(group, entry.index) == Some(entry)
                    || journal.log_state(group).purged.is_some_and(|at| at.index >= entry.index)
                    || vote > Some((entry.term, entry.leader))
            }
        }
    }
}

type Observer = Rc<dyn Fn(GroupId, Promise)>;

/// The number of observers in the process.
static OBSERVERS: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    static OBSERVER: RefCell<Option<Observer>> = const { RefCell::new(None) };
}

/// Keeps an observer installed on its thread until it is dropped.
#[derive(Debug)]
pub struct Observing(());

/// Calls `observer` for every promise that a replica makes on this thread; one observer at a time.
pub fn observe(observer: impl Fn(GroupId, Promise) + 'static) -> Observing {
    OBSERVER.set(Some(Rc::new(observer)));
    OBSERVERS.fetch_add(1, Ordering::Relaxed);
    Observing(())
}

impl Drop for Observing {
    fn drop(&mut self) {
        OBSERVERS.fetch_sub(1, Ordering::Relaxed);
        OBSERVER.set(None);
    }
}

/// Reports a promise to the observer of this thread, if there is one.
#[inline]
pub(crate) fn report(group: GroupId, promise: Promise) {
    if OBSERVERS.load(Ordering::Relaxed) > 0
        && let Some(observer) = OBSERVER.with_borrow(Clone::clone)
    {
        observer(group, promise);
    }
}
