//! The block trailer and the footer of a table file.
//!
//! Each file has a random unique id. *Sums* are stored counts of keys, and an *outline* lists the
//! newest record of each key. A record has its *own base* if its sequence number is too far from
//! the others in its block to be stored as a difference.
//!
//! ```text
//! stored block:
//!   0       content              n bytes, possibly compressed
//!   n       raw_bytes     u32    length of the content after decompression
//!   n + 4   compression   u32    0 none, 1 LZ4
//!   n + 8   checksum      u64    xxh3 of [0, n + 8), seeded by unique id and file offset
//!
//! footer, the last 84 bytes of the file:
//!   0   top_index   offset u64, bytes u32     stored block, trailer included
//!  12   tombstones  offset u64, bytes u32     0 bytes if the table has no range tombstones
//!  24   properties  offset u64, bytes u32
//!  36   file_bytes  u64
//!  44   unique_id   u128
//!  60   version     u32    3 with sums (`sum.rs`); else 2 if a record has its own base
//!                          (`block.rs`); else 1
//!  64   zero        u32
//!  68   checksum    u64    xxh3 of [0, 68), seeded by unique id and the footer's offset
//!  76   magic       8 bytes
//! ```

use std::path::Path;

use crate::checksum::{self, UniqueId};
use crate::codec::{Decoder, Encode};
use crate::error::Error;
use crate::limits::BLOCK_BYTES_MAX;
use crate::options::Compression;
use crate::table::lz4::Decompressor;

/// Bytes of a footer.
pub(crate) const FOOTER_BYTES: usize = 84;
/// Bytes of a footer its checksum covers.
const COVERED_BYTES: usize = 68;
/// Bytes of a trailer.
pub(crate) const TRAILER_BYTES: usize = 16;
const MAGIC: &[u8; 8] = b"HFTABLE\n";
/// The newest version of the format.
const VERSION: u32 = 3;
/// The first version with sums and outlines.
pub(crate) const VERSION_WITH_SUMS: u32 = 3;
const CODE_NONE: u32 = 0;
const CODE_LZ4: u32 = 1;

/// The location of a stored block, trailer included.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct BlockHandle {
    pub(crate) offset: u64,
    pub(crate) bytes: u32,
}

impl BlockHandle {
    fn encode(self, out: &mut Vec<u8>) {
        out.put_u64(self.offset);
        out.put_u32(self.bytes);
    }

    fn decode(decoder: &mut Decoder<'_>) -> Option<Self> {
        Some(Self { offset: decoder.u64()?, bytes: decoder.u32()? })
    }

    pub(crate) fn end(self) -> u64 {
        self.offset.saturating_add(u64::from(self.bytes))
    }
}

/// The last bytes of a table file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Footer {
    pub(crate) top_index: BlockHandle,
    /// 0 bytes if the table has no range tombstones.
    pub(crate) tombstones: BlockHandle,
    pub(crate) properties: BlockHandle,
    pub(crate) file_bytes: u64,
    pub(crate) unique_id: UniqueId,
    /// The oldest version of the format that has everything the table uses.
    pub(crate) version: u32,
}

