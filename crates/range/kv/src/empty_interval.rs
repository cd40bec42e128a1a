//! A hint that lets apply skip a key interval that a large deletion has emptied.
//!
//! Millions of keys are deleted in many requests, each of which scans from the start of the whole
//! interval. Tombstones stay until history is compacted, so every request would read through those
//! of all earlier ones. With this hint, it starts after the last deleted key. The hint is kept in
//! memory only, and affects only where a scan begins.

use std::mem::take;

use bytes::Bytes;

/// An interval without visible keys. Empty if no such interval is known.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct EmptyInterval {
    start: Bytes,
    end: Bytes,
}

impl EmptyInterval {
    /// Returns the key from which to scan for keys at or after `start`.
    pub fn scan_start(&self, start: &Bytes) -> Bytes {
        if self.contains(start) { self.end.clone() } else { start.clone() }
    }

    /// Records that nothing is visible any more from `start` to `last`, inclusive.
    pub fn note_emptied(&mut self, start: &Bytes, last: &Bytes) {
        // A copy, since the key is a slice of the request that named it.
        let known = self.contains(start).then(|| take(&mut self.start));
        let start = known.unwrap_or_else(|| Bytes::copy_from_slice(start));
        *self = Self { start, end: [last.as_ref(), &[0]].concat().into() };
    }

    /// Records that `key` exists from now on.
    pub fn note_put(&mut self, key: &Bytes) {
        if self.contains(key) {
            self.end = Bytes::copy_from_slice(key);
        }
    }

    fn contains(&self, key: &Bytes) -> bool {
        self.start <= *key && *key < self.end
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_go_on_where_the_last_one_ended_until_a_key_is_written_there() {
        let key = |text: &'static str| Bytes::from(text);
        let mut known_empty = EmptyInterval::default();
        assert_eq!(known_empty.scan_start(&key("")), "");
        known_empty.note_emptied(&key("a"), &key("c"));
        assert_eq!(known_empty.scan_start(&key("a")), "c\0");
        assert_eq!(known_empty.scan_start(&key("b")), "c\0");
        assert_eq!(known_empty.scan_start(&key("")), "", "what lies before it was not looked at");
        assert_eq!(known_empty.scan_start(&key("c\0")), "c\0");
        known_empty.note_emptied(&key("a"), &key("f"));
        assert_eq!(known_empty.scan_start(&key("a")), "f\0");
        known_empty.note_put(&key("g"));
        assert_eq!(known_empty.scan_start(&key("a")), "f\0");
        known_empty.note_put(&key("b"));
        assert_eq!(
            known_empty.scan_start(&key("a")),
            "b",
            "what lies before the new key is as it was"
        );
        known_empty.note_put(&key("a"));
        assert_eq!(known_empty.scan_start(&key("a")), "a");
    }
}
