//! openraft's network, implemented on the node's transport ([`Peers`]).
//!
//! openraft creates one [`Network`] per peer and purpose, so each knows what it carries: a
//! replication *session* (a pipelined stream of appends), single heartbeats, or snapshots.
//!
//! This module also decides how long the log is kept for a follower that lags or receives a
//! snapshot. All ranges (shards) of the node share one log, the *journal*, so one range must not
//! fill it. A `GroupId` identifies one replica's log in it. The *engine* stores the applied data,
//! and the log may be purged up to its durable point.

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
use holdfast_runtime::{Backoff, Deadline, sleep, timeout};
use holdfast_wire::peer::v1 as peer;
use openraft::errors::{NetworkError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::{
    NetBackoff, NetSnapshot, NetStreamAppend, NetTransferLeader, NetVote, RPCOption,
};
use openraft::raft::{SnapshotResponse, TransferLeaderResponse};
use openraft::{OptionalSend, RPCTypes, RaftNetworkFactory};
use tokio::sync::Notify;

use crate::fork::ForkDetector;
use crate::health::Health;
use crate::leadership::Leadership;
use crate::options::Timings;
use crate::pace::PaceTracker;
use crate::peers::{PeerAddress, PeerError, Peers, SnapshotPermit};
use crate::raft::acks::QuorumAcks;
use crate::raft::catch_ups::{NO_PROGRESS_MAX, SnapshotCatchUps};
use crate::raft::convert;
use crate::raft::disk_wait::DiskWait;
use crate::raft::published::Published;
use crate::raft::session::{RetentionCheck, SessionStream};
use crate::raft::snapshot::{self, OutgoingSnapshot, SnapshotPayload};
use crate::raft::tail::LogTail;
use crate::raft::transfers::{self, SnapshotTransfers};
use crate::raft::types::{
    AppendEntries, AppendResult, RaftNode, RpcError, Snapshot, TransferLeaderRequest, TypeConfig,
    Vote, VoteRequest, VoteResponse,
};
use crate::split::holds::SplitHolds;
use crate::traffic::Traffic;

/// Pauses after failed attempts to reach a peer.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));

/// Log that is kept even for a follower that does not respond, bytes: two of the largest entries.
const HELD_BYTES_MIN: u64 = 2 * PEER_MESSAGE_BYTES_MAX as u64;

/// Interval at which a snapshot in progress checks that the journal can still retain the log for
/// it.
const LOG_SPACE_POLL: Duration = Duration::from_secs(1);

/// Pause before an interrupted snapshot continues.
const RESUME_PAUSE: Duration = Duration::from_millis(500);

/// Returns the leader's *range time*, the clock by which data expires, in milliseconds.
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
    /// Tracks how long the replica waits for the disk.
    pub(crate) disk_wait: Arc<DiskWait>,
    /// The last term whose leader began a leadership transfer, and until when the successor is
    /// awaited. A lock, since transfers begin on any thread.
    pub(crate) successor_due: Mutex<Option<(Term, Deadline)>>,
    /// Number of *read rounds* in flight, in which a quorum confirms the leader for linearizable
    /// reads. Heartbeats go out at once while there are any, because openraft does not distinguish
    /// a round's heartbeat from a periodic one.
    pub(crate) rounds: AtomicUsize,
    /// Notified when a read is about to have openraft send a heartbeat to every member.
    pub(crate) heartbeat_wanted: Notify,
    /// Log indexes at which snapshots in progress end: no entry after them may be purged.
    pub(crate) holds: PurgeHolds,
    /// Delays snapshots and membership changes while the range is being split in two.
    pub(crate) split_holds: SplitHolds,
    /// Followers for which the log is kept until they have caught up after a snapshot.
    pub(crate) catch_ups: SnapshotCatchUps,
    /// Finds the followers that are slow but keep up.
    pub(crate) pace: PaceTracker,
    /// The progress of the snapshots that are being sent.
    pub(crate) transfers: SnapshotTransfers,
    /// Counts the traffic with each peer, for the metrics.
    pub(crate) traffic: Arc<Traffic>,
    /// Tracks whether the replica has failed, and so must not serve peers.
    pub(crate) health: Arc<Health>,
    /// Detects a peer that has committed different entries.
    pub(crate) forks: ForkDetector,
    /// The end of the log, and the index up to which it is committed.
    pub(crate) tail: Arc<LogTail>,
    /// The vote, commit and membership by which reads are confirmed.
    pub(crate) published: Arc<Published>,
    pub(crate) time: LeaderClock,
    /// The replica's role, term and known leader.
    pub(crate) leadership: Arc<Leadership>,
    /// The times at which a quorum has acknowledged this leader.
    pub(crate) acks: QuorumAcks,
}

