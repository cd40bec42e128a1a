//! The scan of recovery: reads the batches of all segments (files) and finds the end of the log.
//!
//! Batches are numbered, and each carries `durable_below`, a batch number: all batches below it
//! were durable when this one was written. Suppose that batch 41 is invalid. If a later batch has a
//! `durable_below` above 41, batch 41 was corrupted after its sync, and the scan reports damage and
//! continues. Otherwise it is a *torn tail*, a write that a crash interrupted, and the log ends
//! before it. A *mark* is a batch without records that follows a burst of writes to prove them
//! durable. The *witness* is a file that records which segments must exist.
//!
//! The log is the *journal*, the write-ahead log that all replicas of a node share. A *batch* is
//! the records of one write. A batch *covers* the batches that it proves durable. A batch
//! *continues* the previous one if it has the values in [`LogEnd`].
//!
//! Owns: which batches belong to the log, the difference between a torn tail and corruption, the
//! search for missing segments.
//! Must never know: what records mean.
//! Invariants:
//! * A batch belongs to the log if it continues the previous one; any other batch only if a later
//!   batch covers it.
//! * Nothing above a torn tail ever becomes a part of the log again.
//! Source: the rules drawn in `batch.rs`.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::batch::{BATCH_HEADER_BYTES, BatchHeader, BatchKind, parse_tails};
use crate::record::{RecordView, claimed_bytes, parse, parse_checked};
use crate::recovery::Recovery;
use crate::replay::Replay;
use crate::scan::ReadBuffer;
use crate::segment::{FileName, SEGMENT_HEADER_BYTES, Segment, SegmentHeader};
use crate::segment_table::RecordAddress;
use crate::witness::WitnessState;

/// A file in use.
pub(crate) struct OpenSegment {
    pub(crate) segment: Arc<Segment>,
    pub(crate) header: Option<SegmentHeader>,
    /// Whether the file lost its end, and maybe batches there.
    pub(crate) is_short: bool,
}

/// The end of the log: the location of the next batch, and the values that it must continue.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LogEnd {
    /// The index of the segment in the scanner's list.
    pub(crate) segment: usize,
    pub(crate) offset: u64,
    /// The number of the next batch.
    pub(crate) number: u64,
    /// The sequence number of the next record.
    pub(crate) sequence: u64,
    /// The checksum of the last batch, which the next one must contain.
    pub(crate) previous_checksum: Option<u64>,
}

/// Walks from batch to batch.
pub(crate) struct Scanner<'a> {
    segments: &'a [OpenSegment],
    witness: Option<WitnessState>,
    /// The oldest segment that is needed, according to the latest batch.
    oldest: Option<u32>,
    /// The read buffer.
    pub(crate) window: ReadBuffer,
    /// The replicas' logs, as rebuilt so far.
    pub(crate) replay: Replay,
    /// The damage and the losses found so far.
    pub(crate) report: Recovery,
    pub(crate) end: LogEnd,
    /// Whether the first batch was found, or its number is known from a header.
    begun: bool,
    /// Whether the last batch was a mark, so that every batch is covered.
    pub(crate) marked: bool,
}

impl<'a> Scanner<'a> {
    /// Creates a scanner that begins at the oldest segment.
    pub(crate) fn new(segments: &'a [OpenSegment], witness: Option<WitnessState>) -> Self {
        let header = segments.first().and_then(|open| open.header);
        let end = LogEnd {
            segment: 0,
            offset: SEGMENT_HEADER_BYTES,
            number: header.map_or(1, |header| header.first_number),
            sequence: header.map_or(1, |header| header.first_sequence),
            previous_checksum: None,
        };
        Self {
            segments,
            witness,
            oldest: witness.map(|witnessed| witnessed.oldest),
            window: ReadBuffer::default(),
            replay: Replay::starting_at(end.sequence),
            report: Recovery::default(),
            end,
            begun: header.is_some(),
            marked: true,
        }
    }

    /// Walks to the end of the log.
    pub(crate) fn run(&mut self) {
        while let Some((at, header, checksum)) = self.locate() {
            if !self.replay_batch(at, &header, checksum) {
                break;
            }
        }
        // The file in which the log ends must have its full length, and later ones a header.
        let rest = self.segments.iter().enumerate().skip(self.end.segment);
        let damaged = |(at, open): (usize, &OpenSegment)| {
            open.is_short || (at > self.end.segment && open.header.is_none())
        };
        if rest.into_iter().any(damaged) {
            self.note_damage(self.end);
            self.note_lost_end();
        }
        self.detect_missing();
    }

