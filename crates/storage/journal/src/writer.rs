//! The journal's writer: turns queued records into batches, syncs once, and calls the callbacks.
//!
//! The *journal* is the write-ahead log that all replicas of a node share. One such *round* is a
//! group commit for all of them. `Writer::half_step` returns between a round's write and its sync,
//! so that a simulation can let time pass there.
//!
//! Terms:
//! * A *segment* is one file of the journal. A full one is followed by a preallocated *spare*.
//! * A *batch* is the records of one write. Batches are numbered, and each records `durable_below`:
//!   the number below which all batches were already synced. Recovery uses it to tell a torn write
//!   from the loss of acknowledged data.
//! * A *mark* is a batch without records. It is written when writes pause, to prove the last write
//!   durable too.
//! * The *witness* is a separate file that records which segments must exist.
//!
//! Owns: the current segment, batch numbers, marks.
//! Must never know: what records mean.
//! Invariants:
//! * Batches of one segment are durable before the first byte of the next one is written.
//! * A callback runs after the sync that covers it, without locks held; if that is the first sync
//!   in a segment, it runs after the witness records the segment, too.
//! * After the first failure nothing is written any more.

use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, IoSlice};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use holdfast_env::{Clock, Disk};
use smallvec::SmallVec;

use crate::batch::{
    BATCH_ALIGN, BATCH_HEADER_BYTES, BLOCK_BYTES, BatchHeader, BatchKind, GroupTail, batch_bytes,
    body_checksum, encode_tails,
};
use crate::error::{Error, IoContext, Result};
use crate::eviction::Sweep;
use crate::group::GroupId;
use crate::journal::Journal;
use crate::options::{JournalOptions, TAIL_BYTES};
use crate::pauses::MarkScheduler;
use crate::queue::{QueuedRecord, WriteBuffer};
use crate::record::{RECORD_HEADER_BYTES, RecordKind, checksum, checksum_in_two};
use crate::segment::Segment;
use crate::segment_table::RecordAddress;
use crate::sizing::SegmentSizer;
use crate::space::Spares;
use crate::state::JournalState;
use crate::witness::{WITNESS_PERIOD, Witness};

static PADDING: [u8; (BATCH_ALIGN + BLOCK_BYTES) as usize] =
    [0; (BATCH_ALIGN + BLOCK_BYTES) as usize];

/// The pieces of one write. Without long payloads, these are header, records and padding.
type Slices<'a> = SmallVec<[IoSlice<'a>; 3]>;

/// The result of a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Wrote and synced; callbacks were called.
    Wrote {
        /// Records written.
        records: usize,
        /// Record bytes written.
        bytes: u64,
    },
    /// Wrote, and left the sync to the next step; only from [`Writer::half_step`].
    Unsynced,
    /// Freed or preallocated a segment, or copied needed records out of the oldest one. Step again.
    Maintained,
    /// Nothing to do, until work is queued or, if given, this much time has passed.
    Idle {
        /// Time after which a mark is due.
        next: Option<Duration>,
    },
}

/// A round whose records are written, but not synced yet.
pub(crate) struct UnsyncedRound {
    work: WriteBuffer,
    /// Whether it ends with a mark.
    mark: bool,
    began: Duration,
}

/// Writes the journal, which has exactly one writer; see [`Journal`].
pub struct Writer {
    pub(crate) journal: Arc<Journal>,
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) directory: PathBuf,
    pub(crate) options: JournalOptions,
    pub(crate) journal_id: u64,
    /// Random number of this run of the process.
    pub(crate) run: u64,
    pub(crate) current: Arc<Segment>,
    /// Offset of the next batch.
    pub(crate) offset: u64,
    /// Offset up to which the current segment was written since it came into use, padding included.
    pub(crate) written_up_to: u64,
    /// Number of the next batch.
    pub(crate) number: u64,
    /// Checksum of the last batch, which the next one repeats to prove that it follows it.
    pub(crate) previous_checksum: u64,
    /// Batches below this number are durable.
    pub(crate) durable_below: u64,
    /// Sequence number of the next record to be written.
    pub(crate) sequence: u64,
    /// The oldest segment that is needed; batches record it from number `oldest_since` on.
    pub(crate) oldest: u32,
    pub(crate) oldest_since: u64,
    pub(crate) witness: Witness,
    pub(crate) witnessed_at: Duration,
    /// The last written record of every group (the log of one replica).
    pub(crate) tails: BTreeMap<GroupId, GroupTail>,
    pub(crate) spares: Spares,
    /// Chooses the size of new segments.
    pub(crate) sizing: SegmentSizer,
    /// Whether there are acknowledged records that no later batch proves durable.
    pub(crate) unmarked: bool,
    pub(crate) last_sync: Duration,
    /// Chooses the time of the next mark.
    pub(crate) mark_scheduler: MarkScheduler,
    /// The round that [`Writer::half_step`] has begun.
    pub(crate) written: Option<UnsyncedRound>,
    /// Buffers kept for reuse.
    pub(crate) spare_buffer: WriteBuffer,
    /// The periodic release of cached entries and buffers that are no longer used.
    pub(crate) sweep: Sweep,
}

