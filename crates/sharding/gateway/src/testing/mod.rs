//! Gateways for tests, on a node that hosts no replica.

mod elsewhere;
mod splits;

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use holdfast_env::sim::{SimClock, SimEntropy, SimTime};
use holdfast_model::{
    ClusterId, ClusterMap, KeyspaceDescriptor, KeyspaceId, KeyspaceKind, NodeId, RangeDescriptor,
    RangeEpoch, RangeId, ReplicaDescriptor, ReplicaId, ReplicaRole, Revision, Span,
};
use holdfast_replica::Replica;
use holdfast_runtime::account::{Accounts, ConnectionMemory, MemoryLimits, RequestMemory};
use holdfast_runtime::{Deadline, Pool};
use holdfast_wire::peer::v1 as peer;
use holdfast_wire::system::v1::{AuthRecord, AuthUser};
use holdfast_wire::v1::{self, Permission, Role};

use crate::api::{
    ApiError, ApiFuture, ApiStream, CallContext, Change, ChangeResponse, ClusterAdmin, NoopObserver,
};
use crate::auth::Identity;
use crate::forward::{ForwardError, ForwardSender};
use crate::gateway::Gateway;
use crate::limits::Limits;
use crate::map::MapCache;
use crate::parts::{GatewayParts, LocalNode};
use crate::roles::{ROOT, Roles, UserChange};
use crate::users::Settings;

pub(crate) use elsewhere::Elsewhere;

pub(crate) type Forwarded<T> = BoxFuture<'static, Result<T, ForwardError>>;

/// A node that hosts no range and knows no other node.
#[derive(Debug)]
pub(crate) struct Alone;

impl LocalNode for Alone {
    fn node(&self) -> NodeId {
        NodeId(1)
    }

    fn replica(&self, _: RangeId) -> Option<Replica> {
        None
    }

    fn check_serving(&self) -> Result<(), ApiError> {
        Ok(())
    }
}

/// The same in a cluster that has every feature.
#[derive(Debug)]
struct Upgraded {
    common_version: u32,
}

impl LocalNode for Upgraded {
    fn node(&self) -> NodeId {
        NodeId(1)
    }

    fn replica(&self, _: RangeId) -> Option<Replica> {
        None
    }

    fn check_serving(&self) -> Result<(), ApiError> {
        Ok(())
    }

    fn version(&self) -> u32 {
        u32::MAX
    }

    fn common_version(&self) -> u32 {
        self.common_version
    }
}

/// Returns a gateway like `gateway` in such a cluster.
pub(crate) fn upgraded(gateway: &Gateway) -> Gateway {
    with_common_version(gateway, 0)
}

/// The same, where all nodes are known to have reached `common_version`.
pub(crate) fn with_common_version(gateway: &Gateway, common_version: u32) -> Gateway {
    let local = Arc::new(Upgraded { common_version });
    Gateway::new(GatewayParts { local, ..gateway.shared.parts.clone() })
}

/// The same, with a clock that follows tokio's time instead of standing still.
pub(crate) fn with_running_clock(gateway: &Gateway) -> Gateway {
    let clock = Arc::new(RunningClock { end: Deadline::after(RunningClock::LIFETIME) });
    Gateway::new(GatewayParts { clock, ..gateway.shared.parts.clone() })
}

#[derive(Debug)]
struct RunningClock {
    end: Deadline,
}

impl RunningClock {
    const LIFETIME: Duration = Duration::from_secs(86_400);
}

impl holdfast_env::Clock for RunningClock {
    fn monotonic(&self) -> Duration {
        Self::LIFETIME - self.end.remaining()
    }

    fn wall(&self) -> Duration {
        self.monotonic()
    }
}

impl ForwardSender for Alone {
    fn forward(
        &self,
        to: NodeId,
        _: peer::ForwardRequest,
        _: Duration,
    ) -> Forwarded<peer::ForwardResponse> {
        Box::pin(async move { Err(ForwardError::NotSent(to, "alone".into())) })
    }

    fn watch(
        &self,
        to: NodeId,
        _: peer::ForwardWatchRequest,
    ) -> Forwarded<BoxStream<'static, peer::ForwardWatchResponse>> {
        Box::pin(async move { Err(ForwardError::NotSent(to, "alone".into())) })
    }
}

macro_rules! not_asked {
    ($($name:ident: $asked:ident -> $answer:ident),*) => {
        $(fn $name<'a>(&'a self, _: &'a CallContext, _: v1::$asked) -> ApiFuture<'a, v1::$answer> {
            Box::pin(async { Err(ApiError::Internal("not part of this test".into())) })
        })*
    };
}

