//! The gRPC service `Backup`, with which backups read a range and restores write to one.
//!
//! A *range* is one shard of a keyspace. To *fill* it is to load restored data into it. A restore
//! suspends the range, so that it rejects clients, imports the data, advances its revision beyond
//! all that clients may have seen, and resumes it.
//!
//! `Service::call` extracts a request's caller and deadline; its `false` allows forwarding to
//! another node. The *gateway* routes the request to a replica, and `Service::done` counts the
//! result in the metrics.

use holdfast_gateway::api::{Fill, Operation};
use holdfast_model::RangeId;
use holdfast_wire::v1;
use tonic::{Request, Response, Status, async_trait};

use super::Service;

type FillResult = Result<Response<v1::FillResponse>, Status>;

#[async_trait]
impl v1::backup_server::Backup for Service {
    async fn read(
        &self,
        request: Request<v1::BackupReadRequest>,
    ) -> Result<Response<v1::BackupReadResponse>, Status> {
        let started = self.gateway.now();
        let call = self.call(&request, false);
        let result = async { self.gateway.backup_read(&call?, request.into_inner()).await };
        self.done(Operation::Cluster, None, started, result.await)
    }

    async fn suspend(&self, request: Request<v1::FillRequest>) -> FillResult {
        self.fill(request, |request| (request.range_id, Fill::Suspend)).await
    }

    async fn import(&self, request: Request<v1::ImportRequest>) -> FillResult {
        self.fill(request, |request| (request.range_id, Fill::Import(request))).await
    }

    async fn advance(&self, request: Request<v1::AdvanceRequest>) -> FillResult {
        let step = |v1::AdvanceRequest { range_id, above }| (range_id, Fill::Advance { above });
        self.fill(request, step).await
    }

    async fn resume(&self, request: Request<v1::FillRequest>) -> FillResult {
        self.fill(request, |request| (request.range_id, Fill::Resume)).await
    }
}

impl Service {
    /// Serves a request that `step` converts into a range ID and the step to run on that range.
    async fn fill<T>(&self, request: Request<T>, step: fn(T) -> (u64, Fill)) -> FillResult {
        let started = self.gateway.now();
        let call = self.call(&request, false);
        let (range, fill) = step(request.into_inner());
        let result = async { self.gateway.fill(&call?, RangeId(range), fill).await };
        self.done(Operation::Cluster, None, started, result.await)
    }
}
