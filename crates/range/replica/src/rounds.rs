//! Read rounds, in which openraft confirms the leader for all waiting reads of one range.
//!
//! They serve lease reads, and the linearizable reads that `confirmation.rs` cannot confirm.
//!
//! A leader may have been deposed without knowing it, and would then return old data. In a *round*,
//! it sends heartbeats, and a quorum confirms that it still leads. The result is the *read index*:
//! a read may be served once the log is applied up to there. A follower requests the read index
//! from its leader. A *lease round* needs no heartbeats if a quorum has responded within the
//! *leader lease*, the time for which followers promise to elect no other leader.
//!
//! For example, ten gets arrive at leader A, which sends one heartbeat each to B and C. B's
//! response makes a quorum, and A serves all ten. An eleventh get arrives while the heartbeats are
//! in flight. It joins the *next* round, because B may have responded, and then elected another
//! leader, before that get arrived.
//!
//! A finished round also bounds the staleness of *follower reads*, which use the local state
//! without a round: once its index is applied, that state has every write acknowledged before the
//! round began. [`StalenessProofs`] stores these bounds. A *range* is a shard with its own Raft
//! group.
//!
//! Source: Ongaro, Consensus: Bridging Theory and Practice, §6.4.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use holdfast_env::lock::Mutex;
use holdfast_env::{Clock, defect};
use holdfast_kv::Reader;
use holdfast_model::{NodeId, ReplicaId};
use holdfast_runtime::{Deadline, timeout};
use holdfast_wire::v1::ErrorCode;
use openraft::LinearizerOption;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{LinearizableReadError, RaftError};
use tokio::sync::{mpsc, oneshot};

use crate::error::ReadError;
use crate::gather::yield_until_idle;
use crate::leadership::{Leadership, REQUEST_WAIT_MAX};
use crate::options::{DISK_HANG_TIMEOUT, READS_WAITING_MAX, Timings};
use crate::proposer::leader_of;
use crate::raft::RaftHandle;
use crate::raft::machine::ApplyProgress;
use crate::raft::network::NetworkShared;
use crate::request_queue;
use crate::sleep::Sleep;
use crate::unapplied::UnappliedTtls;

/// Longest duration of one round, after which it is given up and its reads decide whether to retry.
pub(crate) const ROUND_MAX: Duration = Duration::from_millis(1_000);
/// Longest wait of a round for the commit of the log entry in flight and of the next one.
const COMMITS_AWAITED_MAX: Duration = DISK_HANG_TIMEOUT.saturating_mul(2);
/// Longest duration of a read index request of a follower.
pub(crate) const READ_INDEX_MAX: Duration = COMMITS_AWAITED_MAX.saturating_add(ROUND_MAX);
/// Maximum number of rounds of one kind in flight. A round mostly waits for other nodes. With
/// three, 64 clients get 6 % more reads at 4 % less CPU time than with one, and a lost response
/// does not delay later reads. More gain nothing.
const ROUNDS_AT_ONCE: usize = 3;
/// Maximum number of reads that join one round.
const READS_PER_ROUND_MAX: usize = 4_096;
/// Maximum number of finished rounds that are remembered for staleness bounds while their index is
/// not applied yet.
const PROOFS_MAX: usize = 64;

/// The result of a round: everything acknowledged before it began is in the log up to `index`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ReadIndex {
    pub(crate) term: u64,
    pub(crate) leader: ReplicaId,
    pub(crate) index: u64,
}

pub(crate) type Responder = oneshot::Sender<Result<ReadIndex, ReadError>>;

/// The means by which a round makes sure that no deposed leader completes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Confirmation {
    /// A quorum acknowledges a heartbeat sent after the round began.
    Quorum,
    /// A quorum has responded within this time; otherwise a heartbeat round follows. Leader only.
    Lease(Duration),
}

/// The readers' side of one kind of round.
#[derive(Clone)]
pub(crate) struct ReadRounds {
    queue: mpsc::Sender<Responder>,
    /// Provides the range's configuration, on which the limit of the queue depends.
    reader: Reader,
}

impl ReadRounds {
    pub(crate) fn new(reader: Reader) -> (Self, mpsc::Receiver<Responder>) {
        let (queue, waiting) = request_queue::channel(READS_WAITING_MAX);
        (Self { queue, reader }, waiting)
    }