impl fmt::Debug for Writer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Writer")
            .field("segment", &self.current.sequence)
            .field("offset", &self.offset)
            .field("number", &self.number)
            .finish_non_exhaustive()
    }
}

impl Writer {
    /// Does one round: takes everything queued, writes it, syncs once and calls the callbacks. If
    /// nothing is queued, writes a mark that is due or maintains the segments.
    ///
    /// # Errors
    /// Every error is fatal: all callbacks were called with an error, the journal rejects
    /// everything from now on, and the process must exit.
    pub fn step(&mut self) -> Result<Step> {
        match self.half_step()? {
            Step::Unsynced => self.half_step(),
            step => Ok(step),
        }
    }

    /// Does the same as [`Writer::step`], but returns between the write and the sync, so that a
    /// simulation can let time pass there.
    ///
    /// # Errors
    /// As [`Writer::step`].
    pub fn half_step(&mut self) -> Result<Step> {
        if let Some(written) = self.written.take() {
            return self.complete(written);
        }
        let now = self.clock.monotonic();
        let Some((mut work, mark)) = self.take(now)? else {
            // First, because filling a spare file can take longer than a probe may.
            if self.journal.is_probing() {
                // It lasts until the next step, before which a simulation lets time pass.
                self.journal.lock().counters.probe_began = Some(now);
                self.witness.repeat().map_err(|error| self.fail(None, error))?;
                self.journal.lock().is_probing = false;
                return Ok(Step::Maintained);
            }
            let did_work = self.maintain().map_err(|error| self.fail(None, error))?;
            if did_work {
                return Ok(Step::Maintained);
            }
            return Ok(Step::Idle { next: self.mark_due(&mut self.journal.lock()) });
        };
        if let Err(error) = self.write(&mut work, mark) {
            return Err(self.fail(Some(work), error));
        }
        // Time that a simulation lets pass before the next half step belongs to the sync.
        self.begin_sync();
        self.written = Some(UnsyncedRound { work, mark, began: now });
        Ok(Step::Unsynced)
    }

    /// Syncs a round and calls its callbacks.
    fn complete(&mut self, UnsyncedRound { work, mark, began }: UnsyncedRound) -> Result<Step> {
        if let Err(error) = self.sync_round() {
            return Err(self.fail(Some(work), error));
        }
        let step = Step::Wrote { records: work.records.len(), bytes: work.bytes };
        self.finish(work, mark);
        // A write that arrived during the sync of the mark need not wait for another sync: the
        // burst continues, and a later mark ends it.
        let ends_burst = mark && !self.is_awaited();
        let due = ends_burst || self.last_sync >= self.witnessed_at + WITNESS_PERIOD;
        if due && self.witness.last().records != self.sequence {
            self.write_witness().map_err(|error| self.fail(None, error))?;
        }
        self.maintain().map_err(|error| self.fail(None, error))?;
        if mark && self.is_awaited() {
            // By the time the next round takes that write, its time of arrival is unknown.
            self.mark_scheduler.end_in_mark(began);
        }
        Ok(step)
    }

    /// Sleeps until there is something to do, at most for `timeout`.
    pub fn wait(&self, timeout: Duration) {
        let mut state = self.journal.lock();
        let due = self.mark_due(&mut state);
        if !state.queue.urgent && !state.is_woken && state.poisoned.is_none() {
            state.parked = true;
            self.journal.work().wait_for(&mut state, due.map_or(timeout, |due| due.min(timeout)));
            state.parked = false;
        }
        state.is_woken = false;
    }

    /// Whether callers wait for something that is queued.
    fn is_awaited(&self) -> bool {
        self.journal.lock().queue.urgent
    }

