//! The watch channels through which openraft's tasks follow log positions and metrics.
//!
//! Each iteration of openraft's core publishes several values, mostly while no task waits. A watch
//! channel of tokio then takes and releases nine locks, and this one two.
//!
//! Invariant: the version grows while the value is locked for writing, so that a version seen with
//! a value belongs to it.

use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard};
use std::task::{Context, Poll, Waker};

use holdfast_env::lock::Mutex;
use openraft::async_runtime::watch::{RecvError, SendError};
use openraft::async_runtime::{Watch, WatchReceiver, WatchSender};
use openraft::{OptionalSend, OptionalSync};
use smallvec::SmallVec;

/// The kind of watched value that openraft uses.
pub struct WatchChannels;

impl Watch for WatchChannels {
    type Sender<T: OptionalSend + OptionalSync> = Publisher<T>;
    type Receiver<T: OptionalSend + OptionalSync> = Subscriber<T>;
    type Ref<'a, T: OptionalSend + 'a> = RwLockReadGuard<'a, T>;

    fn channel<T: OptionalSend + OptionalSync>(value: T) -> (Publisher<T>, Subscriber<T>) {
        let state = State { publishers: 1, ..State::default() };
        let shared = Arc::new(Shared { value: RwLock::new(value), state: Mutex::new(state) });
        let subscriber = Subscriber::new(&shared, 0);
        (Publisher(shared), subscriber)
    }
}

/// A value with the tasks that follow it.
struct Shared<T> {
    value: RwLock<T>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Number of changes so far.
    version: u64,
    publishers: usize,
    subscribers: usize,
    /// Number of the newest subscriber.
    last_id: u64,
    /// Subscribers that wait for a change, with their tasks. Each change takes the list away.
    waiting: SmallVec<[(u64, Waker); 1]>,
}

impl<T> Shared<T> {
    fn read(&self) -> RwLockReadGuard<'_, T> {
        self.value.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs `change`, and reports the new value if it returns `true`.
    fn change(&self, change: impl FnOnce(&mut T) -> bool) -> bool {
        let mut value = self.value.write().unwrap_or_else(PoisonError::into_inner);
        if !change(&mut value) {
            return false;
        }
        let mut state = self.state.lock();
        state.version += 1;
        let waiting = std::mem::take(&mut state.waiting);
        drop(state);
        drop(value);
        waiting.into_iter().for_each(|(_, task)| task.wake());
        true
    }
}

/// The writing end.
pub struct Publisher<T>(Arc<Shared<T>>);

impl<T> Clone for Publisher<T> {
    fn clone(&self) -> Self {
        self.0.state.lock().publishers += 1;
        Self(self.0.clone())
    }
}

impl<T> Drop for Publisher<T> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.publishers -= 1;
        let is_last = state.publishers == 0;
        let waiting = if is_last { std::mem::take(&mut state.waiting) } else { SmallVec::new() };
        drop(state);
        waiting.into_iter().for_each(|(_, task)| task.wake());
    }
}

impl<T: OptionalSend + OptionalSync> WatchSender<WatchChannels, T> for Publisher<T> {
    fn send(&self, mut value: T) -> Result<(), SendError<T>> {
        if self.0.state.lock().subscribers == 0 {
            return Err(SendError(value));
        }
        self.0.change(|known| {
            std::mem::swap(known, &mut value);
            true
        });
        Ok(())
    }

    fn send_if_modified<F>(&self, modify: F) -> bool
    where
        F: FnOnce(&mut T) -> bool,
    {
        self.0.change(modify)
    }

    fn borrow_watched(&self) -> RwLockReadGuard<'_, T> {
        self.0.read()
    }

    fn subscribe(&self) -> Subscriber<T> {
        let version = self.0.state.lock().version;
        Subscriber::new(&self.0, version)
    }
}

/// The reading end.
pub struct Subscriber<T> {
    shared: Arc<Shared<T>>,
    id: u64,
    /// The last version seen.
    seen: u64,
}

impl<T> Subscriber<T> {
    fn new(shared: &Arc<Shared<T>>, seen: u64) -> Self {
        let mut state = shared.state.lock();
        state.subscribers += 1;
        state.last_id += 1;
        Self { shared: shared.clone(), id: state.last_id, seen }
    }
}

impl<T> Clone for Subscriber<T> {
    fn clone(&self) -> Self {
        Self::new(&self.shared, self.seen)
    }
}

