//! Resume tokens: the opaque bytes with which a client continues a scan or a watch on any node.
//!
//! Terms:
//! * A *range* is a shard, and its *span* is the arc of the hash ring that it owns.
//! * A *point* is a revision of a range, with the time of the range's replicated clock, by which
//!   keys expire. A scan reads each span at a fixed point. A watch has delivered everything up to
//!   it.
//! * A *fingerprint* is a hash of the request's keyspace, interval and direction.
//!
//! Example: a scan of one range returns a page that ends with the key `m`, read at revision 40. Its
//! token holds the fingerprint, `m`, and `{ring: 40}`. The range then splits. Both halves lie in
//! the token's span, so the next page reads both at revision 40, after `m`. This is why a token
//! stores spans and not range IDs.
//!
//! A token is rejected in a request with another fingerprint, since the result would have gaps.
//! From *cluster version* 6 (the feature level of all nodes) it is also bound to the cluster,
//! because keyspace IDs and revisions start over in a new one.
//!
//! Layout, little-endian:
//! ```text
//! offset  size  field
//!      0     1  magic: 0x48
//!      1     1  version: 1 or 2
//!      2     1  kind: 1 = scan, 2 = watch
//!      3     1  reserved: 0
//!      4     8  fingerprint of the request
//!     12     2  length of the last key; 0xffff = there is none
//!     14     2  number of spans
//!     16     …  last key (scan: the last one delivered)
//!      …    32  per span: start 8, end 8 (0 = top of the ring), revision 8, clock in ms 8
//!      …     8  xxh3-64 of everything before, seed 0x686f_6c64
//! ```
//!
//! Version 2 differs only in the spans, whose layout is in [`compact`]. It is issued for keyspaces
//! that may split, which no node of an earlier release serves, and from cluster version 6 for gRPC
//! watches of several ranges.

mod compact;
mod running;

use bytes::{BufMut, Bytes, BytesMut};
use holdfast_access::Interval;
use holdfast_model::{ClusterId, Revision, Span, limits};
use xxhash_rust::xxh3::{Xxh3, xxh3_64_with_seed};

use crate::errors::ApiError;
use crate::limits::at_most;
use crate::types::HistoryPoint;

pub(crate) use running::RunningToken;

const MAGIC: u8 = 0x48;
const VERSION: u8 = 1;
const COMPACT_VERSION: u8 = 2;
const SEED: u64 = 0x686f_6c64;
const HEAD_BYTES: usize = 16;
const SPAN_BYTES: usize = 32;
const CHECKSUM_BYTES: usize = 8;
const DAMAGED: &str = "the resume token is corrupt";
const NO_KEY: u16 = u16::MAX;
/// Maximum number of spans of a token: the most ranges a keyspace can have.
const SPANS_MAX: usize = limits::RANGES_AFTER_SPLITS_MAX as usize;

/// The kind of request that a token belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Scan = 1,
    Watch = 2,
}

/// The position that was reached in one span.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SpanPosition {
    pub span: Span,
    /// Scan: the pinned read point. Watch: everything up to it has been delivered.
    pub point: HistoryPoint,
}

/// The position of a watch, as its resume token states it.
///
/// For protocol adapters that issue their own tokens, for example for a position between two events
/// of one revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchPosition {
    /// Identifies the watched keys; a position is useless for others.
    pub fingerprint: u64,
    /// Spans in the order of the ring, each with the revision up to which everything was delivered.
    pub reached: Vec<(Span, Revision)>,
    /// Whether the spans may split. The token then takes only a few bytes for each.
    pub may_split: bool,
}

impl WatchPosition {
    /// Reads the resume token of a watch.
    ///
    /// # Errors
    /// [`ApiError::Malformed`].
    pub fn of(token: &Bytes) -> Result<Self, ApiError> {
        let may_split = token.get(1) == Some(&COMPACT_VERSION);
        let token = Token::parse(token).filter(|token| token.kind == Kind::Watch);
        let token = token.ok_or_else(|| ApiError::Malformed(DAMAGED.into()))?;
        let mut reached: Vec<_> =
            token.seen.iter().map(|seen| (seen.span, seen.point.revision)).collect();
        reached.sort_unstable();
        Ok(Self { fingerprint: token.fingerprint, reached, may_split })
    }