/// Range 0 of the tests.
#[derive(Default)]
pub(crate) struct SystemRange {
    /// A node's copy of the map, and the newer map that it gets when it looks for a range.
    pub newer: Option<(Arc<MapCache>, ClusterMap)>,
}

impl ClusterAdmin for SystemRange {
    fn change<'a>(&'a self, _: &'a CallContext, _: Change) -> ApiFuture<'a, ChangeResponse> {
        Box::pin(async { Err(ApiError::Internal("not part of this test".into())) })
    }

    fn status(&self) -> v1::StatusResponse {
        v1::StatusResponse::default()
    }

    fn peer_status<'a>(
        &'a self,
        _: &'a CallContext,
        node: NodeId,
    ) -> ApiFuture<'a, v1::StatusResponse> {
        Box::pin(async move { Ok(v1::StatusResponse { node_id: node.0, ..<_>::default() }) })
    }

    fn moves(&self) -> v1::MovesResponse {
        v1::MovesResponse::default()
    }

    fn check(&self, _: RangeId) -> ApiStream<v1::CheckResponse> {
        futures_util::stream::empty().boxed()
    }

    fn look_for_keyspace<'a>(&'a self, _: &'a CallContext, _: &'a str) -> ApiFuture<'a, ()> {
        Box::pin(async { Ok(()) })
    }

    fn look_for_range<'a>(&'a self, _: &'a CallContext, _: RangeId) -> ApiFuture<'a, ()> {
        if let Some((copy, newer)) = &self.newer {
            copy.publish(newer.clone());
        }
        Box::pin(async { Ok(()) })
    }

    fn shared_cut<'a>(&'a self, _: &'a CallContext, _: &'a str) -> ApiFuture<'a, v1::CutResponse> {
        Box::pin(async { Err(ApiError::Internal("not part of this test".into())) })
    }

    fn catch_up<'a>(&'a self, _: &'a CallContext) -> ApiFuture<'a, ()> {
        Box::pin(async { Ok(()) })
    }

    fn mark_suspended<'a>(
        &'a self,
        _: &'a CallContext,
        _: KeyspaceId,
        _: bool,
    ) -> ApiFuture<'a, ()> {
        Box::pin(async { Ok(()) })
    }

    fn users<'a>(&'a self, _: &'a CallContext) -> ApiFuture<'a, AuthRecord> {
        Box::pin(async { Ok(users()) })
    }

    fn known_users(&self) -> Option<AuthRecord> {
        Some(users())
    }

    fn import_users<'a>(
        &'a self,
        call: &'a CallContext,
        change: UserChange<'a>,
    ) -> ApiFuture<'a, ()> {
        self.change_users(call, change)
    }

    fn change_users<'a>(&'a self, _: &'a CallContext, change: UserChange<'a>) -> ApiFuture<'a, ()> {
        Box::pin(async move { change(&mut users()) })
    }

    not_asked!(
        cut: CutRequest -> CutResponse,
        release_marks: ReleaseMarksRequest -> ReleaseMarksResponse,
        claim_schedule: ClaimScheduleRequest -> ClaimScheduleResponse,
        list_schedules: ListSchedulesRequest -> ListSchedulesResponse,
        update_schedule: UpdateScheduleRequest -> UpdateScheduleResponse,
        forget_schedule: ForgetScheduleRequest -> ForgetScheduleResponse
    );
}

/// The users `anna`, who may do everything, and `ben`, who may read in the keyspace `shop`.
pub(crate) fn users() -> AuthRecord {
    let user = |name: &str, role: &str| AuthUser {
        name: name.into(),
        roles: vec![role.into()],
        password_hash: "hash".into(),
        ..AuthUser::default()
    };
    let keyspace = "shop".to_owned();
    let permissions = vec![Permission { keyspace, read: true, ..Permission::default() }];
    AuthRecord {
        enabled: true,
        revision: 1,
        users: vec![user("anna", ROOT), user("ben", "reader")],
        roles: vec![Role { name: "reader".into(), permissions }],
        ..AuthRecord::default()
    }
}

/// Runs `serve` as the request of a client. Its memory is held until the result is dropped.
pub(crate) fn with_response<F: Future>(
    serve: F,
) -> impl Future<Output = (F::Output, RequestMemory)> + Unpin {
    let request = ConnectionMemory::default().begin_request(false).unwrap();
    RequestMemory::scope(Some(request.clone()), Box::pin(async move { (serve.await, request) }))
}

