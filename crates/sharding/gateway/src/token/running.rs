//! The resume token of an open watch, updated in place.
//!
//! The token holds the last delivered revision for each *span*, the arc of the hash ring that a
//! range owns. Every response carries the token, so only the bytes that change are encoded again.
//!
//! A *range* is a shard, and counts its own revisions. A client passes the token back to continue
//! an interrupted watch. Its *fingerprint* is a hash of the request, which ties it to that watch.
//! The *compact* format stores each span as the difference to the previous one.

use bytes::{BufMut, Bytes};
use holdfast_model::Revision;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{
    CHECKSUM_BYTES, COMPACT_VERSION, HEAD_BYTES, Kind, SEED, SpanPosition, Token, compact, put_seen,
};

/// The position of a watch, and its encoding.
pub(crate) struct RunningToken {
    /// Each span with its last delivered revision (`point.revision`).
    seen: Vec<SpanPosition>,
    /// The token without its checksum.
    body: Vec<u8>,
    /// The offset of each span in `body`.
    offsets: Vec<usize>,
}

impl RunningToken {
    /// Creates the token for `seen`, which is in ring order. Its body is a fixed header of
    /// `HEAD_BYTES`, followed by the spans.
    pub fn new(fingerprint: u64, seen: Vec<SpanPosition>, is_compact: bool) -> Self {
        let token = Token { kind: Kind::Watch, fingerprint, last_key: None, seen };
        let body = token.encode_as(is_compact)[..HEAD_BYTES].to_vec();
        let mut this = Self { offsets: vec![0; token.seen.len()], seen: token.seen, body };
        for index in 0..this.seen.len() {
            this.offsets[index] = this.body.len();
            this.append(index);
        }
        this
    }

    /// The spans in ring order.
    pub fn seen(&self) -> &[SpanPosition] {
        &self.seen
    }

    /// Raises the revision of the span at `index`. Cost: encoding two spans.
    pub fn advance(&mut self, index: usize, revision: Revision) {
        if revision <= self.seen[index].point.revision {
            return;
        }
        self.seen[index].point.revision = revision;
        // The next span is stored as the difference to this one.
        for index in index..self.seen.len().min(index + 2) {
            let length = self.body.len();
            let old = self.offsets[index]..self.offsets.get(index + 1).copied().unwrap_or(length);
            self.append(index);
            if self.body.len() - length == old.len() {
                self.body.copy_within(length.., old.start);
                self.body.truncate(length);
            } else {
                let encoded = self.body.split_off(length);
                for offset in &mut self.offsets[index + 1..] {
                    *offset = *offset + encoded.len() - old.len();
                }
                self.body.splice(old, encoded);
            }
        }
    }

    /// Returns the token. Cost: one copy of its bytes, and their checksum.
    pub fn encode(&self) -> Bytes {
        let mut token = Vec::with_capacity(self.body.len() + CHECKSUM_BYTES);
        token.put_slice(&self.body);
        token.put_u64_le(xxh3_64_with_seed(&self.body, SEED));
        token.into()
    }

    fn append(&mut self, index: usize) {
        let (previous, seen) = (self.seen[..index].last(), &self.seen[index]);
        // The second byte of a token is its format version.
        match self.body[1] {
            COMPACT_VERSION => {
                compact::put(&mut self.body, previous, seen).expect("the span was encoded before");
            }
            _ => put_seen(&mut self.body, seen),
        }
    }
}

#[cfg(test)]
mod tests {
    use holdfast_model::Span;

    use super::*;

    #[test]
    fn advanced_token_equals_one_encoded_from_scratch() {
        for is_compact in [false, true] {
            let at_start = |span| SpanPosition { span, point: <_>::default() };
            let seen: Vec<_> = Span::split_ring(8).into_iter().map(at_start).collect();
            let mut running = RunningToken::new(7, seen.clone(), is_compact);
            let mut whole = Token { kind: Kind::Watch, fingerprint: 7, last_key: None, seen };
            for (step, index) in (0..300_u64).zip([0, 7, 3, 4, 1, 6, 3].into_iter().cycle()) {
                // Differences grow and shrink, and some revisions come late.
                let revision = Revision((1 << (step / 9)) + step % 5);
                running.advance(index, revision);
                let point = &mut whole.seen[index].point;
                point.revision = point.revision.max(revision);
                assert_eq!(running.encode(), whole.encode_as(is_compact), "step {step}");
            }
        }
    }
}
