//! The handshake by which nodes introduce themselves, and exclude a node that has lost data.
//!
//! A node whose disk was rolled back has forgotten its votes and the entries that it acknowledged.
//! If it participated again, acknowledged writes could be lost. It cannot detect this by itself, so
//! its peers must.
//!
//! A *start* is one run of a node's process. After every start, a node introduces itself to all
//! nodes it knows before it participates in anything. Both sides report the latest start of every
//! node they know. A node stops if it learns of a later start of its own, or if any peer refuses
//! it. [`PeerVerdict::Refused`] is stored until an operator clears it. Reports from a clone of the
//! cluster, which runs on copies of its data directories, do not count (`identity/clones.rs`).
//!
//! A copy of a running node's disk has the latest start, but lacks later writes. So every frame (a
//! batch of messages between nodes) carries the position up to which the sender's journal (its
//! write-ahead log) is durable, which covers all that the frame acknowledges. A handshake reports
//! where the journal ended at each recent start. A node whose journal ended before a position that
//! any peer knows is refused too. The journal never goes back by itself: a torn tail was never
//! durable, and a journal that has lost durable records to corruption reports that.
//!
//! Example: B acknowledges a write to A in a frame with position 900. B is then restored from a
//! volume snapshot that ends at 850. Its next handshake reports 850, so A refuses it.
//!
//! Guarantees:
//! * A node participates (votes, acknowledges, leads, serves) only after every node it knows has
//!   accepted it, or was unreachable for the timeout of [`Transport::introduce`]. It exchanges
//!   nothing with a node that has not accepted it.
//! * A start is known durably to every node that the node dealt with during that start, and to
//!   every node that has been connected to one of those since.
//! * The same nodes know its latest journal position: in memory at once, and durably every
//!   [`STORE_INTERVAL`] and as soon as the connection breaks. A node misses a rollback only if it
//!   lost power itself within that interval of learning the position.
//!
//! So a rolled-back node is refused as soon as it reaches any of these nodes. Waiting for *all*
//! peers without a timeout would guarantee more, but a cluster with one node down could then not
//! restart another.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::Stream;
use futures_util::future::join_all;
use holdfast_cluster::versions::AnnouncedVersions;
use holdfast_model::{ClusterId, NodeId, millis};
use holdfast_runtime::Stop;
use holdfast_wire::peer::v1::peer_client::PeerClient;
use holdfast_wire::peer::v1::{Frame, HandshakeRequest, HandshakeResponse};
use holdfast_wire::system::v1::KnownNode;
use tokio::sync::watch;
use tonic::transport::Channel;

use super::clock_offset::ClockReading;
use super::inbound::InboundHandler;
use super::timeouts;
use super::transport::{Transport, TransportState};
use crate::identity::{IdentityError, ReportedIdentity};

/// The fixed protocol version in a handshake. Old releases, which announce no interval of supported
/// versions, require exactly this one.
pub(crate) const PROTOCOL_VERSION: u32 = 1;
/// Delay before a failed handshake is retried.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Interval at which the reported positions of connected nodes' journals are stored.
const STORE_INTERVAL: Duration = Duration::from_secs(10);

/// The other nodes' verdict on this one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum PeerVerdict {
    /// They have not been asked, or have not responded.
    #[default]
    Unknown,
    /// No node that responded has objected, so this node participates.
    Accepted,
    /// This binary does not support the cluster's version.
    Outdated(String),
    /// Another node knows that this node's data was lost or rolled back; the text names that node
    /// and the reason. Final for this process.
    Refused(String),
}

impl Transport {
    /// Returns the other nodes' verdict on this one, now and as it changes.
    pub fn verdict(&self) -> watch::Receiver<PeerVerdict> {
        self.inner.verdict.subscribe()
    }

    /// Records that this binary is too old for the cluster, and why.
    pub(crate) fn outdated(&self, problem: String) {
        self.inner.outdated(problem);
    }

