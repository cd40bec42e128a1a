//! The gRPC service on the peer port, which serves the requests of other nodes.
//!
//! A peer first calls `handshake`, in which both nodes check each other's identity and history. It
//! then calls `exchange` to open the streams that carry Raft messages and forwarded operations. The
//! other methods check the sender, and delegate to the replicas, the request router or the
//! cluster's control loops. A *reactor* is a thread that runs replicas and connections.
//!
//! The handshake detects a data directory that was wiped, rolled back or copied. A peer reports the
//! random ID of its directory (the *store id*), and a counter and a random *boot id* for each
//! recent start of its process. This node refuses the peer if that contradicts what it remembers,
//! or if a disaster recovery has declared the peer lost.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::stream::{BoxStream, Stream, StreamExt, TryStreamExt};
use holdfast_cluster::PeerRequestHandler;
use holdfast_cluster::versions::AnnouncedVersions;
use holdfast_gateway::ForwardHandler;
use holdfast_model::{ClusterId, NodeId, StoreId};
use holdfast_runtime::net::{self, Listener};
use holdfast_runtime::{Affinity, Tasks};
use holdfast_wire::peer::v1 as wire;
use holdfast_wire::peer::v1::hello::Class;
use holdfast_wire::peer::v1::peer_server::Peer;
use holdfast_wire::v1::{MapResponse, StatusResponse};
use tonic::{Request, Response, Status, Streaming};

use super::introduce::{self, PROTOCOL_VERSION, PeerVerdict};
use super::serve::StreamServer;
use super::snapshot;
use super::transport::{Transport, TransportState};
use super::{link, port};
use crate::identity::ReportedIdentity;

/// A stream whose first frame does not come within this time is closed.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// Shortest interval between two reports of the demands on rate limits to one peer.
const DEMANDS_INTERVAL: Duration = Duration::from_millis(200);

/// The service; one per node, cloned for every reactor.
#[derive(Clone)]
pub struct PeerService {
    /// The state of the transport.
    inner: Arc<TransportState>,
    /// The cluster's control loops.
    system: Arc<dyn PeerRequestHandler>,
    /// The request router, which executes forwarded client operations.
    forward: Arc<dyn ForwardHandler>,
}

impl PeerService {
    /// Creates a service for the transport's node, whose inbound handler must be set.
    pub fn new(
        transport: &Transport,
        system: Arc<dyn PeerRequestHandler>,
        forward: Arc<dyn ForwardHandler>,
    ) -> Self {
        Self { inner: transport.inner.clone(), system, forward }
    }

    /// Serves `listener` on every reactor until the tasks stop.
    pub fn serve(self, listener: Arc<dyn Listener>, tasks: &Tasks) {
        let reactors = self.inner.reactors.clone();
        let storing = introduce::persist_peer_records(self.inner.clone(), tasks.stop_signal());
        tasks.spawn_on(reactors.handle(0), storing);
        for reactor in 0..reactors.len() {
            let listener = Box::new(SharedListener(listener.clone()));
            let served = port::accept(listener, self.clone());
            tasks.spawn_until_stop_on(reactors.handle(reactor), served);
        }
    }

    fn check_cluster(&self, cluster: &[u8]) -> Result<NodeId, Status> {
        let Some((own, node)) = self.inner.identity.membership() else {
            return Err(Status::failed_precondition("this node does not belong to a cluster"));
        };
        let theirs = ClusterId::from_bytes(cluster).unwrap_or_default();
        if theirs != own {
            return Err(Status::failed_precondition(format!(
                "this node belongs to cluster {own}, not to {theirs}"
            )));
        }
        Ok(node)
    }

    /// Checks that no disaster recovery has declared the sender of a request lost.
    fn check_sender(&self, node: u64) -> Result<(), Status> {
        let refusal = self.inner.identity.fence().refusal(NodeId(node));
        refusal.map_or(Ok(()), |refusal| Err(Status::failed_precondition(refusal)))
    }

    fn check_snapshot(&self, header: &wire::SnapshotHeader) -> Result<(), Status> {
        let own = self.check_cluster(&header.cluster_id)?;
        self.check_sender(header.from_node)?;
        if header.to_node == own.0 {
            return Ok(());
        }
        Err(Status::failed_precondition(format!(
            "the request reached the wrong node: this is {own}"
        )))
    }

