//! The life cycle of the journal's files (segments): preallocation, rotation and reuse. The
//! *journal* is the write-ahead log that all replicas of a node share.
//!
//! A file is created *fresh*, is filled with zeros, and waits as a *spare*. Rotation makes a spare
//! the current segment. The last spare is the *reserve*, into which no entries are admitted.
//! Segments are freed oldest first, once they have no *live* records (records that a replica's log,
//! or *group*, still needs).
//!
//! The writer appends records in *batches*. The *witness* is a small separate file that records
//! which segments must exist, so that recovery can distinguish a lost segment from a freed one. It
//! has two copies, its *slots*.
//!
//! Example: segments 7 to 9 are in use, and only the vote of an idle group is live in 7. The writer
//! *moves* the vote by appending a copy to 9. It then records that the log begins at 8, both in a
//! batch and in the witness, and renames 7 to a spare. If no other batch is due, it writes a
//! *mark*, a batch without records.
//!
//! Owns: spare files, when to move records.
//! Invariants:
//! * A file's name changes durably before its content does.
//! * A segment is freed only when the records that made it free are durable. For a damaged group,
//!   that is its *retirement*, the record that it will never be used again. In addition, a batch
//!   and the witness, or both slots of the witness, must durably record that the segment is not
//!   needed.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use bytes::Bytes;
use holdfast_env::{Disk, File, OpenMode, is_out_of_space_or_descriptors};

use crate::error::{Error, IoContext, Result};
use crate::group::{GroupId, LogPosition, STATE_RECORD_KINDS};
use crate::options::{
    ALLOCATION_BYTES_PER_STEP, FILL_BYTES_PER_STEP, REWRITE_BYTES_PER_STEP, REWRITE_FACTOR_MAX,
    SPACE_RETRY, SPARES, segment_capacity,
};
use crate::queue::NewRecord;
use crate::read::{StoredRecord, read_run, run_length};
use crate::record::RecordKind;
use crate::segment::{FileName, ReadGuard, SEGMENT_HEADER_BYTES, Segment, SegmentHeader, seed};
use crate::state::JournalState;
use crate::writer::Writer;

/// Live records that take at most 1 / this of their segments are moved at any time.
const SPARSE_DIVISOR: u64 = 16;

/// A prepared file.
#[derive(Debug)]
pub(crate) struct Spare {
    pub(crate) path: PathBuf,
    file: Arc<dyn File>,
    bytes: u64,
    /// Bytes from the start that were written once, so that writing them again changes no metadata.
    filled_bytes: u64,
}

impl Spare {
    fn is_filled(&self) -> bool {
        self.filled_bytes >= self.bytes
    }

    /// Fills the next part of the file.
    fn fill(&mut self) -> Result<()> {
        let part = FILL_BYTES_PER_STEP.min(self.bytes - self.filled_bytes);
        self.file.fill(self.filled_bytes, part).at("write", &self.path)?;
        self.filled_bytes += part;
        Ok(())
    }

    /// Durably turns it into the segment that `header` describes, which renames the file.
    fn into_use(
        self,
        disk: &dyn Disk,
        directory: &Path,
        header: &SegmentHeader,
    ) -> Result<Arc<Segment>> {
        self.file.write_all_at(&header.encode(), 0).at("write", &self.path)?;
        self.file.sync_all().at("sync", &self.path)?;
        let path = FileName::InUse(header.sequence).path(directory);
        disk.rename(&self.path, &path).at("rename", &self.path)?;
        // `defect!` is true only if a test enables this seeded bug: the sync is skipped.
        if !holdfast_env::defect!(SKIP_DIRECTORY_FSYNC) {
            disk.sync_dir(directory).at("sync directory", directory)?;
        }
        Ok(Arc::new(Segment {
            sequence: header.sequence,
            path,
            file: self.file,
            bytes: header.segment_bytes,
            // The seed of the segment's checksums.
            seed: seed(header.journal, header.sequence),
            readers: AtomicUsize::new(0),
        }))
    }
}

