//! The bounded MPSC channels between openraft's tasks.
//!
//! They behave like tokio's, but allocate only for the messages that are queued. A node has several
//! for each of its ranges, and most are empty.

use std::collections::VecDeque;
use std::future::{Future, poll_fn};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use holdfast_env::lock::Mutex;
use openraft::OptionalSend;
use openraft::async_runtime::{
    Mpsc, MpscReceiver, MpscSender, MpscWeakSender, SendError, TryRecvError,
};

/// Messages for which an empty queue keeps its allocation.
const KEPT_MAX: usize = 64;

/// The kind of queue that openraft uses.
pub struct MpscChannels;

impl Mpsc for MpscChannels {
    type Sender<T: OptionalSend> = Sender<T>;
    type Receiver<T: OptionalSend> = Receiver<T>;
    type WeakSender<T: OptionalSend> = WeakSender<T>;

    fn channel<T: OptionalSend>(capacity: usize) -> (Sender<T>, Receiver<T>) {
        let state = State {
            messages: VecDeque::new(),
            senders: 1,
            is_closed: false,
            receiver: None,
            blocked: Vec::new(),
        };
        let queue = Arc::new(Queue { capacity, state: Mutex::new(state) });
        (Sender(queue.clone()), Receiver(queue))
    }
}

/// The part that both ends share.
struct Queue<T> {
    capacity: usize,
    state: Mutex<State<T>>,
}

struct State<T> {
    messages: VecDeque<T>,
    /// Number of [`Sender`]s.
    senders: usize,
    /// Whether the receiver has gone.
    is_closed: bool,
    /// The task that waits for a message.
    receiver: Option<Waker>,
    /// Tasks that wait for capacity.
    blocked: Vec<Waker>,
}

impl<T> State<T> {
    /// Removes the oldest message. Also returns the tasks that wait for capacity, to be woken once
    /// the lock is released.
    fn pop(&mut self) -> Result<(T, Vec<Waker>), TryRecvError> {
        let Some(message) = self.messages.pop_front() else {
            return Err(match self.senders {
                0 => TryRecvError::Disconnected,
                _ => TryRecvError::Empty,
            });
        };
        if self.messages.is_empty() && self.messages.capacity() > KEPT_MAX {
            self.messages = VecDeque::new();
        }
        Ok((message, std::mem::take(&mut self.blocked)))
    }
}

impl<T> Queue<T> {
    /// Queues the message, unless there is no capacity or no receiver.
    fn poll_send(
        &self,
        message: &mut Option<T>,
        context: &mut Context<'_>,
    ) -> Poll<Result<(), SendError<T>>> {
        let mut state = self.state.lock();
        if !state.is_closed && state.messages.len() >= self.capacity {
            if !state.blocked.iter().any(|task| task.will_wake(context.waker())) {
                state.blocked.push(context.waker().clone());
            }
            return Poll::Pending;
        }
        let Some(message) = message.take() else { return Poll::Ready(Ok(())) };
        if state.is_closed {
            return Poll::Ready(Err(SendError(message)));
        }
        state.messages.push_back(message);
        let receiver = state.receiver.take();
        drop(state);
        receiver.into_iter().for_each(Waker::wake);
        Poll::Ready(Ok(()))
    }

    fn poll_receive(&self, context: &mut Context<'_>) -> Poll<Option<T>> {
        let mut state = self.state.lock();
        let (message, blocked) = match state.pop() {
            Ok(popped) => popped,
            Err(TryRecvError::Disconnected) => return Poll::Ready(None),
            Err(TryRecvError::Empty) => {
                let known = state.receiver.as_ref();
                if !known.is_some_and(|task| task.will_wake(context.waker())) {
                    let before = state.receiver.replace(context.waker().clone());
                    drop(state);
                    drop(before);
                }
                return Poll::Pending;
            }
        };
        drop(state);
        blocked.into_iter().for_each(Waker::wake);
        Poll::Ready(Some(message))
    }

