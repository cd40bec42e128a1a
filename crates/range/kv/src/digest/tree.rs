//! A replica's state at one log index, as a Merkle tree whose levels are computed on request.
//!
//! Replicas compare these trees to find the records in which they differ. The top-level subtrees
//! are called *parts*: 64 for the keys, and one each for the expiry index, leases, locks, sessions
//! and settings. Each record is a leaf with a path of 64 bits:
//! ```text
//! number of its part 8 ‖ hash of its whole key 56
//! ```
//! The hash by which keys are assigned to shards would not do, because many keys can share it. The
//! hash of a subtree is the sum of the hashes of its leaves, so they can be added in any order. The
//! engine orders records by key and not by path, so each level costs one scan of the column
//! families that it covers.
//!
//! The *engine* is the replica's LSM tree, and a `Family` is one of its column families. A range's
//! *span* is the interval of key hashes (*positions*) that it owns.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use holdfast_lsm::{Family, HeldState, Record, Scan};
use xxhash_rust::xxh3::{Xxh3, xxh3_64_with_seed};

use super::{EXPIRY, KEY_PARTS, LEASES, LOCKS, SESSIONS, SETTINGS, part_of};
use crate::Result;
use crate::foreign::is_owned;
use crate::hash::{field, session, session_table, settings, word};
use crate::reader::{Published, SharedState};

/// Maximum number of differing records that are reported for one replica.
pub const DIFFERENCES_MAX: usize = 100;
/// Bits of a path that hold the number of the part.
pub(super) const PART_BITS: u32 = 8;
/// Maximum number of subtrees of a level. Wide levels save scans.
pub(super) const SUBTREES_MAX: usize = 1 << 16;
/// Bytes that a record counts besides its key and value.
const RECORD_BYTES: usize = 16;

/// The state of a range (one shard) after one log entry. Until it is dropped, the engine keeps that
/// state.
pub struct MerkleTree {
    /// The storage engine's snapshot.
    pub(super) held: HeldState,
    /// The configuration and other settings at that snapshot.
    pub(super) published: Arc<Published>,
    /// The state that all readers of the replica share.
    pub(super) shared: Arc<SharedState>,
}

impl MerkleTree {
    /// Returns the number of a record's part; `None` if the record belongs to another range since a
    /// split, because a replica may or may not have dropped it.
    fn part(&self, family: Family, key: &[u8]) -> Option<usize> {
        let part = match family {
            Family::Data => {
                return part_of(self.published.config?.span, holdfast_model::position(key));
            }
            Family::Expiry => EXPIRY,
            Family::Lease => LEASES,
            Family::Lock => LOCKS,
            // Sessions and settings are not compared record by record.
            Family::Session | Family::Meta => return None,
        };
        is_owned(self.published.span(), family, key).then_some(part)
    }

    /// Returns the path of a record. The log index seeds the hash, so two keys that collide do not
    /// do so again in the next check.
    fn path(&self, part: usize, key: &[u8]) -> u64 {
        let hash = xxh3_64_with_seed(key, self.held.point().index.0);
        ((part as u64) << (u64::BITS - PART_BITS)) | (hash >> PART_BITS)
    }
}

/// A resumable scan of the families that are compared record by record.
pub(super) struct Walk {
    /// The families that are left, the current one last.
    families: Vec<Family>,
    scan: Option<Scan>,
}

impl Walk {
    /// Begins a scan that covers the parts with these numbers, which are ascending.
    pub(super) fn over(parts: impl Iterator<Item = usize>) -> Self {
        let family = |part| match part {
            0..KEY_PARTS => Some(Family::Data),
            EXPIRY => Some(Family::Expiry),
            LEASES => Some(Family::Lease),
            LOCKS => Some(Family::Lock),
            _ => None,
        };
        let mut families: Vec<Family> = parts.filter_map(family).collect();
        families.dedup();
        families.reverse();
        Self { families, scan: None }
    }

    /// Visits records, each with the number of its part, until `bytes_max` bytes were read. Returns
    /// whether the scan has finished.
    pub(super) fn advance(
        &mut self,
        tree: &MerkleTree,
        bytes_max: usize,
        mut visit: impl FnMut(usize, &[u8], &Record),
    ) -> Result<bool> {
        let mut bytes = 0;
        while let Some(family) = self.families.last().copied() {
            if bytes >= bytes_max {
                return Ok(false);
            }
            if self.scan.is_none() {
                self.scan = Some(tree.held.scan(family)?);
            }
            let Some((key, record)) = self.scan.as_mut().and_then(Scan::next).transpose()? else {
                self.scan = None;
                self.families.pop();
                continue;
            };
            bytes += key.len() + record.value.len() + RECORD_BYTES;
            if let Some(part) = tree.part(family, &key) {
                visit(part, &key, &record);
            }
        }
        Ok(true)
    }
}

