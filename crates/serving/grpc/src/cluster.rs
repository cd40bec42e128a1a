//! The gRPC service `Cluster`: the cluster map (the list of nodes, keyspaces and shards), the
//! status of nodes, and administrative changes.
//!
//! `Service::call` extracts a request's caller and deadline; its `false` allows forwarding to
//! another node. The gateway routes the request, and `Service::done` counts the result in the
//! metrics. `Service::administer` does all three.

use std::sync::Arc;

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use holdfast_gateway::MapUpdate;
use holdfast_gateway::api::{ApiError, ApiFuture, CallContext, ChangeRequest, Gateway, Operation};
use holdfast_model::{ClusterMap, NodeId};
use holdfast_wire::v1;
use tonic::{Request, Response, Status, async_trait};

use super::Service;

/// Defines service methods that pass their request to [`Gateway::change`]. `#[async_trait]` does
/// not look into macros, so the signature is the one that it would generate.
macro_rules! forward_changes {
    ($($method:ident($request:ident);)*) => {$(
        fn $method<'service: 'future, 'future>(
            &'service self,
            request: Request<v1::$request>,
        ) -> BoxFuture<'future, Result<ResponseTo<v1::$request>, Status>>
        where
            Self: 'future,
        {
            Box::pin(self.administer(request, Gateway::change))
        }
    )*};
}

type ResponseTo<R> = Response<<R as ChangeRequest>::Response>;

#[async_trait]
impl v1::cluster_server::Cluster for Service {
    forward_changes! {
        init(InitRequest);
        finalize_upgrade(FinalizeUpgradeRequest);
        create_keyspace(CreateKeyspaceRequest);
        replace_keyspace(ReplaceKeyspaceRequest);
        alter_keyspace(AlterKeyspaceRequest);
        drop_keyspace(DropKeyspaceRequest);
        transfer_leader(TransferLeaderRequest);
        prefer_leaders(PreferLeadersRequest);
        move_replica(MoveReplicaRequest);
        split_range(SplitRangeRequest);
        drain_node(DrainNodeRequest);
        remove_node(RemoveNodeRequest);
        maintain_node(MaintainNodeRequest);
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
        let response =
            self.administer(request, |gateway, call, _| gateway.current_map(call)).await?;
        Ok(response.map(|map| self.map_message(&map)))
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

    type CountKeysStream = BoxStream<'static, Result<v1::CountKeysResponse, Status>>;

    async fn count_keys(
        &self,
        request: Request<v1::CountKeysRequest>,
    ) -> Result<Response<Self::CountKeysStream>, Status> {
        let call = self.call(&request, false).map_err(|error| error.status())?;
        let totals = self.gateway.count_keys(&call, request.into_inner());
        Ok(Response::new(totals.map(|totals| totals.map_err(|error| error.status())).boxed()))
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
        let message = request.into_inner();
        let result = call.and_then(|call| self.gateway.hot_keys(&call, message));
        self.done(Operation::Cluster, None, started, result)
    }

    type CheckStream = BoxStream<'static, Result<v1::CheckResponse, Status>>;

    async fn check(
        &self,
        request: Request<v1::CheckRequest>,
    ) -> Result<Response<Self::CheckStream>, Status> {
        let call = self.call(&request, false).map_err(|error| error.status())?;
        let responses = self.gateway.check(&call, request.into_inner());
        let responses = responses.map(|response| response.map_err(|error| error.status()));
        Ok(Response::new(responses.boxed()))
    }

    /// Fixes a *cut*: one revision for each shard, which together form a consistent state.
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
}

impl Service {
    /// Serves one unary administrative request with `serve`, and counts it in the metrics.
    pub(super) async fn administer<A, B>(
        &self,
        request: Request<A>,
        serve: impl for<'a> FnOnce(&'a Gateway, &'a CallContext, A) -> ApiFuture<'a, B>,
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
