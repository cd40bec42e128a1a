//! A bump allocator for the keys and records that one batch of log entries writes to the storage
//! engine.
//!
//! The engine copies short byte strings, so they live only until the batch is written, and can
//! share allocations. The engine keeps long records without copying them. Each of those gets its
//! own allocation, because it would otherwise keep its neighbours in memory.

use bytes::{Bytes, BytesMut};
use holdfast_lsm::limits::VALUE_COPIED_BYTES_MAX;

/// Length of the smallest allocation: enough for all that a short put in a session writes.
const CHUNK_BYTES: usize = 1 << 10;

/// Allocates short byte strings from shared chunks.
#[derive(Default)]
pub(crate) struct Arena {
    /// The unused rest of the last allocation.
    rest: BytesMut,
    /// Scratch space for requests larger than a chunk. No string is allocated from it: that would
    /// pin the buffer, and the next use would need a new one.
    long: BytesMut,
}

impl Arena {
    /// Reserves one chunk for all short strings among those with these maximum `lengths`.
    pub fn reserve(&mut self, lengths: impl Iterator<Item = usize>) {
        self.ensure_capacity(lengths.filter(|bytes| *bytes <= VALUE_COPIED_BYTES_MAX).sum());
    }

    /// Returns the bytes that `write` appends, at most `bytes_max`.
    pub fn alloc(&mut self, bytes_max: usize, write: impl FnOnce(&mut BytesMut)) -> Bytes {
        if bytes_max > VALUE_COPIED_BYTES_MAX {
            let mut own = BytesMut::with_capacity(bytes_max);
            write(&mut own);
            return own.freeze();
        }
        self.ensure_capacity(bytes_max);
        write(&mut self.rest);
        self.rest.split().freeze()
    }

    /// Calls `work` with an empty scratch buffer of at least `bytes` capacity. Its content is
    /// discarded afterwards.
    pub fn with_scratch<T>(&mut self, bytes: usize, work: impl FnOnce(&mut BytesMut) -> T) -> T {
        let buffer = if bytes > CHUNK_BYTES {
            self.long.reserve(bytes);
            &mut self.long
        } else {
            self.ensure_capacity(bytes);
            &mut self.rest
        };
        let result = work(buffer);
        buffer.clear();
        result
    }

    fn ensure_capacity(&mut self, bytes: usize) {
        if self.rest.capacity() < bytes {
            self.rest = BytesMut::with_capacity(bytes.max(CHUNK_BYTES));
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::BufMut;

    use super::*;

    fn alloc(arena: &mut Arena, byte: u8, bytes: usize) -> Bytes {
        arena.alloc(bytes, |buffer| buffer.put_bytes(byte, bytes))
    }

    #[test]
    fn strings_keep_their_bytes_whatever_is_cut_or_lent_later() {
        let mut arena = Arena::default();
        let lengths = [0, 1, CHUNK_BYTES - 1, 1, CHUNK_BYTES + 1, VALUE_COPIED_BYTES_MAX + 1, 7];
        let mut strings = Vec::new();
        for (byte, bytes) in (1..).zip(lengths) {
            strings.push((alloc(&mut arena, byte, bytes), vec![byte; bytes]));
            arena.with_scratch(bytes, |buffer| {
                assert!(buffer.is_empty());
                buffer.put_bytes(0, bytes);
            });
        }
        strings.iter().for_each(|(alloc, written)| assert_eq!(alloc, written));
    }

    #[test]
    fn long_loans_use_one_buffer_whatever_is_cut_between_them() {
        let mut arena = Arena::default();
        let mut round =
            || (arena.with_scratch(64 << 10, |lent| lent.as_ptr()), alloc(&mut arena, 1, 24));
        let (first, second) = (round(), round());
        assert_eq!(first.0, second.0);
    }

    #[test]
    fn only_records_that_the_engine_copies_share_memory() {
        let mut arena = Arena::default();
        let lengths = [VALUE_COPIED_BYTES_MAX, VALUE_COPIED_BYTES_MAX + 1, 9];
        arena.reserve(lengths.into_iter());
        let [first, long, last] = lengths.map(|bytes| alloc(&mut arena, 1, bytes));
        assert_eq!(first.as_ptr_range().end, last.as_ptr());
        assert_eq!(long.try_into_mut().map(|own| own.capacity()), Ok(lengths[1]));
    }
}
