//! Computes digests of a replica's state at one log index, so that the replicas of a range (one
//! shard) can be compared while writes continue.
//!
//! The digests cover the logical state: the newest versions of keys, leases, locks, sessions (the
//! stored results of clients' writes, for retries) and settings. Equal states therefore have equal
//! digests, however differently they were flushed and compacted.
//!
//! The state is divided into *sections* with one digest each: 64 equal *arcs* (pieces) of the
//! range's *span*, its interval of key hashes (*positions*) on the hash ring, and five sections for
//! leases, locks and other internal records. The sections are the top level of a Merkle tree. If a
//! digest differs, [`MerkleDiff`] searches that tree for the records that differ.

mod descent;
mod names;
mod tree;

use std::fmt;
use std::sync::Arc;

use holdfast_lsm::{Family, HeldState};
use holdfast_model::{LogIndex, Span};
use xxhash_rust::xxh3::Xxh3;

use crate::Result;
use crate::hash::{sessions, settings};
use crate::reader::SharedState;

pub use descent::{Differences, MerkleDiff, Mismatch};
pub use names::{IndexEntry, RecordName, RecordSubject};
pub use tree::{DIFFERENCES_MAX, Level, LevelReader, MerkleTree, Subtree, Subtrees};
use tree::{RecordScan, add_record};

/// Sections into which the keys are divided: equal arcs of the range's span.
const KEY_SECTIONS: usize = 64;
// The numbers of the other sections.
const EXPIRY: usize = KEY_SECTIONS;
const LEASES: usize = KEY_SECTIONS + 1;
const LOCKS: usize = KEY_SECTIONS + 2;
const SESSIONS: usize = KEY_SECTIONS + 3;
const SETTINGS: usize = KEY_SECTIONS + 4;
/// The number of sections.
const SECTIONS: usize = SETTINGS + 1;

/// A section of a range's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StateSection {
    /// The keys with positions in this arc of the ring, their values, versions and expiry times.
    Keys(Span),
    /// The index of everything that expires, by expiry time.
    Expiry,
    /// Leases and the keys attached to them.
    Leases,
    /// Locks and their queues.
    Locks,
    /// Sessions and their stored results.
    Sessions,
    /// Revision, clock, configuration, alarms and users.
    Settings,
}

impl fmt::Display for StateSection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = match self {
            Self::Keys(span) => return write!(f, "keys in {span}"),
            Self::Expiry => "the index of what expires",
            Self::Leases => "leases",
            Self::Locks => "locks",
            Self::Sessions => "sessions",
            Self::Settings => "settings",
        };
        f.write_str(name)
    }
}

/// Returns the sections in which two states of a range with this span differ, by their digests.
pub fn differing_sections(span: Span, one: &[u64], other: &[u64]) -> Vec<StateSection> {
    const OTHERS: [StateSection; 5] = [
        StateSection::Expiry,
        StateSection::Leases,
        StateSection::Locks,
        StateSection::Sessions,
        StateSection::Settings,
    ];
    let differs = |number: &usize| one.get(*number) != other.get(*number);
    let mut sections: Vec<StateSection> = Vec::new();
    for arc in (0..KEY_SECTIONS).filter(differs).map(|number| arc(span, number)) {
        match sections.last_mut() {
            Some(StateSection::Keys(last)) if last.end == arc.start => last.end = arc.end,
            _ => sections.push(StateSection::Keys(arc)),
        }
    }
    let others = (KEY_SECTIONS..).zip(OTHERS).filter(|(number, _)| differs(number));
    sections.extend(others.map(|(_, section)| section));
    sections
}

fn width(span: Span) -> u128 {
    let top = 1u128 << 64;
    let end = if span.end == 0 { top } else { u128::from(span.end) };
    end - u128::from(span.start)
}

/// Returns the number of the section to which the keys at `position` belong; `None` outside the
/// span.
fn section_of(span: Span, position: u64) -> Option<usize> {
    let offset = span.contains(position).then(|| u128::from(position - span.start))?;
    usize::try_from(offset * KEY_SECTIONS as u128 / width(span)).ok()
}

