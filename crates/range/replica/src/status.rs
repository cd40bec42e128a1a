//! The status of a replica: its role and log positions, and whether it is in contact with its
//! leader and making progress.
//!
//! A *range* is a shard with its own Raft group. The *engine* stores a replica's applied state. A
//! *command* is a log entry's request to the state machine, such as a write.

use std::collections::BTreeMap;
use std::time::Duration;

use holdfast_kv::{LogPosition, ReadPoint};
use holdfast_model::{LogIndex, NodeId, ReplicaId, Term};
use openraft::async_runtime::WatchReceiver;

use crate::leadership::{ReplicationState, Role};
use crate::membership::MembershipInfo;
use crate::raft::codec;
use crate::raft::transfers::SnapshotProgress;
use crate::raft::types::LogId;
use crate::replica::Replica;

/// The state of a replica at one moment. Parts are read one after another: indexes may be of
/// slightly different moments, each of them true.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    pub role: Role,
    /// The leader, as far as it knows.
    pub leader: Option<(ReplicaId, NodeId)>,
    pub term: Term,
    /// The last entry it holds.
    pub last_log: Option<LogIndex>,
    /// The last entry it knows to be committed.
    pub committed: Option<LogPosition>,
    /// The last entry that openraft knows to be applied. `point` may be ahead for a moment.
    pub applied: Option<LogPosition>,
    /// The index up to which its engine is durable.
    pub durable: LogIndex,
    /// The index up to which its log is purged.
    pub purged: Option<LogIndex>,
    /// The index up to which every member holds the log; on the leader only.
    pub fully_replicated: Option<LogIndex>,
    /// The last index that each other member has matched, as the leader knows; `None`
    /// if there is none.
    pub followers: BTreeMap<ReplicaId, Option<LogIndex>>,
    /// The revision, log index and replicated clock of its applied state.
    pub point: ReadPoint,
    /// Whether its Raft timers are stopped: it follows and hears from its leader, or it leads an
    /// idle range (shard).
    pub parked: bool,
    /// Commands in flight, bytes.
    pub in_flight_bytes: u64,
    /// Events that wait for watchers, bytes.
    pub watch_buffered_bytes: u64,
    pub membership: MembershipInfo,
}

/// Longest time without a message for which a leader counts as alive, unless two election timeouts
/// are longer.
const SILENCE_MAX: Duration = Duration::from_secs(2);
/// Longest time in which a leader may apply none of the entries in its log.
pub(crate) const COMMIT_STALL_MAX: Duration = Duration::from_secs(5);

impl Replica {
    /// Whether the range has a leader that sent a message lately; on the leader: whether a quorum
    /// has acknowledged it lately. A replica that is cut off from the others only remembers its
    /// leader.
    pub fn is_led(&self) -> bool {
        let info = self.inner.leadership.info();
        info.leader.is_some() && self.silence(info.role) <= self.silence_max()
    }

    /// Whether this replica heard from the leader lately; also true for the short time in which the
    /// range elects another one, and as long after the replica was opened, since it could receive
    /// nothing before.
    pub(crate) fn hears_leader(&self, role: Role) -> bool {
        let open_for = self.inner.clock.monotonic().saturating_sub(self.inner.opened_at);
        self.silence(role).min(open_for) <= self.silence_max()
    }

    /// Whether this follower has applied none of its group's committed entries for too long, or is
    /// waiting for a slow disk.
    pub(crate) fn is_stalled(&self, role: Role) -> bool {
        let inner = &self.inner;
        let metrics = inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        // openraft's own applied index lags behind this one.
        let applied = Some(*inner.progress.applied.borrow());
        let committed = metrics.cluster_committed.map(|id| id.index);
        // The time for which committed entries have been waiting, and none was applied.
        let stalled_for =
            inner.apply_stall.stalled_for(applied, committed, inner.clock.monotonic());
        let is_long = stalled_for > self.silence_max() || inner.disk_wait.is_long();
        role != Role::Leader && is_long
    }

    /// Whether this replica leads, and for seconds has applied none of the entries in its log. Its
    /// followers may respond to heartbeats and still be unable to append.
    pub fn is_commit_stalled(&self) -> bool {
        let role = self.inner.leadership.info().role;
        // `stalled_seed`: a split has failed for seconds to pass its data to the new range, which
        // blocks apply. `commit_stalled_for` can miss that, because it restarts with each new
        // leader.
        self.commit_stalled_for(role) > COMMIT_STALL_MAX
            || role == Role::Leader && self.stalled_seed().is_some()
    }

    /// Returns for how long this leader has had entries and applied none, as far as earlier calls
    /// have seen it; zero in another role.
    pub(crate) fn commit_stalled_for(&self, role: Role) -> Duration {
        let inner = &self.inner;
        let last = || inner.raft.metrics().borrow_watched().last_log_index;
        let last = if role == Role::Leader { last() } else { None };
        let applied = Some(*inner.progress.applied.borrow());
        inner.commit_stall.stalled_for(applied, last, inner.clock.monotonic())
    }