    /// Returns the time until a mark is due, if one is needed.
    fn mark_due(&self, state: &mut JournalState) -> Option<Duration> {
        let needed = self.unmarked || state.has_work();
        state.wakes_soon = needed;
        let due = self.last_sync + self.mark_scheduler.mark_delay(self.options.mark_delay);
        needed.then(|| due.saturating_sub(self.clock.monotonic()))
    }

    /// Takes the queued records if they are urgent or a mark is due; returns also whether to write
    /// a mark. A mark that lists retired groups for the first time is never postponed.
    fn take(&mut self, now: Duration) -> Result<Option<(WriteBuffer, bool)>> {
        let mark_delay = self.mark_scheduler.mark_delay(self.options.mark_delay);
        let mut state = self.journal.lock();
        state.check()?;
        state.counters.note_probe(now);
        let due = (self.unmarked || state.has_work()) && now >= self.last_sync + mark_delay;
        let urgent = state.queue.urgent;
        if !urgent && !due {
            return Ok(None);
        }
        if urgent {
            self.mark_scheduler.end(now);
        }
        state.queue_committed();
        let has_retirements = self.can_record_retirements(&state);
        for group in std::mem::take(&mut state.newly_retired) {
            // A group whose first record is among those taken now gets its entry here.
            let fresh = GroupTail { group, last: 0, retired: true };
            self.tails.entry(group).or_insert(fresh).retired = true;
        }
        let work = state.queue.take(std::mem::take(&mut self.spare_buffer));
        state.writing_bytes = work.bytes;
        state.writing_largest = work.largest;
        Ok(Some((work, !urgent || has_retirements)))
    }

    /// Whether there are retired (damaged) groups that no mark lists yet, and space for a mark.
    /// Without space, the opening mark of the next segment lists them, and that segment may have to
    /// wait for the space those groups held.
    pub(crate) fn can_record_retirements(&self, state: &JournalState) -> bool {
        !state.newly_retired.is_empty() && (self.mark_fits() || self.spares.len() > 0)
    }

    fn write(&mut self, work: &mut WriteBuffer, mark: bool) -> Result<()> {
        let mut from = 0;
        while from < work.records.len() {
            let free_bytes = self.current.bytes - self.offset;
            let count = count_fitting(work.records.get(from..).unwrap_or_default(), free_bytes);
            if count == 0 {
                self.rotate()?;
                continue;
            }
            self.write_records(work, from..from + count)?;
            from += count;
        }
        if mark {
            self.write_mark()?;
        } else if self.mark_scheduler.is_mark_overdue(self.last_sync) && self.mark_fits() {
            self.write_mark()?;
            self.mark_scheduler.note_mark();
        }
        // `defect!` is true only if a test enables the seeded bug; here, callbacks precede the
        // sync.
        if holdfast_env::defect!(ACKNOWLEDGE_BEFORE_FSYNC) {
            let early = std::mem::take(work);
            self.finish(early, mark);
        }
        Ok(())
    }

    /// Makes everything written durable, and records the current segment in the witness.
    pub(crate) fn sync_round(&mut self) -> Result<()> {
        self.sync()?;
        if self.witness.last().newest != self.current.sequence {
            self.write_witness()?;
        }
        Ok(())
    }

    /// Writes the current state of the log to the witness.
    pub(crate) fn write_witness(&mut self) -> Result<()> {
        assert_eq!(self.durable_below, self.number, "the witness speaks of what is durable");
        self.witness.write(self.oldest, self.current.sequence, self.sequence)?;
        self.witnessed_at = self.clock.monotonic();
        Ok(())
    }

    /// Updates the index, then calls the callbacks.
    fn finish(&mut self, mut work: WriteBuffer, mark: bool) {
        // A seeded bug passes, so that it tests the check for lost writes and not these lines.
        let is_seeded = holdfast_env::defect!(ACKNOWLEDGE_BEFORE_FSYNC);
        assert!(
            self.durable_below == self.number || is_seeded,
            "a callback runs after the sync that covers it"
        );
        let is_witnessed = self.witness.last().newest == self.current.sequence;
        assert!(is_witnessed || is_seeded, "a callback runs after the witness records its segment");
        let mut state = self.journal.lock();
        assert!(self.sequence >= state.durable, "what is durable stays durable");
        assert!(self.sequence <= state.queue.next_sequence, "only queued records are written");
        state.index_written(&work.records);
        state.durable = self.sequence;
        state.is_probing = false;
        state.writing_bytes = 0;
        state.writing_largest = 0;
        state.current_free_bytes = self.current.bytes - self.offset;
        state.counters.records_written += work.records.len() as u64;
        drop(state);
        self.unmarked = !mark;
        self.mark_scheduler.begin(self.last_sync, mark);
        for done in work.take_callbacks() {
            done(Ok(()));
        }
        self.journal.has_synced();
        work.clear();
        self.spare_buffer = work;
    }

