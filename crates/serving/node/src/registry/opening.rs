//! Opens the existing replicas when the node starts, and retries those that lack resources.
//!
//! The `Registry` holds this node's replicas, each of which is a copy of one *range* (shard). A
//! [`GroupId`] identifies a replica, its *descriptor* is the stored description from which it is
//! opened, and [`HostedReplica`] is a running one. The *journal*, the shared write-ahead log, lists
//! all replicas of the node. A replica that is *retired* counts as corrupt, and never runs again.
//!
//! Invariant: a replica that cannot be opened because the disk is full, or because there is no file
//! descriptor left, is intact. It is opened later, and never reported as corrupt: the cluster would
//! replace it, and delete its data.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, StreamExt};
use holdfast_env::is_out_of_space_or_descriptors;
use holdfast_journal::GroupId;
use holdfast_replica::{Error, HostedReplica};
use holdfast_wire::system::v1::ReplicaDescriptor;

use super::{OPENING_MAX, Registry, RegistryError};

/// Delay between two attempts to open the replicas that lack resources.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// An intact replica that could not be opened for lack of disk space or file descriptors.
pub(super) struct Unopened {
    descriptor: ReplicaDescriptor,
    reason: String,
}

impl Registry {
    /// Opens the replicas that the journal knows.
    pub(super) async fn open_all(
        &self,
        found: Vec<(GroupId, ReplicaDescriptor)>,
    ) -> Result<(), RegistryError> {
        // The new half of a split (the child) gets its data from the old one (the parent). Empty
        // children are recorded first, so that their parents wait for them.
        found.iter().for_each(|(group, descriptor)| self.note_child(*group, descriptor));
        let opened = stream::iter(found)
            .map(|(group, descriptor)| async move {
                let opened = self.open_replica(group, descriptor.clone()).await;
                (group, descriptor, opened)
            })
            .buffer_unordered(OPENING_MAX)
            .collect::<Vec<_>>()
            .await;
        for (group, descriptor, opened) in opened {
            self.register_opened(group, descriptor, opened)?;
        }
        Ok(())
    }

    /// Registers a replica that was opened, or records why it was not.
    fn register_opened(
        &self,
        group: GroupId,
        descriptor: ReplicaDescriptor,
        opened: Result<Arc<HostedReplica>, RegistryError>,
    ) -> Result<(), RegistryError> {
        match opened {
            Ok(hosted) => self.insert(hosted),
            // Its files could not be synced, so the node fails. The replica is intact, and the disk
            // may accept writes again after a restart.
            Err(error @ RegistryError::Engine(holdfast_lsm::Error::Unsynced { .. })) => {
                return Err(error);
            }
            // The data is intact but needs a newer binary.
            Err(error @ RegistryError::Engine(holdfast_lsm::Error::Newer { .. })) => {
                return Err(error);
            }
            Err(error) if is_lack_of_resources(&error) => {
                let (range, replica) = (group.range, group.replica);
                tracing::warn!(%range, %replica, %error, "cannot open a replica yet; will retry");
                let unopened = Unopened { descriptor, reason: error.to_string() };
                self.inner.unopened.lock().insert(group, unopened);
            }
            Err(error) => {
                self.inner.unopened.lock().remove(&group);
                self.retire(group, &error.to_string());
            }
        }
        Ok(())
    }

    /// Retries the replicas that lacked resources at the start, until all are open.
    pub(super) async fn retry_unopened(&self) {
        loop {
            let unopened: Vec<GroupId> = self.inner.unopened.lock().keys().copied().collect();
            if unopened.is_empty() {
                return;
            }
            holdfast_runtime::sleep(RETRY_DELAY).await;
            // Concurrently, since each waits for the disk, and for the lock of its range.
            let opening = unopened.into_iter().map(|group| self.clone().open_detached(group));
            stream::iter(opening).buffer_unordered(OPENING_MAX).collect::<()>().await;
        }
    }

    /// Opens a replica in a task of its own, which completes whether or not the caller waits: a
    /// replica abandoned halfway would keep running.
    async fn open_detached(self, group: GroupId) {
        let opening = holdfast_runtime::spawn(async move {
            if let Err(error) = self.open_again(group).await {
                // Exits the process.
                (self.inner.deps.fatal)(&error.to_string());
            }
        });
        if opening.await.is_err() {
            tracing::error!(
                range = %group.range,
                "opening a replica panicked, which is a bug; the replica stays closed; will retry"
            );
        }
    }

    async fn open_again(&self, group: GroupId) -> Result<(), RegistryError> {
        let _lock = self.inner.range_locks.take(group.range).await;
        let descriptor =
            self.inner.unopened.lock().get(&group).map(|replica| replica.descriptor.clone());
        // Otherwise it was destroyed meanwhile, or opened by a call that creates it, or the node
        // stops.
        let Some(descriptor) = descriptor else { return Ok(()) };
        let opened = self.open_replica(group, descriptor.clone()).await;
        if !self.inner.unopened.lock().contains_key(&group) {
            // The node stops, and has already stopped its other replicas.
            if let Ok(hosted) = opened {
                self.inner.store.jobs.remove(group);
                hosted.replica.stop().await;
            }
            return Ok(());
        }
        match opened {
            // The threads that read its files are overloaded. That is not corruption either.
            Err(RegistryError::Stopped | RegistryError::Replica(Error::Stopped(_))) => Ok(()),
            opened => self.register_opened(group, descriptor, opened),
        }
    }

    /// Returns the replicas that exist here but do not run, with the reason.
    pub fn not_running(&self) -> BTreeMap<GroupId, String> {
        let mut all = self.retired();
        let unopened = self.inner.unopened.lock();
        all.extend(unopened.iter().map(|(group, replica)| (*group, replica.reason.clone())));
        all
    }
}

/// Whether the error is a lack of disk space or of file descriptors, so that the replica is intact.
pub(super) fn is_lack_of_resources(error: &RegistryError) -> bool {
    match error {
        RegistryError::Io(error) => is_out_of_space_or_descriptors(error),
        RegistryError::Engine(error)
        | RegistryError::Replica(
            Error::Engine(error) | Error::Machine(holdfast_kv::Error::Engine(error)),
        ) => error.is_no_space(),
        _ => false,
    }
}
