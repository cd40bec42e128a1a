//! The gRPC service `BackupSchedules`. A *schedule* is a named series of backups, which the cluster
//! records. A process must *claim* a schedule, that is, take an expiring lock on it, before it runs
//! its backups. `update` reports the schedule's status or requests an extra backup, and `forget`
//! deletes its record.
//!
//! `Service::administer` passes a request with its caller and deadline to the given method of the
//! gateway (the node's request router), and counts it in the metrics.

use holdfast_gateway::api::Gateway;
use holdfast_wire::v1;
use tonic::{Request, Response, Status};

use crate::Service;

#[tonic::async_trait]
impl v1::backup_schedules_server::BackupSchedules for Service {
    async fn claim(
        &self,
        request: Request<v1::ClaimScheduleRequest>,
    ) -> Result<Response<v1::ClaimScheduleResponse>, Status> {
        self.administer(request, Gateway::claim_schedule).await
    }

    async fn update(
        &self,
        request: Request<v1::UpdateScheduleRequest>,
    ) -> Result<Response<v1::UpdateScheduleResponse>, Status> {
        self.administer(request, Gateway::update_schedule).await
    }

    async fn list(
        &self,
        request: Request<v1::ListSchedulesRequest>,
    ) -> Result<Response<v1::ListSchedulesResponse>, Status> {
        self.administer(request, |gateway, call, _| gateway.list_schedules(call)).await
    }

    async fn forget(
        &self,
        request: Request<v1::ForgetScheduleRequest>,
    ) -> Result<Response<v1::ForgetScheduleResponse>, Status> {
        self.administer(request, Gateway::forget_schedule).await
    }
}
