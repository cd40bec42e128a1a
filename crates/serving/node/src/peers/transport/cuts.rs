//! Sends the steps of a *cut* to other nodes. A cut briefly holds back writes to find a revision of
//! every range (shard), such that together they form a consistent state for a backup or a snapshot
//! scan. Each step is one request of that protocol.

use holdfast_cluster::PendingResponse;
use holdfast_model::{NodeId, RangeId};
use holdfast_wire::peer::v1::{CutStepRequest, CutStepResponse};

use super::{Transport, peer_client};

/// The HTTP/2 window sizes of a stream and of its connection. Connections are cached by these
/// sizes, and no other request uses the same ones, so cuts get a connection of their own. Writers
/// wait for these steps, so no large response may delay them.
const CUT_WINDOWS: [u32; 2] = [1024 * 1024, 2 * 1024 * 1024];

impl Transport {
    /// Sends a step over a connection that stays open from one step and one cut to the next.
    pub(in crate::peers) fn send_cut_step(
        &self,
        to: NodeId,
        request: CutStepRequest,
    ) -> PendingResponse<CutStepResponse> {
        let node = self.inner.node(to).map_err(|error| error.to_string())?;
        // The range only selects the thread that drives the connection.
        let channel = self.forward_channel(&node, RangeId(0), CUT_WINDOWS);
        let mut client = peer_client(channel.map_err(|error| error.to_string())?);
        Ok(Box::pin(async move {
            let response = client.cut(request).await;
            response.map(tonic::Response::into_inner).map_err(|status| status.message().to_owned())
        }))
    }
}
