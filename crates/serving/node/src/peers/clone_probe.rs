//! Probes an address to detect a *clone*: a node that runs on a copy of another's data directory.
//!
//! For example, this node knows node 2 at 10.0.0.2, and a process at 10.0.0.9 claims to be node 2.
//! Either node 2 has moved, or someone has started a copy of its disk. The handshake is the same in
//! both cases, so this node probes 10.0.0.2. If the *original* still responds there, the newcomer
//! is a clone. Probes are anonymous, so the responder stores nothing and concludes nothing from
//! them, whichever version it runs.
//!
//! A *start* is one run of a node's process. In a handshake, a peer reports its own start and those
//! that it knows of other nodes. Each one that could be a clone's is an [`UnverifiedStart`].

use futures_util::stream::{self, StreamExt, TryStreamExt};
use holdfast_model::{NodeId, StoreId};
use holdfast_wire::peer::v1::peer_client::PeerClient;
use holdfast_wire::peer::v1::{HandshakeRequest, HandshakeResponse};
use tonic::transport::Channel;

use super::introduce::introduction;
use super::timeouts;
use super::transport::{Transport, TransportState};
use crate::identity::{IdentityError, ReportedIdentity, UnverifiedStart};

/// Maximum number of addresses that are probed concurrently.
const PROBES_MAX: usize = 64;

impl Transport {
    /// Returns the node of this cluster, or of a copy of it, that responds at `address`.
    pub(crate) async fn node_at(&self, address: &str) -> Option<ReportedIdentity> {
        self.inner.node_at(address).await
    }
}

impl TransportState {
    /// Asks the node at `address`, to which `client` connects, for its identity.
    pub(super) async fn probe_identity(
        &self,
        client: &mut PeerClient<Channel>,
        address: &str,
    ) -> Result<HandshakeResponse, String> {
        let own = introduction(self, NodeId(0));
        // Without a cluster ID and a node ID, the handshake is anonymous.
        let request = HandshakeRequest { cluster_id: bytes::Bytes::new(), from_node: 0, ..own };
        let probe = async {
            client.handshake(request).await.map_err(|status| timeouts::error_message(&status))
        };
        let response = timeouts::limit_response(probe).await;
        Ok(response.map_err(|problem| format!("{address}: {problem}"))?.into_inner())
    }

    /// Returns the sender of `response`, if it has the cluster id of this node.
    pub(super) fn responder(&self, response: &HandshakeResponse) -> Option<ReportedIdentity> {
        let (cluster, _) = self.identity.membership()?;
        // The random ID of its data directory.
        let store = StoreId::from_bytes(&response.store_id)?;
        let described = response.node.as_ref();
        (response.cluster_id == cluster.to_bytes().as_slice()).then(|| ReportedIdentity {
            node: NodeId(response.node_id),
            store,
            // The sequence number and the random ID of its current start.
            boot_counter: response.boot_counter,
            boot_id: response.boot_id,
            peer_address: described.map(|node| node.peer_address.clone()).unwrap_or_default(),
            starts: response.starts.clone(),
        })
    }

    /// Checks that `response` is not from another copy of the cluster.
    pub(super) fn check_responder(&self, response: &HandshakeResponse) -> Result<(), String> {
        let Some(responder) = self.responder(response) else { return Ok(()) };
        // Two checks: what the responder remembers of this node must not come from a copy of the
        // cluster (`Diverged`), and the responder must not be a second process of a known node.
        match self.identity.check_trusted(&responder, &response.known) {
            Err(error @ IdentityError::Diverged { .. }) => Err(error.to_string()),
            _ => self.identity.check_responder(&responder).map_err(|error| error.to_string()),
        }
    }

    /// Checks that none of the `starts` that `peer` reports is a clone's, whose original still
    /// runs.
    pub(super) async fn verify_starts(
        &self,
        peer: NodeId,
        starts: Vec<UnverifiedStart>,
    ) -> Result<(), IdentityError> {
        let checks = stream::iter(starts).map(|unverified| async move {
            match self.node_at(&unverified.address).await {
                Some(responder) => unverified.check(&responder),
                // The old address does not respond here, but the peer's previous process is still
                // connected to this node or to another.
                None if unverified.is_of_peer() && self.is_connected_to_any(peer) => {
                    Err(IdentityError::StillConnected(peer))
                }
                None => Ok(()),
            }
        });
        checks.buffer_unordered(PROBES_MAX).try_collect().await
    }

    async fn node_at(&self, address: &str) -> Option<ReportedIdentity> {
        let mut client = self.dial_fail_fast(address).ok()?;
        self.responder(&self.probe_identity(&mut client, address).await.ok()?)
    }
}
