//! Blob files: large values are stored in files of their own, which compactions do not rewrite.
//!
//! Inside a table, a large value would be rewritten at every level. So the record holds only a
//! reference to its value. The value is written once by the flush, and once more if most of its
//! file is no longer referenced when a compaction reads the record.
//!
//! In the format below, `unique_id` is random. The engine stores one *range* (shard), whose share
//! of the keys is its *span*. `epoch` increases with each split of the range, and shows whether the
//! file may hold values that now belong to the other half. *Range time* is the range's replicated
//! clock.
//!
//! Invariants:
//! * A blob file is never changed. It belongs to the LSM tree as long as a current table refers to
//!   it, and leaves the manifest in the edit that removes the last such table.
//! * Every reference is in exactly one table; tables count the bytes they refer to, per file.
//!
//! ```text
//! header:
//!   0  magic     8 bytes
//!   8  version   u32   2 if the range had split, else 1
//!  12  epoch     u32   of the span it was written with; zero in version 1
//!  16  unique_id u128
//!  32  checksum  u64   xxh3 of [0, 32), seeded by unique id and offset 0
//! stored blocks from 40 on, one per value (`table/format.rs`)
//!
//! reference, the value of a record whose `value_bytes` has bit 30 set:
//!   0  file    u64   number of the blob file
//!   8  offset  u64   offset of the stored block
//!  16  bytes   u32   its length, trailer included
//!  20  raw     u32   length of the value
//!  24  expiry  u64   when the value expires, ms of range time; 2^64 - 1 if never
//! ```
//! Source: Lu et al., WiscKey (FAST 2016); RocksDB's integrated BlobDB.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use holdfast_env::{Disk, File};

use crate::checksum::{self, UniqueId};
use crate::codec::{Decoder, Encode};
use crate::deletion_queue::Obsolete;
use crate::error::{Error, Result};
use crate::file_writer::{FileWriter, Throttle};
use crate::limits::VALUE_BYTES_MAX;
use crate::options::Compression;
use crate::shared::BlockKey;
use crate::span::FIRST_EPOCH;
use crate::table::{
    BlockHandle, FileContext, FileDescriptor, ReadMode, missing_is_corrupt, read_block,
};

const MAGIC: &[u8; 8] = b"HFBLOBS\n";
/// The newest version of the format.
const VERSION: u32 = 2;
/// The version of files without an epoch, which binaries without splits can read.
const VERSION_UNSPLIT: u32 = 1;
/// Bytes of a header.
pub(crate) const HEADER_BYTES: usize = 40;
/// Bytes of a reference.
pub(crate) const REFERENCE_BYTES: usize = 32;

/// The location of a large value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BlobRef {
    pub(crate) file: u64,
    /// Offset and stored length of the value's block in that file.
    pub(crate) handle: BlockHandle,
    /// Length of the value, bytes.
    pub(crate) raw: u32,
    /// Time at which the value expires, in milliseconds of the range's replicated clock. It lets
    /// compactions be planned without reading the value.
    pub(crate) expires_at: Option<u64>,
}

/// The encoded expiry of a value that never expires.
const NEVER_MS: u64 = u64::MAX;

impl BlobRef {
    pub(crate) fn encode(&self) -> [u8; REFERENCE_BYTES] {
        let mut out = [0; REFERENCE_BYTES];
        out[..8].copy_from_slice(&self.file.to_le_bytes());
        out[8..16].copy_from_slice(&self.handle.offset.to_le_bytes());
        out[16..20].copy_from_slice(&self.handle.bytes.to_le_bytes());
        out[20..24].copy_from_slice(&self.raw.to_le_bytes());
        out[24..].copy_from_slice(&self.expires_at.unwrap_or(NEVER_MS).to_le_bytes());
        out
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut decoder = Decoder::new(bytes);
        let file = decoder.u64()?;
        let handle = BlockHandle { offset: decoder.u64()?, bytes: decoder.u32()? };
        let raw = decoder.u32()?;
        let expires_at = Some(decoder.u64()?).filter(|at_ms| *at_ms != NEVER_MS);
        let reference = Self { file, handle, raw, expires_at };
        (decoder.is_empty() && reference.raw as usize <= VALUE_BYTES_MAX).then_some(reference)
    }
}

/// An open blob file.
#[derive(Debug)]
pub(crate) struct BlobFile {
    /// The file's entry in the manifest.
    descriptor: FileDescriptor,
    path: PathBuf,
    context: FileContext,
    /// The id under which its values and its open file are cached.
    cache_id: u64,
    span_epoch: u64,
    is_obsolete: AtomicBool,
}

