//! The checkpoints of a connection, which keep a long transfer from occupying its reactor.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use super::{Account, is_reactor_shared, poll_checkpoint};
use crate::yield_now;

/// Bytes that a connection reads or writes between two checkpoints.
const CHECKPOINT_BYTES: usize = 128 << 10;

/// The progress of one direction of a connection towards its next checkpoint.
#[derive(Debug, Default)]
pub(crate) struct Transfers {
    unchecked_bytes: usize,
    /// Set while this direction is paused.
    pause: Option<Arc<Pause>>,
}

/// A waker that records the end of a yield.
#[derive(Debug, Default)]
struct Pause {
    is_over: AtomicBool,
}

impl Transfers {
    /// Returns [`CHECKPOINT_BYTES`], or half of it while keyspaces share the reactor.
    pub(crate) fn checkpoint_bytes() -> usize {
        if is_reactor_shared() { CHECKPOINT_BYTES / 2 } else { CHECKPOINT_BYTES }
    }

    /// Counts bytes that were read or written.
    pub(crate) fn add(&mut self, bytes: usize) {
        self.unchecked_bytes += bytes;
    }

    /// Polls a checkpoint if one is due. A connection without an account carries the data of all
    /// keyspaces. If several use the reactor, it pauses until the reactor has polled its sockets.
    pub(crate) fn poll_checkpoint(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if self.unchecked_bytes >= Self::checkpoint_bytes() {
            self.unchecked_bytes = 0;
            if Account::current().is_some() || !is_reactor_shared() {
                return poll_checkpoint(context);
            }
            // A plain yield would end as soon as one of the connection's streams wakes its task.
            let waker = Waker::from(self.pause.insert(Arc::default()).clone());
            let _ = poll_yield(&mut Context::from_waker(&waker));
        }
        self.pause.take_if(|pause| pause.is_over.load(Ordering::Relaxed));
        if self.pause.is_some() { poll_yield(context) } else { Poll::Ready(()) }
    }
}

impl Wake for Pause {
    fn wake(self: Arc<Self>) {
        self.is_over.store(true, Ordering::Relaxed);
    }
}

/// The first poll of a yield schedules the wake-up, so the future need not be kept.
fn poll_yield(context: &mut Context<'_>) -> Poll<()> {
    pin!(yield_now()).poll(context)
}
