//! The introduction of nodes to each other, and the exclusion of a node that is not accepted.
//!
//! A node whose disk was rolled back has forgotten votes it gave and entries it acknowledged. If it
//! took part again, writes acknowledged with its help could be lost. It cannot detect this by
//! itself, so its peers must. After every start a node introduces itself to all nodes it knows
//! before it takes part in anything, and both sides of every introduction report the starts of
//! every other node they know. A node that learns of a later start of its own, or that any node
//! refuses, stops: [`PeerVerdict::Refused`] is stored until an operator clears it. Nodes of another
//! copy of the cluster are no witnesses (`identity/copies.rs`).
//!
//! A copy of a disk that was taken while the node ran has the latest start, but has still forgotten
//! everything after the copy. So every frame that a node sends reports how far its journal is
//! durable, which is at least as far as what the frame acknowledges, and introductions report where
//! the journal ended at each of the latest starts. A node whose journal ended before a position
//! that any peer knows is refused as well. The journal never goes back by itself: a torn
//! tail was never durable, and a journal that has lost durable records to damage reports it.
//!
//! The guarantee: a node takes part (votes, acknowledges, leads, serves) only after every node it
//! knows has accepted it or was silent for the patience given to [`Transport::introduce`], and it
//! exchanges nothing with a node that has not accepted it. A start that its disk has forgotten is
//! known, durably, to every node it dealt with in that start, and to every node that was connected
//! to one of those since. What it did in its latest start is known to the same nodes: in memory at
//! once, durably as soon as the connection to it breaks, and every [`STORE_KNOWN`] before that. So
//! a restored copy goes unnoticed only by nodes that lost power themselves within this time of
//! learning what came after the copy. A rolled-back node is refused if any of the others can be
//! reached when it starts, or as soon as one can. Waiting for *all* of them, however long they are
//! silent, would guarantee more, but at too high a price: a cluster with one node down could not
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

use super::inbound::InboundHandler;
use super::silence;
use super::transport::{Inner, Transport};
use super::walls::Reading;
use crate::identity::{IdentityError, Introduction};

/// The version that nodes without version ranges report, and that they require of others.
pub(crate) const PROTOCOL_VERSION: u32 = 1;
/// Wait before a silent node is asked again.
const ASK_AGAIN: Duration = Duration::from_millis(50);
/// Interval at which the reported positions of connected nodes' journals are stored.
const STORE_KNOWN: Duration = Duration::from_secs(10);

