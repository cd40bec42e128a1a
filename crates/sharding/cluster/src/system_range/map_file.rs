//! Keeps a copy of the cluster map on disk, for the next start.

use std::sync::Arc;
use std::time::Duration;

use holdfast_model::ClusterMap;
use holdfast_runtime::{Pool, Stop};
use holdfast_wire::v1::MapResponse;
use tokio::sync::watch;

use crate::deps::{NodeFiles, SystemDeps};

/// Shortest time between two writes of the copy on disk, and so its greatest lag.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// Returns a map as its file holds it: without what is only shown to clients.
pub(crate) fn stored(map: &ClusterMap) -> MapResponse {
    let mut stored = MapResponse::from(map);
    for keyspace in &mut stored.keyspaces {
        keyspace.replication_factor_requested = 0;
    }
    stored
}

/// The loop that saves the map.
#[derive(Clone)]
pub(crate) struct MapSaver {
    files: Arc<dyn NodeFiles>,
    changes: watch::Receiver<Arc<ClusterMap>>,
    pool: Pool,
}

impl MapSaver {
    /// Notes every change from now on, also those before the loop runs.
    pub(crate) fn new(deps: &SystemDeps) -> Self {
        Self { files: deps.files.clone(), changes: deps.map.watch(), pool: deps.pool.clone() }
    }

    /// Saves the map whenever it changes, until the node stops.
    pub(crate) async fn run(self, stop: Stop) {
        let mut changes = self.changes;
        while let Some(Ok(())) = stop.or(changes.changed()).await {
            let map = changes.borrow_and_update().clone();
            let files = self.files.clone();
            let has_users = map.has_users;
            let saved = self.pool.run(move || files.save_map(&stored(&map)));
            match saved.await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => tracing::warn!(
                    %error,
                    "cannot save the cluster map; a restart uses the old copy until a later change \
                     is saved; check the disk"
                ),
                Err(error) => tracing::warn!(
                    %error,
                    "cannot save the cluster map; a restart uses the old copy until a later change \
                     is saved"
                ),
            }
            // That callers have to be users must not be forgotten in a crash.
            let mut later = changes.clone();
            let switched = async { later.wait_for(|map| map.has_users != has_users).await.is_ok() };
            let _ = stop.or(holdfast_runtime::timeout(SAVE_INTERVAL, switched)).await;
        }
    }
}
