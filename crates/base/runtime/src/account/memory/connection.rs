//! The memory of one client connection: its open streams, and whether its client still reads.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::time::Duration;

use holdfast_env::lock::Mutex;
use tokio::sync::Notify;

use super::{Account, Charge, Holder, Holdings, MemoryPool, OverShare, POOLS};
use crate::sleep;

/// The memory of an open HTTP/2 stream, with its task, its buffers and a small response.
const STREAM_BYTES: usize = 8 * 1024;
/// Streams that are charged together, so that few requests touch the counters of the node. As many
/// are free, so that every connection can make progress.
const STREAMS_PER_BLOCK: usize = 16;
/// The expected size of a response on a connection that has had none.
pub(super) const FIRST_ESTIMATE_BYTES: usize = 256 * 1024;
/// The interval at which a connection with unwritten responses is checked for progress.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Checks without progress after which a connection is stalled. Together they are shorter than the
/// default deadline of the requests that wait for its memory.
const STALLED_CHECKS: u32 = 4;
/// The written bytes that count as progress; pings and small responses do not.
const PROGRESS_BYTES_MIN: u64 = 16 * 1024;

/// The memory of one connection. Clones share it.
#[derive(Clone, Debug)]
pub struct ConnectionMemory(Arc<Connection>);

#[derive(Debug, Default)]
struct Connection {
    holdings: Arc<Holdings>,
    /// The streams of watches, and those of other requests. A lock, since they end on any thread.
    watches: Mutex<OpenStreams>,
    requests: Mutex<OpenStreams>,
    /// The size of its recent responses in each pool.
    estimates: [AtomicUsize; POOLS],
    begun_requests: AtomicU64,
    written_bytes: AtomicU64,
    /// The frames that are not small and have not been written.
    unwritten_frames: AtomicUsize,
    /// Notified when there is such a frame again.
    has_unwritten: Notify,
    /// The keyspace of the last such frame.
    account: Mutex<Option<Account>>,
}

#[derive(Debug, Default)]
struct OpenStreams {
    count: usize,
    charged_blocks: usize,
    charge: Option<Charge>,
}

impl Default for ConnectionMemory {
    fn default() -> Self {
        let estimates = [FIRST_ESTIMATE_BYTES; POOLS].map(AtomicUsize::new);
        Self(Arc::new(Connection { estimates, ..Connection::default() }))
    }
}

impl ConnectionMemory {
    /// Records that the socket has accepted `bytes`.
    pub fn record_written(&self, bytes: usize) {
        self.0.written_bytes.fetch_add(bytes as u64, Relaxed);
    }

    /// Returns the number of its requests so far, including those that were refused.
    pub fn requests(&self) -> u64 {
        self.0.begun_requests.load(Relaxed)
    }

    /// Completes when the client has stopped reading, and other connections wait for the memory of
    /// its responses. The caller must then close the connection, which alone frees that memory.
    pub async fn until_stalled(&self) {
        let (mut written_before, mut checks) = (0, 0);
        loop {
            while self.0.unwritten_frames.load(Relaxed) == 0 {
                self.0.has_unwritten.notified().await;
                checks = 0;
            }
            sleep(CHECK_INTERVAL).await;
            let written = self.0.written_bytes.load(Relaxed);
            let is_drained = self.0.unwritten_frames.load(Relaxed) == 0;
            checks += 1;
            if is_drained || written - written_before >= PROGRESS_BYTES_MIN {
                (written_before, checks) = (written, 0);
            }
            if checks >= STALLED_CHECKS && self.blocks_others() {
                return;
            }
        }
    }

    fn blocks_others(&self) -> bool {
        let Some(account) = self.0.account.lock().clone() else { return false };
        [MemoryPool::Responses, MemoryPool::Events, MemoryPool::Pages, MemoryPool::Assembly]
            .into_iter()
            .any(|pool| self.charge(account.clone(), pool).holder.blocks_others())
    }

    /// Returns an empty charge of this connection.
    pub(super) fn charge(&self, account: Account, pool: MemoryPool) -> Charge {
        let connection = Some(self.0.holdings.clone());
        Charge { holder: Holder { account, connection, pool }, bytes: 0 }
    }

    /// Counts a stream in `pool`, for the account of the calling task.
    pub(super) fn open_stream(&self, pool: MemoryPool) -> Result<(), OverShare> {
        self.0.begun_requests.fetch_add(1, Relaxed);
        let mut streams = self.streams(pool).lock();
        if streams.count == (streams.charged_blocks + 1) * STREAMS_PER_BLOCK {
            if let Some(account) = Account::current() {
                let empty = || self.charge(account.clone(), pool);
                let charge = streams.charge.get_or_insert_with(empty);
                charge.move_to(&account);
                charge.try_grow(STREAMS_PER_BLOCK * STREAM_BYTES)?;
            }
            streams.charged_blocks += 1;
        }
        streams.count += 1;
        Ok(())
    }

    pub(super) fn close_stream(&self, pool: MemoryPool) {
        let mut streams = self.streams(pool).lock();
        streams.count -= 1;
        // Half a block stays unused, so that a steady load does not charge and release it in turn.
        if streams.count + STREAMS_PER_BLOCK / 2 <= streams.charged_blocks * STREAMS_PER_BLOCK {
            streams.charged_blocks -= 1;
            let bytes = streams.charged_blocks * STREAMS_PER_BLOCK * STREAM_BYTES;
            streams.charge.iter_mut().for_each(|charge| charge.resize(bytes));
            streams.charge.take_if(|_| bytes == 0);
        }
    }

    /// Moves the streams of watches to `account`. They were opened before it was known.
    pub(super) fn assign_watches(&self, account: &Account) {
        self.0.watches.lock().charge.iter_mut().for_each(|charge| charge.move_to(account));
    }

    fn streams(&self, pool: MemoryPool) -> &Mutex<OpenStreams> {
        if pool == MemoryPool::Watches { &self.0.watches } else { &self.0.requests }
    }

    /// Returns the expected size of a response in `pool`.
    pub(super) fn estimate(&self, pool: MemoryPool) -> usize {
        self.0.estimates[pool as usize].load(Relaxed)
    }

    /// Records the size of a response. The estimate rises at once, and falls gradually.
    pub(super) fn record_response(&self, pool: MemoryPool, bytes: usize) {
        let estimate = self.estimate(pool);
        self.0.estimates[pool as usize].store(bytes.max(estimate - estimate / 8), Relaxed);
    }

    /// Counts a frame of `account` that is not small, until [`Self::end_frame`].
    pub(super) fn begin_frame(&self, account: Option<Account>) {
        *self.0.account.lock() = account;
        if self.0.unwritten_frames.fetch_add(1, Relaxed) == 0 {
            self.0.has_unwritten.notify_one();
        }
    }

    pub(super) fn end_frame(&self) {
        self.0.unwritten_frames.fetch_sub(1, Relaxed);
    }
}
