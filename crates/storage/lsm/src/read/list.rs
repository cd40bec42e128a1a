//! Produces the records of a *list*: a scan that reads the outlines of tables where it can. An
//! *outline* has the newest record of each key without its value (`table/outline.rs`), so the value
//! comes from the row cache (the cache of single records) or from a separate lookup. A `Source` is
//! the iterator over one memtable, table or level.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};

use crate::error::Result;
use crate::read::source::Source;
use crate::rows::RowCacheId;
use crate::shared::Shared;
use crate::table::{StoredValue, key_hash};
use crate::types::Family;

/// Size of the buffers that keys share, bytes.
const BUFFER_BYTES: usize = 4 << 10;

/// The state of a scan that [`Engine::list`](crate::Engine::list) has begun.
pub(crate) struct ListScan {
    shared: Arc<Shared>,
    /// The id under which the row cache holds this engine's records.
    row_cache_id: RowCacheId,
    /// Unused memory for keys; an allocation for each would cost more than finding it.
    buffer: BytesMut,
}

impl ListScan {
    pub(crate) fn new(shared: Arc<Shared>, row_cache_id: RowCacheId) -> Self {
        Self { shared, row_cache_id, buffer: BytesMut::new() }
    }

    /// Returns the key and the value of a source's record; `None` for a tombstone.
    #[inline]
    pub(super) fn take(&mut self, source: &Source) -> Result<Option<(Bytes, Bytes)>> {
        let value = match source.stored()? {
            StoredValue::Tombstone => None,
            _ => self.row(source).map_or_else(|| source.value_bytes(), |value| Ok(Some(value)))?,
        };
        Ok(value.map(|value| (self.copy(source.key()), value)))
    }

    /// Returns the value of a record of an outline, if the row cache has it. Loading its data block
    /// instead would fill the block cache mostly with older versions.
    fn row(&self, source: &Source) -> Option<Bytes> {
        let source = source.table().filter(|table| table.is_outline())?;
        let (key, seq) = (source.key(), source.seq());
        let row = self.shared.row_cache().get(
            self.row_cache_id,
            key,
            key_hash(Family::Data, key),
            seq,
        )?;
        (row.seq == seq).then_some(row.value)
    }

    /// Returns a copy of a key.
    #[inline]
    pub(super) fn copy(&mut self, bytes: &[u8]) -> Bytes {
        if self.buffer.capacity() < bytes.len() {
            self.buffer = BytesMut::with_capacity(bytes.len().max(BUFFER_BYTES));
        }
        self.buffer.extend_from_slice(bytes);
        self.buffer.split().freeze()
    }
}
