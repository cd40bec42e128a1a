//! Digests, by which a transaction checks that the keys with a prefix have not changed.

use std::fmt;
use std::str::FromStr;

use holdfast_model::KeysDigest;

use crate::error::Error;
use crate::types::Entry;

/// Maximum number of keys that the digests of one transaction count together.
pub(crate) const DIGEST_KEYS_MAX: u64 = 100_000;

/// A summary of a set of keys and their revisions, for
/// [`Compare::prefix_digest`](crate::Compare::prefix_digest). The default is that of no keys.
///
/// To pass it to another process, use its text form: the number of keys, a hyphen, and a hash of 16
/// hexadecimal digits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Digest(pub(crate) KeysDigest);

impl Digest {
    /// Returns the digest of `entries`, which must have distinct keys. Their order and their values
    /// do not matter.
    pub fn of<'a>(entries: impl IntoIterator<Item = &'a Entry>) -> Self {
        Self(entries.into_iter().map(|entry| KeysDigest::of(&entry.key, entry.revision)).sum())
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl FromStr for Digest {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        KeysDigest::parse(text).map(Self).ok_or_else(|| {
            let expected = "a number, a hyphen and 16 hexadecimal digits";
            Error::Invalid(format!("{text:?} is not a digest; expected {expected}"))
        })
    }
}