    fn try_receive(&self) -> Result<T, TryRecvError> {
        let popped = self.state.lock().pop();
        let (message, blocked) = popped?;
        blocked.into_iter().for_each(Waker::wake);
        Ok(message)
    }
}

/// The sending end. The queue is open as long as there is one.
pub struct Sender<T>(Arc<Queue<T>>);

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        self.0.state.lock().senders += 1;
        Self(self.0.clone())
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.senders -= 1;
        let receiver = if state.senders == 0 { state.receiver.take() } else { None };
        drop(state);
        receiver.into_iter().for_each(Waker::wake);
    }
}

impl<T: OptionalSend> MpscSender<MpscChannels, T> for Sender<T> {
    fn send(&self, message: T) -> impl Future<Output = Result<(), SendError<T>>> + OptionalSend {
        let queue = &self.0;
        let mut message = Some(message);
        poll_fn(move |context| queue.poll_send(&mut message, context))
    }

    fn downgrade(&self) -> WeakSender<T> {
        WeakSender(self.0.clone())
    }
}

/// A sender that does not keep the queue open.
pub struct WeakSender<T>(Arc<Queue<T>>);

impl<T> Clone for WeakSender<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T: OptionalSend> MpscWeakSender<MpscChannels, T> for WeakSender<T> {
    fn upgrade(&self) -> Option<Sender<T>> {
        let mut state = self.0.state.lock();
        if state.senders == 0 {
            return None;
        }
        state.senders += 1;
        Some(Sender(self.0.clone()))
    }
}

/// The receiving end.
pub struct Receiver<T>(Arc<Queue<T>>);

impl<T> Drop for Receiver<T> {
    /// Drops the messages, since callers may wait for the response to one.
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.is_closed = true;
        let messages = std::mem::take(&mut state.messages);
        let blocked = std::mem::take(&mut state.blocked);
        drop(state);
        drop(messages);
        blocked.into_iter().for_each(Waker::wake);
    }
}

impl<T: OptionalSend> MpscReceiver<T> for Receiver<T> {
    fn recv(&mut self) -> impl Future<Output = Option<T>> + OptionalSend {
        let queue = &self.0;
        poll_fn(move |context| queue.poll_receive(context))
    }

    fn try_recv(&mut self) -> Result<T, TryRecvError> {
        self.0.try_receive()
    }
}

/// Counts the times it was woken.
#[cfg(test)]
#[derive(Default)]
pub(crate) struct Woken(pub(crate) std::sync::atomic::AtomicUsize);

#[cfg(test)]
impl std::task::Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use openraft::testing::runtime::Suite;

    use super::*;
    use crate::raft::runtime::Runtime;

    fn send<T: Send>(sender: &Sender<T>, message: T) {
        assert!(sender.send(message).now_or_never().is_some_and(|sent| sent.is_ok()));
    }

    #[tokio::test]
    async fn queues_pass_the_tests_of_openraft() {
        Suite::<Runtime>::test_mpsc_recv_empty().await;
        Suite::<Runtime>::test_mpsc_recv_channel_closed().await;
        Suite::<Runtime>::test_mpsc_weak_sender_wont_prevent_channel_close().await;
        Suite::<Runtime>::test_mpsc_weak_sender_upgrade().await;
        Suite::<Runtime>::test_mpsc_send().await;
        Suite::<Runtime>::test_mpsc_send_to_closed_channel().await;
        Suite::<Runtime>::test_mpsc_backpressure().await;
    }

    #[test]
    fn messages_end_with_their_receiver_and_their_room_with_them() {
        let (sender, mut receiver) = MpscChannels::channel(1_000);
        let message = Arc::new(());
        (0..100).for_each(|_| send(&sender, message.clone()));
        (0..100).for_each(|_| assert!(receiver.try_recv().is_ok()));
        assert_eq!(receiver.0.state.lock().messages.capacity(), 0);
        send(&sender, message.clone());
        drop(receiver);
        assert_eq!(Arc::strong_count(&message), 1);
        assert!(sender.send(message).now_or_never().is_some_and(|sent| sent.is_err()));
    }
}
