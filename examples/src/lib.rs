//! Code shared by the examples: the cluster's endpoints, and names that are unique to a run.
//!
//! Owns: the endpoints, unique names.
//! Must never know: what an example shows.
//! Invariants:
//! * Two runs never get the same name from [`unique`].
#![allow(clippy::disallowed_methods)]

use std::time::SystemTime;

use holdfast_client::{Client, Error};

/// The cluster that `make cluster` starts.
const LOCAL_CLUSTER: &str = "127.0.0.1:7401,127.0.0.1:7402,127.0.0.1:7403";

/// Returns the comma-separated endpoints in `HOLDFAST_ENDPOINTS`, or those of the local cluster.
pub fn endpoints() -> Vec<String> {
    let given = std::env::var("HOLDFAST_ENDPOINTS").ok().filter(|text| !text.is_empty());
    let text = given.unwrap_or_else(|| LOCAL_CLUSTER.to_owned());
    text.split(',').map(|address| address.trim().to_owned()).collect()
}

/// Connects to the cluster at [`endpoints`].
///
/// # Errors
/// See [`Client::connect`].
pub async fn connect() -> Result<Client, Error> {
    Client::connect(endpoints()).await
}

/// Returns `name` with a suffix that is unique to this run.
pub fn unique(name: &str) -> String {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    format!("{name}-{}-{}", std::process::id(), now.as_nanos())
}
