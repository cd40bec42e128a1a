//! Searches the Merkle trees of several replicas for the records in which they differ, without
//! transferring all their keys.
//!
//! Each record is a leaf with a 64-bit *path*. The first 8 bits are the number of its *section* (a
//! top-level subtree, such as all leases), and the other 56 are a hash of its key. A subtree
//! consists of the records whose paths share a *prefix*. In each round, all replicas hash the
//! subtrees of one [`Level`], and the search follows those that differ. A level has the children of
//! some prefixes of `depth_bits` bits. The prefixes of the children are `step_bits` longer.
//!
//! For example, one record differs, in section 3:
//! 1. The replicas hash the 65,536 subtrees of section 3 (`depth_bits` 8, `step_bits` 16). One
//!    differs.
//! 2. If it has several records on any replica, they hash its subtrees (`depth_bits` 24), and so
//!    on.
//! 3. Once it has at most one, a level with `step_bits` 0 requests that record's key. Only this
//!    last round transfers keys.
//!
//! A level has at most 65,536 subtrees, and at most [`DIFFERENCES_MAX`] (100) are followed. So a
//! round descends by at least 9 of the 56 bits, and there are at most eight, including the last.

use std::collections::BTreeSet;

use super::names::RecordName;
use super::tree::{DIFFERENCES_MAX, Level, SECTION_BITS, SUBTREES_MAX, Subtree, Subtrees};

/// The state of the search.
#[derive(Debug)]
pub struct MerkleDiff {
    level: Level,
    /// Whether every subtree that differs was followed.
    is_complete: bool,
}

/// The way in which a replica's record differs from that of the reference replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mismatch {
    /// Only the reference has the record.
    Missing,
    /// The reference does not have the record.
    Extra,
    /// Both have it, with different contents.
    Changed,
}

/// The records in which two replicas differ.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Differences {
    /// At most [`DIFFERENCES_MAX`] records, sorted by name.
    pub records: Vec<(RecordName, Mismatch)>,
    /// Whether the replicas are known to differ in no other record.
    pub is_complete: bool,
}

impl MerkleDiff {
    /// Begins at the sections in which the digests of the replicas differ.
    pub fn new(digests: &[&[u64]]) -> Self {
        let differs = |section: &usize| !are_equal(digests.iter().map(|all| all.get(*section)));
        let prefixes = (0..super::SECTIONS).filter(differs).map(|section| section as u64).collect();
        Self { level: children(prefixes, SECTION_BITS), is_complete: true }
    }

    /// Returns the level that all replicas have to read next.
    pub fn level(&self) -> &Level {
        &self.level
    }

    /// Whether the results of [`Self::level`] are for [`Self::differences`], and not for
    /// [`Self::descend`].
    pub fn is_at_leaves(&self) -> bool {
        self.level.step_bits == 0
    }

    /// Continues with the subtrees in which the results of the replicas differ.
    pub fn descend(&mut self, results: &[Subtrees]) {
        let at = |prefix: u64| results.iter().map(move |subtrees| subtrees.get(&prefix));
        let is_leaf = |prefix: &u64| at(*prefix).flatten().all(|subtree| subtree.records == 1);
        let all = results.iter().flat_map(Subtrees::keys).copied();
        let differing: BTreeSet<u64> = all.filter(|prefix| !are_equal(at(*prefix))).collect();
        let depth_bits = self.level.depth_bits + self.level.step_bits;
        // Records with the same path cannot be distinguished.
        let separable = differing.iter().filter(|prefix| depth_bits < u64::BITS || is_leaf(prefix));
        let prefixes: BTreeSet<u64> = separable.copied().take(DIFFERENCES_MAX).collect();
        self.is_complete &= prefixes.len() == differing.len();
        self.level = if prefixes.iter().all(is_leaf) {
            Level { prefixes, depth_bits, step_bits: 0 }
        } else {
            children(prefixes, depth_bits)
        };
    }

    /// Compares the leaves of a replica with those of the `reference`.
    pub fn differences(&self, reference: &Subtrees, own: &Subtrees) -> Differences {
        let mut records = Vec::new();
        for prefix in &self.level.prefixes {
            let name = |leaf: &Subtree| RecordName::of(self.level.section(*prefix), &leaf.key);
            match (reference.get(prefix), own.get(prefix)) {
                (expected, found) if expected == found => {}
                (Some(expected), Some(found)) if expected.key == found.key => {
                    records.push((name(found), Mismatch::Changed));
                }
                (expected, found) => {
                    records.extend(expected.map(|leaf| (name(leaf), Mismatch::Missing)));
                    records.extend(found.map(|leaf| (name(leaf), Mismatch::Extra)));
                }
            }
        }
        let is_complete = self.is_complete && records.len() <= DIFFERENCES_MAX;
        records.sort();
        records.truncate(DIFFERENCES_MAX);
        Differences { records, is_complete }
    }
}

/// Returns the widest level below some subtrees.
fn children(prefixes: BTreeSet<u64>, depth_bits: u32) -> Level {
    let step_bits = (SUBTREES_MAX / prefixes.len().max(1)).ilog2().min(u64::BITS - depth_bits);
    Level { prefixes, depth_bits, step_bits }
}

fn are_equal<T: PartialEq>(mut all: impl Iterator<Item = T>) -> bool {
    all.next().is_none_or(|first| all.all(|other| other == first))
}
