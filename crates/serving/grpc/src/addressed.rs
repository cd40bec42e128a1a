//! Rejects requests that are meant for another cluster.
//!
//! A client may send the ID of the cluster that it expects as metadata, in the format of
//! [`holdfast_wire::cluster_id`].

use holdfast_gateway::api::{ApiError, Gateway};
use holdfast_wire::cluster_id::{self, KEY, NO_CLUSTER};
use http::{HeaderMap, HeaderName};
use tonic::Status;

static CLUSTER_HEADER: HeaderName = HeaderName::from_static(KEY);

/// Returns an error if the headers contain an ID other than that of this node's cluster. A node
/// that belongs to no cluster yet accepts any ID, since it has no data that a request could reach.
pub(super) fn refusal(gateway: &Gateway, headers: &HeaderMap) -> Option<Status> {
    let named = headers.get(&CLUSTER_HEADER)?;
    let Some(wanted) = cluster_id::parse(named.as_bytes()) else {
        let text = format!("{KEY} must be 32 hexadecimal digits, got {named:?}");
        return Some(ApiError::Invalid(text).status());
    };
    let own = gateway.plain_header().cluster;
    if own == wanted || own == NO_CLUSTER {
        return None;
    }
    let mut refusal = ApiError::NotHere(cluster_id::mismatch(own, wanted)).status();
    refusal.metadata_mut().insert(KEY, cluster_id::value(own));
    Some(refusal)
}