    /// Detects segments and records that must exist and are missing.
    fn detect_missing(&mut self) {
        let (Some(first), Some(last)) = (self.segments.first(), self.segments.last()) else {
            return;
        };
        if let Some(oldest) = self.oldest.filter(|oldest| *oldest < first.segment.sequence) {
            self.report.damage.push((sibling_path(&first.segment.path, oldest), 0));
            self.replay.note_lost_beginning();
        }
        let Some(witnessed) = self.witness else { return };
        if witnessed.newest > last.segment.sequence {
            self.report.damage.push((sibling_path(&last.segment.path, witnessed.newest), 0));
            self.note_lost_end();
        } else if witnessed.records > self.end.sequence {
            self.note_damage(self.end);
            self.note_lost_end();
        }
    }

    /// Records that durable records are missing at the end, so that any replica may have lost some.
    fn note_lost_end(&mut self) {
        self.report.lost_end = true;
        self.replay.note_lost_records();
    }

    /// Returns the next batch of the log: the one that follows here or in the next segment, or,
    /// after damage, the first intact one.
    fn locate(&mut self) -> Option<(LogEnd, BatchHeader, u64)> {
        let mut first = None;
        let mut segment = self.end.segment;
        let mut offset = self.end.offset;
        while let Some(open) = self.segments.get(segment) {
            let found = self.window.next_header(&open.segment, offset);
            let Some((at, header, checksum)) =
                found.filter(|(_, h, _)| self.may_belong(segment, h))
            else {
                segment += 1;
                offset = SEGMENT_HEADER_BYTES;
                continue;
            };
            offset = at + header.batch_bytes();
            let here = LogEnd { segment, offset: at, ..self.end };
            if self.follows(&header) {
                return Some((here, header, checksum));
            }
            if header.number < self.end.number {
                continue;
            }
            first.get_or_insert((here, header, checksum));
            if header.durable_below > self.end.number || !self.begun {
                self.note_damage(self.end);
                return first;
            }
        }
        // The rest are remains of batches that were never acknowledged.
        if first.is_some() {
            // `sometimes!` only records that a simulation has reached this case.
            holdfast_env::sometimes!(TORN_TAIL_RECOVERED);
            self.report.torn_tail = true;
        }
        None
    }

    /// Whether a batch in `segment` can be a part of the log. The last batch that fitted may be
    /// followed by remains of torn ones, with numbers that the next segment used again.
    fn may_belong(&self, segment: usize, header: &BatchHeader) -> bool {
        let next = self.segments.get(segment + 1).and_then(|open| open.header);
        next.is_none_or(|next| header.number < next.first_number)
    }

    /// Whether a batch continues the log.
    fn follows(&self, header: &BatchHeader) -> bool {
        self.begun
            && header.number == self.end.number
            && self
                .end
                .previous_checksum
                .is_none_or(|previous_checksum| previous_checksum == header.previous_checksum)
    }

    fn note_damage(&mut self, at: LogEnd) {
        if let Some(open) = self.segments.get(at.segment) {
            self.report.damage.push((open.segment.path.clone(), at.offset));
        }
    }

    /// Whether a batch at or after `from` states that batch `number` was durable.
    fn is_proven_durable(&mut self, number: u64, from: LogEnd) -> bool {
        let mut segment = from.segment;
        let mut offset = from.offset;
        while let Some(open) = self.segments.get(segment) {
            let found = self.window.next_header(&open.segment, offset);
            match found.filter(|(_, header, _)| self.may_belong(segment, header)) {
                Some((_, header, _)) if header.durable_below > number => return true,
                Some((at, header, _)) => offset = at + header.batch_bytes(),
                None => {
                    segment += 1;
                    offset = SEGMENT_HEADER_BYTES;
                }
            }
        }
        false
    }

    /// Replays a batch. Returns false if it is torn: the log ends before it.
    fn replay_batch(&mut self, at: LogEnd, header: &BatchHeader, checksum: u64) -> bool {
        if !self.begun {
            self.begin(at, header);
        } else if header.first_sequence != self.end.sequence {
            self.replay.note_lost_records();
        }
        let next = LogEnd {
            segment: at.segment,
            offset: at.offset + header.batch_bytes(),
            number: header.number + 1,
            sequence: header.end_sequence(),
            previous_checksum: Some(checksum),
        };
        let is_intact = match header.kind {
            BatchKind::Filler => true,
            BatchKind::Mark => self.replay_mark(at, header),
            BatchKind::Records => self.replay_records(at, header, false),
        };
        if !is_intact {
            if !self.is_proven_durable(header.number, next) {
                holdfast_env::sometimes!(TORN_TAIL_RECOVERED);
                self.report.torn_tail = true;
                return false;
            }
            self.note_damage(at);
            if header.kind == BatchKind::Records {
                self.replay_records(at, header, true);
            }
        }
        self.oldest = self.oldest.max(Some(header.oldest));
        self.end = next;
        self.marked = is_intact && header.kind == BatchKind::Mark;
        true
    }

