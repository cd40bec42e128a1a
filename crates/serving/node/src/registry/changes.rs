//! Creates and destroys the replicas of this node, at the request of the cluster.
//!
//! Requests can be delayed, repeated or abandoned by their callers, so each change runs in a task
//! of its own, under a lock for its range.
//!
//! A *range* is a shard, and a node has at most one replica of it, which a [`GroupId`] identifies.
//! The [`Registry`] is the set of all local replicas, and a `ReplicaDescriptor` has the IDs, range
//! and settings of one to create. A split first creates an empty *child* replica, which its
//! *parent* then *seeds* with half of its data.
//!
//! Owns: the lock of each range, which serializes the changes of its replica.
//! Invariants:
//! * A change that has begun runs to completion, whether or not its caller waits: a replica
//!   abandoned halfway would keep running unknown to the registry.
//! * A change that hangs delays only changes of its own range.
//! * A destroyed replica is not created again by a request that began before its destruction, and
//!   one that was recorded as removed is never created again.
//! * No creation or destruction begins once a disaster recovery has, except those of the recovery
//!   itself.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use holdfast_env::lock::Mutex;
use holdfast_journal::GroupId;
use holdfast_model::{RangeDescriptor, RangeId, ReplicaId};
use holdfast_placement::may_create;
use holdfast_replica::HostedReplica;
use holdfast_wire::system::v1::ReplicaDescriptor;
use tokio::sync::Notify;

use super::{OPENING_MAX, Registry, RegistryError, parent_of, parse_range};

/// Longest wait for a destruction. It then continues in the background, and the caller may retry.
const DESTROY_TIMEOUT: Duration = Duration::from_secs(30);

/// The locks of the ranges whose replica is being created, seeded or destroyed.
#[derive(Debug, Default)]
pub(super) struct RangeLocks {
    taken: Mutex<BTreeSet<RangeId>>,
    released: Notify,
    creations: Mutex<PendingCreations>,
}

/// The number of creation requests in flight, and the replicas destroyed since the first of them
/// began. If one of those were created again, it would never be destroyed a second time.
#[derive(Debug, Default)]
struct PendingCreations {
    in_flight: usize,
    destroyed: BTreeSet<GroupId>,
}

/// A guard that counts one creation request as in flight until it is dropped.
pub struct CreationGuard(Arc<RangeLocks>);

impl Drop for CreationGuard {
    fn drop(&mut self) {
        let mut creations = self.0.creations.lock();
        creations.in_flight -= 1;
        if creations.in_flight == 0 {
            creations.destroyed.clear();
        }
    }
}

/// The lock of one range, held until this is dropped.
pub(super) struct RangeLock {
    locks: Arc<RangeLocks>,
    range: RangeId,
}

impl Drop for RangeLock {
    fn drop(&mut self) {
        self.locks.taken.lock().remove(&self.range);
        self.locks.released.notify_waiters();
    }
}

impl RangeLocks {
    pub(super) async fn take(self: &Arc<Self>, range: RangeId) -> RangeLock {
        loop {
            // Registered before the check, so that a release after the check wakes this task.
            let released = self.released.notified();
            if self.taken.lock().insert(range) {
                return RangeLock { locks: self.clone(), range };
            }
            released.await;
        }
    }

    /// Asserts that some task holds the lock of `range`.
    pub(super) fn assert_taken(&self, range: RangeId) {
        assert!(self.taken.lock().contains(&range), "a replica changes under its range's lock");
    }

    fn begin_creation(self: &Arc<Self>) -> CreationGuard {
        self.creations.lock().in_flight += 1;
        CreationGuard(self.clone())
    }

    /// Records that `group` was destroyed. Must be called while its range's lock is held.
    fn note_destroyed(&self, group: GroupId) {
        let mut creations = self.creations.lock();
        if creations.in_flight > 0 {
            creations.destroyed.insert(group);
        }
    }

    fn was_destroyed(&self, group: GroupId) -> bool {
        self.creations.lock().destroyed.contains(&group)
    }
}

impl Registry {
    /// Begins a creation before the caller checks whether its replicas are still wanted: replicas
    /// destroyed from now on, until the result is dropped, are not created.
    pub fn begin_creation(&self) -> CreationGuard {
        self.inner.range_locks.begin_creation()
    }