/// Prepared files, oldest first.
#[derive(Debug, Default)]
pub(crate) struct Spares {
    files: Vec<Spare>,
    /// A fresh file that is not a spare yet, and its allocated bytes.
    growing: Option<(Spare, u64)>,
    /// The next number for a file name.
    next_number: u32,
    /// Time at which allocation is retried on a full disk.
    retry_at: Duration,
    /// Bytes written since a fresh file was filled last.
    written_bytes: u64,
}

/// Live entries of one group that are to be moved out of the oldest segment.
struct EntriesToMove {
    group: GroupId,
    /// Each with the sequence number under which the group's index has it.
    entries: Vec<(StoredRecord, u64)>,
}

impl Spares {
    /// Creates an empty set; file names are numbered from `next_number` on.
    pub(crate) fn new(next_number: u32) -> Self {
        Self { next_number, ..Self::default() }
    }

    /// Adds a used file, whose size of `bytes` must be that of a segment.
    pub(crate) fn adopt(&mut self, path: PathBuf, file: Arc<dyn File>, bytes: u64) {
        self.files.push(Spare { path, file, bytes, filled_bytes: bytes });
    }

    /// Number of files.
    pub(crate) fn len(&self) -> usize {
        self.files.len()
    }

    /// Returns a path for the next spare.
    pub(crate) fn next_path(&mut self, directory: &Path) -> PathBuf {
        FileName::Spare(self.number()).path(directory)
    }

    /// Counts `bytes` written to the log: fresh files are filled at its pace.
    pub(crate) fn note_written(&mut self, bytes: u64) {
        self.written_bytes += bytes;
    }

    /// Number of files that are longer than `bytes`.
    pub(crate) fn longer_than(&self, bytes: u64) -> usize {
        self.files.iter().filter(|spare| spare.bytes > bytes).count()
    }

    /// Removes and returns one of the shortest files: the oldest that is filled, else the oldest.
    pub(crate) fn take(&mut self) -> Spare {
        let files = self.files.iter().enumerate();
        let best = files.min_by_key(|(_, spare)| (spare.bytes, !spare.is_filled()));
        self.files.remove(best.map_or(0, |(at, _)| at))
    }

    /// Removes and returns the newest of the longest files.
    pub(crate) fn take_longest(&mut self) -> Spare {
        let longest = self.files.iter().enumerate().max_by_key(|(_, spare)| spare.bytes);
        self.files.remove(longest.map_or(0, |(at, _)| at))
    }

    /// Truncates one file that is longer than `bytes`. After a crash it has either size.
    pub(crate) fn shorten(&mut self, bytes: u64) -> Result<()> {
        let Some(spare) = self.files.iter_mut().rfind(|s| s.bytes > bytes) else { return Ok(()) };
        spare.file.set_len(bytes).at("truncate", &spare.path)?;
        (spare.bytes, spare.filled_bytes) = (bytes, spare.filled_bytes.min(bytes));
        spare.file.sync_all().at("sync", &spare.path)
    }

    /// Returns the final size of the file that is being allocated.
    fn growing_bytes(&self) -> Option<u64> {
        self.growing.as_ref().map(|(spare, _)| spare.bytes)
    }

    fn number(&mut self) -> u32 {
        let number = self.next_number;
        self.next_number = number.checked_add(1).expect("2^32 segments are never used");
        number
    }
}

/// Creates the first segment of a journal: allocated, filled, with a durable header and name.
pub(crate) fn create_first(
    disk: &dyn Disk,
    directory: &Path,
    header: &SegmentHeader,
) -> Result<Arc<Segment>> {
    let path = FileName::Fresh(header.sequence).path(directory);
    let file = disk.open(&path, OpenMode::CreateNew).at("create", &path)?;
    file.allocate(header.segment_bytes).at("allocate", &path)?;
    let mut spare = Spare { path, file, bytes: header.segment_bytes, filled_bytes: 0 };
    while !spare.is_filled() {
        spare.fill()?;
    }
    spare.into_use(disk, directory, header)
}

impl Writer {
    /// Ends the current segment and begins the next one with a mark.
    pub(crate) fn rotate(&mut self) -> Result<()> {
        self.sync()?;
        while self.spares.files.is_empty() {
            let short_bytes = self.options.short_bytes();
            let is_long = self.spares.growing_bytes().is_some_and(|bytes| bytes > short_bytes);
            match self.grow_spare(short_bytes) {
                // The disk may still have space for a short one.
                Err(error) if error.is_space() && is_long => {}
                grown => grown?,
            }
        }
        self.begin_segment()
    }

