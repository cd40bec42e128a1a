//! The gRPC service `Recovery`, which rebuilds a cluster after a majority of its nodes is lost.
//!
//! `Service::administer` passes a request with its caller and deadline to the given method of the
//! gateway, and counts it in the metrics. `Gateway::change` checks the caller's permission, writes
//! the audit log, and executes the request according to its type. Planning changes nothing, but is
//! authorized and audited in the same way.

use holdfast_gateway::api::Gateway;
use holdfast_wire::v1;
use tonic::{Request, Response, Status, async_trait};

use super::Service;

#[async_trait]
impl v1::recovery_server::Recovery for Service {
    async fn get_plan(
        &self,
        request: Request<v1::PlanRecoveryRequest>,
    ) -> Result<Response<v1::RecoveryPlan>, Status> {
        self.administer(request, Gateway::change).await
    }

    async fn recover(
        &self,
        request: Request<v1::RecoverRequest>,
    ) -> Result<Response<v1::RecoverResponse>, Status> {
        self.administer(request, Gateway::change).await
    }
}