/// Returns the positions of a section.
fn arc(span: Span, number: usize) -> Span {
    let border = |number: usize| {
        let offset = (width(span) * number as u128).div_ceil(KEY_SECTIONS as u128);
        // The top of the ring is 0.
        (u128::from(span.start) + offset) as u64
    };
    Span { start: border(number), end: border(number + 1) }
}

/// Computes the digests of the state after one entry, in steps. Until it is dropped, the engine
/// retains that state in memory and on disk.
pub struct Digester {
    tree: MerkleTree,
    /// The position of the scan over all records.
    record_scan: RecordScan,
    /// One for each section.
    hashes: Vec<Xxh3>,
}

impl Digester {
    /// Takes ownership of a state that was captured between two calls of `apply`.
    pub(crate) fn new(snapshot: HeldState, shared: Arc<SharedState>) -> Self {
        // The configuration, the users and other state that is kept in memory for readers.
        let metadata = shared.metadata.load_full();
        let tree = MerkleTree { snapshot, metadata, shared };
        Self {
            tree,
            record_scan: RecordScan::over(0..SECTIONS),
            hashes: vec![Xxh3::new(); SECTIONS],
        }
    }

    /// Returns the state, for a search for the records that differ.
    pub fn into_tree(self) -> MerkleTree {
        self.tree
    }

    /// Returns the last entry that the state includes.
    pub fn index(&self) -> LogIndex {
        self.tree.snapshot.point().index
    }

    /// Releases the memtables of the state if all of it has been flushed, and returns whether it
    /// has. A caller that waits for this before it reads frees that memory for new writes.
    pub fn release_memtables(&mut self) -> bool {
        self.tree.snapshot.release_memtables()
    }

    /// Reads at least `bytes_max` bytes more, or the rest, and returns the digests once everything
    /// is read; [`differing_sections`] compares them. Waits for the disk.
    ///
    /// # Errors
    /// As [`Reader::lease`](crate::Reader::lease).
    pub fn read_more(&mut self, bytes_max: usize) -> Result<Option<Vec<u64>>> {
        let read = self.read_records(bytes_max);
        self.tree.shared.report_damage(read)
    }

    fn read_records(&mut self, bytes_max: usize) -> Result<Option<Vec<u64>>> {
        let Self { tree, record_scan, hashes } = self;
        let is_finished = record_scan.advance(tree, bytes_max, |section, key, record| {
            add_record(&mut hashes[section], section, key, record);
        })?;
        if !is_finished {
            return Ok(None);
        }
        hashes[SESSIONS..].fill(Xxh3::new());
        sessions(&mut hashes[SESSIONS], tree.snapshot.scan(Family::Session)?)?;
        settings(&mut hashes[SETTINGS], tree.snapshot.point(), &tree.metadata);
        Ok(Some(hashes.iter().map(Xxh3::digest).collect()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_cover_the_span_and_neighbours_that_differ_are_named_together() {
        let uneven = Span { start: 7, end: 7 + (3 << 40) + 5 };
        for span in [Span::ALL, Span { start: 1 << 63, end: 0 }, uneven] {
            let arcs: Vec<Span> = (0..KEY_SECTIONS).map(|number| arc(span, number)).collect();
            assert_eq!((arcs[0].start, arcs[KEY_SECTIONS - 1].end), (span.start, span.end));
            for (number, arc) in arcs.iter().enumerate() {
                assert_eq!(section_of(span, arc.start), Some(number), "{span}");
                assert_eq!(section_of(span, arc.end.wrapping_sub(1)), Some(number), "{span}");
            }
            let one = vec![0; KEY_SECTIONS + 5];
            let mut other = one.clone();
            assert_eq!(differing_sections(span, &one, &other), []);
            for number in [3, 4, 9, KEY_SECTIONS + 1] {
                other[number] = 1;
            }
            let both = Span { start: arcs[3].start, end: arcs[4].end };
            let expected =
                [StateSection::Keys(both), StateSection::Keys(arcs[9]), StateSection::Leases];
            assert_eq!(differing_sections(span, &one, &other), expected);
        }
    }
}
