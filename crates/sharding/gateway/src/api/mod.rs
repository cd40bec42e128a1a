//! The calls that a node offers to every protocol. All adapters go through them.
//!
//! Adapters (holdfast.v1, REST, and etcd's gRPC and JSON APIs) translate their messages into these
//! calls and the answers back; [`Gateway`] handles sizes, identity and routing.
//! Invariants:
//! * Limits and permissions are checked before a call is routed or anything is proposed.
//!   Permissions of a keyspace's own users are checked by the replica that serves the call.
//! * An error that is not [`ApiError::is_unknown`] means that a mutation did not and will not
//!   happen.
//! * A call ends by its deadline. A stream ends when it is dropped, and so does the work that it
//!   waits for.

mod backup;
mod call;
mod cluster;
mod coordination;
mod kv;
mod observe;

pub use backup::{BackupPage, Fill, RangeRequest};
pub use call::{
    Answer, Call, Header, KeyspaceStatus, Point, ReadOptions, RequiredRole, Staleness, Usage,
};
pub use cluster::{APPLIED_MEANWHILE, Change, ChangeRequest, ChangeResponse, ClusterAdmin};
pub use coordination::{
    Lease, LeaseGrant, LeaseRemaining, LeaseState, ListedLease, ListedLock, ListedLocks, Lock,
    LockAcquire, LockAcquired, LockKeepAlive, LockList, LockName, LockRelease, Session, SessionFor,
    SessionOf, SessionSubject,
};
pub use holdfast_replica::ReadLevel;
pub use kv::{
    BatchGet, BatchWrite, BatchWriteItem, DeletePrefix, Deleted, EtcdRead, Get, GetResult, History,
    ItemFound, ItemWritten, Kv, Scan, ScanPage, SessionTag, Watch, WatchItem, Write,
};
pub use observe::{Observer, Operation, Silent, TxnEvent, level_name};

pub use crate::errors::{ApiError, LeaderHint};
pub use crate::gateway::Gateway;
pub use crate::memory::{AnswerHeld, AnswerRoom, NoRoom};
pub use crate::parts::{GatewayParts, LocalNode};
pub use crate::token::WatchPosition;
pub use crate::users::{Password, note_open_password};

/// A boxed future of an API call.
pub type Reply<'a, T> = futures_util::future::BoxFuture<'a, Result<T, ApiError>>;
/// A boxed stream of an API call.
pub type Items<T> = futures_util::stream::BoxStream<'static, Result<T, ApiError>>;
