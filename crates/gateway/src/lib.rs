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

pub mod api;
pub mod convert;
mod forward;
mod map;
mod router;

use holdfast_access::{arrivals, charges, errors, hot_keys, lock_owners, rates};

pub use arrivals::{Arrival, Arrivals, discard};
pub use forward::{ForwardError, ForwardHandler, ForwardSender};
pub use holdfast_access::{audit, auth, excerpt, limits, origin, roles, users};
pub use map::MapCache;
pub use router::{READ_THREADS, READS_MAX, answer_by};
