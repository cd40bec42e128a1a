//! The exports, fields and variants of the Rust SDK 0.2.0. This file stops compiling if one is
//! removed, or if one is added to a type that programs could construct or match in full.
#![allow(unused_imports, clippy::all, clippy::pedantic)]

use holdfast_client::{
    Backups, Batch, BatchAnswer, BatchGet, BatchGetAnswer, COUNTER_SHARDS_MAX, Client,
    ClientBuilder, Cluster, ClusterId, ClusterMap, Compare, Condition, Counter, Delete,
    DeleteAnswer, DeletePrefix, Doors, Election, Entry, Environment, Error, Event, EventKind,
    FollowerChoice, Founded, Get, GetAnswer, GrantLease, History, Holder, Increment,
    IncrementAnswer, KeepAlive, KeyspaceChanges, KeyspaceDescriptor, KeyspaceKind, KeyspaceLimits,
    KeyspaceOptions, Leader, Leaders, Leadership, Lease, LeaseId, LeaseState, LimitChanges, Lock,
    LockGuard, LockState, Move, Moves, NodeId, NodeStanding, NodeStatus, Operation, Origin, Permit,
    Put, PutAnswer, RangeEpoch, RangeId, RangeRecovery, ReadLevel, ReadPoint, Recovery,
    RecoveryAction, RecoveryOutcome, RecoveryPlan, Relation, ReplicaStatus, Revision, Scan,
    ScanBuilder, ScanPage, Semaphore, SemaphoreState, Split, SplitChanges, Splits, Staleness,
    Survivor, Txn, TxnAnswer, TxnResult, Unrecoverable, Watch, WatchBatch, WatchBuilder,
    parse_endpoint, wants_encryption,
};

