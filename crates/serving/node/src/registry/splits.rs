//! The local step of a range split: the parent replica *seeds* the child replica on its node, that
//! is, gives it its first data.
//!
//! Before a split, the cluster creates an empty *child* replica beside each replica of the *parent*
//! range. When the parent applies the split, it hands the upper half of its data to the child. This
//! module stops the child, installs that seed, and starts the child again.
//!
//! A *range* is a shard, and its *epoch* rises with each split. [`SeedAttempt`] is one attempt to
//! seed a child, and [`InheritedState`] is the state besides data that the child inherits, such as
//! its parent's clock. The *journal* holds the Raft logs of all replicas. A `GroupId` identifies
//! one replica, and a *retired* replica never runs again.
//!
//! `defect!(NAME)` is true only if a test enables that seeded bug, and `stall_point` pauses only in
//! tests. The bugs are: a child that is still opening is skipped (`CLOSED_CHILD_SKIPPED`), a child
//! with data is seeded again (`SEEDED_TWICE`), and a missing child is created
//! (`APPLY_CREATES_CHILD`).
//!
//! Invariants:
//! * A child is seeded under the lock of its range, and only while it runs and is empty.
//! * A child is skipped only if it has data, or can never run again. It is never created here.
//! * A child that was stopped for its seed is started again, whether or not its parent waits.
//! * A parent waits for the lock of its child, which has the higher ID. That is the order in which
//!   a creation takes locks, and a child never waits for its parent.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all, try_join_all};
use holdfast_env::defect;
use holdfast_journal::GroupId;
use holdfast_model::{RangeEpoch, RangeId, ReplicaId};
use holdfast_replica::{
    Error, Failure, HostedReplica, InheritedState, Replica, SeedAttempt, SplitHost,
};
use holdfast_runtime::{sleep, spawn, stall_point};
use holdfast_wire::system::v1::ReplicaDescriptor;
use prost::Message;
use tokio::sync::oneshot;

use super::changes::RangeLock;
use super::opening::is_lack_of_resources;
use super::{Registry, RegistryError, RegistryState};

/// Pause before the next attempt to start a child that was stopped for its seed.
const RESTART_RETRY_DELAY: Duration = Duration::from_millis(500);

/// Gives a replica access to its parent or child in the `Registry`, which holds this node's
/// replicas. Weak, because the registry holds these replicas.
pub(super) struct RegistrySplitHost(pub(super) Weak<RegistryState>);

impl RegistrySplitHost {
    fn registry(&self) -> Option<Registry> {
        self.0.upgrade().map(|inner| Registry { inner })
    }
}

impl SplitHost for RegistrySplitHost {
    /// Returns the epoch of `range` in this node's cluster map.
    fn published_epoch(&self, range: RangeId) -> Option<RangeEpoch> {
        let map = self.0.upgrade()?.deps.map.load();
        map.ranges.get(&range).map(|range| range.epoch)
    }

    fn has_empty_child(&self, parent: GroupId) -> bool {
        let Some(registry) = self.registry() else { return false };
        registry.parents_of_empty_children().contains(&parent) && !defect!(CLOSED_CHILD_SKIPPED)
    }

    /// Whether the parent of `child` runs, and has not applied their split yet.
    fn expects_seed(&self, child: GroupId) -> bool {
        let is_before_split = || {
            let registry = self.registry()?;
            let child = registry.running(child)?;
            let parent = registry.running(parent_of(&child.descriptor)?)?;
            Some(parent.range_config()?.epoch < child.range.epoch)
        };
        is_before_split().unwrap_or(false)
    }

    fn seed(&self, seeding: SeedAttempt) -> BoxFuture<'static, Result<(), Error>> {
        let registry = self.registry();
        Box::pin(async move { registry.ok_or_else(stopping)?.seed(seeding).await })
    }
}

