//! Delays commit notifications on a follower, so that it applies entries in batches.
//!
//! Each entry that a follower receives also shows that the one before it is committed. Applying
//! that entry at once costs a run of the state machine, a batch of the storage engine and a record
//! in the node's write-ahead log (the *journal*), however little it carries. On a follower, only
//! reads and watches wait for the result, and few followers have any. So the commit index is
//! removed from the request, and openraft learns of it with a later one, unless something here
//! waits for it.
//!
//! Invariant: a commit is held back only if the log has entries after it. The leader sends the
//! commit of the last entry in a request without entries, and heartbeats carry it as well; neither
//! is ever held back. So nothing that is committed stays unapplied.

use std::time::Duration;

use crate::raft::codec;
use crate::raft::types::{AppendEntries, Entry, Payload};

/// Age of a held-back commit at which the next request delivers it.
const HELD_MAX: Duration = Duration::from_millis(50);
/// Bytes of entries that justify the fixed cost of an apply. So few bytes are still in the
/// journal's cache, and applying them hardly delays other shards.
const APPLY_BATCH_BYTES: usize = 16 << 10;

/// The commits of one replication session (the stream of appends from one leader) that openraft
/// does not know of yet.
#[derive(Debug, Default)]
pub(crate) struct LateCommits {
    /// Monotonic time at which the first of them came.
    since: Option<Duration>,
    /// Bytes of the entries that came since openraft last learned of a commit.
    bytes: usize,
}

impl LateCommits {
    /// Takes the commit out of `request`, which came at `now`, if openraft can learn of it later.
    /// `is_awaited` says that a read or a watch on this replica waits for it.
    pub(crate) fn hold_back(
        &mut self,
        request: &mut AppendEntries,
        is_awaited: bool,
        now: Duration,
    ) {
        let waited = self.since.map_or(Duration::ZERO, |since| now.saturating_sub(since));
        let is_worth_it = waited >= HELD_MAX || self.bytes >= APPLY_BATCH_BYTES;
        if is_awaited || is_worth_it || commits_last(request) {
            *self = Self::default();
        } else if request.leader_commit.take().is_some() {
            assert!(!request.entries.is_empty(), "only a request with entries has its commit held");
            self.since.get_or_insert(now);
        }
        self.bytes += request.entries.iter().map(weight).sum::<usize>();
    }
}

/// Whether everything that a request leaves in the log is committed. Nothing may follow then.
fn commits_last(request: &AppendEntries) -> bool {
    let committed = request.leader_commit.map_or(0, |id| id.index);
    request.entries.last().is_none_or(|last| last.log_id.index <= committed)
}

/// Returns the bytes of an entry. A change of the members, or a split of the shard, justifies an
/// apply by itself.
fn weight(entry: &Entry) -> usize {
    match &entry.payload {
        _ if codec::has_split(entry) => APPLY_BATCH_BYTES,
        Payload::Normal(encoded) => encoded.0.len(),
        Payload::Blank | Payload::Membership(_) => APPLY_BATCH_BYTES,
    }
}

#[cfg(test)]
mod tests {
    use holdfast_model::ReplicaId;

    use super::*;
    use crate::raft::codec::log_id;
    use crate::raft::types::{EncodedCommands, Vote};

    /// A request with the entries after `prev` up to `last`, each of `bytes`, which shows that
    /// `committed` is committed.
    fn request(prev: u64, last: u64, bytes: usize, committed: u64) -> AppendEntries {
        let payload = || Payload::Normal(EncodedCommands(vec![7; bytes].into()));
        let entry = |index| Entry { log_id: log_id(1, 1, index), payload: payload() };
        AppendEntries {
            vote: Vote::new_committed(1, ReplicaId(1)),
            prev_log_id: Some(log_id(1, 1, prev)),
            entries: (prev + 1..=last).map(entry).collect(),
            leader_commit: Some(log_id(1, 1, committed)),
        }
    }

    /// Returns the commits that openraft learns of, if entries of `bytes` come every 10 ms and each
    /// shows that the one before it is committed.
    fn passed_on(bytes: usize, is_awaited: bool) -> Vec<u64> {
        let mut commits = LateCommits::default();
        let commits_seen = (1..=12).filter_map(|index| {
            let mut request = request(index, index + 1, bytes, index);
            commits.hold_back(&mut request, is_awaited, Duration::from_millis(10 * index));
            request.leader_commit.map(|id| id.index)
        });
        commits_seen.collect()
    }

    #[test]
    fn commits_of_small_entries_are_taken_up_together_unless_something_waits_for_them() {
        assert_eq!(passed_on(100, false), [6, 12]);
        assert_eq!(passed_on(100, true), Vec::from_iter(1..=12));
    }

    #[test]
    fn a_large_entry_is_applied_as_soon_as_it_is_committed() {
        assert_eq!(passed_on(APPLY_BATCH_BYTES, false), Vec::from_iter(2..=12));
    }

    #[test]
    fn the_commit_of_the_last_entry_is_never_held_back() {
        for (prev, last) in [(3, 3), (1, 3)] {
            let (mut commits, mut request) = (LateCommits::default(), request(prev, last, 100, 3));
            commits.hold_back(&mut request, false, Duration::ZERO);
            assert_eq!(request.leader_commit, Some(log_id(1, 1, 3)), "after entry {prev}");
        }
    }
}
