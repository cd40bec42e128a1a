//! Frees the disk space of removed replicas, and of snapshots that were never installed, in the
//! background. Deleting large files at once would delay the syncs of the journal, the write-ahead
//! log that all replicas share.
//!
//! A replica counts as destroyed, and its range (shard) can return to this node, once its directory
//! has been renamed to `RANGE-REPLICA.gone` and the journal has dropped its log. This module
//! deletes such directories in steps. Each step frees 2 MiB, and then pauses for as long as it
//! took, but at most 50 ms.
//!
//! The [`Registry`] holds the replicas of this node, and its `store` manages their directories.
//!
//! Invariants:
//! * Only one step runs at a time on the whole node, without any lock of a range.
//! * The directories on the disk are the only queue: the task finds there what a destruction, or
//!   the previous process, has left.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use holdfast_lsm::GradualDeletion;
use holdfast_runtime::Stop;

use super::{Registry, RegistryError};

/// Longest pause before files that could not be deleted are tried again.
const RETRY_PAUSE: Duration = Duration::from_secs(5);

impl Registry {
    /// Frees the space of removed replicas until the node stops; the next start continues.
    pub async fn free_removed(self, stop: Stop) {
        stop.or(self.keep_freeing()).await;
    }

    async fn keep_freeing(&self) {
        let mut failing = BTreeSet::new();
        loop {
            self.free_abandoned_dirs(&mut failing).await;
            // A replica that was removed meanwhile has left a permit, so this returns at once.
            let woken = self.inner.replica_removed.notified();
            if failing.is_empty() {
                woken.await;
            } else {
                // Continues after a new removal or after the pause, whichever comes first.
                let _ = holdfast_runtime::timeout(RETRY_PAUSE, woken).await;
            }
        }
    }

    /// Frees everything that is there now. `failing` has the paths that could not be freed, each
    /// of which is reported once.
    async fn free_abandoned_dirs(&self, failing: &mut BTreeSet<PathBuf>) {
        let registry = self.clone();
        let found = match self.run_blocking(move || registry.inner.store.abandoned_dirs()).await {
            Ok(found) => found,
            Err(error) => return log_failure(failing, &self.inner.store.ranges_dir(), &error),
        };
        failing.retain(|path| found.contains(path));
        for path in found {
            match self.free(&path, failing.contains(&path)).await {
                Ok(()) => {
                    failing.remove(&path);
                }
                Err(error) => log_failure(failing, &path, &error),
            }
        }
    }

    /// Frees the space of one directory and removes it. If the gradual deletion fails a second
    /// time, the rest is deleted at once: the space matters more than the latency of syncs.
    async fn free(&self, path: &Path, has_failed: bool) -> Result<(), RegistryError> {
        let name = path.with_extension("");
        let shrunk = self.shrink(name.clone()).await;
        if !has_failed {
            shrunk?;
        }
        let disk = self.inner.deps.environment.disk.clone();
        self.run_blocking(move || Ok(holdfast_lsm::remove_abandoned(&*disk, &name)?)).await
    }

    /// Deletes files in small steps, with pauses: the log of all ranges is on the same disk.
    async fn shrink(&self, name: PathBuf) -> Result<(), RegistryError> {
        let environment = &self.inner.deps.environment;
        let disk = environment.disk.clone();
        let mut remains =
            self.run_blocking(move || Ok(GradualDeletion::find(disk, &name)?)).await?;
        loop {
            let step = self.run_blocking(move || Ok((remains.shrink()?, remains)));
            // `throttled_step` runs the step and then pauses.
            let (is_left, rest) =
                holdfast_runtime::throttled_step(&*environment.clock, step).await?;
            if !is_left {
                return Ok(());
            }
            remains = rest;
        }
    }

    async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, RegistryError> + Send + 'static,
    ) -> Result<T, RegistryError> {
        self.inner.deps.transfer_pool.run(work).await.map_err(io::Error::other)?
    }
}

/// Records that the space of `path` could not be freed, and logs that the first time.
fn log_failure(failing: &mut BTreeSet<PathBuf>, path: &Path, error: &RegistryError) {
    if failing.insert(path.to_path_buf()) {
        tracing::warn!(
            path = %path.display(),
            %error,
            "cannot free the disk space of a removed replica; will retry every few seconds"
        );
    }
}