impl Registry {
    /// Notes a replica that is about to be opened, so that its parent knows of it before it runs.
    pub(super) fn note_child(&self, group: GroupId, descriptor: &ReplicaDescriptor) {
        if let Some(parent) = parent_of(descriptor) {
            self.inner.empty_children.lock().insert(group, parent);
        }
    }

    /// Prepares the parents of children that were just created; [`Replica::prepare_split`] flushes
    /// large memtables, so that the split pauses writes only briefly.
    pub(super) async fn prepare_parents(&self, parents: Vec<GroupId>) -> Result<(), RegistryError> {
        let parents: Vec<_> = parents.into_iter().filter_map(|group| self.running(group)).collect();
        // Tries the disk operations of a seed first. A failure now only prevents the split.
        try_join_all(parents.iter().map(|parent| parent.replica.probe_seed())).await?;
        join_all(parents.iter().map(|parent| parent.replica.prepare_split())).await;
        Ok(())
    }

    /// Returns the leaders that have stopped applying entries while their child is empty. Their
    /// followers may have applied the split, and could lead instead.
    pub(super) fn stuck_parents(&self) -> Vec<GroupId> {
        let is_stuck = |parent: &GroupId| {
            self.running(*parent).is_some_and(|hosted| hosted.replica.is_commit_stalled())
        };
        self.parents_of_empty_children().into_iter().filter(is_stuck).collect()
    }

    fn parents_of_empty_children(&self) -> Vec<GroupId> {
        let mut children = self.inner.empty_children.lock();
        children.retain(|child, _| self.has_empty_log(*child));
        children.values().copied().collect()
    }

    /// Whether the journal has a log for `group`, and nothing in it.
    fn has_empty_log(&self, group: GroupId) -> bool {
        let journal = self.journal();
        journal.descriptor(group).is_some() && journal.log_state(group).last.is_none()
    }

    /// Whether a child may have no data, and may still run. Needs no lock: once false, it stays so.
    /// A child that has only failed in this process counts, since it runs again after a restart.
    pub(super) fn needs_seed(&self, child: GroupId) -> bool {
        let is_reseeded = defect!(SEEDED_TWICE) && self.running(child).is_some();
        (self.has_empty_log(child) || is_reseeded)
            // A replica whose ID is at most the highest removed one never runs on this node.
            && self.highest_removed(child.range) < Some(child.replica)
    }

    async fn seed(&self, seeding: SeedAttempt) -> Result<(), Error> {
        let child = seeding.child();
        if defect!(APPLY_CREATES_CHILD) {
            self.create_missing(&seeding).await;
        }
        if !self.needs_seed(child) {
            return Ok(());
        }
        stall_point("parent seeds its child").await;
        let lock = self.inner.range_locks.take(child.range).await;
        if !self.needs_seed(child) {
            return Ok(());
        }
        // A child that has failed is about to be retired, and must not be started again.
        let Some(hosted) = self.running(child).filter(|one| one.replica.failure().is_none()) else {
            let closed = Error::Timeout("the new replica is not open yet");
            return if defect!(CLOSED_CHILD_SKIPPED) { Ok(()) } else { Err(closed) };
        };
        if !hosted.replica.is_empty() && !defect!(SEEDED_TWICE) {
            return Ok(());
        }
        let (report, seeded) = oneshot::channel();
        spawn(self.clone().seed_running(seeding, hosted, lock, report));
        seeded.await.map_err(|_| stopping())?
    }

    /// Seeds a child and starts it again. The parent's writes wait for `report`, so that is sent as
    /// soon as the seed is durable.
    async fn seed_running(
        self,
        seeding: SeedAttempt,
        child: Arc<HostedReplica>,
        lock: RangeLock,
        report: oneshot::Sender<Result<(), Error>>,
    ) {
        let staged = match seeding.stage(&child.replica).await {
            Ok(staged) => staged,
            Err(error) => return drop(report.send(Err(error))),
        };
        let (seeded, inherited_state) = staged.install(&child.replica).await;
        if self.inner.deps.identity.fence().isolates(child.group.range) {
            // A disaster recovery has isolated the range. It inspects the child as soon as the
            // parent is done, so the child must be running by then.
            self.restart_child(&child, inherited_state, lock).await;
            drop(report.send(seeded));
        } else {
            drop(report.send(seeded));
            stall_point("node restarts a seeded child").await;
            self.restart_child(&child, inherited_state, lock).await;
        }
    }

