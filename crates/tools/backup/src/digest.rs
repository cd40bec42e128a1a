//! The digest of a set of key-value entries: the sum of their hashes. It shows whether two backups,
//! or a backup and a restored range, have the same content.
//!
//! A sum depends neither on the order of the entries nor on the ranges that hold them. It detects
//! accidents, not forgery: objects are protected by their SHA-256 and by encryption.

use std::fmt;
use std::ops::AddAssign;

use holdfast_wire::v1::{KeyVersion, SavedLease};
use xxhash_rust::xxh3::{xxh3_64, xxh3_128, xxh3_128_with_seed};

/// The number of entries in a set, and the sum of their hashes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Digest {
    pub entries: u64,
    /// The sum of their hashes, modulo 2¹²⁸.
    pub sum: u128,
}

impl Digest {
    /// Adds a key with its value, revisions, version, lease and expiry time.
    pub fn add(&mut self, entry: &KeyVersion) {
        self.add_expiring(entry, entry.expires_at_ms);
    }

    /// Adds a key as [`Digest::add`] does, but only whether it expires, not when. A restore
    /// converts that time to another clock, so it depends on when the restore runs.
    pub(crate) fn add_restored(&mut self, entry: &KeyVersion) {
        self.add_expiring(entry, u64::from(entry.expires_at_ms != 0));
    }

    /// Adds a lease to the sum. It does not count as an entry.
    pub(crate) fn add_lease(&mut self, lease: &SavedLease) {
        self.sum = self.sum.wrapping_add(hash([lease.id, lease.ttl_ms], [&lease.owner]));
    }

    /// Returns the digest of the same entries in the keyspace `name`. In a sum over keyspaces, it
    /// then matters which keyspace has an entry.
    #[must_use]
    pub fn in_keyspace(self, name: &str) -> Self {
        let sum = xxh3_128_with_seed(&self.sum.to_le_bytes(), xxh3_64(name.as_bytes()));
        Self { sum, ..self }
    }

    fn add_expiring(&mut self, entry: &KeyVersion, expiry: u64) {
        let KeyVersion { revision, create_revision, version, lease_id, .. } = *entry;
        let numbers = [revision, create_revision, version, lease_id, expiry];
        *self += Self { entries: 1, sum: hash(numbers, [&entry.key, &entry.value]) };
    }
}

impl AddAssign for Digest {
    fn add_assign(&mut self, other: Self) {
        self.entries += other.entries;
        self.sum = self.sum.wrapping_add(other.sum);
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.sum)
    }
}

fn hash<const N: usize, const T: usize>(numbers: [u64; N], texts: [&[u8]; T]) -> u128 {
    let numbers = xxh3_128(numbers.map(u64::to_le_bytes).as_flattened());
    let chain =
        |hash: u128, text| xxh3_128([hash, xxh3_128(text)].map(u128::to_le_bytes).as_flattened());
    texts.into_iter().fold(numbers, chain)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry() -> KeyVersion {
        KeyVersion {
            key: "ab".into(),
            value: "c".into(),
            revision: 5,
            create_revision: 4,
            version: 2,
            lease_id: 7,
            expires_at_ms: 9,
            ordinal: 0,
        }
    }

    fn of(entries: &[KeyVersion], add: fn(&mut Digest, &KeyVersion)) -> Digest {
        let mut digest = Digest::default();
        entries.iter().for_each(|entry| add(&mut digest, entry));
        digest
    }

    #[test]
    fn every_field_changes_the_digest() {
        let others = [
            KeyVersion { key: "a".into(), value: "bc".into(), ..entry() },
            KeyVersion { key: "c".into(), value: "ab".into(), ..entry() },
            KeyVersion { value: "d".into(), ..entry() },
            KeyVersion { revision: 4, create_revision: 5, ..entry() },
            KeyVersion { version: 3, ..entry() },
            KeyVersion { lease_id: 0, ..entry() },
            KeyVersion { expires_at_ms: 0, ..entry() },
        ];
        for add in [Digest::add, Digest::add_restored] {
            for other in &others {
                assert_ne!(of(&[entry()], add), of(std::slice::from_ref(other), add), "{other:?}");
            }
        }
    }

    #[test]
    fn digest_depends_on_neither_order_nor_partition() {
        let other = KeyVersion { key: "z".into(), ..entry() };
        let mut parts = of(std::slice::from_ref(&other), Digest::add);
        parts += of(&[entry()], Digest::add);
        assert_eq!(parts, of(&[entry(), other], Digest::add));
    }

    #[test]
    fn only_the_digest_of_a_restore_ignores_the_expiry_time() {
        let later = [KeyVersion { expires_at_ms: 10, ..entry() }];
        assert_ne!(of(&[entry()], Digest::add), of(&later, Digest::add));
        assert_eq!(of(&[entry()], Digest::add_restored), of(&later, Digest::add_restored));
    }
}
