//! Skips the compression of a table's blocks while their data does not shrink.
//!
//! Encrypted or compressed values fail to shrink in every block, and in every compaction again.
//! These attempts would take a third of a compaction's time. So they become rarer the longer they
//! have failed. The gaps between them are irregular: regular ones could miss every block that
//! shrinks in data with a pattern.
//!
//! Invariants:
//! * At most [`SKIPPED_MAX`] blocks in a row are not tried.
//! * After a block that shrinks, all are tried for [`CREDIT_FACTOR`] times the bytes it has saved,
//!   up to [`CREDIT_BYTES_MAX`].

use crate::options::Compression;

/// For this many bytes that have not shrunk, a gap may be one block longer.
const STEP_BYTES: usize = 32 << 10;
/// Maximum number of blocks between two attempts.
const SKIPPED_MAX: usize = 32;
/// Each byte that compression saves earns this many bytes of *credit*: failed attempts that cause
/// no backoff.
const CREDIT_FACTOR: usize = 16;
/// Maximum credit, bytes.
const CREDIT_BYTES_MAX: usize = 4 << 20;

/// The choice of the blocks of a table that are compressed.
#[derive(Debug, Default)]
pub(super) struct CompressionBackoff {
    /// Bytes that may fail to shrink before any block is skipped.
    credit: usize,
    /// Bytes beyond the credit since the last block that shrank.
    failed: usize,
    /// Blocks before the next attempt.
    skips: usize,
}

impl CompressionBackoff {
    /// Returns the compression of the next block: `wanted`, or none.
    pub(super) fn compression(&self, wanted: Compression) -> Compression {
        if self.skips == 0 { wanted } else { Compression::None }
    }

    /// Counts a block of `bytes` that was stored in `saved` fewer.
    pub(super) fn count(&mut self, bytes: usize, saved: usize) {
        if saved > 0 {
            let credit = self.credit.saturating_add(saved.saturating_mul(CREDIT_FACTOR));
            *self = Self { credit: credit.min(CREDIT_BYTES_MAX), failed: 0, skips: 0 };
            return;
        }
        self.failed = self.failed.saturating_add(bytes.saturating_sub(self.credit));
        self.credit = self.credit.saturating_sub(bytes);
        self.skips = self.skips.checked_sub(1).unwrap_or_else(|| self.gap());
    }

    /// Returns the number of blocks to skip after an attempt that has failed.
    fn gap(&self) -> usize {
        let longest = (self.failed / STEP_BYTES).min(SKIPPED_MAX);
        let scattered = xxhash_rust::xxh3::xxh3_64(&(self.failed as u64).to_le_bytes());
        (scattered % (longest as u64 + 1)) as usize
    }
}

#[cfg(test)]
mod tests {
    use std::iter::repeat_n;

    use super::*;

    /// A block's bytes, and those that compression would save.
    type Block = (usize, usize);

    const NOISE: Block = (4_200, 0);
    const TEXT: Block = (32_000, 28_000);

    /// Returns the blocks that are not tried.
    fn skipped(blocks: impl Iterator<Item = Block>) -> Vec<Block> {
        let mut backoff = CompressionBackoff::default();
        let is_skipped = |&(bytes, saved): &Block| {
            let is_tried = backoff.compression(Compression::Lz4) == Compression::Lz4;
            backoff.count(bytes, if is_tried { saved } else { 0 });
            !is_tried
        };
        blocks.filter(is_skipped).collect()
    }

    fn texts(blocks: &[Block]) -> usize {
        blocks.iter().filter(|block| **block == TEXT).count()
    }

    #[test]
    fn few_blocks_of_a_long_run_that_does_not_shrink_are_tried() {
        for before in [0, 1_000] {
            let skipped = skipped(repeat_n(TEXT, before).chain(repeat_n(NOISE, 20_000))).len();
            assert!((17_500..19_500).contains(&skipped), "{skipped} after {before}");
        }
    }

    #[test]
    fn few_blocks_that_would_shrink_are_skipped_after_a_run() {
        for run in 0..500 {
            let missed = texts(&skipped(repeat_n(NOISE, run).chain(repeat_n(TEXT, 100))));
            assert!(missed <= (run / 7).min(32), "{missed} after {run}");
        }
    }

    #[test]
    fn blocks_that_shrink_are_found_among_others_whatever_their_period() {
        for (run, period) in (0..300).step_by(7).flat_map(|run| (2..35).map(move |p| (run, p))) {
            let mixed = (1..=1_000 * period).map(|n| if n % period == 0 { TEXT } else { NOISE });
            let missed = texts(&skipped(repeat_n(NOISE, run).chain(mixed)));
            assert!(missed < 200, "{missed} of 1,000, one in {period}, after {run}");
        }
    }
}