impl BlobFile {
    /// Opens the file at `path` and checks its header and length.
    pub(crate) fn open(
        context: FileContext,
        path: PathBuf,
        descriptor: FileDescriptor,
    ) -> Result<Self> {
        let file = context.open(&path)?;
        let actual = file.len().map_err(|e| Error::io("measure", &path, e))?;
        if actual != descriptor.bytes {
            return Err(Error::corrupt(&path, actual, "blob file has the wrong length"));
        }
        let mut header = [0; HEADER_BYTES];
        file.read_exact_at(&mut header, 0).map_err(|e| missing_is_corrupt(e, &path, "read"))?;
        let span_epoch = read_epoch(&header).unwrap_or(0);
        if header[..] != encode_header(descriptor.unique_id, span_epoch)[..] {
            let other = "blob file is not the one listed in the manifest";
            return Err(newer_format_error(&path, &header)
                .unwrap_or_else(|| Error::corrupt(&path, 0, other)));
        }
        let cache_id = context.shared.next_cache_id();
        context.shared.keep_open(cache_id, file);
        let is_obsolete = AtomicBool::new(false);
        Ok(Self { descriptor, path, context, cache_id, span_epoch, is_obsolete })
    }

    /// Returns the split epoch it was written with; 0 if the range had never split.
    pub(crate) fn span_epoch(&self) -> u64 {
        self.span_epoch
    }

    pub(crate) fn descriptor(&self) -> &FileDescriptor {
        &self.descriptor
    }

    pub(crate) fn number(&self) -> u64 {
        self.descriptor.number
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.descriptor.bytes
    }

    /// Bytes of the values in it, as stored.
    pub(crate) fn value_bytes(&self) -> u64 {
        self.bytes().saturating_sub(HEADER_BYTES as u64)
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Marks the file to be deleted when the last table that refers to it is gone.
    pub(crate) fn mark_obsolete(&self) {
        self.is_obsolete.store(true, Ordering::Relaxed);
    }

    /// Returns a value; `None` if it is not cached and `mode` forbids disk reads.
    pub(crate) fn read(&self, reference: BlobRef, mode: ReadMode) -> Result<Option<Bytes>> {
        let key = BlockKey { cache_id: self.cache_id, offset: reference.handle.offset };
        if let Some(value) = self.context.shared.cached_blob(&key, reference.raw as usize) {
            return Ok(Some(Bytes::from_owner(value)));
        }
        if !mode.may_wait() {
            return Ok(None);
        }
        let content = self.load(reference)?;
        self.context.shared.cache_blob(key, content.clone());
        Ok(Some(Bytes::from_owner(content)))
    }

    /// Returns a value to an iterator that reads it only once. Uses the cache if the value is
    /// there, but does not fill it. A background job passes its `throttle`, and waits for it.
    pub(crate) fn read_once(
        &self,
        reference: BlobRef,
        throttle: Option<&Throttle>,
    ) -> Result<Bytes> {
        let key = BlockKey { cache_id: self.cache_id, offset: reference.handle.offset };
        if let Some(value) = self.context.shared.peek_blob(&key, reference.raw as usize) {
            return Ok(Bytes::from_owner(value));
        }
        if let Some(throttle) = throttle {
            throttle.take(u64::from(reference.handle.bytes))?;
        }
        Ok(Bytes::from_owner(self.load(reference)?))
    }

    fn load(&self, reference: BlobRef) -> Result<Arc<[u8]>> {
        let file = self.file()?;
        let handle = reference.handle;
        let take = |content: &[u8]| -> Arc<[u8]> { content.into() };
        let content = read_block(file.as_ref(), &self.path, &self.descriptor, handle, take);
        let content = self.context.check_destroyed(content)?;
        if content.len() != reference.raw as usize {
            return Err(Error::corrupt(&self.path, handle.offset, "value has the wrong length"));
        }
        Ok(content)
    }

    /// Fills `buffer` with the file's bytes at `offset`, without verifying them.
    pub(crate) fn read_raw(&self, offset: u64, buffer: &mut [u8]) -> Result<()> {
        let read = self.file()?.read_exact_at(buffer, offset);
        self.context.check_destroyed(read.map_err(|e| missing_is_corrupt(e, &self.path, "read")))
    }

    fn file(&self) -> Result<Arc<dyn File>> {
        self.context.file(self.cache_id, &self.path)
    }
}

impl Drop for BlobFile {
    fn drop(&mut self) {
        self.context.shared.forget(self.cache_id);
        if self.is_obsolete.load(Ordering::Relaxed) {
            self.context.deletion_queue.push(Obsolete::File(std::mem::take(&mut self.path)));
        }
    }
}

/// Returns the unique id in a header whose checksum is right, for callers without a manifest.
pub(crate) fn read_unique_id(header: &[u8]) -> Option<UniqueId> {
    let unique_id = Decoder::new(header.get(16..)?).u128()?;
    (header == encode_header(unique_id, read_epoch(header)?)).then_some(unique_id)
}

/// Returns the epoch in a header, without verifying it.
fn read_epoch(header: &[u8]) -> Option<u64> {
    Decoder::new(header.get(12..)?).u32().map(u64::from)
}

/// Returns an error if a newer binary wrote the file. The fields read here keep their offsets in
/// every version of the format.
pub(crate) fn newer_format_error(path: &Path, header: &[u8]) -> Option<Error> {
    let covered = header.get(..32).filter(|covered| covered.starts_with(MAGIC))?;
    let found = Decoder::new(header.get(8..)?).u32().filter(|found| *found > VERSION)?;
    let unique_id = Decoder::new(header.get(16..)?).u128()?;
    let sum = Decoder::new(header.get(32..)?).u64()?;
    let path = path.to_path_buf();
    (sum == checksum::at(unique_id, 0, covered)).then_some(Error::Newer {
        path,
        found,
        known: VERSION,
    })
}

fn encode_header(unique_id: UniqueId, span_epoch: u64) -> Vec<u8> {
    let (version, epoch) = if span_epoch > FIRST_EPOCH {
        (VERSION, u32::try_from(span_epoch).expect("each epoch halves a span of 64 bits"))
    } else {
        (VERSION_UNSPLIT, 0)
    };
    let mut out = Vec::with_capacity(HEADER_BYTES);
    out.extend_from_slice(MAGIC);
    out.put_u32(version);
    out.put_u32(epoch);
    out.put_u128(unique_id);
    let checksum = checksum::at(unique_id, 0, &out);
    out.put_u64(checksum);
    out
}

/// A blob file being written.
pub(crate) struct BlobWriter {
    file_writer: FileWriter,
    compression: Compression,
}

impl BlobWriter {
    pub(crate) fn create(
        disk: &dyn Disk,
        path: &Path,
        number: u64,
        unique_id: UniqueId,
        span_epoch: u64,
        compression: Compression,
        throttle: Throttle,
    ) -> Result<Self> {
        let mut file_writer = FileWriter::create(disk, path, number, unique_id, throttle)?;
        file_writer.append(&encode_header(unique_id, span_epoch));
        Ok(Self { file_writer, compression })
    }