    /// Poisons the journal and calls all callbacks with an error.
    fn fail(&mut self, work: Option<WriteBuffer>, error: Error) -> Error {
        let reason = error.to_string();
        let mut state = self.journal.lock();
        state.poisoned.get_or_insert_with(|| reason.clone());
        let queued = state.queue.take(WriteBuffer::default());
        drop(state);
        for mut work in work.into_iter().chain([queued]) {
            for done in work.take_callbacks() {
                done(Err(io::Error::other(reason.clone())));
            }
        }
        error
    }

    /// Makes everything written durable.
    pub(crate) fn sync(&mut self) -> Result<()> {
        let began = self.begin_sync();
        let mut synced = self.current.file.sync_data();
        if synced.is_err() && holdfast_env::defect!(FAILED_FSYNC_RETRIED) {
            synced = self.current.file.sync_data();
        }
        synced.at("sync", &self.current.path)?;
        self.durable_below = self.number;
        self.last_sync = self.clock.monotonic();
        self.journal.lock().counters.note_sync(self.last_sync.saturating_sub(began));
        Ok(())
    }

    /// Notes that a sync is in progress, and returns since when.
    fn begin_sync(&self) -> Duration {
        *self.journal.lock().counters.sync_began.get_or_insert_with(|| self.clock.monotonic())
    }

    /// Writes `range` of the records as one batch.
    fn write_records(
        &mut self,
        work: &mut WriteBuffer,
        range: std::ops::Range<usize>,
    ) -> Result<()> {
        let mut at = self.offset + BATCH_HEADER_BYTES as u64;
        let body_start = at;
        let records = work.records.get_mut(range).unwrap_or_default();
        let first = records.first().map(|record| record.sequence);
        assert_eq!(first, Some(self.sequence), "no record is left out or written twice");
        for record in records.iter_mut() {
            seal(&mut work.buffer, record, self.current.seed_at(at));
            let offset = u32::try_from(at).expect("segments are at most 1 GiB");
            record.address = RecordAddress { segment: self.current.sequence, offset };
            at += record.bytes;
            self.note_tail(record);
        }
        let header = BatchHeader {
            records: u32::try_from(records.len()).expect("a batch fits a segment"),
            ..self.header(BatchKind::Records, at - body_start)
        };
        self.write_batch(&header, &slices_of(&work.buffer, records))
    }

    fn note_tail(&mut self, record: &QueuedRecord) {
        if record.kind == RecordKind::Destroyed {
            self.tails.remove(&record.group);
            return;
        }
        let fresh = GroupTail { group: record.group, last: 0, retired: false };
        self.tails.entry(record.group).or_insert(fresh).last = record.sequence;
    }

    /// Whether a mark fits the current segment.
    pub(crate) fn mark_fits(&self) -> bool {
        let body_bytes = (self.tails.len() * TAIL_BYTES) as u64;
        let start = self.offset.next_multiple_of(BLOCK_BYTES);
        start + batch_bytes(body_bytes) <= self.current.bytes
    }

    /// Writes a mark that covers everything durable, in another block than the last batch.
    pub(crate) fn write_mark(&mut self) -> Result<()> {
        if !self.mark_fits() {
            // The next segment begins with a mark.
            return self.rotate();
        }
        let body = encode_tails(self.tails.values().copied());
        let start = self.offset.next_multiple_of(BLOCK_BYTES);
        if start > self.offset {
            // The zeros have to be written: remains of torn batches below `durable_below` would
            // mislead recovery.
            let gap = start - self.offset - BATCH_HEADER_BYTES as u64;
            let zeros = vec![0; usize::try_from(gap).expect("less than a block")];
            let filler = self.header(BatchKind::Filler, gap);
            self.write_batch(&filler, &[IoSlice::new(&zeros)])?;
        }
        self.write_mark_here(&body)
    }

    /// Writes a mark at the current offset.
    pub(crate) fn write_opening_mark(&mut self) -> Result<()> {
        let body = encode_tails(self.tails.values().copied());
        self.write_mark_here(&body)
    }

