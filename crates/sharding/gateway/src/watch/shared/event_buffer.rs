//! [`EventBuffer`]: a short log of one range's (shard's) recent events, which many watches share.
//!
//! If 1,000 clients watch the same keys with the same options, the node should read each event only
//! once. So one task appends to the log from the *source*, the range's event stream, and each watch
//! is a *reader* with its own position in the log.
//!
//! A slow reader must not hold up the others. For example, readers A and B are at revision 40, and
//! B's client stops reading. The buffer follows A, and eventually evicts revision 41. B must then
//! leave, and continue in another buffer that starts at 41. The buffer pauses only if even its
//! fastest reader has 32 KiB unread.
//!
//! A *progress report* is a response without events, which tells a reader that it has everything up
//! to a revision. A buffer with more than 16 readers lets the reports that no reader has requested
//! be delayed and combined.
//!
//! A `Header` is the metadata of a response. That of a buffer has the revision up to which its log
//! is complete. A *token* is the position from which a client resumes a watch.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use holdfast_kv::RevisionEvents;
use holdfast_model::Revision;
use tokio::sync::{OwnedSemaphorePermit, watch};

use crate::topology::RangeSpan;
use crate::types::{ApiError, Header};
use crate::watch::range_watcher::{BATCH_BYTES, BATCH_REVISIONS_MAX};
use crate::watch_budget::WatchCharge;

/// Bytes that the fastest reader may leave unread before the buffer pauses.
const AHEAD_BYTES_MAX: usize = 32 << 10;
/// Bytes of delivered events that are kept per reader, for watches that begin with a recent token.
const HISTORY_BYTES_PER_READER: usize = 128;
/// Revisions that a joining reader may have to wait for while the buffer catches up.
const SKIPPED_REVISIONS_MAX: u64 = 256;
/// Maximum number of readers that get each progress report as a separate response.
const REPORTED_READERS_MAX: usize = 16;

/// A revision in the log.
pub(super) struct BufferedRevision {
    pub events: Arc<RevisionEvents>,
    pub bytes: usize,
    /// Reserves its bytes in the memory limit that all buffers of the node share. `None` if that
    /// limit is reached, so that the revision cannot be kept for slow readers.
    pub permit: Option<OwnedSemaphorePermit>,
    /// Its share of the node's memory budget for watches, which is returned on drop.
    pub _charge: WatchCharge,
}

/// One watch in one buffer.
#[derive(Clone, Copy, Default)]
pub(super) struct Reader {
    /// The revision up to which nothing is left to deliver.
    pub position: Revision,
    /// The revision that a requested progress report has to reach.
    pub requested_progress: Option<Revision>,
    /// Whether the range has reported progress, or the lack of a leader, since the last read.
    pub has_report: bool,
    /// Whether the buffer is in the watch's queue of buffers to poll.
    pub is_queued: bool,
}

/// The reason why a reader cannot stay in a buffer.
#[derive(Clone)]
pub(super) enum LeaveReason {
    /// Its position was evicted, so it needs another buffer of the same range and span.
    Evicted,
    /// The range has split into these ranges.
    Split(Vec<RangeSpan>),
    Failed(ApiError),
}

/// The result of polling a buffer for one reader.
pub(super) enum ReadResult {
    Events {
        header: Header,
        revisions: Vec<Arc<RevisionEvents>>,
        bytes: usize,
    },
    /// With `may_wait`, the report can be delayed and combined with those of other ranges.
    Progress {
        header: Header,
        may_wait: bool,
    },
    Leaderless(ApiError),
    /// The reader has been removed from the buffer.
    Left(Reader, LeaveReason),
}

/// One source and its readers. Dropping it stops the task that fills it.
pub(super) struct EventBuffer {
    /// The range, with its *span*: the interval of key hashes that it owns.
    pub range_span: RangeSpan,
    /// The log has all events after this revision, up to that of `header`.
    evicted_up_to: Revision,
    pub header: Header,
    log: VecDeque<BufferedRevision>,
    bytes: usize,
    pub readers: BTreeMap<u64, Reader>,
    /// The highest position of a reader.
    fastest: Revision,
    /// The readers that have not read the last revision yet.
    lagging: usize,
    /// Whether a source has ever been opened for it, and has filled in `header`.
    pub is_open: bool,
    /// Whether the range is known to have reached the revision of `header`. It may not have,
    /// because a watch can ask to begin at a future revision.
    pub is_revision_confirmed: bool,
    /// Whether the source has delivered all past events (its *backlog*), and now delivers live
    /// ones.
    pub is_caught_up: bool,
    /// Whether the task has stopped reading the source until a reader catches up.
    pub is_paused: bool,
    /// The error to report while the range has no leader.
    pub leaderless: Option<ApiError>,
    /// The reason why all readers must leave, once there is one.
    pub end: Option<LeaveReason>,
    /// The highest revision that a progress report was requested for.
    pub requested_revision: Revision,
    /// Requests a progress report from the source.
    pub progress_requests: watch::Sender<u64>,
    /// Signals the end of a pause.
    pub resumes: watch::Sender<()>,
}