    /// Introduces this node once to whichever nodes are at `addresses`, so that they can refuse it.
    /// It waits at most `wait_max` for a response, and not at all if no process listens there.
    pub async fn introduce_at(&self, addresses: &[String], wait_max: Duration) {
        let inner = &self.inner;
        let Some((cluster, _)) = inner.identity.membership() else { return };
        let own = &inner.description.peer_address;
        let handshakes =
            addresses.iter().filter(|address| *address != own).map(|address| async move {
                let mut client = inner.dial(address)?;
                handshake_at(inner, &mut client, address, cluster, NodeId(0)).await.map(drop)
            });
        // A refusal is recorded in the verdict.
        let _ = holdfast_runtime::timeout(wait_max, join_all(handshakes)).await;
    }

    /// Introduces this node to `nodes`. It may participate once all have accepted it, or once
    /// `wait_max` has passed and none has refused it. Later calls send this node's address again.
    pub async fn introduce(&self, nodes: &BTreeMap<NodeId, String>, wait_max: Duration) {
        let inner = &self.inner;
        let own = inner.identity.membership();
        if let Some((cluster, own)) = own {
            // The fence lists the nodes that a disaster recovery has declared lost.
            let is_peer = |id: NodeId| id != own && !inner.identity.fence().is_declared_lost(id);
            let others = nodes.iter().filter(|(id, _)| is_peer(**id));
            let handshakes =
                others.map(|(id, address)| inner.handshake_until_accepted(cluster, *id, address));
            // An unreachable node is asked again when the streams to it are opened.
            let _ = holdfast_runtime::timeout(wait_max, join_all(handshakes)).await;
        }
        inner.verdict.send_if_modified(|verdict| {
            let is_open = *verdict == PeerVerdict::Unknown;
            if is_open {
                *verdict = PeerVerdict::Accepted;
            }
            is_open
        });
    }
}

impl TransportState {
    /// Introduces this node to the one at `address` until that has accepted it or the verdict is
    /// known, at least once.
    async fn handshake_until_accepted(
        self: &Arc<Self>,
        cluster: ClusterId,
        node: NodeId,
        address: &str,
    ) {
        let Ok(mut client) = self.dial_fail_fast(address) else { return };
        loop {
            match handshake_at(self, &mut client, address, cluster, node).await {
                Ok(_) => return,
                Err(problem) => tracing::debug!(%node, problem, "not introduced"),
            }
            holdfast_runtime::sleep(RETRY_DELAY).await;
            if *self.verdict.borrow() != PeerVerdict::Unknown {
                return;
            }
        }
    }

    /// Returns once this node may participate; never returns if it is refused.
    pub(super) async fn accepted(&self) {
        let mut verdict = self.verdict.subscribe();
        if verdict.wait_for(|verdict| *verdict == PeerVerdict::Accepted).await.is_err() {
            std::future::pending().await
        }
    }

    /// Returns the reason to ignore `response`, if a recovery has declared its sender lost.
    pub(super) fn declared_lost_reason(&self, response: &HandshakeResponse) -> Option<String> {
        let is_member = ClusterId::from_bytes(&response.cluster_id) == Some(self.cluster());
        self.identity.fence().refusal(NodeId(response.node_id)).filter(|_| is_member)
    }

    /// Records that `by` refuses this node.
    fn refused(&self, by: NodeId, problem: &str) {
        self.verdict.send_if_modified(|verdict| {
            let is_first = !matches!(verdict, PeerVerdict::Refused(_));
            if is_first {
                *verdict =
                    PeerVerdict::Refused(format!("node {} refused this node: {problem}", by.0));
            }
            is_first
        });
    }

    /// Records that this binary is too old for the cluster, and why.
    fn outdated(&self, problem: String) {
        self.verdict.send_if_modified(|verdict| {
            let is_changed = matches!(verdict, PeerVerdict::Unknown | PeerVerdict::Accepted);
            if is_changed {
                *verdict = PeerVerdict::Outdated(problem);
            }
            is_changed
        });
    }

