//! The small files of a data directory. Each is one protobuf message, *sealed* by a header with a
//! magic number, a version and a checksum.
//!
//! Owns: the format of `IDENTITY`, `MAP`, `FOUNDING`, `REMOVED` and `RECOVERY`, and their durable
//! replacement.
//! Must never know: what the messages mean.
//! Invariants:
//! * A file is replaced as a whole and durably, or not at all.
//! * A file that differs from what was written is an error, never a default.
//!
//! ```text
//!  offset  bytes  field
//!       0      4  magic: "HFID" identity, "HFMP" map, "HFFD" founding plan, "HFRM" removed,
//!                 "HFRC" recovery
//!       4      4  version, 1
//!       8      8  length of the payload
//!      16      8  xxh3-64 of the payload, seeded with bytes 0..16 taken as two u64 (xor)
//!      24      …  payload: one protobuf message
//! ```
//! All numbers little-endian.
//!
//! The version is read before the checksum, which a newer binary may compute in another way. So the
//! versions of this format are 1, 2, 4, 7, 8 and so on, the numbers with an odd number of one bits:
//! a single flipped bit turns none of them into another.

use std::io;
use std::path::Path;

use bytes::{Buf, BufMut};
use holdfast_env::{Disk, OpenMode};
use prost::Message;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The version with which every file is written.
pub const VERSION: u32 = 1;
const _: () = assert!(is_version(VERSION), "one flipped bit could make it another version");
const HEAD_BYTES: usize = 24;
/// Disk space reserved for the identity to grow until the next start, in case the disk is full
/// then.
const RESERVE_BYTES: usize = 16 * 1024;
/// Largest payload. A map of thousands of ranges fits many times.
const PAYLOAD_BYTES_MAX: usize = 64 * 1024 * 1024;

/// The small files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The node's own identity and its records of its peers.
    Identity,
    /// The cached cluster map.
    Map,
    /// The plan of a cluster bootstrap that this node has begun.
    Founding,
    /// The replicas that must not be created here again.
    Removed,
    /// The nodes that were declared lost, and the plan of an unfinished disaster recovery.
    Recovery,
}

impl Kind {
    fn magic(self) -> [u8; 4] {
        match self {
            Self::Identity => *b"HFID",
            Self::Map => *b"HFMP",
            Self::Founding => *b"HFFD",
            Self::Removed => *b"HFRM",
            Self::Recovery => *b"HFRC",
        }
    }

    /// The name of the file inside the data directory.
    pub fn file_name(self) -> &'static str {
        match self {
            Self::Identity => "IDENTITY",
            Self::Map => "MAP",
            Self::Founding => "FOUNDING",
            Self::Removed => "REMOVED",
            Self::Recovery => "RECOVERY",
        }
    }
}

/// The reason why a small file cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum SealedError {
    /// A disk operation failed.
    #[error("{file}: {source}")]
    Io { file: &'static str, source: io::Error },
    /// A newer binary has written the file.
    #[error("{file} has format {found}, but this binary reads formats up to {VERSION}")]
    Newer { file: &'static str, found: u32 },
    /// The file is not what was written.
    #[error(
        "{file} is corrupt: {problem}; do not delete or replace only this file: move the data \
         directory aside, and start the node with an empty one; if it has the only copy of any \
         data, see \"A small file is corrupt\" in docs/how-to/handle-failures.md"
    )]
    Damaged {
        file: &'static str,
        /// The check that failed.
        problem: &'static str,
    },
}

/// Whether `number` can be a version of the format; after a single flipped bit it cannot.
const fn is_version(number: u32) -> bool {
    number.count_ones() % 2 == 1
}

/// Whether `found` is the version of a newer binary.
fn is_newer(found: u32) -> bool {
    found > VERSION && is_version(found)
}

fn seed(head: &[u8]) -> u64 {
    let mut head = head;
    head.get_u64_le() ^ head.get_u64_le()
}

