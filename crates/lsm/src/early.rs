//! Memtables that are sealed before they are full, to free their memory.
//!
//! Beside its key and value, a record takes about a hundred bytes in a memtable, and a few in a
//! block. Long memtables only pay beside much data: the shorter the tables of level 0 are, the more
//! often the data below is rewritten for the same writes. So the length follows the data. Long
//! values count as well: they are not rewritten, but each flush writes a file of them that stays.
//!
//! Invariants:
//! * A memtable is sealed early only while neither flushes nor compactions are behind. So it slows
//!   writers down only if its flush takes longer than they need to fill the next one.

use crate::options::EngineOptions;
use crate::tree::{State, Tree};

/// Shortest memtable that is sealed while it is written to, bytes.
const BUSY_BYTES_MIN: u64 = 16 << 20;
/// Such a memtable has at least one in this many of the bytes of all data.
const BUSY_SHARE: u64 = 4;
/// Shortest memtable that is sealed because it is quiet, bytes. Shorter ones would make many tiny
/// tables and free little.
const QUIET_BYTES_MIN: u64 = 2 << 20;
/// A quiet memtable that is sealed has at least one in this many of the bytes of all data.
const QUIET_SHARE: u64 = 8;

impl Tree {
    /// Seals the active memtable of `state`, which has `bytes` and is not full, if that pays. The
    /// caller holds `writer`.
    pub(crate) fn seal_early(&self, state: &State, bytes: u64, is_quiet: bool) {
        let data_bytes = state.version.data_bytes();
        if bytes < early_bytes(data_bytes, is_quiet) || is_behind(state, &self.options) {
            return;
        }
        self.rotate();
    }
}

/// Returns the length from which on a memtable is sealed beside `data_bytes` of flushed data.
fn early_bytes(data_bytes: u64, is_quiet: bool) -> u64 {
    match is_quiet {
        true => (data_bytes / QUIET_SHARE).max(QUIET_BYTES_MIN),
        false => (data_bytes / BUSY_SHARE).max(BUSY_BYTES_MIN),
    }
}

/// Whether a memtable waits for its flush, or level 0 for a compaction.
fn is_behind(state: &State, options: &EngineOptions) -> bool {
    !state.sealed.is_empty() || state.version.level(0).len() >= options.level0_tables
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memtables_grow_with_the_data() {
        let lengths = [0, 64, 200, 1_024].map(|mib| early_bytes(mib << 20, false) >> 20);
        assert_eq!(lengths, [16, 16, 50, 256]);
        let quiet = [0, 16, 200, 1_024].map(|mib| early_bytes(mib << 20, true) >> 20);
        assert_eq!(quiet, [2, 2, 25, 128]);
    }
}
