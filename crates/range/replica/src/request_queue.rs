//! The bounded queues in which a range's proposals, reads and lease renewals wait.
//!
//! A range (one shard) that may split has limits that are `SPLITTABLE_FACTOR` times as high, and
//! that setting can change at run time. Each channel is therefore created for the higher limit, and
//! the actual limit is checked on every send. A `Reader` gives access to the range's configuration.

use holdfast_kv::Reader;
use holdfast_model::limits::SPLITTABLE_FACTOR;
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TrySendError;

/// Returns a queue for `limit` requests, times the [factor](Reader::limit_factor) of the range.
/// Only queued requests use memory.
pub(crate) fn channel<T>(limit: usize) -> (mpsc::Sender<T>, mpsc::Receiver<T>) {
    mpsc::channel(limit * SPLITTABLE_FACTOR)
}

/// Adds `request` to a queue from [`channel`], unless it is at the limit for the range of `reader`.
pub(crate) fn try_send<T>(
    queue: &mpsc::Sender<T>,
    reader: &Reader,
    request: T,
) -> Result<(), TrySendError<T>> {
    let limit = queue.max_capacity() / SPLITTABLE_FACTOR;
    let queued = queue.max_capacity() - queue.capacity();
    // The first comparison spares most requests a read of the configuration.
    if queued >= limit && queued >= limit * reader.limit_factor() {
        return Err(TrySendError::Full(request));
    }
    queue.try_send(request)
}