impl EventBuffer {
    /// An empty buffer that continues after the revision of `header`.
    pub fn new(range_span: RangeSpan, header: Header) -> Self {
        Self {
            range_span,
            evicted_up_to: header.revision,
            header,
            log: VecDeque::new(),
            bytes: 0,
            readers: BTreeMap::new(),
            fastest: header.revision,
            lagging: 0,
            is_open: false,
            is_revision_confirmed: false,
            is_caught_up: false,
            is_paused: false,
            leaderless: None,
            end: None,
            requested_revision: Revision(0),
            progress_requests: watch::Sender::new(0),
            resumes: watch::Sender::new(()),
        }
    }

    pub fn is_healthy(&self) -> bool {
        self.is_open && self.end.is_none() && self.leaderless.is_none()
    }

    pub fn has_many_readers(&self) -> bool {
        self.readers.len() > REPORTED_READERS_MAX
    }

    /// Whether a reader at `position` misses nothing here, and does not wait for others' backlog.
    pub fn admits(&self, position: Revision) -> bool {
        let skipped = position.0.saturating_sub(self.header.revision.0);
        self.end.is_none()
            && self.evicted_up_to <= position
            && (self.is_caught_up || skipped <= SKIPPED_REVISIONS_MAX)
    }

    pub fn add(&mut self, id: u64, reader: Reader) {
        self.readers.insert(id, reader);
        self.note_position(reader.position);
    }

    /// Requests a progress report of at least `revision`, unless the buffer can give one already.
    pub fn request_progress(&mut self, revision: Revision) {
        self.requested_revision = self.requested_revision.max(revision);
        if !self.is_caught_up || self.header.revision < self.requested_revision {
            self.progress_requests.send_modify(|count| *count += 1);
        }
    }

    /// Records an item of the source. At most `bytes_max` stay for readers that are behind.
    pub fn append(&mut self, header: Header, revisions: Vec<BufferedRevision>, bytes_max: usize) {
        let lacks_memory = revisions.iter().any(|logged| logged.permit.is_none());
        if let Some(first) = revisions.first() {
            // A reader that is evicted later must not need history in which it has no events.
            let last = self.log.back().map_or(self.evicted_up_to, |last| last.events.revision);
            let quiet = Revision(first.events.revision.0.saturating_sub(1));
            for reader in self.readers.values_mut().filter(|reader| reader.position >= last) {
                reader.position = reader.position.max(quiet);
            }
            let lags =
                |reader: &&Reader| (self.evicted_up_to..header.revision).contains(&reader.position);
            self.lagging = self.readers.values().filter(lags).count();
        }
        self.is_revision_confirmed |= header.revision > self.header.revision;
        (self.header, self.is_open, self.leaderless) = (header, true, None);
        self.bytes += revisions.iter().map(|logged| logged.bytes).sum::<usize>();
        self.log.extend(revisions);
        self.trim(if lacks_memory { 0 } else { bytes_max });
        self.is_paused = self.is_full();
        self.is_caught_up &= !self.is_paused;
    }

    /// Whether the readers of `other` can continue here. The smaller group of readers moves.
    pub fn can_absorb(&self, other: &Self, bytes_max: usize) -> bool {
        let older =
            other.log.iter().take_while(|logged| logged.events.revision <= self.evicted_up_to);
        self.is_healthy()
            && self.readers.len() >= other.readers.len()
            && self.evicted_up_to <= other.header.revision
            && (self.is_caught_up || self.header.revision >= other.header.revision)
            && older.map(|logged| logged.bytes).sum::<usize>()
                <= bytes_max.saturating_sub(self.bytes)
    }

