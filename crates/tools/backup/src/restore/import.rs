//! The import pipeline of one range (shard) during a restore: a [`Batcher`] collects records into
//! batches, and a [`Sender`] sends them one after another.
//!
//! An interrupted restore must continue without repeating or skipping a record. So records have a
//! fixed order, in three *stages*: leases, keys, then etcd users. With each batch, the range stores
//! a *cursor*, the position of the last record, and it accepts only a batch that continues from
//! there. For example, a cursor at the key `m` *covers* all leases and the keys up to `m`, and a
//! new process continues after `m`. The cursor also holds a `digest` (a count and a hash) of the
//! leases and keys, by which the restore is verified.
//!
//! The *cut* is the point in time that is restored. A `FillResponse` is the range's response to a
//! batch, with its new cursor and revision.

use bytes::Bytes;
use holdfast_wire::v1::{FillResponse, ImportRequest, KeyVersion, SavedAuthRecord, SavedLease};
use prost::Message;
use tokio::sync::{Semaphore, SemaphorePermit, mpsc};

use super::cursor::{Cursor, Stage};
use super::target::{RangeClient, TargetRange, conflict};
use crate::Result;

/// The size of all batches that are queued or in flight.
pub(super) const QUEUED_BYTES_MAX: usize = 16 * 1024 * 1024;
/// The number of batches of one range that wait behind the one in flight.
const QUEUED_MAX: usize = 2;

/// The size at which a batch is sent. It can exceed `bytes` by one record.
#[derive(Clone, Copy, Debug)]
pub(super) struct BatchLimits {
    pub records: u64,
    pub bytes: usize,
}

/// The origin from which the remaining time of a key is counted.
#[derive(Clone, Copy, Debug)]
pub(super) enum TtlOrigin {
    /// The wall time of the cut, in milliseconds since the Unix epoch.
    Cut(u64),
    /// The time of the import.
    Import,
}

/// Packs the records of one range. They must come in the order of its cursor.
pub(super) struct Batcher<'a> {
    /// The range that receives the records.
    pub target: TargetRange,
    /// The cursor after the last record that was added, or else that of the range.
    pub cursor: Cursor,
    /// The number of keys since the last added record that are not restored, because their lease
    /// had expired or was revoked. The cursor includes this count only once it has passed them.
    /// Otherwise a process that continues at the cursor would count them twice.
    pub left_out: u64,
    request: ImportRequest,
    records: u64,
    bytes: usize,
    limits: BatchLimits,
    memory: &'a Semaphore,
    queue: mpsc::Sender<Batch<'a>>,
}

/// Sends the batches of one range.
pub(super) struct Sender<'a> {
    target: TargetRange,
    /// The last response of the range.
    state: FillResponse,
    queue: mpsc::Receiver<Batch<'a>>,
}

/// Records of one stage. The expiry of a key is the time that it had left at the cut.
struct Batch<'a> {
    request: ImportRequest,
    /// The cursor after the last record.
    end: Cursor,
    _memory: SemaphorePermit<'a>,
}

/// Returns both ends of the imports into a range that has responded with `state` and `cursor`.
pub(super) fn pipeline<'a>(
    target: TargetRange,
    (state, cursor): (FillResponse, Cursor),
    limits: BatchLimits,
    memory: &'a Semaphore,
) -> (Batcher<'a>, Sender<'a>) {
    let (queue, receiver) = mpsc::channel(QUEUED_MAX);
    let request = ImportRequest::default();
    let batcher = Batcher {
        target,
        cursor,
        left_out: 0,
        request,
        records: 0,
        bytes: 0,
        limits,
        memory,
        queue,
    };
    (batcher, Sender { target, state, queue: receiver })
}

