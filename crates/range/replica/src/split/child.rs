//! Starts the new range of a split, from its creation to its first commit. A *range* is a shard
//! with its own Raft group.
//!
//! The new range (the *child*) gets its data locally from the range that splits (the *parent*),
//! which avoids sending snapshots. For example, log entry 500 splits range 12 off range 7:
//! 1. Beforehand, each node of range 7 creates an empty replica of range 12. It has no membership,
//!    so it never campaigns, but it votes.
//! 2. When a node's replica of range 7 reaches entry 500, the child there is restarted with that
//!    replica's state after entry 499. This first state is its *seed*.
//! 3. The child on the node of range 7's leader campaigns at once, and commits entry 501.
//!
//! The seed's log position is (term 0, leader 0, index 500), which precedes every entry of the
//! child's own leaders. A child that is still empty when its leader contacts it waits a while for
//! its seed, before it accepts a snapshot instead.
//!
//! The *journal* is the node's write-ahead log, and the *engine* stores the applied state.
//! `network.tail` caches the last appended and committed log indexes, and `split_host` gives access
//! to the parent's replica on this node.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use holdfast_journal::{GroupId, Journal};
use holdfast_runtime::{Deadline, sleep};

use crate::range_time::LeaderTime;
use crate::replica::{Replica, ReplicaState};

/// Time for which an empty child delays its leader's entries and snapshots in the hope of a seed,
/// which is local and so costs less than a snapshot.
const SEED_AWAITED_MAX: Duration = Duration::from_secs(10);
/// Pause before a child retries a request to a replica that may have been restarting for its seed.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(5);

/// The state that a child inherits when it is restarted for its seed.
#[derive(Clone, Copy, Debug)]
pub struct InheritedState {
    /// The replicated clock, by which data expires, as the parent's replica on this node knows it.
    pub(crate) time: Option<LeaderTime>,
    /// Whether that parent leads, in which case the child campaigns at once.
    pub(crate) campaigns: bool,
    /// Whether the stopped replica may have promised a leader not to vote for another one yet.
    pub(crate) may_have_granted_lease: bool,
}

impl Replica {
    /// Whether this replica has neither data nor a log. It may have voted.
    pub fn is_empty(&self) -> bool {
        let inner = &self.inner;
        inner.engine.read_point().index.0 == 0
            && inner.journal.log_state(inner.group).last.is_none()
    }
}

impl ReplicaState {
    /// Whether this replica is a child without data. Cost: one comparison for any other replica.
    pub(crate) fn is_empty_child(&self) -> bool {
        self.options.is_child && self.network.tail.end() == 0 && self.reader.point().index.0 == 0
    }

    /// Whether entries and snapshots have to wait, because the seed is likely to come: the parent
    /// runs on this node, and has not yet passed the split. The timeout counts from the first call.
    ///
    /// Entries wait as well: a leader that has learned that the log is empty insists on a snapshot,
    /// even after the seed.
    pub(crate) fn awaits_seed(&self) -> bool {
        self.is_empty_child()
            && self.network.split_holds.split_host.expects_seed(self.group)
            && !self.seed_deadline.get_or_init(|| Deadline::after(SEED_AWAITED_MAX)).has_passed()
    }
}

/// Returns the index of the seed if the log of `group` still begins there.
pub(crate) fn seed_index(journal: &Journal, group: GroupId) -> Option<u64> {
    let purged = journal.log_state(group).purged?;
    (purged.term == 0 && purged.leader == 0).then_some(purged.index)
}

/// Whether the log of `group` has a seed and no entry.
pub(crate) fn has_only_seed(journal: &Journal, group: GroupId) -> bool {
    let last = journal.log_state(group).last;
    last.is_some_and(|last| Some(last.index) == seed_index(journal, group))
}

/// Campaigns at once, and retries quickly until the first commit. The other replicas restart for
/// their seeds at about the same time, and openraft would pause after each failure to reach them.
pub(crate) async fn campaign_after_seed(inner: Arc<ReplicaState>) {
    let seed = *inner.progress.applied.borrow();
    // A replica that may have promised a leader not to vote for another must not campaign yet.
    // `elect(true)` starts with a pre-vote, which avoids deposing a leader that was elected while
    // this node was seeding.
    if inner.may_have_granted_lease || inner.raft.trigger().elect(true).await.is_err() {
        return;
    }
    let deadline = Deadline::after(inner.options.timings.election_max);
    // `leader_contact_nanos` is 0 until a message of another leader arrives.
    while !deadline.has_passed() && inner.leader_contact_nanos.load(Ordering::Acquire) == 0 {
        sleep(RETRY_PAUSE).await;
        let has_committed = inner.network.tail.last_committed() > seed;
        if has_committed || inner.raft.trigger().reset_backoff([]).await.is_err() {
            return;
        }
    }
}