    /// Checks a peer, and stores it unless it is refused.
    pub(super) async fn admit_peer(
        self: &Arc<Self>,
        peer: ReportedIdentity,
        peer_records: Vec<KnownNode>,
    ) -> Result<(), IdentityError> {
        let starts_to_verify = self.identity.starts_to_verify(&peer, &peer_records)?;
        if starts_to_verify.is_empty() {
            return self.store_peer(peer, peer_records).await;
        }
        // A peer that is starting may give up before an abandoned address has timed out. So the
        // check outlives the handshake, and the next one finds the peer stored.
        let inner = self.clone();
        let checked = holdfast_runtime::spawn(async move {
            let admitted = async {
                inner.verify_starts(peer.node, starts_to_verify).await?;
                inner.store_peer(peer, peer_records).await
            };
            inner.tasks.stop_signal().or(admitted).await
        });
        let stopping = || Err(IdentityError::Storage("the node is stopping".into()));
        checked.await.ok().flatten().unwrap_or_else(stopping)
    }

    /// Stores a peer and what it knows of other nodes, on a thread that may wait for the disk.
    async fn store_peer(
        &self,
        peer: ReportedIdentity,
        peer_records: Vec<KnownNode>,
    ) -> Result<(), IdentityError> {
        let identity = self.identity.clone();
        let node = peer.node;
        let before = identity.known_addresses();
        let admitted =
            self.identity_pool.try_run(move || identity.admit_peer(&peer, &peer_records)).await;
        let admitted = admitted.map_err(|e| IdentityError::Storage(e.to_string()))?;
        if let Err(error) = &admitted
            && self.identity.membership().map(|(_, own)| own) == error.refused_node()
        {
            self.refused(node, &error.to_string());
        }
        // A peer that has moved does not introduce itself to a node that it knows as outdated, so
        // addresses that were learned second-hand are tried too.
        for moved in self.identity.known_addresses().iter().filter(|one| !before.contains(one)) {
            self.node(moved.0).iter().for_each(|node| node.note_address(&moved.1));
        }
        admitted
    }
}

/// Stores the records of other nodes: when one is lost, every [`STORE_INTERVAL`], and at shutdown.
pub(super) async fn persist_peer_records(inner: Arc<TransportState>, stop: Stop) {
    while !stop.is_wanted() {
        let lost = holdfast_runtime::timeout(STORE_INTERVAL, inner.peer_unreachable.notified());
        let _ = stop.or(lost).await;
        let identity = inner.identity.clone();
        let kept = inner.identity_pool.run(move || identity.persist_journal_ends()).await;
        if !matches!(kept, Ok(Ok(()))) {
            tracing::warn!("cannot save the information about other nodes; will retry");
        }
    }
}

/// Adds to a frame how far this node's journal is durable. Call it when the frame is sent, so that
/// the position covers everything that the frame acknowledges.
pub(super) fn with_journal_end(frame: Frame, inbound: &dyn InboundHandler) -> Frame {
    Frame { journal_end: inbound.journal_end(), ..frame }
}

/// A stream that applies [`with_journal_end`] to each frame.
pub(super) struct WithJournalEnd<S> {
    frames: S,
    inbound: Arc<dyn InboundHandler>,
}

impl<S> WithJournalEnd<S> {
    pub(super) fn new(frames: S, inbound: Arc<dyn InboundHandler>) -> Self {
        Self { frames, inbound }
    }
}

impl<S: Stream<Item = Frame> + Unpin> Stream for WithJournalEnd<S> {
    type Item = Frame;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Frame>> {
        let Self { frames, inbound } = &mut *self;
        Pin::new(frames)
            .poll_next(context)
            .map(|frame| frame.map(|frame| with_journal_end(frame, &**inbound)))
    }
}

