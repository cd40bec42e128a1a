//! Follows a prefix as a series of consistent states.
//!
//! A task keeps a copy of the prefix current (see [`follower`]), and produces a state whenever
//! [`Follow::next`] requests one.

mod follower;
mod status;

use bytes::Bytes;
use futures_util::{Stream, stream};
use tokio::sync::mpsc;

use crate::client::Client;
use crate::error::Error;
use crate::spawned::SpawnedAttempt;
use crate::types::Entry;
use follower::Follower;

pub use status::{FollowStatus, Outdated};

impl Client {
    /// Follows the keys that start with `prefix` as a series of whole states, none of which shows
    /// half of a transaction.
    ///
    /// Each state existed at one moment, and is not older than the previous one. There is at most
    /// one every 100 ms, so states in between may be skipped. A change costs a watch event and one
    /// small request. All keys are read again if they change without a pause, if there are more
    /// than 100,000, and before cluster version 7.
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
        let status = FollowStatus::new(self.inner.environment.clock.clone());
        Follow { client: self.clone(), prefix: prefix.into(), status, task: None }
    }
}

/// The states of a prefix. Created by [`Client::follow`].
#[derive(Debug)]
#[must_use = "nothing is read until `next` is called"]
pub struct Follow {
    client: Client,
    prefix: Bytes,
    status: FollowStatus,
    task: Option<FollowerTask>,
}

impl Follow {
    /// Returns all entries in key order: first the current ones, and then those after a change, for
    /// which it waits without a time limit. This method is cancel safe.
    ///
    /// It also keeps waiting while the watch reconnects. [`Follow::status`] reports that.
    ///
    /// # Errors
    /// Those of a snapshot scan and of a watch. After an error, the next call returns the current
    /// state.
    pub async fn next(&mut self) -> Result<Vec<Entry>, Error> {
        let task = self.task.get_or_insert_with(|| {
            let status = self.status.clone();
            FollowerTask::spawn(Follower::new(self.client.clone(), self.prefix.clone(), status))
        });
        let state = task.next().await.inspect_err(|error| {
            self.task = None;
            self.status.record_loss(error);
        });
        state?.inspect(|_| self.status.record_delivery())
    }

    /// Returns a handle that reports whether the state that was returned last is outdated. Other
    /// tasks can use it while this one waits for the next state.
    pub fn status(&self) -> FollowStatus {
        self.status.clone()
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

impl Drop for Follow {
    fn drop(&mut self) {
        self.status.record_stop();
    }
}

/// The entries of a state, or the reason why there is none.
type State = Result<Vec<Entry>, Error>;

/// The task of a [`Follower`]. It responds to each request with one state.
#[derive(Debug)]
struct FollowerTask {
    task: SpawnedAttempt<()>,
    requests: mpsc::Sender<()>,
    states: mpsc::Receiver<State>,
    /// Whether a state was requested and not received yet, as when `next` was cancelled.
    is_requested: bool,
}

impl FollowerTask {
    fn spawn(follower: Follower) -> Self {
        let (requests, requested) = mpsc::channel(1);
        let (produced, states) = mpsc::channel(1);
        let task = SpawnedAttempt::new(follower.run(requested, produced));
        Self { task, requests, states, is_requested: false }
    }

    /// Returns the next state, or an error if the task has stopped. Cancel safe.
    async fn next(&mut self) -> Result<State, Error> {
        if !std::mem::replace(&mut self.is_requested, true) {
            // This fails only if the task has stopped, which is reported below.
            let _ = self.requests.try_send(());
        }
        let Some(state) = self.states.recv().await else {
            self.task.result().await?;
            return Err(Error::Closed);
        };
        self.is_requested = false;
        Ok(state)
    }
}
