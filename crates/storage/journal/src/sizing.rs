//! Adapts the size of the journal's files (segments) to the load.
//!
//! A journal holds at least three files, so *short* ones keep a lightly loaded node small. But each
//! rotation delays writers by some syncs, each segment is an open file, and entries are admitted
//! only into prepared files. So a log that is written fast or has many segments gets *long* ones. A
//! segment's header states its size, so the two kinds need no format of their own.
//!
//! A *spare* is a preallocated file that waits to become a segment. The *reserve* is the spare that
//! is used last: it takes votes, and the records that are moved to free the oldest segment.
//!
//! Owns: when segments become long, and how a quiet journal releases the disk space.
//! Invariants:
//! * The reserve is the longest spare, and stays long while a long segment is in use. On a full
//!   disk, the needed records of the oldest segment must fit into it.
//! * Spares shrink in place, so that the journal loses none of them on a full disk.

use std::time::Duration;

use crate::error::{IoContext, Result};
use crate::options::{JournalOptions, SPARES};
use crate::writer::Writer;

/// Segments become long if the log fills a short one in less time than this.
const FAST_FILL_TIME: Duration = Duration::from_secs(1);
/// Segments are long while this many are in use, which bounds the number of open files.
const SEGMENTS_MANY: usize = 8;
/// A journal is quiet if it does not fill a short segment in this time. Compared with this period,
/// preparing long files again costs little.
const QUIET_PERIOD: Duration = Duration::from_secs(300);

/// The observations that decide the size of the next segment.
#[derive(Debug, Default)]
pub(crate) struct SegmentSizer {
    /// Whether new files are long.
    pub(crate) is_long: bool,
    /// Whether the last period ended without filling a segment, or the node has lacked disk space
    /// since.
    is_quiet: bool,
    /// The start of the current period, and the bytes written since.
    began: Duration,
    written_bytes: u64,
}

impl SegmentSizer {
    /// Creates the state of a journal that is opened at `now`.
    pub(crate) fn new(now: Duration) -> Self {
        Self { began: now, ..Self::default() }
    }

    /// Returns the size of a new file.
    pub(crate) fn bytes(&self, options: &JournalOptions) -> u64 {
        if self.is_long { options.segment_bytes } else { options.short_bytes() }
    }

    /// Counts `bytes` written to the log.
    pub(crate) fn note_written(&mut self, bytes: u64) {
        self.written_bytes += bytes;
    }

    /// Ends the period if it has filled a short segment or has lasted for [`QUIET_PERIOD`]. `used`
    /// is the number of segments in use.
    fn observe(&mut self, now: Duration, short_bytes: u64, used: usize) {
        let elapsed = now.saturating_sub(self.began);
        let is_filled = self.written_bytes >= short_bytes;
        if !is_filled && elapsed < QUIET_PERIOD {
            return;
        }
        let is_fast = is_filled && elapsed < FAST_FILL_TIME;
        self.is_long = used >= SEGMENTS_MANY || is_fast || self.is_long && is_filled;
        self.is_quiet = !is_filled;
        (self.began, self.written_bytes) = (now, 0);
    }
}

// The `Writer` appends the queued records to its `current` segment.
impl Writer {
    /// Adapts the size of new files to the load, and takes one step to shrink a quiet journal.
    /// Returns whether it took one.
    pub(crate) fn adapt_segment_size(&mut self) -> Result<bool> {
        if !self.options.has_two_sizes() {
            return Ok(false);
        }
        let short_bytes = self.options.short_bytes();
        let now = self.clock.monotonic();
        let state = self.journal.lock();
        self.sizing.observe(now, short_bytes, state.segment_table.segments.len());
        if state.is_space_wanted {
            (self.sizing.is_long, self.sizing.is_quiet) = (false, true);
        }
        // `urgent`: a caller waits for queued records, which go first.
        if !self.is_shrinking() || state.disk_full || state.queue.urgent {
            return Ok(false);
        }
        let is_long_used = state.segment_table.has_longer_than(short_bytes);
        drop(state);
        let long = self.spares.longer_than(short_bytes);
        // One long spare has to stay, as the reserve, while a long segment is in use.
        let is_long_surplus = long > usize::from(is_long_used);
        if self.spares.len() > SPARES {
            self.remove_spare(is_long_surplus)?;
        } else if is_long_surplus {
            self.spares.shorten(short_bytes)?;
        } else if self.current.bytes > short_bytes && self.spares.len() == SPARES {
            // Ends the long segment early. At this pace it would stay in use for hours, and so
            // would the long reserve.
            self.rotate()?;
            // Makes the change of segment durable.
            self.sync_round()?;
        } else {
            return Ok(false);
        }
        Ok(true)
    }

    /// Whether the journal is replacing its long files with short ones.
    pub(crate) fn is_shrinking(&self) -> bool {
        self.sizing.is_quiet && !self.sizing.is_long
    }

    /// Removes the longest spare, or the shortest.
    fn remove_spare(&mut self, is_longest: bool) -> Result<()> {
        let spare = if is_longest { self.spares.take_longest() } else { self.spares.take() };
        self.disk.remove_file(&spare.path).at("remove", &spare.path)?;
        self.disk.sync_dir(&self.directory).at("sync directory", &self.directory)
    }
}
