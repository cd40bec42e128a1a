//! Counts the live bytes in each segment (file) of the journal. A record is *live* while a
//! replica's log needs it, and *dead* after it was purged, truncated, replaced or moved.
//!
//! Owns: live bytes per segment, and when a segment may be reused.
//! Invariants:
//! * A segment whose live bytes are 0 is free once the records that freed it are durable.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::segment::Segment;

/// The location of a record. Segment 0 does not exist; it denotes a record that is still queued.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RecordAddress {
    pub(crate) segment: u32,
    pub(crate) offset: u32,
}

impl RecordAddress {
    /// Whether the record was written.
    pub(crate) fn is_written(self) -> bool {
        self.segment != 0
    }
}

/// A segment in use.
#[derive(Debug)]
pub(crate) struct SegmentUse {
    pub(crate) segment: Arc<Segment>,
    pub(crate) live_bytes: u64,
    /// Bytes of all its records.
    pub(crate) total_bytes: u64,
    /// Every record below this sequence number must be durable before the file is used again.
    pub(crate) freed_at: u64,
}

/// All segments in use.
#[derive(Debug, Default)]
pub(crate) struct SegmentTable {
    pub(crate) segments: BTreeMap<u32, SegmentUse>,
}

impl SegmentTable {
    /// Adds a segment that came into use.
    pub(crate) fn open(&mut self, segment: Arc<Segment>) {
        let entry = SegmentUse { segment, live_bytes: 0, total_bytes: 0, freed_at: 0 };
        let before = self.segments.insert(entry.segment.sequence, entry);
        assert!(before.is_none(), "a segment's sequence number is never used again");
    }

    /// Counts a live record of `bytes` that was written at `address`.
    pub(crate) fn add(&mut self, address: RecordAddress, bytes: u64) {
        if let Some(entry) = self.segments.get_mut(&address.segment) {
            entry.live_bytes += bytes;
            entry.total_bytes += bytes;
        }
    }

    /// Counts a record of `bytes` at `address` that is never live, since only replay needs it.
    pub(crate) fn add_dead(&mut self, address: RecordAddress, bytes: u64) {
        if let Some(entry) = self.segments.get_mut(&address.segment) {
            entry.total_bytes += bytes;
        }
    }

    /// Counts `bytes` of live records in `segment` as dead once `sequence` is durable.
    pub(crate) fn remove(&mut self, segment: u32, bytes: u64, sequence: u64) {
        if let Some(entry) = self.segments.get_mut(&segment) {
            assert!(entry.live_bytes >= bytes, "more was freed than lived in {segment}");
            entry.live_bytes -= bytes;
            entry.freed_at = entry.freed_at.max(sequence);
        }
    }

    /// The oldest segment, if it is not the only one.
    pub(crate) fn oldest(&self) -> Option<&SegmentUse> {
        if self.segments.len() < 2 {
            return None;
        }
        self.segments.values().next()
    }

    /// Sequence number of the oldest segment that is needed; the newest one always is.
    pub(crate) fn first_needed(&self, durable: u64) -> Option<u32> {
        let is_free = |entry: &SegmentUse| {
            entry.live_bytes == 0
                && entry.freed_at <= durable
                && entry.segment.readers.load(Ordering::Acquire) == 0
        };
        let needed = self.segments.iter().find(|(_, entry)| !is_free(entry));
        needed.or_else(|| self.segments.last_key_value()).map(|(sequence, _)| *sequence)
    }

    /// Whether there is a segment below `sequence`.
    pub(crate) fn begins_below(&self, sequence: u32) -> bool {
        self.segments.first_key_value().is_some_and(|(first, _)| *first < sequence)
    }

    /// Removes and returns the oldest segment if it is below `sequence`. Records below `durable`
    /// are durable.
    pub(crate) fn take_below(&mut self, sequence: u32, durable: u64) -> Option<Arc<Segment>> {
        let first = self.segments.first_entry().filter(|entry| *entry.key() < sequence)?;
        let SegmentUse { segment, live_bytes, freed_at, .. } = first.remove();
        assert!(live_bytes == 0, "no record is needed of a segment that is freed");
        assert!(
            freed_at <= durable,
            "the records that free a segment are durable before its reuse"
        );
        let readers = segment.readers.load(Ordering::Acquire);
        assert!(readers == 0, "a segment is not reused while it is read");
        Some(segment)
    }

    /// Sets the bytes of all records in `segment`, dead ones included, as recovery counted them.
    pub(crate) fn set_total(&mut self, segment: u32, total_bytes: u64) {
        if let Some(entry) = self.segments.get_mut(&segment) {
            entry.total_bytes = entry.live_bytes.max(total_bytes);
        }
    }

    /// Dead bytes in all segments but the current one, with a share of the space around records: a
    /// segment counts as the fraction of its records that is dead. Records are counted, not free
    /// space, so that moving live records never appears to gain anything.
    pub(crate) fn dead_bytes(&self) -> u64 {
        let closed = self.segments.values().rev().skip(1);
        let dead = closed.map(|entry| {
            let dead = u128::from(entry.total_bytes - entry.live_bytes);
            let part = dead * u128::from(entry.segment.bytes);
            part.checked_div(u128::from(entry.total_bytes)).unwrap_or(0)
        });
        u64::try_from(dead.sum::<u128>()).unwrap_or(u64::MAX)
    }

    /// Size of all segments, bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.segments.values().map(|entry| entry.segment.bytes).sum()
    }

    /// Size of all segments if each counts as at most `bytes_max`.
    pub(crate) fn bytes_capped(&self, bytes_max: u64) -> u64 {
        self.segments.values().map(|entry| entry.segment.bytes.min(bytes_max)).sum()
    }

    /// Whether a segment in use is longer than `bytes`.
    pub(crate) fn has_longer_than(&self, bytes: u64) -> bool {
        self.segments.values().any(|used| used.segment.bytes > bytes)
    }

    /// Whether some prefix of the segments, oldest first, has at most 1 / `share` of its bytes
    /// live. The search stops at the segment that reaches `bytes_max`, and excludes the `newest`
    /// segments.
    pub(crate) fn begins_sparse(&self, share: u64, bytes_max: u64, newest: usize) -> bool {
        let (mut live, mut bytes) = (0, 0);
        for entry in self.segments.values().take(self.segments.len().saturating_sub(newest)) {
            live += entry.live_bytes;
            bytes += entry.segment.bytes;
            if live <= bytes / share {
                return true;
            }
            if bytes >= bytes_max {
                break;
            }
        }
        false
    }

    /// Live bytes of all segments.
    pub(crate) fn live_bytes(&self) -> u64 {
        self.segments.values().map(|entry| entry.live_bytes).sum()
    }
}
