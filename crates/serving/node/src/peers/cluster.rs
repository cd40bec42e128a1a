//! Implements [`PeerTransport`], through which the control loops of `holdfast-cluster` read the
//! state of the peers and send them administrative requests.
//!
//! A method that returns [`PendingResponse`] fails at once if the request cannot be sent. Otherwise
//! it returns the future of the response.
//!
//! Most methods delegate to the inherent method of [`Transport`] with the same name.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{StreamExt, TryFutureExt, TryStreamExt};
use holdfast_cluster::{
    ClockSkew, DigestStream, PeerTransport, PendingResponse, Reachability, SnapshotSlots,
};
use holdfast_model::{NodeId, RangeId};
use holdfast_wire::peer::v1::{
    CreateReplicaRequest, CutStepRequest, CutStepResponse, DigestRequest, FoundRequest,
    FoundResponse, HandshakeResponse, JoinRequest, JoinResponse, NodeReport, OverQuota, RangeSize,
    ReadMapRequest, ReportRequest, Room, TransferLeadershipRequest, TransferLeadershipResponse,
};
use holdfast_wire::peer::v1::{Delays, RecoverRequest, RecoverResponse};
use holdfast_wire::v1::{MapResponse, RoundTrip, StatusResponse};
use tonic::{Response, Status};

use super::transport::Transport;

impl PeerTransport for Transport {
    /// Keeps connections to `nodes` at these addresses, and to no others.
    fn set_nodes(&self, nodes: &BTreeMap<NodeId, String>) {
        self.set_nodes(nodes);
    }

    /// The offset of this node's wall clock from those of its peers.
    fn clock_skew(&self) -> Option<ClockSkew> {
        self.clock().skew()
    }

    /// The wall time on which the nodes agree; `None` while too few do.
    fn agreed_wall(&self) -> Option<Duration> {
        self.clock().agreed()
    }

    /// The peers that are reachable now.
    fn connected(&self) -> Vec<NodeId> {
        self.connected()
    }

    fn is_connected(&self, node: NodeId) -> bool {
        self.is_connected(node)
    }

    /// Whether `node` has been unreachable for some seconds, and so is not just briefly slow.
    fn is_away(&self, node: NodeId) -> bool {
        self.is_away(node)
    }

    /// The time for which `node` has been unreachable; `None` if it is reachable or unknown.
    fn unreachable_for(&self, node: NodeId) -> Option<Duration> {
        self.unreachable_for(node)
    }

    /// The time since `node` last responded or was accepted, at most since this node started.
    /// Unlike `unreachable_for`, it also covers nodes that the cluster map lacks.
    fn unheard_for(&self, node: NodeId) -> Duration {
        self.unheard_for(node)
    }

    /// The time for which `node` has responded without interruption.
    fn connected_for(&self, node: NodeId) -> Option<Duration> {
        self.connected_for(node)
    }

    /// The snapshots that this node could begin to receive and to send now.
    fn free_slots(&self) -> SnapshotSlots {
        self.free_slots()
    }