impl NetworkShared {
    /// Returns a function that decides whether the log may be kept for `follower`, which has it up
    /// to the index `matched`. It may if:
    /// * The journal retains that part of the log anyway, or purging it would free nothing.
    /// * The follower is catching up after a snapshot.
    /// * The journal is at most half full, and the follower responds or the log is short.
    fn retention_check(self: &Arc<Self>, follower: ReplicaId) -> RetentionCheck {
        let shared = self.clone();
        let group = self.group();
        Arc::new(move |matched, is_unresponsive| {
            let journal = &shared.journal;
            let is_long = || journal.group_bytes(group) > HELD_BYTES_MIN;
            let is_costly = journal.usage() > journal.limit() / 2 || is_unresponsive && is_long();
            !is_costly
                || matched >= shared.purgeable()
                || matched + 1 >= journal.retained_from(group)
                || shared.catch_ups.contains(follower)
        })
    }

    /// The last index that could be purged if no follower needed the log.
    fn purgeable(&self) -> u64 {
        let held = self.holds.lowest().unwrap_or(u64::MAX);
        self.engine.durable_point().index.0.min(held)
    }

    pub(super) fn group(&self) -> GroupId {
        GroupId { range: self.range, replica: self.replica }
    }

    /// Whether the log may be retained for a snapshot that is in progress or just installed. Once
    /// the journal is three quarters full, this range may not keep the journal's oldest segment
    /// from being reused: writes are refused at nine tenths.
    pub(crate) fn may_hold_log(&self) -> bool {
        let is_filling = self.journal.usage() > self.journal.limit() / 4 * 3;
        // `pins` are the replicas that keep the oldest segment from being reused.
        let is_pin = || self.journal.pins().iter().any(|(group, _)| *group == self.group());
        self.journal.accepts_writes() && !(is_filling && is_pin())
    }

    /// Lets heartbeats go out at once until the result is dropped, because a round waits for them.
    pub(crate) fn expedite_heartbeats(&self) -> impl Drop + '_ {
        self.rounds.fetch_add(1, Ordering::AcqRel);
        ActiveRound(&self.rounds)
    }

    /// Returns the address of replica `to` on `node`.
    pub(crate) fn address(&self, to: ReplicaId, node: NodeId) -> PeerAddress {
        PeerAddress { cluster: self.cluster, range: self.range, from: self.replica, to, node }
    }
}

/// A read round in flight. It ends when this is dropped, even if the round's caller gives up.
struct ActiveRound<'a>(&'a AtomicUsize);

impl Drop for ActiveRound<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}

/// Log indexes held back from purging, each with the number of its holders.
#[derive(Debug, Default)]
pub(crate) struct PurgeHolds(Mutex<BTreeMap<u64, usize>>);