    /// Joins the next round and waits for its result.
    pub(crate) async fn join(&self) -> Result<ReadIndex, ReadError> {
        let (responder, found) = oneshot::channel();
        request_queue::try_send(&self.queue, &self.reader, responder).map_err(
            |error| match error {
                mpsc::error::TrySendError::Full(_) => ReadError::Overloaded,
                mpsc::error::TrySendError::Closed(_) => ReadError::Stopped,
            },
        )?;
        found.await.unwrap_or(Err(ReadError::Stopped))
    }
}

/// Runs rounds of one kind. A few tasks share it, and each takes the reads that are waiting.
pub(crate) struct ReadRoundTask {
    /// Locked by one task at a time, while it waits for reads and collects them.
    pub(crate) waiting: tokio::sync::Mutex<mpsc::Receiver<Responder>>,
    pub(crate) confirmation: Confirmation,
    pub(crate) raft: RaftHandle,
    pub(crate) leadership: Arc<Leadership>,
    /// The progress of the state machine, such as the applied index.
    pub(crate) progress: Arc<ApplyProgress>,
    pub(crate) network: Arc<NetworkShared>,
    pub(crate) proofs: Arc<StalenessProofs>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) timings: Timings,
    /// Wakes the leader of an idle range, whose lease may have expired.
    pub(crate) sleep: Arc<Sleep>,
    /// The entries in flight that start a TTL. Reads wait for those whose data may expire before it
    /// is applied.
    pub(crate) unapplied: Arc<UnappliedTtls>,
}

impl ReadRoundTask {
    /// Returns the number of tasks that must [`run`](Self::run) it.
    pub(crate) fn at_once() -> usize {
        // `defect!` is true only if a test enables a seeded bug, in which reads join a round that
        // is already in flight.
        if defect!(READ_JOINS_ROUND_UNDER_WAY) { 1 } else { ROUNDS_AT_ONCE }
    }

