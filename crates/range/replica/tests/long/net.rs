//! A network of function calls: every message takes a millisecond or more, links can be cut.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use holdfast_env::Clock;
use holdfast_env::lock::Mutex;
use holdfast_model::{ClusterId, NodeId, RangeId, ReplicaId};
use holdfast_replica::{
    Error, PeerAddress, PeerError, Peers, Replica, SESSION_REQUESTS_MAX, Session, SnapshotPermit,
    SnapshotSource,
};
use holdfast_runtime::{sleep, spawn, timeout};
use holdfast_wire::peer::v1 as peer;
use tokio::sync::mpsc;

const LATENCY: Duration = Duration::from_millis(1);
/// Answers of a session that may be on their way.
const SESSION_RESPONSES_MAX: usize = 64;
/// Time for which a caller waits for a missing answer.
const PATIENCE: Duration = Duration::from_secs(5);
/// Bytes of a snapshot that are sent together.
pub const SNAPSHOT_CHUNK: usize = 1 << 10;
const SNAPSHOT_PAUSE: Duration = Duration::from_micros(100);

/// The network of one test.
#[derive(Default)]
pub struct Net {
    replicas: Mutex<BTreeMap<ReplicaId, Replica>>,
    cut: Mutex<BTreeSet<(NodeId, NodeId)>>,
    /// Nodes that can send but receive nothing.
    deaf: Mutex<BTreeSet<NodeId>>,
    /// Additional delay of every message.
    pub delay: Mutex<Duration>,
    /// Time that each sync of the journal takes on these nodes.
    pub sync_times: Arc<Mutex<BTreeMap<NodeId, Duration>>>,
    pub walls: Mutex<Walls>,
    /// Additional delay of entries to these nodes; all other messages are as quick as ever.
    pub slow_entries: Mutex<BTreeMap<NodeId, Duration>>,
    /// Requests of replication sessions.
    pub appends: AtomicUsize,
    /// Sessions whose leader still waits for responses.
    pub sessions: AtomicUsize,
    pub heartbeats: AtomicUsize,
    pub urgent_heartbeats: AtomicUsize,
    /// Requests for votes and pre-votes.
    pub votes: AtomicUsize,
    /// Nodes that the next request to take over does not reach.
    pub lost_transfers: Mutex<BTreeSet<NodeId>>,
    /// Nodes that the next heartbeat does not reach.
    pub lost_heartbeats: Mutex<BTreeSet<NodeId>>,
    /// Time for which heartbeats wait for those of other ranges, unless they are urgent.
    pub heartbeat_batch: Mutex<Duration>,
    /// Nodes of a release that knows neither shared heartbeats nor the runs of a log.
    pub old: Mutex<BTreeSet<NodeId>>,
    pub read_indexes: AtomicUsize,
    /// Requests to confirm a leader from published votes.
    pub confirmations: AtomicUsize,
    /// Additional delay of their responses.
    pub slow_confirmations: Mutex<Duration>,
    /// Whether they fail, so that every read needs a round.
    pub refuses_confirmations: AtomicBool,
    /// The number of ranges that the nodes which boot from now on keep awake.
    pub awake_ranges: AtomicUsize,
    /// Additional delay of the next answer with a read index.
    pub slow_read_index: Mutex<Option<Duration>>,
    pub snapshots: AtomicUsize,
    /// Number of requests for a turn to send a snapshot.
    pub snapshot_turns: AtomicUsize,
    /// Whether the turn of no snapshot comes.
    pub stuck_turns: AtomicBool,
    /// Whether each snapshot waits a millisecond for its permit, as if other ranges competed.
    pub contended_permits: AtomicBool,
    /// Whether offered snapshots never arrive.
    pub stuck_snapshots: AtomicBool,
    /// Bytes of snapshots that have arrived, and the number that may still arrive
    /// before the transfer breaks.
    pub snapshot_bytes: AtomicUsize,
    pub breaks_after: Mutex<Option<usize>>,
    /// Number of transfers that were broken this way.
    pub breaks: AtomicUsize,
}

/// The wall time on which the nodes agree.
#[derive(Clone, Copy, Default)]
pub enum Walls {
    /// Each node's own.
    #[default]
    Agree,
    /// So much earlier than that.
    Behind(Duration),
    Disagree,
}

impl Net {
    pub fn attach(&self, replica: &Replica) {
        self.replicas.lock().insert(replica.options().replica, replica.clone());
    }

    pub fn detach(&self, replica: ReplicaId) {
        self.replicas.lock().remove(&replica);
    }

    /// Cuts or heals both directions between two nodes.
    pub fn set_link(&self, a: NodeId, b: NodeId, up: bool) {
        let mut cut = self.cut.lock();
        for link in [(a, b), (b, a)] {
            match up {
                true => cut.remove(&link),
                false => cut.insert(link),
            };
        }
    }