    /// Checks a node that claims to be of the same cluster, and stores it. Returns why it is
    /// refused, or an empty string if it is accepted.
    async fn check_introduction(&self, request: &wire::HandshakeRequest) -> Result<String, Status> {
        let own = self.check_cluster(&request.cluster_id)?;
        if request.to_node != 0 && request.to_node != own.0 {
            return Err(Status::failed_precondition(format!(
                "the request reached the wrong node: this is {own}, not {}",
                NodeId(request.to_node)
            )));
        }
        let store = StoreId::from_bytes(&request.store_id)
            .ok_or_else(|| Status::invalid_argument("the store id must be 16 bytes long"))?;
        let peer = ReportedIdentity {
            node: NodeId(request.from_node),
            store,
            boot_counter: request.boot_counter,
            boot_id: request.boot_id,
            peer_address: request.peer_address.clone(),
            starts: request.starts.clone(),
        };
        if peer.node == own {
            return Err(Status::failed_precondition(format!(
                "the sender has the same id as this node, {own}"
            )));
        }
        let node = peer.node;
        let lost = self.inner.identity.fence().refusal(node);
        if let Some(reason) = lost.or_else(|| self.system.refusal(node)) {
            return Ok(reason);
        }
        // `known` is what the peer remembers of other nodes.
        match self.inner.admit_peer(peer, request.known.clone()).await {
            Ok(()) => {
                self.inner.note_contact(node);
                if let Ok(node) = self.inner.node(node) {
                    node.note_address(&request.peer_address);
                }
                Ok(String::new())
            }
            Err(error) if error.refused_node() == Some(node) => {
                tracing::error!(%node, %error, "refused to admit the node");
                Ok(error.to_string())
            }
            Err(error) => Err(Status::unavailable(error.to_string())),
        }
    }

    /// Checks that the peers have accepted this node.
    fn check_accepted(&self) -> Result<(), Status> {
        match *self.inner.verdict.borrow() {
            PeerVerdict::Accepted => Ok(()),
            _ => Err(Status::unavailable("this node has not been accepted by its peers yet")),
        }
    }

    fn check_hello(&self, hello: &wire::Hello) -> Result<(NodeId, Class), Status> {
        let own = self.check_cluster(&hello.cluster_id)?;
        if hello.to_node != own.0 {
            return Err(Status::failed_precondition(format!(
                "the request reached the wrong node: this is {own}"
            )));
        }
        self.check_sender(hello.from_node)?;
        let node = NodeId(hello.from_node);
        if !self.inner.identity.has_start(node, &hello.store_id, hello.boot_id) {
            return Err(Status::failed_precondition(
                "the sender has not completed the handshake yet",
            ));
        }
        Ok((node, hello.class()))
    }
}

/// Adds the state of this node to the frames of a peer's primary stream.
struct Reporter {
    inner: Arc<TransportState>,
    forward: Arc<dyn ForwardHandler>,
    /// The time from which a frame may carry the demands on rate limits again.
    demands_due: Duration,
    had_demands: bool,
}

impl Reporter {
    fn new(service: &PeerService) -> Self {
        let (inner, forward) = (service.inner.clone(), service.forward.clone());
        Self { inner, forward, demands_due: Duration::ZERO, had_demands: false }
    }

    fn add_to(&mut self, frame: &mut wire::Frame) {
        frame.reach = Some(self.inner.own_reach());
        frame.over_quota = self.inner.over_quota.load().to_vec();
        let now = self.inner.clock.monotonic();
        if now < self.demands_due {
            return;
        }
        self.demands_due = now + DEMANDS_INTERVAL;
        let keyspaces = self.forward.rate_demands();
        let had_demands = std::mem::replace(&mut self.had_demands, !keyspaces.is_empty());
        if had_demands || self.had_demands {
            frame.rate_demands = Some(wire::RateDemands { keyspaces });
        }
    }
}

type Frames = Pin<Box<dyn Stream<Item = Result<wire::Frame, Status>> + Send>>;

#[tonic::async_trait]
impl Peer for PeerService {
    type ExchangeStream = Frames;
    type ForwardWatchStream = BoxStream<'static, Result<wire::ForwardWatchResponse, Status>>;
    type DigestStream = BoxStream<'static, Result<wire::DigestResponse, Status>>;

