//! Keeps this node's copy of the system range (range 0) current: reads it once, then watches it.
//!
//! Range 0 stores the cluster's metadata. After each batch of changes, this module *publishes*
//! three copies to the rest of the node: the decoded `Records`, the *cluster map* (the list of
//! nodes, keyspaces and ranges), and the users. A *range* is a shard of a keyspace.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{FutureExt, StreamExt};
use holdfast_env::lock::Mutex;
use holdfast_gateway::api::{ApiError, ApiStream, ReadLevel, WatchItem};
use holdfast_gateway::roles::Roles;
use holdfast_kv::{EventKind, RevisionEvents};
use holdfast_model::{ClusterMap, RangeId, Revision};
use holdfast_runtime::Deadline;
use tokio::sync::Notify;

use super::layout::{self, Records};
use super::store::ACCESS_TIMEOUT;
use super::{POLL, PROPAGATION_TIMEOUT, SystemRange};
use crate::control::{ControlLoop, Trigger};
use crate::deps::SystemDeps;
use crate::own_node::OwnNode;

/// Wait before range 0 is read again after the watch has ended.
const RETRY: Duration = Duration::from_millis(200);
/// Maximum number of further changes applied before the map is published.
const CHANGES_PER_MAP: usize = 4_096;
/// After a map was published, changes of leaders are batched for this time multiplied by the number
/// of ranges. Building a map costs time for each range, so this keeps elections to a small share of
/// a thread's time.
const BATCH_TIME_PER_RANGE: Duration = Duration::from_micros(200);
/// Bound on that time, and so on the lag of the leaders in the map, which are only hints.
const BATCH_TIME_MAX: Duration = Duration::from_millis(500);

/// The only writer of this node's copies of range 0: the records, the map and the users.
pub(crate) struct MetadataWatcher {
    deps: Arc<SystemDeps>,
    own: Arc<OwnNode>,
    system_range: Arc<SystemRange>,
    /// The users and their permissions.
    roles: Arc<Roles>,
    /// Whether the watch of range 0 is open.
    is_watching: AtomicBool,
    /// Held while the copies of range 0 are replaced.
    publishing: Mutex<()>,
    /// Held by the one request that reads range 0 because the copy lacks something.
    catching_up: tokio::sync::Mutex<()>,
    /// Notified when the copy changes.
    changed: Notify,
}

impl MetadataWatcher {
    pub(crate) fn new(
        deps: &Arc<SystemDeps>,
        own: &Arc<OwnNode>,
        system_range: &Arc<SystemRange>,
        roles: &Arc<Roles>,
    ) -> Self {
        Self {
            deps: deps.clone(),
            own: own.clone(),
            system_range: system_range.clone(),
            roles: roles.clone(),
            is_watching: AtomicBool::new(false),
            publishing: Mutex::default(),
            catching_up: tokio::sync::Mutex::default(),
            changed: Notify::new(),
        }
    }

