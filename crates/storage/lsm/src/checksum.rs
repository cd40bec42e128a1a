//! Checksums that depend on the file and the offset of the bytes they cover.
//!
//! A plain checksum accepts a block that a disk wrote to the wrong place or that belongs to an
//! older file of the same name. A checksum seeded with the file's unique id and the offset does
//! not.

use xxhash_rust::xxh3::{Xxh3, xxh3_64_with_seed};

/// A random id that a file gets when it is created; a copy or hard link of the file keeps it.
pub(crate) type UniqueId = u128;

/// Checksum of `bytes` at `offset` of the file with `unique_id`.
pub(crate) fn at(unique_id: UniqueId, offset: u64, bytes: &[u8]) -> u64 {
    xxh3_64_with_seed(bytes, seed(unique_id, offset))
}

/// The checksum of a whole file, computed as it is written or read.
pub(crate) struct FileChecksum(Xxh3);

impl FileChecksum {
    pub(crate) fn new(unique_id: UniqueId) -> Self {
        Self(Xxh3::with_seed(seed(unique_id, u64::MAX)))
    }

    pub(crate) fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    pub(crate) fn digest(&self) -> u64 {
        self.0.digest()
    }
}

fn seed(unique_id: UniqueId, offset: u64) -> u64 {
    // `defect!` is true only if a test enables this seeded bug: the position is ignored.
    if holdfast_env::defect!(CHECKSUM_WITHOUT_POSITION) {
        return 0;
    }
    xxh3_64_with_seed(&unique_id.to_le_bytes(), offset)
}
