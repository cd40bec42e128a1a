//! Follows a prefix as a series of consistent states, by repeating a snapshot scan on each change.
//!
//! A *snapshot scan* reads all ranges (shards) as they were at one moment.

use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, stream};
use holdfast_runtime::Deadline;

use crate::client::Client;
use crate::error::Error;
use crate::scan::ScanBuilder;
use crate::spawned::SpawnedAttempt;
use crate::types::Entry;
use crate::watch::WatchBuilder;

/// Minimum time between two scans.
const SCAN_PAUSE: Duration = Duration::from_millis(100);
/// Maximum number of scans for one state, if history is compacted while they read.
const SCANS_MAX: u32 = 5;

impl Client {
    /// Follows the keys that start with `prefix` as a series of whole states, none of which shows
    /// half of a transaction.
    ///
    /// Each state existed at one moment, and is not older than the previous one. States in between
    /// may be skipped. All keys are read again after a change, at most every 100 ms. If they are
    /// too large for that, put them into one range by giving them the same `{tag}` (a part in
    /// braces), and use [`ScanBuilder::collect_and_watch`].
    ///
    /// ```no_run
    /// # async fn f(client: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
    /// let mut config = client.follow("config/");
    /// loop {
    ///     println!("{} settings", config.next().await?.len());
    /// }
    /// # }
    /// ```
    pub fn follow(&self, prefix: impl Into<Bytes>) -> Follow {
        let scan = self.scan(prefix).snapshot();
        Follow { scan, changes: None, pause: Deadline::after(Duration::ZERO), reading: None }
    }
}

/// The entries of a state, and a watch for the changes after it.
type State = (Vec<Entry>, WatchBuilder);

/// The states of a prefix. Created by [`Client::follow`].
#[derive(Debug)]
#[must_use = "nothing is read until `next` is called"]
pub struct Follow {
    scan: ScanBuilder,
    /// The changes after the state that was returned last.
    changes: Option<WatchBuilder>,
    /// The next scan does not start before this time.
    pause: Deadline,
    /// The read of the next state. It runs in a task, so it survives if `next` is cancelled.
    reading: Option<SpawnedAttempt<Result<State, Error>>>,
}

impl Follow {
    /// Returns all entries in key order: first the current ones, and then those after a change, for
    /// which it waits without a time limit. This method is cancel safe.
    ///
    /// # Errors
    /// Those of a snapshot scan and of a watch. After an error, the next call returns the current
    /// state.
    pub async fn next(&mut self) -> Result<Vec<Entry>, Error> {
        let mut scans = 1;
        loop {
            let reading = self.reading.get_or_insert_with(|| {
                SpawnedAttempt::new(next_state(self.scan.clone(), self.changes.take(), self.pause))
            });
            let state = reading.result().await;
            (self.reading, self.pause) = (None, Deadline::after(SCAN_PAUSE));
            match state? {
                Ok((entries, changes)) => {
                    self.changes = Some(changes);
                    return Ok(entries);
                }
                Err(Error::Compacted { .. }) if scans < SCANS_MAX => scans += 1,
                Err(error) => return Err(error),
            }
        }
    }

    /// Converts this into a stream of states, which finishes after an error that is not retryable.
    pub fn into_stream(self) -> impl Stream<Item = Result<Vec<Entry>, Error>> + Send + Unpin {
        let step = |follow: Option<Self>| async move {
            let mut follow = follow?;
            let state = follow.next().await;
            let continues = state.as_ref().err().is_none_or(Error::is_retryable);
            Some((state, continues.then_some(follow)))
        };
        Box::pin(stream::unfold(Some(self), step))
    }
}

async fn next_state(
    scan: ScanBuilder,
    changes: Option<WatchBuilder>,
    pause: Deadline,
) -> Result<State, Error> {
    if let Some(changes) = changes {
        changes.start().await?.next().await?;
    }
    pause.wait().await;
    scan.collect_and_watch().await
}