    /// Refuses the requests of `from` to `to`; those of `to` are still answered.
    pub fn cut_requests(&self, from: NodeId, to: NodeId) {
        self.cut.lock().insert((from, to));
    }

    /// Leaves out of a request what a node of an earlier release does not send.
    fn as_sent_by(&self, node: NodeId, request: &mut peer::AppendRequest) {
        if self.old.lock().contains(&node) {
            request.runs.clear();
        }
    }

    /// Makes all messages to `id` disappear from now on, without an error.
    pub fn deafen(&self, id: NodeId) {
        self.deaf.lock().insert(id);
    }

    fn has_only_rounds(&self) -> bool {
        self.refuses_confirmations.load(Ordering::Relaxed) || !self.old.lock().is_empty()
    }

    fn is_deaf(&self, id: NodeId) -> bool {
        self.deaf.lock().contains(&id)
    }

    pub fn round_trip(&self) -> Duration {
        2 * self.latency()
    }

    /// Returns the time that a message takes.
    fn latency(&self) -> Duration {
        LATENCY + *self.delay.lock()
    }

    /// Counts bytes of a snapshot, unless the transfer must break before them.
    fn take(&self, bytes: usize) -> Result<(), Error> {
        if let Some(left) = &mut *self.breaks_after.lock() {
            let Some(rest) = left.checked_sub(bytes) else {
                self.breaks.fetch_add(1, Ordering::Relaxed);
                return Err(Error::Stopped("the connection broke".into()));
            };
            *left = rest;
        }
        self.snapshot_bytes.fetch_add(bytes, Ordering::Relaxed);
        Ok(())
    }

    fn is_up(&self, from: NodeId, to: NodeId) -> bool {
        !self.cut.lock().contains(&(from, to))
    }

    fn reach(&self, from: NodeId, to: &PeerAddress) -> Result<Replica, PeerError> {
        let replica = self.replicas.lock().get(&to.to).cloned();
        let unreachable = || PeerError::Unreachable(format!("{} is not there", to.to));
        let replica = replica.filter(|_| self.is_up(from, to.node)).ok_or_else(unreachable)?;
        assert_eq!(replica.options().node, to.node, "a replica is asked for where it lives");
        assert_eq!(replica.options().range, to.range);
        Ok(replica)
    }
}

/// One node's end of the network. It does not keep the network alive: the network keeps the
/// replicas alive, and they keep their ends.
pub struct End {
    net: Weak<Net>,
    node: NodeId,
    clock: Arc<dyn Clock>,
}

impl End {
    pub fn of(net: &Arc<Net>, node: NodeId, clock: Arc<dyn Clock>) -> Self {
        Self { net: Arc::downgrade(net), node, clock }
    }

    /// Returns a function that reports how long a sync of this node takes.
    pub fn sync_time(&self) -> impl Fn() -> Duration + Send + use<> {
        let (times, node) = (self.net().unwrap().sync_times.clone(), self.node);
        move || times.lock().get(&node).copied().unwrap_or_default()
    }

    pub fn awake_ranges(&self) -> usize {
        self.net().unwrap().awake_ranges.load(Ordering::Relaxed)
    }

    fn net(&self) -> Result<Arc<Net>, PeerError> {
        self.net.upgrade().ok_or_else(|| PeerError::Unreachable("there is no network".into()))
    }

    /// Calls `serve` on the replica at `to` after one latency, and returns its answer
    /// after another.
    fn call<T, F>(
        &self,
        to: &PeerAddress,
        serve: impl FnOnce(Replica) -> F + Send + 'static,
    ) -> BoxFuture<'static, Result<T, PeerError>>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Error>> + Send + 'static,
    {
        let (net, node, to) = (self.net(), self.node, *to);
        Box::pin(async move {
            let net = net?;
            net.reach(node, &to)?;
            sleep(net.latency()).await;
            if net.is_deaf(to.node) {
                sleep(PATIENCE).await;
                return Err(PeerError::Timeout);
            }
            let replica = net.reach(node, &to)?;
            let answer = serve(replica).await.map_err(|e| PeerError::Refused(e.to_string()))?;
            sleep(net.latency()).await;
            if net.is_deaf(node) {
                sleep(PATIENCE).await;
                return Err(PeerError::Timeout);
            }
            net.reach(node, &to)?;
            Ok(answer)
        })
    }
}

