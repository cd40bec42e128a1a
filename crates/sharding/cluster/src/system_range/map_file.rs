//! Keeps a copy of the cluster map on disk, for the next start.
//!
//! The *cluster map* lists the nodes, keyspaces and shards. A `ControlLoop` is a background task:
//! each time its `Trigger` fires, `persist` and then `step` run, and `step` returns the next
//! trigger. `SystemDeps` has the node's files, its current map, and a thread pool for blocking
//! calls.

use std::sync::Arc;
use std::time::Duration;

use holdfast_model::ClusterMap;
use holdfast_wire::v1::MapResponse;

use crate::control::{ControlLoop, Trigger};
use crate::deps::SystemDeps;

/// Shortest time between two writes of the copy on disk, and so its greatest lag.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// Returns a map as its file holds it: without the requested replication factor, which is only
/// shown to clients.
pub(crate) fn stored(map: &ClusterMap) -> MapResponse {
    let mut stored = MapResponse::from(map);
    for keyspace in &mut stored.keyspaces {
        keyspace.replication_factor_requested = 0;
    }
    stored
}

/// The loop that saves the map.
pub(crate) struct MapSaver {
    deps: Arc<SystemDeps>,
    /// Whether the map that was saved last requires authentication.
    has_users: bool,
}

impl MapSaver {
    pub(crate) fn new(deps: &Arc<SystemDeps>) -> Self {
        Self { deps: deps.clone(), has_users: false }
    }
}

impl ControlLoop for MapSaver {
    fn first_trigger(&self) -> Trigger {
        Trigger::MapChange
    }

    async fn persist(&mut self) {
        let map = self.deps.map.watch().borrow().clone();
        self.has_users = map.has_users;
        let files = self.deps.files.clone();
        let saved = self.deps.pool.run(move || files.save_map(&stored(&map)));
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
    }

    /// Delays the next write, unless authentication is switched on or off: a crash must not undo
    /// that. The write itself is in `persist`, which runs before each step.
    async fn step(&mut self) -> Trigger {
        let mut maps = self.deps.map.watch();
        let switched = async { maps.wait_for(|map| map.has_users != self.has_users).await.is_ok() };
        let _ = holdfast_runtime::timeout(SAVE_INTERVAL, switched).await;
        Trigger::MapChange
    }
}