    /// Creates replicas on this node; those that exist are left alone. The creation continues if
    /// the caller stops waiting. For the child of a split, it also flushes the parent.
    ///
    /// # Errors
    /// [`RegistryError`]: some may exist; repeat the call.
    pub async fn create(&self, replicas: Vec<ReplicaDescriptor>) -> Result<(), RegistryError> {
        let mut checked = BTreeMap::new();
        for descriptor in replicas {
            let range = parse_range(&descriptor)?;
            let group = GroupId { range: range.id, replica: ReplicaId(descriptor.replica_id) };
            self.check_new(group, &descriptor, &range)?;
            if checked.insert(range.id, (group, descriptor)).is_some() {
                return Err(RegistryError::Invalid(format!(
                    "range {} is listed more than once",
                    range.id.0
                )));
            }
        }
        let parents = checked.values().filter_map(|(_, one)| parent_of(one)).collect();
        let registry = self.clone();
        // A disaster recovery rebuilds ranges that have lost their majority. `attempt` numbers the
        // latest one, to detect one that begins meanwhile.
        let attempt = self.inner.deps.identity.fence().record().attempt;
        let creation = self.inner.range_locks.begin_creation();
        let creating = holdfast_runtime::spawn(async move {
            let _creation = creation;
            // Takes all locks before the first creation: a replica that is removed meanwhile must
            // be destroyed after its creation, not before. Locks are taken in key order by all
            // creations, so that they cannot deadlock.
            let mut waiting = Vec::new();
            for (range, (group, descriptor)) in checked {
                waiting.push((registry.inner.range_locks.take(range).await, group, descriptor));
            }
            // Concurrently, since each creation waits for the disk and all can share its syncs.
            let created = futures_util::stream::iter(waiting)
                .map(|(lock, group, descriptor)| {
                    let registry = &registry;
                    async move {
                        registry.check_no_recovery_since(attempt)?;
                        registry.create_one(&lock, group, descriptor).await
                    }
                })
                .buffer_unordered(OPENING_MAX);
            // Waits for all of them, even after one has failed.
            created.collect::<Vec<_>>().await.into_iter().collect::<Result<(), _>>()
        });
        creating.await.map_err(|_| RegistryError::Stopped)??;
        self.prepare_parents(parents).await
    }

    /// Checks that no recovery is in progress, or has begun since the record of `attempt`.
    fn check_no_recovery_since(&self, attempt: u64) -> Result<(), RegistryError> {
        let record = self.inner.deps.identity.fence().record();
        if record.fence.is_some() || record.attempt != attempt {
            return Err(RegistryError::Recovering);
        }
        Ok(())
    }

    pub(super) async fn create_one(
        &self,
        lock: &RangeLock,
        group: GroupId,
        descriptor: ReplicaDescriptor,
    ) -> Result<(), RegistryError> {
        assert_eq!(lock.range, group.range, "a replica is created under its range's lock");
        if self.inner.range_locks.was_destroyed(group) {
            let replica = group.replica.0;
            let range = group.range.0;
            let text = format!("replica {replica} of range {range} was removed");
            return Err(RegistryError::Invalid(text));
        }
        let other = self.other_replica(group);
        let removed = self.highest_removed(group.range);
        may_create(group.replica, other, removed)
            .map_err(|refusal| RegistryError::Refused(group, refusal))?;
        if let Some(hosted) = self.hosted().get(&group.range).filter(|h| h.group == group) {
            return self.initialize_if_founder(hosted, &descriptor).await;
        }
        let was_begun = self.inner.store.journal.descriptor(group).is_some();
        // `defect!` is true only if a test enables this seeded bug: an interrupted creation cannot
        // be continued. `sometimes!` and `buggify` act only in simulations, too.
        if !was_begun || holdfast_env::defect!(CREATION_NOT_REPEATABLE) {
            self.inner.store.create_group(group, &descriptor).await?;
        } else {
            holdfast_env::sometimes!(CREATION_CONTINUED);
        }
        self.note_child(group, &descriptor);
        if holdfast_env::buggify::fails("open a new replica") {
            return Err(std::io::Error::other("too many open files").into());
        }
        self.insert(self.open_replica(group, descriptor).await?);
        Ok(())
    }

    /// Returns another replica of the same range on this node, whether or not it runs: after the
    /// next start both would.
    fn other_replica(&self, group: GroupId) -> Option<ReplicaId> {
        let logged = self.inner.store.journal.groups();
        let mut all = logged.into_iter().chain(self.not_running().into_keys());
        let other = all.find(|other| other.range == group.range && *other != group);
        other.map(|other| other.replica)
    }

    pub(super) fn check_new(
        &self,
        group: GroupId,
        descriptor: &ReplicaDescriptor,
        range: &RangeDescriptor,
    ) -> Result<(), RegistryError> {
        let (cluster, node) = self.inner.deps.identity.membership().ok_or_else(|| {
            RegistryError::Invalid("this node does not belong to a cluster".into())
        })?;
        let is_ours = descriptor.node_id == node.0
            && descriptor.cluster_id == cluster.to_bytes().as_slice()
            && range.replicas.iter().any(|r| r.id == group.replica && r.node == node);
        if !is_ours {
            let text = format!("replica {} is not assigned to node {}", group.replica.0, node.0);
            return Err(RegistryError::Invalid(text));
        }
        if self.inner.retired.lock().contains_key(&group) {
            return Err(RegistryError::Retired(group));
        }
        Ok(())
    }