impl Batcher<'_> {
    /// Adds a lease, unless the range has it.
    pub async fn lease(&mut self, lease: SavedLease) {
        let key = lease.id.to_be_bytes();
        if !self.cursor.covers(Stage::Leases, 0, &key) {
            self.cursor.digest.add_lease(&lease);
            self.advance(Stage::Leases, 0, Bytes::copy_from_slice(&key), lease.encoded_len());
            let owner = Bytes::copy_from_slice(&lease.owner);
            self.request.leases.push(SavedLease { owner, ..lease });
            self.flush_if_full().await;
        }
    }

    /// Adds a key, which the range must not have yet. Keys are ordered by `source`, and then by
    /// name. `source` identifies the key's shard in the backup, by the lowest key hash that it
    /// owns.
    pub async fn key(&mut self, source: u64, version: KeyVersion) {
        assert!(!self.cursor.covers(Stage::Keys, source, &version.key));
        self.cursor.digest.add_restored(&version);
        self.advance(Stage::Keys, source, version.key.clone(), version.encoded_len());
        self.request.versions.push(version);
        self.flush_if_full().await;
    }

    /// Adds a record of the users of an etcd keyspace, unless the range has it.
    pub async fn auth(&mut self, record: SavedAuthRecord) {
        if !self.cursor.covers(Stage::Auth, 0, &record.name) {
            self.advance(Stage::Auth, 0, record.name.clone(), record.encoded_len());
            self.request.auth.push(record);
            self.flush_if_full().await;
        }
    }

    /// Queues the records so far. This must end each stage.
    pub async fn flush(&mut self) {
        if self.records > 0 {
            self.queue().await;
        }
    }

    /// Queues the final cursor, which states that the range has all records, and returns it.
    pub async fn finish(mut self) -> Cursor {
        assert_eq!(self.records, 0, "the last stage was not flushed");
        if self.cursor.stage < Stage::Imported {
            self.cursor.left_out += self.left_out;
            let key = Bytes::new();
            self.cursor = Cursor { stage: Stage::Imported, source: 0, key, ..self.cursor };
            self.queue().await;
        }
        self.cursor
    }

    fn advance(&mut self, stage: Stage, source: u64, key: Bytes, bytes: usize) {
        self.cursor.stage = stage;
        self.cursor.source = source;
        self.cursor.key = key;
        self.cursor.records += 1;
        self.cursor.left_out += std::mem::take(&mut self.left_out);
        self.records += 1;
        self.bytes += bytes + size_of::<KeyVersion>();
    }

    async fn flush_if_full(&mut self) {
        if self.records >= self.limits.records || self.bytes >= self.limits.bytes {
            self.queue().await;
        }
    }

    async fn queue(&mut self) {
        let bytes = std::mem::take(&mut self.bytes).min(QUEUED_BYTES_MAX);
        self.records = 0;
        let _memory = self.memory.acquire_many(bytes as u32).await.expect("it is never closed");
        let request = std::mem::take(&mut self.request);
        // A sender stops early only with an error, and that cancels the batcher too.
        let _ = self.queue.send(Batch { request, end: self.cursor.clone(), _memory }).await;
        // The sender shares this task.
        holdfast_runtime::yield_now().await;
    }
}

impl Sender<'_> {
    /// Sends batches until the batcher is finished.
    pub async fn run(mut self, ranges: &dyn RangeClient, origin: TtlOrigin) -> Result<()> {
        while let Some(mut batch) = self.queue.recv().await {
            batch.request.range_id = self.target.id;
            batch.request.cursor = batch.end.encode();
            self.convert_ttls(&mut batch.request.versions, origin);
            // Another process may import the same records in other batches. Each round moves the
            // cursor past at least one record, in any process.
            while self.state.cursor < batch.request.cursor {
                let stored = self.target.cursor(&self.state, batch.end.restore)?;
                batch.keep_last(batch.end.records.saturating_sub(stored.records));
                let after = self.state.cursor.clone();
                let request = ImportRequest { after: after.clone(), ..batch.request.clone() };
                self.state = ranges.import(request).await?;
                self.target.cursor(&self.state, batch.end.restore)?;
                if self.state.cursor <= after {
                    return Err(conflict(format!("range {} ignored an import", self.target.id)));
                }
            }
        }
        Ok(())
    }

    /// Converts the times that keys had left into expiry times on the clock of the range.
    fn convert_ttls(&self, versions: &mut [KeyVersion], origin: TtlOrigin) {
        let clock_ms = self.state.header.as_ref().map_or(0, |header| header.clock_ms);
        let passed_ms = match origin {
            // A cut that seems to lie in the future must not make keys live longer.
            TtlOrigin::Cut(wall_ms) => self.state.wall_ms.saturating_sub(wall_ms),
            TtlOrigin::Import => 0,
        };
        for version in versions.iter_mut().filter(|version| version.expires_at_ms != 0) {
            // An expired key is imported too, so that the digest does not depend on when the
            // restore runs. No client can read it.
            let end_ms = clock_ms.saturating_add(version.expires_at_ms).saturating_sub(passed_ms);
            version.expires_at_ms = end_ms.max(1);
        }
    }
}

impl Batch<'_> {
    fn keep_last(&mut self, count: u64) {
        fn keep<T>(records: &mut Vec<T>, count: u64) {
            records.drain(..(records.len() as u64).saturating_sub(count) as usize);
        }
        keep(&mut self.request.leases, count);
        keep(&mut self.request.versions, count);
        keep(&mut self.request.auth, count);
    }
}
