//! Encodes a message without copying its long values in one step.
//!
//! One copy of a value of 4 MiB into new memory takes up to 10 ms, mostly for page faults, and all
//! keyspaces of the reactor wait meanwhile. [`Segments`] shares such values instead. The result is
//! then sent piece by piece, or joined with a [`checkpoint`] after each piece.
#![allow(unsafe_code)]

use std::collections::VecDeque;

use bytes::buf::UninitSlice;
use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::account::checkpoint;

/// Shorter values are copied, since each segment becomes at least one piece.
const SHARED_BYTES_MIN: usize = 32 * 1024;

/// A buffer that shares the long [`Bytes`] that are [put](BufMut::put) into it.
#[derive(Debug, Default)]
pub struct Segments {
    /// None of them is empty.
    closed: VecDeque<Bytes>,
    /// The bytes after those.
    open: BytesMut,
}

impl Segments {
    /// Bytes that are copied between two checkpoints. A shorter message needs no segments.
    pub const STEP_BYTES: usize = 128 * 1024;

    /// Returns the number of bytes. Cost: proportional to the number of segments.
    pub fn len(&self) -> usize {
        self.closed.iter().map(Bytes::len).sum::<usize>() + self.open.len()
    }

    /// Whether it has no bytes.
    pub fn is_empty(&self) -> bool {
        self.closed.is_empty() && self.open.is_empty()
    }

    /// Removes up to `bytes_max` from the front, without a copy. Returns `None` if it is empty.
    pub fn next_piece(&mut self, bytes_max: usize) -> Option<Bytes> {
        self.close();
        let first = self.closed.front_mut()?;
        if first.len() > bytes_max {
            return Some(first.split_to(bytes_max));
        }
        self.closed.pop_front()
    }

    /// Copies the bytes into one buffer, and lets other keyspaces run meanwhile.
    pub async fn join(mut self) -> Bytes {
        let mut joined = Vec::with_capacity(self.len());
        while let Some(piece) = self.next_piece(Self::STEP_BYTES) {
            joined.extend_from_slice(&piece);
            checkpoint().await;
        }
        joined.into()
    }

    fn close(&mut self) {
        if !self.open.is_empty() {
            self.closed.push_back(std::mem::take(&mut self.open).freeze());
        }
    }
}

// SAFETY: the three required methods are those of `open`. No other method runs between a caller's
// `chunk_mut` and `advance_mut`.
unsafe impl BufMut for Segments {
    fn remaining_mut(&self) -> usize {
        self.open.remaining_mut()
    }

    unsafe fn advance_mut(&mut self, bytes: usize) {
        // SAFETY: the caller has initialized that many bytes of the chunk of `open`.
        unsafe { self.open.advance_mut(bytes) }
    }

    fn chunk_mut(&mut self) -> &mut UninitSlice {
        self.open.chunk_mut()
    }

    fn put<T: Buf>(&mut self, mut value: T) {
        let bytes = value.remaining();
        if bytes >= SHARED_BYTES_MIN {
            self.close();
            return self.closed.push_back(value.copy_to_bytes(bytes));
        }
        self.open.put(value);
        // A buffer that kept growing would copy all earlier values again.
        if self.open.len() >= Self::STEP_BYTES {
            self.close();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::account::Accounts;
    use crate::{Reactors, spawn_on};

    fn write(values: &[Bytes], mut buffer: impl BufMut) {
        for value in values {
            buffer.put_u32(value.len() as u32);
            buffer.put(value.clone());
        }
    }

    fn segments(values: &[Bytes]) -> Segments {
        let mut segments = Segments::default();
        for value in values {
            segments.put_u32(value.len() as u32);
            segments.put(value.clone());
        }
        segments
    }

    #[tokio::test]
    async fn pieces_and_their_join_equal_a_plain_buffer() {
        let sizes = [0, 1, SHARED_BYTES_MIN - 1, SHARED_BYTES_MIN, 300_000, 300_000, 20_000];
        let values: Vec<Bytes> =
            (0..40).map(|number| vec![number as u8; sizes[number % sizes.len()]].into()).collect();
        for count in 0..values.len() {
            let mut plain = Vec::new();
            write(&values[..count], &mut plain);
            assert_eq!(segments(&values[..count]).join().await, plain);
            let mut rest = segments(&values[..count]);
            assert_eq!((rest.len(), rest.is_empty()), (plain.len(), count == 0));
            let pieces: Vec<_> = std::iter::from_fn(|| rest.next_piece(100_000)).collect();
            assert!(pieces.iter().all(|piece| (1..=100_000).contains(&piece.len())));
            assert_eq!(pieces.concat(), plain);
        }
    }

    #[test]
    fn long_value_is_not_copied() {
        let value = Bytes::from(vec![7; 1 << 20]);
        let mut segments = segments(std::slice::from_ref(&value));
        segments.next_piece(usize::MAX);
        assert_eq!(segments.next_piece(usize::MAX).unwrap().as_ptr(), value.as_ptr());
    }

    #[tokio::test]
    async fn join_yields_when_its_account_has_no_credit() {
        let reactors = Reactors::start("test", 1).unwrap();
        let join = Box::pin(segments(&vec![Bytes::from(vec![7; 1 << 20]); 1_024]).join());
        let join = Accounts::default().of("a").schedule(join);
        let yields = spawn_on(reactors.handle(0), async { join.now_or_never().is_none() });
        assert!(yields.await.unwrap());
    }
}