    /// Turns a prepared file into the current segment.
    fn begin_segment(&mut self) -> Result<()> {
        assert_eq!(
            self.durable_below, self.number,
            "a segment is durable before the next one begins"
        );
        let spare = self.spares.take();
        let sequence = self.spares.number();
        assert!(sequence > self.current.sequence, "the numbers of segments rise");
        let header = SegmentHeader {
            journal: self.journal_id,
            sequence,
            segment_bytes: spare.bytes,
            first_sequence: self.sequence,
            first_number: self.number,
        };
        self.current = spare.into_use(self.disk.as_ref(), &self.directory, &header)?;
        self.offset = SEGMENT_HEADER_BYTES;
        self.written_up_to = SEGMENT_HEADER_BYTES;
        let mut state = self.journal.lock();
        state.segment_table.open(Arc::clone(&self.current));
        self.publish_free_space(&mut state);
        drop(state);
        self.write_opening_mark()
    }

    /// Publishes the free space of the current segment and the spares, for admission control.
    pub(crate) fn publish_free_space(&self, state: &mut JournalState) {
        state.spares = self.spares.len();
        state.long_spares = self.spares.longer_than(self.options.short_bytes());
        state.current_free_bytes = self.current.bytes - self.offset;
    }

    /// Does one round of housekeeping. Returns whether another one may find something to do.
    pub(crate) fn maintain(&mut self) -> Result<bool> {
        let mut busy = self.free_oldest()?;
        busy |= self.adapt_segment_size()?;
        busy |= self.keep_spares()?;
        busy |= self.fill_spare()?;
        busy |= self.move_oldest()?;
        busy |= self.sweep_step();
        self.publish_free_space(&mut self.journal.lock());
        Ok(busy)
    }

    /// Frees the oldest segment if nothing needs it.
    fn free_oldest(&mut self) -> Result<bool> {
        if !self.release_oldest()? {
            return Ok(false);
        }
        let mut state = self.journal.lock();
        let durable = state.durable;
        let Some(segment) = state.segment_table.take_below(self.oldest, durable) else {
            return Ok(false);
        };
        let is_witnessed = segment.sequence < self.witness.last().oldest;
        assert!(is_witnessed, "a segment is freed after the witness records it as not needed");
        assert!(segment.sequence < self.current.sequence, "the current segment is never freed");
        state.counters.segments_freed += 1;
        // A short file is replaced by a long one, unless there may be no space for that.
        let is_needed = self.spares.len() < SPARES || state.disk_full;
        drop(state);
        let is_wanted = is_needed || segment.bytes >= self.sizing.bytes(&self.options);
        let reusable = is_wanted && self.options.is_segment_size(segment.bytes);
        if self.spares.len() < self.options.spares_max() && reusable {
            let path = self.spares.next_path(&self.directory);
            self.disk.rename(&segment.path, &path).at("rename", &segment.path)?;
            self.spares.adopt(path, Arc::clone(&segment.file), segment.bytes);
        } else {
            self.disk.remove_file(&segment.path).at("remove", &segment.path)?;
        }
        self.disk.sync_dir(&self.directory).at("sync directory", &self.directory)?;
        Ok(true)
    }

    /// If the oldest segment is not needed, records that durably. Returns whether it may be freed.
    ///
    /// While callers wait, their batch records it; otherwise a mark does. If no mark fits, both
    /// slots of the witness record it until the next batch, because in a full journal the next
    /// segment has to wait for this one.
    fn release_oldest(&mut self) -> Result<bool> {
        let state = self.journal.lock();
        if self.can_record_retirements(&state) {
            return Ok(false);
        }
        let needed = state.segment_table.first_needed(state.durable).unwrap_or(self.oldest);
        if needed > self.oldest {
            self.oldest = needed;
            self.oldest_since = self.number;
        }
        let any = state.segment_table.begins_below(self.oldest);
        let urgent = state.queue.urgent;
        drop(state);
        let is_recorded = self.durable_below > self.oldest_since;
        if !any || (urgent && !is_recorded) {
            return Ok(false);
        }
        let fits = self.mark_fits();
        if !is_recorded && fits {
            self.write_mark()?;
            self.sync()?;
            self.unmarked = false;
        }
        if self.witness.last().oldest < self.oldest {
            self.write_witness()?;
            if !is_recorded && !fits {
                self.write_witness()?;
            }
        }
        Ok(true)
    }