    /// Replaces a child that was stopped for its seed. Between two attempts its range is unlocked,
    /// so that it can be destroyed, or restarted by another task.
    async fn restart_child(
        &self,
        old: &Arc<HostedReplica>,
        inherited_state: InheritedState,
        mut lock: RangeLock,
    ) {
        let group = old.group;
        let is_stopped = || self.running(group).is_some_and(|hosted| Arc::ptr_eq(&hosted, old));
        let mut has_failed = false;
        while is_stopped() && !self.inner.is_shut_down.load(Ordering::SeqCst) {
            let Err(error) = self.open_child(old, inherited_state).await else {
                // The rewrite of its tables begins even if nothing is written to it.
                return self.inner.store.jobs.hook()();
            };
            if !is_temporary(&error) {
                return self.retire_failed(
                    old,
                    &Failure { reason: error.to_string(), is_damage: false, is_fork: false },
                );
            }
            if !std::mem::replace(&mut has_failed, true) {
                let range = group.range;
                tracing::warn!(%range, %error, "cannot start a replica after a split; will retry");
            }
            drop(lock);
            sleep(RESTART_RETRY_DELAY).await;
            lock = self.inner.range_locks.take(group.range).await;
        }
    }

    async fn open_child(
        &self,
        old: &HostedReplica,
        inherited_state: InheritedState,
    ) -> Result<(), RegistryError> {
        // A snapshot and entries may have arrived just before it stopped.
        self.await_durable(old).await?;
        let options = self.options(old.group, &old.descriptor)?;
        let deps = self.deps_for(&old.engine, old.group);
        let replica = Replica::open_child(options, deps, inherited_state).await?;
        self.replace(old, replica).await.map(drop)
    }

    /// Creates a child that does not exist, for a defect that tests switch on.
    async fn create_missing(&self, seeding: &SeedAttempt) {
        let (parent, child) = (seeding.parent(), seeding.child());
        let _lock = self.inner.range_locks.take(child.range).await;
        let journal = self.journal();
        let of_parent = journal.descriptor(parent).and_then(|d| ReplicaDescriptor::decode(d).ok());
        let Some(of_parent) = of_parent.filter(|_| journal.descriptor(child).is_none()) else {
            return;
        };
        let descriptor = ReplicaDescriptor {
            range: Some(seeding.child_range().into()),
            replica_id: child.replica.0,
            founder: false,
            parent_range_id: parent.range.0,
            parent_replica_id: parent.replica.0,
            ..of_parent
        };
        if self.inner.store.create_group(child, &descriptor).await.is_ok()
            && let Ok(hosted) = self.open_replica(child, descriptor).await
        {
            self.insert(hosted);
        }
    }
}

/// Returns the replica that seeds the one of `descriptor`, if that was created for a split.
pub(super) fn parent_of(descriptor: &ReplicaDescriptor) -> Option<GroupId> {
    let range = RangeId(descriptor.parent_range_id);
    let replica = ReplicaId(descriptor.parent_replica_id);
    (replica.0 != 0).then_some(GroupId { range, replica })
}

/// Whether a replica that could not be started is intact.
fn is_temporary(error: &RegistryError) -> bool {
    use RegistryError as E;
    is_lack_of_resources(error)
        || matches!(error, E::Stopped | E::Unflushed(_) | E::Replica(Error::Stopped(_)))
}

fn stopping() -> Error {
    Error::Stopped("the node is stopping".into())
}