    /// Runs rounds until the replica stops, one at a time.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut responders = Vec::new();
        loop {
            self.join(&mut responders).await;
            if responders.is_empty() {
                return;
            }
            if responders.len() > 1 {
                // `sometimes!` records for the simulation that a rare state was reached.
                holdfast_env::sometimes!(READ_ROUND_SHARED);
            }
            let began = self.clock.monotonic();
            // Boxed: most ranges run no round for long, and each has several such tasks.
            let found = Box::pin(self.round()).await;
            if defect!(READ_JOINS_ROUND_UNDER_WAY) {
                while let Ok(late) = self.waiting.lock().await.try_recv() {
                    responders.push(late);
                }
            }
            // Seeded bug: a staleness bound counts from the end of its round.
            let began =
                if defect!(BOUND_FROM_END_OF_ROUND) { self.clock.monotonic() } else { began };
            if let (Ok(found), Confirmation::Quorum) = (&found, self.confirmation) {
                self.proofs.add(found.index, began);
            }
            for responder in responders.drain(..) {
                // The reader may have given up.
                let _ = responder.send(found.clone());
            }
        }
    }

    /// Takes the reads of the next round, including those about to arrive; none once
    /// the replica stops.
    async fn join(&self, responders: &mut Vec<Responder>) {
        assert!(responders.is_empty(), "each read joins one round, which starts after it arrived");
        let mut waiting = self.waiting.lock().await;
        let first = waiting.recv_many(responders, READS_PER_ROUND_MAX).await;
        if first == 0 || self.confirmation != Confirmation::Quorum {
            return;
        }
        yield_until_idle(&*self.clock).await;
        while responders.len() < READS_PER_ROUND_MAX
            && let Ok(responder) = waiting.try_recv()
        {
            responders.push(responder);
        }
    }

    async fn round(&self) -> Result<ReadIndex, ReadError> {
        if self.leadership.is_leader() {
            return self.lead_round().await;
        }
        match (self.leadership.leader(), self.confirmation) {
            (Some((leader, node)), Confirmation::Quorum) if leader != self.network.replica => {
                self.request_read_index(leader, node).await
            }
            (leader, _) => Err(ReadError::NotLeader { leader }),
        }
    }

    async fn lead_round(&self) -> Result<ReadIndex, ReadError> {
        // A quorum round sends its own heartbeats. Periodic ones would only cost CPU time, in every
        // range that a scan reads.
        if self.confirmation != Confirmation::Quorum {
            self.sleep.note_activity();
        }
        if !self.leadership.is_ready_for_reads() {
            Box::pin(self.leadership.start_clock(REQUEST_WAIT_MAX)).await;
        }
        // Reads must not see data that expired while the range had no leader, but the applied clock
        // advances only with the first entry of this term. The same holds for data that expired
        // while this process was paused.
        let mut reason = "the new leader has not applied its log yet";
        let caught_up = async {
            self.leadership.await_ready_for_reads().await;
            reason = "expired data cannot be removed yet";
            self.unapplied.await_expiring_before(|| self.progress.expiry_cutoff_ms()).await;
            self.progress.await_overdue_expiry().await;
        };
        if !self.while_committing(caught_up).await {
            return Err(ReadError::NoQuorum(reason.into()));
        }
        if self.confirmation == Confirmation::Quorum && defect!(READ_INDEX_WITHOUT_QUORUM) {
            return self.unconfirmed();
        }
        let is_by_lease = self.confirmation != Confirmation::Quorum;
        if is_by_lease && self.sleep.has_slept() && defect!(SLEEPER_TRUSTS_LEASE) {
            return self.unconfirmed();
        }
        let age_max = match self.confirmation {
            Confirmation::Quorum => Duration::ZERO,
            Confirmation::Lease(age_max) => age_max,
        };
        let option = LinearizerOption::new(Some(age_max), true).with_wait_timeout(ROUND_MAX);
        // Heartbeats that go out meanwhile are probes of this round.
        let expedite_heartbeats = self.network.expedite_heartbeats();
        if self.confirmation == Confirmation::Quorum {
            // Heartbeats that are still waiting to be batched with those of other ranges must not
            // delay this round.
            self.network.heartbeat_wanted.notify_waiters();
        }
        let linearizer = self.with_heartbeats(self.raft.get_read_linearizer(option)).await;
        drop(expedite_heartbeats);
        match linearizer {
            Ok(linearizer) => {
                let log_id = *linearizer.read_log_id().log_id();
                let leader = self.network.replica;
                Ok(ReadIndex { term: log_id.leader_id.term, leader, index: log_id.index })
            }
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward))) => {
                Err(ReadError::NotLeader { leader: leader_of(&forward) })
            }
            Err(RaftError::APIError(error @ LinearizableReadError::QuorumNotEnough(_))) => {
                self.sleep.note_activity();
                Err(ReadError::NoQuorum(error.to_string()))
            }
            Err(RaftError::Fatal(_)) => Err(ReadError::Stopped),
        }
    }

    /// Awaits `applied`, which needs entries to be committed; returns false if it gives up. The
    /// next round would wait for later entries, so with slow syncs none would ever finish.
    async fn while_committing(&self, applied: impl Future<Output = ()>) -> bool {
        let mut applied = std::pin::pin!(applied);
        let deadline = Deadline::after(COMMITS_AWAITED_MAX);
        while timeout(ROUND_MAX, &mut applied).await.is_err() {
            let commits =
                !self.network.tail.is_fully_committed() && self.network.acks.has_recent_quorum();
            if !commits || deadline.has_passed() {
                return false;
            }
        }
        true
    }

    /// Awaits a round. The leader of an idle range sleeps, and has no periodic heartbeats that
    /// replace lost ones, so they are repeated here.
    async fn with_heartbeats<T>(&self, round: impl Future<Output = T>) -> T {
        if self.confirmation != Confirmation::Quorum {
            return round.await;
        }
        let mut round = std::pin::pin!(round);
        loop {
            match timeout(self.timings.heartbeat, &mut round).await {
                Ok(result) => return result,
                // It fails only if openraft has stopped, and then the round does too.
                Err(_) if self.sleep.is_asleep() => drop(self.raft.trigger().heartbeat().await),
                Err(_) => {}
            }
        }
    }

    /// Returns what this replica knows to be committed, even if it is deposed by now: an unsafe
    /// result, for a defect that tests switch on.
    fn unconfirmed(&self) -> Result<ReadIndex, ReadError> {
        let committed = self.raft.data_metrics().borrow_watched().local_committed;
        let log_id =
            committed.ok_or_else(|| ReadError::NoQuorum("no log entry is committed yet".into()))?;
        let leader = self.network.replica;
        Ok(ReadIndex { term: log_id.leader_id.term, leader, index: log_id.index })
    }

    async fn request_read_index(
        &self,
        leader: ReplicaId,
        node: NodeId,
    ) -> Result<ReadIndex, ReadError> {
        let address = self.network.address(leader, node);
        let mut request = self.network.peers.read_index(&address, READ_INDEX_MAX);
        let deadline = Deadline::after(READ_INDEX_MAX);
        let mut response = timeout(ROUND_MAX + self.timings.heartbeat, &mut request).await;
        // The leader's round may be waiting for commits, as would the next one.
        while response.is_err()
            && !deadline.has_passed()
            && !self.network.tail.is_fully_committed()
            && self.network.peers.is_connected(node)
            && self.leadership.leader() == Some((leader, node))
        {
            response = timeout(self.timings.heartbeat, &mut request).await;
        }
        let unreachable = |reason: String| Err(ReadError::NoQuorum(reason));
        let response = match response {
            Ok(Ok(response)) => response,
            Ok(Err(error)) => return unreachable(format!("leader: {error}")),
            Err(elapsed) => return unreachable(format!("leader: {elapsed}")),
        };
        if let Some(error) = response.error {
            return match error.code() {
                ErrorCode::NotLeader => Err(ReadError::NotLeader { leader: None }),
                ErrorCode::FailedPrecondition => Err(ReadError::NotMember),
                _ => unreachable(error.message),
            };
        }
        match response.log_id {
            Some(log_id) if !self.network.forks.allows_read(log_id) => {
                unreachable("this replica has not compared its log with the leader's yet".into())
            }
            Some(log_id) => Ok(ReadIndex { term: log_id.term, leader, index: log_id.index }),
            None => unreachable("the leader responded without a read index".into()),
        }
    }
}

