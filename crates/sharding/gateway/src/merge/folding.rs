//! *Folding*: lists keys like a directory, by replacing all keys with a common prefix by that
//! prefix, as the delimiter of an S3 listing does.
//!
//! With the prefix `a/` and the delimiter `/`, the keys `a/b/1` and `a/b/2` are listed as the one
//! *common prefix* `a/b/`. Its keys are skipped, not read: a scan that meets the first of them
//! continues after the last one.

use bytes::Bytes;
use holdfast_access::Interval;

/// The rule by which a scan folds keys; without a delimiter it folds none.
#[derive(Clone, Debug, Default)]
pub(crate) struct Folding {
    /// Length of the listed prefix, which every key has.
    prefix_bytes: usize,
    delimiter: Bytes,
}

impl Folding {
    /// Folds the keys that contain `delimiter` after `prefix`.
    pub fn new(prefix: &[u8], delimiter: Bytes) -> Self {
        Self { prefix_bytes: prefix.len(), delimiter }
    }

    /// Whether any key can be folded.
    pub fn is_on(&self) -> bool {
        !self.delimiter.is_empty()
    }

    /// Returns the common prefix of `key`, which ends with the delimiter; `None` if it has none.
    pub fn common_prefix(&self, key: &Bytes) -> Option<Bytes> {
        if !self.is_on() {
            return None;
        }
        let length = self.delimiter.len();
        let mut places = key.get(self.prefix_bytes..)?.windows(length);
        let at = places.position(|place| *place == *self.delimiter)?;
        Some(key.slice(..self.prefix_bytes + at + length))
    }
}

/// Returns the part of `rest` that comes after all keys of `common_prefix` in the order of the
/// scan.
pub(crate) fn skip_past_prefix(rest: &Interval, common_prefix: &Bytes, reverse: bool) -> Interval {
    if reverse {
        let is_passed = !rest.end.is_empty() && rest.end <= *common_prefix;
        let end = if is_passed { rest.end.clone() } else { common_prefix.clone() };
        return Interval { start: rest.start.clone(), end };
    }
    let after = Interval::prefix(common_prefix).end;
    if after.is_empty() {
        // No key sorts after the common prefix, and this interval holds none.
        return Interval { start: common_prefix.clone(), end: common_prefix.clone() };
    }
    Interval { start: rest.start.clone().max(after), end: rest.end.clone() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_ends_with_the_first_delimiter_behind_the_prefix() {
        let common_prefix = |prefix: &str, delimiter: &'static str, key: &'static str| {
            Folding::new(prefix.as_bytes(), delimiter.into()).common_prefix(&key.into())
        };
        assert_eq!(common_prefix("", "/", "a/b/c"), Some("a/".into()));
        assert_eq!(common_prefix("a/", "/", "a/b/c"), Some("a/b/".into()));
        assert_eq!(common_prefix("a", "/", "a/b"), Some("a/".into()));
        assert_eq!(common_prefix("", "::", "a:b::c"), Some("a:b::".into()));
        for (prefix, delimiter, key) in [("", "", "a/b"), ("a/", "/", "a/b"), ("a/", "/", "a/")] {
            assert_eq!(common_prefix(prefix, delimiter, key), None, "{prefix} {key}");
        }
    }

    #[test]
    fn a_scan_goes_on_behind_the_folder_in_either_direction() {
        let interval = |start: &'static str, end: &'static str| Interval {
            start: start.into(),
            end: end.into(),
        };
        let common_prefix = Bytes::from_static(b"b/");
        assert_eq!(
            skip_past_prefix(&interval("b/1", ""), &common_prefix, false),
            interval("b0", "")
        );
        assert_eq!(
            skip_past_prefix(&interval("c", "d"), &common_prefix, false),
            interval("c", "d")
        );
        assert!(skip_past_prefix(&interval("b/1", "b/9"), &common_prefix, false).is_empty());
        assert_eq!(skip_past_prefix(&interval("a", ""), &common_prefix, true), interval("a", "b/"));
        assert_eq!(
            skip_past_prefix(&interval("a", "a9"), &common_prefix, true),
            interval("a", "a9")
        );
        assert!(skip_past_prefix(&interval("b/", "b/9"), &common_prefix, true).is_empty());
        let last = Bytes::from_static(b"\xff\xff");
        assert!(skip_past_prefix(&interval("a", ""), &last, false).is_empty());
    }
}
