//! Measures the progress of the snapshots that this replica sends, for status reports and to detect
//! a stalled transfer.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use holdfast_env::Clock;
use holdfast_env::lock::Mutex;
use holdfast_model::ReplicaId;
use holdfast_wire::peer::v1 as peer;

use crate::peers::SnapshotSource;

/// The progress of a snapshot that is being sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SnapshotProgress {
    /// Bytes sent, including those that the receiver had from an earlier transfer.
    pub sent_bytes: u64,
    /// Bytes of the whole snapshot.
    pub total_bytes: u64,
    /// Average rate of this transfer.
    pub bytes_per_second: u64,
}

/// A snapshot in progress.
#[derive(Debug)]
pub(crate) struct SnapshotTransfer {
    total_bytes: u64,
    /// Time at which it began, monotonic.
    began: Duration,
    /// Bytes that the receiver had before that.
    staged_bytes: AtomicU64,
    /// Bytes read for the receiver since then.
    sent_bytes: AtomicU64,
}

impl SnapshotTransfer {
    /// Returns the bytes that were sent, or that the receiver had before.
    pub(crate) fn reached_bytes(&self) -> u64 {
        let sent = self.sent_bytes.load(Ordering::Relaxed);
        self.staged_bytes.load(Ordering::Relaxed).saturating_add(sent).min(self.total_bytes)
    }

    fn progress(&self, now: Duration) -> SnapshotProgress {
        let sent = self.sent_bytes.load(Ordering::Relaxed);
        let elapsed = now.saturating_sub(self.began).as_millis();
        let elapsed_ms = u64::try_from(elapsed).unwrap_or(u64::MAX);
        SnapshotProgress {
            sent_bytes: self.reached_bytes(),
            total_bytes: self.total_bytes,
            bytes_per_second: sent.saturating_mul(1_000).checked_div(elapsed_ms).unwrap_or(0),
        }
    }
}

/// The snapshots in progress, by receiver: one at most for each.
#[derive(Debug)]
pub(crate) struct SnapshotTransfers {
    clock: Arc<dyn Clock>,
    by_receiver: Mutex<BTreeMap<ReplicaId, Weak<SnapshotTransfer>>>,
}

impl SnapshotTransfers {
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Self {
        Self { clock, by_receiver: Mutex::default() }
    }

    /// Begins a transfer of `total_bytes` to the replica `to`. It lasts until the result is
    /// dropped.
    pub(crate) fn begin(&self, to: ReplicaId, total_bytes: u64) -> Arc<SnapshotTransfer> {
        let staged_bytes = AtomicU64::new(0);
        let sent_bytes = AtomicU64::new(0);
        let began = self.clock.monotonic();
        let transfer = Arc::new(SnapshotTransfer { total_bytes, began, staged_bytes, sent_bytes });
        let mut transfers = self.by_receiver.lock();
        transfers.retain(|_, transfer| transfer.strong_count() > 0);
        transfers.insert(to, Arc::downgrade(&transfer));
        transfer
    }

    /// Returns the progress of the transfers in progress, by receiver.
    pub(crate) fn progress(&self) -> BTreeMap<ReplicaId, SnapshotProgress> {
        let now = self.clock.monotonic();
        let transfers = self.by_receiver.lock();
        let progress = |(to, transfer): (&ReplicaId, &Weak<SnapshotTransfer>)| {
            Some((*to, transfer.upgrade()?.progress(now)))
        };
        transfers.iter().filter_map(progress).collect()
    }
}

/// Counts what is taken from `source` as sent by `transfer`.
pub(crate) fn counted(
    source: Box<dyn SnapshotSource>,
    transfer: &Arc<SnapshotTransfer>,
) -> Box<dyn SnapshotSource> {
    Box::new(CountingSource { source, transfer: Arc::downgrade(transfer) })
}

struct CountingSource {
    source: Box<dyn SnapshotSource>,
    /// Weak, because a disk that hangs may keep the source long after the transfer was given up.
    transfer: Weak<SnapshotTransfer>,
}

impl SnapshotSource for CountingSource {
    fn resume(&mut self, staged: Vec<peer::StagedFile>) {
        if let Some(transfer) = self.transfer.upgrade() {
            let bytes = staged.iter().map(|file| file.bytes).fold(0, u64::saturating_add);
            transfer.staged_bytes.store(bytes, Ordering::Relaxed);
        }
        self.source.resume(staged);
    }

    fn next_chunk(&mut self, bytes_max: usize) -> io::Result<Option<peer::SnapshotData>> {
        let chunk = self.source.next_chunk(bytes_max)?;
        if let (Some(chunk), Some(transfer)) = (&chunk, self.transfer.upgrade()) {
            transfer.sent_bytes.fetch_add(chunk.bytes.len() as u64, Ordering::Relaxed);
        }
        Ok(chunk)
    }
}

#[cfg(test)]
mod tests {
    use holdfast_env::sim::{SimClock, SimTime};

    use super::*;

    /// A source without end.
    struct Endless;

    impl SnapshotSource for Endless {
        fn resume(&mut self, _: Vec<peer::StagedFile>) {}

        fn next_chunk(&mut self, bytes_max: usize) -> io::Result<Option<peer::SnapshotData>> {
            let bytes = vec![0_u8; bytes_max].into();
            Ok(Some(peer::SnapshotData { bytes, ..<_>::default() }))
        }
    }

    #[test]
    fn the_rate_counts_what_this_transfer_has_sent_and_its_end_leaves_nothing() {
        let time = SimTime::new();
        let transfers = SnapshotTransfers::new(Arc::new(SimClock::new(time.clone())));
        let transfer = transfers.begin(ReplicaId(7), 1_000);
        let mut source = counted(Box::new(Endless), &transfer);
        source.resume(vec![peer::StagedFile { file: "a".into(), bytes: 400 }]);
        source.next_chunk(100).unwrap();
        time.advance(Duration::from_secs(2));
        let expected =
            SnapshotProgress { sent_bytes: 500, total_bytes: 1_000, bytes_per_second: 50 };
        assert_eq!(transfers.progress(), [(ReplicaId(7), expected)].into());
        drop(transfer);
        assert!(transfers.progress().is_empty(), "the source is still there");
        source.next_chunk(100).unwrap();
        let _next = transfers.begin(ReplicaId(8), 1_000);
        assert_eq!(transfers.by_receiver.lock().len(), 1);
    }
}
