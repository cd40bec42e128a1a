//! Read-only access to the files (*segments*) of the journal, a node's write-ahead log, for
//! `holdfast inspect`.
//!
//! A segment holds batches, and a batch holds records of groups (the logs of the replicas). A mark
//! is a batch that lists each group's last record instead, and a filler is zeros that fill a gap.
//! Each checksum has a *seed* that is derived from the journal, the segment and the offset. The
//! witness is a separate file that records which segments must exist.
//!
//! Owns: an iterator over the batches of one file, a summary of a whole directory.
//! Invariants:
//! * Nothing is written.

use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicUsize;

use bytes::Bytes;
use holdfast_env::{Disk, OpenMode};

use crate::batch::{BATCH_HEADER_BYTES, BatchHeader, BatchKind, GroupTail, parse_tails};
use crate::error::{Error, IoContext, Result};
use crate::group::{GroupId, LogPosition};
use crate::record::RecordKind;
use crate::recovery::{Files, Recovery, describe, open_segments};
use crate::scan::ReadBuffer;
use crate::segment::{FileName, SEGMENT_HEADER_BYTES, Segment, SegmentHeader, seed};
use crate::segment_table::SegmentTable;
use crate::walk::{Scanner, parse_records};
use crate::witness::WitnessState;

/// A record of a segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InspectedRecord {
    pub sequence: u64,
    /// Its offset in the file.
    pub offset: u64,
    pub kind: RecordKind,
    /// Whether it was moved here out of an older segment.
    pub rewritten: bool,
    pub group: GroupId,
    /// Sequence number of the group's previous record.
    pub previous: u64,
    /// Its log position, if the kind has one.
    pub position: LogPosition,
    /// Its payload, if the kind has one.
    pub payload: Bytes,
}

/// A batch of a segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InspectedBatch {
    /// Its offset in the file.
    pub offset: u64,
    /// Its size, bytes.
    pub bytes: u64,
    pub kind: BatchKind,
    pub number: u64,
    /// Batches below this number were durable when it was written. The command prints it as
    /// "claim".
    pub durable_below: u64,
    /// Sequence number of its first record.
    pub first_sequence: u64,
    /// Sequence number of the oldest segment that was needed when it was written.
    pub oldest: u32,
    /// Whether it contains the checksum of the previous batch in this file; always true for the
    /// first one.
    pub linked: bool,
    /// Whether nothing in it is damaged.
    pub whole: bool,
    /// Its intact records.
    pub records: Vec<InspectedRecord>,
    /// If it is a mark: the last record of each group.
    pub tails: Vec<GroupTail>,
}

/// Iterates over the batches of a segment file whose header is intact, including the remains of
/// torn writes. Unreadable parts count as damaged.
#[derive(Debug)]
pub struct SegmentInspector {
    header: SegmentHeader,
    segment: Segment,
    /// The read buffer.
    window: ReadBuffer,
    offset: u64,
    /// The checksum of the previous batch.
    previous_checksum: Option<u64>,
}

impl SegmentInspector {
    /// Opens a segment file for reading.
    ///
    /// # Errors
    /// [`Error::Corrupt`] if it has no intact header; [`Error::Newer`].
    pub fn open(disk: &dyn Disk, path: &Path) -> Result<Self> {
        let file = disk.open(path, OpenMode::Read).at("open", path)?;
        let header = SegmentHeader::read(file.as_ref(), path)?.ok_or_else(|| Error::Corrupt {
            path: path.to_path_buf(),
            offset: 0,
            what: "a complete segment header",
        })?;
        let segment = Segment {
            sequence: header.sequence,
            path: path.to_path_buf(),
            file,
            bytes: header.segment_bytes,
            seed: seed(header.journal, header.sequence),
            readers: AtomicUsize::new(0),
        };
        let window = ReadBuffer::default();
        Ok(Self { header, segment, window, offset: SEGMENT_HEADER_BYTES, previous_checksum: None })
    }

    /// Whether a file is a segment in use, by its name.
    pub fn is_segment(path: &Path) -> bool {
        matches!(FileName::of(path), Some(FileName::InUse(_)))
    }

    pub fn header(&self) -> SegmentHeader {
        self.header
    }