impl PurgeHolds {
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
struct PurgeHold(Arc<NetworkShared>, u64);

impl PurgeHold {
    fn new(shared: &Arc<NetworkShared>, index: u64) -> Self {
        shared.holds.add(index);
        Self(shared.clone(), index)
    }
}

impl Drop for PurgeHold {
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
pub(crate) struct NetworkFactory(pub(crate) Arc<NetworkShared>);

impl NetworkFactory {
    fn client(&self, target: ReplicaId, host: RaftNode, purpose: Purpose) -> Network {
        let address = self.0.address(target, host.0);
        let shared = self.0.clone();
        let known_at = shared.acks.now();
        let round_trip = Duration::ZERO;
        Network { address, shared, purpose, known_at, permit: None, round_trip, is_compared: false }
    }
}

impl RaftNetworkFactory<TypeConfig> for NetworkFactory {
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
    /// The permit for the next snapshot, if it was acquired already.
    permit: Option<SnapshotPermit>,
    /// Time that the response to the last heartbeat took.
    round_trip: Duration,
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
    fn backoff(&self) -> Option<openraft::network::Backoff> {
        let mut backoff = BACKOFF;
        Some(openraft::network::Backoff::new(std::iter::repeat_with(move || backoff.advance())))
    }
}

impl NetStreamAppend<TypeConfig> for Network {
    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<AppendResult, RpcError>>, RpcError>>
    where
        S: Stream<Item = AppendEntries> + OptionalSend + Unpin + 'static,
    {
        let published = self.shared.published.clone();
        let mut input = input.inspect(move |request| {
            published.raise_committed(request.leader_commit);
        });
        Box::pin(async move {
            let ttl = option.hard_ttl();
            let action = RPCTypes::AppendEntries;
            let mut obsolete = (self.purpose != Purpose::Heartbeat)
                .then(|| Box::pin(self.shared.acks.session_obsolete(self.address.to)));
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
                let retention_check = shared.retention_check(to.to);
                let shared = (
                    shared.tail.clone(),
                    shared.time.clone(),
                    retention_check,
                    shared.traffic.clone(),
                );
                let session = SessionStream::new(to, request, input, session, idle_max, shared);
                let session = session.with_runs(self.shared.forks.runs());
                let responses: BoxStream<'s, _> = Box::pin(session.take_until(obsolete));
                return Ok(responses);
            }
            if !self.shared.acks.may_send(self.known_at) {
                let error = PeerError::Refused(
                    "the leader has stopped sending because it receives no responses".into(),
                );
                return Err(self.failed(&error, action, ttl));
            }
            let mut request = convert::append_to_wire(&request, (self.shared.time)());
            if !self.is_compared {
                request.runs = self.shared.forks.runs();
            }
            let Some(response) = self.heartbeat(request).await else {
                let nothing: BoxStream<'s, _> = Box::pin(stream::empty());
                return Ok(nothing);
            };
            let response = response.map_err(|e| self.failed(&e, action, ttl))?;
            let result = convert::append_result_from_wire(&response);
            let result = result.map_err(|e| Unreachable::new(&e).into());
            // Exactly one response, then the end: openraft waits for both.
            let responses: BoxStream<'s, _> = Box::pin(stream::iter([result]));
            Ok(responses)
        })
    }
}

impl Network {
    /// Sends a heartbeat and returns its response. Returns `None` if it is abandoned for a read:
    /// the read needs the next heartbeat, which openraft sends only after this one has finished.
    async fn heartbeat(
        &mut self,
        request: peer::AppendRequest,
    ) -> Option<Result<peer::AppendResponse, PeerError>> {
        let shared = &self.shared;
        let began = self.shared.acks.now();
        // Subscribes before it checks for rounds, so that it misses none.
        let heartbeat_wanted = shared.heartbeat_wanted.notified();
        let urgent = shared.rounds.load(Ordering::Acquire) > 0;
        // openraft sends a member one heartbeat at a time, and waits for the response without a
        // limit.
        let sent =
            timeout(shared.acks.lease(), shared.peers.heartbeat(&self.address, request, urgent));
        let mut response =
            std::pin::pin!(sent.map(|response| response.unwrap_or(Err(PeerError::Timeout))));
        let result = tokio::select! {
            biased;
            result = &mut response => result,
            () = heartbeat_wanted, if !urgent => {
                let waited = shared.acks.now().saturating_sub(began);
                // Over a long distance the lease may need this response: the next one comes later.
                if shared.acks.can_abandon_heartbeat(self.round_trip.max(waited)) {
                    return None;
                }
                response.await
            }
        };
        self.is_compared = result.is_ok();
        if result.is_ok() {
            self.round_trip = shared.acks.now().saturating_sub(began);
            shared.acks.note_round_trip(self.round_trip);
            shared.acks.refresh_next_heartbeat(self.round_trip).await;
        }
        Some(result)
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
        request: TransferLeaderRequest,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RpcError> {
        let ttl = option.hard_ttl();
        let request = convert::transfer_to_wire(&request);
        let response = self.shared.peers.transfer(&self.address, request, ttl).await;
        response.map_err(|e| self.failed(&e, RPCTypes::TransferLeader, ttl))?;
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
            // Other snapshots can use the permit while openraft pauses.
            self.permit = None;
            let error = PeerError::Unreachable(format!("{} is not connected", self.address.node));
            return Err(self.failed(&error, action, ttl).into());
        }
        if self.shared.leadership.is_distrusted() {
            self.permit = None;
            let error = PeerError::Refused("this replica has diverged from the others".into());
            return Err(self.failed(&error, action, ttl).into());
        }
        if !self.shared.split_holds.allows_snapshot(&self.shared.tail) {
            self.permit = None;
            let error = PeerError::Refused("the last split is not published yet".into());
            return Err(self.failed(&error, action, ttl).into());
        }
        let mut next_permit = self.shared.peers.acquire_snapshot_permit();
        let Some(permit) = self.permit.take().or_else(|| (&mut next_permit).now_or_never()) else {
            // A waiting snapshot must hold back neither log nor files. So it is dropped, and a
            // fresh one is taken once it has a permit.
            drop(snapshot);
            tokio::select! {
                closed = &mut cancel => return Err(StreamingError::Closed(closed)),
                permit = next_permit => self.permit = Some(permit),
            }
            // The permit is acquired. After a timeout openraft always retries at once. After any
            // other error it would pause, and the permit would be wasted meanwhile.
            return Err(self.failed(&PeerError::Timeout, action, ttl).into());
        };
        let hold = snapshot.meta.last_log_id.map(|last| PurgeHold::new(&self.shared, last.index));
        let shared = &self.shared;
        let node = self.shared.node;
        // A failure may take no time, so it must count as unreachable, for which openraft pauses.
        // It retries network errors at once, and each wait for a permit resets its count of them.
        let outgoing = snapshot::outgoing(&self.address, node, &vote, snapshot, &shared.health)
            .map_err(|e| StreamingError::from(Unreachable::new(&e)))?;
        let sending = deliver(shared, &self.address, &outgoing, permit);
        tokio::select! {
            closed = &mut cancel => Err(StreamingError::Closed(closed)),
            () = log_space_exhausted(shared) => {
                let error = PeerError::Refused("no log space is left for a slow snapshot".into());
                Err(self.failed(&error, action, ttl).into())
            }
            sent = sending => {
                let sent = sent.map_err(|e| StreamingError::from(Unreachable::new(&e)))?;
                let vote = convert::vote_from_wire(sent.vote.as_ref())
                    .map_err(|e| StreamingError::from(Unreachable::new(&e)))?;
                // Added before the hold is released, so that nothing is purged in between.
                shared.catch_ups.add(self.address.to);
                drop(hold);
                Ok(SnapshotResponse::new(vote))
            }
        }
    }
}

/// Sends a snapshot, and resumes it after interruptions until it has made no progress for
/// [`NO_PROGRESS_MAX`]. openraft would retry with a newer snapshot, in which compactions may have
/// replaced the files that have arrived.
async fn deliver(
    shared: &NetworkShared,
    to: &PeerAddress,
    outgoing: &OutgoingSnapshot,
    permit: SnapshotPermit,
) -> Result<peer::SnapshotResult, PeerError> {
    let mut permit = Some(permit);
    let mut furthest_bytes = 0;
    // An attempt that sends nothing leaves nothing to resume.
    let mut stall_deadline = Deadline::after(Duration::ZERO);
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
            stall_deadline = Deadline::after(NO_PROGRESS_MAX);
        }
        drop(transfer);
        if matches!(error, PeerError::Refused(_)) {
            permit = None;
        }
        let resumed = stall_deadline.limit(permit_to_resume(shared, to.node, permit)).await;
        match resumed {
            Ok(next) if !shared.leadership.is_distrusted() => permit = Some(next),
            _ => return Err(error),
        }
    }
}

/// Waits until `node` is connected and this snapshot has a permit. `permit` is released for other
/// snapshots while the node is unreachable.
async fn permit_to_resume(
    shared: &NetworkShared,
    node: NodeId,
    mut permit: Option<SnapshotPermit>,
) -> SnapshotPermit {
    sleep(RESUME_PAUSE).await;
    while !shared.peers.is_connected(node) {
        permit = None;
        sleep(RESUME_PAUSE).await;
    }
    match permit {
        Some(permit) => permit,
        None => shared.peers.acquire_snapshot_permit().await,
    }
}

/// Returns once the journal is so full that a snapshot in progress may no longer hold the log back.
async fn log_space_exhausted(shared: &NetworkShared) {
    while shared.may_hold_log() {
        sleep(LOG_SPACE_POLL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hold_lasts_until_its_last_holder_lets_go() {
        let holds = PurgeHolds::default();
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
