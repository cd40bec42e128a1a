//! The Rust SDK for Holdfast, a strongly consistent, sharded key-value store.
//!
//! The SDK is asynchronous and runs on Tokio. This program works with the local cluster that
//! `make cluster` or `holdfast local start` starts:
//!
//! ```no_run
//! use holdfast_client::{Client, Error};
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Error> {
//!     let client = Client::connect(["127.0.0.1:7401"]).await?;
//!     client.put("greeting", "hello").await?;
//!     let entry = client.get("greeting").await?;
//!     assert_eq!(entry.map(|entry| entry.value), Some("hello".into()));
//!     Ok(())
//! }
//! ```
//!
//! # Requests
//!
//! Everything starts from a [`Client`], which you create once and then clone. Most of its methods
//! return a request on which you can set options, such as [`Put::ttl`]. Nothing is sent until you
//! await the request. Keys and values are byte strings.
//!
//! | To | Use |
//! |---|---|
//! | read or write one key | [`Client::get`], [`Client::put`], [`Client::delete`] |
//! | update one key atomically | [`Client::update`], [`Client::cas`], [`Client::increment`] |
//! | update several keys atomically | [`Client::transact`], [`Client::txn`] |
//! | read several keys at one moment | [`Client::get_together`], [`ScanBuilder::snapshot`] |
//! | read or write many keys | [`Client::scan`], [`Client::batch_get`], [`Client::batch`] |
//! | follow changes | [`Client::watch`], [`Client::watch_prefix`] |
//! | keep a copy of some keys | [`Client::follow`], [`ScanBuilder::collect_and_watch`] |
//! | tie keys to the life of a process | [`Client::grant_lease`] |
//! | coordinate processes | [`Client::lock`], [`Client::semaphore`], [`Client::election`] |
//! | write only while holding a lock | [`Guard`] |
//! | manage keyspaces and nodes | [`Client::cluster`] |
//! | build a backup tool | [`Client::backups`] |
//!
//! # Terms
//!
//! A *keyspace* is a named set of keys. It is divided into *ranges*, each of which is replicated
//! with Raft. The hash of a key determines its range. If the key contains a `{tag}`, only the tag
//! is hashed, so keys with the same tag share a range. Each range numbers its changes with its own
//! *revisions*. The *cluster map* lists the ranges and the nodes that host them. A range may
//! *split* into two while it is in use; requests, scans, watches, leases and locks continue.
//!
//! # Retries and errors
//!
//! The client routes each request to the right node, and retries it until its deadline, which is 5
//! s by default. A write is applied only once, however often it is sent, because the client's
//! *session* in each range stores the results of its recent writes. If the client cannot find out
//! whether a write was applied, it returns [`Error::Unknown`].
//!
//! # Logging
//!
//! The SDK emits `tracing` events: a warning for a lost lock or lease, information about new
//! connections after a failure and about resumed watches, and retries at the debug level. They
//! never contain tokens or values.
//!
//! # Design
//!
//! Owns: the cached cluster map, routing, retries, sessions, locks, resuming watches and scans.
//! Must never know: the internals of the server; it uses only the `wire` protocol.
//! Invariants:
//! * A write that may have been applied is never reported as failed ([`Error::is_unknown`]), and
//!   is never resent in a way that the range would not recognize as a retry.
//! * The cluster map is only a hint about which node to ask; the node's response is authoritative.
//! * No mutex is held across an await. The hot path takes one mutex, to number writes.
//! Source: the comments in `proto/holdfast/v1` (sessions, errors, outcomes).
#![deny(missing_docs)]

mod attempts;
mod backup;
mod batch;
mod call;
mod chunks;
mod client;
mod cluster;
mod contention;
mod counter;
mod detour;
mod digest;
mod election;
mod endpoint;
mod environment;
mod error;
mod expiry;
mod fair_queue;
mod follow;
mod guard;
mod home;
mod items;
mod lease;
mod lock;
mod map;
mod method;
mod mutate;
mod older_servers;
mod operation;
mod options;
mod prefix;
mod reachability;
mod read;
mod recovery;
mod scan;
mod semaphore;
mod session;
mod spawned;
mod splits;
mod streams;
mod tenure;
mod together;
mod token;
mod transact;
mod transport;
mod txn;
mod types;
mod update;
mod watch;
mod write;

pub use backup::Backups;
pub use batch::{Batch, BatchAnswer, BatchGet, BatchGetAnswer};
pub use client::{Client, ClientBuilder};
pub use cluster::{
    Cluster, Founded, KeyspaceChanges, KeyspaceOptions, LimitChanges, NodeStatus, ReplicaStatus,
};
pub use cluster::{LeaderPreferences, LeaderTransfer, PreferenceChanges};
pub use cluster::{Move, Moves, NodeStanding, Split, SplitChanges};
pub use counter::{COUNTER_SHARDS_MAX, Counter};
pub use digest::Digest;
pub use election::{Election, Leader, Leaders, Leadership};
pub use endpoint::{parse_endpoint, wants_encryption};
pub use environment::Environment;
/// The previous name of [`Environment`].
#[doc(hidden)]
pub use environment::Environment as Doors;
pub use error::Error;
pub use follow::{Follow, FollowStatus, Outdated};
pub use guard::Guard;
pub use holdfast_model::{
    ClusterId, ClusterMap, History, KeyspaceDescriptor, KeyspaceKind, KeyspaceLimits, LeaseId,
    NodeId, RangeEpoch, RangeId, RequestLimits, Revision, Splits,
};
pub use lease::{GrantLease, KeepAlive, Lease, LeaseState};
pub use lock::{Lock, LockGuard, LockState};
pub use operation::{Compare, Operation, Relation};
pub use prefix::DeletePrefix;
pub use read::{Get, GetAnswer};
pub use recovery::{
    RangeRecovery, Recovery, RecoveryAction, RecoveryOutcome, RecoveryPlan, Survivor, Unrecoverable,
};
pub use scan::{Scan, ScanBuilder, ScanPage};
pub use semaphore::{Holder, Permit, Semaphore, SemaphoreState};
pub use together::GetTogether;
pub use transact::Transaction;
pub use txn::{Txn, TxnAnswer, TxnDetails, TxnResult};
pub use types::{Condition, Entry, FollowerChoice, Origin, ReadLevel, ReadPoint, Staleness};
pub use update::Update;
pub use watch::{Event, EventKind, Watch, WatchBatch, WatchBuilder};
pub use write::{Delete, DeleteAnswer, Increment, IncrementAnswer, Put, PutAnswer};
