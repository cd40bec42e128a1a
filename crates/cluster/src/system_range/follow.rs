//! Keeps the node's copy of range 0 current: reads it once, then follows its changes.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::{FutureExt, StreamExt};
use holdfast_gateway::api::{ApiError, ReadLevel, WatchItem};
use holdfast_kv::{EventKind, RevisionEvents};
use holdfast_model::{ClusterMap, Revision};
use holdfast_runtime::{Deadline, Stop};
use holdfast_wire::v1::MapResponse;

use super::System;
use super::layout::{self, Records};
use super::store::ACCESS_TIMEOUT;

/// Wait before range 0 is read again after the watch has ended.
const RETRY: Duration = Duration::from_millis(200);
/// Maximum number of further changes applied before the map is published.
const CHANGES_PER_MAP: usize = 256;
/// Shortest time between two writes of the copy on disk, and so its greatest lag.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

impl System {
    /// Follows range 0 until the node stops.
    pub(super) async fn follow(self: Arc<Self>, stop: Stop) {
        while !stop.is_wanted() {
            if self.files.membership().is_some()
                && let Some(Err(error)) = stop.or(self.follow_once()).await
            {
                tracing::debug!(%error, "range 0 cannot be followed now");
            }
            self.is_following.store(false, Ordering::Relaxed);
            stop.or(holdfast_runtime::sleep(RETRY)).await;
        }
    }

    async fn follow_once(&self) -> Result<(), ApiError> {
        let store = self.store()?;
        let deadline = Deadline::after(ACCESS_TIMEOUT);
        let mut records = store.records(ReadLevel::Follower, deadline).await?;
        self.publish(&records);
        self.is_following.store(true, Ordering::Relaxed);
        let mut changes = store.watch(Revision(records.revision + 1));
        while let Some(item) = changes.next().await {
            take(&mut records, item?)?;
            // A burst of changes makes one map.
            for _ in 0..CHANGES_PER_MAP {
                match changes.next().now_or_never() {
                    Some(Some(item)) => take(&mut records, item?)?,
                    Some(None) | None => break,
                }
            }
            self.publish(&records);
        }
        Ok(())
    }

    /// Refreshes the copy if range 0 has keyspace `name` and the copy does not. A keyspace that the
    /// copy still lacks afterwards does not exist. Cost: a linearizable read of range 0, and of all
    /// of it if the copy lags.
    ///
    /// # Errors
    /// Those of reading range 0; whether the keyspace exists is then unknown.
    pub(super) async fn look_for_keyspace(
        &self,
        name: &str,
        deadline: Deadline,
    ) -> Result<(), ApiError> {
        let store = self.store()?;
        if store.get(layout::keyspace_key(name), deadline).await?.is_none() {
            return Ok(());
        }
        let turn = deadline.limit(self.catching_up.lock()).await;
        let _turn = turn.map_err(|_| ApiError::NotReady("the map is being read".into()))?;
        // The previous holder of the lock may have published it.
        if self.map.peek().keyspace(name).is_err() {
            let records = store.records(ReadLevel::Linearizable, deadline).await?;
            self.publish(&records);
        }
        Ok(())
    }

    /// Replaces this node's copy with `records`, unless the copy is newer. The map of the bootstrap
    /// stays until range 0 says that the cluster is bootstrapped.
    pub(super) fn publish(&self, records: &Records) {
        let _one_at_a_time = self.publishing.lock();
        let known = self.records.load();
        let is_older = records.revision < known.revision;
        if records.cluster.is_none() || is_older || *records == **known {
            return;
        }
        match records.map() {
            Ok(map) if self.files.membership().is_some_and(|(c, _)| c == map.cluster) => {
                // Before the map: a node that shows it acts by the users of the same revision.
                self.publish_users(records);
                self.map.publish(map);
                self.records.store(Arc::new(records.clone()));
                self.connect();
                self.changed.notify_one();
            }
            Ok(map) => tracing::error!(
                cluster = %map.cluster,
                "ignored the map in range 0: it belongs to another cluster"
            ),
            Err(error) => tracing::error!(%error, "cannot read the new map; keeping the old one"),
        }
    }

    /// Replaces this node's copy of the map alone, unless it is newer than `map`.
    pub(super) fn take_map(&self, map: ClusterMap) {
        // The nodes that the transport gets must be those of the newest map, too.
        let _one_at_a_time = self.publishing.lock();
        self.map.publish(map);
        self.connect();
    }

    /// Passes the map's nodes to the transport.
    pub(super) fn connect(&self) {
        let map = self.map.load();
        let nodes = map.nodes.values().map(|n| (n.id, n.peer_address.clone())).collect();
        self.transport.set_nodes(&nodes);
    }

    /// Keeps a copy of the map on disk, for the next start.
    pub(super) async fn save_map(self: Arc<Self>, stop: Stop) {
        let mut changes = self.map.watch();
        while let Some(Ok(())) = stop.or(changes.changed()).await {
            let map = changes.borrow_and_update().clone();
            let files = self.files.clone();
            let has_users = map.has_users;
            let saved = self.pool.run(move || files.save_map(&MapResponse::from(&*map)));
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

fn take(records: &mut Records, item: WatchItem) -> Result<(), ApiError> {
    match item {
        WatchItem::Created { .. } | WatchItem::Progress { .. } => Ok(()),
        WatchItem::Events { revisions, .. } => revisions.iter().try_for_each(|r| apply(records, r)),
        WatchItem::Canceled { error, .. } => Err(error),
    }
}

fn apply(records: &mut Records, changes: &RevisionEvents) -> Result<(), ApiError> {
    for event in &changes.events {
        let value = (event.kind == EventKind::Put).then_some(&*event.entry.value);
        records
            .set(&event.entry.key, value, changes.revision.0)
            .map_err(|e| ApiError::Internal(e.to_string()))?;
    }
    records.revision = changes.revision.0;
    Ok(())
}
