//! Spawning of tasks, and sets of tasks that are cancelled and awaited together.

use std::future::{Future, ready};
use std::time::Duration;

use futures_util::{StreamExt, stream};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::account::Scheduled;
use crate::{BoxFuture, timeout};

/// Boxes a future, so that the code that runs tasks is compiled once for each type of result and
/// not for each future, which takes a long time.
fn boxed<T>(future: impl Future<Output = T> + Send + 'static) -> BoxFuture<'static, T> {
    Box::pin(future)
}

/// Runs `future` as a task of the current runtime; it continues if the handle is dropped. In a
/// component that can be stopped, prefer [`Tasks::spawn`].
///
/// The task works for the [account](crate::account) of the caller.
///
/// # Panics
/// Outside of a runtime.
pub fn spawn<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(Scheduled::inherit(boxed(future)))
}

/// As [`spawn`], on the runtime behind `handle`.
pub fn spawn_on<T: Send + 'static>(
    handle: &Handle,
    future: impl Future<Output = T> + Send + 'static,
) -> JoinHandle<T> {
    handle.spawn(Scheduled::inherit(boxed(future)))
}

/// Lets the other tasks of this runtime run once.
pub async fn yield_now() {
    tokio::task::yield_now().await;
}

/// The request to stop, as tasks see it. Clones see the same request.
#[derive(Clone, Debug)]
pub struct Stop(CancellationToken);

impl Stop {
    /// Returns once it is time to stop. Cancel safe.
    pub async fn wanted(&self) {
        self.0.cancelled().await;
    }

    /// Whether it is time to stop.
    pub fn is_wanted(&self) -> bool {
        self.0.is_cancelled()
    }

    /// Waits for `future`, but at most until it is time to stop; then drops it and returns `None`.
    pub async fn or<T>(&self, future: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            () = self.0.cancelled() => None,
            value = future => Some(value),
        }
    }
}

/// Tasks that did not exit in time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0} tasks are still running")]
pub struct StillRunning(pub usize);

/// A set of tasks that are asked to stop together and waited for. Clones are the same set.
///
/// Its tasks belong to a component, so they do not inherit the account of the caller.
#[derive(Clone, Debug, Default)]
pub struct Tasks {
    tracker: TaskTracker,
    token: CancellationToken,
}

impl Tasks {
    /// An empty set.
    pub fn new() -> Self {
        Self::default()
    }

    /// A set within this one: stopped with it, or alone. Its tasks are waited for by its own
    /// [`Tasks::stop`] only.
    pub fn child(&self) -> Self {
        Self { tracker: TaskTracker::new(), token: self.token.child_token() }
    }

    /// Returns the signal by which tasks of the set learn that they must exit.
    pub fn stop_signal(&self) -> Stop {
        Stop(self.token.clone())
    }

    /// Runs `future` on the current runtime; it must exit by itself soon after
    /// [`Tasks::stop_signal`].
    ///
    /// # Panics
    /// Outside of a runtime.
    pub fn spawn<T: Send + 'static>(
        &self,
        future: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        self.tracker.spawn(boxed(future))
    }

    /// As [`Tasks::spawn`], on the runtime behind `handle`.
    pub fn spawn_on<T: Send + 'static>(
        &self,
        handle: &Handle,
        future: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        self.tracker.spawn_on(boxed(future), handle)
    }

    /// Runs `future` on the current runtime and drops it at its next await once the set stops.
    ///
    /// # Panics
    /// Outside of a runtime.
    pub fn spawn_until_stop<T: Send + 'static>(
        &self,
        future: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<Option<T>> {
        self.tracker.spawn(self.until_stop(future))
    }

    /// As [`Tasks::spawn_until_stop`], on the runtime behind `handle`.
    pub fn spawn_until_stop_on<T: Send + 'static>(
        &self,
        handle: &Handle,
        future: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<Option<T>> {
        self.tracker.spawn_on(self.until_stop(future), handle)
    }

    /// Waits for `future`, but at most until the set stops. A block that awaits [`Stop::or`] would
    /// contain the future three times, and some tasks live as long as the node.
    fn until_stop<T: Send + 'static>(
        &self,
        future: impl Future<Output = T> + Send + 'static,
    ) -> BoxFuture<'static, Option<T>> {
        let ended = stream::once(future).take_until(self.token.clone().cancelled_owned());
        boxed(ended.fold(None, |_, value| ready(Some(value))))
    }

    /// Returns the number of running tasks.
    pub fn running(&self) -> usize {
        self.tracker.len()
    }

    /// Asks all tasks to stop, children included, without waiting.
    pub fn ask_to_stop(&self) {
        self.token.cancel();
    }

    /// Asks all tasks to stop and waits until they have, at most `wait_max`.
    ///
    /// # Errors
    /// [`StillRunning`]: they continue; the caller decides whether to wait again or to give up.
    pub async fn stop(&self, wait_max: Duration) -> Result<(), StillRunning> {
        self.token.cancel();
        self.tracker.close();
        let ended = timeout(wait_max, self.tracker.wait()).await;
        ended.map_err(|_| StillRunning(self.tracker.len()))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn a_task_that_ends_with_its_set_has_room_for_its_future_only_once() {
        let long = async {
            let bytes = [7_u8; 1_000];
            yield_now().await;
            bytes.len()
        };
        let bytes = size_of_val(&long);
        let task = Tasks::new().until_stop(long);
        assert!(bytes >= 1_000);
        assert!(size_of_val(&*task) < bytes + 300, "{} bytes", size_of_val(&*task));
    }

    #[tokio::test]
    async fn a_task_is_dropped_when_its_set_stops_and_tells_what_it_returned_before() {
        let (tasks, held) = (Tasks::new(), Arc::new(()));
        let endless = tasks.spawn_until_stop_on(&Handle::current(), {
            let held = held.clone();
            async move {
                std::future::pending::<()>().await;
                drop(held);
            }
        });
        assert_eq!(tasks.spawn_until_stop(async { 7 }).await.unwrap(), Some(7));
        assert_eq!(Arc::strong_count(&held), 2);
        tasks.stop(Duration::from_secs(60)).await.unwrap();
        assert_eq!((endless.await.unwrap(), Arc::strong_count(&held)), (None, 1));
        assert_eq!(tasks.spawn_until_stop(async { 7 }).await.unwrap(), None, "it is over");
    }
}