    fn write_mark_here(&mut self, body: &[u8]) -> Result<()> {
        assert_eq!(body.len(), self.tails.len() * TAIL_BYTES, "a line per group");
        let seed = self.current.seed_at(self.offset + BATCH_HEADER_BYTES as u64);
        let header = BatchHeader {
            body_checksum: body_checksum(body, seed),
            ..self.header(BatchKind::Mark, body.len() as u64)
        };
        self.write_batch(&header, &[IoSlice::new(body)])?;
        self.journal.lock().counters.marks_written += 1;
        Ok(())
    }

    fn header(&self, kind: BatchKind, body_bytes: u64) -> BatchHeader {
        BatchHeader {
            kind,
            run: self.run,
            previous_checksum: self.previous_checksum,
            number: self.number,
            durable_below: self.durable_below,
            first_sequence: self.sequence,
            body_bytes: u32::try_from(body_bytes).expect("a batch fits a segment"),
            records: 0,
            body_checksum: 0,
            oldest: self.oldest,
        }
    }

    /// Writes a batch with padding. If it is the first to write to a block, the whole block is
    /// written: the kernel can write a part of one only after it has read the rest from the disk.
    fn write_batch(&mut self, header: &BatchHeader, body: &[IoSlice<'_>]) -> Result<()> {
        let end = self.offset + header.batch_bytes();
        assert!(end <= self.current.bytes, "a batch fits its segment");
        assert!(self.offset.is_multiple_of(BATCH_ALIGN), "a batch starts on a sector boundary");
        let (head, header_checksum) = header.encode(self.current.seed_at(self.offset));
        let mut slices = Slices::with_capacity(body.len() + 2);
        slices.push(IoSlice::new(&head));
        slices.extend(body.iter().copied());
        let bytes: u64 = slices.iter().map(|slice| slice.len() as u64).sum();
        let padded = if end > self.written_up_to { end.next_multiple_of(BLOCK_BYTES) } else { end };
        self.written_up_to = self.written_up_to.max(padded);
        let padding = padded - self.offset - bytes;
        let padding = usize::try_from(padding).expect("less than two blocks");
        slices.push(IoSlice::new(PADDING.get(..padding).unwrap_or_default()));
        let file = &self.current.file;
        file.write_all_vectored_at(&slices, self.offset).at("write", &self.current.path)?;
        self.spares.note_written(header.batch_bytes());
        self.sizing.note_written(header.batch_bytes());
        self.offset = end;
        self.number += 1;
        self.previous_checksum = header_checksum;
        self.sequence = header.end_sequence();
        let mut state = self.journal.lock();
        assert!(state.poisoned.is_none(), "nothing is written after the first failure");
        state.counters.batches_written += 1;
        state.counters.bytes_written += bytes + padding as u64;
        Ok(())
    }
}

/// Number of `records` that fit in a batch of `free_bytes` bytes.
fn count_fitting(records: &[QueuedRecord], free_bytes: u64) -> usize {
    let mut body = 0;
    let fits = |record: &&QueuedRecord| {
        body += record.bytes;
        batch_bytes(body) <= free_bytes
    };
    records.iter().take_while(fits).count()
}

/// Fills in the checksum of a record; `seed` belongs to the offset at which it begins.
fn seal(buffer: &mut [u8], record: &QueuedRecord, seed: u64) {
    let length = match record.external {
        Some(_) => RECORD_HEADER_BYTES,
        None => record.checked_bytes,
    };
    let bytes = buffer.get_mut(record.start..record.start + length).unwrap_or_default();
    let sum = match &record.external {
        Some(payload) => checksum_in_two(seed, bytes, payload),
        None => checksum(seed, bytes),
    };
    if let Some(field) = bytes.first_chunk_mut() {
        *field = sum.to_le_bytes();
    }
}

/// Returns the pieces of `records`, in order. Copied bytes are one piece up to the next payload
/// that was not copied.
fn slices_of<'a>(buffer: &'a [u8], records: &'a [QueuedRecord]) -> Slices<'a> {
    let mut slices = Slices::new();
    let mut from = records.first().map_or(0, |record| record.start);
    let mut end = from;
    for record in records {
        end = record.start + usize::try_from(record.bytes).expect("a record fits in memory");
        let Some(payload) = &record.external else { continue };
        end -= payload.len();
        let upto = record.start + RECORD_HEADER_BYTES;
        slices.push(IoSlice::new(buffer.get(from..upto).unwrap_or_default()));
        slices.push(IoSlice::new(payload));
        from = upto;
    }
    slices.push(IoSlice::new(buffer.get(from..end).unwrap_or_default()));
    slices
}
