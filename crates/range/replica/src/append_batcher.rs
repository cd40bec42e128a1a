//! Batches the wake-ups between a reactor and the journal's writer, in both directions.
//!
//! A *reactor* is a thread that runs many replicas. The *journal* is the log that all replicas of
//! the node share; a thread of its own writes and syncs it.
//!
//! **Appends.** A reactor appends entries of many ranges in one pass over its tasks. If the first
//! append woke the writer, it would get a sync of its own, and the others would wait for the next
//! one. So the writer is woken at the end of the pass, unless it has been idle for some
//! milliseconds.
//!
//! **Completions.** One sync makes entries of many ranges durable. If they were reported one by
//! one, each would wake its reactor, and the acknowledgements to their leaders would be sent one by
//! one too. So completions are collected until the end of the sync, and each reactor then processes
//! its own together.

use std::sync::{Arc, Weak};

use holdfast_env::lock::Mutex;
use holdfast_journal::{DurableCallback, Entry, GroupId, Journal};
use holdfast_runtime::{Handle, spawn_on, yield_now};
use openraft::storage::IOFlushed;
use smallvec::SmallVec;
use tokio::sync::mpsc;

use crate::raft::types::TypeConfig;

/// The batching of appends for all replicas of one reactor. Clones share it.
#[derive(Clone)]
pub struct AppendBatcher(Option<Arc<Batcher>>);

struct Batcher {
    reactor: Handle,
    /// Signals that appends are *held*: queued in the journal without waking its writer. The
    /// receiving task *releases* them, by waking the writer, and exits when this is dropped.
    held: mpsc::Sender<()>,
    /// Appends that are durable since the last sync. A lock, since the journal has a thread of its
    /// own.
    durable: Mutex<SmallVec<[IOFlushed<TypeConfig>; 1]>>,
}

impl AppendBatcher {
    /// Returns one for each of `reactors`, in their order. Must be called once for a journal.
    ///
    /// # Panics
    /// On a second call.
    pub fn on(journal: &Arc<Journal>, reactors: impl IntoIterator<Item = Handle>) -> Vec<Self> {
        let batcher = |reactor| Arc::new(Batcher::new(reactor, Arc::downgrade(journal)));
        let batchers: Vec<_> = reactors.into_iter().map(batcher).collect();
        let handles = batchers.iter().cloned().map(|batcher| Self(Some(batcher))).collect();
        journal.set_synced(move || batchers.iter().for_each(|batcher| batcher.complete_appends()));
        handles
    }

    /// Returns one that has no reactor and waits for no other append.
    #[cfg(test)]
    pub(crate) fn at_once() -> Self {
        Self(None)
    }

    /// Queues entries in the journal, and wakes its writer at the end of this pass of the reactor.
    /// Must be called on the reactor.
    pub(crate) fn append(
        &self,
        journal: &Journal,
        group: GroupId,
        entries: &[Entry],
        done: &mut Option<DurableCallback>,
    ) -> holdfast_journal::Result<()> {
        journal.append_deferring_wake(group, entries, done)?;
        match &self.0 {
            // If the channel is full, the writer is about to be woken already.
            Some(batcher) => drop(batcher.held.try_send(())),
            None => journal.release(),
        }
        Ok(())
    }

    /// Notifies openraft that an append is durable. Must be called by the journal.
    pub(crate) fn add(&self, append: IOFlushed<TypeConfig>) {
        match &self.0 {
            Some(batcher) => batcher.durable.lock().push(append),
            None => append.io_completed(Ok(())),
        }
    }
}

impl Batcher {
    fn new(reactor: Handle, journal: Weak<Journal>) -> Self {
        let (held, passes) = mpsc::channel(1);
        spawn_on(&reactor, release_after(passes, journal));
        Self { reactor, held, durable: Mutex::default() }
    }

    fn complete_appends(&self) {
        let mut durable = std::mem::take(&mut *self.durable.lock());
        if durable.len() <= 1 {
            // The reactor wakes up once in any case. openraft takes completions in any order.
            durable.pop().into_iter().for_each(|append| append.io_completed(Ok(())));
            return;
        }
        spawn_on(&self.reactor, async move {
            durable.into_iter().for_each(|append| append.io_completed(Ok(())));
        });
    }
}

