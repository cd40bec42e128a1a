//! Defragmentation of one replica's files, on request.

use std::time::Duration;

use holdfast_lsm::Defragmentation;
use holdfast_runtime::{BoxFuture, Deadline};

use crate::read::{ReadLevel, ReadRequest};
use crate::replica::Replica;

/// Longest wait for the entries that the range has committed.
const CATCH_UP_MAX: Duration = Duration::from_secs(2);

impl Replica {
    /// Begins to free the disk space of all versions that this replica no longer keeps; see
    /// [`holdfast_lsm::Engine::defragment`].
    pub fn defragment(&self) -> BoxFuture<'_, Defragmentation> {
        Box::pin(async move {
            // A follower may not have applied the history compaction that its caller has just seen
            // succeed. Without a quorum there is still space to free, so a failure is no obstacle.
            let newest = ReadRequest::new(ReadLevel::Linearizable, Deadline::after(CATCH_UP_MAX));
            let _ = self.read(&newest).await;
            let begun = self.inner.engine.defragment();
            // Wakes the threads that run the storage engine's compactions.
            (self.inner.engine_work)();
            begun
        })
    }
}
