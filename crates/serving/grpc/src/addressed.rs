//! Rejects requests that are meant for another cluster.
//!
//! A client may send the ID of the cluster that it expects as metadata, in the format of
//! [`holdfast_wire::cluster_id`].

use holdfast_gateway::api::{ApiError, Gateway};
use holdfast_wire::cluster_id::{self, KEY, NO_CLUSTER};
use holdfast_wire::v1;
use http::{HeaderMap, HeaderName};
use tonic::Status;

static CLUSTER_HEADER: HeaderName = HeaderName::from_static(KEY);

/// The services whose requests wait for a range to become available.
const DATA_SERVICES: [&str; 4] = [
    v1::kv_server::SERVICE_NAME,
    v1::session_server::SERVICE_NAME,
    v1::lease_server::SERVICE_NAME,
    v1::lock_server::SERVICE_NAME,
];

/// Returns an error if the headers contain an ID other than that of this node's cluster.
///
/// A node that does not know its cluster yet refuses any ID for the data services, because it could
/// bootstrap another cluster while the request waits. Its status remains available.
pub(super) fn refusal(gateway: &Gateway, path: &str, headers: &HeaderMap) -> Option<Status> {
    let named = headers.get(&CLUSTER_HEADER)?;
    let Some(wanted) = cluster_id::parse(named.as_bytes()) else {
        let text = format!("{KEY} must be 32 hexadecimal digits, got {named:?}");
        return Some(ApiError::Invalid(text).status());
    };
    let own = gateway.plain_header().cluster;
    if own == wanted {
        return None;
    }
    if own == NO_CLUSTER {
        let is_for_data = DATA_SERVICES.contains(&path.split('/').nth(1)?);
        let text = "this node does not belong to a cluster yet";
        return is_for_data.then(|| ApiError::NotReady(text.into()).status());
    }
    let mut refusal = ApiError::NotHere(cluster_id::mismatch(own, wanted)).status();
    refusal.metadata_mut().insert(KEY, cluster_id::value(own));
    Some(refusal)
}
