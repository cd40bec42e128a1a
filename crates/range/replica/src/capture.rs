//! Captures the applied state right after a chosen entry, so that the consistency check can compare
//! its digest with those of the other replicas.
//!
//! Each replica groups entries into apply batches in its own way. The entry must therefore be
//! chosen before it is applied, so that its batch can end with it. The captured state is a
//! [`Digester`], a snapshot of the storage engine from which the digest is computed.

use std::sync::atomic::{AtomicU64, Ordering};

use holdfast_env::lock::Mutex;
use holdfast_kv::Digester;
use holdfast_model::LogIndex;
use holdfast_runtime::BoxFuture;
use tokio::sync::oneshot;

use crate::replica::Replica;

/// The requested capture; at most one at a time.
#[derive(Default)]
pub(crate) struct Captures {
    /// Index of the wanted entry, so that apply need not take the lock; 0 = none is wanted.
    wanted: AtomicU64,
    caller: Mutex<Option<(u64, oneshot::Sender<Digester>)>>,
}

impl Captures {
    fn want(&self, index: u64) -> oneshot::Receiver<Digester> {
        let (sender, receiver) = oneshot::channel();
        let mut caller = self.caller.lock();
        *caller = Some((index, sender));
        self.wanted.store(index, Ordering::Release);
        receiver
    }

    /// Whether a batch has to end with the entry at `index`. Cost: one atomic load.
    pub(crate) fn end_batch(&self, index: u64) -> bool {
        index > 0 && self.wanted.load(Ordering::Acquire) == index
    }

    /// Notes that everything up to `index` is applied, and nothing after it. If that is the wanted
    /// entry, the caller gets what `capture` returns. Cost: one atomic load if nothing is wanted.
    pub(crate) fn applied(&self, index: u64, capture: impl FnOnce() -> Option<Digester>) {
        let wanted = self.wanted.load(Ordering::Acquire);
        if wanted == 0 || wanted > index {
            return;
        }
        // If the entry was skipped, dropping the sender notifies the caller.
        if let Some((wanted, caller)) = self.take(index)
            && wanted == index
            && !caller.is_closed()
            && let Some(digester) = capture()
        {
            // The caller may have left meanwhile.
            let _ = caller.send(digester);
        }
    }

    /// Removes the caller that waits for `index` or an earlier entry.
    fn take(&self, index: u64) -> Option<(u64, oneshot::Sender<Digester>)> {
        let mut caller = self.caller.lock();
        let taken = caller.take_if(|(wanted, _)| *wanted <= index);
        if taken.is_some() {
            self.wanted.store(0, Ordering::Release);
        }
        taken
    }
}

impl Replica {
    /// Requests the applied state right after the entry at `index`; an earlier request is
    /// cancelled. `None` if that entry is applied already. The result waits for the entry; it is
    /// `None` if the replica has installed a snapshot since the request: then the state may be a
    /// copy of another replica's.
    pub fn capture(&self, index: LogIndex) -> Option<BoxFuture<'static, Option<Digester>>> {
        let progress = self.inner.progress.clone();
        let installed = self.snapshots_installed();
        // In this order, so that the entry is not applied in between without being noticed.
        let captured = progress.captures.want(index.0);
        let is_passed = *progress.applied.borrow() >= index.0;
        if is_passed {
            return None;
        }
        Some(Box::pin(async move {
            let digester = captured.await.ok()?;
            let is_own = progress.snapshots_installed.load(Ordering::Acquire) == installed;
            is_own.then_some(digester)
        }))
    }

    /// Returns the number of snapshots that this replica has installed since it was opened: each
    /// made its data a copy of another replica's.
    pub fn snapshots_installed(&self) -> u64 {
        self.inner.progress.snapshots_installed.load(Ordering::Acquire)
    }

    /// Sets whether the content of this replica is known to differ from that of the others. It then
    /// votes and follows its leader as before, but serves no reads and sends no snapshots; if it
    /// leads, the caller has to transfer the leadership.
    pub fn distrust(&self, is_distrusted: bool) {
        self.inner.leadership.note_distrusted(is_distrusted);
    }

    /// Whether this replica must serve no client: its content is known to differ from that of the
    /// others, and it does not lead. Cost: two atomic loads.
    pub fn is_distrusted(&self) -> bool {
        self.inner.leadership.is_distrusted() && !self.is_leader()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_state_after_the_wanted_entry_is_captured() {
        let captures = Captures::default();
        let unexpected = || -> Option<Digester> { panic!("nothing is captured") };
        captures.applied(3, unexpected);
        let mut passed = captures.want(7);
        assert!(!captures.end_batch(6) && captures.end_batch(7));
        captures.applied(6, unexpected);
        assert!(passed.try_recv().is_err_and(|error| error == oneshot::error::TryRecvError::Empty));
        captures.applied(8, unexpected);
        assert!(passed.try_recv().is_err_and(|error| error != oneshot::error::TryRecvError::Empty));
        drop(captures.want(9));
        captures.applied(9, unexpected);
        let mut captured = captures.want(10);
        let mut is_asked = false;
        captures.applied(10, || {
            is_asked = true;
            None
        });
        assert!(is_asked && captured.try_recv().is_err());
        assert!(!captures.end_batch(10), "once is enough");
    }
}
