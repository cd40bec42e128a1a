//! The requests that a node offers to every client protocol.
//!
//! The protocol *adapters* (the native gRPC API, REST, and etcd's gRPC and JSON APIs) translate
//! their messages into these requests, and the responses back. [`Gateway`] handles sizes, identity
//! and routing.
//! Invariants:
//! * Limits and permissions are checked before a request is routed or anything is proposed. An etcd
//!   keyspace can have its own users, whose permissions are checked by the replica that serves the
//!   request.
//! * An error that is not [`ApiError::is_unknown`] means that a mutation did not and will not
//!   happen.
//! * A request completes by its deadline. Dropping a stream cancels it, and the work that it waits
//!   for.

pub use crate::gateway::Gateway;
pub use crate::parts::{GatewayParts, LocalNode};
pub use crate::token::WatchPosition;
pub use crate::types::*;
