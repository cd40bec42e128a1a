//! Computes digests of a replica's state at one log index, so that the replicas of a range (one
//! shard) can be compared while writes continue.
//!
//! The digests cover the logical state: the newest versions of keys, leases, locks, sessions (the
//! stored results of clients' writes, for retries) and settings. Equal states therefore have equal
//! digests, however differently they were flushed and compacted.
//!
//! The state is divided into *parts* with one digest each: 64 equal *arcs* (pieces) of the range's
//! *span*, its interval of key hashes (*positions*) on the hash ring, and five parts for leases,
//! locks and other internal records. The parts are the top level of a Merkle tree. If a digest
//! differs, [`Descent`] searches that tree for the records that differ.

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

pub use descent::{Descent, Differences, Mismatch};
pub use names::{IndexEntry, RecordName, RecordSubject};
pub use tree::{DIFFERENCES_MAX, Level, LevelReader, MerkleTree, Subtree, Subtrees};
use tree::{Walk, add_record};

/// Parts into which the keys are divided: equal arcs of the range's span.
const KEY_PARTS: usize = 64;
// The numbers of the other parts.
const EXPIRY: usize = KEY_PARTS;
const LEASES: usize = KEY_PARTS + 1;
const LOCKS: usize = KEY_PARTS + 2;
const SESSIONS: usize = KEY_PARTS + 3;
const SETTINGS: usize = KEY_PARTS + 4;
/// The number of parts.
const PARTS: usize = SETTINGS + 1;

/// A part of a range's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StatePart {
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

impl fmt::Display for StatePart {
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

/// Returns the parts in which two states of a range with this span differ, by their digests.
pub fn differing_parts(span: Span, one: &[u64], other: &[u64]) -> Vec<StatePart> {
    const OTHERS: [StatePart; 5] = [
        StatePart::Expiry,
        StatePart::Leases,
        StatePart::Locks,
        StatePart::Sessions,
        StatePart::Settings,
    ];
    let differs = |number: &usize| one.get(*number) != other.get(*number);
    let mut parts: Vec<StatePart> = Vec::new();
    for arc in (0..KEY_PARTS).filter(differs).map(|number| arc(span, number)) {
        match parts.last_mut() {
            Some(StatePart::Keys(last)) if last.end == arc.start => last.end = arc.end,
            _ => parts.push(StatePart::Keys(arc)),
        }
    }
    let others = (KEY_PARTS..).zip(OTHERS).filter(|(number, _)| differs(number));
    parts.extend(others.map(|(_, part)| part));
    parts
}

fn width(span: Span) -> u128 {
    let top = 1u128 << 64;
    let end = if span.end == 0 { top } else { u128::from(span.end) };
    end - u128::from(span.start)
}

/// Returns the number of the part to which the keys at `position` belong; `None` outside the span.
fn part_of(span: Span, position: u64) -> Option<usize> {
    let offset = span.contains(position).then(|| u128::from(position - span.start))?;
    usize::try_from(offset * KEY_PARTS as u128 / width(span)).ok()
}

/// Returns the positions of a part.
fn arc(span: Span, number: usize) -> Span {
    let border = |number: usize| {
        let offset = (width(span) * number as u128).div_ceil(KEY_PARTS as u128);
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
    walk: Walk,
    /// One for each part.
    hashes: Vec<Xxh3>,
}

impl Digester {
    /// Takes ownership of a state that was captured between two calls of `apply`.
    pub(crate) fn new(held: HeldState, shared: Arc<SharedState>) -> Self {
        // The state that is kept in memory for readers, such as the configuration and the users.
        let published = shared.published.load_full();
        let tree = MerkleTree { held, published, shared };
        Self { tree, walk: Walk::over(0..PARTS), hashes: vec![Xxh3::new(); PARTS] }
    }

    /// Returns the state, for a search for the records that differ.
    pub fn into_tree(self) -> MerkleTree {
        self.tree
    }

    /// Returns the last entry that the state includes.
    pub fn index(&self) -> LogIndex {
        self.tree.held.point().index
    }

    /// Releases the memtables of the state if all of it has been flushed, and returns whether it
    /// has. A caller that waits for this before it reads frees that memory for new writes.
    pub fn leave_memory(&mut self) -> bool {
        self.tree.held.leave_memory()
    }

    /// Reads at least `bytes_max` bytes more, or the rest, and returns the digests once everything
    /// is read; [`differing_parts`] compares them. Waits for the disk.
    ///
    /// # Errors
    /// As [`Reader::lease`](crate::Reader::lease).
    pub fn read_on(&mut self, bytes_max: usize) -> Result<Option<Vec<u64>>> {
        let read = self.read_records(bytes_max);
        self.tree.shared.report_damage(read)
    }

    fn read_records(&mut self, bytes_max: usize) -> Result<Option<Vec<u64>>> {
        let Self { tree, walk, hashes } = self;
        let is_finished = walk.advance(tree, bytes_max, |part, key, record| {
            add_record(&mut hashes[part], part, key, record);
        })?;
        if !is_finished {
            return Ok(None);
        }
        hashes[SESSIONS..].fill(Xxh3::new());
        sessions(&mut hashes[SESSIONS], tree.held.scan(Family::Session)?)?;
        settings(&mut hashes[SETTINGS], tree.held.point(), &tree.published);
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
            let arcs: Vec<Span> = (0..KEY_PARTS).map(|number| arc(span, number)).collect();
            assert_eq!((arcs[0].start, arcs[KEY_PARTS - 1].end), (span.start, span.end));
            for (number, arc) in arcs.iter().enumerate() {
                assert_eq!(part_of(span, arc.start), Some(number), "{span}");
                assert_eq!(part_of(span, arc.end.wrapping_sub(1)), Some(number), "{span}");
            }
            let one = vec![0; KEY_PARTS + 5];
            let mut other = one.clone();
            assert_eq!(differing_parts(span, &one, &other), []);
            for number in [3, 4, 9, KEY_PARTS + 1] {
                other[number] = 1;
            }
            let both = Span { start: arcs[3].start, end: arcs[4].end };
            let expected = [StatePart::Keys(both), StatePart::Keys(arcs[9]), StatePart::Leases];
            assert_eq!(differing_parts(span, &one, &other), expected);
        }
    }
}
