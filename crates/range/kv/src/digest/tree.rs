//! A replica's state at one log index, as a Merkle tree whose levels are computed on request.
//!
//! Replicas compare these trees to find the records in which they differ. The top-level subtrees
//! are called *sections*: 64 for the keys, and one each for the expiry index, leases, locks,
//! sessions and settings. Each record is a leaf with a path of 64 bits:
//! ```text
//! number of its section 8 ‖ hash of its whole key 56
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

use super::{EXPIRY, KEY_SECTIONS, LEASES, LOCKS, SESSIONS, SETTINGS, section_of};
use crate::Result;
use crate::foreign::is_owned;
use crate::hash::{hash_bytes, hash_u64, session, session_table, settings};
use crate::reader::{RangeMetadata, SharedState};

/// Maximum number of differing records that are reported for one replica.
pub const DIFFERENCES_MAX: usize = 100;
/// Bits of a path that hold the number of the section.
pub(super) const SECTION_BITS: u32 = 8;
/// Maximum number of subtrees of a level. Wide levels save scans.
pub(super) const SUBTREES_MAX: usize = 1 << 16;
/// Bytes that a record counts besides its key and value.
const RECORD_BYTES: usize = 16;

/// The state of a range (one shard) after one log entry. Until it is dropped, the engine keeps that
/// state.
pub struct MerkleTree {
    /// The storage engine's snapshot.
    pub(super) snapshot: HeldState,
    /// The configuration and other settings at that snapshot.
    pub(super) metadata: Arc<RangeMetadata>,
    /// The state that all readers of the replica share.
    pub(super) shared: Arc<SharedState>,
}

impl MerkleTree {
    /// Returns the number of a record's section; `None` if the record belongs to another range
    /// since a split, because a replica may or may not have dropped it.
    fn section(&self, family: Family, key: &[u8]) -> Option<usize> {
        let section = match family {
            Family::Data => {
                return section_of(self.metadata.config?.span, holdfast_model::position(key));
            }
            Family::Expiry => EXPIRY,
            Family::Lease => LEASES,
            Family::Lock => LOCKS,
            // Sessions and settings are not compared record by record.
            Family::Session | Family::Meta => return None,
        };
        is_owned(self.metadata.span(), family, key).then_some(section)
    }

    /// Returns the path of a record. The log index seeds the hash, so two keys that collide do not
    /// do so again in the next check.
    fn path(&self, section: usize, key: &[u8]) -> u64 {
        let hash = xxh3_64_with_seed(key, self.snapshot.point().index.0);
        ((section as u64) << (u64::BITS - SECTION_BITS)) | (hash >> SECTION_BITS)
    }
}

/// A resumable scan of the families that are compared record by record.
pub(super) struct RecordScan {
    /// The families that are left, the current one last.
    families: Vec<Family>,
    scan: Option<Scan>,
}

impl RecordScan {
    /// Begins a scan that covers the sections with these numbers, which are ascending.
    pub(super) fn over(sections: impl Iterator<Item = usize>) -> Self {
        let family = |section| match section {
            0..KEY_SECTIONS => Some(Family::Data),
            EXPIRY => Some(Family::Expiry),
            LEASES => Some(Family::Lease),
            LOCKS => Some(Family::Lock),
            _ => None,
        };
        let mut families: Vec<Family> = sections.filter_map(family).collect();
        families.dedup();
        families.reverse();
        Self { families, scan: None }
    }

    /// Visits records, each with the number of its section, until `bytes_max` bytes were read.
    /// Returns whether the scan has finished.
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
                self.scan = Some(tree.snapshot.scan(family)?);
            }
            let Some((key, record)) = self.scan.as_mut().and_then(Scan::next).transpose()? else {
                self.scan = None;
                self.families.pop();
                continue;
            };
            bytes += key.len() + record.value.len() + RECORD_BYTES;
            if let Some(section) = tree.section(family, &key) {
                visit(section, &key, &record);
            }
        }
        Ok(true)
    }
}

/// Adds a record of a section to `hash`.
pub(super) fn add_record(hash: &mut Xxh3, section: usize, key: &[u8], record: &Record) {
    hash_bytes(hash, key);
    if section < KEY_SECTIONS {
        // The revision of a key, and the order of the change within that revision.
        hash_u64(hash, record.seq);
        hash_u64(hash, u64::from(record.ordinal));
    }
    hash_bytes(hash, &record.value);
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
        self.depth_bits >= SECTION_BITS
            && self.depth_bits.saturating_add(self.step_bits) <= u64::BITS
            && self.prefixes.len() <= DIFFERENCES_MAX
            && self.prefixes.len() <= SUBTREES_MAX >> self.step_bits
    }

    /// Returns the number of the section that contains one of its subtrees.
    pub(super) fn section(&self, prefix: u64) -> usize {
        (prefix >> (self.depth_bits - SECTION_BITS)) as usize
    }

    fn sections(&self) -> impl Iterator<Item = usize> {
        self.prefixes.iter().map(|prefix| self.section(*prefix))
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
    record_scan: RecordScan,
    subtrees: Subtrees,
}

impl LevelReader {
    /// Returns `None` if the level is outside the tree, or larger than any that a
    /// [`MerkleDiff`](super::MerkleDiff) requests.
    pub fn new(tree: Arc<MerkleTree>, level: Level) -> Option<Self> {
        let record_scan = level.is_valid().then(|| RecordScan::over(level.sections()))?;
        Some(Self { tree, level, record_scan, subtrees: Subtrees::new() })
    }

    /// Reads at least `bytes_max` bytes more, or the rest, and returns the subtrees once everything
    /// is read. Waits for the disk.
    ///
    /// # Errors
    /// As [`Reader::lease`](crate::Reader::lease).
    pub fn read_more(&mut self, bytes_max: usize) -> Result<Option<Subtrees>> {
        let read = self.read_records(bytes_max);
        self.tree.shared.report_damage(read)
    }

    fn read_records(&mut self, bytes_max: usize) -> Result<Option<Subtrees>> {
        let Self { tree, level, record_scan, subtrees } = self;
        let is_finished = record_scan.advance(tree, bytes_max, |section, key, record| {
            let path = tree.path(section, key);
            level.add(subtrees, path, key, |hash| add_record(hash, section, key, record));
        })?;
        if !is_finished {
            return Ok(None);
        }
        if level.sections().any(|section| section == SESSIONS) {
            for (client, stored) in session_table(tree.snapshot.scan(Family::Session)?)? {
                let key = client.to_bytes();
                let path = tree.path(SESSIONS, &key);
                level.add(subtrees, path, &key, |hash| session(hash, client, &stored));
            }
        }
        let path = tree.path(SETTINGS, &[]);
        level
            .add(subtrees, path, &[], |hash| settings(hash, tree.snapshot.point(), &tree.metadata));
        Ok(Some(std::mem::take(subtrees)))
    }
}