    /// Returns the resume token of this position.
    ///
    /// # Errors
    /// [`ApiError::TooLarge`]: it has more spans than any keyspace.
    pub fn token(&self) -> Result<Bytes, ApiError> {
        at_most("number of spans in the resume token", SPANS_MAX, self.reached.len())?;
        let seen = |(span, revision): &(Span, Revision)| SpanPosition {
            span: *span,
            point: HistoryPoint { revision: *revision, clock_ms: 0 },
        };
        let seen = self.reached.iter().map(seen).collect();
        let fingerprint = self.fingerprint;
        Ok(Token { kind: Kind::Watch, fingerprint, last_key: None, seen }.encode_as(self.may_split))
    }
}

/// A decoded token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Token {
    pub kind: Kind,
    /// Fingerprint of the request; see [`fingerprint`].
    pub fingerprint: u64,
    /// Scan: the last key that was delivered, if any.
    pub last_key: Option<Bytes>,
    /// The position in every span; in ring order if the token was decoded.
    pub seen: Vec<SpanPosition>,
}

/// Hashes the parts that distinguish requests. The length of each part is hashed too, so that none
/// runs into the next.
pub(crate) fn fingerprint(parts: &[&[u8]]) -> u64 {
    let mut hash = Xxh3::with_seed(SEED);
    for part in parts {
        hash.update(&(part.len() as u64).to_le_bytes());
        hash.update(part);
    }
    hash.digest()
}

/// Returns the fingerprint that `cluster` issues for a request. Only the lower half depends on the
/// cluster, so the upper half still identifies the request.
pub(crate) fn bound_to(cluster: ClusterId, request: u64) -> u64 {
    request ^ ((fingerprint(&[&cluster.to_bytes()]) >> 32) | 1)
}

impl Token {
    /// Returns the point of the span that contains `position`, in a decoded token.
    pub fn point_at(&self, position: u64) -> Option<HistoryPoint> {
        let after = self.seen.partition_point(|seen| seen.span.start <= position);
        let seen = self.seen.get(after.checked_sub(1)?)?;
        seen.span.contains(position).then_some(seen.point)
    }

    /// Encodes the token in version 1.
    #[cfg(test)]
    pub fn encode(&self) -> Bytes {
        self.encode_as(false)
    }

    /// Encodes the token for a client: in version 2 if `is_compact` and its spans allow that.
    pub fn encode_as(&self, is_compact: bool) -> Bytes {
        assert!(self.seen.len() <= SPANS_MAX, "{} spans in a token", self.seen.len());
        let compact = if is_compact { compact::encode(&self.seen) } else { None };
        let (version, span_bytes) = match &compact {
            Some(spans) => (COMPACT_VERSION, spans.len()),
            None => (VERSION, self.seen.len() * SPAN_BYTES),
        };
        let key = self.last_key.as_deref().unwrap_or_default();
        let length = HEAD_BYTES + key.len() + span_bytes + CHECKSUM_BYTES;
        let mut buffer = BytesMut::with_capacity(length);
        buffer.put_slice(&[MAGIC, version, self.kind as u8, 0]);
        buffer.put_u64_le(self.fingerprint);
        buffer.put_u16_le(match &self.last_key {
            Some(key) => u16::try_from(key.len()).unwrap_or(NO_KEY),
            None => NO_KEY,
        });
        buffer.put_u16_le(u16::try_from(self.seen.len()).unwrap_or(u16::MAX));
        buffer.put_slice(key);
        buffer.put_slice(compact.as_deref().unwrap_or_default());
        for seen in self.seen.iter().filter(|_| compact.is_none()) {
            put_seen(&mut buffer, seen);
        }
        buffer.put_u64_le(xxh3_64_with_seed(&buffer, SEED));
        buffer.freeze()
    }

    /// Decodes a token that `cluster` has issued for a request with one of `fingerprints`: the one
    /// that it has now, and those that it had in keyspaces that may have been replaced. The
    /// revisions of such a keyspace are compacted in its successor, so the client starts over.
    ///
    /// # Errors
    /// [`ApiError::Malformed`] if the token was truncated or changed, or belongs to another
    /// request;
    /// [`ApiError::TokenOfOtherCluster`].
    pub fn decode(
        bytes: &Bytes,
        kind: Kind,
        cluster: ClusterId,
        fingerprints: impl IntoIterator<Item = u64>,
    ) -> Result<Self, ApiError> {
        let token = Self::parse(bytes).ok_or_else(|| ApiError::Malformed(DAMAGED.into()))?;
        let is_of_request = |own: &u64| token.kind == kind && (own ^ token.fingerprint) >> 32 == 0;
        let Some(own) = fingerprints.into_iter().find(is_of_request) else {
            let text = "the resume token belongs to another request";
            return Err(ApiError::Malformed(text.into()));
        };
        let is_own = [own, bound_to(cluster, own)].contains(&token.fingerprint);
        if is_own { Ok(token) } else { Err(ApiError::TokenOfOtherCluster) }
    }