    /// Whether openraft's main task has waited for the disk for a second or longer. It processes no
    /// message meanwhile: a leader that was deposed does not know it yet.
    pub fn waits_for_disk(&self) -> bool {
        self.inner.disk_wait.is_long()
    }

    /// Returns the node of the next leader or candidate, if this replica was deposed and still has
    /// the role of a leader because it [waits](Self::waits_for_disk) to save that vote.
    pub fn pending_successor(&self) -> Option<NodeId> {
        if !self.waits_for_disk() || !self.is_leader() {
            return None;
        }
        let successor = self.inner.network.published.vote()?.node_id;
        let node = self.membership().members.get(&successor).copied();
        node.filter(|_| successor != self.inner.options.replica)
    }

    /// Returns the time since the last command that is applied here, as far as this replica knows;
    /// [`Duration::MAX`] if there is none. Changes of members are not commands. Cost: some short
    /// locks.
    pub fn time_since_last_write(&self) -> Duration {
        self.inner.leadership.time_since_last_write()
    }

    /// Whether every other member has acknowledged this leader lately. A member's matched index
    /// does not show that: its node may have restarted since, and not have opened the replica yet.
    pub(crate) fn is_acked_by_all(&self) -> bool {
        let inner = &self.inner;
        if inner.sleep.is_asleep() {
            // The leader of an idle range wakes up if a reachable member does not respond.
            return true;
        }
        let metrics = inner.raft.data_metrics();
        let metrics = metrics.borrow_watched();
        let own = inner.options.replica;
        let mut others = metrics.heartbeat.iter().flatten().filter(|(id, _)| **id != own);
        others.all(|(_, acked)| {
            let ago = acked.map(|acked| acked.into_inner().elapsed_by(&*inner.clock));
            ago.is_some_and(|ago| ago <= self.silence_max())
        })
    }

    fn silence_max(&self) -> Duration {
        SILENCE_MAX.max(2 * self.inner.options.timings.election_max)
    }

    /// Returns the state of this replica within its group, as of the node's last periodic check
    /// ([`Replica::periodic_check`]). Cost: some atomic loads.
    pub fn replication_state(&self) -> ReplicationState {
        self.inner.leadership.replication_state()
    }

    /// Returns the time since the last message of the leader or, on the leader, since a quorum last
    /// acknowledged it.
    fn silence(&self, role: Role) -> Duration {
        let inner = &self.inner;
        match role {
            Role::Leader if inner.is_only_voter() => Duration::ZERO,
            // No response yet: it was elected just now, so the time since the last message of the
            // previous leader counts.
            Role::Leader => {
                inner.network.acks.last_ago().unwrap_or_else(|| inner.since_leader_contact())
            }
            _ => inner.since_leader_contact(),
        }
    }

    /// Returns the latest term in which this replica began to transfer its leadership; 0 if it has
    /// not since it was opened.
    pub fn last_transfer_term(&self) -> Term {
        self.inner.sleep.transfer_term()
    }

    /// Returns the number of terms with a leader that this replica has seen since it was opened.
    pub fn leaders_seen(&self) -> u64 {
        self.inner.leadership.led_terms()
    }

    /// Returns the progress of the snapshots that this replica is sending, by receiver.
    pub fn snapshots_sent(&self) -> BTreeMap<ReplicaId, SnapshotProgress> {
        self.inner.network.transfers.progress()
    }

    /// Returns the current status. Cost: copies of small values under short locks.
    pub fn status(&self) -> Status {
        let inner = &self.inner;
        let info = inner.leadership.info();
        let metrics = inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        let position = |log_id: LogId| codec::to_kv(&log_id);
        let replication = metrics.replication.as_ref();
        let own = inner.options.replica;
        let others = replication.into_iter().flatten().filter(|(id, _)| **id != own);
        let followers: BTreeMap<_, _> =
            others.map(|(id, matched)| (*id, matched.map(|m| LogIndex(m.index)))).collect();
        let lowest = followers.values().map(|m| m.map_or(0, |index| index.0)).min();
        let last = metrics.last_log_index;
        Status {
            role: info.role,
            leader: info.leader,
            term: info.term,
            last_log: last.map(LogIndex),
            committed: metrics.local_committed.map(position),
            applied: metrics.last_applied.map(position),
            durable: inner.engine.durable_point().index,
            purged: metrics.purged.map(|purged| LogIndex(purged.index)),
            fully_replicated: replication.and(Some(lowest.or(last).unwrap_or(0))).map(LogIndex),
            followers,
            point: inner.reader.point(),
            parked: inner.sleep.timers.is_parked(),
            in_flight_bytes: inner.proposer.in_flight_bytes(),
            watch_buffered_bytes: inner.progress.hub.buffered_bytes() as u64,
            membership: MembershipInfo::of(&metrics.membership_config, {
                metrics.committed_membership_config.log_id() == metrics.membership_config.log_id()
            }),
        }
    }
}