/// Returns the bytes of the file for `message`.
pub fn seal(kind: Kind, message: &impl Message) -> Vec<u8> {
    let payload = message.encode_to_vec();
    let mut bytes = Vec::with_capacity(HEAD_BYTES + payload.len());
    bytes.put_slice(&kind.magic());
    bytes.put_u32_le(VERSION);
    bytes.put_u64_le(payload.len() as u64);
    let checksum = xxh3_64_with_seed(&payload, seed(&bytes));
    bytes.put_u64_le(checksum);
    bytes.put_slice(&payload);
    bytes
}

/// Returns the message in the bytes of a file.
///
/// # Errors
/// [`SealedError::Newer`]: start a newer binary. [`SealedError::Damaged`].
pub fn unseal<M: Message + Default>(kind: Kind, bytes: &[u8]) -> Result<M, SealedError> {
    let file = kind.file_name();
    let damaged = |problem| SealedError::Damaged { file, problem };
    let (head, payload) = bytes
        .split_at_checked(HEAD_BYTES)
        .ok_or_else(|| damaged("the file is shorter than its header"))?;
    let mut fields = head;
    if fields.copy_to_bytes(4) != kind.magic().as_slice() {
        return Err(damaged("wrong magic number"));
    }
    let found = fields.get_u32_le();
    if is_newer(found) {
        return Err(SealedError::Newer { file, found });
    }
    if found != VERSION {
        return Err(damaged("wrong version"));
    }
    if fields.get_u64_le() != payload.len() as u64 || payload.len() > PAYLOAD_BYTES_MAX {
        return Err(damaged("wrong length"));
    }
    let (seeded, _) = head.split_at(16);
    if fields.get_u64_le() != xxh3_64_with_seed(payload, seed(seeded)) {
        return Err(damaged("checksum mismatch"));
    }
    M::decode(payload).map_err(|_| damaged("the contents cannot be decoded"))
}

/// Reads the file of `kind` in `dir`; `None` if there is none.
///
/// # Errors
/// As [`unseal`], and [`SealedError::Io`].
pub fn load<M: Message + Default>(
    disk: &dyn Disk,
    dir: &Path,
    kind: Kind,
) -> Result<Option<M>, SealedError> {
    let path = dir.join(kind.file_name());
    let io = |source| SealedError::Io { file: kind.file_name(), source };
    if !disk.exists(&path).map_err(io)? {
        return Ok(None);
    }
    unseal(kind, &disk.read(&path).map_err(io)?).map(Some)
}

/// Checks whether a newer binary has written the file of `kind` in `dir`. A missing or corrupt file
/// is left to [`load`].
///
/// # Errors
/// Only [`SealedError::Newer`].
pub fn check_format(disk: &dyn Disk, dir: &Path, kind: Kind) -> Result<(), SealedError> {
    let read = |mut head: [u8; 8]| {
        let file = disk.open(&dir.join(kind.file_name()), OpenMode::Read).ok()?;
        file.read_exact_at(&mut head, 0).ok()?;
        let mut version = head.strip_prefix(&kind.magic())?;
        Some(version.get_u32_le())
    };
    match read([0; 8]) {
        Some(found) if is_newer(found) => Err(SealedError::Newer { file: kind.file_name(), found }),
        _ => Ok(()),
    }
}

/// Replaces the file of `kind` in `dir` durably. Blocks for two syncs.
///
/// The identity changes at every start, even if the disk is completely full. So the space for the
/// next version is reserved in advance, as the temporary file that is later renamed.
///
/// # Errors
/// [`SealedError::Io`]: the old file, if any, is still there.
pub fn store(
    disk: &dyn Disk,
    dir: &Path,
    kind: Kind,
    message: &impl Message,
) -> Result<(), SealedError> {
    let path = dir.join(kind.file_name());
    let bytes = seal(kind, message);
    let replaced = match kind {
        Kind::Identity => replace_in_reserve(disk, &path, &bytes),
        Kind::Map | Kind::Founding | Kind::Removed | Kind::Recovery => disk.replace(&path, &bytes),
    };
    replaced.map_err(|source| SealedError::Io { file: kind.file_name(), source })
}

