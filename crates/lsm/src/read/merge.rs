//! Merges many sorted streams into one.

use std::cmp::Ordering;

use crate::error::Result;
use crate::read::source::{Direction, Source};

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
    /// Numbers of the sources that have a current record, the one with the next record last.
    order: Vec<u32>,
    direction: Direction,
}

impl Merge {
    /// Merges `sources`, newest first.
    pub(crate) fn new(sources: Vec<Source>, direction: Direction) -> Self {
        let mut merge = Self { order: Vec::with_capacity(sources.len()), sources, direction };
        let valid = (0..).zip(&merge.sources).filter(|(_, s)| s.is_valid());
        let mut order: Vec<u32> = valid.map(|(number, _)| number).collect();
        order.sort_unstable_by(|a, b| merge.compare(*b, *a));
        merge.order = order;
        merge
    }

    /// Returns the source that has the next record; `None` at the end.
    #[inline]
    pub(crate) fn head(&self) -> Option<&Source> {
        self.sources.get(*self.order.last()? as usize)
    }

    /// Moves past the record at the head.
    #[inline]
    pub(crate) fn advance(&mut self) -> Result<()> {
        let Some(number) = self.order.last().copied() else { return Ok(()) };
        let Some(source) = self.sources.get_mut(number as usize) else { return Ok(()) };
        source.advance()?;
        if !source.is_valid() {
            self.order.pop();
            return Ok(());
        }
        self.sink(self.order.len() - 1);
        Ok(())
    }

    /// Moves forward past all records of `key`, which is the key at the head. Returns the number of
    /// sources that had any.
    ///
    /// The oldest source moves first. If they have the next key in common too, they then keep their
    /// order, whereas one by one each would have to pass all others.
    #[inline]
    pub(crate) fn pass_key(&mut self, key: &[u8]) -> Result<usize> {
        let has_key = |number: &&u32| self.sources[**number as usize].key() == key;
        let count = 1 + self.order.iter().rev().skip(1).take_while(has_key).count();
        let first = self.order.len().saturating_sub(count);
        let mut sorted = first;
        for at in first..self.order.len() {
            let number = self.order[at];
            let source = &mut self.sources[number as usize];
            source.pass_key(key)?;
            if source.is_valid() {
                self.order[sorted] = number;
                self.sink(sorted);
                sorted += 1;
            }
        }
        self.order.truncate(sorted);
        Ok(count)
    }

    /// Moves the number `at` this place in `order` to its place among those before it.
    #[inline]
    fn sink(&mut self, mut at: usize) {
        while at > 0 && self.compare(self.order[at], self.order[at - 1]) == Ordering::Greater {
            self.order.swap(at, at - 1);
            at -= 1;
        }
    }

    /// Compares the current records of two sources.
    fn compare(&self, a: u32, b: u32) -> Ordering {
        let one = &self.sources[a as usize];
        let other = &self.sources[b as usize];
        let forward = (one.key().cmp(other.key()))
            .then_with(|| other.seq().cmp(&one.seq()))
            .then_with(|| a.cmp(&b));
        match self.direction {
            Direction::Forward => forward,
            Direction::Backward => forward.reverse(),
        }
    }
}
