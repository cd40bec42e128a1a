//! The merging iterator: combines the sorted streams (*sources*) of memtables and tables into one.
//! The *head* is the source that has the next record.

use std::cmp::Ordering;

use bytes::Bytes;

use crate::error::Result;
use crate::read::source::{Direction, Source};
use crate::types::Family;

/// The merge of sources that all go in the same direction.
///
/// Of records with equal key and sequence number, the one from the newer source comes first when
/// going forward, last when going backward.
///
/// Sources are large and are not moved; only a short list of their numbers is sorted. There are
/// few of them, and usually the source of the last record also has the next one, which one
/// comparison shows.
pub(crate) struct Merge {
    /// Newest first.
    sources: Vec<Source>,
    /// The sources that have a current record, the one with the next record last.
    order: Vec<Slot>,
    direction: Direction,
}

/// An item of the sorted list of sources.
#[derive(Clone, Copy)]
struct Slot {
    number: u32,
    /// Whether the preceding source in the list has the same key.
    is_tied: bool,
}

impl Merge {
    /// Merges `sources`, newest first.
    pub(crate) fn new(sources: Vec<Source>, direction: Direction) -> Self {
        let mut merge = Self { order: Vec::with_capacity(sources.len()), sources, direction };
        merge.sort();
        merge
    }

    /// Returns the source that has the next record; `None` at the end.
    #[inline]
    pub(crate) fn head(&self) -> Option<&Source> {
        self.sources.get(self.order.last()?.number as usize)
    }

    /// Moves past the record at the head.
    #[inline]
    pub(crate) fn advance(&mut self) -> Result<()> {
        let Some(slot) = self.order.last() else { return Ok(()) };
        let Some(source) = self.sources.get_mut(slot.number as usize) else { return Ok(()) };
        source.advance()?;
        if !source.is_valid() {
            self.order.pop();
            return Ok(());
        }
        self.sift(self.order.len() - 1);
        Ok(())
    }

    /// Moves forward past all records of the key at the head. Returns the number of sources that
    /// had any. `key` is a buffer, which the caller keeps to save allocations.
    ///
    /// The oldest source moves first. Sources that also share the next key then keep their order in
    /// the list, which saves comparisons.
    pub(crate) fn pass_key(&mut self, key: &mut Vec<u8>) -> Result<usize> {
        let first = self.order.iter().rposition(|slot| !slot.is_tied).unwrap_or(0);
        let end = self.order.len();
        let mut sorted = first;
        for at in first..end {
            let slot = self.order[at];
            if self.sources[slot.number as usize].pass_key(key)? {
                self.order[sorted] = slot;
                self.sift(sorted);
                sorted += 1;
            }
        }
        self.order.truncate(sorted);
        Ok(end - first)
    }

    /// Whether the record at the head is from the newest source.
    pub(crate) fn is_head_newest(&self) -> bool {
        self.order.last().is_some_and(|slot| slot.number == 0)
    }

    /// Moves past the keys that the merge meets [before](Direction::is_before) `edge`.
    pub(crate) fn skip_to(&mut self, edge: &Bytes) -> Result<()> {
        self.skip_from(0, edge)
    }

    /// A table remembers its *gaps*, long runs of deleted keys. If the head is in one, moves that
    /// source and all older ones past the gap, and returns its number of keys. Newer sources may
    /// have live keys there, and stay where they are.
    ///
    /// `seq_max` is the reader's sequence number, and `version` numbers the set of tables that it
    /// reads, which changes with each flush and compaction. A gap applies only to readers that are
    /// new enough in both.
    pub(crate) fn skip_gap(
        &mut self,
        family: Family,
        seq_max: u64,
        version: u64,
    ) -> Result<Option<u64>> {
        let gap = self.head().and_then(|head| head.table()?.gap(family, seq_max));
        let gap = gap.filter(|gap| gap.version_min <= version);
        let (Some(gap), Some(slot)) = (gap, self.order.last()) else { return Ok(None) };
        let edge = if self.direction == Direction::Forward { &gap.end } else { &gap.start };
        let (first, edge, keys) = (slot.number as usize, edge.clone(), gap.keys);
        self.skip_from(first, &edge)?;
        Ok(Some(keys))
    }

    fn skip_from(&mut self, first: usize, edge: &Bytes) -> Result<()> {
        self.sources.iter_mut().skip(first).try_for_each(|source| source.skip_to(edge))?;
        self.sort();
        Ok(())
    }

    fn sort(&mut self) {
        self.order.clear();
        // Oldest first, so that sources with the same key arrive in their order.
        for number in (0..self.sources.len() as u32).rev() {
            if self.sources[number as usize].is_valid() {
                self.order.push(Slot { number, is_tied: false });
                self.sift(self.order.len() - 1);
            }
        }
    }

    /// Moves the source at index `at` of `order` to its sorted position among those before it.
    #[inline(always)]
    fn sift(&mut self, mut at: usize) {
        let number = self.order[at].number;
        let one = &self.sources[number as usize];
        let mut is_tied = false;
        // Whether the source that was passed last has the same key.
        let mut was_tied = None;
        while let Some(before) = at.checked_sub(1).map(|before| self.order[before]) {
            let other = &self.sources[before.number as usize];
            let keys = compare_keys(one.key(), other.key());
            let forward = keys
                .then_with(|| other.seq().cmp(&one.seq()))
                .then_with(|| number.cmp(&before.number));
            if forward.is_lt() == (self.direction == Direction::Forward) {
                is_tied = keys.is_eq();
                break;
            }
            self.order[at] = before;
            (at, was_tied) = (at - 1, Some(keys.is_eq()));
        }
        self.order[at] = Slot { number, is_tied };
        if let Some(was_tied) = was_tied {
            self.order[at + 1].is_tied = was_tied;
        }
    }
}

/// Compares keys like `Ord` does. For keys of usual lengths, calling `memcmp` costs more than this.
#[inline(always)]
fn compare_keys(one: &[u8], other: &[u8]) -> Ordering {
    const WORD_BYTES: usize = size_of::<u64>();
    let length = one.len().min(other.len());
    let (common, other_common) = (&one[..length], &other[..length]);
    let (Some(last), Some(other_last)) = (common.last_chunk(), other_common.last_chunk()) else {
        return one.cmp(other);
    };
    let compare = |a: &[u8; WORD_BYTES], b: &[u8; WORD_BYTES]| {
        u64::from_be_bytes(*a).cmp(&u64::from_be_bytes(*b))
    };
    let (mut words, mut other_words) = (common.as_chunks().0, other_common.as_chunks().0);
    while let ([word, rest @ ..], [other_word, other_rest @ ..]) = (words, other_words) {
        if word != other_word {
            return compare(word, other_word);
        }
        (words, other_words) = (rest, other_rest);
    }
    // The last word overlaps bytes that are equal.
    compare(last, other_last).then(one.len().cmp(&other.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_compare_as_slices_do_wherever_they_differ() {
        let mut keys = Vec::new();
        for length in 0..26 {
            keys.push(vec![7; length]);
            for (at, byte) in (0..length).flat_map(|at| [(at, 0), (at, 255)]) {
                let mut key = vec![7; length];
                key[at] = byte;
                keys.push(key);
            }
        }
        for (one, other) in keys.iter().flat_map(|one| keys.iter().map(move |other| (one, other))) {
            assert_eq!(compare_keys(one, other), one.cmp(other), "{one:?} {other:?}");
        }
    }
}
