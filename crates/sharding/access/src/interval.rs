//! Half-open intervals of keys in byte order, for prefixes and single keys.

use bytes::{Bytes, BytesMut};
use holdfast_model::prefix_end;

/// Keys `[start, end)`; an empty end is the end of the keyspace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Interval {
    /// First key.
    pub start: Bytes,
    /// First key after it.
    pub end: Bytes,
}

impl Interval {
    /// All keys that start with `prefix`.
    pub fn prefix(prefix: &Bytes) -> Self {
        Self { start: prefix.clone(), end: prefix_end(prefix).into() }
    }

    /// The interval of a single key.
    pub fn one(key: &Bytes) -> Self {
        let mut end = BytesMut::with_capacity(key.len() + 1);
        end.extend_from_slice(key);
        end.extend_from_slice(&[0]);
        Self { start: key.clone(), end: end.freeze() }
    }

    /// Whether the interval contains `key`.
    pub fn contains(&self, key: &Bytes) -> bool {
        self.start <= *key && (self.end.is_empty() || *key < self.end)
    }

    /// Whether the interval can contain no key.
    pub fn is_empty(&self) -> bool {
        !self.end.is_empty() && self.end <= self.start
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_interval_of_a_prefix_holds_exactly_the_keys_that_start_with_it() {
        let cases: [(&[u8], &[u8]); 5] = [
            (b"", b""),
            (b"a", b"b"),
            (b"a\xff", b"b"),
            (b"\xff\xff", b""),
            (b"a\xff\x00", b"a\xff\x01"),
        ];
        for (prefix, end) in cases {
            let interval = Interval::prefix(&Bytes::from_static(prefix));
            assert_eq!(interval.end, end, "{prefix:?}");
        }
    }

    #[test]
    fn the_interval_of_a_key_holds_no_longer_key() {
        let interval = Interval::one(&Bytes::from_static(b"k"));
        assert!(interval.start.as_ref() <= b"k".as_slice());
        assert!(interval.end.as_ref() > b"k".as_slice());
        assert!(interval.end.as_ref() <= b"k\x00".as_slice());
    }
}
