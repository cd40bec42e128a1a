//! Runs an attempt to open or read a stream in a task, so that it continues when its caller stops
//! waiting.
//!
//! This makes `next` on scans and watches cancel safe. A caller may poll a stream only briefly each
//! time, for example in `select!`. If each poll restarted the attempt to open the stream, a slow
//! attempt would never finish. The attempt must not be suspended between polls either, because
//! other requests wait for the connection that it is opening.

use std::panic::resume_unwind;

use holdfast_runtime::{JoinHandle, spawn};

use crate::error::Error;

/// An attempt that runs in its own task. Dropping this aborts the task.
#[derive(Debug)]
pub(crate) struct SpawnedAttempt<T>(JoinHandle<T>);

impl<T: Send + 'static> SpawnedAttempt<T> {
    pub(crate) fn new(attempt: impl Future<Output = T> + Send + 'static) -> Self {
        Self(spawn(attempt))
    }

    /// Returns the result of the attempt. Cancel safe.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if the runtime has shut down.
    pub(crate) async fn result(&mut self) -> Result<T, Error> {
        let ended = (&mut self.0).await;
        ended.map_err(|error| match error.try_into_panic() {
            Ok(panic) => resume_unwind(panic),
            Err(error) => Error::Unavailable(error.to_string()),
        })
    }
}

impl<T> Drop for SpawnedAttempt<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}
