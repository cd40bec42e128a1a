//! The journal's options and fixed limits.
//!
//! The *journal* is the write-ahead log that all Raft replicas of a node share. Terms:
//! * A *group* is the log of one replica in it.
//! * *Segments* are its files: *short* (small) ones under light load, and *long* ones otherwise.
//! * *Spares* are preallocated files that wait to become segments. The last spare is the *reserve*
//!   for records that must never fail, such as votes.
//! * A *mark* is a small write after a burst. It proves that the burst was synced, and lists the
//!   last record of every group.
//! * To free the oldest segment, its *live* (still needed) records are *moved* to the end.

use std::time::Duration;

use holdfast_model::limits::PEER_MESSAGE_BYTES_MAX;

use crate::batch::BATCH_HEADER_BYTES;
use crate::error::{Error, Result};
use crate::segment::SEGMENT_HEADER_BYTES;

/// Longest vote, bytes.
pub const VOTE_BYTES_MAX: usize = 64;
/// Longest group descriptor (the metadata that a group is created with), bytes.
pub const DESCRIPTOR_BYTES_MAX: usize = 4 * 1024;
/// Client writes are rejected when this share of the limit is used, percent.
pub const CLIENT_USAGE_PERCENT_MAX: u64 = 90;
/// Smallest segment, bytes.
pub const SEGMENT_BYTES_MIN: u64 = 32 * 1024;
/// Largest segment, bytes: offsets are 32 bits wide.
pub const SEGMENT_BYTES_MAX: u64 = 1024 * 1024 * 1024;
/// Minimum number of segments within the limit: one in use, one in reserve, two to move records.
pub const SEGMENTS_MIN: u64 = 4;
/// Prepared segments waiting for use: one is the reserve, one lets the writer rotate at once.
pub(crate) const SPARES: usize = 2;
/// Up to 1 / this of the segments may be kept as spares, instead of being deleted and created again
/// when the log shrinks and grows.
const SPARE_DIVISOR: usize = 8;
/// Maximum live bytes moved for each dead byte reclaimed, if the journal is nearly full.
pub(crate) const REWRITE_FACTOR_MAX: u64 = 4;
/// Bytes of one group's entry in a mark.
pub(crate) const TAIL_BYTES: usize = 32;
/// Maximum live bytes moved out of the oldest segment in one step.
pub(crate) const REWRITE_BYTES_PER_STEP: u64 = 1024 * 1024;
/// Bytes of a new file that one step of the writer allocates at least.
pub(crate) const ALLOCATION_BYTES_PER_STEP: u64 = 1024 * 1024;
/// Bytes of a new file that one step of the writer fills with zeros. Under load, there is one such
/// step each time that as many bytes have been written to the log.
pub(crate) const FILL_BYTES_PER_STEP: u64 = 512 * 1024;
/// Delay before the allocation of a segment is retried on a full disk.
pub(crate) const SPACE_RETRY: Duration = Duration::from_millis(500);

/// Options of a journal. Sizes are in bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JournalOptions {
    /// Size of a segment file under load.
    pub segment_bytes: u64,
    /// Size of a segment file while little is written. All segments have `segment_bytes` unless
    /// this is less.
    pub segment_bytes_min: u64,
    /// Maximum size of all segment files together, the reserve included. Votes and truncations,
    /// which never fail for lack of space, may take one more segment while dead ones are reclaimed.
    pub limit_bytes: u64,
    /// Payloads of recent entries kept in memory, besides those not written yet.
    pub cache_bytes: u64,
    /// Maximum size of the entries that wait for the writer.
    pub queue_bytes_max: u64,
    /// Maximum part of one group's log that is kept for lagging followers.
    pub retention_group_bytes: u64,
    /// Idle time after a burst of writes before a mark is written; it grows, up to 9 ms, if marks
    /// have recently delayed other writes.
    pub mark_delay: Duration,
}