    /// Returns the token if a scan of `requested` can have issued it.
    ///
    /// Any client can make a token with a valid checksum. One that continues after a key outside of
    /// `requested` would lead to keys for which no permission was checked.
    ///
    /// # Errors
    /// [`ApiError::Malformed`].
    pub fn within(self, requested: &Interval) -> Result<Self, ApiError> {
        match &self.last_key {
            Some(key) if !requested.contains(key) => {
                let text = "the resume token points to a key outside the requested keys";
                Err(ApiError::Malformed(text.into()))
            }
            _ => Ok(self),
        }
    }

    fn parse(bytes: &Bytes) -> Option<Self> {
        let body = bytes.len().checked_sub(CHECKSUM_BYTES).filter(|body| *body >= HEAD_BYTES)?;
        let checksum = word(bytes, body)?;
        if xxh3_64_with_seed(bytes.get(..body)?, SEED) != checksum {
            return None;
        }
        if bytes.first()? != &MAGIC || bytes.get(3)? != &0 {
            return None;
        }
        let kind = match bytes.get(2)? {
            1 => Kind::Scan,
            2 => Kind::Watch,
            _ => return None,
        };
        let key_length = u16::from_le_bytes(bytes.get(12..14)?.try_into().ok()?);
        let spans = usize::from(u16::from_le_bytes(bytes.get(14..16)?.try_into().ok()?));
        let key_bytes = if key_length == NO_KEY { 0 } else { usize::from(key_length) };
        let first = HEAD_BYTES + key_bytes;
        let fits = first <= body && spans <= SPANS_MAX;
        if !fits || key_bytes > limits::KEY_BYTES_MAX {
            return None;
        }
        let last_key = (key_length != NO_KEY).then(|| bytes.slice(HEAD_BYTES..first));
        let mut seen = match *bytes.get(1)? {
            VERSION if first + spans * SPAN_BYTES == body => (0..spans)
                .map(|index| read_seen(bytes, first + index * SPAN_BYTES))
                .collect::<Option<Vec<_>>>()?,
            COMPACT_VERSION => compact::decode(bytes.get(first..body)?, spans)?,
            _ => return None,
        };
        seen.sort_unstable_by_key(|seen| seen.span.start);
        // No request has two points for one position.
        let are_apart = |a: &SpanPosition, b: &SpanPosition| !a.span.contains(b.span.start);
        if !seen.is_sorted_by(are_apart) {
            return None;
        }
        Some(Self { kind, fingerprint: word(bytes, 4)?, last_key, seen })
    }
}

fn put_seen(buffer: &mut impl BufMut, SpanPosition { span, point }: &SpanPosition) {
    for word in [span.start, span.end, point.revision.0, point.clock_ms] {
        buffer.put_u64_le(word);
    }
}

fn read_seen(bytes: &Bytes, at: usize) -> Option<SpanPosition> {
    // The highest possible revision is refused, since a watch continues at the next one.
    let revision = word(bytes, at + 16).filter(|revision| *revision < u64::MAX)?;
    Some(SpanPosition {
        span: Span::new(word(bytes, at)?, word(bytes, at + 8)?)?,
        point: HistoryPoint { revision: Revision(revision), clock_ms: word(bytes, at + 24)? },
    })
}

