//! The Rust SDK of Holdfast: a strongly consistent, sharded key-value store.
//!
//! ```no_run
//! use holdfast_client::Client;
//!
//! # async fn f() -> Result<(), holdfast_client::Error> {
//! let client = Client::connect(["127.0.0.1:7401"]).await?;
//! client.put("greeting", "hello").await?;
//! let entry = client.get("greeting").await?;
//! assert_eq!(entry.map(|e| e.value), Some("hello".into()));
//! # Ok(())
//! # }
//! ```
//!
//! Owns: the cluster map's cache, routing, retries, sessions, locks, resuming watches and scans.
//! Must never know: how a server works inside; it speaks `wire` and nothing else.
//! Invariants:
//! * A mutation that may have happened is never reported as failed ([`Error::is_unknown`]), and
//!   never sent again under a name the range does not recognise.
//! * The map is only a hint about which node to ask; the node's answer decides.
//! * No lock is held over an await. The hot path takes one lock, to number mutations.
//! Source: the comments in `proto/holdfast/v1` (sessions, errors, outcomes).

mod attempts;
mod batch;
mod begun;
mod call;
mod chunks;
mod client;
mod cluster;
mod counter;
mod election;
mod endpoint;
mod environment;
mod error;
mod fair_queue;
mod home;
mod items;
mod lease;
mod lock;
mod map;
mod method;
mod mutate;
mod operation;
mod options;
mod pauses;
mod prefix;
mod read;
mod scan;
mod semaphore;
mod session;
mod streams;
mod tenure;
mod transport;
mod txn;
mod types;
mod watch;
mod write;

pub use batch::{Batch, BatchAnswer, BatchGet, BatchGetAnswer};
pub use client::{Client, ClientBuilder};
pub use cluster::{
    Cluster, Founded, KeyspaceChanges, KeyspaceOptions, LimitChanges, NodeStatus, ReplicaStatus,
};
pub use cluster::{Move, Moves, NodeStanding};
pub use counter::{COUNTER_SHARDS_MAX, Counter};
pub use election::{Election, Leader, Leaders, Leadership};
pub use endpoint::{parse_endpoint, wants_encryption};
pub use environment::Environment;
/// The former name of [`Environment`].
#[doc(hidden)]
pub use environment::Environment as Doors;
pub use error::Error;
pub use holdfast_model::{
    ClusterId, ClusterMap, History, KeyspaceDescriptor, KeyspaceKind, KeyspaceLimits, LeaseId,
    NodeId, RangeId, Revision,
};
pub use lease::{GrantLease, KeepAlive, Lease, LeaseState};
pub use lock::{Lock, LockGuard, LockState};
pub use operation::{Compare, Operation, Relation};
pub use prefix::DeletePrefix;
pub use read::{Get, GetAnswer};
pub use scan::{Scan, ScanBuilder, ScanPage};
pub use semaphore::{Holder, Permit, Semaphore, SemaphoreState};
pub use txn::{Txn, TxnAnswer, TxnResult};
pub use types::{Condition, Entry, FollowerChoice, Origin, ReadLevel, ReadPoint, Staleness};
pub use watch::{Event, EventKind, Watch, WatchBatch, WatchBuilder};
pub use write::{Delete, DeleteAnswer, Increment, IncrementAnswer, Put, PutAnswer};
