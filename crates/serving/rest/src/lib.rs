//! The REST API: keys, watches and locks over plain HTTP, as a translation onto
//! [`holdfast_gateway::api`].
//!
//! Owns: the routes ([`ROUTES`]) and their description in OpenAPI ([`DESCRIPTION`]), the JSON
//! forms, problems as answers, server-sent events and the places at which they continue.
//! Must never know: sockets, ranges, replicas.
//! Invariants:
//! * A request with a parameter that its route does not have is refused, so that a misspelt one is
//!   never taken for its absence.
//! * An answer of an error says whether the change may have happened, and whether the request may
//!   be repeated.
//! * A web page of another server can neither read nor write.
//! * The id of an event says exactly what was delivered: a watch that continues there, at any node,
//!   has neither gap nor repetition.

mod asked;
mod batch;
mod body;
mod forms;
mod keys;
mod locks;
mod names;
mod once;
mod parameters;
mod problem;
mod routes;
mod serve;
mod tags;
mod txn;
mod watch;
mod write;

pub use routes::{ROUTES, Route};
pub use serve::Api;

/// The beginning of the paths of single keys.
pub const KEYS: &str = "/v1/keys/";

/// The description of the API, an OpenAPI document.
pub const DESCRIPTION: &str = include_str!("openapi.json");
