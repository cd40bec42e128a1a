//! Opens a *journal*, the write-ahead log that all replicas of a node share: scans its files,
//! rebuilds the index, and resumes the writer.
//!
//! Terms:
//! * A *group* is the Raft log of one replica. If it may have lost a durable record, it is
//!   *retired*: it can only be destroyed.
//! * A *segment* is one file of the log. *Spare* files wait for reuse, and *fresh* ones were still
//!   being preallocated. The *witness* is a small file that records which segments must exist.
//! * A *batch* is the records of one write. A *mark* is a batch without records, which lists the
//!   last record of each group, and proves that earlier batches were synced.
//!
//! Owns: files found in the directory, the report, the state from which the writer continues.
//! Invariants:
//! * Every acknowledged record is found, or its group is reported in `Recovery::retired`, even if a
//!   whole file is missing or was rolled back.
//! * The recovered state and the retirement of groups are durable before any new record is.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use bytes::Bytes;
use holdfast_env::{Clock, Disk, Entropy, OpenMode, create_durably};

use crate::batch::GroupTail;
use crate::error::{Error, IoContext, Result};
use crate::eviction::Sweep;
use crate::group::{Group, GroupId, LogPosition};
use crate::journal::Journal;
use crate::options::{JournalOptions, SEGMENT_BYTES_MIN};
use crate::pauses::MarkScheduler;
use crate::queue::WriteBuffer;
use crate::replay::Replay;
use crate::segment::{FileName, SEGMENT_HEADER_BYTES, Segment, SegmentHeader, seed};
use crate::segment_table::SegmentTable;
use crate::sizing::SegmentSizer;
use crate::space::{Spares, create_first};
use crate::state::JournalState;
use crate::walk::{LogEnd, OpenSegment, Scanner};
use crate::witness::{Witness, WitnessState};
use crate::writer::Writer;

/// Chunk size for writing the current segment again.
const WRITE_AGAIN_BYTES: usize = 64 * 1024;

/// A group as recovery found it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoveredGroup {
    pub group: GroupId,
    /// The caller's metadata, given at its creation.
    pub descriptor: Bytes,
    pub vote: Option<Bytes>,
    /// Its committed position; may be older than the one saved last.
    pub committed: Option<LogPosition>,
    /// The last entry that log compaction has removed.
    pub purged: Option<LogPosition>,
    /// First index in the log.
    pub first_index: Option<u64>,
    /// Last index in the log.
    pub last_index: Option<u64>,
}

/// The report of a recovery.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Recovery {
    /// Intact groups, in order.
    pub groups: Vec<RecoveredGroup>,
    /// Groups that lost durable records. Retire their replicas and destroy them here.
    pub retired: Vec<GroupId>,
    /// Bytes read.
    pub scanned_bytes: u64,
    /// Segments found in use.
    pub segments: usize,
    /// Damaged locations before the end of the log: file and offset.
    pub damage: Vec<(PathBuf, u64)>,
    /// Whether a batch that was torn by a crash was cut off.
    pub torn_tail: bool,
    /// Sequence number of the next record. Over the life of a journal it only grows, unless
    /// `lost_end`.
    pub end: u64,
    /// Whether durable records are missing at the end of the log.
    pub lost_end: bool,
}