impl Peers for End {
    fn open_session(&self, to: &PeerAddress) -> Result<Session, PeerError> {
        let net = self.net()?;
        let replica = net.reach(self.node, to)?;
        let (requests, mut outgoing) =
            mpsc::channel::<Box<peer::AppendRequest>>(SESSION_REQUESTS_MAX);
        let (incoming, accepted) = mpsc::channel(SESSION_REQUESTS_MAX);
        let (answers, responses) = mpsc::channel(SESSION_RESPONSES_MAX);
        let mut session = replica.handle_session(accepted);
        let (answered, mut served) = mpsc::channel(SESSION_RESPONSES_MAX);
        // Apart from the way back: the replica takes requests only while its answers are read.
        spawn(async move {
            while let Some(answer) = session.next().await {
                if answered.send(answer).await.is_err() {
                    return;
                }
            }
        });
        let (node, to) = (self.node, *to);
        let (counted, reader) = (net.clone(), answers.clone());
        let (open, closed) = tokio::sync::oneshot::channel::<()>();
        counted.sessions.fetch_add(1, Ordering::Relaxed);
        spawn(async move {
            tokio::select! {
                () = reader.closed() => {}
                _ = closed => {}
            }
            counted.sessions.fetch_sub(1, Ordering::Relaxed);
        });
        let (there, back) = (net.clone(), net);
        spawn(async move {
            while let Some(mut request) = outgoing.recv().await {
                there.as_sent_by(node, &mut request);
                there.appends.fetch_add(1, Ordering::Relaxed);
                let more = there.slow_entries.lock().get(&to.node).copied().unwrap_or_default();
                sleep(there.latency() + more).await;
                if there.is_deaf(to.node) {
                    continue;
                }
                if there.reach(node, &to).is_err() || incoming.send(request).await.is_err() {
                    return;
                }
            }
            // The end of the session does not reach a deaf node either.
            if there.is_deaf(to.node) {
                sleep(Duration::from_secs(600)).await;
            }
        });
        spawn(async move {
            let _open = open;
            while let Some(answer) = served.recv().await {
                sleep(back.latency()).await;
                if back.is_deaf(node) {
                    continue;
                }
                let answer = back.reach(node, &to).map(|_| answer);
                let broken = answer.is_err();
                if answers.send(answer).await.is_err() || broken {
                    return;
                }
            }
        });
        Ok(Session { requests, responses })
    }

