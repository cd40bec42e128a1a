//! Sends the steps of a *cut* to other nodes. A cut briefly holds back writes to find a consistent
//! read point in every range, for a backup or a snapshot scan.

use holdfast_cluster::PendingResponse;
use holdfast_model::{NodeId, RangeId};
use holdfast_wire::peer::v1::{CutStepRequest, CutStepResponse};

use super::Transport;

/// HTTP/2 windows of a stream and a connection. Connections are cached by these sizes, so unique
/// ones give cuts their own. Writers wait for these steps, so no large response may delay them.
const CUT_WINDOWS: [u32; 2] = [1024 * 1024, 2 * 1024 * 1024];

impl Transport {
    /// Sends a step over a connection that stays open from one step and one cut to the next.
    pub(in crate::peers) fn send_cut_step(
        &self,
        to: NodeId,
        request: CutStepRequest,
    ) -> PendingResponse<CutStepResponse> {
        let node = self.inner.node(to).map_err(|error| error.to_string())?;
        let client = self.forward_client(&node, RangeId(0), CUT_WINDOWS);
        let mut client = client.map_err(|error| error.to_string())?;
        Ok(Box::pin(async move {
            let response = client.cut(request).await;
            response.map(tonic::Response::into_inner).map_err(|status| status.message().to_owned())
        }))
    }
}