impl Journal {
    /// Opens the journal in `directory`, creating it if there is none.
    ///
    /// Damage does not prevent opening; see [`Recovery::retired`]. The caller ensures that only one
    /// process at a time opens a directory. Cost: one read of all segments in use.
    ///
    /// # Errors
    /// [`Error::Options`]; [`Error::Io`]; [`Error::Corrupt`] if no segment has a readable header,
    /// if all segments of a journal are missing, or if the files belong to different journals: the
    /// store has to be replaced. [`Error::Newer`]: nothing was written.
    pub fn open(
        disk: Arc<dyn Disk>,
        entropy: Arc<dyn Entropy>,
        clock: Arc<dyn Clock>,
        directory: &Path,
        options: JournalOptions,
    ) -> Result<(Arc<Journal>, Writer, Recovery)> {
        options.validate()?;
        create_durably(disk.as_ref(), directory).at("create directory", directory)?;
        let files = Files::list(disk.as_ref(), directory)?;
        let (mut segments, journal_id) =
            open_segments(disk.as_ref(), &files, OpenMode::Write, || entropy.u64())?;
        let mut next_number = files.next_number();
        if segments.is_empty() {
            segments.push(first_segment(&*disk, directory, &options, (journal_id, next_number))?);
            next_number += 1;
        }
        let mut scanner = Scanner::new(&segments, files.witnessed);
        scanner.run();
        let witnessed =
            files.witnessed.unwrap_or(WitnessState { journal: journal_id, ..<_>::default() });
        let witness = Witness::open(disk.as_ref(), directory, witnessed)?;
        // The log ends in the last of `used`. Later segments hold nothing that was acknowledged.
        let used = segments.get(..=scanner.end.segment).unwrap_or_default();
        let later = segments.get(used.len()..).unwrap_or_default();
        let mut writer = Writer {
            journal_id,
            run: entropy.u64(),
            directory: directory.to_path_buf(),
            spares: Spares::new(next_number),
            unmarked: !scanner.marked,
            ..Writer::resume((disk, clock, witness), options, used, &scanner.end)
        };
        let mut recovery = scanner.report;
        recovery.segments = used.len();
        recovery.end = scanner.end.sequence;
        recovery.scanned_bytes = scanner.window.scanned_bytes;
        writer.take_groups(scanner.replay, &mut recovery);
        // This comes first, because recording retirements may need the space.
        writer.adopt_as_spares(files.spare.iter().map(|(_, path)| path))?;
        writer.persist_retirements()?;
        writer.remove_fresh(&files)?;
        writer.adopt_as_spares(later.iter().map(|open| &open.segment.path))?;
        writer.sync_recovered_state()?;
        Ok((Arc::clone(&writer.journal), writer, recovery))
    }
}

/// Checks that no newer binary wrote the journal in `directory`; writes nothing. A missing or
/// damaged journal passes: opening it reports the damage.
///
/// # Errors
/// Only [`Error::Newer`].
pub fn check_formats(disk: &dyn Disk, directory: &Path) -> Result<()> {
    let files = Files::list(disk, directory);
    match files.and_then(|files| open_segments(disk, &files, OpenMode::Read, || 0)) {
        Err(error @ Error::Newer { .. }) => Err(error),
        _ => Ok(()),
    }
}

/// Creates the first segment of a new journal.
fn first_segment(
    disk: &dyn Disk,
    directory: &Path,
    options: &JournalOptions,
    (journal, sequence): (u64, u32),
) -> Result<OpenSegment> {
    let header = SegmentHeader {
        journal,
        sequence,
        segment_bytes: options.short_bytes(),
        first_sequence: 1,
        first_number: 1,
    };
    let segment = create_first(disk, directory, &header)?;
    Ok(OpenSegment { segment, header: Some(header), is_short: false })
}

pub(crate) fn describe(groups: &BTreeMap<GroupId, Group>, recovery: &mut Recovery) {
    for (id, group) in groups {
        if group.retired {
            recovery.retired.push(*id);
            continue;
        }
        recovery.groups.push(RecoveredGroup {
            group: *id,
            descriptor: group.descriptor.clone(),
            vote: group.vote.clone(),
            committed: group.committed,
            purged: group.purged,
            first_index: group.last_index().map(|_| group.first()),
            last_index: group.last_index(),
        });
    }
}

/// The files of the directory.
pub(crate) struct Files {
    directory: PathBuf,
    in_use: Vec<(u32, PathBuf)>,
    pub(crate) spare: Vec<(u32, PathBuf)>,
    fresh: Vec<(u32, PathBuf)>,
    /// The newest intact slot of the witness.
    pub(crate) witnessed: Option<WitnessState>,
}

