//! *Marks*: coverage counters for rare states, which show that a test campaign has reached them.
//!
//! Code calls `holdfast_env::sometimes!(SNAPSHOT_INSTALLED)` where something happens that tests
//! must reach occasionally. An ordinary process has no listener, so a mark costs one relaxed load,
//! on a path that is rare anyway. A simulation runs on one thread and [`listen`]s there. It may
//! also inject a fault at a mark ([`buggify`](crate::buggify)).
//!
//! In the table, a *range* is a shard with its own Raft group, the *journal* is a node's
//! write-ahead log, and the *engine* is its LSM tree. A split moves half of a *parent* range's
//! *span* of key hashes to a *child*. A transaction across ranges is coordinated by its *home*
//! range; the others hold its *parts*, and it *claims* (locks) their keys. A *cut* is a consistent
//! set of revisions of several ranges.
//!
//! A *round* is one exchange of messages, such as the heartbeats that confirm a leader for reads. A
//! *session* deduplicates a client's retries, and *range time* is a range's replicated clock.
//! *Sums* are key counts stored in tables, and *blob files* hold large values. A *joint* membership
//! has both the old and the new voters. The *map* is the cluster's published list of nodes and
//! ranges. During its *boot delay*, a restarted voter refuses votes, because it may have granted a
//! leader lease before.
//!
//! Invariants:
//! * Every name is in [`ALL`], once, with a sentence that says what happened.
//! * A mark by itself changes nothing, with or without a listener.

use std::cell::RefCell;
use std::sync::atomic::{AtomicUsize, Ordering};

/// One rare state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mark {
    /// The name in reports.
    pub name: &'static str,
    /// The event, in one sentence.
    pub sentence: &'static str,
    number: usize,
}

macro_rules! table {
    ($($constant:ident = $name:literal: $sentence:literal;)*) => {
        #[allow(non_camel_case_types, clippy::upper_case_acronyms)]
        enum Number { $($constant),* }

        $(
            #[doc = $sentence]
            pub const $constant: Mark = Mark {
                name: $name,
                sentence: $sentence,
                number: Number::$constant as usize,
            };
        )*

        /// Every mark there is.
        pub const ALL: &[Mark] = &[$($constant),*];
    };
}