const _: fn(BatchAnswer) = |v| {
    let BatchAnswer {
        applied: _,
        current: _,
        previous: _,
        revision: _,
        range: _,
        count: _,
        value: _,
    } = v;
};
const _: fn(BatchGetAnswer) = |v| {
    let BatchGetAnswer { entry: _, staleness: _ } = v;
};
const _: fn(ClusterMap) = |v| {
    let _ =
        (&v.cluster, &v.revision, &v.nodes, &v.keyspaces, &v.ranges, &v.has_users, &v.is_partial);
};
const _: fn(Condition) = |v| match v {
    Condition::IfAbsent => {}
    Condition::IfRevision(_) => {}
    Condition::IfValue(_) => {}
};
const _: fn(DeleteAnswer) = |v| {
    let DeleteAnswer { applied: _, current: _, previous: _, deleted: _, origin: _ } = v;
};
const _: fn(Entry) = |v| {
    let Entry {
        key: _,
        value: _,
        revision: _,
        create_revision: _,
        version: _,
        lease: _,
        expires_at_ms: _,
    } = v;
};
const _: fn(Environment) = |v| {
    let Environment { clock: _, entropy: _, net: _ } = v;
};
const _: fn(Error) = |v| match v {
    Error::Invalid(_) => {}
    Error::TooLarge { message: _, bound: _ } => {}
    Error::UnknownKeyspace(_) => {}
    Error::FailedPrecondition(_) => {}
    Error::AlreadyExists(_) => {}
    Error::Compacted { oldest: _ } => {}
    Error::FutureRevision { newest: _ } => {}
    Error::LeaseNotFound(_) => {}
    Error::LockNotHeld(_) => {}
    Error::NotANumber(_) => {}
    Error::Unauthenticated(_) => {}
    Error::PermissionDenied(_) => {}
    Error::Unimplemented(_) => {}
    Error::Unavailable(_) => {}
    Error::Overloaded { message: _, retry_after: _ } => {}
    Error::DiskFull(_) => {}
    Error::QuotaUsedUp(_) => {}
    Error::TooStale { bound: _ } => {}
    Error::Deadline { deadline: _, last: _ } => {}
    Error::Unknown(_) => {}
    Error::StreamLost(_) => {}
    Error::Closed => {}
    Error::Internal(_) => {}
    Error::Malformed(_) => {}
    _ => {}
};
const _: fn(Event) = |v| {
    let Event { kind: _, entry: _, previous: _ } = v;
};
const _: fn(EventKind) = |v| match v {
    EventKind::Put => {}
    EventKind::Delete => {}
};
const _: fn(FollowerChoice) = |v| match v {
    FollowerChoice::RoundRobin => {}
    FollowerChoice::Node(_) => {}
};
const _: fn(Founded) = |v| {
    let Founded { cluster: _, already: _ } = v;
};
const _: fn(GetAnswer) = |v| {
    let GetAnswer { entry: _, origin: _, staleness: _ } = v;
};
const _: fn(History) = |v| match v {
    History::Latest => {}
    History::Duration(_) => {}
    History::Revisions(_) => {}
    History::Manual => {}
};
const _: fn(Holder) = |v| {
    let Holder { slot: _, fencing_token: _, value: _ } = v;
};
const _: fn(IncrementAnswer) = |v| {
    let IncrementAnswer { value: _, revision: _, origin: _ } = v;
};
const _: fn(KeyspaceChanges) = |v| {
    let KeyspaceChanges { history: _, quota_bytes: _, replication_factor: _, limits: _ } = v;
};
const _: fn(KeyspaceDescriptor) = |v| {
    let KeyspaceDescriptor {
        id: _,
        name: _,
        ranges: _,
        replication_factor: _,
        replication_factor_requested: _,
        history: _,
        compaction: _,
        kind: _,
        quota_bytes: _,
        limits: _,
        suspended: _,
        original_name: _,
        splits: _,
        range_bytes: _,
        ranges_requested: _,
    } = v;
};
const _: fn(KeyspaceKind) = |v| match v {
    KeyspaceKind::Native => {}
    KeyspaceKind::Etcd => {}
};
const _: fn(KeyspaceLimits) = |v| {
    let KeyspaceLimits { keys: _, operations_per_second: _, bytes_per_second: _ } = v;
};
const _: fn(KeyspaceOptions) = |v| {
    let KeyspaceOptions { ranges: _, replication_factor: _, history: _, compaction: _, kind: _ } =
        v;
};
const _: fn(Leader) = |v| {
    let Leader { value: _, fencing_token: _ } = v;
};
const _: fn(LeaseState) = |v| {
    let LeaseState { granted: _, remaining: _, keys: _ } = v;
};
const _: fn(LimitChanges) = |v| {
    let LimitChanges { keys: _, operations_per_second: _, bytes_per_second: _ } = v;
};
const _: fn(LockState) = |v| {
    let LockState { held: _, fencing_token: _, remaining: _, value: _, waiters: _ } = v;
};
const _: fn(Move) = |v| {
    let Move { range: _, keyspace: _, from: _, to: _, cause: _, since_ms: _ } = v;
};
const _: fn(Moves) = |v| {
    let Moves { moves: _, nodes: _ } = v;
};
const _: fn(NodeStanding) = |v| {
    let NodeStanding { node: _, state: _, maintained_until_ms: _, replicas: _ } = v;
};
const _: fn(NodeStatus) = |v| {
    let NodeStatus {
        node: _,
        cluster: _,
        version: _,
        state: _,
        replicas: _,
        uptime: _,
        connected: _,
        disk_full: _,
        format_version: _,
    } = v;
};
const _: fn(Origin) = |v| {
    let Origin { node: _, point: _, term: _ } = v;
};
const _: fn(PutAnswer) = |v| {
    let PutAnswer {
        applied: _,
        current: _,
        previous: _,
        revision: _,
        create_revision: _,
        version: _,
        origin: _,
    } = v;
};
const _: fn(RangeRecovery) = |v| {
    let _ = (
        &v.range,
        &v.keyspace,
        &v.keyspace_id,
        &v.span,
        &v.action,
        &v.survivor,
        &v.is_lossless,
        &v.lost_revisions,
    );
};
const _: fn(ReadLevel) = |v| match v {
    ReadLevel::Linearizable => {}
    ReadLevel::Lease => {}
    ReadLevel::Follower => {}
};
const _: fn(ReadPoint) = |v| {
    let ReadPoint { range: _, revision: _, clock_ms: _ } = v;
};
const _: fn(RecoveryAction) = |v| match v {
    RecoveryAction::Force => {}
    RecoveryAction::Recreate => {}
    RecoveryAction::Finish => {}
    RecoveryAction::Fill => {}
    _ => {}
};
const _: fn(RecoveryOutcome) = |v| match v {
    RecoveryOutcome::Done { plan: _, warnings: _ } => {}
    RecoveryOutcome::Worse(_) => {}
};
const _: fn(RecoveryPlan) = |v| {
    let _ = (&v.lost, &v.silent_for, &v.range_count, &v.ranges, &v.is_unfinished);
};
const _: fn(Relation) = |v| match v {
    Relation::Equal => {}
    Relation::NotEqual => {}
    Relation::Less => {}
    Relation::Greater => {}
};
const _: fn(ReplicaStatus) = |v| {
    let ReplicaStatus {
        range: _,
        keyspace: _,
        role: _,
        term: _,
        leader: _,
        last_log_index: _,
        committed_index: _,
        applied_index: _,
        durable_index: _,
        revision: _,
        clock_ms: _,
        data_bytes: _,
        fully_replicated: _,
        failure: _,
    } = v;
};
const _: fn(ScanPage) = |v| {
    let ScanPage { entries: _, resume_token: _, points: _, staleness: _ } = v;
};
const _: fn(SemaphoreState) = |v| {
    let SemaphoreState { permits: _, holders: _, waiters: _ } = v;
};
const _: fn(Split) = |v| {
    let Split { range: _, keyspace: _, epoch: _, child: _, cause: _, since_ms: _ } = v;
};
const _: fn(SplitChanges) = |v| {
    let SplitChanges { splits: _, range_bytes: _, ranges: _ } = v;
};
const _: fn(Splits) = |v| match v {
    Splits::Never => {}
    Splits::Manual => {}
    Splits::Auto => {}
};
const _: fn(Staleness) = |v| {
    let Staleness { bound: _, clock_based: _ } = v;
};
const _: fn(Survivor) = |v| {
    let _ = (&v.node, &v.revision, &v.kept_until_ms);
};
const _: fn(TxnAnswer) = |v| {
    let TxnAnswer { succeeded: _, results: _, revision: _, origin: _ } = v;
};
const _: fn(TxnResult) = |v| {
    let TxnResult { entries: _, count: _, value: _, more: _ } = v;
};
const _: fn(Unrecoverable) = |v| match v {
    Unrecoverable::Refuse => {}
    Unrecoverable::Empty => {}
    Unrecoverable::Suspended => {}
};
const _: fn(WatchBatch) = |v| {
    let WatchBatch { range: _, revision: _, events: _, resume_token: _ } = v;
};
