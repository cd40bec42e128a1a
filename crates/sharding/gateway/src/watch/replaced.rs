//! Cancels a watch whose keyspace was replaced, which means that another keyspace took its name.

use bytes::Bytes;
use futures_util::future::pending;
use holdfast_model::{ClusterMap, KeyspaceId};
use holdfast_runtime::Deadline;

use super::WatchService;
use crate::auth::Identity;
use crate::query::{Query, ReadSpec};
use crate::topology::Locator;
use crate::types::{ApiError, CallContext, ReadLevel};

/// Waits until a keyspace other than `watched` has the name `keyspace`, and returns the error that
/// ends the watch. Its events cannot be continued there, so the client has to read the state again,
/// as after a compaction.
pub(super) async fn replaced(
    service: &WatchService,
    keyspace: &str,
    watched: KeyspaceId,
    deadline: Deadline,
) -> ApiError {
    let is_replaced = |map: &ClusterMap| map.keyspace(keyspace).is_ok_and(|now| now.id != watched);
    let mut maps = service.topology.map.watch();
    if maps.wait_for(|map| is_replaced(map)).await.is_err() {
        return pending().await;
    }
    // An empty read returns the current revision of the new keyspace, for the error.
    // `direct: false` allows forwarding to other nodes.
    let call = CallContext { identity: Identity::system(), deadline, direct: false };
    let locator = Locator::Position { keyspace, position: 0 };
    let spec = ReadSpec { level: ReadLevel::Linearizable, ..ReadSpec::default() };
    match service.router.read(&call, locator, &spec, &Query::GetMany(Vec::<Bytes>::new())).await {
        Ok(response) => ApiError::Compacted { oldest: response.header.revision.0 },
        Err(error) => error,
    }
}