fn word(bytes: &Bytes, at: usize) -> Option<u64> {
    Some(u64::from_le_bytes(bytes.get(at..at + 8)?.try_into().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: ClusterId = ClusterId(1);

    #[test]
    fn token_of_another_cluster_is_told_from_that_of_another_request() {
        let request = token().fingerprint;
        let bytes = Token { fingerprint: bound_to(CLUSTER, request), ..token() }.encode();
        let decode = |cluster, request| Token::decode(&bytes, Kind::Scan, cluster, [request]);
        assert!(decode(CLUSTER, request).is_ok());
        assert_eq!(decode(ClusterId(2), request), Err(ApiError::TokenOfOtherCluster));
        assert!(matches!(decode(CLUSTER, !request), Err(ApiError::Malformed(_))));
    }

    fn token() -> Token {
        let seen = |span, revision, clock_ms| SpanPosition {
            span,
            point: HistoryPoint { revision: Revision(revision), clock_ms },
        };
        let spans = Span::split_ring(2);
        Token {
            kind: Kind::Scan,
            fingerprint: fingerprint(&[b"default", b"a", b""]),
            last_key: Some("key".into()),
            seen: vec![seen(spans[0], 7, 1_000), seen(spans[1], 9, 2_000)],
        }
    }

    #[test]
    fn a_token_decodes_to_what_was_encoded() {
        let mut token = token();
        for key in [None, Some(Bytes::new()), Some(Bytes::from(vec![1; 4096]))] {
            token.last_key = key;
            let decoded = Token::decode(&token.encode(), Kind::Scan, CLUSTER, [token.fingerprint]);
            assert_eq!(decoded.unwrap(), token);
        }
    }

    #[test]
    fn a_token_changed_in_any_byte_or_cut_anywhere_is_refused() {
        let token = token();
        let bytes = token.encode();
        for at in 0..bytes.len() {
            let mut changed = bytes.to_vec();
            changed[at] ^= 0x10;
            let decoded = Token::decode(&changed.into(), Kind::Scan, CLUSTER, [token.fingerprint]);
            assert!(decoded.is_err(), "byte {at}");
            let cut = Token::decode(&bytes.slice(..at), Kind::Scan, CLUSTER, [token.fingerprint]);
            assert!(cut.is_err(), "cut at {at}");
        }
    }

    #[test]
    fn a_token_with_a_revision_that_has_no_next_one_is_refused() {
        let mut token = token();
        for (revision, is_fine) in [(u64::MAX - 1, true), (u64::MAX, false)] {
            token.seen[1].point.revision = Revision(revision);
            let decoded = Token::decode(&token.encode(), Kind::Scan, CLUSTER, [token.fingerprint]);
            assert_eq!(decoded.is_ok(), is_fine, "{revision}");
        }
    }

    #[test]
    fn a_position_gives_back_the_token_it_was_read_from() {
        let mut token = Token { kind: Kind::Watch, last_key: None, ..token() };
        token.seen.iter_mut().for_each(|seen| seen.point.clock_ms = 0);
        let position = WatchPosition::of(&token.encode()).unwrap();
        assert_eq!(position.reached.len(), 2);
        assert_eq!(position.token().unwrap(), token.encode());
        assert!(WatchPosition::of(&self::token().encode()).is_err(), "that of a scan");
    }

    #[test]
    fn a_token_of_another_question_is_refused() {
        let token = token();
        let bytes = token.encode();
        let other = fingerprint(&[b"default", b"", b"a"]);
        assert_ne!(other, token.fingerprint);
        assert!(Token::decode(&bytes, Kind::Scan, CLUSTER, [other]).is_err());
        assert!(Token::decode(&bytes, Kind::Watch, CLUSTER, [token.fingerprint]).is_err());
    }

    #[test]
    fn a_token_that_leads_out_of_what_is_asked_is_refused() {
        let bounded = Interval { start: "b".into(), end: "d".into() };
        let open = Interval { start: "b".into(), end: Bytes::new() };
        let is_fine = |key: Option<&'static str>, requested: &Interval| {
            Token { last_key: key.map(Bytes::from), ..token() }.within(requested).is_ok()
        };
        assert!([None, Some("b"), Some("c/7")].iter().all(|key| is_fine(*key, &bounded)));
        assert!(["", "a", "d", "e"].iter().all(|key| !is_fine(Some(key), &bounded)));
        assert!(is_fine(Some("e"), &open) && !is_fine(Some("a"), &open));
    }

    #[test]
    fn version_2_keeps_its_bytes_and_decodes_like_version_1() {
        let bytes = token().encode_as(true);
        assert_eq!(bytes, include_bytes!("../../tests/golden/resume_token_v2.bin").as_slice());
        assert_eq!(Token::parse(&bytes), Some(token()));
    }

    #[test]
    fn the_bytes_of_version_1_stay_what_they_are() {
        let golden = include_bytes!("../../tests/golden/resume_token_v1.bin");
        assert_eq!(token().encode(), golden.as_slice());
    }
}
