//! Looks for the original of a node that may run on a copy of its data directory.
//!
//! A node that has moved and a copy introduce themselves alike. Only a process that still responds
//! at the previous address shows the difference. The requests here are anonymous, so the responder
//! stores nothing and concludes nothing from them, whichever version it runs.

use futures_util::stream::{self, StreamExt, TryStreamExt};
use holdfast_model::{NodeId, StoreId};
use holdfast_wire::peer::v1::peer_client::PeerClient;
use holdfast_wire::peer::v1::{HandshakeRequest, HandshakeResponse};
use tonic::transport::Channel;

use super::introduce::introduction;
use super::silence;
use super::transport::{Inner, Transport};
use crate::identity::{Claim, IdentityError, Introduction};

/// Addresses asked at once.
const ASKED_AT_ONCE: usize = 64;

impl Transport {
    /// Returns the node of this cluster, or of a copy of it, that responds at `address`.
    pub(crate) async fn node_at(&self, address: &str) -> Option<Introduction> {
        self.inner.node_at(address).await
    }
}

impl Inner {
    /// Asks the node at `address`, to which `client` connects, for its identity.
    pub(super) async fn identify(
        &self,
        client: &mut PeerClient<Channel>,
        address: &str,
    ) -> Result<HandshakeResponse, String> {
        let own = introduction(self, NodeId(0));
        let request = HandshakeRequest { cluster_id: bytes::Bytes::new(), from_node: 0, ..own };
        let asked =
            async { client.handshake(request).await.map_err(|status| silence::problem(&status)) };
        let response = silence::step(asked).await;
        Ok(response.map_err(|problem| format!("{address}: {problem}"))?.into_inner())
    }

    /// Returns the sender of `response`, if it has the cluster id of this node.
    pub(super) fn responder(&self, response: &HandshakeResponse) -> Option<Introduction> {
        let (cluster, _) = self.identity.membership()?;
        let store = StoreId::from_bytes(&response.store_id)?;
        let described = response.node.as_ref();
        (response.cluster_id == cluster.to_bytes().as_slice()).then(|| Introduction {
            node: NodeId(response.node_id),
            store,
            boot_counter: response.boot_counter,
            boot_id: response.boot_id,
            peer_address: described.map(|node| node.peer_address.clone()).unwrap_or_default(),
            starts: response.starts.clone(),
        })
    }

    /// Checks that `response` is not from another copy of the cluster.
    pub(super) fn check_responder(&self, response: &HandshakeResponse) -> Result<(), String> {
        let Some(responder) = self.responder(response) else { return Ok(()) };
        match self.identity.check_witness(&responder, &response.known) {
            Err(error @ IdentityError::Diverged { .. }) => Err(error.to_string()),
            _ => self.identity.check_responder(&responder).map_err(|error| error.to_string()),
        }
    }

    /// Checks that no running original refutes the `claims` of `peer`.
    pub(super) async fn check_claims(
        &self,
        peer: NodeId,
        claims: Vec<Claim>,
    ) -> Result<(), IdentityError> {
        let checks = stream::iter(claims).map(|claim| async move {
            match self.node_at(&claim.address).await {
                Some(responder) => claim.check(&responder),
                None if claim.is_of_peer() && self.is_connected_to_any(peer) => {
                    Err(IdentityError::StillConnected(peer))
                }
                None => Ok(()),
            }
        });
        checks.buffer_unordered(ASKED_AT_ONCE).try_collect().await
    }

    async fn node_at(&self, address: &str) -> Option<Introduction> {
        let mut client = self.dial_promptly(address).ok()?;
        self.responder(&self.identify(&mut client, address).await.ok()?)
    }
}
