//! Service `Backup`: reading and filling single ranges.

use holdfast_gateway::api::{BackupPage, Fill, Operation};
use holdfast_model::RangeId;
use holdfast_wire::v1;
use tonic::{Request, Response, Status, async_trait};

use super::Service;
use super::call::until_sent;

type Filled = Result<Response<v1::FillResponse>, Status>;

#[async_trait]
impl v1::backup_server::Backup for Service {
    async fn read(
        &self,
        request: Request<v1::BackupReadRequest>,
    ) -> Result<Response<v1::BackupReadResponse>, Status> {
        let started = self.gateway.now();
        let call = self.call(&request, false);
        let result = async { self.gateway.backup_read(&call?, request.into_inner()).await };
        let response = self.done(Operation::Cluster, None, started, result.await)?;
        let BackupPage { page, held } = response.into_inner();
        Ok(until_sent(Some(held), Response::new(page)))
    }

    async fn suspend(&self, request: Request<v1::FillRequest>) -> Filled {
        self.fill(request, |request| (request.range_id, Fill::Suspend)).await
    }

    async fn import(&self, request: Request<v1::ImportRequest>) -> Filled {
        self.fill(request, |request| (request.range_id, Fill::Import(request))).await
    }

    async fn advance(&self, request: Request<v1::AdvanceRequest>) -> Filled {
        let step = |v1::AdvanceRequest { range_id, above }| (range_id, Fill::Advance { above });
        self.fill(request, step).await
    }

    async fn resume(&self, request: Request<v1::FillRequest>) -> Filled {
        self.fill(request, |request| (request.range_id, Fill::Resume)).await
    }
}

impl Service {
    /// Serves a request that `step` converts into a range and what to do with it.
    async fn fill<T>(&self, request: Request<T>, step: fn(T) -> (u64, Fill)) -> Filled {
        let started = self.gateway.now();
        let call = self.call(&request, false);
        let (range, fill) = step(request.into_inner());
        let result = async { self.gateway.fill(&call?, RangeId(range), fill).await };
        self.done(Operation::Cluster, None, started, result.await)
    }
}