    /// Lets an existing replica initialize its Raft group, if a later request makes it the
    /// *founder*, the one replica that does so. The replica that was first chosen may be gone.
    async fn initialize_if_founder(
        &self,
        hosted: &HostedReplica,
        descriptor: &ReplicaDescriptor,
    ) -> Result<(), RegistryError> {
        if descriptor.founder && !hosted.descriptor.founder {
            let voters = hosted.range.replicas.iter().map(|r| (r.id, r.node)).collect();
            hosted.replica.initialize(voters).await?;
        }
        Ok(())
    }

    /// Returns the highest replica id of `range` that was recorded as removed from this node.
    pub fn highest_removed(&self, range: RangeId) -> Option<ReplicaId> {
        self.inner.tombstones.highest(range)
    }

    /// Records that a replica was removed, whether or not it exists here. The future is ready once
    /// that is durable. This id and lower ones of the range are refused at once, and permanently.
    /// Calls made before the first result is awaited share one write.
    ///
    /// # Errors
    /// [`RegistryError`]: call again.
    pub fn note_removed(
        &self,
        group: GroupId,
    ) -> impl Future<Output = Result<(), RegistryError>> + Send + 'static {
        let registry = self.clone();
        let change = self.inner.tombstones.note(group);
        async move {
            let pool = registry.inner.deps.pool.clone();
            let saved = pool.run(move || registry.inner.tombstones.save(change)).await;
            saved.map_err(|_| RegistryError::Stopped)?.map_err(RegistryError::File)
        }
    }

    /// Destroys a replica with all its data; one that is already gone is not an error. The caller
    /// must have read linearizably in range 0 that the replica was removed from its range.
    ///
    /// When this returns, nothing can bring the replica back; [`Registry::free_removed`] frees its
    /// space.
    ///
    /// # Errors
    /// [`RegistryError`]: call again, even after a restart, to complete the destruction.
    pub async fn destroy(&self, group: GroupId) -> Result<(), RegistryError> {
        let registry = self.clone();
        let attempt = self.inner.deps.identity.fence().record().attempt;
        let destroying = async move {
            let lock = registry.inner.range_locks.take(group.range).await;
            registry.check_no_recovery_since(attempt)?;
            let destroying = async move {
                let _lock = lock;
                registry.destroy_locked(group).await
            };
            holdfast_runtime::spawn(destroying).await.map_err(|_| RegistryError::Stopped)?
        };
        let destroyed = holdfast_runtime::timeout(DESTROY_TIMEOUT, destroying).await;
        destroyed.map_err(|_| RegistryError::Slow(group))?
    }

    pub(super) async fn destroy_locked(&self, group: GroupId) -> Result<(), RegistryError> {
        self.inner.range_locks.assert_taken(group.range);
        let store = &self.inner.store;
        let pool = &self.inner.deps.pool;
        if let Some(hosted) = self.hosted().get(&group.range).filter(|h| h.group == group) {
            hosted.replica.stop().await;
            if !hosted.replica.has_ended() {
                // It may still write to the files that are to be deleted.
                return Err(RegistryError::Slow(group));
            }
            let is_kept = self.keep_if_forked(hosted).await;
            self.remove(group.range);
            store.jobs.remove(group);
            let engine = hosted.engine.clone();
            // Its directory is moved next in any case.
            if !is_kept && let Ok(Err(error)) = pool.run(move || engine.abandon()).await {
                tracing::warn!(
                    range = %group.range,
                    %error,
                    "cannot close the storage engine of a removed replica; deleting its files \
                     anyway"
                );
            }
        }
        let registry = self.clone();
        let is_kept = self.inner.forked.lock().contains(&group);
        let removed = pool.run(move || registry.inner.store.remove_dir(group, is_kept));
        removed.await.map_err(|_| RegistryError::Stopped)??;
        // Before the journal is written: on a full disk, that write may need the space.
        self.inner.replica_removed.notify_one();
        if store.journal.groups().contains(&group) {
            store.destroy_group(group).await?;
        }
        self.inner.retired.lock().remove(&group);
        self.inner.unopened.lock().remove(&group);
        self.inner.range_locks.note_destroyed(group);
        holdfast_env::sometimes!(REPLICA_DESTROYED);
        tracing::info!(range = %group.range, replica = %group.replica, "deleted the replica");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_range_waits_for_its_own_turn_only() {
        let locks = Arc::new(RangeLocks::default());
        let first = locks.take(RangeId(1)).await;
        drop(locks.take(RangeId(2)).await);
        let waiting = holdfast_runtime::spawn({
            let locks = locks.clone();
            async move { drop(locks.take(RangeId(1)).await) }
        });
        holdfast_runtime::sleep(Duration::from_secs(60)).await;
        assert!(!waiting.is_finished());
        drop(first);
        waiting.await.unwrap();
        assert!(locks.taken.lock().is_empty());
    }
}