impl Files {
    pub(crate) fn list(disk: &dyn Disk, directory: &Path) -> Result<Self> {
        let (mut in_use, mut spare, mut fresh) = (Vec::new(), Vec::new(), Vec::new());
        for path in disk.list(directory).at("list", directory)? {
            match FileName::of(&path) {
                Some(FileName::InUse(number)) => in_use.push((number, path)),
                Some(FileName::Spare(number)) => spare.push((number, path)),
                Some(FileName::Fresh(number)) => fresh.push((number, path)),
                None => {}
            }
        }
        in_use.sort();
        spare.sort();
        fresh.sort();
        let witnessed = WitnessState::read(disk, directory)?;
        if let (Some(witnessed), true) = (witnessed, in_use.is_empty()) {
            let path = FileName::InUse(witnessed.newest).path(directory);
            return Err(Error::Corrupt { path, offset: 0, what: "at least one segment in use" });
        }
        let directory = directory.to_path_buf();
        Ok(Self { directory, in_use, spare, fresh, witnessed })
    }

    /// Returns a number above that of every file and of every segment the witness knows.
    fn next_number(&self) -> u32 {
        let files = self.in_use.iter().chain(&self.spare).chain(&self.fresh);
        let numbers = files
            .map(|(number, _)| *number)
            .chain(self.witnessed.map(|witnessed| witnessed.newest));
        numbers.max().unwrap_or(0) + 1
    }
}

/// Opens all files in use and determines the id of their journal.
pub(crate) fn open_segments(
    disk: &dyn Disk,
    files: &Files,
    mode: OpenMode,
    fresh_id: impl FnOnce() -> u64,
) -> Result<(Vec<OpenSegment>, u64)> {
    let mut opened = Vec::new();
    let mut journal = None;
    for (number, path) in &files.in_use {
        let file = disk.open(path, mode).at("open", path)?;
        let length = file.len().at("measure", path)?;
        let header = SegmentHeader::read(file.as_ref(), path)?.filter(|h| h.sequence == *number);
        let id = header.map(|header| header.journal);
        if id.is_some_and(|id| *journal.get_or_insert(id) != id) {
            let what = "a segment of the same journal as the others";
            return Err(Error::Corrupt { path: path.clone(), offset: 0, what });
        }
        opened.push((*number, path.clone(), file, length, header));
    }
    let journal = match (journal, opened.first()) {
        (Some(journal), _) => journal,
        (None, None) => fresh_id(),
        (None, Some((_, path, ..))) => {
            let what = "a complete segment header";
            return Err(Error::Corrupt { path: path.clone(), offset: 0, what });
        }
    };
    if let Some(witnessed) = &files.witnessed {
        witnessed.check_journal(&files.directory, journal)?;
    }
    let segments = opened.into_iter().map(|(sequence, path, file, length, header)| {
        let bytes = header.map_or(length.max(SEGMENT_BYTES_MIN), |header| header.segment_bytes);
        let seed = seed(journal, sequence);
        let readers = AtomicUsize::new(0);
        let segment = Arc::new(Segment { sequence, path, file, bytes, seed, readers });
        OpenSegment { segment, header, is_short: length < bytes }
    });
    Ok((segments.collect(), journal))
}

impl Writer {
    /// Creates a writer that continues at `end`, with segments but without groups.
    fn resume(
        (disk, clock, witness): (Arc<dyn Disk>, Arc<dyn Clock>, Witness),
        options: JournalOptions,
        used: &[OpenSegment],
        end: &LogEnd,
    ) -> Self {
        let current = used.last().expect("there is a segment, and the log ends in one");
        let mut segment_table = SegmentTable::default();
        for open in used {
            segment_table.open(Arc::clone(&open.segment));
        }
        let state = JournalState::new(options.clone(), segment_table, end.sequence);
        let sizing = SegmentSizer::new(clock.monotonic());
        Self {
            journal: Arc::new(Journal::new(state)),
            disk,
            clock,
            directory: PathBuf::new(),
            options,
            journal_id: 0,
            run: 0,
            current: Arc::clone(&current.segment),
            offset: end.offset,
            written_up_to: end.offset,
            number: end.number,
            previous_checksum: end.previous_checksum.unwrap_or(0),
            durable_below: end.number,
            sequence: end.sequence,
            oldest: used.first().map_or(0, |open| open.segment.sequence),
            oldest_since: end.number,
            witness,
            witnessed_at: Duration::ZERO,
            tails: BTreeMap::new(),
            spares: Spares::default(),
            sizing,
            unmarked: false,
            last_sync: Duration::ZERO,
            mark_scheduler: MarkScheduler::default(),
            written: None,
            spare_buffer: WriteBuffer::default(),
            sweep: Sweep::default(),
        }
    }