/// Replaces a file like [`Disk::replace`], but in previously reserved space, and reserves space for
/// the next replacement.
fn replace_in_reserve(disk: &dyn Disk, path: &Path, bytes: &[u8]) -> io::Result<()> {
    let reserve = path.with_extension("tmp");
    let file = disk.open(&reserve, OpenMode::CreateOrOpen)?;
    // Truncate only after the write: another file could take space that is freed first.
    file.write_all_at(bytes, 0)?;
    file.set_len(bytes.len() as u64)?;
    file.sync_all()?;
    disk.rename(&reserve, path)?;
    if let Some(parent) = path.parent() {
        disk.sync_dir(parent)?;
    }
    let next = vec![0; bytes.len() + RESERVE_BYTES];
    let reserved = disk.open(&reserve, OpenMode::CreateOrOpen);
    if let Err(error) = reserved.and_then(|file| file.write_all_at(&next, 0)) {
        tracing::debug!(%error, "no disk space for the next identity");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use holdfast_env::sim::SimDisk;
    use holdfast_wire::system::v1::{Identity, KnownNode};

    use super::*;

    fn identity() -> Identity {
        Identity {
            store_id: vec![7; 16].into(),
            boot_counter: 3,
            cluster_id: vec![9; 16].into(),
            node_id: 2,
            known: vec![KnownNode {
                node_id: 1,
                store_id: vec![8; 16].into(),
                boot_counter: 4,
                boot_id: 5,
                peer_address: "127.0.0.1:7411".into(),
                ..KnownNode::default()
            }],
            ..Identity::default()
        }
    }

    #[test]
    fn the_golden_identity_file_of_version_1_is_what_is_written_and_read() {
        let golden = include_bytes!("../tests/golden/identity-v1.bin");
        assert_eq!(seal(Kind::Identity, &identity()), golden);
        assert_eq!(unseal::<Identity>(Kind::Identity, golden).unwrap(), identity());
    }

    #[test]
    fn every_flipped_bit_and_every_cut_is_noticed() {
        let whole = seal(Kind::Identity, &identity());
        for i in 0..whole.len() * 8 {
            let mut bytes = whole.clone();
            bytes[i / 8] ^= 1 << (i % 8);
            assert!(unseal::<Identity>(Kind::Identity, &bytes).is_err(), "bit {i}");
        }
        for length in 0..whole.len() {
            assert!(unseal::<Identity>(Kind::Identity, &whole[..length]).is_err(), "cut {length}");
        }
        assert!(unseal::<Identity>(Kind::Map, &whole).is_err());
    }

    #[test]
    fn a_flipped_bit_of_the_version_is_damage_and_not_the_mark_of_a_newer_program() {
        let (disk, dir) = (SimDisk::new(), Path::new("/d"));
        disk.create_dir_all(dir).unwrap();
        for bit in 0..32 {
            let mut bytes = seal(Kind::Founding, &identity());
            bytes[4 + bit / 8] ^= 1 << (bit % 8);
            disk.replace(&dir.join("FOUNDING"), &bytes).unwrap();
            check_format(&disk, dir, Kind::Founding).unwrap();
            let error = load::<Identity>(&disk, dir, Kind::Founding).unwrap_err();
            assert!(matches!(error, SealedError::Damaged { .. }), "bit {bit}: {error}");
        }
    }

    #[test]
    fn a_newer_version_is_named_as_such() {
        let mut bytes = seal(Kind::Identity, &identity());
        bytes[4] = 2;
        let error = unseal::<Identity>(Kind::Identity, &bytes).unwrap_err();
        assert!(matches!(error, SealedError::Newer { found: 2, .. }), "{error}");
    }
}