impl<T> Drop for Subscriber<T> {
    fn drop(&mut self) {
        self.shared.state.lock().subscribers -= 1;
    }
}

impl<T: OptionalSend + OptionalSync> WatchReceiver<WatchChannels, T> for Subscriber<T> {
    async fn changed(&mut self) -> Result<(), RecvError> {
        Change { subscriber: self, is_awaited: false }.await
    }

    fn borrow_watched(&self) -> RwLockReadGuard<'_, T> {
        self.shared.read()
    }

    fn borrow_and_update(&mut self) -> RwLockReadGuard<'_, T> {
        let value = self.shared.read();
        self.seen = self.shared.state.lock().version;
        value
    }
}

/// The next change that a subscriber sees.
struct Change<'a, T> {
    subscriber: &'a mut Subscriber<T>,
    is_awaited: bool,
}

impl<T> Future for Change<'_, T> {
    type Output = Result<(), RecvError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let Self { subscriber, is_awaited } = &mut *self;
        let mut state = subscriber.shared.state.lock();
        if state.version != subscriber.seen {
            subscriber.seen = state.version;
            // The change has taken it off the list.
            *is_awaited = false;
            return Poll::Ready(Ok(()));
        }
        if state.publishers == 0 {
            return Poll::Ready(Err(RecvError(())));
        }
        match state.waiting.iter_mut().find(|(id, _)| *id == subscriber.id) {
            Some((_, task)) => task.clone_from(context.waker()),
            None => state.waiting.push((subscriber.id, context.waker().clone())),
        }
        *is_awaited = true;
        Poll::Pending
    }
}

impl<T> Drop for Change<'_, T> {
    /// A task that no longer waits must not be woken: that would be a spurious wake-up.
    fn drop(&mut self) {
        if !self.is_awaited {
            return;
        }
        let mut state = self.subscriber.shared.state.lock();
        let index = state.waiting.iter().position(|(id, _)| *id == self.subscriber.id);
        let task = index.map(|index| state.waiting.swap_remove(index));
        drop(state);
        drop(task);
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::atomic::Ordering;

    use futures_util::FutureExt;
    use openraft::testing::runtime::Suite;

    use super::*;
    use crate::raft::queue::Woken;
    use crate::raft::runtime::Runtime;

    #[tokio::test]
    async fn values_pass_the_tests_of_openraft() {
        Suite::<Runtime>::test_watch_init_value().await;
        Suite::<Runtime>::test_watch_overwrite_init_value().await;
        Suite::<Runtime>::test_watch_send_error_no_receiver().await;
        Suite::<Runtime>::test_watch_send_if_modified().await;
        Suite::<Runtime>::test_watch_wait_until_ge().await;
        Suite::<Runtime>::test_watch_wait_until().await;
        Suite::<Runtime>::test_watch_borrow_and_update_marks_seen().await;
        Suite::<Runtime>::test_watch_changed_returns_immediately_when_unseen().await;
        Suite::<Runtime>::test_watch_send_if_different().await;
        Suite::<Runtime>::test_watch_send_if_greater().await;
    }

    #[test]
    fn a_change_wakes_who_waits_for_it_and_nobody_who_gave_up() {
        let (publisher, mut subscriber) = WatchChannels::channel(0);
        let woken = Arc::new(Woken::default());
        let waker = Waker::from(woken.clone());
        let mut context = Context::from_waker(&waker);
        assert!(pin!(subscriber.changed()).poll(&mut context).is_pending());
        assert!(publisher.send(1).is_ok());
        assert_eq!(woken.0.load(Ordering::Relaxed), 0);
        assert_eq!(subscriber.changed().now_or_never(), Some(Ok(())));
        let mut change = pin!(subscriber.changed());
        assert!(change.as_mut().poll(&mut context).is_pending());
        assert!(publisher.send(2).is_ok());
        assert_eq!(woken.0.load(Ordering::Relaxed), 1);
        assert_eq!(change.now_or_never(), Some(Ok(())));
    }

    #[test]
    fn the_last_value_is_seen_after_its_publisher_has_gone() {
        let (publisher, mut subscriber) = WatchChannels::channel(0);
        assert!(publisher.send(1).is_ok());
        drop(publisher);
        assert_eq!(subscriber.changed().now_or_never(), Some(Ok(())));
        assert_eq!(*subscriber.borrow_watched(), 1);
        assert_eq!(subscriber.changed().now_or_never(), Some(Err(RecvError(()))));
    }
}
