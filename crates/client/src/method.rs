//! The gRPC methods: paths with message types for unary methods, and plain paths for streams.
//!
//! Terms in their names (a *range* is a shard):
//! * A *session* numbers a client's writes, so that a range recognizes retries.
//! * The *map* lists the nodes, keyspaces and ranges. `Map` returns one node's copy, and
//!   `CurrentMap` one that is up to date. A *move* takes a replica to another node.
//! * A *cut* captures all ranges at one instant, and its *marks* make them retain that state.
//! * To *fill* a range is to restore it: *suspend* it so that it rejects clients, import data,
//!   *advance* (raise) its revision, and resume it.
//! * A *schedule* is a named series of backups, which one process *claims* in order to run it.
//!
//! To *drain* a node is to move all replicas off it. A node under *maintenance* is not replaced
//! while it is unreachable. To *replace* a keyspace is to give its name to another one. A
//! *recovery* rebuilds ranges that have permanently lost their majority.

use std::marker::PhantomData;

use holdfast_wire::v1;

/// A unary call: its path, request type and response type.
pub(crate) struct Method<Q, S> {
    pub(crate) path: &'static str,
    types: PhantomData<fn(Q) -> S>,
}

impl<Q, S> Method<Q, S> {
    const fn new(path: &'static str) -> Self {
        Self { path, types: PhantomData }
    }
}

macro_rules! methods {
    ($($name:ident = $path:literal : $request:ident -> $response:ident;)*) => {
        $(pub(crate) const $name: Method<v1::$request, v1::$response> = Method::new($path);)*
    };
}