    async fn watch_once(&self) -> Result<(), ApiError> {
        let store = self.system_range.store()?;
        let deadline = Deadline::after(ACCESS_TIMEOUT);
        let mut records = store.records(ReadLevel::Follower, deadline).await?;
        self.publish(&records);
        self.is_watching.store(true, Ordering::Relaxed);
        let mut changes = store.watch(Revision(records.revision + 1));
        while apply_batch(&mut records, &mut changes).await? {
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
    pub(crate) async fn look_for_keyspace(
        &self,
        name: &str,
        deadline: Deadline,
    ) -> Result<(), ApiError> {
        let store = self.system_range.store()?;
        if store.get(layout::keyspace_key(name), deadline).await?.is_none() {
            return Ok(());
        }
        self.reload_if(|map| map.keyspace(name).is_err(), deadline).await
    }

    /// Like [`Self::look_for_keyspace`], for a range or the child (new range) of a planned split.
    ///
    /// # Errors
    /// As [`Self::look_for_keyspace`].
    pub(crate) async fn look_for_range(
        &self,
        range: RangeId,
        deadline: Deadline,
    ) -> Result<(), ApiError> {
        // A child has no record under its own ID until its split has been reported to range 0.
        let newest = self.system_range.store()?.newest_revision(deadline).await?;
        let may_lack = |map: &ClusterMap| {
            map.revision < newest
                && !map.ranges.contains_key(&range)
                && map.parent_of(range).is_none()
        };
        if !may_lack(&self.deps.map.peek()) {
            return Ok(());
        }
        self.reload_if(may_lack, deadline).await
    }

    /// Refreshes the copy if range 0 is ahead of it. Cost and errors: as for
    /// [`MetadataWatcher::look_for_keyspace`].
    pub(crate) async fn catch_up(&self, deadline: Deadline) -> Result<(), ApiError> {
        let newest = self.system_range.store()?.newest_revision(deadline).await?;
        if self.deps.map.revision() >= newest {
            return Ok(());
        }
        self.reload_if(|map| map.revision < newest, deadline).await
    }

    /// Reads all of range 0, unless another request has just made that unnecessary.
    async fn reload_if(
        &self,
        is_behind: impl FnOnce(&ClusterMap) -> bool,
        deadline: Deadline,
    ) -> Result<(), ApiError> {
        let guard = deadline.limit(self.catching_up.lock()).await;
        let _guard = guard
            .map_err(|_| ApiError::NotReady("the cluster map is still being loaded".into()))?;
        if is_behind(&self.deps.map.peek()) {
            let store = self.system_range.store()?;
            let records = store.records(ReadLevel::Linearizable, deadline).await?;
            self.publish(&records);
        }
        Ok(())
    }

    /// Replaces this node's copy with `records`, unless the copy is newer. The map of the bootstrap
    /// stays until range 0 says that the cluster is bootstrapped.
    pub(crate) fn publish(&self, records: &Records) {
        let _one_at_a_time = self.publishing.lock();
        let known = self.system_range.peek();
        let is_older = records.revision < known.revision;
        if records.cluster.is_none() || is_older || *records == **known {
            return;
        }
        match records.map() {
            Ok(map) if self.own.membership().is_some_and(|(c, _)| c == map.cluster) => {
                // Before the map: a node that shows a map must enforce the users of the same
                // revision.
                self.publish_users(records);
                self.deps.map.publish(map);
                self.system_range.copy.store(Arc::new(records.clone()));
                self.connect();
                self.changed.notify_one();
            }
            Ok(map) => tracing::error!(
                cluster = %map.cluster,
                "ignored the cluster map in the system range: it belongs to another cluster"
            ),
            Err(error) => {
                tracing::error!(%error, "cannot read the new cluster map; keeping the old one");
            }
        }
    }

    /// Replaces this node's copy of the map alone, unless it is newer than `map`.
    pub(crate) fn install_map(&self, map: ClusterMap) {
        // The nodes that the transport gets must be those of the newest map, too.
        let _one_at_a_time = self.publishing.lock();
        self.deps.map.publish(map);
        self.connect();
    }

    /// Passes the map's nodes to the transport.
    pub(crate) fn connect(&self) {
        let map = self.deps.map.load();
        let nodes = map.nodes.values().map(|n| (n.id, n.peer_address.clone())).collect();
        self.deps.transport.set_nodes(&nodes);
    }

    /// Makes this node authorize clients with the users in `records`, unless it has newer ones.
    fn publish_users(&self, records: &Records) {
        // Most changes of range 0 are not about users, and must not cost a copy of them.
        let changes = records.auth.as_ref().map_or(0, |auth| auth.value.revision);
        let is_newer = !self.roles.are_known() || self.roles.revision() < changes;
        self.roles.publish(is_newer.then(|| records.users()).as_ref(), records.revision);
    }

    /// Waits until the map of every connected node is as new as this node's, so that a client that
    /// has created a keyspace finds it on every node. It waits at most [`PROPAGATION_TIMEOUT`] for
    /// slow nodes.
    pub(crate) async fn await_peer_maps(&self, deadline: Deadline) {
        let map = self.deps.map.load();
        let connected = self.deps.transport.connected();
        let others = connected.iter().filter_map(|node| map.nodes.get(node));
        let seen = others.map(async |node| {
            let sees = async || {
                let response = self.deps.transport.probe(&node.peer_address).await;
                response.is_ok_and(|response| response.map_revision >= map.revision.0)
            };
            while !sees().await {
                holdfast_runtime::sleep(POLL).await;
            }
        });
        // A node that takes longer learns of the change later; that is not an error.
        let _ = deadline.min(Deadline::after(PROPAGATION_TIMEOUT)).limit(join_all(seen)).await;
    }

    /// Whether the watch of range 0 is open.
    pub(super) fn is_watching(&self) -> bool {
        self.is_watching.load(Ordering::Relaxed)
    }

    /// Waits until the copy has changed since the last call. Only one task may wait. Cancel safe.
    pub(crate) async fn changed(&self) {
        self.changed.notified().await;
    }
}

impl ControlLoop for Arc<MetadataWatcher> {
    fn first_trigger(&self) -> Trigger {
        Trigger::Now
    }

    /// Follows range 0 until its watch ends.
    async fn step(&mut self) -> Trigger {
        if self.own.membership().is_some()
            && let Err(error) = self.watch_once().await
        {
            tracing::debug!(%error, "range 0 cannot be followed now");
        }
        self.is_watching.store(false, Ordering::Relaxed);
        Trigger::After(RETRY)
    }
}

/// Applies the changes that make the next map; returns false if there are no more.
async fn apply_batch(
    records: &mut Records,
    changes: &mut ApiStream<WatchItem>,
) -> Result<bool, ApiError> {
    let ranges = u32::try_from(records.ranges.len()).unwrap_or(u32::MAX);
    let batch_deadline =
        Deadline::after(BATCH_TIME_PER_RANGE.saturating_mul(ranges).min(BATCH_TIME_MAX));
    let Some(first) = changes.next().await else { return Ok(false) };
    let mut may_wait = apply_item(records, first?)?;
    for _ in 0..CHANGES_PER_MAP {
        let next = if may_wait && !batch_deadline.has_passed() {
            batch_deadline.limit(changes.next()).await.ok()
        } else {
            changes.next().now_or_never()
        };
        let Some(Some(item)) = next else { break };
        may_wait &= apply_item(records, item?)?;
    }
    Ok(true)
}

/// Applies `item`, and returns whether it has changed nothing but leaders.
fn apply_item(records: &mut Records, item: WatchItem) -> Result<bool, ApiError> {
    match item {
        WatchItem::Created { .. } | WatchItem::Progress { .. } => Ok(true),
        WatchItem::Events { revisions, .. } => {
            revisions.iter().try_fold(true, |all, one| Ok(apply(records, one)? && all))
        }
        WatchItem::Canceled { error, .. } => Err(error),
    }
}

fn apply(records: &mut Records, changes: &RevisionEvents) -> Result<bool, ApiError> {
    let mut are_elections = true;
    for event in &changes.events {
        let value = (event.kind == EventKind::Put).then_some(&*event.entry.value);
        are_elections &= value.is_some_and(|value| records.is_election(&event.entry.key, value));
        records
            .set(&event.entry.key, value, changes.revision.0)
            .map_err(|e| ApiError::Internal(e.to_string()))?;
    }
    records.revision = changes.revision.0;
    Ok(are_elections)
}