    fn advance(&mut self) -> Option<InspectedBatch> {
        let found = self.window.next_header(&self.segment, self.offset);
        let (offset, header, checksum) = found?;
        let linked = self
            .previous_checksum
            .is_none_or(|previous_checksum| previous_checksum == header.previous_checksum);
        self.offset = offset + header.batch_bytes();
        self.previous_checksum = Some(checksum);
        let mut batch = InspectedBatch {
            offset,
            bytes: header.batch_bytes(),
            kind: header.kind,
            number: header.number,
            durable_below: header.durable_below,
            first_sequence: header.first_sequence,
            oldest: header.oldest,
            linked,
            whole: true,
            records: Vec::new(),
            tails: Vec::new(),
        };
        self.fill(&mut batch, &header);
        Some(batch)
    }

    fn fill(&mut self, batch: &mut InspectedBatch, header: &BatchHeader) {
        let start = batch.offset + BATCH_HEADER_BYTES as u64;
        let body = self.window.bytes(&self.segment, start, u64::from(header.body_bytes));
        match header.kind {
            BatchKind::Filler => {}
            BatchKind::Mark => {
                let tails = parse_tails(header, body, self.segment.seed_at(start));
                batch.whole = tails.is_some();
                batch.tails = tails.unwrap_or_default();
            }
            BatchKind::Records => {
                let (records, whole) = parse_records(body, &self.segment, start, header.records);
                batch.whole = whole;
                let inspected = records.iter().map(|(ordinal, offset, record)| InspectedRecord {
                    sequence: header.first_sequence + u64::from(*ordinal),
                    offset: *offset,
                    kind: record.header.kind,
                    rewritten: record.header.rewritten,
                    group: record.header.group,
                    previous: record.header.previous,
                    position: record.header.position,
                    payload: Bytes::copy_from_slice(record.payload),
                });
                batch.records = inspected.collect();
            }
        }
    }
}

impl Iterator for SegmentInspector {
    type Item = InspectedBatch;

    fn next(&mut self) -> Option<Self::Item> {
        self.advance()
    }
}

/// A segment in use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InspectedSegment {
    pub path: PathBuf,
    pub sequence: u32,
    /// Length of the file, bytes.
    pub bytes: u64,
    /// Bytes of its records.
    pub record_bytes: u64,
    /// Bytes of those that are needed.
    pub live_bytes: u64,
}

/// The state of a journal's directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InspectedJournal {
    /// The report that opening it would return.
    pub recovery: Recovery,
    /// The segments in use, oldest first.
    pub segments: Vec<InspectedSegment>,
    /// Number of spare files.
    pub spares: usize,
    /// The newest intact slot of the witness; `None` if there is none.
    pub witness: Option<WitnessState>,
    /// Offset in the last segment at which the log ends.
    pub end: u64,
}

/// Reads all of a journal's directory and reports what opening it would find. Writes nothing, so
/// the retirement of damaged groups is not made durable either.
///
/// # Errors
/// Those of [`Journal::open`](crate::Journal::open) for a directory that exists.
pub fn inspect_directory(disk: &dyn Disk, directory: &Path) -> Result<InspectedJournal> {
    let files = Files::list(disk, directory)?;
    let (segments, _) = open_segments(disk, &files, OpenMode::Read, || 0)?;
    let spares = files.spare.len();
    let witness = files.witnessed;
    let mut found = InspectedJournal { spares, witness, ..InspectedJournal::default() };
    if segments.is_empty() {
        return Ok(found);
    }
    let mut scanner = Scanner::new(&segments, witness);
    scanner.run();
    let used = segments.get(..=scanner.end.segment).unwrap_or_default();
    let mut segment_table = SegmentTable::default();
    for open in used {
        segment_table.open(std::sync::Arc::clone(&open.segment));
    }
    found.end = scanner.end.offset;
    found.recovery = scanner.report;
    found.recovery.segments = used.len();
    found.recovery.scanned_bytes = scanner.window.scanned_bytes;
    describe(&scanner.replay.finish(&mut segment_table), &mut found.recovery);
    found.segments = segment_table
        .segments
        .values()
        .map(|entry| InspectedSegment {
            path: entry.segment.path.clone(),
            sequence: entry.segment.sequence,
            bytes: entry.segment.bytes,
            record_bytes: entry.total_bytes,
            live_bytes: entry.live_bytes,
        })
        .collect();
    Ok(found)
}
