//! Service `Cluster`.

use std::sync::Arc;

use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use holdfast_gateway::MapUpdate;
use holdfast_gateway::api::{ApiError, Call, Gateway, Operation, Reply};
use holdfast_model::{ClusterMap, NodeId};
use holdfast_wire::v1;
use tonic::{Request, Response, Status, async_trait};

use super::Service;

#[async_trait]
impl v1::cluster_server::Cluster for Service {
    async fn init(
        &self,
        request: Request<v1::InitRequest>,
    ) -> Result<Response<v1::InitResponse>, Status> {
        self.administer(request, Gateway::init).await
    }

    async fn map(
        &self,
        request: Request<v1::MapRequest>,
    ) -> Result<Response<v1::MapResponse>, Status> {
        let started = self.gateway.now();
        let result = self.call(&request, false).and_then(|call| self.gateway.map(&call));
        let result = result.map(|map| self.map_message(&map));
        self.done(Operation::Cluster, None, started, result)
    }

    async fn current_map(
        &self,
        request: Request<v1::MapRequest>,
    ) -> Result<Response<v1::MapResponse>, Status> {
        let answer = self.administer(request, |gateway, call, _| gateway.current_map(call)).await?;
        Ok(answer.map(|map| self.map_message(&map)))
    }

    type WatchMapStream = BoxStream<'static, Result<v1::MapResponse, Status>>;

    async fn watch_map(
        &self,
        request: Request<v1::MapRequest>,
    ) -> Result<Response<Self::WatchMapStream>, Status> {
        let call = self.call(&request, false).map_err(|error| error.status())?;
        let service = self.clone();
        let updates = self.gateway.watch_map(&call, request.get_ref().differences);
        let maps = updates.map(move |update| match update {
            Ok(MapUpdate { map, is_difference }) => {
                Ok(v1::MapResponse { difference: is_difference, ..service.map_message(&map) })
            }
            Err(error) => Err(error.status()),
        });
        Ok(Response::new(maps.boxed()))
    }

    async fn status(
        &self,
        request: Request<v1::StatusRequest>,
    ) -> Result<Response<v1::StatusResponse>, Status> {
        let started = self.gateway.now();
        let node = NodeId(request.get_ref().node_id);
        let result = match self.call(&request, false) {
            Ok(call) => self.gateway.status_of(&call, node).await,
            Err(error) => Err(error),
        };
        self.done(Operation::Cluster, None, started, result)
    }

    async fn state_hash(
        &self,
        request: Request<v1::StateHashRequest>,
    ) -> Result<Response<v1::StateHashResponse>, Status> {
        self.administer(request, Gateway::state_hash).await
    }

    async fn transfer_leader(
        &self,
        request: Request<v1::TransferLeaderRequest>,
    ) -> Result<Response<v1::TransferLeaderResponse>, Status> {
        self.administer(request, Gateway::transfer_leader).await
    }

    async fn create_keyspace(
        &self,
        request: Request<v1::CreateKeyspaceRequest>,
    ) -> Result<Response<v1::CreateKeyspaceResponse>, Status> {
        self.administer(request, Gateway::create_keyspace).await
    }

    async fn alter_keyspace(
        &self,
        request: Request<v1::AlterKeyspaceRequest>,
    ) -> Result<Response<v1::AlterKeyspaceResponse>, Status> {
        self.administer(request, Gateway::alter_keyspace).await
    }

    async fn drop_keyspace(
        &self,
        request: Request<v1::DropKeyspaceRequest>,
    ) -> Result<Response<v1::DropKeyspaceResponse>, Status> {
        self.administer(request, Gateway::drop_keyspace).await
    }

    type CountKeysStream = BoxStream<'static, Result<v1::CountKeysResponse, Status>>;

    async fn count_keys(
        &self,
        request: Request<v1::CountKeysRequest>,
    ) -> Result<Response<Self::CountKeysStream>, Status> {
        let call = self.call(&request, false).map_err(|error| error.status())?;
        let totals = self.gateway.count_keys(&call, request.into_inner());
        Ok(Response::new(totals.map(|totals| totals.map_err(|error| error.status())).boxed()))
    }

    async fn finalize_upgrade(
        &self,
        request: Request<v1::FinalizeUpgradeRequest>,
    ) -> Result<Response<v1::FinalizeUpgradeResponse>, Status> {
        self.administer(request, Gateway::finalize_upgrade).await
    }

