//! etcd's service `Election`.
//!
//! Each candidate puts a key with its lease under the name of the election. The candidate with the
//! oldest key is the leader, and can publish a value. [`WaitQueue`] implements the waiting, which
//! is the same as for locks.
//!
//! etcd calls locks and elections *recipes*, and the lease of a candidate its *session*. `contain`
//! catches a panic, so that it fails only its request.
//!
//! `Service::context` reads a request's keyspace and caller. `finish_recipe_request` counts the
//! result in the metrics, and converts an error as etcd does. `WaitQueue::run_if_present` runs its
//! steps only if a key is still the one that was created at the given revision.

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use holdfast_gateway::api::{ApiError, Header};
use holdfast_kv::EventKind;
use holdfast_runtime::request::{Panicked, contain};
use holdfast_runtime::spawn;
use holdfast_wire::etcd::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest,
    ProclaimResponse, ResignRequest, ResignResponse, election_server,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, async_trait};

use crate::call::{RequestContext, RequestError, Service};
use crate::key_value;
use crate::recipe::{WaitQueue, Watched, delete, put};

/// Maximum number of responses that are buffered for an observer.
const LEADERS_WAITING_MAX: usize = 16;
/// Error for a request without the leader it is about.
const NO_LEADER_KEY: &str = "\"leader\" field must be provided";
/// Error for a caller that no longer leads.
const NOT_LEADER: &str = "election: not leader";
/// Error for an election without a leader.
const NO_LEADER: &str = "election: no leader";

#[async_trait]
impl election_server::Election for Service {
    async fn campaign(
        &self,
        request: Request<CampaignRequest>,
    ) -> Result<Response<CampaignResponse>, Status> {
        let started = self.gateway.now();
        let context = self.context(&request)?;
        let result = self.wait_for_leadership(&context, request.into_inner()).await;
        self.finish_recipe_request(started, result)
    }

    async fn proclaim(
        &self,
        request: Request<ProclaimRequest>,
    ) -> Result<Response<ProclaimResponse>, Status> {
        let started = self.gateway.now();
        let context = self.context(&request)?;
        let ProclaimRequest { leader, value } = request.into_inner();
        let result = async {
            let leader = leader.ok_or(RequestError::Recipe(NO_LEADER_KEY))?;
            let header = self.proclaim_as(&context, &leader, value).await?;
            Ok(ProclaimResponse { header: Some(self.response_builder(&context).header(&header)) })
        };
        let result = result.await;
        self.finish_recipe_request(started, result)
    }

    async fn leader(
        &self,
        request: Request<LeaderRequest>,
    ) -> Result<Response<LeaderResponse>, Status> {
        let started = self.gateway.now();
        let context = self.context(&request)?;
        let result = async {
            let queue = WaitQueue::of(self, &context, &request.get_ref().name);
            let (header, first) = queue.first().await?;
            let first = first.ok_or(RequestError::Recipe(NO_LEADER))?;
            Ok(leader_of(self, &context, &header, first))
        };
        let result = result.await;
        self.finish_recipe_request(started, result)
    }

    type ObserveStream = BoxStream<'static, Result<LeaderResponse, Status>>;

    async fn observe(
        &self,
        request: Request<LeaderRequest>,
    ) -> Result<Response<Self::ObserveStream>, Status> {
        let context = self.context(&request)?;
        let queue = WaitQueue::of(self, &context, &request.get_ref().name);
        let (leaders, receiver) = mpsc::channel(LEADERS_WAITING_MAX);
        let on_panic = leaders.clone();
        let observer = Observer { service: self.clone(), context: context.clone(), queue, leaders };
        let observing = contain(Box::pin(observer.run()));
        spawn(async move {
            if let Err(Panicked(request)) = observing.await {
                // This fails if the client has disconnected, which does no harm.
                let _ = on_panic.send(Err(crate::error_of(&ApiError::Defect(request)))).await;
            }
        });
        // The stream fails if the keyspace loses its Raft leader, and the caller requires one.
        let leaders = self.until_leader_lost(&context, ReceiverStream::new(receiver).boxed());
        Ok(holdfast_grpc::Splice::default().encode(leaders))
    }

