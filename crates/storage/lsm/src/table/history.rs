//! Decides when the table writer gives the newest version of a key a block of its own, apart from
//! the key's older versions (its *history*).
//!
//! Most reads want only that version. In a block that is otherwise filled with older ones, it would
//! cost the decompression and the cache space of all of them. A block of its own costs an index
//! entry and some compression, so only long records beside much history get one.

/// A record is set apart if it has at least one in this many bytes of a block.
const RECORD_DIVISOR: usize = 16;
/// The history beside it must have at least one in this many bytes of a block.
const HISTORY_DIVISOR: usize = 3;

/// The sizes of the versions that a table's writer has received recently.
pub(super) struct HistorySplitter {
    block_bytes: usize,
    /// Bytes of the older versions of the last key. The next key likely has as many.
    older_bytes: usize,
    /// Whether the last record is a newest version that was set apart.
    is_apart: bool,
}

impl HistorySplitter {
    pub(super) fn new(block_bytes: usize) -> Self {
        Self { block_bytes, older_bytes: 0, is_apart: false }
    }

    /// Notes the next record, and returns whether it should begin a block.
    #[inline]
    pub(super) fn splits_before(&mut self, is_older_version: bool, record_bytes: usize) -> bool {
        if is_older_version {
            self.older_bytes += record_bytes;
            return std::mem::take(&mut self.is_apart);
        }
        self.is_apart = std::mem::take(&mut self.older_bytes) >= self.block_bytes / HISTORY_DIVISOR
            && record_bytes >= self.block_bytes / RECORD_DIVISOR;
        self.is_apart
    }
}