methods! {
    GET = "/holdfast.v1.Kv/Get": GetRequest -> GetResponse;
    PUT = "/holdfast.v1.Kv/Put": PutRequest -> PutResponse;
    DELETE = "/holdfast.v1.Kv/Delete": DeleteRequest -> DeleteResponse;
    INCREMENT = "/holdfast.v1.Kv/Increment": IncrementRequest -> IncrementResponse;
    TXN = "/holdfast.v1.Kv/Txn": TxnRequest -> TxnResponse;
    BATCH_GET = "/holdfast.v1.Kv/BatchGet": BatchGetRequest -> BatchGetResponse;
    BATCH_WRITE = "/holdfast.v1.Kv/BatchWrite": BatchWriteRequest -> BatchWriteResponse;

    SESSION_OPEN = "/holdfast.v1.Session/Open": SessionOpenRequest -> SessionOpenResponse;
    SESSION_KEEP_ALIVE = "/holdfast.v1.Session/KeepAlive":
        SessionKeepAliveRequest -> SessionKeepAliveResponse;
    SESSION_CLOSE = "/holdfast.v1.Session/Close": SessionCloseRequest -> SessionCloseResponse;

    LEASE_GRANT = "/holdfast.v1.Lease/Grant": LeaseGrantRequest -> LeaseGrantResponse;
    LEASE_KEEP_ALIVE = "/holdfast.v1.Lease/KeepAlive":
        LeaseKeepAliveRequest -> LeaseKeepAliveResponse;
    LEASE_REVOKE = "/holdfast.v1.Lease/Revoke": LeaseRevokeRequest -> LeaseRevokeResponse;
    LEASE_TIME_TO_LIVE = "/holdfast.v1.Lease/TimeToLive":
        LeaseTimeToLiveRequest -> LeaseTimeToLiveResponse;

    LOCK_ACQUIRE = "/holdfast.v1.Lock/Acquire": LockAcquireRequest -> LockAcquireResponse;
    LOCK_KEEP_ALIVE = "/holdfast.v1.Lock/KeepAlive":
        LockKeepAliveRequest -> LockKeepAliveResponse;
    LOCK_RELEASE = "/holdfast.v1.Lock/Release": LockReleaseRequest -> LockReleaseResponse;
    LOCK_INSPECT = "/holdfast.v1.Lock/Inspect": LockInspectRequest -> LockInspectResponse;

    RECOVERY_PLAN = "/holdfast.v1.Recovery/GetPlan": PlanRecoveryRequest -> RecoveryPlan;
    RECOVERY_RECOVER = "/holdfast.v1.Recovery/Recover": RecoverRequest -> RecoverResponse;

    BACKUP_READ = "/holdfast.v1.Backup/Read": BackupReadRequest -> BackupReadResponse;
    BACKUP_SUSPEND = "/holdfast.v1.Backup/Suspend": FillRequest -> FillResponse;
    BACKUP_IMPORT = "/holdfast.v1.Backup/Import": ImportRequest -> FillResponse;
    BACKUP_ADVANCE = "/holdfast.v1.Backup/Advance": AdvanceRequest -> FillResponse;
    BACKUP_RESUME = "/holdfast.v1.Backup/Resume": FillRequest -> FillResponse;
    SCHEDULE_CLAIM = "/holdfast.v1.BackupSchedules/Claim":
        ClaimScheduleRequest -> ClaimScheduleResponse;
    SCHEDULE_UPDATE = "/holdfast.v1.BackupSchedules/Update":
        UpdateScheduleRequest -> UpdateScheduleResponse;
    SCHEDULE_LIST = "/holdfast.v1.BackupSchedules/List":
        ListSchedulesRequest -> ListSchedulesResponse;
    SCHEDULE_FORGET = "/holdfast.v1.BackupSchedules/Forget":
        ForgetScheduleRequest -> ForgetScheduleResponse;

    CLUSTER_INIT = "/holdfast.v1.Cluster/Init": InitRequest -> InitResponse;
    CLUSTER_MAP = "/holdfast.v1.Cluster/Map": MapRequest -> MapResponse;
    CLUSTER_CURRENT_MAP = "/holdfast.v1.Cluster/CurrentMap": MapRequest -> MapResponse;
    CLUSTER_STATUS = "/holdfast.v1.Cluster/Status": StatusRequest -> StatusResponse;
    CLUSTER_TRANSFER_LEADER = "/holdfast.v1.Cluster/TransferLeader":
        TransferLeaderRequest -> TransferLeaderResponse;
    CLUSTER_PREFER_LEADERS = "/holdfast.v1.Cluster/PreferLeaders":
        PreferLeadersRequest -> PreferLeadersResponse;
    CLUSTER_MOVES = "/holdfast.v1.Cluster/Moves": MovesRequest -> MovesResponse;
    CLUSTER_MOVE_REPLICA = "/holdfast.v1.Cluster/MoveReplica":
        MoveReplicaRequest -> MoveReplicaResponse;
    CLUSTER_SPLIT_RANGE = "/holdfast.v1.Cluster/SplitRange":
        SplitRangeRequest -> SplitRangeResponse;
    CLUSTER_DRAIN_NODE = "/holdfast.v1.Cluster/DrainNode":
        DrainNodeRequest -> DrainNodeResponse;
    CLUSTER_REMOVE_NODE = "/holdfast.v1.Cluster/RemoveNode":
        RemoveNodeRequest -> RemoveNodeResponse;
    CLUSTER_MAINTAIN_NODE = "/holdfast.v1.Cluster/MaintainNode":
        MaintainNodeRequest -> MaintainNodeResponse;
    CLUSTER_CUT = "/holdfast.v1.Cluster/Cut": CutRequest -> CutResponse;
    CLUSTER_RELEASE_MARKS = "/holdfast.v1.Cluster/ReleaseMarks":
        ReleaseMarksRequest -> ReleaseMarksResponse;
    AUTH_EXPORT = "/holdfast.v1.Auth/Export": ExportUsersRequest -> ExportUsersResponse;
    AUTH_IMPORT = "/holdfast.v1.Auth/Import": ImportUsersRequest -> ImportUsersResponse;
    AUTH_LIST = "/holdfast.v1.Auth/List": ListUsersRequest -> ListUsersResponse;
    AUTH_LOGIN = "/holdfast.v1.Auth/Login": LoginRequest -> LoginResponse;
    KEYSPACE_CREATE = "/holdfast.v1.Cluster/CreateKeyspace":
        CreateKeyspaceRequest -> CreateKeyspaceResponse;
    KEYSPACE_ALTER = "/holdfast.v1.Cluster/AlterKeyspace":
        AlterKeyspaceRequest -> AlterKeyspaceResponse;
    KEYSPACE_REPLACE = "/holdfast.v1.Cluster/ReplaceKeyspace":
        ReplaceKeyspaceRequest -> ReplaceKeyspaceResponse;
    KEYSPACE_DROP = "/holdfast.v1.Cluster/DropKeyspace":
        DropKeyspaceRequest -> DropKeyspaceResponse;
}

/// Paths of the streaming calls.
pub(crate) const SCAN: &str = "/holdfast.v1.Kv/Scan";
pub(crate) const WATCH: &str = "/holdfast.v1.Kv/Watch";
pub(crate) const WATCH_MAP: &str = "/holdfast.v1.Cluster/WatchMap";
