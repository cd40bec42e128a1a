//! Memory for the keys and records that one `apply` call hands to the engine.
//!
//! The engine copies short ones, so they live only until the call ends, and can share allocations.
//! It keeps long records as they are: each of these has an allocation of its own, or it would keep
//! its neighbours in memory.

use bytes::{Bytes, BytesMut};
use holdfast_lsm::limits::VALUE_COPIED_BYTES_MAX;

/// Length of the smallest allocation: enough for all that a short put in a session writes.
const CHUNK_BYTES: usize = 1 << 10;

/// Cuts short byte strings from shared allocations.
#[derive(Default)]
pub(crate) struct Arena {
    /// The unused rest of the last allocation.
    rest: BytesMut,
    /// The buffer that is lent for more than a chunk. Nothing is cut from it: that would keep it in
    /// memory, and the next loan would need another one.
    long: BytesMut,
}

impl Arena {
    /// Makes room at once for those of the strings with these maximum `lengths` that are short.
    pub fn reserve(&mut self, lengths: impl Iterator<Item = usize>) {
        self.make_room(lengths.filter(|bytes| *bytes <= VALUE_COPIED_BYTES_MAX).sum());
    }

    /// Returns the bytes that `write` appends, at most `bytes_max`.
    pub fn cut(&mut self, bytes_max: usize, write: impl FnOnce(&mut BytesMut)) -> Bytes {
        if bytes_max > VALUE_COPIED_BYTES_MAX {
            let mut own = BytesMut::with_capacity(bytes_max);
            write(&mut own);
            return own.freeze();
        }
        self.make_room(bytes_max);
        write(&mut self.rest);
        self.rest.split().freeze()
    }

    /// Lends an empty buffer with room for `bytes`; what `work` writes there is discarded.
    pub fn lend<T>(&mut self, bytes: usize, work: impl FnOnce(&mut BytesMut) -> T) -> T {
        let buffer = if bytes > CHUNK_BYTES {
            self.long.reserve(bytes);
            &mut self.long
        } else {
            self.make_room(bytes);
            &mut self.rest
        };
        let result = work(buffer);
        buffer.clear();
        result
    }

    fn make_room(&mut self, bytes: usize) {
        if self.rest.capacity() < bytes {
            self.rest = BytesMut::with_capacity(bytes.max(CHUNK_BYTES));
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::BufMut;

    use super::*;

    fn cut(arena: &mut Arena, byte: u8, bytes: usize) -> Bytes {
        arena.cut(bytes, |buffer| buffer.put_bytes(byte, bytes))
    }

    #[test]
    fn strings_keep_their_bytes_whatever_is_cut_or_lent_later() {
        let mut arena = Arena::default();
        let lengths = [0, 1, CHUNK_BYTES - 1, 1, CHUNK_BYTES + 1, VALUE_COPIED_BYTES_MAX + 1, 7];
        let mut strings = Vec::new();
        for (byte, bytes) in (1..).zip(lengths) {
            strings.push((cut(&mut arena, byte, bytes), vec![byte; bytes]));
            arena.lend(bytes, |buffer| {
                assert!(buffer.is_empty());
                buffer.put_bytes(0, bytes);
            });
        }
        strings.iter().for_each(|(cut, written)| assert_eq!(cut, written));
    }

    #[test]
    fn long_loans_use_one_buffer_whatever_is_cut_between_them() {
        let mut arena = Arena::default();
        let mut round = || (arena.lend(64 << 10, |lent| lent.as_ptr()), cut(&mut arena, 1, 24));
        let (first, second) = (round(), round());
        assert_eq!(first.0, second.0);
    }

    #[test]
    fn only_records_that_the_engine_copies_share_memory() {
        let mut arena = Arena::default();
        let lengths = [VALUE_COPIED_BYTES_MAX, VALUE_COPIED_BYTES_MAX + 1, 9];
        arena.reserve(lengths.into_iter());
        let [first, long, last] = lengths.map(|bytes| cut(&mut arena, 1, bytes));
        assert_eq!(first.as_ptr_range().end, last.as_ptr());
        assert_eq!(long.try_into_mut().map(|own| own.capacity()), Ok(lengths[1]));
    }
}