pub(crate) fn gateway() -> Gateway {
    gateway_with(Arc::new(Alone))
}

pub(crate) fn gateway_with(forward: Arc<dyn ForwardSender>) -> Gateway {
    let roles = Arc::<Roles>::default();
    roles.publish(Some(&users()), 1);
    gateway_of(forward, roles)
}

pub(crate) fn gateway_of(forward: Arc<dyn ForwardSender>, roles: Arc<Roles>) -> Gateway {
    Gateway::new(GatewayParts {
        local: Arc::new(Alone),
        map: Arc::new(MapCache::new(ClusterMap::new(ClusterId(7), Revision(1)))),
        forward,
        admin: Arc::new(SystemRange::default()),
        roles,
        observer: Arc::new(NoopObserver),
        audit: None,
        limits: Limits::default(),
        users: Settings::default(),
        accounts: Accounts::new(MemoryLimits::uniform(1 << 20)),
        watch_budget: crate::WatchBudget::new(Accounts::default()),
        backup_bytes_per_second: 64 << 20,
        disk: Arc::new(crate::DiskReader::sharing(Pool::inline())),
        password_pool: Pool::inline(),
        tasks: holdfast_runtime::Tasks::new(),
        clock: Arc::new(SimClock::new(SimTime::new())),
        entropy: Arc::new(SimEntropy::new(1)),
        http_names: vec!["kv.example.org".to_owned()],
    })
}

pub(crate) fn range(id: u64, span: Span, replicas: Vec<ReplicaDescriptor>) -> RangeDescriptor {
    RangeDescriptor {
        id: RangeId(id),
        keyspace: KeyspaceId(1),
        span,
        epoch: RangeEpoch(1),
        membership_log: (1, 1),
        replicas,
        leader: None,
        child: None,
    }
}

pub(crate) fn replica(id: u64, role: ReplicaRole) -> ReplicaDescriptor {
    ReplicaDescriptor { id: ReplicaId(id), node: NodeId(id), role }
}

pub(crate) fn keyspace(name: &str, ranges: u32, kind: KeyspaceKind) -> KeyspaceDescriptor {
    KeyspaceDescriptor {
        id: KeyspaceId(1),
        name: name.into(),
        ranges,
        replication_factor: 1,
        kind,
        ..Default::default()
    }
}

/// A gateway that finds all `ranges` of the keyspace `default` at the `other` node.
pub(crate) fn gateway_beside(other: Arc<dyn ForwardSender>, ranges: u32) -> Gateway {
    let gateway = gateway_with(other);
    let mut map = ClusterMap::new(ClusterId(7), Revision(2));
    map.keyspaces.insert("default".into(), keyspace("default", ranges, KeyspaceKind::Native));
    for (id, span) in (1..).zip(Span::split_ring(ranges)) {
        map.put_range(range(id, span, vec![replica(2, ReplicaRole::Voter)]));
    }
    gateway.shared.parts.map.publish(map);
    gateway
}

/// Gives the keyspace `default` a rate limit; 0 means none.
pub(crate) fn limit_rate(gateway: &Gateway, operations_per_second: u64, bytes_per_second: u64) {
    let mut map = ClusterMap::clone(&gateway.shared.parts.map.load());
    map.revision.0 += 1;
    let limits = &mut map.keyspaces.get_mut("default").unwrap().limits;
    limits.operations_per_second = operations_per_second;
    limits.bytes_per_second = bytes_per_second;
    gateway.shared.parts.map.publish(map);
}

/// A gateway that finds the keyspace `hidden`, which is of etcd's kind, at the `other` node.
pub(crate) fn gateway_hiding(other: Arc<dyn ForwardSender>) -> Gateway {
    gateway_beside_etcd("hidden", other)
}

/// A gateway that finds the keyspace `name`, which is of etcd's kind, at the `other` node.
pub(crate) fn gateway_beside_etcd(name: &str, other: Arc<dyn ForwardSender>) -> Gateway {
    let gateway = gateway_with(other);
    let mut map = ClusterMap::new(ClusterId(7), Revision(2));
    map.keyspaces.insert(name.into(), keyspace(name, 1, KeyspaceKind::Etcd));
    map.put_range(range(1, Span::ALL, vec![replica(2, ReplicaRole::Voter)]));
    gateway.shared.parts.map.publish(map);
    gateway
}

/// A permitted call that may take a second.
pub(crate) fn call() -> CallContext {
    let deadline = Deadline::after(Duration::from_secs(1));
    CallContext { identity: Identity::named("anna"), deadline, direct: false }
}
