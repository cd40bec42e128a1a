//! The progress of a restore. It is stored in the cluster, so that any process can continue after a
//! crash.
//!
//! For example, to restore the keyspace `shop`:
//! 1. The restore creates a keyspace with the temporary name `shop.restore-…`, which identifies the
//!    restore.
//! 2. It *fills* that keyspace: it imports the data. Each range (shard) stores a *cursor*, the
//!    position of the last record that it has imported.
//! 3. The two keyspaces swap their names, so the old data now has the temporary name.
//!
//! The name and the cursor have these formats. The *cut* is the backed-up state that is restored.
//!
//! ```text
//! name    <final name>.restore-<command, 8 hex digits>-<cut, 16 hex digits>-<base>
//! cursor  command  cut  base  stage  source  records  entries  sum  left out  key
//!               4    8     8      1       8        8        8   16    0 or 8  the rest
//! ```
//!
//! Numbers are big-endian, because a range accepts only cursors that ascend as byte strings. The
//! highest bit of `entries` says whether `left out` is present. `entries` and `sum` are the
//! *digest*: the number of imported leases and keys, and the sum of their hashes. [`Cursor`]
//! describes the other fields.
//!
//! Three numbers identify a restore:
//! * `command` is a hash of its options, by which a repeated command finds its keyspaces again.
//! * `cut` is a hash of the selected state, so that the restore continues with that state even if a
//!   newer backup appears.
//! * `base` is the highest keyspace ID from before the restore. If it is 9, a keyspace with the
//!   temporary name and ID 10 is the one being filled. One with ID 4 is the old keyspace, after the
//!   swap.
//!
//! After the swap, a restore recognizes the keyspaces that it has filled by the names that they
//! were created with. Finally, it stores a completion mark as the cursor of the old keyspace. If
//! the same command is run again, it finds that mark, and starts a new restore instead of
//! continuing.

use bytes::{Buf, BufMut, Bytes};
use holdfast_model::limits::NAME_BYTES_MAX;
use xxhash_rust::xxh3::xxh3_64;

use crate::digest::Digest;

const NAME_INFIX: &str = ".restore-";
/// Maximum length of the final name within a temporary one.
const STEM_BYTES_MAX: usize = NAME_BYTES_MAX - NAME_INFIX.len() - 8 - 1 - 16 - 1 - 20;
/// The bit of `entries` which indicates that the field `left out` follows.
const HAS_LEFT_OUT: u64 = 1 << 63;

/// Identifies one restore, however many processes work on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RestoreId {
    /// A hash of the options that determine what is imported.
    pub command: u32,
    /// A hash of the backup and the cut that the options selected when the restore began.
    pub cut: u64,
    /// The highest keyspace ID at that time. It distinguishes repetitions of one command.
    pub base: u64,
}

impl RestoreId {
    /// Returns the name under which the keyspace `name` is filled.
    pub fn temporary_name(self, name: &str) -> String {
        let Self { command, cut, base } = self;
        let stem = if name.len() > STEM_BYTES_MAX {
            format!("{name:.0$}{1:016x}", STEM_BYTES_MAX - 16, xxh3_64(name.as_bytes()))
        } else {
            name.to_owned()
        };
        format!("{stem}{NAME_INFIX}{command:08x}-{cut:016x}-{base}")
    }

    /// Returns the cursor that a replaced keyspace gets once the restore is complete.
    /// Without it, a command that is typed again could not tell whether to continue or to repeat.
    pub fn completion_mark(self) -> Bytes {
        format!("/{:x}-{:x}-{}/", self.command, self.cut, self.base).into()
    }

    /// Returns the restore that a temporary name belongs to.
    pub fn of_name(name: &str) -> Option<Self> {
        let mut parts = name.rsplit_once(NAME_INFIX)?.1.splitn(3, '-');
        Some(Self {
            command: u32::from_str_radix(parts.next()?, 16).ok()?,
            cut: u64::from_str_radix(parts.next()?, 16).ok()?,
            base: parts.next()?.parse().ok()?,
        })
    }
}

/// The steps in which a range is filled, in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stage {
    /// Nothing is imported.
    Empty = 0,
    /// Leases come first, because a key can only be attached to one that exists.
    Leases = 1,
    Keys = 2,
    /// The users and roles of an etcd keyspace.
    Auth = 3,
    /// Everything is imported.
    Imported = 4,
    /// The range was read back, and had the digest of the cursor.
    Verified = 5,
}