    /// Begins with the first batch found, because the first segment has no header.
    fn begin(&mut self, at: LogEnd, header: &BatchHeader) {
        self.begun = true;
        let opening =
            at.segment == 0 && at.offset == SEGMENT_HEADER_BYTES && header.kind == BatchKind::Mark;
        // Unless it is the segment's opening mark, it is unknown what was lost before it.
        self.replay.origin = if opening { header.first_sequence } else { 0 };
    }

    fn replay_mark(&mut self, at: LogEnd, header: &BatchHeader) -> bool {
        let Some(OpenSegment { segment, .. }) = self.segments.get(at.segment) else {
            return false;
        };
        let start = at.offset + BATCH_HEADER_BYTES as u64;
        let body = self.window.bytes(segment, start, u64::from(header.body_bytes));
        let tails = parse_tails(header, body, segment.seed_at(start));
        if let Some(tails) = &tails {
            self.replay.check(tails);
        }
        tails.is_some()
    }

    /// Replays the records of a batch if all are intact or, with `damaged`, those that are.
    fn replay_records(&mut self, at: LogEnd, header: &BatchHeader, damaged: bool) -> bool {
        let Some(OpenSegment { segment, .. }) = self.segments.get(at.segment) else {
            return false;
        };
        let start = at.offset + BATCH_HEADER_BYTES as u64;
        let body = self.window.bytes(segment, start, u64::from(header.body_bytes));
        let apply = |replay: &mut Replay, ordinal: u32, offset: u64, record: &RecordView<'_>| {
            let offset = u32::try_from(offset).unwrap_or(u32::MAX);
            let address = RecordAddress { segment: segment.sequence, offset };
            replay.apply(header.first_sequence + u64::from(ordinal), record, address);
        };
        if !damaged && are_intact(body, segment, start, header.records) {
            let mut at = 0;
            for ordinal in 0..header.records {
                let record = parse_checked(body.get(at..).unwrap_or_default());
                let record = record.expect("it was read a moment ago");
                apply(&mut self.replay, ordinal, start + at as u64, &record);
                at += record.bytes;
            }
            return true;
        }
        // `defect!` is true only if a test enables this seeded bug: a torn record is skipped.
        let accepts_torn = holdfast_env::defect!(ACCEPT_TORN_RECORD);
        if !damaged && !accepts_torn {
            return false;
        }
        let (records, is_intact) = parse_records(body, segment, start, header.records);
        let mut expected = 0;
        for (ordinal, offset, record) in &records {
            if *ordinal != expected && !accepts_torn {
                self.replay.note_lost_records();
            }
            expected = ordinal + 1;
            apply(&mut self.replay, *ordinal, *offset, record);
        }
        if expected != header.records && !accepts_torn {
            self.replay.note_lost_records();
        }
        is_intact || accepts_torn
    }
}

/// Returns the path of segment `sequence` in the directory of the segment at `path`.
fn sibling_path(path: &Path, sequence: u32) -> PathBuf {
    FileName::InUse(sequence).path(path.parent().unwrap_or(path))
}

/// Whether a body consists of exactly `count` intact records.
fn are_intact(body: &[u8], segment: &Segment, start: u64, count: u32) -> bool {
    let mut at = 0;
    for _ in 0..count {
        let rest = body.get(at..).unwrap_or_default();
        let Some(record) = parse(rest, segment.seed_at(start + at as u64)) else { return false };
        at += record.bytes;
    }
    at == body.len()
}

/// A record with its number in the batch and its offset in the segment.
pub(crate) type Located<'a> = (u32, u64, RecordView<'a>);

/// Returns the intact records of a body, and whether they are all of it. A damaged record is
/// skipped if its length still leads to an intact one.
pub(crate) fn parse_records<'a>(
    body: &'a [u8],
    segment: &Segment,
    start: u64,
    count: u32,
) -> (Vec<Located<'a>>, bool) {
    let mut records = Vec::new();
    let mut at = 0;
    let mut bad = 0;
    for ordinal in 0..count {
        let rest = body.get(at..).unwrap_or_default();
        let offset = start + at as u64;
        match parse(rest, segment.seed_at(offset)) {
            Some(record) => {
                bad = 0;
                at += record.bytes;
                records.push((ordinal, offset, record));
            }
            None => {
                bad += 1;
                match claimed_bytes(rest) {
                    Some(length) if bad == 1 => at += length,
                    _ => break,
                }
            }
        }
    }
    let is_intact = records.len() == count as usize && at == body.len();
    (records, is_intact)
}