    async fn resign(
        &self,
        request: Request<ResignRequest>,
    ) -> Result<Response<ResignResponse>, Status> {
        let started = self.gateway.now();
        let context = self.context(&request)?;
        let result = async {
            let leader = request.into_inner().leader.ok_or(RequestError::Recipe(NO_LEADER_KEY))?;
            let queue = WaitQueue::of(self, &context, &leader.name);
            let steps = vec![delete(&leader.key)];
            let (header, _) = queue.run_if_present(&leader.key, leader.rev, steps).await?;
            Ok(ResignResponse { header: Some(self.response_builder(&context).header(&header)) })
        };
        let result = result.await;
        self.finish_recipe_request(started, result)
    }
}

impl Service {
    /// Queues for the leadership and waits for it; a caller that stops waiting leaves the queue.
    async fn wait_for_leadership(
        &self,
        context: &RequestContext,
        request: CampaignRequest,
    ) -> Result<CampaignResponse, RequestError> {
        let CampaignRequest { name, lease, value } = request;
        let queue = WaitQueue::of(self, context, &name);
        let lease = queue.session(lease).await?;
        let own = queue.join(lease, value.clone()).await?;
        // Removes the key from the queue if this future is dropped before `keep`.
        let guard = queue.guard(&own);
        let rev = i64::try_from(own.revision.0).unwrap_or(i64::MAX);
        let leader = LeaderKey { name, key: own.key.clone(), rev, lease };
        if own.value.as_ref().is_some_and(|before| *before != value) {
            self.proclaim_as(context, &leader, value).await?;
        }
        queue.wait_for_earlier(own.revision).await?;
        guard.keep();
        let header = Some(self.response_builder(context).header(&own.header));
        Ok(CampaignResponse { header, leader: Some(leader) })
    }

    /// Publishes `value`, if the key of `leader` is still the one that it created.
    async fn proclaim_as(
        &self,
        context: &RequestContext,
        leader: &LeaderKey,
        value: Bytes,
    ) -> Result<Header, RequestError> {
        let queue = WaitQueue::of(self, context, &leader.name);
        let steps = vec![put(&leader.key, value, leader.lease)];
        let (header, is_leader) = queue.run_if_present(&leader.key, leader.rev, steps).await?;
        if is_leader { Ok(header) } else { Err(RequestError::Recipe(NOT_LEADER)) }
    }
}

fn leader_of(
    service: &Service,
    context: &RequestContext,
    header: &Header,
    entry: holdfast_kv::Entry,
) -> LeaderResponse {
    let header = Some(service.response_builder(context).header(header));
    LeaderResponse { header, kv: Some(key_value(entry)) }
}

/// Reports every leader and its values, until the client stops listening.
struct Observer {
    service: Service,
    context: RequestContext,
    queue: WaitQueue,
    leaders: mpsc::Sender<Result<LeaderResponse, Status>>,
}

impl Observer {
    async fn run(self) {
        loop {
            let round = tokio::select! {
                round = self.follow_one() => round,
                () = self.leaders.closed() => return,
            };
            if let Err(failure) = round {
                // The last item. Sending fails if the client has disconnected.
                let _ = self.leaders.send(Err(failure.into())).await;
                return;
            }
        }
    }

    /// Follows one leader until its key is removed.
    async fn follow_one(&self) -> Result<(), RequestError> {
        let (mut header, first) = self.queue.first().await?;
        let leader = match first {
            Some(first) => first,
            None => {
                let mut queue = self.queue.follow(Watched::All, header.revision).await?;
                loop {
                    let Some((at, event)) = queue.next().await? else { return Ok(()) };
                    if event.kind == EventKind::Put {
                        header = Header { revision: event.entry.revision, ..at };
                        break event.entry;
                    }
                }
            }
        };
        let from = holdfast_model::Revision(header.revision.0 + 1);
        let key = leader.key.clone();
        self.send(&header, leader).await;
        let mut changes = self.queue.follow(Watched::Key(key), from).await?;
        while let Some((at, event)) = changes.next().await? {
            match event.kind {
                EventKind::Delete => break,
                EventKind::Put => self.send(&at, event.entry).await,
            }
        }
        Ok(())
    }

    /// Sends a leader to the client; [`Observer::run`] notices if the client has disconnected.
    async fn send(&self, header: &Header, entry: holdfast_kv::Entry) {
        let leader = leader_of(&self.service, &self.context, header, entry);
        let _ = self.leaders.send(Ok(leader)).await;
    }
}
