//! openraft's network on the [`Peers`] port.
//!
//! openraft asks for one network object per peer and purpose, so each knows what it carries:
//! replication sessions, single heartbeats, or snapshots.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, Stream, StreamExt};
use holdfast_env::lock::Mutex;
use holdfast_journal::{GroupId, Journal};
use holdfast_lsm::Engine;
use holdfast_model::limits::PEER_MESSAGE_BYTES_MAX;
use holdfast_model::{ClusterId, NodeId, RangeId, ReplicaId, Term};
use holdfast_runtime::{Deadline, sleep, timeout};
use holdfast_wire::peer::v1 as peer;
use openraft::errors::{NetworkError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::{
    Backoff, NetBackoff, NetSnapshot, NetStreamAppend, NetTransferLeader, NetVote, RPCOption,
};
use openraft::raft::{SnapshotResponse, TransferLeaderResponse};
use openraft::{OptionalSend, RPCTypes, RaftNetworkFactory};
use tokio::sync::Notify;

use crate::fork::Forks;
use crate::health::Health;
use crate::leadership::Leadership;
use crate::options::Timings;
use crate::pace::Pace;
use crate::peers::{PeerAddress, PeerError, Peers, SnapshotTurn};
use crate::raft::answers::Answers;
use crate::raft::convert;
use crate::raft::restored::{Restored, STANDSTILL_MAX};
use crate::raft::session::{Claim, SessionStream};
use crate::raft::snapshot::{self, Outgoing, SnapshotPayload};
use crate::raft::tail::Tail;
use crate::raft::transfers::{self, Transfers};
use crate::raft::types::{
    AppendEntries, AppendResult, RaftNode, RpcError, Snapshot, Transfer, TypeConfig, Vote,
    VoteRequest, VoteResponse,
};
use crate::raft::waiting::Waiting;
use crate::split::holds::SplitHolds;
use crate::traffic::Traffic;

/// Pauses after failed attempts to reach a peer; the last one repeats.
const BACKOFF_MS: [u64; 6] = [50, 100, 200, 400, 800, 1_000];

/// Log that is kept even for a follower that does not answer, bytes: two of the largest entries.
const HELD_BYTES_MIN: u64 = 2 * PEER_MESSAGE_BYTES_MAX as u64;

/// Interval at which a snapshot under way checks whether the journal can still afford it.
const AFFORD_POLL: Duration = Duration::from_secs(1);

/// Pause before an interrupted snapshot continues.
const RESUME_PAUSE: Duration = Duration::from_millis(500);

/// Returns the leader's range time, milliseconds.
pub(crate) type LeaderClock = Arc<dyn Fn() -> u64 + Send + Sync>;

/// State shared by all network objects of one replica.
pub(crate) struct NetworkShared {
    pub(crate) peers: Arc<dyn Peers>,
    pub(crate) cluster: ClusterId,
    pub(crate) range: RangeId,
    pub(crate) node: NodeId,
    pub(crate) replica: ReplicaId,
    pub(crate) journal: Arc<Journal>,
    pub(crate) engine: Arc<Engine>,
    pub(crate) timings: Timings,
    pub(crate) waiting: Arc<Waiting>,
    /// The last term whose leader began a transfer, and until when the successor is awaited. A
    /// lock, since transfers begin on any thread.
    pub(crate) successor_due: Mutex<Option<(Term, Deadline)>>,
    /// Read rounds under way: heartbeats go out at once while there are any. openraft does not
    /// distinguish a probe for a read from a periodic heartbeat.
    pub(crate) rounds: AtomicUsize,
    /// Notified when a read is about to have openraft send a heartbeat to every member.
    pub(crate) probed: Notify,
    /// Log indexes at which snapshots under way end: no entry after them may be purged.
    pub(crate) holds: Holds,
    pub(crate) split_holds: SplitHolds,
    /// Followers for which the log is kept until they have caught up after a snapshot.
    pub(crate) restored: Restored,
    pub(crate) pace: Pace,
    pub(crate) transfers: Transfers,
    pub(crate) traffic: Arc<Traffic>,
    pub(crate) health: Arc<Health>,
    pub(crate) forks: Forks,
    /// The end of the log, and the index up to which it is committed.
    pub(crate) tail: Arc<Tail>,
    pub(crate) time: LeaderClock,
    pub(crate) leadership: Arc<Leadership>,
    pub(crate) answers: Answers,
}

impl NetworkShared {
    /// Returns a function that decides whether the log may be kept for `follower`. A follower has a
    /// claim to the log that the journal retains. It has a claim to more only until the journal is
    /// half full, and while it answers or the log is short; or while it catches up after a
    /// snapshot; or if giving the log up would free nothing.
    fn claim(self: &Arc<Self>, follower: ReplicaId) -> Claim {
        let shared = self.clone();
        let group = self.group();
        Arc::new(move |matched, is_quiet| {
            let journal = &shared.journal;
            let is_long = || journal.group_bytes(group) > HELD_BYTES_MIN;
            let is_costly = journal.usage() > journal.limit() / 2 || is_quiet && is_long();
            !is_costly
                || matched >= shared.purgeable()
                || matched + 1 >= journal.retained_from(group)
                || shared.restored.contains(follower)
        })
    }

    /// The last index that could be purged if no follower had a claim.
    fn purgeable(&self) -> u64 {
        let held = self.holds.lowest().unwrap_or(u64::MAX);
        self.engine.durable_point().index.0.min(held)
    }

    pub(super) fn group(&self) -> GroupId {
        GroupId { range: self.range, replica: self.replica }
    }

    /// Whether a snapshot, under way or just installed, may hold the log back. Once the
    /// journal is three quarters full, a snapshot may not keep its oldest segment:
    /// clients are refused at nine tenths.
    pub(crate) fn may_hold_log(&self) -> bool {
        let is_filling = self.journal.usage() > self.journal.limit() / 4 * 3;
        let is_pin = || self.journal.pins().iter().any(|(group, _)| *group == self.group());
        self.journal.accepts_writes() && !(is_filling && is_pin())
    }

    /// Lets heartbeats go out at once until the result is dropped, because a round waits for them.
    pub(crate) fn hurry(&self) -> impl Drop + '_ {
        self.rounds.fetch_add(1, Ordering::AcqRel);
        Hurry(&self.rounds)
    }

    /// Returns the address of replica `to` on `node`.
    pub(crate) fn address(&self, to: ReplicaId, node: NodeId) -> PeerAddress {
        PeerAddress { cluster: self.cluster, range: self.range, from: self.replica, to, node }
    }
}