impl Default for JournalOptions {
    fn default() -> Self {
        Self {
            segment_bytes: 128 * 1024 * 1024,
            segment_bytes_min: 24 * 1024 * 1024,
            limit_bytes: 4 * 1024 * 1024 * 1024,
            cache_bytes: 64 * 1024 * 1024,
            queue_bytes_max: 64 * 1024 * 1024,
            retention_group_bytes: 64 * 1024 * 1024,
            mark_delay: Duration::from_millis(5),
        }
    }
}

impl JournalOptions {
    /// Checks every option.
    ///
    /// # Errors
    /// [`Error::Options`] names the first one that is out of bounds.
    pub fn validate(&self) -> Result<()> {
        let invalid = |option, reason| Err(Error::Options { option, reason });
        if !(SEGMENT_BYTES_MIN..=SEGMENT_BYTES_MAX).contains(&self.segment_bytes) {
            return invalid("segment_bytes", "must be between 32 KiB and 1 GiB");
        }
        if !self.segment_bytes.is_multiple_of(4096) {
            return invalid("segment_bytes", "must be a multiple of 4096");
        }
        let bytes_min = SEGMENT_HEADER_BYTES + self.entry_bytes_max() as u64 / 3 * 4;
        let bytes_min = bytes_min.max(SEGMENT_BYTES_MIN);
        if self.segment_bytes_min < bytes_min || !self.segment_bytes_min.is_multiple_of(4096) {
            let reason = "must be a multiple of 4096, at least 32 KiB, and hold the largest entry";
            return invalid("segment_bytes_min", reason);
        }
        if self.limit_bytes / self.segment_bytes < SEGMENTS_MIN {
            return invalid("limit_bytes", "must hold at least four segments");
        }
        if self.queue_bytes_max == 0 || self.queue_bytes_max > self.segment_bytes {
            return invalid("queue_bytes_max", "must be between 1 and segment_bytes");
        }
        if self.mark_delay.is_zero() || self.mark_delay > Duration::from_millis(10) {
            return invalid("mark_delay", "must be above 0 and at most 10 ms");
        }
        Ok(())
    }

    /// Largest payload of one entry.
    pub fn entry_bytes_max(&self) -> usize {
        usize::try_from(self.segment_bytes / 4).unwrap_or(usize::MAX).min(PEER_MESSAGE_BYTES_MAX)
    }

    /// Maximum number of groups, such that their list takes at most a quarter of a segment.
    pub fn groups_max(&self) -> usize {
        let list = self.short_bytes() / 4 - BATCH_HEADER_BYTES as u64;
        usize::try_from(list).unwrap_or(usize::MAX) / TAIL_BYTES
    }

    /// Size of a short segment.
    pub(crate) fn short_bytes(&self) -> u64 {
        self.segment_bytes_min.min(self.segment_bytes)
    }

    /// Whether short segments are shorter than long ones.
    pub(crate) fn has_two_sizes(&self) -> bool {
        self.segment_bytes_min < self.segment_bytes
    }

    /// Whether a file of `bytes` can become a segment.
    pub(crate) fn is_segment_size(&self, bytes: u64) -> bool {
        bytes == self.segment_bytes || bytes == self.short_bytes()
    }

    /// Number of long segments within the limit.
    pub(crate) fn segments_max(&self) -> usize {
        usize::try_from(self.limit_bytes / self.segment_bytes).unwrap_or(usize::MAX)
    }

    /// Maximum number of spare files. It exceeds [`SPARES`], the number that is prepared. If two
    /// segments begin before the oldest ones are free, new spares are created, and the freed files
    /// would otherwise have to be deleted.
    pub(crate) fn spares_max(&self) -> usize {
        (self.segments_max() / SPARE_DIVISOR).max(2 * SPARES)
    }
}

/// Minimum usable bytes in a segment of `bytes`, after its headers and opening mark.
pub(crate) fn segment_capacity(bytes: u64, groups: usize) -> u64 {
    let list = (BATCH_HEADER_BYTES + groups * TAIL_BYTES) as u64;
    bytes.saturating_sub(SEGMENT_HEADER_BYTES + list.next_multiple_of(512))
}
