//! Pins a client to one cluster, its *home*: the cluster of the first map (the list of nodes and
//! shards) that it receives.
//!
//! An address may later lead to another cluster, which must not get this client's requests.
//!
//! Invariant: once the cluster is known, every request carries its id in a header. A connection
//! whose node has not been asked for its cluster id is used only to request the map without a
//! token. See [`holdfast_wire::cluster_id`].

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use holdfast_model::ClusterId;
use holdfast_wire::cluster_id::{self, KEY};
use holdfast_wire::v1::{self, ErrorCode};
use http::{HeaderMap, HeaderName, HeaderValue};
use tonic::Code;

use crate::transport::{Failure, decode};

static CLUSTER_HEADER: HeaderName = HeaderName::from_static(KEY);

/// The cluster of a client, once it is known; shared by all its connections.
#[derive(Clone, Debug, Default)]
pub(crate) struct Home(Arc<OnceLock<(ClusterId, HeaderValue)>>);

impl Home {
    /// Sets the cluster, unless it is known already.
    pub(crate) fn settle(&self, cluster: ClusterId) {
        self.0.get_or_init(|| (cluster, header_value(cluster)));
    }

    pub(crate) fn cluster(&self) -> Option<ClusterId> {
        self.0.get().map(|(cluster, _)| *cluster)
    }

    /// Adds the cluster id to the headers of a request, if it is known.
    pub(crate) fn name_in(&self, headers: &mut HeaderMap) {
        if let Some((_, value)) = self.0.get() {
            headers.insert(&CLUSTER_HEADER, value.clone());
        }
    }
}

/// Turns a request for the map into a query for the node's cluster id.
pub(crate) fn ask_in(headers: &mut HeaderMap) {
    headers.insert(&CLUSTER_HEADER, header_value(cluster_id::NO_CLUSTER));
}

/// Returns the cluster id from the response to that query. Returns `None` if the node belongs to no
/// cluster yet, or runs an earlier release and rejects this caller. Such a node serves no data.
///
/// # Errors
/// The failure of the query.
pub(crate) fn cluster_in(response: Result<Bytes, Failure>) -> Result<Option<ClusterId>, Failure> {
    let status = match response.and_then(decode::<v1::MapResponse>) {
        Ok(map) => return Ok(ClusterId::from_bytes(&map.cluster_id).filter(|id| id.0 != 0)),
        Err(Failure::Status(status)) => status,
        Err(failure) => return Err(failure),
    };
    let info = holdfast_wire::error_info(&status);
    let serves_nothing = matches!(status.code(), Code::Unauthenticated | Code::PermissionDenied)
        || info.is_some_and(|info| info.code() == ErrorCode::NotReady);
    match cluster_id::of_refusal(&status) {
        None if !serves_nothing => Err(Failure::Status(status)),
        cluster => Ok(cluster),
    }
}

fn header_value(cluster: ClusterId) -> HeaderValue {
    let value = HeaderValue::from_bytes(cluster_id::value(cluster).as_bytes());
    value.unwrap_or_else(|_| unreachable!("metadata values are header values"))
}
