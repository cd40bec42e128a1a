//! The requests, responses and service traits of the gateway, independent of any protocol.
//!
//! The modules of this crate import them from here. Other crates get them from [`crate::api`],
//! which adds the gateway that implements the traits.
//!
//! The *gateway* is the part of a node that authorizes client requests and routes them to the
//! replicas of their shards. The gRPC, REST and etcd adapters all call it with these types.
//!
//! The less obvious types:
//! * `HistoryPoint` is a state of a *range* (shard) to read at: a revision and a time.
//! * `Staleness` bounds the age of a follower's response, and `Usage` is the size of a keyspace
//!   that has a quota.
//! * `Fill` is a step of loading data into a range, as in a restore. `RangeRequest` is an operation
//!   on a range that the control plane requests, not a client.
//! * A `Session` lets a range recognize a retried write by its `SessionTag`.
//! * An `Observer` receives metrics.
//! * A `HeldReservation` is the memory of a response that is sent in parts.

mod backup;
mod call;
mod cluster;
mod coordination;
mod kv;
mod observe;

pub use backup::{Fill, RangeRequest};
pub use call::{
    ApiResponse, CallContext, Header, HistoryPoint, KeyspaceStatus, ReadOptions, RequiredRole,
    Staleness, Usage, UsedUp,
};
pub use cluster::{Change, ChangeRequest, ChangeResponse, ClusterAdmin};
pub use coordination::{
    Lease, LeaseGrant, LeaseRemaining, LeaseState, ListedLease, ListedLock, ListedLocks, Lock,
    LockAcquire, LockAcquired, LockKeepAlive, LockList, LockName, LockRelease, Session,
    SessionByKey, SessionInRange, SessionSubject,
};
pub use holdfast_replica::ReadLevel;
pub use kv::{
    BatchGet, BatchWrite, BatchWriteItem, DeletePrefix, Deleted, EtcdRead, Get, GetResult, History,
    ItemFound, ItemWritten, Kv, Scan, ScanPage, SessionTag, Watch, WatchItem, Write,
};
pub use observe::{NoopObserver, Observer, Operation, TxnEvent, level_name};

pub use crate::errors::{ApiError, LeaderHint};
pub use crate::memory::{HeldReservation, ReadGate, try_hold_response};
pub use crate::users::{Password, warn_of_plaintext_password};

/// The boxed future of a request.
pub type ApiFuture<'a, T> = futures_util::future::BoxFuture<'a, Result<T, ApiError>>;
/// The boxed stream of a request.
pub type ApiStream<T> = futures_util::stream::BoxStream<'static, Result<T, ApiError>>;