    /// Prepares another file if there are too few and the limit and the disk allow it. After the
    /// disk was full, this tries regardless of the number of spares: segments purged meanwhile do
    /// not prove that the disk has space again, and client writes are rejected until it has.
    pub(crate) fn keep_spares(&mut self) -> Result<bool> {
        let mut state = self.journal.lock();
        let growing_bytes = self.spares.growing_bytes();
        if self.spares.len() >= SPARES && !state.disk_full && growing_bytes.is_none() {
            return Ok(false);
        }
        self.publish_free_space(&mut state);
        let left = state.bytes_left();
        drop(state);
        let (wanted, short_bytes) = (self.sizing.bytes(&self.options), self.options.short_bytes());
        let bytes = growing_bytes.unwrap_or(if wanted <= left { wanted } else { short_bytes });
        let must_wait = bytes > left || self.clock.monotonic() < self.spares.retry_at;
        if must_wait && growing_bytes.is_none() {
            return Ok(false);
        }
        match self.grow_spare(bytes) {
            Ok(()) => {
                self.journal.lock().disk_full &= self.spares.growing.is_some();
                Ok(true)
            }
            // The disk may still have space for a short one.
            Err(error) if error.is_space() && bytes > short_bytes => {
                self.sizing.is_long = false;
                Ok(true)
            }
            Err(error) if error.is_space() => {
                self.out_of_space();
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }

    /// Records that the disk is full, and schedules a retry.
    fn out_of_space(&mut self) {
        self.sizing.is_long = false;
        self.spares.retry_at = self.clock.monotonic() + SPACE_RETRY;
        self.journal.lock().disk_full = true;
    }

    /// Allocates the next part of the growing file, or of a new one of `bytes`, and makes it a
    /// spare once it is complete. Removes it again if the disk is full.
    fn grow_spare(&mut self, bytes: u64) -> Result<()> {
        let (spare, allocated_bytes) = match self.spares.growing.take() {
            Some(growing) => growing,
            None => {
                let path = FileName::Fresh(self.spares.number()).path(&self.directory);
                let file = self.disk.open(&path, OpenMode::CreateNew).at("create", &path)?;
                (Spare { path, file, bytes, filled_bytes: 0 }, 0)
            }
        };
        let length = allocated_bytes + self.allocation_step(spare.bytes, allocated_bytes);
        let allocated = spare.file.allocate(length);
        if allocated.is_ok() && length < spare.bytes {
            self.spares.growing = Some((spare, length));
            return Ok(());
        }
        let Spare { path, file, bytes, .. } = spare;
        match allocated.and_then(|()| file.sync_all()) {
            Ok(()) => {}
            Err(error) if is_out_of_space_or_descriptors(&error) => {
                drop(file);
                self.disk.remove_file(&path).at("remove", &path)?;
                return Err(Error::Io { operation: "allocate", path, source: error });
            }
            failed => return failed.at("allocate", &path),
        }
        self.disk.sync_dir(&self.directory).at("sync directory", &self.directory)?;
        self.spares.files.push(Spare { path, file, bytes, filled_bytes: 0 });
        self.journal.lock().counters.segments_made += 1;
        Ok(())
    }

    /// Returns how much of a file of `bytes` is allocated next. Some file systems need over 100 ms
    /// for a whole one, and all groups would wait. A disk that may be too small gets a single step,
    /// or it would be full for longer.
    fn allocation_step(&self, bytes: u64, allocated_bytes: u64) -> u64 {
        let missing_bytes = bytes - allocated_bytes;
        let step = ALLOCATION_BYTES_PER_STEP.max(self.overdue_bytes(bytes, allocated_bytes));
        let has_plenty = || {
            let space = self.disk.space(&self.directory);
            space.is_ok_and(|space| space.available_bytes / 2 >= missing_bytes)
        };
        if step < missing_bytes && has_plenty() { step } else { missing_bytes }
    }

    /// Returns by how much the allocation of a file of `bytes` is behind. At the latest, it begins
    /// when the current segment is a quarter full, and ends at three quarters.
    fn overdue_bytes(&self, bytes: u64, allocated_bytes: u64) -> u64 {
        let written_bytes = self.offset.saturating_sub(self.current.bytes / 4);
        (2 * written_bytes * bytes / self.current.bytes).saturating_sub(allocated_bytes)
    }

    /// Fills a part of a fresh file: writing to allocated but unwritten space would change metadata
    /// with every sync (measured: a third slower). While callers wait it only keeps pace with the
    /// log, so that the file is ready when the current one is full.
    fn fill_spare(&mut self) -> Result<bool> {
        let keeps_pace = self.spares.written_bytes < FILL_BYTES_PER_STEP;
        if keeps_pace && self.journal.lock().queue.urgent {
            return Ok(false);
        }
        self.spares.written_bytes = 0;
        let Some(at) = self.spares.files.iter().position(|spare| !spare.is_filled()) else {
            return Ok(false);
        };
        let Some(spare) = self.spares.files.get_mut(at) else { return Ok(false) };
        match spare.fill() {
            Ok(()) => {}
            // Some file systems cannot preallocate; they report a full disk only now.
            Err(error) if error.is_space() => {
                let spare = self.spares.files.remove(at);
                self.disk.remove_file(&spare.path).at("remove", &spare.path)?;
                self.out_of_space();
                return Ok(false);
            }
            Err(error) => return Err(error),
        }
        spare.file.sync_data().at("sync", &spare.path)?;
        if spare.is_filled() {
            let path = FileName::Spare(self.spares.next_number).path(&self.directory);
            // A crash may undo the rename; the file is then prepared again.
            self.disk.rename(&spare.path, &path).at("rename", &spare.path)?;
            spare.path = path;
            self.spares.number();
        }
        Ok(true)
    }

    /// Queues copies of live records of the oldest segment, if it is worth it.
    fn move_oldest(&mut self) -> Result<bool> {
        let mut state = self.journal.lock();
        let Some(guard) = worth_moving(&state, self.is_shrinking()) else { return Ok(false) };
        let segment = guard.segment().sequence;
        let before = state.queue.next_sequence;
        move_state_records(&mut state, segment);
        let moving = entries_in(&state, segment);
        drop(state);
        let mut moved = false;
        for group in moving {
            moved |= self.move_entries(&guard, group)?;
        }
        drop(guard);
        Ok(moved || self.journal.lock().queue.next_sequence != before)
    }

    /// Reads entries of one group and queues them again.
    fn move_entries(&mut self, guard: &ReadGuard, moving: EntriesToMove) -> Result<bool> {
        let group = moving.group;
        let (stored, sequences): (Vec<StoredRecord>, Vec<u64>) = moving.entries.into_iter().unzip();
        let mut payloads = Vec::with_capacity(stored.len());
        let mut rest = stored.as_slice();
        while !rest.is_empty() {
            let (run, later) = rest.split_at(run_length(rest));
            rest = later;
            match read_run(guard, group, run) {
                Ok(read) => payloads.extend(read),
                Err(error) if error.is_corruption() => {
                    self.journal.lock().retire(group);
                    return Ok(true);
                }
                Err(error) => return Err(error),
            }
        }
        let mut state = self.journal.lock();
        for ((stored, sequence), payload) in stored.iter().zip(sequences).zip(payloads) {
            let position = stored.position;
            let moves = Some(sequence);
            state.push_moved(NewRecord {
                kind: RecordKind::Entry,
                group,
                position,
                payload,
                moves,
            });
        }
        Ok(true)
    }
}

/// Decides whether to move the live records out of the oldest segment: the fuller the journal, the
/// more may be moved to free a segment. Moved records may use the reserve.
///
/// Moving must terminate: each round needs records that have died since the last, or reduces the
/// number of segments. Its cost is therefore bounded. Records are moved:
/// * at any time, if they take at most a sixteenth of the segments that are freed. Short segments
///   are judged together, so that records that would be moved out of a long one do not pin them;
/// * above five eighths of the limit, if half of the segment is dead: one byte moved for each dead
///   byte. From half of the limit on, the node flushes and purges the groups that pin the segment;
/// * above three quarters, even from segments that are all live, if later segments have enough dead
///   records: four bytes moved for each dead byte. An idle log that is never purged is left alone
///   until a quarter of its size has died elsewhere;
/// * at any cost once the reserve is in use, because votes and truncations must continue. Entries
///   are not admitted then. The same holds on a full disk, which has no further segment to move
///   records into: half a segment of dead records is enough there.
fn worth_moving(state: &JournalState, is_shrinking: bool) -> Option<ReadGuard> {
    let oldest = state.segment_table.oldest()?;
    let (long_bytes, short_bytes) = (state.options.segment_bytes, state.options.short_bytes());
    let used = state.segment_table.bytes_capped(long_bytes);
    let limit = state.options.segments_max() as u64 * long_bytes;
    let short_capacity = segment_capacity(short_bytes, state.groups.len());
    let live = oldest.live_bytes;
    let total = oldest.total_bytes;
    // Records of the last two segments are likely to die soon, except in a quiet journal.
    let newest = if is_shrinking && oldest.segment.bytes > short_bytes { 1 } else { 2 };
    let is_sparse = state.segment_table.begins_sparse(SPARSE_DIVISOR, long_bytes, newest);
    let is_full = used + short_bytes > limit || state.disk_full && state.spares <= 1;
    let half_dead = (is_full || used * 8 > limit * 5) && live <= total / 2;
    let dead = state.segment_table.dead_bytes();
    let pays = dead * REWRITE_FACTOR_MAX >= state.segment_table.live_bytes() || is_full;
    let dead_min = if state.disk_full { short_capacity / 2 } else { short_capacity };
    let dead_behind = (is_full || used * 4 > limit * 3) && dead >= dead_min && pays;
    // This may exceed the limit: a full segment may not fit into the space left in others.
    let further =
        if state.disk_full { 0 } else { segment_capacity(long_bytes, state.groups.len()) };
    let free_bytes =
        state.current_free_bytes + state.spare_capacity(state.spares, state.spares, 0) + further;
    let fits = live + live / 8 + state.queue.bytes() <= free_bytes;
    let worth = live > 0 && fits && (is_sparse || half_dead || dead_behind);
    worth.then(|| ReadGuard::begin(&oldest.segment))
}

/// Queues copies of the live records in `segment` that are not entries; their content is in memory.
fn move_state_records(state: &mut JournalState, segment: u32) {
    let mut drafts = Vec::new();
    for (id, group) in state.groups.iter().filter(|(_, group)| group.live_in(segment) > 0) {
        for kind in STATE_RECORD_KINDS {
            let record =
                group.state_record(kind).filter(|record| record.address.segment == segment);
            let Some(record) = record else { continue };
            let (position, payload) = match kind {
                RecordKind::Created => (None, Some(group.descriptor.clone())),
                RecordKind::Vote => (None, group.vote.clone()),
                RecordKind::Purge => (group.purged, None),
                _ => (group.committed, None),
            };
            drafts.push(NewRecord {
                kind,
                group: *id,
                position: position.unwrap_or_default(),
                payload: payload.unwrap_or_else(Bytes::new),
                moves: Some(record.sequence),
            });
        }
    }
    for draft in drafts {
        state.push_moved(draft);
    }
}

/// Returns live entries stored in `segment`, as many as one step may move.
fn entries_in(state: &JournalState, segment: u32) -> Vec<EntriesToMove> {
    let mut all = Vec::new();
    let mut bytes = 0;
    for (id, group) in state.groups.iter().filter(|(_, group)| group.live_in(segment) > 0) {
        let mut entries = Vec::new();
        for (index, slot) in group.indexes_in(segment) {
            if bytes >= REWRITE_BYTES_PER_STEP {
                break;
            }
            let record = group.record_bytes_of(index).unwrap_or(0);
            let position = group.position(index).unwrap_or(LogPosition { index, ..<_>::default() });
            let kind = RecordKind::Entry;
            bytes += record;
            entries.push((
                StoredRecord { kind, position, address: slot.address, bytes: record },
                slot.sequence,
            ));
        }
        if !entries.is_empty() {
            all.push(EntriesToMove { group: *id, entries });
        }
    }
    all
}
