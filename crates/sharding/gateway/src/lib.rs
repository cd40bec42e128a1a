//! Routing of calls of any protocol, from a key to the replica that answers.
//!
//! Owns: the calls that the adapter of every protocol makes ([`api`]), and their way to a replica
//! of this node or of another ([`api::Gateway`]). It re-exports the parts of [`holdfast_access`]
//! that adapters need, so that they need no other crate for a call.
//! Must never know: sockets, disks, founding, placement.
//! Invariants:
//! * Limits and permissions are checked before a call is routed or anything is proposed.
//! * A mutation is sent a second time only after an answer that proves that it was not appended.
//! * The cluster map only says where to ask: nothing is refused because this node's copy lags.
//! * A request about more than single keys is served only at the epoch that it was planned for.
//!
//! # Structure
//!
//! Each type holds only the state that it needs, and uses only types of later rows.
//!
//! | module | type | responsibility |
//! |---|---|---|
//! | `gateway` | `Gateway` | builds the others; describes each request for the audit log |
//! | `keys`, `watch`, `coordination`, `etcd`, `admin` | `…Service` | one group of requests each |
//! | `backup` | `BackupService` | pages of backups, and the commands that fill a range |
//! | `transactions` | `TxnService` | the two-phase commit of transactions across ranges |
//! | `admission` | `Admission` | whether a keyspace exists, and the caller may enter it |
//! | `router` | `Router` | choosing a replica, forwarding, retries |
//! | `local` | `Executor` | an operation on a replica of this node, with rates and hot keys |
//! | `auditing` | `Auditor` | the records of requests |
//! | `monitoring` | `Meter` | the counters of each keyspace |
//! | `permissions` | `Authorizer` | who a caller is, and what it may do |
//! | `topology` | `Topology` | lookups in the map and among the replicas of this node |
//! | `routes` | `Routes` | the map with the splits that are not published yet |
//! | `validation`, `disk`, `memory`, `timing` | one each | limits, disk reads, memory, latency |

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
mod tenant_jobs;
#[cfg(test)]
mod testing;
mod timing;
mod token;
mod topology;
mod transactions;
mod turns;
mod validation;
mod watch;
mod watch_budget;
mod wire_form;

use holdfast_access::{arrivals, charges, errors, hot_keys, lock_owners, rates};

pub use arrivals::{Arrival, Arrivals};
pub use disk::{DiskReader, READS_MAX};
pub use forward::{ForwardError, ForwardHandler, ForwardSender};
pub use holdfast_access::lingering::Lingering;
pub use holdfast_access::{audit, auth, excerpt, limits, origin, roles, users};
pub use map::MapCache;
pub use map_feed::MapUpdate;
pub use router::{ShownRevisions, answer_by};
pub use timing::{Arrived, Outcome, RequestName, TimedRequest};
pub use transactions::{BlockedPart, BlockedParts};
pub use watch_budget::WatchBudget;