table! {
    VOTE_REFUSED_BY_BOOT_DELAY = "vote refused by boot delay":
        "A voter was asked for its vote before the leases it may have granted had run out.";
    PRE_VOTE_REFUSED = "pre-vote refused":
        "A campaign ended before it began: a voter would not have voted for the candidate.";
    VOTE_REFUSED = "vote refused":
        "A voter refused its vote: the candidate's log was behind, or it had voted.";
    CONFLICT_TRUNCATED = "conflicting entries truncated":
        "A follower cut entries off that another leader had never committed.";
    SNAPSHOT_INSTALLED = "snapshot installed":
        "A replica took its state from a snapshot.";
    SNAPSHOT_RESUMED = "snapshot resumed":
        "A transfer found parts of its snapshot that had arrived before.";
    READ_CONFIRMED_BY_NODE = "read confirmed by node":
        "A read was confirmed from published votes, without a round.";
    READ_ROUND_SHARED = "read round shared":
        "Several reads joined one round.";
    LEADERSHIP_TRANSFERRED = "leadership transferred":
        "A leader transferred leadership to a voter that had caught up.";
    LEADER_SLEPT = "leader slept":
        "A range had nothing to do, and its leader stopped sending heartbeats.";
    DUPLICATE_ANSWERED = "duplicate answered from session":
        "A retry found the outcome of the first try.";
    WATCH_READ_HISTORY = "watch read history":
        "A watch that was behind caught up from the engine.";
    WRITE_SLOWED = "write slowed":
        "A write had to wait because flushes and compactions were behind.";
    TORN_TAIL_RECOVERED = "torn tail recovered":
        "A batch that a crash had torn was cut off the journal.";
    REPLICA_RETIRED = "replica retired":
        "A replica was found corrupt and permanently taken out of service.";
    HISTORY_COMPACTED = "history compacted":
        "Old versions of a range were given up.";
    SESSION_ENDED_IDLE = "session ended idle":
        "A session of which nothing was heard for long was ended by range time.";
    SESSION_KEPT_ALIVE = "session kept alive":
        "A client renewed a session that it had not used for long.";
    APPEND_WAITED = "append waited for room":
        "Entries had to wait because the journal was full.";
    POOL_REFUSED = "disk pool refused":
        "A job found the queue of its node's disk threads full.";
    SNAPSHOT_WAITED = "snapshot waited for a slot":
        "A transfer had to wait because the maximum number was in progress.";
    TABLE_MOVED = "table moved down":
        "A compaction took a table to a lower level without writing it again.";
    BLOB_FILE_COLLECTED = "blob file collected":
        "Live values were copied out of a blob file that was mostly dead.";
    REPLICA_DESTROYED = "replica destroyed":
        "A replica was removed with everything it held.";
    CREATION_CONTINUED = "creation continued":
        "A replica was opened whose creation had broken off before.";
    WATCH_REFUSED = "watch refused":
        "A node had no memory left for another watch.";
    WATCH_COMPACTED = "watch compacted":
        "A watch was to begin before what is left of history.";
    VOTERS_CHANGED = "voters changed":
        "Replicas became voters of a range that exists, or ceased to be.";
    JOINT_FINISHED_BY_ANOTHER = "joint membership finished by another":
        "A leader finished a change of voters that another had begun.";
    LEADER_LEFT = "leader left its range":
        "A leader that was being removed transferred leadership to another replica.";
    REMOVED_NODE_REFUSED = "removed node refused":
        "A node that was removed from the cluster wanted to take part again.";
    REPLICAS_COMPARED = "replicas compared":
        "The contents of all replicas of a range were equal after one entry.";
    COUNTED_BY_SUMS = "counted by sums":
        "Keys were counted without visiting them.";
    SPLIT_PLANNED = "split planned":
        "A split was recorded with the IDs of its child.";
    CHILDREN_CREATED = "children created":
        "Every voter's node had an empty child, so the split could be proposed.";
    CHILD_STAGED = "child staged":
        "The files of a child were linked, and its engine was about to switch to them.";
    CHILD_SEEDED = "child seeded":
        "An empty child got the state of its parent.";
    SPLIT_APPLIED = "split applied":
        "A parent gave up the upper half of its span.";
    SPLIT_PUBLISHED = "split published":
        "The map got both halves of a range.";
    SPLIT_VOID = "split void":
        "A planned split was deleted because the members of its range had changed.";
    TXN_VOTED = "transaction voted":
        "A coordinator had the votes of all parts, and had not proposed its decision yet.";
    TXN_DECIDED = "transaction decided":
        "A coordinator learned that its decision was applied.";
    TXN_GAVE_WAY = "transaction gave way":
        "An attempt was aborted because of a conflict, and the transaction started again.";
    TXN_RESOLVED = "transaction resolved":
        "The leader of a part learned the decision by asking the home.";
    TXN_REPLAYED = "transaction replayed":
        "The results of a part were rebuilt from its history.";
    WRITE_WAITED_FOR_CLAIM = "write waited for a claim":
        "A write was queued because a transaction had claimed its key.";
    READ_WAITED_FOR_CLAIM = "read waited for a claim":
        "A read waited until a transaction had released its key.";
    CUT_DRAINED = "cut drained decisions":
        "A cut waited until decided transactions had finished.";
    SNAPSHOT_READ_CONFIRMED = "snapshot read confirmed":
        "All ranges confirmed in the second round that the keys of a read had not changed.";
    TXN_REFUTED = "transaction refuted":
        "An atomic read found that the compares of a transaction fail, so it took no claim.";
    LEASE_SWEPT = "lease swept":
        "A transaction deleted the keys of an ended lease, which were in several ranges.";
    LEASES_REPAIRED = "leases repaired":
        "After a restore or a recovery, a key was attached to its lease again, or deleted.";
    TXN_WOUNDED = "transaction wounded":
        "A coordinator was asked to abort an attempt, because an older request waited for it.";
    SNAPSHOT_READ_CLAIMED = "snapshot read claimed its keys":
        "A snapshot scan claimed its interval because its keys kept changing.";
    SNAPSHOT_READ_CUT = "snapshot read took a cut":
        "A snapshot scan read at a cut because its keys kept changing, before cluster version 7.";
    JOB_VOID = "job found its engine void":
        "A flush or a compaction came to nothing because its engine was destroyed or replaced.";
}