    /// Takes over the replayed groups, and reports them.
    fn take_groups(&mut self, replay: Replay, recovery: &mut Recovery) {
        let mut state = self.journal.lock();
        state.groups = replay.finish(&mut state.segment_table);
        describe(&state.groups, recovery);
        let tails = state.groups.iter().map(|(id, group)| {
            (*id, GroupTail { group: *id, last: group.last_sequence, retired: group.retired })
        });
        self.tails = tails.collect();
    }

    /// Writes the recovered part of the current segment again. If a sync failed before the previous
    /// process exited, pages may be readable and count as clean although they never reached the
    /// disk. The next sync writes back only what is written again. Earlier segments were synced.
    fn write_again(&self) -> Result<()> {
        let file = &self.current.file;
        let path = &self.current.path;
        let mut chunk = vec![0; WRITE_AGAIN_BYTES];
        let mut at = 0;
        while at < self.offset {
            let left = usize::try_from(self.offset - at).unwrap_or(usize::MAX);
            let bytes = &mut chunk[..left.min(WRITE_AGAIN_BYTES)];
            // Unreadable parts were reported as damage.
            if file.read_exact_at(bytes, at).is_ok() {
                file.write_all_at(bytes, at).at("write", path)?;
            }
            at += bytes.len() as u64;
        }
        Ok(())
    }

    /// Makes the retirement of groups durable, because it must outlive the damaged segment that
    /// caused it. It is written twice, so that no single fault undoes it.
    fn persist_retirements(&mut self) -> Result<()> {
        if self.tails.values().any(|tail| tail.retired) {
            self.write_mark()?;
            self.write_mark()?;
            self.sync()?;
        }
        Ok(())
    }

    /// Removes files whose preparation was not finished.
    fn remove_fresh(&self, files: &Files) -> Result<()> {
        for (_, path) in &files.fresh {
            self.disk.remove_file(path).at("remove", path)?;
        }
        if files.fresh.is_empty() { Ok(()) } else { self.sync_directory() }
    }

    /// Turns files that are not in use into spares; removes surplus ones and those of another size.
    fn adopt_as_spares<'a>(&mut self, unused: impl Iterator<Item = &'a PathBuf>) -> Result<()> {
        let mut changed = false;
        for path in unused {
            let file = self.disk.open(path, OpenMode::Write).at("open", path)?;
            let bytes = file.len().at("measure", path)?;
            if self.spares.len() < self.options.spares_max() && self.options.is_segment_size(bytes)
            {
                let spare = self.spares.next_path(&self.directory);
                self.disk.rename(path, &spare).at("rename", path)?;
                self.spares.adopt(spare, file, bytes);
                self.sizing.is_long |= bytes > self.options.short_bytes();
            } else {
                self.disk.remove_file(path).at("remove", path)?;
            }
            changed = true;
        }
        if changed { self.sync_directory() } else { Ok(()) }
    }

    fn sync_directory(&self) -> Result<()> {
        self.disk.sync_dir(&self.directory).at("sync directory", &self.directory)
    }

    /// Makes the recovered state durable, since it may be unsynced, and prepares the reserve.
    fn sync_recovered_state(&mut self) -> Result<()> {
        // The reserve must hold the live records of any segment in use.
        let short_bytes = self.options.short_bytes();
        self.sizing.is_long |= self.journal.lock().segment_table.has_longer_than(short_bytes);
        while self.keep_spares()? {}
        self.current.file.allocate(self.current.bytes).at("allocate", &self.current.path)?;
        if self.offset == SEGMENT_HEADER_BYTES {
            self.write_opening_mark()?;
        }
        self.write_again()?;
        self.sync()?;
        // Write both slots: after damage, the previous content may no longer be true.
        self.write_witness()?;
        self.write_witness()?;
        self.publish_free_space(&mut self.journal.lock());
        Ok(())
    }
}
