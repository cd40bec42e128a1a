//! Reads log entries: cached ones from memory, the others from the journal's files (segments).
//!
//! Owns: the plan of file reads for a range of indexes, the verification of what was read.
//! Invariants:
//! * Planning needs the lock, reading does not.
//! * A segment is not reused while it is read.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use smallvec::SmallVec;

use crate::error::{Error, IoContext, Result};
use crate::group::{Entry, Group, GroupId, LogPosition};
use crate::record::{RECORD_HEADER_BYTES, RecordKind, parse};
use crate::segment::ReadGuard;
use crate::segment_table::RecordAddress;
use crate::state::JournalState;

/// Records with at most this gap between them are read together.
const GAP_BYTES_MAX: u64 = 16 * 1024;
/// Maximum size of a read that joins several records.
const READ_BYTES_MAX: u64 = 1024 * 1024;

/// A record in a file.
#[derive(Debug)]
pub(crate) struct StoredRecord {
    pub(crate) kind: RecordKind,
    pub(crate) position: LogPosition,
    pub(crate) address: RecordAddress,
    pub(crate) bytes: u64,
}

/// The file reads and cached entries that serve one read request.
#[derive(Debug)]
pub(crate) struct ReadPlan {
    /// The replica whose log is read.
    group: GroupId,
    stored: Vec<StoredRecord>,
    cached: SmallVec<[Entry; 1]>,
    /// Keep the segments, by number, from being reused during the read.
    guards: BTreeMap<u32, ReadGuard>,
}

/// Plans the read of `range`. The cache holds a suffix of the log, so stored entries come first.
pub(crate) fn plan(
    state: &JournalState,
    group: GroupId,
    range: Range<u64>,
    bytes_max: u64,
) -> Result<ReadPlan> {
    let log = state.readable(group)?;
    let mut plan =
        ReadPlan { group, stored: Vec::new(), cached: SmallVec::new(), guards: BTreeMap::new() };
    let end = log.last_index().map_or(0, |last| last + 1).min(range.end);
    if range.start < log.first() && range.start < range.end {
        return Err(Error::Purged { group, first: log.first() });
    }
    let mut bytes = 0;
    for index in range.start..end {
        let size = log.record_bytes_of(index).unwrap_or(0) - RECORD_HEADER_BYTES as u64;
        bytes += size;
        if index > range.start && bytes > bytes_max {
            break;
        }
        plan.add(state, log, index);
    }
    Ok(plan)
}

impl ReadPlan {
    /// Adds the entry at `index`. Its *slot* in the log's index has its segment and offset, and the
    /// segment table lists the segments in use.
    fn add(&mut self, state: &JournalState, log: &Group, index: u64) {
        let (Some(position), Some(slot)) = (log.position(index), log.slot(index)) else { return };
        if let Some(payload) = log.cached(index) {
            self.cached.push(Entry { position, payload: payload.clone() });
            return;
        }
        assert!(slot.address.is_written(), "what is not cached was written");
        let bytes = log.record_bytes_of(index).unwrap_or(0);
        let kind = RecordKind::Entry;
        self.stored.push(StoredRecord { kind, position, address: slot.address, bytes });
        if let Some(entry) = state.segment_table.segments.get(&slot.address.segment) {
            self.guards
                .entry(slot.address.segment)
                .or_insert_with(|| ReadGuard::begin(&entry.segment));
        }
    }

    /// Reads and verifies the stored entries, and appends the cached ones.
    pub(crate) fn run(self) -> Result<SmallVec<[Entry; 1]>> {
        if self.stored.is_empty() {
            return Ok(self.cached);
        }
        let mut entries = SmallVec::with_capacity(self.stored.len() + self.cached.len());
        let mut rest = self.stored.as_slice();
        while let Some(first) = rest.first() {
            let (run, later) = rest.split_at(run_length(rest));
            rest = later;
            let Some(guard) = self.guards.get(&first.address.segment) else {
                unreachable!("a record lies in a segment that is in use")
            };
            for (stored, payload) in run.iter().zip(read_run(guard, self.group, run)?) {
                entries.push(Entry { position: stored.position, payload });
            }
        }
        entries.extend(self.cached);
        Ok(entries)
    }
}

/// Number of records at the start of `stored` that one read can cover.
pub(crate) fn run_length(stored: &[StoredRecord]) -> usize {
    let Some(first) = stored.first() else { return 0 };
    let start = u64::from(first.address.offset);
    let mut end = start + first.bytes;
    let joins = |next: &&StoredRecord| {
        let offset = u64::from(next.address.offset);
        let near = offset >= end && offset - end <= GAP_BYTES_MAX;
        let joins = next.address.segment == first.address.segment
            && near
            && offset + next.bytes - start <= READ_BYTES_MAX;
        end = offset + next.bytes;
        joins
    };
    1 + stored.iter().skip(1).take_while(joins).count()
}

/// Reads neighbouring records with one system call and returns their payloads. Corruption makes the
/// group (the replica's log) permanently unusable, so a second read has to confirm it.
pub(crate) fn read_run(
    guard: &ReadGuard,
    group: GroupId,
    run: &[StoredRecord],
) -> Result<Vec<Bytes>> {
    match read_once(guard, group, run) {
        Err(error) if error.is_corruption() => read_once(guard, group, run),
        read => read,
    }
}

fn read_once(guard: &ReadGuard, group: GroupId, run: &[StoredRecord]) -> Result<Vec<Bytes>> {
    let segment = guard.segment();
    let (Some(first), Some(last)) = (run.first(), run.last()) else { return Ok(Vec::new()) };
    let start = u64::from(first.address.offset);
    let length = u64::from(last.address.offset) + last.bytes - start;
    let mut buffer = vec![0; usize::try_from(length).expect("a read is bounded")];
    match segment.file.read_exact_at(&mut buffer, start) {
        Ok(()) => {}
        // The bad block may be in a gap between the records.
        Err(_) if run.len() > 1 => return read_one_by_one(guard, group, run),
        failed => failed.at("read", &segment.path)?,
    }
    let buffer = Bytes::from(buffer);
    run.iter()
        .map(|stored| {
            let offset = u64::from(stored.address.offset);
            let at = usize::try_from(offset - start).expect("inside the buffer");
            let bytes = usize::try_from(stored.bytes).expect("inside the buffer");
            let record = buffer.slice(at..at + bytes);
            let corrupt = |what| Error::Corrupt { path: segment.path.clone(), offset, what };
            let view = parse(&record, segment.seed_at(offset))
                .ok_or_else(|| corrupt("a record with a valid checksum"))?;
            let same = view.header.group == group
                && view.header.kind == stored.kind
                && (stored.kind != RecordKind::Entry || view.header.position == stored.position);
            if !same {
                return Err(corrupt("the record that the index refers to"));
            }
            Ok(record.slice_ref(view.payload))
        })
        .collect()
}

fn read_one_by_one(guard: &ReadGuard, group: GroupId, run: &[StoredRecord]) -> Result<Vec<Bytes>> {
    let mut payloads = Vec::with_capacity(run.len());
    for stored in run {
        payloads.extend(read_once(guard, group, std::slice::from_ref(stored))?);
    }
    Ok(payloads)
}
