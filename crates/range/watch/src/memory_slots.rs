//! Slots for watches that need much memory: few of them at a time copy a large revision, or read
//! long values.
//!
//! A watch is polled only while its client reads. A slot that was handed to one that waits could
//! therefore be lost for as long as the client does something else, and what it has read would stay
//! in memory. So a watch takes its slot itself, at a moment when it is polled, and what it does not
//! fetch soon is dropped, to be read again.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use holdfast_env::lock::Mutex;
use holdfast_runtime::request::contain;
use holdfast_runtime::{sleep, spawn, timeout};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot};

/// Number of slots.
const SLOTS_MAX: usize = 2;
/// Longest time for which work holds a slot, and longest time for which its result is kept. Both
/// take some milliseconds; a slow disk holds up only the watch that reads from it.
const HOLD_MAX: Duration = Duration::from_secs(1);
/// Time after which a watch looks for a free slot although it was not woken: the last one that was
/// released may have woken a watch that is not polled. It doubles each time, up to [`HOLD_MAX`],
/// because thousands of watches may wait.
const LOOK_AGAIN: Duration = Duration::from_millis(50);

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
    /// Does `work` in a slot and returns its result; `None` if it panicked. Cancel safe.
    ///
    /// The work is done again if this is not polled for a while once it is done.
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
            // It is never sent anything: dropping the other end is enough.
            let (_waits, has_left) = oneshot::channel::<()>();
            let kept = result.clone();
            spawn(contain(Box::pin(async move {
                tokio::select! {
                    () = do_in(slot, work, &kept, done) => {}
                    _ = has_left => {}
                }
                let left = kept.lock().take();
                drop(left);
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
        let mut pause = LOOK_AGAIN;
        loop {
            if let Ok(permit) = self.free.clone().try_acquire_owned() {
                return MemorySlot { permit: Some(permit), released: self.released.clone() };
            }
            let _ = timeout(pause, self.released.notified()).await;
            pause = HOLD_MAX.min(2 * pause);
        }
    }
}

/// Does `work`, and returns when its result may be dropped.
async fn do_in<T>(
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
    // A watch that has left does not fetch it.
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
        let mut left = pin!(slots.take());
        begin(left.as_mut());
        drop(taken.pop());
        // The release of that slot wakes the one that waits no longer.
        assert!(timeout(2 * LOOK_AGAIN, slots.take()).await.is_ok(), "a slot is free");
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
