//! The set of valid configuration keys, and "did you mean" suggestions for unknown ones.

use std::collections::BTreeMap;

use toml::{Table, Value};

use super::{Config, ConfigError};

/// A suggestion further away than this many edits would not help.
const SUGGESTION_EDITS_MAX: usize = 4;

/// The default value of every key, by its dotted name (`section.key`).
pub(super) struct KnownKeys(BTreeMap<String, Value>);

impl KnownKeys {
    /// Returns the keys of this crate, and those in `others`: the sections that other crates own,
    /// with their defaults.
    pub(super) fn new(others: &Table) -> Self {
        let mut table = Table::try_from(Config::default()).unwrap_or_default();
        table.extend(others.clone());
        let mut keys = BTreeMap::new();
        for (section, values) in table {
            if let Value::Table(values) = values {
                keys.extend(values.into_iter().map(|(key, v)| (format!("{section}.{key}"), v)));
            }
        }
        Self(keys)
    }

    /// Returns the dotted names.
    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    /// Returns the default of `key`. `origin` is the source that sets the key, for the error.
    ///
    /// # Errors
    /// There is no such key.
    pub(super) fn default_of(&self, origin: &str, key: &str) -> Result<&Value, ConfigError> {
        self.0.get(key).ok_or_else(|| self.unknown(origin, key))
    }

    /// Returns the error for a `key` that does not exist.
    pub(super) fn unknown(&self, origin: &str, key: &str) -> ConfigError {
        let nearest = self.nearest(&key.to_lowercase().replace('-', "_")).map(str::to_owned);
        let key = key.escape_debug().to_string();
        ConfigError::UnknownKey { origin: origin.to_owned(), key, nearest }
    }

    /// Returns the key that `key` is a misspelling of, or that it names without its unit or in the
    /// wrong section.
    fn nearest(&self, key: &str) -> Option<&str> {
        let closest = self.names().map(|name| (edits(key, name), name)).min();
        let close = closest.filter(|(distance, _)| *distance <= SUGGESTION_EDITS_MAX);
        let stem = format!("{key}_");
        let last = format!(".{}", key.rsplit('.').next().unwrap_or(key));
        let with_unit = self.names().find(|name| name.starts_with(&stem));
        let elsewhere = || self.names().find(|name| name.ends_with(&last));
        with_unit.or(close.map(|(_, name)| name)).or_else(elsewhere)
    }
}

/// Levenshtein distance of two short names.
fn edits(a: &str, b: &str) -> usize {
    let b: Vec<char> = b.chars().collect();
    let mut row: Vec<usize> = (0..=b.len()).collect();
    for (i, x) in a.chars().enumerate() {
        let mut diagonal = i;
        let mut left = i + 1;
        let mut next = vec![left];
        for (y, above) in b.iter().zip(row.iter().skip(1)) {
            let replaced = diagonal + usize::from(x != *y);
            left = replaced.min(left + 1).min(above + 1);
            diagonal = *above;
            next.push(left);
        }
        row = next;
    }
    row.last().copied().unwrap_or(a.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn distance_counts_insertions_deletions_and_replacements() {
        for (a, b, distance) in
            [("", "", 0), ("a", "", 1), ("kitten", "sitting", 3), ("flaw", "lawn", 2)]
        {
            assert_eq!(edits(a, b), distance, "{a} {b}");
        }
    }
}