impl Footer {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(FOOTER_BYTES);
        self.top_index.encode(&mut out);
        self.tombstones.encode(&mut out);
        self.properties.encode(&mut out);
        out.put_u64(self.file_bytes);
        out.put_u128(self.unique_id);
        out.put_u32(self.version);
        out.put_u32(0);
        let offset = self.file_bytes - FOOTER_BYTES as u64;
        out.put_u64(checksum::at(self.unique_id, offset, &out));
        out.extend_from_slice(MAGIC);
        out
    }

    /// Returns the unique id in a footer, unchecked, for callers without a manifest.
    pub(crate) fn read_unique_id(bytes: &[u8]) -> Option<UniqueId> {
        Decoder::new(bytes.get(44..)?).u128()
    }

    /// Returns an error if a newer binary wrote the table; `offset` is the offset of the footer.
    /// The fields read here keep their offsets in every version of the format.
    pub(crate) fn newer_format_error(path: &Path, bytes: &[u8], offset: u64) -> Option<Error> {
        let covered = bytes.get(..COVERED_BYTES).filter(|_| bytes.ends_with(MAGIC))?;
        let found = Decoder::new(bytes.get(60..)?).u32().filter(|found| *found > VERSION)?;
        let sum = Decoder::new(bytes.get(COVERED_BYTES..)?).u64()?;
        let is_intact = sum == checksum::at(Self::read_unique_id(bytes)?, offset, covered);
        let path = path.to_path_buf();
        is_intact.then_some(Error::Newer { path, found, known: VERSION })
    }

    /// Reads the footer of a file with `file_bytes` bytes and this `unique_id`.
    pub(crate) fn decode(
        bytes: &[u8],
        file_bytes: u64,
        unique_id: UniqueId,
    ) -> Result<Self, &'static str> {
        let covered = bytes.get(..COVERED_BYTES).ok_or("footer is truncated")?;
        if bytes.get(COVERED_BYTES + 8..) != Some(MAGIC) {
            return Err("footer has a wrong magic number");
        }
        let footer = Self::fields(bytes, unique_id, covered, file_bytes)?;
        let mut end = 0;
        let optional = Some(footer.tombstones).filter(|handle| handle.bytes > 0);
        for handle in
            [Some(footer.top_index), optional, Some(footer.properties)].into_iter().flatten()
        {
            if handle.offset < end || (handle.bytes as usize) < TRAILER_BYTES {
                return Err("footer has overlapping blocks");
            }
            end = handle.end();
        }
        if end != file_bytes - FOOTER_BYTES as u64 {
            return Err("footer does not follow the last block");
        }
        Ok(footer)
    }

    fn fields(
        bytes: &[u8],
        unique_id: UniqueId,
        covered: &[u8],
        file_bytes: u64,
    ) -> Result<Self, &'static str> {
        let mut decoder = Decoder::new(bytes);
        let mut read = || {
            let top_index = BlockHandle::decode(&mut decoder)?;
            let tombstones = BlockHandle::decode(&mut decoder)?;
            let properties = BlockHandle::decode(&mut decoder)?;
            let file_bytes = decoder.u64()?;
            let unique_id = decoder.u128()?;
            let version = decoder.u32()?;
            let footer = Self { top_index, tombstones, properties, file_bytes, unique_id, version };
            decoder.u32()?;
            Some((footer, decoder.u64()?))
        };
        let (footer, checksum) = read().ok_or("footer is truncated")?;
        let offset = file_bytes.saturating_sub(FOOTER_BYTES as u64);
        match () {
            () if footer.unique_id != unique_id => {
                Err("table is not the one listed in the manifest")
            }
            () if checksum != checksum::at(unique_id, offset, covered) => {
                Err("footer checksum mismatch")
            }
            () if !(1..=VERSION).contains(&footer.version) => Err("table has an unknown version"),
            () if footer.file_bytes != file_bytes => Err("table has the wrong length"),
            () => Ok(footer),
        }
    }
}

/// Appends `content` as a stored block at `offset` to `out`, compressed if that saves enough.
pub(crate) fn store_block(
    content: &[u8],
    compression: Compression,
    unique_id: UniqueId,
    offset: u64,
    out: &mut Vec<u8>,
) -> BlockHandle {
    let start = out.len();
    let mut code = CODE_NONE;
    if compression == Compression::Lz4 {
        let bound = lz4_flex::block::get_maximum_output_size(content.len());
        out.resize(start + bound, 0);
        let packed = lz4_flex::block::compress_into(content, &mut out[start..]).unwrap_or(bound);
        // If less than an eighth is saved, decompressing costs more than the bytes are worth.
        if packed <= content.len() - content.len() / 8 && packed < content.len() {
            out.truncate(start + packed);
            code = CODE_LZ4;
        } else {
            out.truncate(start);
        }
    }
    if code == CODE_NONE {
        out.extend_from_slice(content);
    }
    out.put_u32(u32::try_from(content.len()).expect("blocks are below 4 GiB"));
    out.put_u32(code);
    let checksum = checksum::at(unique_id, offset, &out[start..]);
    out.put_u64(checksum);
    let bytes = u32::try_from(out.len() - start).expect("blocks are below 4 GiB");
    BlockHandle { offset, bytes }
}

