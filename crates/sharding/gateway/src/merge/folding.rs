//! *Folding*: lists keys like a directory, by replacing all keys with a common prefix by that
//! prefix.
//!
//! With the prefix `a/` and the delimiter `/`, the keys `a/b/1` and `a/b/2` are listed as the one
//! *folder* `a/b/`. The keys in a folder are skipped, not read: a scan that meets the first of them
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

    /// Returns the folder of `key`, which ends with the delimiter; `None` if it is in none.
    pub fn folder(&self, key: &Bytes) -> Option<Bytes> {
        if !self.is_on() {
            return None;
        }
        let length = self.delimiter.len();
        let mut places = key.get(self.prefix_bytes..)?.windows(length);
        let at = places.position(|place| *place == *self.delimiter)?;
        Some(key.slice(..self.prefix_bytes + at + length))
    }
}

/// Returns the part of `rest` that comes after all keys of `folder` in the order of the scan.
pub(crate) fn beyond(rest: &Interval, folder: &Bytes, reverse: bool) -> Interval {
    if reverse {
        let is_passed = !rest.end.is_empty() && rest.end <= *folder;
        let end = if is_passed { rest.end.clone() } else { folder.clone() };
        return Interval { start: rest.start.clone(), end };
    }
    let after = Interval::prefix(folder).end;
    if after.is_empty() {
        // No key sorts after the folder, and this interval holds none.
        return Interval { start: folder.clone(), end: folder.clone() };
    }
    Interval { start: rest.start.clone().max(after), end: rest.end.clone() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_ends_with_the_first_delimiter_behind_the_prefix() {
        let folder = |prefix: &str, delimiter: &'static str, key: &'static str| {
            Folding::new(prefix.as_bytes(), delimiter.into()).folder(&key.into())
        };
        assert_eq!(folder("", "/", "a/b/c"), Some("a/".into()));
        assert_eq!(folder("a/", "/", "a/b/c"), Some("a/b/".into()));
        assert_eq!(folder("a", "/", "a/b"), Some("a/".into()));
        assert_eq!(folder("", "::", "a:b::c"), Some("a:b::".into()));
        for (prefix, delimiter, key) in [("", "", "a/b"), ("a/", "/", "a/b"), ("a/", "/", "a/")] {
            assert_eq!(folder(prefix, delimiter, key), None, "{prefix} {key}");
        }
    }

    #[test]
    fn a_scan_goes_on_behind_the_folder_in_either_direction() {
        let interval = |start: &'static str, end: &'static str| Interval {
            start: start.into(),
            end: end.into(),
        };
        let folder = Bytes::from_static(b"b/");
        assert_eq!(beyond(&interval("b/1", ""), &folder, false), interval("b0", ""));
        assert_eq!(beyond(&interval("c", "d"), &folder, false), interval("c", "d"));
        assert!(beyond(&interval("b/1", "b/9"), &folder, false).is_empty());
        assert_eq!(beyond(&interval("a", ""), &folder, true), interval("a", "b/"));
        assert_eq!(beyond(&interval("a", "a9"), &folder, true), interval("a", "a9"));
        assert!(beyond(&interval("b/", "b/9"), &folder, true).is_empty());
        let last = Bytes::from_static(b"\xff\xff");
        assert!(beyond(&interval("a", ""), &last, false).is_empty());
    }
}
