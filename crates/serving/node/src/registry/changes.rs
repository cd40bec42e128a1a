//! Creation and destruction of replicas.
//!
//! Owns: the lock of each range, which serializes the changes of its replica.
//! Invariants:
//! * A change that has begun runs to its end, whether or not its caller waits: a replica abandoned
//!   halfway would keep running unknown to the registry.
//! * A change that hangs delays only changes of its own range.
//! * A destroyed replica is not created again by a call that began before its destruction, and one
//!   that was noted as removed is never created again.
//! * No creation or destruction begins once a recovery has, except those of the recovery itself.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use holdfast_env::lock::Mutex;
use holdfast_journal::GroupId;
use holdfast_model::{RangeDescriptor, RangeId, ReplicaId};
use holdfast_placement::may_create;
use holdfast_replica::Hosted;
use holdfast_wire::system::v1::ReplicaDescriptor;
use tokio::sync::Notify;

use super::{OPENING_MAX, Registry, RegistryError, parent_of, parsed};

/// Longest wait for a destruction. It then continues without its caller, who may ask again.
const DESTROY_PATIENCE: Duration = Duration::from_secs(30);

/// The locks of the ranges whose replica is being created, seeded or destroyed.
#[derive(Debug, Default)]
pub(super) struct RangeLocks {
    taken: Mutex<BTreeSet<RangeId>>,
    given_back: Notify,
    creations: Mutex<Creations>,
}

/// The number of calls that create replicas, and the replicas destroyed since the first of them
/// began. If one of those were created again, it would never be destroyed a second time.
#[derive(Debug, Default)]
struct Creations {
    under_way: usize,
    destroyed: BTreeSet<GroupId>,
}

/// A call that creates replicas; it ends when this is dropped.
pub struct Creation(Arc<RangeLocks>);

impl Drop for Creation {
    fn drop(&mut self) {
        let mut creations = self.0.creations.lock();
        creations.under_way -= 1;
        if creations.under_way == 0 {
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
        self.locks.given_back.notify_waiters();
    }
}

impl RangeLocks {
    pub(super) async fn take(self: &Arc<Self>, range: RangeId) -> RangeLock {
        loop {
            // Registered before the check, so that a lock given back after it wakes this task.
            let given_back = self.given_back.notified();
            if self.taken.lock().insert(range) {
                return RangeLock { locks: self.clone(), range };
            }
            given_back.await;
        }
    }

    fn begin_creation(self: &Arc<Self>) -> Creation {
        self.creations.lock().under_way += 1;
        Creation(self.clone())
    }

    /// Records that `group` was destroyed. Must be called while its range's lock is held.
    fn note_destroyed(&self, group: GroupId) {
        let mut creations = self.creations.lock();
        if creations.under_way > 0 {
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
    pub fn begin_creation(&self) -> Creation {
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
            let range = parsed(&descriptor)?;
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
        match record.fence.is_none() && record.attempt == attempt {
            true => Ok(()),
            false => Err(RegistryError::Recovering),
        }
    }

    pub(super) async fn create_one(
        &self,
        _lock: &RangeLock,
        group: GroupId,
        descriptor: ReplicaDescriptor,
    ) -> Result<(), RegistryError> {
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
            return self.found_again(hosted, &descriptor).await;
        }
        let was_begun = self.inner.store.journal.descriptor(group).is_some();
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

    /// Makes an existing replica the founder if a second request says so: the first may be gone.
    async fn found_again(
        &self,
        hosted: &Hosted,
        descriptor: &ReplicaDescriptor,
    ) -> Result<(), RegistryError> {
        if descriptor.founder && !hosted.descriptor.founder {
            let voters = hosted.range.replicas.iter().map(|r| (r.id, r.node)).collect();
            hosted.replica.initialize(voters).await?;
        }
        Ok(())
    }

    /// Returns the highest replica of `range` that was noted as removed from this node.
    pub fn highest_removed(&self, range: RangeId) -> Option<ReplicaId> {
        self.inner.noted.highest(range)
    }

    /// Notes that a replica was removed, whether or not it exists here; the result is ready once
    /// that is durable. This id and lower ones of the range are refused at once, and for good.
    /// Calls made before the first result is awaited share one write.
    ///
    /// # Errors
    /// [`RegistryError`]: call again.
    pub fn note_removed(
        &self,
        group: GroupId,
    ) -> impl Future<Output = Result<(), RegistryError>> + Send + 'static {
        let registry = self.clone();
        let change = self.inner.noted.note(group);
        async move {
            let pool = registry.inner.deps.pool.clone();
            let saved = pool.run(move || registry.inner.noted.save(change)).await;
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
                registry.destroy_here(group).await
            };
            holdfast_runtime::spawn(destroying).await.map_err(|_| RegistryError::Stopped)?
        };
        let destroyed = holdfast_runtime::timeout(DESTROY_PATIENCE, destroying).await;
        destroyed.map_err(|_| RegistryError::Slow(group))?
    }

    pub(super) async fn destroy_here(&self, group: GroupId) -> Result<(), RegistryError> {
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
        // Before the journal is written: on a full disk, that may need the room.
        self.inner.removed.notify_one();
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