/// Proofs by completed rounds: once the index that a round found is applied here, so is everything
/// that was acknowledged before the round began.
#[derive(Debug, Default)]
pub(crate) struct StalenessProofs(Mutex<ProofState>);

#[derive(Debug, Default)]
struct ProofState {
    /// Index and start of each round whose index is not applied here yet, in the order they began.
    pending: VecDeque<(u64, Duration)>,
    proven: Option<Duration>,
}

impl StalenessProofs {
    pub(crate) fn add(&self, index: u64, began: Duration) {
        let mut state = self.0.lock();
        if state.pending.len() >= PROOFS_MAX {
            state.pending.pop_back();
        }
        state.pending.push_back((index, began));
    }

    /// Returns the latest moment (monotonic) up to which everything acknowledged is applied here,
    /// given that the log is applied up to `applied`.
    pub(crate) fn proven(&self, applied: u64) -> Option<Duration> {
        let mut state = self.0.lock();
        while let Some(&(index, began)) = state.pending.front() {
            if index > applied {
                break;
            }
            state.proven = state.proven.max(Some(began));
            state.pending.pop_front();
        }
        state.proven
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seconds(s: u64) -> Duration {
        Duration::from_secs(s)
    }

    #[test]
    fn a_round_proves_nothing_before_its_index_is_applied() {
        let proofs = StalenessProofs::default();
        proofs.add(5, seconds(10));
        proofs.add(8, seconds(11));
        assert_eq!(proofs.proven(4), None);
        assert_eq!(proofs.proven(5), Some(seconds(10)));
        assert_eq!(proofs.proven(7), Some(seconds(10)));
        assert_eq!(proofs.proven(9), Some(seconds(11)));
    }

    #[test]
    fn remembered_proofs_are_bounded_and_the_oldest_wins_its_place() {
        let proofs = StalenessProofs::default();
        for i in 0..=PROOFS_MAX as u64 {
            proofs.add(i, seconds(i));
        }
        assert_eq!(proofs.proven(0), Some(seconds(0)));
        assert_eq!(proofs.proven(u64::MAX), Some(seconds(PROOFS_MAX as u64)));
    }
}