    /// Extends the log into the past with that of `other`, and returns the readers of `other`.
    pub fn absorb(&mut self, other: Self) -> BTreeMap<u64, Reader> {
        let evicted_up_to = self.evicted_up_to;
        for logged in other.log.into_iter().rev().filter(|one| one.events.revision <= evicted_up_to)
        {
            self.bytes += logged.bytes;
            self.log.push_front(logged);
        }
        self.evicted_up_to = evicted_up_to.min(other.evicted_up_to);
        self.is_revision_confirmed |= other.is_revision_confirmed;
        self.is_caught_up |= other.is_caught_up && !self.is_paused;
        other.readers
    }

    /// Returns what is next for the reader `id`. It is removed if that is [`ReadResult::Left`].
    pub fn read(&mut self, id: u64) -> Option<ReadResult> {
        let has_many_readers = self.has_many_readers();
        let reader = self.readers.get_mut(&id)?;
        let (position, head) = (reader.position, self.header.revision);
        if position < self.evicted_up_to {
            return Some(ReadResult::Left(self.readers.remove(&id)?, LeaveReason::Evicted));
        }
        let (revisions, bytes) = batch(&self.log, position);
        if let Some(revision) = revisions.last().map(|last| last.revision) {
            reader.position = revision;
            self.note_position(revision);
            if self.log.back().is_some_and(|last| last.events.revision == revision) {
                if self.lagging == 1 {
                    self.trim(usize::MAX);
                }
                self.lagging = self.lagging.saturating_sub(1);
            }
            let header = Header { revision, ..self.header };
            return Some(ReadResult::Events { header, revisions, bytes });
        }
        reader.position = position.max(head);
        if let Some(end) = &self.end {
            let end = match end {
                // It may not need what was compacted.
                LeaveReason::Failed(ApiError::Compacted { .. }) if position > head => {
                    LeaveReason::Evicted
                }
                end => end.clone(),
            };
            return Some(ReadResult::Left(self.readers.remove(&id)?, end));
        }
        let has_report = std::mem::take(&mut reader.has_report);
        if let (true, Some(error)) = (has_report, &self.leaderless) {
            return Some(ReadResult::Leaderless(error.clone()));
        }
        let header = Header { revision: reader.position, ..self.header };
        if reader
            .requested_progress
            .take_if(|requested_progress| self.is_caught_up && *requested_progress <= head)
            .is_some()
        {
            return Some(ReadResult::Progress { header, may_wait: false });
        }
        // The caller would mistake an earlier report for the one that it has requested.
        let is_due = has_report && self.is_caught_up && reader.requested_progress.is_none();
        is_due.then_some(ReadResult::Progress { header, may_wait: has_many_readers })
    }

    fn note_position(&mut self, position: Revision) {
        if position > self.fastest {
            self.fastest = position;
            if self.is_paused && !self.is_full() {
                self.is_paused = false;
                self.resumes.send_replace(());
            }
        }
    }

    fn is_full(&self) -> bool {
        let unread = self.log.iter().rev().take_while(|one| one.events.revision > self.fastest);
        unread.map(|logged| logged.bytes).sum::<usize>() >= AHEAD_BYTES_MAX
    }

    /// Drops what all readers have read, except for a short history. Beyond `bytes_max`, it also
    /// drops what only some have read.
    fn trim(&mut self, bytes_max: usize) {
        let positions = self.readers.values().map(|reader| reader.position);
        self.fastest = positions.clone().max().unwrap_or(self.evicted_up_to);
        let slowest = positions.filter(|position| *position >= self.evicted_up_to).min();
        let history_bytes = (HISTORY_BYTES_PER_READER * self.readers.len()).min(bytes_max / 2);
        while let Some(first) = self.log.front() {
            let revision = first.events.revision;
            let is_read = slowest.is_some_and(|slowest| revision <= slowest);
            let kept_bytes = if is_read { history_bytes } else { bytes_max };
            if revision > self.fastest || self.bytes <= kept_bytes {
                break;
            }
            (self.evicted_up_to, self.bytes) = (revision, self.bytes - first.bytes);
            self.log.pop_front();
        }
        self.log.shrink_to(4 * (self.log.len() + 1));
    }
}

/// Returns the first revisions after `position` that make one item, and their bytes.
fn batch(
    log: &VecDeque<BufferedRevision>,
    position: Revision,
) -> (Vec<Arc<RevisionEvents>>, usize) {
    let first = log.partition_point(|logged| logged.events.revision <= position);
    let (mut revisions, mut bytes) = (Vec::new(), 0);
    for logged in log.range(first..).take(BATCH_REVISIONS_MAX) {
        revisions.push(logged.events.clone());
        bytes += logged.bytes;
        if bytes >= BATCH_BYTES {
            break;
        }
    }
    (revisions, bytes)
}