/// The other nodes' verdict on this one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum PeerVerdict {
    /// They have not been asked, or have not answered.
    #[default]
    Unknown,
    /// No node that answered objects: this node takes part.
    Accepted,
    /// Its program does not support the version that the cluster is at.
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

    /// Records that the program of this node is too old for the cluster, and why.
    pub(crate) fn outdated(&self, problem: String) {
        self.inner.outdated(problem);
    }

    /// Introduces this node once to whichever nodes are at `addresses`, so that they can refuse it.
    /// It waits for silent ones at most `patience`, and not at all if no process listens there.
    pub async fn introduce_at(&self, addresses: &[String], patience: Duration) {
        let inner = &self.inner;
        let Some((cluster, _)) = inner.identity.membership() else { return };
        let own = &inner.description.peer_address;
        let asked = addresses.iter().filter(|address| *address != own).map(|address| async move {
            let mut client = inner.dial(address)?;
            shake_at(inner, &mut client, address, cluster, NodeId(0)).await.map(drop)
        });
        // The verdict says whether one refuses.
        let _ = holdfast_runtime::timeout(patience, join_all(asked)).await;
    }

    /// Introduces this node to `nodes`, so that it may take part: once all have accepted it, or
    /// once `patience` is over and none has refused it. Later calls report to `nodes` once
    /// more where this node is.
    pub async fn introduce(&self, nodes: &BTreeMap<NodeId, String>, patience: Duration) {
        let inner = &self.inner;
        let own = inner.identity.membership();
        if let Some((cluster, own)) = own {
            let is_peer = |id: NodeId| id != own && !inner.identity.fence().refuses(id);
            let others = nodes.iter().filter(|(id, _)| is_peer(**id));
            let asked = others.map(|(id, address)| inner.accepted_by(cluster, *id, address));
            // A silent node is asked again when the streams to it come up.
            let _ = holdfast_runtime::timeout(patience, join_all(asked)).await;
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

impl Inner {
    /// Introduces this node to the one at `address` until that has accepted it or the verdict is
    /// known, at least once.
    async fn accepted_by(self: &Arc<Self>, cluster: ClusterId, node: NodeId, address: &str) {
        let Ok(mut client) = self.dial_promptly(address) else { return };
        loop {
            match shake_at(self, &mut client, address, cluster, node).await {
                Ok(_) => return,
                Err(problem) => tracing::debug!(%node, problem, "not introduced"),
            }
            holdfast_runtime::sleep(ASK_AGAIN).await;
            if *self.verdict.borrow() != PeerVerdict::Unknown {
                return;
            }
        }
    }

    /// Returns once this node may take part; never returns if it is refused.
    pub(super) async fn accepted(&self) {
        let mut verdict = self.verdict.subscribe();
        if verdict.wait_for(|verdict| *verdict == PeerVerdict::Accepted).await.is_err() {
            std::future::pending().await
        }
    }

    /// Returns why nothing in `response` counts, if it is from a node that was declared lost.
    pub(super) fn lost_responder(&self, response: &HandshakeResponse) -> Option<String> {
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

    /// Records that the program of this node is too old for the cluster, and why.
    fn outdated(&self, problem: String) {
        self.verdict.send_if_modified(|verdict| {
            let is_news = matches!(verdict, PeerVerdict::Unknown | PeerVerdict::Accepted);
            if is_news {
                *verdict = PeerVerdict::Outdated(problem);
            }
            is_news
        });
    }

    /// Checks a peer, and stores it unless it is refused.
    pub(super) async fn meet(
        self: &Arc<Self>,
        peer: Introduction,
        heard: Vec<KnownNode>,
    ) -> Result<(), IdentityError> {
        let claims = self.identity.claims(&peer, &heard)?;
        if claims.is_empty() {
            return self.store_peer(peer, heard).await;
        }
        // A peer that is starting may give up before an abandoned address has timed out. So the
        // check outlives the handshake, and the next one finds the peer stored.
        let inner = self.clone();
        let checked = holdfast_runtime::spawn(async move {
            let met = async {
                inner.check_claims(peer.node, claims).await?;
                inner.store_peer(peer, heard).await
            };
            inner.tasks.stop_signal().or(met).await
        });
        let stopping = || Err(IdentityError::Storage("the node is stopping".into()));
        checked.await.ok().flatten().unwrap_or_else(stopping)
    }

    /// Stores a peer and what it knows of other nodes, on a thread that may wait for the disk.
    async fn store_peer(
        &self,
        peer: Introduction,
        heard: Vec<KnownNode>,
    ) -> Result<(), IdentityError> {
        let identity = self.identity.clone();
        let node = peer.node;
        let before = identity.known_addresses();
        let met = self.identity_pool.run_if_room(move || identity.meet(&peer, &heard)).await;
        let met = met.map_err(|e| IdentityError::Storage(e.to_string()))?;
        if let Err(error) = &met
            && self.identity.membership().map(|(_, own)| own) == error.refuses()
        {
            self.refused(node, &error.to_string());
        }
        // A witness that has moved does not introduce itself to a node that it knows as outdated.
        for moved in self.identity.known_addresses().iter().filter(|one| !before.contains(one)) {
            self.node(moved.0).iter().for_each(|node| node.note_address(&moved.1));
        }
        met
    }
}

/// Stores what is known of other nodes: when one is lost, every [`STORE_KNOWN`], and at the end.
pub(super) async fn store_known(inner: Arc<Inner>, stop: Stop) {
    while !stop.is_wanted() {
        let lost = holdfast_runtime::timeout(STORE_KNOWN, inner.lost.notified());
        let _ = stop.or(lost).await;
        let identity = inner.identity.clone();
        let kept = inner.identity_pool.run(move || identity.keep_heard()).await;
        if !matches!(kept, Ok(Ok(()))) {
            tracing::warn!("cannot save the information about other nodes; will retry");
        }
    }
}

/// Adds to a frame how far this node's journal is durable. Call it when the frame is sent: nothing
/// in it was acknowledged later than that.
pub(super) fn signed(frame: Frame, inbound: &dyn InboundHandler) -> Frame {
    Frame { journal_end: inbound.journal_end(), ..frame }
}

/// A stream of frames, each of them [`signed`].
pub(super) struct Signed<S> {
    frames: S,
    inbound: Arc<dyn InboundHandler>,
}

impl<S> Signed<S> {
    pub(super) fn new(frames: S, inbound: Arc<dyn InboundHandler>) -> Self {
        Self { frames, inbound }
    }
}

impl<S: Stream<Item = Frame> + Unpin> Stream for Signed<S> {
    type Item = Frame;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Frame>> {
        let Self { frames, inbound } = &mut *self;
        Pin::new(frames)
            .poll_next(context)
            .map(|frame| frame.map(|frame| signed(frame, &**inbound)))
    }
}

/// As [`shake`], on a new connection to `address`. Unless `to` last ran there, the responder may be
/// the original of a copy that this node has met. An older version would stop if it heard of that.
pub(super) async fn shake_at(
    inner: &Arc<Inner>,
    client: &mut PeerClient<Channel>,
    address: &str,
    cluster: ClusterId,
    to: NodeId,
) -> Result<(HandshakeResponse, Reading), String> {
    if to.0 == 0 || inner.identity.address_of(to).is_some_and(|known| known != address) {
        inner.check_responder(&inner.identify(client, address).await?)?;
    }
    shake(inner, client, cluster, to).await
}

/// Introduces this node to `to` (0: any node) and checks the answer.
///
/// Returns the answer with a reading of the other node's wall clock.
pub(super) async fn shake(
    inner: &Arc<Inner>,
    client: &mut PeerClient<Channel>,
    cluster: ClusterId,
    to: NodeId,
) -> Result<(HandshakeResponse, Reading), String> {
    let before = inner.clock.monotonic();
    let response = client
        .handshake(introduction(inner, to))
        .await
        .map_err(|status| silence::problem(&status))?
        .into_inner();
    let after = inner.clock.monotonic();
    let problem = mismatch(&response, cluster, to).or_else(|| inner.lost_responder(&response));
    if let Some(problem) = problem {
        return Err(problem);
    }
    let peer = inner.responder(&response).ok_or("the store id must be 16 bytes long")?;
    inner.identity.check_witness(&peer, &response.known).map_err(|error| error.to_string())?;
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
    inner.meet(peer, response.known.clone()).await.map_err(|error| error.to_string())?;
    inner.newest_map.fetch_max(response.map_revision, Ordering::Relaxed);
    let reading = Reading::new(before, after, response.wall_ms);
    Ok((response, reading))
}

/// Returns why the node that answered is not node `to` of this cluster; `None` if it is.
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

/// Returns this node's introduction, with what it knows of other nodes.
pub(super) fn introduction(inner: &Inner, to: NodeId) -> HandshakeRequest {
    let membership = inner.identity.membership();
    let announced = inner.versions.announced();
    HandshakeRequest {
        cluster_id: membership.map(|(c, _)| c.to_bytes().to_vec().into()).unwrap_or_default(),
        from_node: membership.map_or(0, |(_, node)| node.0),
        store_id: inner.identity.store().to_bytes().to_vec().into(),
        boot_counter: inner.identity.boot_counter(),
        boot_id: inner.identity.boot_id(),
        to_node: to.0,
        protocol_version: PROTOCOL_VERSION,
        peer_address: inner.description.peer_address.clone(),
        wall_ms: wall_ms(inner),
        known: inner.identity.known(),
        starts: inner.identity.starts(),
        oldest_version: announced.oldest,
        newest_version: announced.newest,
        cluster_version: announced.cluster,
    }
}

pub(super) fn wall_ms(inner: &Inner) -> u64 {
    millis(inner.clock.wall())
}