/// A round under way. Ends when it is dropped, even if the caller of the round gives up.
struct Hurry<'a>(&'a AtomicUsize);

impl Drop for Hurry<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}

/// Log indexes held back from purging, each with the number of its holders.
#[derive(Debug, Default)]
pub(crate) struct Holds(Mutex<BTreeMap<u64, usize>>);

impl Holds {
    /// The lowest index held.
    pub(crate) fn lowest(&self) -> Option<u64> {
        self.0.lock().keys().next().copied()
    }

    fn add(&self, index: u64) {
        *self.0.lock().entry(index).or_default() += 1;
    }

    fn remove(&self, index: u64) {
        let mut holds = self.0.lock();
        if let Some(count) = holds.get_mut(&index) {
            *count -= 1;
            if *count == 0 {
                holds.remove(&index);
            }
        }
    }
}

/// One hold, released when dropped.
struct Hold(Arc<NetworkShared>, u64);

impl Hold {
    fn new(shared: &Arc<NetworkShared>, index: u64) -> Self {
        shared.holds.add(index);
        Self(shared.clone(), index)
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        self.0.holds.remove(self.1);
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Purpose {
    Replication,
    Heartbeat,
    Snapshot,
}

/// Makes the network objects of one replica.
#[derive(Clone)]
pub(crate) struct Factory(pub(crate) Arc<NetworkShared>);

impl Factory {
    fn client(&self, target: ReplicaId, host: RaftNode, purpose: Purpose) -> Network {
        let address = self.0.address(target, host.0);
        let shared = self.0.clone();
        let known_at = shared.answers.now();
        let answer_took = Duration::ZERO;
        Network { address, shared, purpose, known_at, turn: None, answer_took, is_compared: false }
    }
}

impl RaftNetworkFactory<TypeConfig> for Factory {
    type Network = Network;

    async fn new_client(&mut self, target: ReplicaId, host: &RaftNode) -> Network {
        self.client(target, *host, Purpose::Replication)
    }

    async fn new_heartbeat_client(&mut self, target: ReplicaId, host: &RaftNode) -> Network {
        self.client(target, *host, Purpose::Heartbeat)
    }

    async fn new_snapshot_client(&mut self, target: ReplicaId, host: &RaftNode) -> Network {
        self.client(target, *host, Purpose::Snapshot)
    }
}

/// The connection to one peer for one purpose.
pub(crate) struct Network {
    shared: Arc<NetworkShared>,
    address: PeerAddress,
    purpose: Purpose,
    /// Monotonic time at which it was made: when the replica began to lead, or the peer was added.
    known_at: Duration,
    /// The turn for the next snapshot, if it has come.
    turn: Option<SnapshotTurn>,
    /// Time that the answer to the last heartbeat took.
    answer_took: Duration,
    /// Whether the peer has accepted the last heartbeat, and so has compared its log with this one.
    is_compared: bool,
}

impl Network {
    fn failed(&self, error: &PeerError, action: RPCTypes, timeout: Duration) -> RpcError {
        rpc_error(&self.address, error, action, timeout)
    }
}

pub(crate) fn rpc_error(
    to: &PeerAddress,
    error: &PeerError,
    action: RPCTypes,
    timeout: Duration,
) -> RpcError {
    match error {
        PeerError::Unreachable(_) | PeerError::Refused(_) => Unreachable::new(error).into(),
        PeerError::Broken(_) => NetworkError::new(error).into(),
        PeerError::Timeout => Timeout { action, id: to.from, target: to.to, timeout }.into(),
    }
}

impl NetBackoff<TypeConfig> for Network {
    fn backoff(&self) -> Option<Backoff> {
        let last = BACKOFF_MS.last().copied().unwrap_or(1_000);
        let pauses = BACKOFF_MS.into_iter().chain(std::iter::repeat(last));
        Some(Backoff::new(pauses.map(Duration::from_millis)))
    }
}

impl NetStreamAppend<TypeConfig> for Network {
    fn stream_append<'s, S>(
        &'s mut self,
        mut input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<AppendResult, RpcError>>, RpcError>>
    where
        S: Stream<Item = AppendEntries> + OptionalSend + Unpin + 'static,
    {
        Box::pin(async move {
            let ttl = option.hard_ttl();
            let action = RPCTypes::AppendEntries;
            let mut obsolete = (self.purpose != Purpose::Heartbeat)
                .then(|| Box::pin(self.shared.answers.session_obsolete(self.address.to)));
            // The first request may wait for the disk.
            let first = match &mut obsolete {
                Some(obsolete) => input.by_ref().take_until(obsolete).next().await,
                None => input.next().await,
            };
            let Some(request) = first else {
                let nothing: BoxStream<'s, _> = Box::pin(stream::empty());
                return Ok(nothing);
            };
            if let Some(obsolete) = obsolete {
                let idle_max = self.shared.timings.session_idle_max;
                let opened = self.shared.peers.open_session(&self.address);
                let session = opened.map_err(|e| self.failed(&e, action, idle_max))?;
                let to = self.address;
                let shared = &self.shared;
                let claim = shared.claim(to.to);
                let shared =
                    (shared.tail.clone(), shared.time.clone(), claim, shared.traffic.clone());
                let session = SessionStream::new(to, request, input, session, idle_max, shared);
                let session = session.with_runs(self.shared.forks.runs());
                let answers: BoxStream<'s, _> = Box::pin(session.take_until(obsolete));
                return Ok(answers);
            }
            if !self.shared.answers.may_speak(self.known_at) {
                let error = PeerError::Refused(
                    "the leader has stopped sending because it receives no responses".into(),
                );
                return Err(self.failed(&error, action, ttl));
            }
            let mut request = convert::append_to_wire(&request, (self.shared.time)());
            if !self.is_compared {
                request.runs = self.shared.forks.runs();
            }
            let Some(answer) = self.heartbeat(request).await else {
                let nothing: BoxStream<'s, _> = Box::pin(stream::empty());
                return Ok(nothing);
            };
            let answer = answer.map_err(|e| self.failed(&e, action, ttl))?;
            let result = convert::append_result_from_wire(&answer);
            let result = result.map_err(|e| Unreachable::new(&e).into());
            // Exactly one answer, then the end: openraft waits for both.
            let answers: BoxStream<'s, _> = Box::pin(stream::iter([result]));
            Ok(answers)
        })
    }
}

impl Network {
    /// Sends a heartbeat and returns its answer; `None` if a read gave it up, since that waits for
    /// the next one, which openraft sends once this one has ended.
    async fn heartbeat(
        &mut self,
        request: peer::AppendRequest,
    ) -> Option<Result<peer::AppendResponse, PeerError>> {
        let shared = &self.shared;
        let began = self.shared.answers.now();
        // Listens before it looks at the rounds, so that it misses none.
        let probed = shared.probed.notified();
        let urgent = shared.rounds.load(Ordering::Acquire) > 0;
        // openraft sends a member one heartbeat at a time, and waits for the response without a
        // limit.
        let sent =
            timeout(shared.answers.lease(), shared.peers.heartbeat(&self.address, request, urgent));
        let mut answer =
            std::pin::pin!(sent.map(|answer| answer.unwrap_or(Err(PeerError::Timeout))));
        let answered = tokio::select! {
            biased;
            answered = &mut answer => answered,
            () = probed, if !urgent => {
                let waited = shared.answers.now().saturating_sub(began);
                // Over a long distance the lease may need this answer: the next one comes later.
                if shared.answers.can_spare_one(self.answer_took.max(waited)) {
                    return None;
                }
                answer.await
            }
        };
        self.is_compared = answered.is_ok();
        if answered.is_ok() {
            self.answer_took = shared.answers.now().saturating_sub(began);
            shared.answers.note_round_trip(self.answer_took);
            shared.answers.refresh_next_heartbeat(self.answer_took).await;
        }
        Some(answered)
    }

    /// Converts a voter's response for openraft, and notes the range time in it.
    fn voted(
        &self,
        response: Result<peer::VoteResponse, PeerError>,
        option: &RPCOption,
    ) -> Result<VoteResponse, RpcError> {
        let response = response.map_err(|e| self.failed(&e, RPCTypes::Vote, option.hard_ttl()))?;
        self.shared.leadership.note_reported_time(Term(response.clock_term), response.clock_ms);
        let is_of_fork = |committed| !self.shared.forks.counts_vote(self.address.node, &committed);
        if response.granted && response.committed.is_some_and(is_of_fork) {
            return Err(NetworkError::from_string("the voter has another history").into());
        }
        convert::vote_response_from_wire(&response).map_err(|e| NetworkError::new(&e).into())
    }
}

impl NetVote<TypeConfig> for Network {
    async fn vote(
        &mut self,
        request: VoteRequest,
        option: RPCOption,
    ) -> Result<VoteResponse, RpcError> {
        let response = self.shared.request_vote(&self.address, &request).await;
        self.voted(response, &option)
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest,
        option: RPCOption,
    ) -> Result<VoteResponse, RpcError> {
        let response = self.shared.request_pre_vote(&self.address, &request).await;
        self.voted(response, &option)
    }
}

impl NetTransferLeader<TypeConfig> for Network {
    async fn transfer_leader(
        &mut self,
        request: Transfer,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RpcError> {
        let ttl = option.hard_ttl();
        let request = convert::transfer_to_wire(&request);
        let answer = self.shared.peers.transfer(&self.address, request, ttl).await;
        answer.map_err(|e| self.failed(&e, RPCTypes::TransferLeader, ttl))?;
        Ok(Ok(()))
    }
}

impl NetSnapshot<TypeConfig> for Network {
    type SnapshotData = SnapshotPayload;

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let mut cancel = std::pin::pin!(cancel);
        let action = RPCTypes::InstallSnapshot;
        let ttl = option.hard_ttl();
        if !self.shared.peers.is_connected(self.address.node) {
            // Other snapshots can use the turn while openraft pauses.
            self.turn = None;
            let error = PeerError::Unreachable(format!("{} is not connected", self.address.node));
            return Err(self.failed(&error, action, ttl).into());
        }
        if self.shared.leadership.is_distrusted() {
            let error = PeerError::Refused("this replica has diverged from the others".into());
            return Err(self.failed(&error, action, ttl).into());
        }
        if !self.shared.split_holds.allows_snapshot(&self.shared.tail) {
            self.turn = None;
            let error = PeerError::Refused("the last split is not published yet".into());
            return Err(self.failed(&error, action, ttl).into());
        }
        let mut next_turn = self.shared.peers.snapshot_turn();
        let Some(turn) = self.turn.take().or_else(|| (&mut next_turn).now_or_never()) else {
            // A waiting snapshot must hold back neither log nor files. So it is dropped, and a
            // fresh one is taken when its turn has come.
            drop(snapshot);
            tokio::select! {
                closed = &mut cancel => return Err(StreamingError::Closed(closed)),
                turn = next_turn => self.turn = Some(turn),
            }
            // The turn has come. After this error openraft tries again at once, however often it
            // occurs; after any other it would pause, and the turn would be wasted meanwhile.
            return Err(self.failed(&PeerError::Timeout, action, ttl).into());
        };
        let hold = snapshot.meta.last_log_id.map(|last| Hold::new(&self.shared, last.index));
        let shared = &self.shared;
        let node = self.shared.node;
        let outgoing = snapshot::outgoing(&self.address, node, &vote, snapshot, &shared.health)
            .map_err(|e| StreamingError::from(NetworkError::new(&e)))?;
        let sending = deliver(shared, &self.address, &outgoing, turn);
        tokio::select! {
            closed = &mut cancel => Err(StreamingError::Closed(closed)),
            () = unaffordable(shared) => {
                Err(NetworkError::from_string("no log space is left for a slow snapshot").into())
            }
            sent = sending => {
                let sent = sent.map_err(|e| self.failed(&e, action, ttl))?;
                let vote = convert::vote_from_wire(sent.vote.as_ref())
                    .map_err(|e| StreamingError::from(NetworkError::new(&e)))?;
                // Added before the hold is released, so that nothing is purged in between.
                shared.restored.add(self.address.to);
                drop(hold);
                Ok(SnapshotResponse::new(vote))
            }
        }
    }
}

/// Sends a snapshot, and resumes it after interruptions until it has made no progress for
/// [`STANDSTILL_MAX`]. openraft would retry with a newer snapshot, in which compactions may have
/// replaced the files that have arrived.
async fn deliver(
    shared: &NetworkShared,
    to: &PeerAddress,
    outgoing: &Outgoing,
    turn: SnapshotTurn,
) -> Result<peer::SnapshotResult, PeerError> {
    let mut turn = Some(turn);
    let mut furthest_bytes = 0;
    // An attempt that sends nothing leaves nothing to resume.
    let mut standstill = Deadline::after(Duration::ZERO);
    loop {
        let transfer = shared.transfers.begin(to.to, outgoing.header.total_bytes);
        let source = transfers::counted(outgoing.source(), &transfer);
        let header = peer::SnapshotHeader { runs: shared.forks.runs(), ..outgoing.header.clone() };
        let error = match shared.peers.send_snapshot(to, header, source).await {
            Ok(result) => return Ok(result),
            Err(error) => error,
        };
        if transfer.reached_bytes() > furthest_bytes {
            furthest_bytes = transfer.reached_bytes();
            standstill = Deadline::after(STANDSTILL_MAX);
        }
        drop(transfer);
        if matches!(error, PeerError::Refused(_)) {
            turn = None;
        }
        let resumed = standstill.limit(turn_to_resume(shared, to.node, turn)).await;
        match resumed {
            Ok(next) if !shared.leadership.is_distrusted() => turn = Some(next),
            _ => return Err(error),
        }
    }
}

/// Waits until `node` is connected and it is this snapshot's turn. Other snapshots can use `turn`
/// while the node is away.
async fn turn_to_resume(
    shared: &NetworkShared,
    node: NodeId,
    mut turn: Option<SnapshotTurn>,
) -> SnapshotTurn {
    sleep(RESUME_PAUSE).await;
    while !shared.peers.is_connected(node) {
        turn = None;
        sleep(RESUME_PAUSE).await;
    }
    match turn {
        Some(turn) => turn,
        None => shared.peers.snapshot_turn().await,
    }
}

/// Returns once the journal is so full that a snapshot under way may no longer hold the log back.
async fn unaffordable(shared: &NetworkShared) {
    while shared.may_hold_log() {
        sleep(AFFORD_POLL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hold_lasts_until_its_last_holder_lets_go() {
        let holds = Holds::default();
        holds.add(7);
        holds.add(7);
        holds.add(9);
        holds.remove(7);
        assert_eq!(holds.lowest(), Some(7));
        holds.remove(7);
        assert_eq!(holds.lowest(), Some(9));
        holds.remove(9);
        assert_eq!(holds.lowest(), None);
    }
}