/// Wakes the journal's writer at the end of each pass of the reactor that has appended.
async fn release_after(mut passes: mpsc::Receiver<()>, journal: Weak<Journal>) {
    while passes.recv().await.is_some() {
        yield_now().await;
        // One wake-up also covers the appends since the first one.
        let _ = passes.try_recv();
        journal.upgrade().inspect(|journal| journal.release());
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::atomic::{AtomicU64, Ordering};

    use bytes::Bytes;
    use holdfast_env::sim::{SimClock, SimDisk, SimEntropy};
    use holdfast_journal::{JournalOptions, LogPosition, Step};
    use holdfast_model::{RangeId, ReplicaId};
    use openraft::async_runtime::Oneshot;
    use openraft_rt_tokio::TokioOneshot;

    use super::*;

    #[tokio::test]
    async fn appends_are_reported_together_once_their_sync_has_ended() {
        let batcher = Arc::new(Batcher::new(Handle::current(), Weak::new()));
        let appends = AppendBatcher(Some(batcher.clone()));
        let mut reported = [(); 2].map(|()| {
            let (sender, reported) = TokioOneshot::channel();
            appends.add(IOFlushed::signal(sender));
            reported
        });
        holdfast_runtime::yield_now().await;
        assert!(reported.iter_mut().all(|one| one.try_recv().is_err()));
        batcher.complete_appends();
        for one in reported {
            assert!(one.await.is_ok_and(|result| result.is_ok()));
        }
    }

    #[tokio::test]
    async fn the_appends_of_each_turn_wake_the_writer_once_after_the_turn() {
        let (disk, entropy) = (Arc::new(SimDisk::new()), Arc::new(SimEntropy::new(1)));
        let options = JournalOptions {
            segment_bytes: 32 << 10,
            limit_bytes: 16 * (32 << 10),
            queue_bytes_max: 16 << 10,
            retention_group_bytes: 16 << 10,
            ..JournalOptions::default()
        };
        let clock = Arc::new(SimClock::default());
        let (journal, mut writer, _) =
            Journal::open(disk, entropy, clock, Path::new("/journal"), options).unwrap();
        let groups = [1, 2].map(|n| GroupId { range: RangeId(n), replica: ReplicaId(1) });
        for group in groups {
            journal.create_group(group, Bytes::new(), Box::new(drop)).unwrap();
        }
        let wakes = Arc::new(AtomicU64::new(0));
        let counter = wakes.clone();
        journal.set_wake(move || {
            counter.fetch_add(1, Ordering::Relaxed);
        });
        let appends = AppendBatcher(Some(Arc::new(Batcher::new(
            Handle::current(),
            Arc::downgrade(&journal),
        ))));
        for index in 0..3 {
            while !matches!(writer.step().unwrap(), Step::Idle { .. }) {}
            wakes.store(0, Ordering::Relaxed);
            let (appends, journal, seen) = (appends.clone(), journal.clone(), wakes.clone());
            let append = move |group| {
                let position = LogPosition { index, ..LogPosition::default() };
                let entries = vec![Entry { position, payload: Bytes::from("entry") }];
                appends.append(&journal, group, &entries, &mut Some(Box::new(drop))).unwrap();
                seen.load(Ordering::Relaxed)
            };
            assert_eq!(append(groups[0]), 0);
            let later_in_the_turn = holdfast_runtime::spawn(async move { append(groups[1]) });
            assert_eq!(later_in_the_turn.await.unwrap(), 0);
            for _ in 0..4 {
                yield_now().await;
            }
            assert_eq!(wakes.load(Ordering::Relaxed), 1);
        }
    }

    #[tokio::test]
    async fn the_task_of_a_lane_ends_with_it() {
        let batcher = Batcher::new(Handle::current(), Weak::new());
        let tasks = || Handle::current().metrics().num_alive_tasks();
        yield_now().await;
        assert_eq!(tasks(), 1);
        drop(batcher);
        yield_now().await;
        assert_eq!(tasks(), 0);
    }

    #[tokio::test]
    async fn an_append_that_is_alone_needs_no_turn_of_its_reactor() {
        let batcher = Arc::new(Batcher::new(Handle::current(), Weak::new()));
        let (sender, mut reported) = TokioOneshot::channel();
        AppendBatcher(Some(batcher.clone())).add(IOFlushed::signal(sender));
        batcher.complete_appends();
        assert!(reported.try_recv().is_ok_and(|result| result.is_ok()));
    }
}