    async fn moves(
        &self,
        request: Request<v1::MovesRequest>,
    ) -> Result<Response<v1::MovesResponse>, Status> {
        let started = self.gateway.now();
        let call = self.call(&request, false);
        let result = call.and_then(|call| self.gateway.moves(&call));
        self.done(Operation::Cluster, None, started, result)
    }

    async fn hot_keys(
        &self,
        request: Request<v1::HotKeysRequest>,
    ) -> Result<Response<v1::HotKeysResponse>, Status> {
        let started = self.gateway.now();
        let call = self.call(&request, false);
        let asked = request.into_inner();
        let result = call.and_then(|call| self.gateway.hot_keys(&call, asked));
        self.done(Operation::Cluster, None, started, result)
    }

    type CheckStream = BoxStream<'static, Result<v1::CheckResponse, Status>>;

    async fn check(
        &self,
        request: Request<v1::CheckRequest>,
    ) -> Result<Response<Self::CheckStream>, Status> {
        let call = self.call(&request, false).map_err(|error| error.status())?;
        let answers = self.gateway.check(&call, request.into_inner());
        let answers = answers.map(|answer| answer.map_err(|error| error.status()));
        Ok(Response::new(answers.boxed()))
    }

    async fn move_replica(
        &self,
        request: Request<v1::MoveReplicaRequest>,
    ) -> Result<Response<v1::MoveReplicaResponse>, Status> {
        self.administer(request, Gateway::move_replica).await
    }

    async fn split_range(
        &self,
        request: Request<v1::SplitRangeRequest>,
    ) -> Result<Response<v1::SplitRangeResponse>, Status> {
        self.administer(request, Gateway::split_range).await
    }

    async fn drain_node(
        &self,
        request: Request<v1::DrainNodeRequest>,
    ) -> Result<Response<v1::DrainNodeResponse>, Status> {
        self.administer(request, Gateway::drain_node).await
    }

    async fn remove_node(
        &self,
        request: Request<v1::RemoveNodeRequest>,
    ) -> Result<Response<v1::RemoveNodeResponse>, Status> {
        self.administer(request, Gateway::remove_node).await
    }

    async fn prefer_leaders(
        &self,
        request: Request<v1::PreferLeadersRequest>,
    ) -> Result<Response<v1::PreferLeadersResponse>, Status> {
        self.administer(request, Gateway::prefer_leaders).await
    }

    async fn maintain_node(
        &self,
        request: Request<v1::MaintainNodeRequest>,
    ) -> Result<Response<v1::MaintainNodeResponse>, Status> {
        self.administer(request, Gateway::maintain_node).await
    }

    async fn cut(
        &self,
        request: Request<v1::CutRequest>,
    ) -> Result<Response<v1::CutResponse>, Status> {
        self.administer(request, Gateway::cut).await
    }

    async fn release_marks(
        &self,
        request: Request<v1::ReleaseMarksRequest>,
    ) -> Result<Response<v1::ReleaseMarksResponse>, Status> {
        self.administer(request, Gateway::release_marks).await
    }

    async fn replace_keyspace(
        &self,
        request: Request<v1::ReplaceKeyspaceRequest>,
    ) -> Result<Response<v1::ReplaceKeyspaceResponse>, Status> {
        self.administer(request, Gateway::replace_keyspace).await
    }
}

impl Service {
    /// Serves one administrative call, from its message to its answer.
    pub(super) async fn administer<A, B>(
        &self,
        request: Request<A>,
        serve: impl for<'a> FnOnce(&'a Gateway, &'a Call, A) -> Reply<'a, B>,
    ) -> Result<Response<B>, Status> {
        let started = self.gateway.now();
        let call = self.call(&request, false);
        let result: Result<B, ApiError> = match call {
            Ok(call) => serve(&self.gateway, &call, request.into_inner()).await,
            Err(error) => Err(error),
        };
        self.done(Operation::Cluster, None, started, result)
    }

    fn map_message(&self, map: &Arc<ClusterMap>) -> v1::MapResponse {
        v1::MapResponse { node_id: self.gateway.node().0, ..v1::MapResponse::from(map.as_ref()) }
    }
}