/// Verifies a stored block and returns its content, which is in `stored` or in `scratch`.
pub(crate) fn load_block<'a>(
    stored: &'a [u8],
    unique_id: UniqueId,
    offset: u64,
    scratch: &'a mut Vec<u8>,
) -> Result<&'a [u8], &'static str> {
    match LazyContent::verify(stored, unique_id, offset, scratch)? {
        LazyContent::Plain(content) => Ok(content),
        LazyContent::Lz4(content) => content.finish().ok_or("block cannot be decompressed"),
    }
}

/// The content of a stored block with a valid checksum, which is decompressed on demand.
pub(super) enum LazyContent<'a> {
    Plain(&'a [u8]),
    Lz4(Decompressor<'a>),
}

impl<'a> LazyContent<'a> {
    pub(super) fn verify(
        stored: &'a [u8],
        unique_id: UniqueId,
        offset: u64,
        scratch: &'a mut Vec<u8>,
    ) -> Result<Self, &'static str> {
        let content_bytes = stored.len().checked_sub(TRAILER_BYTES).ok_or("block is truncated")?;
        let (covered, checksum) = stored.split_at(content_bytes + 8);
        if checksum != checksum::at(unique_id, offset, covered).to_le_bytes() {
            return Err("block checksum mismatch");
        }
        let (content, trailer) = covered.split_at(content_bytes);
        let mut trailer = Decoder::new(trailer);
        let raw_bytes = trailer.u32().ok_or("block is truncated")? as usize;
        let code = trailer.u32().ok_or("block is truncated")?;
        if raw_bytes > BLOCK_BYTES_MAX {
            return Err("block is too long");
        }
        match code {
            CODE_NONE if raw_bytes == content_bytes => Ok(Self::Plain(content)),
            CODE_LZ4 => Ok(Self::Lz4(Decompressor::new(content, grow_to(scratch, raw_bytes)))),
            _ => Err("block has an unknown compression"),
        }
    }

    /// Returns a buffer with the length of the content, whose first `bytes` bytes are valid; `None`
    /// if they cannot be decompressed.
    pub(super) fn up_to(&mut self, bytes: usize) -> Option<&[u8]> {
        match self {
            Self::Plain(content) => Some(content),
            Self::Lz4(content) => content.up_to(bytes),
        }
    }
}

/// Returns the first `bytes` bytes of `buffer`, which grows as needed; they are not cleared.
pub(crate) fn grow_to(buffer: &mut Vec<u8>, bytes: usize) -> &mut [u8] {
    if buffer.len() < bytes {
        buffer.resize(bytes, 0);
    }
    buffer.split_at_mut(bytes).0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flipped_bit_of_the_version_is_reported_as_damage_and_not_as_another_version() {
        let block = |offset| BlockHandle { offset, bytes: 100 };
        let (top_index, properties, tombstones) = (block(0), block(100), BlockHandle::default());
        let file_bytes = 200 + FOOTER_BYTES as u64;
        let footer =
            Footer { top_index, tombstones, properties, file_bytes, unique_id: 7, version: 1 };
        let good = footer.encode();
        assert_eq!(Footer::decode(&good, file_bytes, 7), Ok(footer));
        for bit in 0..32 {
            let mut bad = good.clone();
            bad[60 + bit / 8] ^= 1 << (bit % 8);
            assert_eq!(
                Footer::decode(&bad, file_bytes, 7),
                Err("footer checksum mismatch"),
                "bit {bit}"
            );
            assert!(Footer::newer_format_error(Path::new("t"), &bad, 200).is_none(), "bit {bit}");
        }
    }
}