    /// Whether `node` can accept leaderships: it is not about to stop, and its disk responds.
    fn can_lead_more(&self, node: NodeId) -> BoxFuture<'_, bool> {
        Box::pin(self.can_lead_more(node))
    }

    /// Whether another node has contacted this one since this one started.
    fn is_reached(&self) -> bool {
        self.is_reached()
    }

    /// Whether inodes limit the free disk space of `node`, as last reported.
    fn lacks_inodes(&self, node: NodeId) -> bool {
        self.lacks_inodes(node)
    }

    /// The free disk space of `node` as one of three levels (enough, scarce, none), as last
    /// reported.
    fn space_level(&self, node: NodeId) -> Room {
        self.space_level(node)
    }

    /// Whether the disk of `node` hangs or its logs make no progress, as last reported.
    fn does_disk_hang(&self, node: NodeId) -> bool {
        self.does_disk_hang(node)
    }

    /// Whether `node` has reported that it cannot flush its memtables.
    fn do_flushes_fail(&self, node: NodeId) -> bool {
        self.do_flushes_fail(node)
    }

    /// The nodes that this one cannot reach, and those that each peer reports as unreachable.
    fn reach(&self) -> Reachability {
        self.reach()
    }

    /// The recent round-trip times to each peer.
    fn round_trips(&self) -> Vec<RoundTrip> {
        self.round_trips()
    }

    /// The disk and network latencies that each peer has last published.
    fn delays(&self) -> BTreeMap<NodeId, Delays> {
        self.delays()
    }

    /// Sets the latencies of this node, which the peers get with its next ping.
    fn publish_delays(&self, delays: Delays) {
        self.inner.delays.store(delays.into());
    }

    /// The sizes of the ranges (shards) that other nodes lead, as last reported.
    fn sizes(&self) -> BTreeMap<RangeId, RangeSize> {
        self.sizes()
    }

    /// Sets the sizes of the ranges led here, which peers get with their next request.
    fn publish_sizes(&self, sizes: Vec<RangeSize>) {
        self.publish_sizes(sizes);
    }

    fn over_quota(&self) -> Vec<(NodeId, OverQuota)> {
        self.over_quota()
    }

    fn publish_over_quota(&self, keyspaces: Vec<OverQuota>) {
        self.inner.over_quota.store(keyspaces.into());
    }

    /// Asks the node at `address` for its identity, without joining its cluster.
    fn probe<'a>(&'a self, address: &'a str) -> BoxFuture<'a, Result<HandshakeResponse, String>> {
        Box::pin(self.probe(address))
    }

    /// Like `probe`, but only the member `node` may respond.
    fn probe_member<'a>(
        &'a self,
        node: NodeId,
        address: &'a str,
    ) -> BoxFuture<'a, Result<HandshakeResponse, String>> {
        Box::pin(self.probe_member(node, address))
    }

    /// Records that `node` responds at `address`, as a fallback for the one from `set_nodes`.
    fn note_address(&self, node: NodeId, address: &str) {
        self.note_address(node, address);
    }

    /// Returns the revision of each reachable peer's cluster map, with the peer's address.
    fn map_revisions(&self) -> Vec<(u64, String)> {
        self.map_revisions()
    }

    fn read_map(&self, address: &str, request: ReadMapRequest) -> PendingResponse<MapResponse> {
        let mut client = self.dial(address)?;
        Ok(Box::pin(async move { into_body(client.read_map(request).await) }))
    }

    /// Asks the node at `address` to take part in bootstrapping a cluster.
    fn bootstrap(&self, address: &str, request: FoundRequest) -> PendingResponse<FoundResponse> {
        let mut client = self.dial(address)?;
        Ok(Box::pin(async move { into_body(client.found(request).await) }))
    }

    fn join(&self, address: &str, request: JoinRequest) -> PendingResponse<JoinResponse> {
        let mut client = self.dial(address)?;
        Ok(Box::pin(async move { into_body(client.join(request).await) }))
    }

    fn recover(&self, address: &str, request: RecoverRequest) -> PendingResponse<RecoverResponse> {
        let mut client = self.dial(address)?;
        Ok(Box::pin(async move { into_body(client.recover(request).await) }))
    }

    fn report(&self, node: NodeId, request: ReportRequest) -> PendingResponse<NodeReport> {
        let peer = self.inner.node(node).map_err(|error| error.to_string())?;
        let address = peer.address();
        let mut outages = peer.outages.subscribe();
        // The client leaves the cache during the request, so that it is not reused if that fails.
        let cached =
            self.inner.report_clients.lock().remove(&node).filter(|(known, _)| *known == address);
        let mut client = match cached {
            Some((_, client)) => client,
            None => self.inner.dial_fail_fast(&address)?,
        };
        let inner = self.inner.clone();
        Ok(Box::pin(async move {
            let report = tokio::select! {
                biased;
                response = client.report(request) => into_body(response)?,
                _ = outages.changed() => return Err("the node has stopped responding".into()),
            };
            inner.report_clients.lock().insert(node, (address, client));
            Ok(report)
        }))
    }

    fn status(&self, node: NodeId, request: ReportRequest) -> PendingResponse<StatusResponse> {
        let mut client = self.dial_node(node)?;
        Ok(Box::pin(async move { into_body(client.status(request).await) }))
    }

    /// Sends a step of a cut, which finds a consistent state of all ranges for a backup or scan.
    fn cut_step(&self, node: NodeId, request: CutStepRequest) -> PendingResponse<CutStepResponse> {
        self.send_cut_step(node, request)
    }

    /// Closes the connections that `report` keeps for reuse.
    fn close_report_connections(&self) {
        self.inner.report_clients.lock().clear();
    }

    fn digest(&self, node: NodeId, request: DigestRequest) -> Result<DigestStream, String> {
        let mut client = self.dial_node(node)?;
        let request_stream = async move {
            let responses = into_body(client.digest(request).await)?;
            let responses = responses.map_err(move |status| {
                // The connection lasts as long as its client.
                let _open = &client;
                status.message().to_owned()
            });
            Ok::<_, String>(responses)
        };
        Ok(request_stream.try_flatten_stream().boxed())
    }

    fn create_replicas(&self, node: NodeId, request: CreateReplicaRequest) -> PendingResponse<()> {
        let mut client = self.dial_node(node)?;
        let (_, own) = self.inner.identity.membership().unwrap_or_default();
        let request = CreateReplicaRequest { from_node: own.0, ..request };
        Ok(Box::pin(async move { into_body(client.create_replica(request).await).map(drop) }))
    }

    fn transfer_leadership(
        &self,
        node: NodeId,
        request: TransferLeadershipRequest,
    ) -> PendingResponse<TransferLeadershipResponse> {
        let mut client = self.dial_node(node)?;
        Ok(Box::pin(async move { into_body(client.transfer_leadership(request).await) }))
    }

    /// Records that this binary is too old for the cluster, and why.
    fn outdated(&self, problem: String) {
        self.outdated(problem);
    }
}

/// Returns the body of a response, or the message of its error.
fn into_body<T>(response: Result<Response<T>, Status>) -> Result<T, String> {
    response.map(Response::into_inner).map_err(|status| status.message().to_owned())
}
