//! The REST API: keys, watches and locks over plain HTTP. Requests are translated for the gateway
//! ([`holdfast_gateway::api`]), which routes them to replicas.
//!
//! Owns: the routes ([`ROUTES`]) and their description in OpenAPI ([`DESCRIPTION`]), the JSON
//! encoding, error responses, and server-sent events with the IDs from which they resume.
//! Must never know: sockets, ranges, replicas.
//! Invariants:
//! * A request with a parameter that its route does not have is rejected, so that a misspelt
//!   parameter is never ignored.
//! * An error response says whether the change may have been applied, and whether the request may
//!   be retried.
//! * A web page of another server can neither read nor write.
//! * The ID of an event says exactly what was delivered: a watch that resumes from it, at any node,
//!   has no gaps and no duplicates.

mod batch;
mod body;
mod forms;
mod idempotency;
mod key_quota;
mod keys;
mod locks;
mod parameters;
mod problem;
mod request;
mod routes;
mod serve;
mod tags;
mod txn;
mod watch;
mod write;

pub use routes::{ROUTES, Route};
pub use serve::Api;

/// The prefix of the paths of single keys.
pub const KEYS: &str = "/v1/keys/";

/// The description of the API, an OpenAPI document.
pub const DESCRIPTION: &str = include_str!("openapi.json");
