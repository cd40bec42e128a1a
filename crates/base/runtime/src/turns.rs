//! Many streams that take turns in one task.
//!
//! `SelectAll` of `futures` does the same, but allocates a task for each item.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Wake, Waker};

use futures_util::task::AtomicWaker;
use futures_util::{Stream, StreamExt};
use holdfast_env::lock::Mutex;

/// A set of streams. Only those that were woken are polled, in the order of their wake-ups; one
/// that has given an item waits behind the others. A stream is dropped once it has ended; the
/// set keeps room for as many streams as it has ever had at once.
pub struct Turns<S> {
    places: Vec<StreamSlot<S>>,
    /// Indexes of the places without a stream.
    free: Vec<usize>,
    queue: Arc<Queue>,
}

/// A place for one stream after the other. A late wake-up for an earlier one is harmless.
struct StreamSlot<S> {
    stream: Option<S>,
    ticket: Arc<Ticket>,
    /// Wakes `ticket`.
    waker: Waker,
}

/// The places that wait for their turn, each at most once, and the task that serves them.
#[derive(Default)]
struct Queue {
    /// A lock, since any thread may wake a stream.
    indexes: Mutex<VecDeque<usize>>,
    task: AtomicWaker,
}

/// Puts a place into the queue.
struct Ticket {
    index: usize,
    is_queued: AtomicBool,
    /// Weak, so that a waker that outlives the set does not keep its task in memory.
    queue: Weak<Queue>,
}

impl<S: Stream + Unpin> Turns<S> {
    /// Adds a stream. The task is not woken: it must poll the set afterwards.
    pub fn push(&mut self, stream: S) {
        let index = self.free.pop().unwrap_or_else(|| {
            let index = self.places.len();
            let queue = Arc::downgrade(&self.queue);
            let ticket = Arc::new(Ticket { index, is_queued: AtomicBool::new(false), queue });
            self.places.push(StreamSlot { stream: None, waker: ticket.clone().into(), ticket });
            index
        });
        let place = &mut self.places[index];
        place.stream = Some(stream);
        place.ticket.enter(&self.queue);
    }

    /// Whether it has no streams.
    pub fn is_empty(&self) -> bool {
        self.free.len() == self.places.len()
    }
}

impl<S> Default for Turns<S> {
    fn default() -> Self {
        Self { places: Vec::new(), free: Vec::new(), queue: Arc::default() }
    }
}

impl<S> std::fmt::Debug for Turns<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Turns").field("places", &self.places.len()).finish_non_exhaustive()
    }
}

impl<S: Stream + Unpin> Stream for Turns<S> {
    type Item = S::Item;

    /// Returns the next item of any stream; `None` while there are no streams.
    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<S::Item>> {
        let this = &mut *self;
        this.queue.task.register(context.waker());
        // A stream that wakes itself must not keep the task from yielding. It has woken the task as
        // well, like all that enter the queue from now on.
        let waiting = this.queue.indexes.lock().len();
        for _ in 0..waiting {
            let Some(index) = this.queue.indexes.lock().pop_front() else { break };
            let place = &mut this.places[index];
            // A swap, so that the stream sees what was done before a wake-up that found it queued.
            place.ticket.is_queued.swap(false, Ordering::AcqRel);
            let Some(stream) = &mut place.stream else { continue };
            match stream.poll_next_unpin(&mut Context::from_waker(&place.waker)) {
                Poll::Pending => {}
                Poll::Ready(Some(item)) => {
                    place.ticket.enter(&this.queue);
                    return Poll::Ready(Some(item));
                }
                Poll::Ready(None) => {
                    place.stream = None;
                    this.free.push(index);
                }
            }
        }
        if this.is_empty() { Poll::Ready(None) } else { Poll::Pending }
    }
}

impl Ticket {
    /// Puts the place into `queue`; returns false if it was there already.
    fn enter(&self, queue: &Queue) -> bool {
        let is_new = !self.is_queued.swap(true, Ordering::AcqRel);
        if is_new {
            queue.indexes.lock().push_back(self.index);
        }
        is_new
    }
}

impl Wake for Ticket {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if let Some(queue) = self.queue.upgrade()
            && self.enter(&queue)
        {
            queue.task.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;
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
        fn poll(self: &Arc<Self>, turns: &mut Turns<BoxStream<'_, u32>>) -> Poll<Option<u32>> {
            turns.poll_next_unpin(&mut Context::from_waker(&self.clone().into()))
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
    async fn streams_with_items_take_turns_until_all_have_ended() {
        let mut turns = Turns::default();
        for items in [1..4, 10..11, 0..0, 20..22] {
            turns.push(stream::iter(items));
        }
        assert_eq!(turns.by_ref().collect::<Vec<_>>().await, [1, 10, 20, 2, 21, 3]);
        assert!(turns.is_empty());
        turns.push(stream::iter(7..8));
        assert_eq!((turns.next().await, turns.places.len()), (Some(7), 4));
    }

    #[test]
    fn only_the_stream_that_was_woken_is_polled() {
        let (polls, task, mut turns) =
            (AtomicUsize::new(0), Arc::<Task>::default(), Turns::default());
        let (senders, streams): (Vec<_>, Vec<_>) = (0..100).map(|_| channel(&polls)).unzip();
        streams.into_iter().for_each(|stream| turns.push(stream));
        assert_eq!(task.poll(&mut turns), Poll::Pending);
        assert_eq!((polls.swap(0, Ordering::Relaxed), task.was_woken()), (100, false));
        senders[42].try_send(7).unwrap();
        assert!(task.was_woken());
        assert_eq!(task.poll(&mut turns), Poll::Ready(Some(7)));
        assert_eq!(task.poll(&mut turns), Poll::Pending);
        assert_eq!((polls.load(Ordering::Relaxed), task.was_woken()), (2, false));
    }

    #[test]
    fn a_stream_that_wakes_itself_lets_the_task_yield_and_others_go_on() {
        let (task, mut turns) = (Arc::<Task>::default(), Turns::default());
        let restless = stream::poll_fn(|context| {
            context.waker().wake_by_ref();
            Poll::Pending
        });
        turns.push(restless.boxed());
        turns.push(stream::iter([7]).boxed());
        assert_eq!(task.poll(&mut turns), Poll::Ready(Some(7)));
        for _ in 0..3 {
            assert!(task.was_woken());
            assert_eq!(task.poll(&mut turns), Poll::Pending);
        }
    }

    #[test]
    fn no_wake_up_from_another_thread_is_lost() {
        const ITEMS: u32 = 5_000;
        let (polls, mut turns) = (AtomicUsize::new(0), Turns::default());
        std::thread::scope(|scope| {
            for _ in 0..3 {
                let (sender, items) = channel(&polls);
                turns.push(items);
                scope
                    .spawn(move || (0..ITEMS).for_each(|item| sender.blocking_send(item).unwrap()));
            }
            let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
            // The set is dropped at the limit, which ends the threads.
            let counted = async { crate::timeout(Duration::from_secs(600), turns.count()).await };
            assert_eq!(runtime.unwrap().block_on(counted).ok(), Some(3 * ITEMS as usize));
        });
    }
}
