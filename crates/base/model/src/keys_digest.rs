//! The summary of a set of keys, by which a transaction checks that an interval has not changed.

use std::fmt;
use std::iter::Sum;
use std::ops::{Add, Sub};

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::Revision;

/// The number of keys in a set, and a hash of the keys with their revisions. The default is the
/// digest of no keys.
///
/// The digest of a union of disjoint sets is the sum of their digests. It therefore does not depend
/// on how the keys are divided among ranges or pages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeysDigest {
    /// The number of keys.
    pub count: u64,
    /// The sum of the hashes of the keys, modulo 2^64.
    pub sum: u64,
}

impl KeysDigest {
    /// Returns the digest of one key, which was last modified at `revision`.
    pub fn of(key: &[u8], revision: Revision) -> Self {
        Self { count: 1, sum: xxh3_64_with_seed(key, revision.0) }
    }

    /// Parses the text form: the count, a hyphen, and the sum as 16 hexadecimal digits.
    pub fn parse(text: &str) -> Option<Self> {
        let (count, sum) = text.split_once('-')?;
        let digest = Self { count: count.parse().ok()?, sum: u64::from_str_radix(sum, 16).ok()? };
        digest.to_string().eq_ignore_ascii_case(text).then_some(digest)
    }
}

impl fmt::Display for KeysDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{:016x}", self.count, self.sum)
    }
}

impl Add for KeysDigest {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { count: self.count.wrapping_add(other.count), sum: self.sum.wrapping_add(other.sum) }
    }
}

impl Sub for KeysDigest {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self { count: self.count.wrapping_sub(other.count), sum: self.sum.wrapping_sub(other.sum) }
    }
}

impl Sum for KeysDigest {
    fn sum<I: Iterator<Item = Self>>(digests: I) -> Self {
        digests.fold(Self::default(), Self::add)
    }
}
