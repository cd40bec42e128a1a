//! Looks up a key in one data block of a table.
//!
//! The block is in the block cache, or else it is read. If the cache then [does not
//! admit](crate::cache_admission) it, the search runs in the thread's buffer. Keys are at the front
//! of a block, so decompression stops after the wanted value, and only that value is copied.

use std::ops::{Deref, Range};

use bytes::Bytes;

use crate::blob::BlobRef;
use crate::error::Result;
use crate::table::block::{Block, BlockSearch, HEADER_BYTES, StoredValue};
use crate::table::format::{BlockHandle, LazyContent};
use crate::table::parts::with_scratch;
use crate::table::reader::{ReadMode, Table};
use crate::types::Record;

/// Asks for the newest record of `key` up to `seq_max`.
#[derive(Clone, Copy)]
pub(super) struct BlockQuery<'a> {
    pub key: &'a [u8],
    pub seq_max: u64,
    pub mode: ReadMode,
    /// Whether the cache may decline the block.
    pub is_selective: bool,
}

/// The result of looking up a key in a block.
pub(super) enum BlockLookup {
    /// The newest record that matches; `None` is a tombstone.
    Found(Option<Record>),
    /// That record, whose value is still to be read from a blob file.
    InBlob(Record, BlobRef),
    /// The table does not have the record.
    Absent,
    /// The block has ended before the search was decided.
    End,
}

impl Table {
    /// Searches a block. Returns `None` if the query's mode forbids the read that this needs.
    #[inline]
    pub(super) fn find_in_block(
        &self,
        handle: BlockHandle,
        query: BlockQuery<'_>,
    ) -> Result<Option<BlockLookup>> {
        let BlockQuery { key, seq_max, mode, .. } = query;
        if let Some(block) = self.block(handle, ReadMode::CacheOnly)? {
            return find_cached(block, key, seq_max).map(Some).ok_or_else(|| self.damaged(handle));
        }
        if matches!(mode, ReadMode::CacheOnly) {
            return Ok(None);
        }
        let found = self.find_in_stored_block(handle, query);
        // A read that may wait reports the error. It can tell damage from a deleted table.
        if mode.may_wait() { found } else { Ok(found.unwrap_or(None)) }
    }

    #[inline(never)]
    fn find_in_stored_block(
        &self,
        handle: BlockHandle,
        BlockQuery { key, seq_max, mode, is_selective }: BlockQuery<'_>,
    ) -> Result<Option<BlockLookup>> {
        let Some(bytes) = self.readable_bytes(handle, mode)? else { return Ok(None) };
        with_scratch(bytes, |stored, scratch| {
            if !self.read_stored(handle, stored, mode)? {
                return Ok(None);
            }
            let found = if !is_selective || self.admits(handle) {
                self.cache_stored(handle, stored, scratch).map(|it| find_cached(it, key, seq_max))
            } else {
                self.verify(handle, stored, scratch).map(|it| find_uncached(it, key, seq_max))
            };
            self.check_destroyed(found)?.map(Some).ok_or_else(|| self.damaged(handle))
        })
    }
}

/// Searches a block whose memory the record shares. Returns `None` if it is damaged.
#[inline]
fn find_cached(block: Block, key: &[u8], seq_max: u64) -> Option<BlockLookup> {
    let search = block.find(key, seq_max)?;
    outcome(block, search, |block, value| block.into_bytes().slice(value))
}

/// Searches a block, and decompresses no more of it than needed. Returns `None` if it is damaged.
fn find_uncached(mut content: LazyContent<'_>, key: &[u8], seq_max: u64) -> Option<BlockLookup> {
    let keys_end = Block::new(content.up_to(HEADER_BYTES)?).ok()?.keys_end();
    let search = Block::new(content.up_to(keys_end)?).ok()?.find(key, seq_max)?;
    let end = if let BlockSearch::Record(record) = &search { record.value.end } else { 0 };
    let block = Block::new(content.up_to(end)?).ok()?;
    outcome(block, search, |block, value| Bytes::copy_from_slice(block.slice(value)))
}

/// Converts the result of a `search` in `block`, from which `take` gets a value.
#[inline]
fn outcome<C: Deref<Target = [u8]>>(
    block: Block<C>,
    search: BlockSearch,
    take: impl FnOnce(Block<C>, Range<usize>) -> Bytes,
) -> Option<BlockLookup> {
    let found = match search {
        BlockSearch::Record(found) => found,
        BlockSearch::Absent => return Some(BlockLookup::Absent),
        BlockSearch::End => return Some(BlockLookup::End),
    };
    let record = |value| Record { seq: found.seq, ordinal: found.ordinal, value };
    Some(match block.stored(&found)? {
        StoredValue::Tombstone => BlockLookup::Found(None),
        StoredValue::Inline(_) => BlockLookup::Found(Some(record(take(block, found.value)))),
        StoredValue::Blob(reference) => BlockLookup::InBlob(record(Bytes::new()), reference),
    })
}