    async fn handshake(
        &self,
        request: Request<wire::HandshakeRequest>,
    ) -> Result<Response<wire::HandshakeResponse>, Status> {
        let request = request.into_inner();
        let versions = &self.inner.versions;
        let mismatch = versions.mismatch(AnnouncedVersions::from(&request));
        if let Some(problem) = mismatch.as_ref().filter(|_| request.newest_version == 0) {
            // Only nodes that report no versions get an error. The others see from the response
            // that they are not accepted, and why.
            return Err(Status::failed_precondition(problem.as_str()));
        }
        let membership = self.inner.identity.membership();
        // A caller that belongs to no cluster only asks for this node's identity, and gets it.
        let is_member = !request.cluster_id.is_empty() && membership.is_some();
        let is_member = is_member && mismatch.is_none();
        let refusal =
            if is_member { self.check_introduction(&request).await? } else { String::new() };
        let node_id = membership.map_or(0, |(_, node)| node.0);
        let announced = versions.announced();
        let settings = self.system.bootstrap_settings();
        let expected = settings.expected.map(|cluster| cluster.to_bytes().to_vec().into());
        Ok(Response::new(wire::HandshakeResponse {
            cluster_id: membership.map(|(c, _)| c.to_bytes().to_vec().into()).unwrap_or_default(),
            node_id,
            store_id: self.inner.identity.store_id().to_bytes().to_vec().into(),
            boot_counter: self.inner.identity.boot_counter(),
            boot_id: self.inner.identity.boot_id(),
            protocol_version: PROTOCOL_VERSION,
            wall_ms: introduce::wall_ms(&self.inner),
            reactors: u32::try_from(self.inner.reactors.len()).unwrap_or(1),
            node: Some(holdfast_wire::v1::Node { id: node_id, ..self.inner.description.clone() }),
            map_revision: self.system.map_revision(),
            refusal,
            known: self.inner.identity.known_nodes(),
            is_draining: !self.system.can_lead_more(),
            starts: self.inner.identity.starts(),
            ports: self.inner.ports.get().cloned().unwrap_or_default(),
            oldest_version: announced.oldest,
            newest_version: announced.newest,
            cluster_version: announced.cluster,
            sizes: self.inner.sizes.lock().clone(),
            expected_cluster_id: expected.unwrap_or_default(),
            initial_auth: settings.has_auth,
        }))
    }

    async fn exchange(
        &self,
        request: Request<Streaming<wire::Frame>>,
    ) -> Result<Response<Frames>, Status> {
        let affinity = request.extensions().get::<Affinity>().cloned().unwrap_or_default();
        let mut frames = request.into_inner();
        let first = holdfast_runtime::timeout(HELLO_TIMEOUT, frames.message())
            .await
            .map_err(|_| Status::deadline_exceeded("timed out waiting for the hello message"))??;
        let hello = first
            .and_then(|frame| frame.hello)
            .ok_or_else(|| Status::invalid_argument("a stream must begin with a hello message"))?;
        let (node, class) = self.check_hello(&hello)?;
        self.inner.is_reached.store(true, Ordering::Relaxed);
        let accepted = holdfast_runtime::timeout(HELLO_TIMEOUT, self.inner.accepted()).await;
        accepted
            .map_err(|_| Status::unavailable("this node has not been accepted by its peers yet"))?;
        let inbound = self.inner.inbound.get().cloned();
        let inbound = inbound.ok_or_else(|| Status::unavailable("this node is starting"))?;
        let lane = hello.from_reactor as usize;
        affinity.move_to(self.inner.reactors.handle(lane));
        holdfast_runtime::yield_now().await;
        let mut shedding = (class == Class::Forward).then(|| port::Shedding::new(affinity, lane));
        let own_hello = link::hello(&self.inner, node, lane, class);
        let handlers = (inbound.clone(), self.forward.clone());
        let tracker = self.inner.identity.track_journal_end(node, hello.boot_id);
        let last_contact = link::is_primary(lane, class).then(|| self.inner.note_contact(node));
        let inner = self.inner.clone();
        let frames = frames.map(move |frame| {
            let frame = frame?;
            if inner.identity.fence().is_declared_lost(node) {
                return Err(Status::failed_precondition("the sender was declared lost"));
            }
            tracker.note(frame.journal_end);
            shedding.iter_mut().for_each(|shedding| shedding.update(&inner.reactors));
            last_contact.iter().for_each(|at| at.store(inner.now_ms(), Ordering::Relaxed));
            Ok(frame)
        });
        let ping = self.inner.ping(lane, class);
        let served = StreamServer::new(frames, handlers, node, own_hello, ping);
        let mut reporter = link::is_primary(lane, class).then(|| Reporter::new(self));
        let served = served.map_ok(move |mut frame| {
            reporter.iter_mut().for_each(|reporter| reporter.add_to(&mut frame));
            introduce::with_journal_end(frame, &*inbound)
        });
        // Each stream has its own stop signal, because every poll locks it.
        let stop = self.inner.tasks.child().stop_signal();
        Ok(Response::new(Box::pin(served.take_until(async move { stop.wanted().await }))))
    }

    async fn offer_snapshot(
        &self,
        request: Request<wire::SnapshotHeader>,
    ) -> Result<Response<wire::SnapshotOffer>, Status> {
        let inbound = self.inner.inbound.get().cloned();
        let inbound = inbound.ok_or_else(|| Status::unavailable("this node is starting"))?;
        let header = request.into_inner();
        self.check_snapshot(&header)?;
        let offer = inbound.handle_snapshot_offer(NodeId(header.from_node), header).await;
        offer.map(Response::new).map_err(|refusal| Status::failed_precondition(refusal.reason))
    }

