//! Limits how many watches of a node copy a large revision or read long values at the same time.
//!
//! A *slot* is the permit for such work. A fair semaphore would not do, because a watch is polled
//! only while its client reads. A permit that was granted to a waiting watch could stay unused for
//! as long as that client stalls, and the data read for it would stay in memory. So a watch
//! acquires a slot only while it is being polled, and a separate task does the work. A result that
//! is not collected soon is dropped, and read again later.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use holdfast_env::lock::Mutex;
use holdfast_runtime::request::contain;
use holdfast_runtime::{Backoff, sleep, spawn, timeout};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot};

/// Number of slots.
const SLOTS_MAX: usize = 2;
/// Longest time for which work holds a slot, and longest time for which its result is kept. Both
/// normally take some milliseconds. A slow disk thus delays only the watch that reads from it.
const HOLD_MAX: Duration = Duration::from_secs(1);
/// The delays after which a watch checks for a free slot although it was not woken. The last slot
/// that was released may have woken a watch that is not polled. The delays grow because thousands
/// of watches may wait.
const RECHECK: Backoff = Backoff::new(Duration::from_millis(50), HOLD_MAX);

/// The slots that watches share.
pub struct MemorySlots {
    free: Arc<Semaphore>,
    /// Notified of each slot that is released.
    released: Arc<Notify>,
}

/// A slot. It is released when this is dropped.
struct MemorySlot {
    permit: Option<OwnedSemaphorePermit>,
    released: Arc<Notify>,
}

impl Drop for MemorySlot {
    fn drop(&mut self) {
        drop(self.permit.take());
        self.released.notify_one();
    }
}

impl Default for MemorySlots {
    fn default() -> Self {
        Self { free: Arc::new(Semaphore::new(SLOTS_MAX)), released: Arc::default() }
    }
}

impl MemorySlots {
    /// Runs `work` in a slot and returns its result; `None` if it panicked. Cancel safe.
    ///
    /// The work is repeated if this future is not polled for a while after it has finished.
    pub async fn run<T, W>(&self, work: impl Fn() -> W) -> Option<T>
    where
        T: Send + 'static,
        W: Future<Output = T> + Send + 'static,
    {
        loop {
            let slot = self.take().await;
            let work = work();
            let result = Arc::new(Mutex::new(None));
            let (done, is_done) = oneshot::channel();
            // Nothing is sent on this channel. Dropping the sender signals cancellation.
            let (_cancel_on_drop, cancelled) = oneshot::channel::<()>();
            let kept = result.clone();
            spawn(contain(Box::pin(async move {
                tokio::select! {
                    () = run_in_slot(slot, work, &kept, done) => {}
                    _ = cancelled => {}
                }
                let uncollected = kept.lock().take();
                drop(uncollected);
            })));
            is_done.await.ok()?;
            let result = result.lock().take();
            if result.is_some() {
                return result;
            }
        }
    }

    /// Waits for a slot. Cancel safe.
    async fn take(&self) -> MemorySlot {
        let mut backoff = RECHECK;
        loop {
            if let Ok(permit) = self.free.clone().try_acquire_owned() {
                return MemorySlot { permit: Some(permit), released: self.released.clone() };
            }
            let _ = timeout(backoff.advance(), self.released.notified()).await;
        }
    }
}

/// Runs `work`, and returns when its result may be dropped.
async fn run_in_slot<T>(
    slot: MemorySlot,
    work: impl Future<Output = T>,
    result: &Mutex<Option<T>>,
    done: oneshot::Sender<()>,
) {
    let mut slot = Some(slot);
    let mut work = pin!(work);
    let found = match timeout(HOLD_MAX, &mut work).await {
        Ok(found) => found,
        Err(_) => {
            slot = None;
            work.await
        }
    };
    *result.lock() = Some(found);
    // The watch may have been cancelled.
    let _ = done.send(());
    sleep(HOLD_MAX).await;
    drop(slot);
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::{Context, Waker};

    use super::*;

    /// Polls `future` once, as a client does that then stops reading.
    fn begin(future: std::pin::Pin<&mut impl Future>) {
        assert!(future.poll(&mut Context::from_waker(Waker::noop())).is_pending());
    }

    #[tokio::test(start_paused = true)]
    async fn what_a_watch_does_not_fetch_is_dropped_and_read_again() {
        let (slots, memory) = (MemorySlots::default(), Arc::new(()));
        let read = || {
            let memory = memory.clone();
            async move { memory }
        };
        let (mut first, mut second) = (pin!(slots.run(read)), pin!(slots.run(read)));
        begin(first.as_mut());
        begin(second.as_mut());
        sleep(HOLD_MAX / 2).await;
        assert_eq!(Arc::strong_count(&memory), 1 + SLOTS_MAX, "both have read");
        let third = timeout(2 * HOLD_MAX, slots.run(read)).await;
        assert!(third.is_ok_and(|read| read.is_some()), "their slots are released");
        assert_eq!(Arc::strong_count(&memory), 1);
        assert!(first.await.is_some() && second.await.is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_read_is_waited_for_and_holds_up_no_other_watch() {
        let (slots, begun) = (MemorySlots::default(), AtomicUsize::new(0));
        let slow = || {
            begun.fetch_add(1, Ordering::Relaxed);
            sleep(10 * HOLD_MAX)
        };
        let quick = async {
            sleep(HOLD_MAX / 2).await;
            timeout(2 * HOLD_MAX, slots.run(|| async {})).await
        };
        let (first, second, quick) = tokio::join!(slots.run(slow), slots.run(slow), quick);
        assert!(quick.is_ok_and(|read| read.is_some()));
        assert!(first.is_some() && second.is_some());
        assert_eq!(begun.into_inner(), 2, "none was given up");
    }

    #[tokio::test(start_paused = true)]
    async fn a_slot_is_not_lost_to_a_watch_that_is_no_longer_polled() {
        let slots = MemorySlots::default();
        let mut taken = Vec::new();
        for _ in 0..SLOTS_MAX {
            taken.push(slots.take().await);
        }
        let mut uncollected = pin!(slots.take());
        begin(uncollected.as_mut());
        drop(taken.pop());
        // The release of that slot wakes the one that waits no longer.
        assert!(timeout(2 * RECHECK.peek(), slots.take()).await.is_ok(), "a slot is free");
    }

    #[tokio::test(start_paused = true)]
    async fn a_watch_that_waits_long_looks_seldom() {
        let slots = MemorySlots::default();
        let mut taken = Vec::new();
        for _ in 0..SLOTS_MAX {
            taken.push(slots.take().await);
        }
        let mut wait = pin!(slots.take());
        let mut looks = 0;
        let next = poll_fn(|context| {
            looks += 1;
            wait.as_mut().poll(context)
        });
        assert!(timeout(10 * HOLD_MAX, next).await.is_err());
        assert!(looks < 30, "{looks} looks in {:?}", 10 * HOLD_MAX);
    }
}