/// Like [`handshake`], on a new connection to `address`. Unless `to` last ran there, the responder
/// is probed anonymously first. It may be the original of a clone that this node knows, and an
/// older version would stop if it heard of that clone.
pub(super) async fn handshake_at(
    inner: &Arc<TransportState>,
    client: &mut PeerClient<Channel>,
    address: &str,
    cluster: ClusterId,
    to: NodeId,
) -> Result<(HandshakeResponse, ClockReading), String> {
    if to.0 == 0 || inner.identity.address_of(to).is_some_and(|known| known != address) {
        inner.check_responder(&inner.probe_identity(client, address).await?)?;
    }
    handshake(inner, client, cluster, to).await
}

/// Introduces this node to `to` (0: any node) and checks the response.
///
/// Returns the response with a reading of the other node's wall clock.
pub(super) async fn handshake(
    inner: &Arc<TransportState>,
    client: &mut PeerClient<Channel>,
    cluster: ClusterId,
    to: NodeId,
) -> Result<(HandshakeResponse, ClockReading), String> {
    let before = inner.clock.monotonic();
    let response = client
        .handshake(introduction(inner, to))
        .await
        .map_err(|status| timeouts::error_message(&status))?
        .into_inner();
    let after = inner.clock.monotonic();
    let problem =
        mismatch(&response, cluster, to).or_else(|| inner.declared_lost_reason(&response));
    if let Some(problem) = problem {
        return Err(problem);
    }
    let peer = inner.responder(&response).ok_or("the store id must be 16 bytes long")?;
    inner.identity.check_trusted(&peer, &response.known).map_err(|error| error.to_string())?;
    if let Some(problem) = inner.versions.mismatch(AnnouncedVersions::from(&response)) {
        if inner.versions.outdated(response.cluster_version).is_some() {
            inner.outdated(problem.clone());
        }
        return Err(problem);
    }
    if !response.refusal.is_empty() {
        inner.refused(peer.node, &response.refusal);
        return Err(response.refusal);
    }
    inner.admit_peer(peer, response.known.clone()).await.map_err(|error| error.to_string())?;
    inner.newest_map.fetch_max(response.map_revision, Ordering::Relaxed);
    let reading = ClockReading::new(before, after, response.wall_ms);
    Ok((response, reading))
}

/// Returns why the responder is not node `to` of this cluster; `None` if it is.
pub(super) fn mismatch(
    response: &HandshakeResponse,
    cluster: ClusterId,
    to: NodeId,
) -> Option<String> {
    if response.cluster_id.is_empty() {
        return Some(format!(
            "the node at the address of node {} has an empty data directory",
            to.0
        ));
    }
    let theirs = ClusterId::from_bytes(&response.cluster_id).unwrap_or_default();
    if theirs != cluster {
        return Some(format!(
            "it belongs to cluster {theirs}, but this node belongs to cluster {cluster}"
        ));
    }
    (to.0 != 0 && response.node_id != to.0)
        .then(|| format!("node {} is responding at the address of node {}", response.node_id, to.0))
}

/// Returns this node's handshake request, with what it knows of other nodes.
pub(super) fn introduction(inner: &TransportState, to: NodeId) -> HandshakeRequest {
    let membership = inner.identity.membership();
    let announced = inner.versions.announced();
    HandshakeRequest {
        cluster_id: membership.map(|(c, _)| c.to_bytes().to_vec().into()).unwrap_or_default(),
        from_node: membership.map_or(0, |(_, node)| node.0),
        store_id: inner.identity.store_id().to_bytes().to_vec().into(),
        boot_counter: inner.identity.boot_counter(),
        boot_id: inner.identity.boot_id(),
        to_node: to.0,
        protocol_version: PROTOCOL_VERSION,
        peer_address: inner.description.peer_address.clone(),
        wall_ms: wall_ms(inner),
        known: inner.identity.known_nodes(),
        starts: inner.identity.starts(),
        oldest_version: announced.oldest,
        newest_version: announced.newest,
        cluster_version: announced.cluster,
    }
}

pub(super) fn wall_ms(inner: &TransportState) -> u64 {
    millis(inner.clock.wall())
}