    /// Bytes of the file so far.
    pub(crate) fn bytes(&self) -> u64 {
        self.file_writer.position()
    }

    /// Appends a value, which expires at `expires_at` if at all.
    pub(crate) fn add(&mut self, value: &[u8], expires_at: Option<u64>) -> Result<BlobRef> {
        let handle = self.file_writer.append_block(value, self.compression);
        self.file_writer.write_if_full()?;
        let raw = u32::try_from(value.len()).expect("values are bounded");
        Ok(BlobRef { file: self.file_writer.number(), handle, raw, expires_at })
    }

    /// Writes the rest and syncs the file; the caller syncs the directory.
    pub(crate) fn finish(self) -> Result<FileDescriptor> {
        self.file_writer.finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_has_version_2_only_after_a_split() {
        assert_eq!(encode_header(7, 1), encode_header(7, 0));
        assert_eq!(encode_header(7, 1)[..17], *b"HFBLOBS\n\x01\0\0\0\0\0\0\0\x07");
        let split = encode_header(7, 3);
        assert_eq!(split[..17], *b"HFBLOBS\n\x02\0\0\0\x03\0\0\0\x07");
        assert_eq!((read_unique_id(&split), read_epoch(&split)), (Some(7), Some(3)));
    }

    #[test]
    fn reference_is_read_as_it_was_written_and_a_cut_one_is_refused() {
        let handle = BlockHandle { offset: 1 << 40, bytes: 70_000 };
        let reference = BlobRef { file: 7, handle, raw: 69_000, expires_at: Some(5) };
        let bytes = reference.encode();
        assert_eq!(BlobRef::decode(&bytes), Some(reference));
        let lasting = BlobRef { expires_at: None, ..reference };
        assert_eq!(BlobRef::decode(&lasting.encode()), Some(lasting));
        assert_eq!(BlobRef::decode(&bytes[..31]), None);
        let long = BlobRef { raw: u32::MAX, ..reference };
        assert_eq!(BlobRef::decode(&long.encode()), None);
    }
}
