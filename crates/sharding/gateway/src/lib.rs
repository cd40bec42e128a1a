//! The gateway: routes a request of any protocol from its key to a replica that can serve it.
//!
//! Keys are hashed onto a ring, which is divided into *ranges*. Each range is one Raft group. The
//! *cluster map* lists the ranges and their replicas. A range's *epoch* increases when it splits.
//! An *adapter* translates one client protocol (gRPC, REST or etcd) into gateway requests.
//!
//! Owns: the requests that every adapter makes ([`api`]), and their path to a replica on this node
//! or another ([`api::Gateway`]). It re-exports the parts of [`holdfast_access`] that adapters
//! need, so that they need no other crate for a request.
//! Must never know: sockets, disks, bootstrapping, placement.
//! Invariants:
//! * Limits and permissions are checked before a request is routed or anything is proposed.
//! * A write is resent only after a response that proves that it did not enter the Raft log.
//! * The cluster map is only a routing hint: nothing is rejected because this node's copy lags.
//! * A request for more than single keys, such as a scan, is divided among the ranges. Each range
//!   serves its share only if it has not split since, which its epoch shows.
//!
//! Modules, from the top down. Each uses only those that are listed after it.
//! * `api`: everything that adapters import.
//! * `gateway`: builds the services, and describes each request for the audit log.
//! * `keys`, `watch`, `coordination` (such as locks), `etcd`, `admin`, `backup`: one service for
//!   each group of requests.
//! * `transactions`: the two-phase commit of transactions across ranges.
//! * `merge`: scans of several ranges, merged by key.
//! * `admission`: whether a keyspace exists, and the caller may use it.
//! * `router`: choosing a replica, forwarding to other nodes, retries.
//! * `local`: an operation on a replica of this node, with rate limits and hot keys.
//! * `auditing`, `meter`, `timing`: the audit records, counters and latency of requests.
//! * `permissions`: authentication and authorization.
//! * `backup_messages`, `validation`: checks of requests against the limits.
//! * `topology`: lookups in the cluster map and among the replicas of this node.
//! * `parts`, `forward`: the interfaces to the node and to its transport.
//! * `query`, `token`: the reads that a replica serves, and the tokens that resume a stream.
//! * `shared_reads`: one execution for concurrent, identical reads.
//! * `wire_form`, `convert`: conversions to and from protobuf messages.
//! * `types`: requests, responses and service traits.
//! * `monitoring`: the measurements from which metrics are rendered.
//! * `map`, `map_feed`, `routes`: this node's copy of the cluster map, the stream of its changes,
//!   and the map with the splits that are not published yet.
//! * `disk`, `memory`, `watch_budget`: limits on disk reads and memory.
//! * `keyed_semaphore`: one semaphore for each keyspace, so that none exhausts such a resource.

mod admin;
mod admission;
pub mod api;
mod auditing;
mod backup;
mod backup_messages;
pub mod convert;
mod coordination;
mod disk;
mod etcd;
mod forward;
mod gateway;
mod keyed_semaphore;
mod keys;
mod local;
mod map;
mod map_feed;
mod memory;
mod merge;
mod meter;
pub mod monitoring;
mod parts;
mod permissions;
mod query;
mod router;
mod routes;
mod shared_reads;
#[cfg(test)]
mod testing;
mod timing;
mod token;
mod topology;
mod transactions;
mod types;
mod validation;
mod watch;
mod watch_budget;
mod wire_form;

use holdfast_access::{arrivals, charges, errors, hot_keys, lock_owners, rates};

pub use arrivals::{ReceiveBudget, ReceiveReservation};
pub use disk::{DiskReader, READS_MAX};
pub use forward::{ForwardError, ForwardHandler, ForwardSender};
pub use holdfast_access::lingering::DrainingBody;
pub use holdfast_access::{audit, auth, excerpt, limits, metered, origin, roles, users};
pub use map::MapCache;
pub use map_feed::MapUpdate;
pub use router::{SeenRevisionsView, response_deadline};
pub use timing::{Outcome, RequestName, RequestStart, TimedRequest};
pub use transactions::{BlockedTransaction, BlockedTransactions};
pub use watch_budget::WatchBudget;
