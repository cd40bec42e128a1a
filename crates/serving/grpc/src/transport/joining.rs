//! Joins the small HTTP/2 DATA frames that arrive together, before the `h2` library reads them.
//!
//! Most gRPC clients send one frame per message. `h2` closes a connection that has more than about
//! 8,000 small frames unread, long before flow control would stop a burst of lease renewals or
//! watch creations, and hyper has no setting for that. Reading requests into a buffer would only
//! move the limit, because it opens the window again. Joined frames are large, so the client waits
//! for its window as usual.
//!
//! Invariants:
//! * The bytes of each stream keep their order, and never overtake a frame of another type or one
//!   with a flag.
//! * Nothing is held back: a frame that has arrived only in part stays as it is.

use super::authority::{FRAME_HEAD, PAYLOAD_MAX, PREFACE};

/// The position of a connection among its frames.
#[derive(Debug, Default)]
pub(super) struct FrameJoiner {
    /// The number of bytes of the preface that have arrived.
    preface_bytes: usize,
    is_http1: bool,
    /// The number of bytes of the current frame's length field that have arrived, and their value.
    length: (usize, usize),
    /// The number of bytes of the current frame that are still to come after that field.
    rest_bytes: usize,
}

/// A complete DATA frame without flags and with 1 to 255 bytes, which is what `h2` counts.
struct Small<'a> {
    stream: [u8; 4],
    payload: &'a [u8],
}

impl FrameJoiner {
    /// Rewrites the next `bytes` of the connection in place, and returns how many remain.
    pub(super) fn join(&mut self, bytes: &mut [u8]) -> usize {
        let mut read = bytes.len().min(PREFACE.len() - self.preface_bytes);
        self.is_http1 |= !PREFACE[self.preface_bytes..].starts_with(&bytes[..read]);
        self.preface_bytes += read;
        if self.is_http1 {
            return bytes.len();
        }
        let mut written = read;
        while read < bytes.len() {
            let is_at_frame = self.rest_bytes == 0 && self.length.0 == 0;
            if is_at_frame && let Some((count, frames)) = joined(&bytes[read..]) {
                assert!(frames.len() <= count, "joined frames do not overwrite unread bytes");
                bytes[written..written + frames.len()].copy_from_slice(&frames);
                (read, written) = (read + count, written + frames.len());
                continue;
            }
            let count = self.pass(&bytes[read..]);
            if written < read {
                bytes.copy_within(read..read + count, written);
            }
            (read, written) = (read + count, written + count);
        }
        written
    }

    /// Skips those of `bytes` that belong to the current frame, and returns their number.
    fn pass(&mut self, bytes: &[u8]) -> usize {
        const LENGTH_BYTES: usize = 3;
        let mut count = 0;
        while let Some(byte) = bytes.get(count).filter(|_| self.rest_bytes == 0) {
            count += 1;
            self.length = (self.length.0 + 1, self.length.1 << 8 | usize::from(*byte));
            if self.length.0 == LENGTH_BYTES {
                self.rest_bytes = FRAME_HEAD - LENGTH_BYTES + std::mem::take(&mut self.length).1;
            }
        }
        let rest = self.rest_bytes.min(bytes.len() - count);
        self.rest_bytes -= rest;
        count + rest
    }
}

/// If `bytes` begin with several small frames, returns their size, and one frame for each of their
/// streams.
fn joined(bytes: &[u8]) -> Option<(usize, Vec<u8>)> {
    let mut rest = bytes.get(..PAYLOAD_MAX).unwrap_or(bytes);
    let available = rest.len();
    let (first, second) = (take_small(&mut rest)?, take_small(&mut rest)?);
    let mut frames = vec![first, second];
    frames.extend(std::iter::from_fn(|| take_small(&mut rest)));
    // The frames of busy streams are interleaved.
    frames.sort_by_key(|frame| frame.stream);
    let count = available - rest.len();
    let mut joined = Vec::with_capacity(count);
    for frames in frames.chunk_by(|a, b| a.stream == b.stream) {
        let length: usize = frames.iter().map(|frame| frame.payload.len()).sum();
        let [.., high, middle, low] = length.to_be_bytes();
        joined.extend([high, middle, low, 0, 0]);
        joined.extend(frames.first()?.stream);
        frames.iter().for_each(|frame| joined.extend_from_slice(frame.payload));
    }
    Some((count, joined))
}

/// Removes the first frame from `bytes`, if it is a small one.
fn take_small<'a>(bytes: &mut &'a [u8]) -> Option<Small<'a>> {
    let (head, rest) = bytes.split_first_chunk::<FRAME_HEAD>()?;
    let [0, 0, length @ 1..=255, 0, 0, stream @ ..] = *head else { return None };
    let (payload, rest) = rest.split_at_checked(usize::from(length))?;
    // With the reserved bit, a stream would have two IDs to be sorted by.
    (stream < [0x80, 0, 0, 0]).then(|| {
        *bytes = rest;
        Small { stream, payload }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn data(flags: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
        let [.., high, middle, low] = payload.len().to_be_bytes();
        [&[high, middle, low, 0, flags, 0, 0, 0, stream], payload].concat()
    }

    fn rewritten(mut bytes: Vec<u8>, read_bytes: usize) -> Vec<u8> {
        let mut joining = FrameJoiner::default();
        let join = |read: &mut [u8]| {
            let count = joining.join(read);
            read[..count].to_vec()
        };
        bytes.chunks_mut(read_bytes).flat_map(join).collect()
    }

    #[test]
    fn streams_keep_their_bytes_however_the_connection_is_read() {
        let turns = [data(0, 3, b"a"), data(0, 1, b"b"), data(0, 3, b"c")].concat();
        let joined = [data(0, 1, b"b"), data(0, 3, b"ac")].concat();
        // The payload of the large frame looks like small frames.
        let kept = [data(1, 5, b"d"), data(0, 1, &turns.repeat(10)), data(0, 1, b"")].concat();
        let sent = [PREFACE, &turns, &kept, &turns].concat();
        for read_bytes in 1..=sent.len() {
            let again = rewritten(rewritten(sent.clone(), read_bytes), usize::MAX);
            assert_eq!(again, [PREFACE, &joined, &kept, &joined].concat(), "{read_bytes}");
        }
    }

    #[test]
    fn http1_is_unchanged() {
        let sent = [&b"POST /12345 HTTP/1.1\r\n\r\n"[..], &data(0, 1, b"a").repeat(9)].concat();
        assert_eq!(rewritten(sent.clone(), 64), sent);
    }
}