    fn heartbeat(
        &self,
        to: &PeerAddress,
        mut request: peer::AppendRequest,
        urgent: bool,
    ) -> BoxFuture<'static, Result<peer::AppendResponse, PeerError>> {
        let mut batch = Duration::ZERO;
        if let Ok(net) = self.net() {
            net.as_sent_by(self.node, &mut request);
            net.heartbeats.fetch_add(1, Ordering::Relaxed);
            net.urgent_heartbeats.fetch_add(usize::from(urgent), Ordering::Relaxed);
            batch = *net.heartbeat_batch.lock();
            if net.lost_heartbeats.lock().remove(&to.node) {
                return Box::pin(async {
                    sleep(PATIENCE).await;
                    Err(PeerError::Timeout)
                });
            }
        }
        let sent =
            self.call(to, move |replica| async move { replica.handle_heartbeat(request).await });
        if urgent || batch.is_zero() {
            return sent;
        }
        Box::pin(async move {
            sleep(batch).await;
            sent.await
        })
    }

    /// There is one range, so the message has one part.
    fn shared_heartbeat(
        &self,
        node: NodeId,
        request: peer::SharedHeartbeat,
    ) -> BoxFuture<'static, Result<peer::SharedHeartbeatResponse, PeerError>> {
        let (from, shared) = (self.node, request.ranges[0]);
        let to = PeerAddress {
            cluster: ClusterId(9),
            range: RangeId(shared.range_id),
            from: ReplicaId(shared.from_replica),
            to: ReplicaId(shared.to_replica),
            node,
        };
        let is_old = self.net().is_ok_and(|net| net.old.lock().contains(&node));
        self.call(&to, move |replica| async move {
            if is_old {
                sleep(PATIENCE).await;
                return Err(Error::Stopped("it does not answer".into()));
            }
            let is_accepted = replica.accept_shared_heartbeat(from, shared);
            let refused = [shared.range_id].into_iter().filter(|_| !is_accepted);
            Ok(peer::SharedHeartbeatResponse { refused_range_ids: refused.collect() })
        })
    }

    fn vote(
        &self,
        to: &PeerAddress,
        request: peer::VoteRequest,
        limit: Duration,
    ) -> BoxFuture<'static, Result<peer::VoteResponse, PeerError>> {
        if let Some(net) = self.net.upgrade() {
            net.votes.fetch_add(1, Ordering::Relaxed);
        }
        let sent = self.call(to, move |replica| async move { replica.handle_vote(request).await });
        Box::pin(async move { timeout(limit, sent).await.unwrap_or(Err(PeerError::Timeout)) })
    }

    fn transfer(
        &self,
        to: &PeerAddress,
        request: peer::TransferLeader,
        _: Duration,
    ) -> BoxFuture<'static, Result<peer::TransferResponse, PeerError>> {
        let is_lost = self.net().is_ok_and(|net| net.lost_transfers.lock().remove(&to.node));
        self.call(to, move |replica| async move {
            if is_lost {
                sleep(PATIENCE).await;
                return Err(Error::Stopped("it does not answer".into()));
            }
            replica.handle_transfer(request).await
        })
    }

    fn read_index(
        &self,
        to: &PeerAddress,
        _: Duration,
    ) -> BoxFuture<'static, Result<peer::ReadIndexResponse, PeerError>> {
        let mut late = Duration::ZERO;
        if let Ok(net) = self.net() {
            net.read_indexes.fetch_add(1, Ordering::Relaxed);
            late = net.slow_read_index.lock().take().unwrap_or_default();
        }
        let from = to.from;
        self.call(to, move |replica| async move {
            let answer = replica.handle_read_index(from).await;
            sleep(late).await;
            Ok(answer)
        })
    }

    /// There is one range, so the request has one part.
    fn confirm_leaders(
        &self,
        node: NodeId,
        request: peer::ConfirmRequest,
        limit: Duration,
    ) -> BoxFuture<'static, Result<peer::ConfirmResponse, PeerError>> {
        let Some(net) = self.net().ok().filter(|net| !net.has_only_rounds()) else {
            return Box::pin(async {
                Err(PeerError::Unreachable("only rounds are served".into()))
            });
        };
        net.confirmations.fetch_add(1, Ordering::Relaxed);
        let late = net.slow_read_index.lock().take().unwrap_or(*net.slow_confirmations.lock());
        let range = request.ranges[0];
        let (from, to) = (ReplicaId(0), ReplicaId(range.to_replica));
        let to =
            PeerAddress { cluster: ClusterId(9), range: RangeId(range.range_id), from, to, node };
        let sent = self.call(&to, move |replica| async move {
            let results = vec![replica.confirm_leader(&range)];
            sleep(late).await;
            Ok(peer::ConfirmResponse { results })
        });
        Box::pin(async move { timeout(limit, sent).await.unwrap_or(Err(PeerError::Timeout)) })
    }

    fn is_connected(&self, node: NodeId) -> bool {
        let is_there = |net: &Net| net.replicas.lock().values().any(|r| r.options().node == node);
        self.net().is_ok_and(|net| net.is_up(self.node, node) && is_there(&net))
    }

    fn round_trip(&self, node: NodeId) -> Duration {
        self.net().ok().filter(|_| node != self.node).map_or(Duration::ZERO, |net| net.round_trip())
    }

    fn acquire_snapshot_permit(&self) -> BoxFuture<'static, SnapshotPermit> {
        let net = self.net.clone();
        if let Some(net) = net.upgrade() {
            net.snapshot_turns.fetch_add(1, Ordering::Relaxed);
        }
        Box::pin(async move {
            while net.upgrade().is_some_and(|net| net.stuck_turns.load(Ordering::Relaxed)) {
                sleep(SNAPSHOT_PAUSE * 1_000).await;
            }
            if net.upgrade().is_some_and(|net| net.contended_permits.load(Ordering::Relaxed)) {
                sleep(Duration::from_millis(1)).await;
            }
            SnapshotPermit::default()
        })
    }

    fn send_snapshot(
        &self,
        to: &PeerAddress,
        header: peer::SnapshotHeader,
        mut source: Box<dyn SnapshotSource>,
    ) -> BoxFuture<'static, Result<peer::SnapshotResult, PeerError>> {
        let net = self.net();
        self.call(to, move |replica| async move {
            let net = net.map_err(|e| Error::Stopped(e.to_string()))?;
            net.snapshots.fetch_add(1, Ordering::Relaxed);
            source.resume(replica.offer_snapshot(&header).await?.files);
            while net.stuck_snapshots.load(Ordering::Relaxed) {
                sleep(SNAPSHOT_PAUSE * 1_000).await;
            }
            let mut receiver = replica.begin_snapshot(&header).await?;
            let unreadable = |e: std::io::Error| Error::Stopped(e.to_string());
            while let Some(chunk) = source.next_chunk(SNAPSHOT_CHUNK).map_err(unreadable)? {
                net.take(chunk.bytes.len())?;
                receiver.write(&chunk)?;
                sleep(SNAPSHOT_PAUSE).await;
            }
            receiver.finish().await
        })
    }

    fn agreed_wall(&self) -> Option<Duration> {
        match self.net().map(|net| *net.walls.lock()).unwrap_or_default() {
            Walls::Agree => Some(self.clock.wall()),
            Walls::Behind(by) => Some(self.clock.wall() - by),
            Walls::Disagree => None,
        }
    }
}