    async fn send_snapshot(
        &self,
        request: Request<Streaming<wire::SnapshotChunk>>,
    ) -> Result<Response<wire::SnapshotResult>, Status> {
        self.check_accepted()?;
        let inbound = self.inner.inbound.get().cloned();
        let inbound = inbound.ok_or_else(|| Status::unavailable("this node is starting"))?;
        let check = |header: &wire::SnapshotHeader| self.check_snapshot(header);
        let received = snapshot::receive(&self.inner, inbound, request.into_inner(), check);
        received.await.map(Response::new)
    }

    async fn forward(
        &self,
        request: Request<wire::ForwardRequest>,
    ) -> Result<Response<wire::ForwardResponse>, Status> {
        let request = request.into_inner();
        self.check_cluster(&request.cluster_id)?;
        self.check_sender(request.from_node)?;
        Ok(Response::new(self.forward.forward(request).await))
    }

    async fn forward_watch(
        &self,
        request: Request<wire::ForwardWatchRequest>,
    ) -> Result<Response<Self::ForwardWatchStream>, Status> {
        let request = request.into_inner();
        self.check_cluster(&request.cluster_id)?;
        self.check_sender(request.from_node)?;
        Ok(Response::new(self.forward.watch(request).map(Ok).boxed()))
    }

    async fn found(
        &self,
        request: Request<wire::FoundRequest>,
    ) -> Result<Response<wire::FoundResponse>, Status> {
        Ok(Response::new(self.system.bootstrap(request.into_inner()).await))
    }

    async fn join(
        &self,
        request: Request<wire::JoinRequest>,
    ) -> Result<Response<wire::JoinResponse>, Status> {
        self.check_accepted()?;
        Ok(Response::new(self.system.join(request.into_inner()).await))
    }

    async fn recover(
        &self,
        request: Request<wire::RecoverRequest>,
    ) -> Result<Response<wire::RecoverResponse>, Status> {
        let request = request.into_inner();
        self.check_cluster(&request.cluster_id)?;
        self.check_accepted()?;
        self.system.recover(request).await.map(Response::new).map_err(Status::failed_precondition)
    }

    async fn report(
        &self,
        request: Request<wire::ReportRequest>,
    ) -> Result<Response<wire::NodeReport>, Status> {
        self.check_cluster(&request.into_inner().cluster_id)?;
        Ok(Response::new(self.system.report()))
    }

    async fn status(
        &self,
        request: Request<wire::ReportRequest>,
    ) -> Result<Response<StatusResponse>, Status> {
        self.check_cluster(&request.into_inner().cluster_id)?;
        Ok(Response::new(self.forward.status()))
    }

    async fn digest(
        &self,
        request: Request<wire::DigestRequest>,
    ) -> Result<Response<Self::DigestStream>, Status> {
        let request = request.into_inner();
        self.check_cluster(&request.cluster_id)?;
        let responses = self.system.digest(request);
        Ok(Response::new(responses.map_err(Status::failed_precondition).boxed()))
    }

    async fn create_replica(
        &self,
        request: Request<wire::CreateReplicaRequest>,
    ) -> Result<Response<wire::CreateReplicaResponse>, Status> {
        let request = request.into_inner();
        self.check_cluster(&request.cluster_id)?;
        self.check_accepted()?;
        self.check_sender(request.from_node)?;
        let created = self.system.create_replicas(request).await;
        created.map_err(Status::failed_precondition)?;
        Ok(Response::new(wire::CreateReplicaResponse {}))
    }

    async fn cut(
        &self,
        request: Request<wire::CutStepRequest>,
    ) -> Result<Response<wire::CutStepResponse>, Status> {
        let request = request.into_inner();
        self.check_cluster(&request.cluster_id)?;
        self.check_accepted()?;
        Ok(Response::new(self.system.cut_step(request).await))
    }

    async fn transfer_leadership(
        &self,
        request: Request<wire::TransferLeadershipRequest>,
    ) -> Result<Response<wire::TransferLeadershipResponse>, Status> {
        let request = request.into_inner();
        self.check_cluster(&request.cluster_id)?;
        Ok(Response::new(self.system.transfer_leadership(request).await))
    }

    async fn read_map(
        &self,
        request: Request<wire::ReadMapRequest>,
    ) -> Result<Response<MapResponse>, Status> {
        self.check_cluster(&request.into_inner().cluster_id)?;
        Ok(Response::new(self.system.cluster_map()))
    }
}

/// One listener that every reactor accepts from.
#[derive(Debug)]
pub(crate) struct SharedListener(pub(crate) Arc<dyn Listener>);

impl Listener for SharedListener {
    fn accept(&self) -> net::BoxFuture<'_, std::io::Result<net::Stream>> {
        self.0.accept()
    }

    fn local_address(&self) -> std::net::SocketAddr {
        self.0.local_address()
    }
}