/// Adds a record of a part to `hash`. `field` hashes bytes with their length, and `word` a number.
pub(super) fn add_record(hash: &mut Xxh3, part: usize, key: &[u8], record: &Record) {
    field(hash, key);
    if part < KEY_PARTS {
        // The revision of a key, and the order of the change within that revision.
        word(hash, record.seq);
        word(hash, u64::from(record.ordinal));
    }
    field(hash, &record.value);
}

/// A request for the children of some subtrees, or for the keys of leaves.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Level {
    /// The subtrees, each as the first `depth_bits` bits of its paths.
    pub prefixes: BTreeSet<u64>,
    /// The length of the prefixes.
    pub depth_bits: u32,
    /// The bits by which the prefixes of the children are longer. With 0, the subtrees themselves
    /// are returned, with their keys.
    pub step_bits: u32,
}

impl Level {
    /// Whether it lies within the tree, and its result within the limits.
    fn is_valid(&self) -> bool {
        self.depth_bits >= PART_BITS
            && self.depth_bits.saturating_add(self.step_bits) <= u64::BITS
            && self.prefixes.len() <= DIFFERENCES_MAX
            && self.prefixes.len() <= SUBTREES_MAX >> self.step_bits
    }

    /// Returns the number of the part that contains one of its subtrees.
    pub(super) fn part(&self, prefix: u64) -> usize {
        (prefix >> (self.depth_bits - PART_BITS)) as usize
    }

    fn parts(&self) -> impl Iterator<Item = usize> {
        self.prefixes.iter().map(|prefix| self.part(*prefix))
    }

    /// Adds a leaf to its subtree, if that is requested. Only then is its content hashed.
    fn add(&self, subtrees: &mut Subtrees, path: u64, key: &[u8], content: impl Fn(&mut Xxh3)) {
        let below = u64::BITS - self.depth_bits;
        if !self.prefixes.contains(&(path >> below)) {
            return;
        }
        let mut hash = Xxh3::new();
        content(&mut hash);
        let subtree = subtrees.entry(path >> (below - self.step_bits)).or_default();
        subtree.hash = subtree.hash.wrapping_add(hash.digest());
        subtree.records += 1;
        if self.step_bits == 0 {
            subtree.key = Bytes::copy_from_slice(key);
        }
    }
}

/// The records whose paths share a prefix.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Subtree {
    /// The hash of all of them.
    pub hash: u64,
    pub records: u64,
    /// The stored key of one of them if [`Level::step_bits`] is 0, otherwise empty.
    pub key: Bytes,
}

/// The subtrees of a level that are not empty, by prefix.
pub type Subtrees = BTreeMap<u64, Subtree>;

/// Computes one level of a tree, in steps.
pub struct LevelReader {
    tree: Arc<MerkleTree>,
    level: Level,
    walk: Walk,
    subtrees: Subtrees,
}

impl LevelReader {
    /// Returns `None` if the level is outside the tree, or larger than any that a
    /// [`Descent`](super::Descent) requests.
    pub fn new(tree: Arc<MerkleTree>, level: Level) -> Option<Self> {
        let walk = level.is_valid().then(|| Walk::over(level.parts()))?;
        Some(Self { tree, level, walk, subtrees: Subtrees::new() })
    }

    /// Reads at least `bytes_max` bytes more, or the rest, and returns the subtrees once everything
    /// is read. Waits for the disk.
    ///
    /// # Errors
    /// As [`Reader::lease`](crate::Reader::lease).
    pub fn read_on(&mut self, bytes_max: usize) -> Result<Option<Subtrees>> {
        let read = self.read_records(bytes_max);
        self.tree.shared.report_damage(read)
    }

    fn read_records(&mut self, bytes_max: usize) -> Result<Option<Subtrees>> {
        let Self { tree, level, walk, subtrees } = self;
        let is_finished = walk.advance(tree, bytes_max, |part, key, record| {
            let path = tree.path(part, key);
            level.add(subtrees, path, key, |hash| add_record(hash, part, key, record));
        })?;
        if !is_finished {
            return Ok(None);
        }
        if level.parts().any(|part| part == SESSIONS) {
            for (client, stored) in session_table(tree.held.scan(Family::Session)?)? {
                let key = client.to_bytes();
                let path = tree.path(SESSIONS, &key);
                level.add(subtrees, path, &key, |hash| session(hash, client, &stored));
            }
        }
        let path = tree.path(SETTINGS, &[]);
        level.add(subtrees, path, &[], |hash| settings(hash, tree.held.point(), &tree.published));
        Ok(Some(std::mem::take(subtrees)))
    }
}
