//! Reads that may wait for the disk: how they share threads, and when they are given up.
//!
//! A few threads do them for all requests. Each kind of read gets fewer than all of them, so that
//! no kind blocks the others. A read ends when its request does, whether that was answered, was
//! cancelled or ran out of time.

use std::sync::Arc;
use std::time::Duration;

use holdfast_kv as kv;
use holdfast_runtime::request::RequestId;
use holdfast_runtime::{BoxFuture, Deadline, Pool, PoolError, Wanted};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::api::ApiError;

/// Threads for the reads of requests: they wait for the disk most of the time, and a disk serves
/// several reads at once.
pub const READ_THREADS: usize = 8;
/// Reads of all kinds that may be running or waiting.
pub const READS_MAX: usize = 4_096;
/// Time that a caller should wait after it was refused because of [`READS_MAX`].
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// Effort of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Effort {
    /// Looks up single records.
    Lookup,
    /// Walks over keys until its answer is full.
    Walk,
    /// Reads everything a range holds.
    Everything,
}

/// The reads that may run at the same time, by kind.
#[derive(Debug)]
struct ReadSlots {
    all: Arc<Semaphore>,
    lookups: Arc<Semaphore>,
    walks: Arc<Semaphore>,
    everything: Arc<Semaphore>,
}

impl Default for ReadSlots {
    fn default() -> Self {
        let of = |threads| Arc::new(Semaphore::new(threads));
        Self {
            all: of(READS_MAX),
            lookups: of(READ_THREADS - 1),
            walks: of(READ_THREADS / 2),
            everything: of(1),
        }
    }
}

impl ReadSlots {
    fn of(&self, effort: Effort) -> &Arc<Semaphore> {
        match effort {
            Effort::Lookup => &self.lookups,
            Effort::Walk => &self.walks,
            Effort::Everything => &self.everything,
        }
    }

    /// Waits for a slot, which is taken until the returned permits are dropped.
    async fn take(&self, effort: Effort) -> Result<[OwnedSemaphorePermit; 2], ApiError> {
        let full = |_| ApiError::Overloaded {
            what: format!("{READS_MAX} reads are waiting for the disk"),
            retry_after: RETRY_AFTER,
        };
        let place = self.all.clone().try_acquire_owned().map_err(full)?;
        let slot = self.of(effort).clone().acquire_owned().await;
        let slot = slot.map_err(|_| ApiError::NotReady("the node is stopping".into()))?;
        Ok([place, slot])
    }
}

/// Runs reads on the threads that may wait for the disk.
pub(crate) struct DiskReader {
    pool: Pool,
    slots: ReadSlots,
}

impl DiskReader {
    pub(crate) fn new(pool: Pool) -> Self {
        Self { pool, slots: ReadSlots::default() }
    }

    /// Runs `job` on `reader` in a thread that may wait for the disk, until `deadline` at most.
    ///
    /// In a box, because most calls are answered from memory and would carry the room for this.
    ///
    /// # Errors
    /// [`ApiError::Deadline`], [`ApiError::Overloaded`], [`ApiError::Defect`] if `job` panicked,
    /// and the errors of `job`.
    pub(crate) fn read_disk<T: Send + 'static>(
        &self,
        effort: Effort,
        deadline: Deadline,
        reader: &kv::Reader,
        job: impl FnOnce(&kv::Reader) -> kv::Result<T> + Send + 'static,
    ) -> BoxFuture<'_, Result<T, ApiError>> {
        let reader = reader.clone();
        let read = async move {
            let slot = self.slots.take(effort).await?;
            let job = move |wanted: &Wanted| {
                let wanted = wanted.clone();
                let answer = job(&reader.while_wanted(move || wanted.is_wanted()));
                // The request may have ended earlier, but the thread is free only now.
                drop(slot);
                answer
            };
            let answer = self.pool.answer(job).await.map_err(|error| match error {
                PoolError::Panicked => ApiError::Defect(RequestId::current_or_new()),
                error => ApiError::NotReady(format!("cannot read from disk: {error}")),
            })?;
            answer.map_err(engine_error)
        };
        let late = |_| ApiError::Deadline("the read from disk did not finish in time".into());
        Box::pin(async move { deadline.limit(read).await.map_err(late)? })
    }
}

/// Converts an error of the state machine into the error of a read.
pub(crate) fn engine_error(error: kv::Error) -> ApiError {
    match error {
        kv::Error::Compacted { oldest } => ApiError::Compacted { oldest: oldest.0 },
        kv::Error::Future { newest } => ApiError::FutureRevision { newest: newest.0 },
        kv::Error::WrongSpan { epoch } => ApiError::wrong_span(epoch, error.to_string()),
        kv::Error::Invalid { .. } => ApiError::Invalid(error.to_string()),
        kv::Error::Unsettled => ApiError::NotReady(error.to_string()),
        kv::Error::GivenUp => ApiError::Deadline(error.to_string()),
        // The replica retires itself; another one may serve what this one has lost.
        damaged if damaged.is_corruption() => ApiError::NotHere(damaged.to_string()),
        other => ApiError::Internal(other.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn no_kind_of_read_takes_every_thread_and_each_gets_its_slot_back() {
        let slots = ReadSlots::default();
        for effort in [Effort::Lookup, Effort::Walk, Effort::Everything] {
            let mut taken = Vec::new();
            while let Some(slot) = slots.take(effort).now_or_never() {
                taken.push(slot.unwrap());
            }
            assert!((1..READ_THREADS).contains(&taken.len()), "{effort:?}: {}", taken.len());
            drop(taken);
            assert!(slots.take(effort).now_or_never().is_some());
        }
        assert_eq!(slots.all.available_permits(), READS_MAX);
    }
}
