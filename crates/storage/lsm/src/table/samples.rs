//! Samples the client records of a table such that every stored byte has the same chance. The
//! samples serve to estimate how much of the table is overwritten or deleted (`jobs/survey.rs`).
//!
//! Blocks and blob files (files of large values) are sampled separately. The index has the length
//! of each block, so only the chosen ones are read. References to blob files can be in any block,
//! so a table with many bytes in such files is read as a whole, but without the values.
//!
//! Client records are those of `Family::Data`, and `seq` is a record's revision.

use std::sync::Arc;

use bytes::Bytes;

use crate::error::Result;
use crate::file_writer::Throttle;
use crate::read::{Direction, KeyRange};
use crate::table::{BlockCursor, BlockHandle, SeqRange, StoredValue, Table, TableSource};
use crate::tombstone::successor;
use crate::types::Family;

/// Maximum number of samples of the blocks of a table.
const BLOCK_SAMPLES_MAX: u64 = 64;
/// Maximum number of samples of its large values, which can have many times its bytes.
const BLOB_SAMPLES_MAX: u64 = 1_024;

/// A record that represents `bytes` of disk space.
pub(crate) struct Sample {
    pub(crate) key: Box<[u8]>,
    pub(crate) seq: u64,
    pub(crate) bytes: u64,
    /// Whether that space is in blob files.
    pub(crate) is_blob: bool,
}

/// Stratified sampling: one position in every `stride` bytes of a sequence. Its offset there is
/// pseudo-random, since even spacing could hit only the survivors if every other key is deleted.
struct StratifiedSampler {
    stride: u64,
    seed: u64,
    /// Positions returned so far.
    taken: u64,
    /// Bytes of the sequence so far.
    passed: u64,
}

impl StratifiedSampler {
    fn new(stride: u64, seed: u64) -> Self {
        Self { stride: stride.max(1), seed, taken: 0, passed: 0 }
    }

    /// Returns the number of positions in the next `bytes`.
    fn take(&mut self, bytes: u64) -> u64 {
        self.passed += bytes;
        let before = self.taken;
        while self.position() < self.passed {
            self.taken += 1;
        }
        self.taken - before
    }

    fn position(&self) -> u64 {
        let random = xxhash_rust::xxh3::xxh3_64_with_seed(&self.taken.to_le_bytes(), self.seed);
        self.taken * self.stride + random % self.stride
    }
}

impl Table {
    /// Returns samples that represent at least `stride_min` bytes each, and the bytes read for
    /// them. Bypasses the cache.
    pub(crate) fn samples(
        &self,
        stride_min: u64,
        throttle: &Throttle,
    ) -> Result<(Vec<Sample>, u64)> {
        let stride = (self.bytes() / BLOCK_SAMPLES_MAX).max(stride_min);
        let blob_bytes: u64 = self.properties().blobs.iter().map(|used| used.bytes).sum();
        let mut blocks = StratifiedSampler::new(stride, self.number());
        let mut blobs =
            StratifiedSampler::new(stride.max(blob_bytes / BLOB_SAMPLES_MAX), self.number());
        let has_blobs = blob_bytes >= stride;
        let (mut samples, mut read_bytes) = (Vec::new(), 0);
        for handle in self.data_blocks()? {
            let count = blocks.take(handle.bytes.into());
            if count == 0 && !has_blobs {
                continue;
            }
            throttle.take(handle.bytes.into())?;
            read_bytes += u64::from(handle.bytes);
            self.sample_block(handle, (count, stride), &mut blobs, &mut samples)?;
        }
        Ok((samples, read_bytes))
    }

    /// Returns the revision of a change of a data key within `seqs`, if the table has one. Unlike a
    /// get, it caches no block and does not count as a read.
    pub(crate) fn change_of(self: &Arc<Self>, key: &[u8], seqs: SeqRange) -> Result<Option<u64>> {
        let range = self.tombstones(Family::Data).and_then(|all| all.covering(key, seqs.max));
        if let Some((seq, _)) = range.filter(|(seq, _)| *seq >= seqs.min) {
            return Ok(Some(seq));
        }
        let is_in_time =
            self.family(Family::Data).is_some_and(|data| seqs.overlaps(data.seq_min, data.seq_max));
        if !is_in_time || !self.passes_filter(key)? {
            return Ok(None);
        }
        let only =
            KeyRange { lower: Some(Bytes::copy_from_slice(key)), upper: Some(successor(key)) };
        let mut source = TableSource::blocks(self.clone(), &only, Direction::Forward, seqs)?;
        while source.is_valid() && source.key() == key && source.seq() >= seqs.min {
            if source.seq() <= seqs.max {
                return Ok(Some(source.seq()));
            }
            source.advance()?;
        }
        Ok(None)
    }

    fn data_blocks(&self) -> Result<Vec<BlockHandle>> {
        // The top-level index lists the *partitions*, each the index of some blocks.
        // `partition_once` reads one without caching it.
        let mut left = self.blocks(Family::Data);
        let mut handles = Vec::with_capacity(left.len());
        while !left.is_empty() {
            let partition = self.partition_once(self.top_index().partition_of(left.start))?;
            let end = partition.blocks().end.clamp(left.start + 1, left.end);
            handles.extend((left.start..end).filter_map(|n| Some(partition.block(n)?.0)));
            left.start = end;
        }
        Ok(handles)
    }

    /// Adds `count` samples of `stride` bytes for a block, and those of the values it refers to.
    fn sample_block(
        &self,
        handle: BlockHandle,
        (count, stride): (u64, u64),
        blobs: &mut StratifiedSampler,
        samples: &mut Vec<Sample>,
    ) -> Result<()> {
        let mut stored = vec![0; handle.bytes as usize];
        self.read_raw(handle.offset, &mut stored)?;
        let block = self.block_from(handle, &stored, &mut Vec::new())?;
        let damaged = || self.damaged(handle);
        let visit = |visit: &mut dyn FnMut(&[u8], u64, StoredValue<'_>)| -> Result<()> {
            let mut walk = BlockCursor::new();
            walk.enter_forward(block.clone(), None).ok_or_else(damaged)?;
            while walk.forward().ok_or_else(damaged)? {
                let seq = walk.record().ok_or_else(damaged)?.seq;
                visit(walk.key(), seq, walk.stored().ok_or_else(damaged)?);
            }
            Ok(())
        };
        let mut add = |key: &[u8], seq, bytes, is_blob| {
            if bytes > 0 {
                samples.push(Sample { key: key.into(), seq, bytes, is_blob });
            }
        };
        let mut total = 0;
        visit(&mut |key, seq, value| {
            total += inline_bytes(key, value);
            if let StoredValue::Blob(reference) = value {
                add(key, seq, blobs.take(reference.handle.bytes.into()) * blobs.stride, true);
            }
        })?;
        let Some(share) = total.checked_div(count) else { return Ok(()) };
        let mut records = StratifiedSampler::new(share, handle.offset ^ self.number());
        visit(&mut |key, seq, value| {
            add(key, seq, records.take(inline_bytes(key, value)) * stride, false);
        })
    }
}

/// Returns the bytes of a record in its block, before compression.
fn inline_bytes(key: &[u8], value: StoredValue<'_>) -> u64 {
    let value_bytes = match value {
        StoredValue::Blob(_) => crate::blob::REFERENCE_BYTES,
        value => value.len(),
    };
    (key.len() + value_bytes) as u64
}