/// The last record that a range has received.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Cursor {
    pub restore: RestoreId,
    pub stage: Stage,
    /// Keys are imported one backed-up shard after another. This is the lowest key hash of the
    /// current one, whose interval of hashes is its *span*.
    pub source: u64,
    /// The number of records so far.
    pub records: u64,
    /// The digest of the leases and keys so far. With it, a restore that continues need not read
    /// the spans that are complete.
    pub digest: Digest,
    /// The number of keys before this record that were left out, because their lease has ended.
    pub left_out: u64,
    pub key: Bytes,
}

impl Cursor {
    /// Returns the cursor of a range that has received nothing.
    pub fn empty(restore: RestoreId) -> Self {
        let digest = Digest::default();
        let key = Bytes::new();
        Self { restore, stage: Stage::Empty, source: 0, records: 0, digest, left_out: 0, key }
    }

    /// Whether the range has received the record `key` of this stage and source.
    pub fn covers(&self, stage: Stage, source: u64, key: &[u8]) -> bool {
        (stage, source, key) <= (self.stage, self.source, &self.key[..])
    }

    /// Whether the range has received all records of this stage and source.
    pub fn is_past(&self, stage: Stage, source: u64) -> bool {
        (stage, source) < (self.stage, self.source)
    }

    pub fn encode(&self) -> Bytes {
        if self.stage == Stage::Empty {
            return Bytes::new();
        }
        let mut bytes = Vec::new();
        bytes.put_u32(self.restore.command);
        bytes.put_u64(self.restore.cut);
        bytes.put_u64(self.restore.base);
        bytes.put_u8(self.stage as u8);
        bytes.put_u64(self.source);
        bytes.put_u64(self.records);
        bytes.put_u64(self.digest.entries | if self.left_out > 0 { HAS_LEFT_OUT } else { 0 });
        bytes.put_u128(self.digest.sum);
        if self.left_out > 0 {
            bytes.put_u64(self.left_out);
        }
        bytes.put_slice(&self.key);
        bytes.into()
    }

    /// Returns `None` for an empty cursor, and for one that no restore has written.
    pub fn decode(mut bytes: Bytes) -> Option<Self> {
        const STAGES: [Stage; 5] =
            [Stage::Leases, Stage::Keys, Stage::Auth, Stage::Imported, Stage::Verified];
        let restore = RestoreId {
            command: bytes.try_get_u32().ok()?,
            cut: bytes.try_get_u64().ok()?,
            base: bytes.try_get_u64().ok()?,
        };
        let stage = bytes.try_get_u8().ok()?;
        let source = bytes.try_get_u64().ok()?;
        let records = bytes.try_get_u64().ok()?;
        let entries = bytes.try_get_u64().ok()?;
        Some(Self {
            restore,
            stage: STAGES.into_iter().find(|known| *known as u8 == stage)?,
            source,
            records,
            digest: Digest { entries: entries & !HAS_LEFT_OUT, sum: bytes.try_get_u128().ok()? },
            left_out: if entries & HAS_LEFT_OUT == 0 { 0 } else { bytes.try_get_u64().ok()? },
            key: bytes,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RESTORE: RestoreId = RestoreId { command: 0xab, cut: u64::MAX, base: u64::MAX };

    #[test]
    fn temporary_names_are_valid_and_distinct() {
        let long = "a".repeat(NAME_BYTES_MAX - 1);
        let names = [format!("{long}1"), format!("{long}2"), RESTORE.temporary_name("shop")];
        let names = names.map(|name| RESTORE.temporary_name(&name));
        assert_ne!(names[0], names[1]);
        for name in names {
            assert!(name.len() <= NAME_BYTES_MAX, "{name}");
            assert_eq!(RestoreId::of_name(&name), Some(RESTORE));
        }
        assert_eq!(RestoreId::of_name("shop.restore-old"), None);
    }

    #[test]
    fn cursors_ascend_as_bytes_and_decode() {
        let cursor = |stage, source, records, sum, key: &'static str| Cursor {
            stage,
            source,
            records,
            digest: Digest { entries: records, sum },
            left_out: records / 256,
            key: key.into(),
            restore: RESTORE,
        };
        let cursors = [
            Cursor::empty(RESTORE),
            cursor(Stage::Leases, 0, 1, 9, "z"),
            cursor(Stage::Keys, 0, 255, u128::MAX, "y"),
            cursor(Stage::Keys, 0, 256, 1, "yy"),
            cursor(Stage::Keys, 1 << 63, 257, 0, "a"),
            cursor(Stage::Imported, 0, 257, 0, ""),
            cursor(Stage::Verified, 0, 257, 0, ""),
        ];
        for pair in cursors.windows(2) {
            assert!(pair[0].encode() < pair[1].encode(), "{pair:?}");
            assert_eq!(Cursor::decode(pair[1].encode()).as_ref(), Some(&pair[1]));
        }
    }
}
