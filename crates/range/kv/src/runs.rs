//! Records which leaders wrote the most recent parts of the applied log, in order to detect
//! diverged replicas.
//!
//! A *run* is the consecutive entries of one leader in one term, such as "term 4, replica 2, from
//! index 900". Runs are part of the replicated state, so they outlive log compaction and are
//! included in snapshots. A leader can therefore still compare its log with a follower's after it
//! has purged the entries. That exposes a replica with a different committed history, as after a
//! rollback of its disk.
//!
//! Each entry with commands has a *stamp*: its *range time*, the replicated clock of the shard, and
//! the *lag* of that clock behind wall time.
//!
//! Invariants:
//! * The runs are consecutive. The oldest one may begin before its `first_index`.
//! * They depend only on the log, so all replicas have the same ones.

use prost::Message;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::LogPosition;

/// Maximum number of runs that are kept. Each takes about 20 bytes.
pub const RUNS_MAX: usize = 64;

/// The beginning of a run.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct LeaderRun {
    /// The term of its leader.
    #[prost(uint64, tag = "1")]
    pub term: u64,
    /// The replica ID of its leader.
    #[prost(uint64, tag = "2")]
    pub leader: u64,
    /// The index of its first entry.
    #[prost(uint64, tag = "3")]
    pub first_index: u64,
    /// A hash of the stamp of its first command ([`LeaderRun::fingerprint_of`]); 0 if that is
    /// unknown, or has yet to come.
    #[prost(fixed64, tag = "4")]
    pub fingerprint: u64,
}

impl LeaderRun {
    /// Returns the *fingerprint* of a run: a hash of the stamp of its first command, never 0.
    ///
    /// A replica on a rolled-back disk can win the same term twice. Its two runs then have the same
    /// log IDs, but they begin at different times.
    pub fn fingerprint_of(stamp_ms: u64, lag_ms: Option<i64>) -> u64 {
        xxh3_64_with_seed(&lag_ms.unwrap_or(0).to_le_bytes(), stamp_ms).max(1)
    }

    fn at(position: LogPosition) -> Self {
        let LogPosition { term, leader, index } = position;
        Self { term: term.0, leader: leader.0, first_index: index.0, fingerprint: 0 }
    }
}

/// The runs, oldest first. They are stored in this form.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct LeaderRuns {
    #[prost(message, repeated, tag = "1")]
    pub runs: Vec<LeaderRun>,
}

impl LeaderRuns {
    /// Returns the runs after the entry at `position`, if it changes them. The entry follows
    /// `previous`; `stamp` is its range time and lag, if it has commands.
    pub fn after(
        &self,
        previous: LogPosition,
        position: LogPosition,
        stamp: Option<(u64, Option<i64>)>,
    ) -> Option<Self> {
        let begins = (previous.term, previous.leader) != (position.term, position.leader);
        let awaits_command = self.runs.last().is_some_and(|run| run.fingerprint == 0);
        if !(begins || awaits_command && stamp.is_some()) {
            return None;
        }
        let mut runs = self.runs.clone();
        if begins {
            if runs.is_empty() {
                runs.push(LeaderRun::at(previous));
            }
            runs.push(LeaderRun::at(position));
            if crate::audit::checks_invariants() {
                assert!(runs.is_sorted_by(|a, b| a.first_index < b.first_index), "runs ascend");
            }
            runs.drain(..runs.len().saturating_sub(RUNS_MAX));
        }
        if let (Some(run), Some((stamp_ms, lag_ms))) = (runs.last_mut(), stamp) {
            run.fingerprint = LeaderRun::fingerprint_of(stamp_ms, lag_ms);
        }
        Some(Self { runs })
    }
}