/// The marks that the storage tests must reach. Simulations cannot, because a flush or a compaction
/// takes no simulated time there.
pub const OF_STORAGE: &[Mark] = &[JOB_VOID];

/// The number of listeners in the process.
static LISTENERS: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    static COUNTS: RefCell<Option<Vec<u64>>> = const { RefCell::new(None) };
}

/// Counts the marks that its thread passes, until it is dropped.
#[derive(Debug)]
pub struct Listener(());

/// Begins to listen on this thread; one listener at a time.
pub fn listen() -> Listener {
    COUNTS.set(Some(vec![0; ALL.len()]));
    LISTENERS.fetch_add(1, Ordering::Relaxed);
    Listener(())
}

impl Listener {
    /// Returns every mark and the number of times it was passed, in the order of [`ALL`].
    pub fn counts(&self) -> Vec<(Mark, u64)> {
        let counts = COUNTS.with_borrow(|counts| counts.clone().unwrap_or_default());
        ALL.iter().copied().zip(counts).collect()
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        LISTENERS.fetch_sub(1, Ordering::Relaxed);
        COUNTS.set(None);
    }
}

/// Returns how many times this thread has passed `mark` since it began to [`listen`]; 0 if it does
/// not.
pub fn passed(mark: Mark) -> u64 {
    COUNTS.with_borrow(|counts| counts.as_ref()?.get(mark.number).copied()).unwrap_or(0)
}

/// Counts a mark; called by [`sometimes!`](crate::sometimes).
#[inline]
pub fn pass(mark: Mark) {
    if LISTENERS.load(Ordering::Relaxed) > 0 {
        count(mark);
    }
}

#[cold]
fn count(mark: Mark) {
    let counted = COUNTS.with_borrow_mut(|counts| {
        counts.as_mut().and_then(|counts| counts.get_mut(mark.number)).map(|count| *count += 1)
    });
    if counted.is_some() {
        crate::buggify::pass(mark);
    }
}

/// Runs `check`, which is no part of the simulated system, and ignores the marks that it passes.
pub fn muted<T>(check: impl FnOnce() -> T) -> T {
    let counts = COUNTS.take();
    let result = check();
    COUNTS.set(counts);
    result
}

/// Records that the rare state `NAME` of [`marks`](crate::marks) has occurred.
#[macro_export]
macro_rules! sometimes {
    ($name:ident) => {
        $crate::marks::pass($crate::marks::$name)
    };
}

#[cfg(test)]
#[allow(clippy::disallowed_methods)] // Threads are under test.
mod tests {
    use super::*;

    #[test]
    fn names_are_unique_and_every_mark_says_what_happened() {
        for (at, mark) in ALL.iter().enumerate() {
            assert_eq!(mark.number, at);
            assert!(ALL.iter().skip(at + 1).all(|other| other.name != mark.name));
            assert!(mark.sentence.ends_with('.'), "{}", mark.name);
        }
    }

    #[test]
    fn a_listener_counts_what_its_own_thread_passes_while_it_lives() {
        crate::sometimes!(SNAPSHOT_INSTALLED);
        let listener = listen();
        crate::sometimes!(SNAPSHOT_INSTALLED);
        crate::sometimes!(SNAPSHOT_INSTALLED);
        std::thread::spawn(|| crate::sometimes!(TORN_TAIL_RECOVERED)).join().unwrap();
        let passed: Vec<_> = listener.counts().into_iter().filter(|(_, n)| *n > 0).collect();
        assert_eq!(passed, [(SNAPSHOT_INSTALLED, 2)]);
        assert_eq!([SNAPSHOT_INSTALLED, TORN_TAIL_RECOVERED].map(super::passed), [2, 0]);
        drop(listener);
        assert_eq!(super::passed(SNAPSHOT_INSTALLED), 0);
        assert!(listen().counts().iter().all(|(_, count)| *count == 0));
    }
}
