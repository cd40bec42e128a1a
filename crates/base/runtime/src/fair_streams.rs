//! Many streams that one task polls in rotation.

use std::pin::Pin;
use std::task::{Context, Poll};

use futures_util::{Stream, StreamExt};

use crate::{ReadyQueue, ReadyWaker};

/// A set of streams. Only those that were woken are polled, in the order of their wake-ups; one
/// that has yielded an item waits behind the others. A stream is dropped once it has finished; the
/// set keeps a slot for as many streams as it has ever had at once.
pub struct FairStreams<S> {
    slots: Vec<Slot<S>>,
    /// Indexes of the slots without a stream.
    free: Vec<usize>,
    ready: ReadyQueue<usize>,
}

/// Holds one stream after the other. A late wake-up for an earlier one is harmless.
struct Slot<S> {
    stream: Option<S>,
    waker: ReadyWaker<usize>,
}

impl<S: Stream + Unpin> FairStreams<S> {
    /// Adds a stream. The task is not woken: it must poll the set afterwards.
    pub fn push(&mut self, stream: S) {
        let index = self.free.pop().unwrap_or_else(|| {
            let index = self.slots.len();
            self.slots.push(Slot { stream: None, waker: self.ready.waker(index) });
            index
        });
        let slot = &mut self.slots[index];
        slot.stream = Some(stream);
        self.ready.push(&slot.waker);
    }

    /// Whether it has no streams.
    pub fn is_empty(&self) -> bool {
        self.free.len() == self.slots.len()
    }
}

impl<S> Default for FairStreams<S> {
    fn default() -> Self {
        Self { slots: Vec::new(), free: Vec::new(), ready: ReadyQueue::default() }
    }
}

impl<S> std::fmt::Debug for FairStreams<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FairStreams").field("slots", &self.slots.len()).finish_non_exhaustive()
    }
}

impl<S: Stream + Unpin> Stream for FairStreams<S> {
    type Item = S::Item;

    /// Returns the next item of any stream; `None` while there are no streams.
    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<S::Item>> {
        let this = &mut *self;
        this.ready.register(context);
        // A stream that wakes itself must not keep the task from yielding. It has woken the task as
        // well, like all that enter the queue from now on.
        for _ in 0..this.ready.queued() {
            let Some(index) = this.ready.pop() else { break };
            let slot = &mut this.slots[index];
            let mut context = slot.waker.context();
            let Some(stream) = &mut slot.stream else { continue };
            match stream.poll_next_unpin(&mut context) {
                Poll::Pending => {}
                Poll::Ready(Some(item)) => {
                    this.ready.push(&slot.waker);
                    return Poll::Ready(Some(item));
                }
                Poll::Ready(None) => {
                    slot.stream = None;
                    this.free.push(index);
                }
            }
        }
        if this.is_empty() { Poll::Ready(None) } else { Poll::Pending }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::Wake;
    use std::time::Duration;

    use futures_util::stream::{self, BoxStream};
    use tokio::sync::mpsc;

    use super::*;

    /// A task that counts its wake-ups.
    #[derive(Default)]
    struct Task(AtomicUsize);

    impl Wake for Task {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    impl Task {
        fn poll(self: &Arc<Self>, set: &mut FairStreams<BoxStream<'_, u32>>) -> Poll<Option<u32>> {
            set.poll_next_unpin(&mut Context::from_waker(&self.clone().into()))
        }

        fn was_woken(&self) -> bool {
            self.0.swap(0, Ordering::Relaxed) > 0
        }
    }

    /// Returns a channel whose receiver counts its polls in `polls`.
    fn channel(polls: &AtomicUsize) -> (mpsc::Sender<u32>, BoxStream<'_, u32>) {
        let (sender, mut receiver) = mpsc::channel(4);
        let items = stream::poll_fn(move |context| {
            polls.fetch_add(1, Ordering::Relaxed);
            receiver.poll_recv(context)
        });
        (sender, items.boxed())
    }

    #[tokio::test]
    async fn streams_are_polled_in_rotation_until_all_have_finished() {
        let mut set = FairStreams::default();
        for items in [1..4, 10..11, 0..0, 20..22] {
            set.push(stream::iter(items));
        }
        assert_eq!(set.by_ref().collect::<Vec<_>>().await, [1, 10, 20, 2, 21, 3]);
        assert!(set.is_empty());
        set.push(stream::iter(7..8));
        assert_eq!((set.next().await, set.slots.len()), (Some(7), 4));
    }

    #[test]
    fn only_the_stream_that_was_woken_is_polled() {
        let (polls, task, mut set) =
            (AtomicUsize::new(0), Arc::<Task>::default(), FairStreams::default());
        let (senders, streams): (Vec<_>, Vec<_>) = (0..100).map(|_| channel(&polls)).unzip();
        streams.into_iter().for_each(|stream| set.push(stream));
        assert_eq!(task.poll(&mut set), Poll::Pending);
        assert_eq!((polls.swap(0, Ordering::Relaxed), task.was_woken()), (100, false));
        senders[42].try_send(7).unwrap();
        assert!(task.was_woken());
        assert_eq!(task.poll(&mut set), Poll::Ready(Some(7)));
        assert_eq!(task.poll(&mut set), Poll::Pending);
        assert_eq!((polls.load(Ordering::Relaxed), task.was_woken()), (2, false));
    }

    #[test]
    fn a_stream_that_wakes_itself_lets_the_task_yield_and_others_continue() {
        let (task, mut set) = (Arc::<Task>::default(), FairStreams::default());
        let restless = stream::poll_fn(|context| {
            context.waker().wake_by_ref();
            Poll::Pending
        });
        set.push(restless.boxed());
        set.push(stream::iter([7]).boxed());
        assert_eq!(task.poll(&mut set), Poll::Ready(Some(7)));
        for _ in 0..3 {
            assert!(task.was_woken());
            assert_eq!(task.poll(&mut set), Poll::Pending);
        }
    }

    #[test]
    fn no_wake_up_from_another_thread_is_lost() {
        const ITEMS: u32 = 5_000;
        let (polls, mut set) = (AtomicUsize::new(0), FairStreams::default());
        std::thread::scope(|scope| {
            for _ in 0..3 {
                let (sender, items) = channel(&polls);
                set.push(items);
                scope
                    .spawn(move || (0..ITEMS).for_each(|item| sender.blocking_send(item).unwrap()));
            }
            let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
            // The set is dropped at the limit, which ends the threads.
            let counted = async { crate::timeout(Duration::from_secs(600), set.count()).await };
            assert_eq!(runtime.unwrap().block_on(counted).ok(), Some(3 * ITEMS as usize));
        });
    }
}
