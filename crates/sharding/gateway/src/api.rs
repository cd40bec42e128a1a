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

pub use crate::gateway::Gateway;
pub use crate::parts::{GatewayParts, LocalNode};
pub use crate::token::WatchPosition;
pub use crate::types::*;
