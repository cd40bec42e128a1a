//! An interval tree that finds the watches of a changed key.
//!
//! It holds the *feeds*, the event buffers of the watches that are caught up. It is an AVL tree,
//! ordered by the starts of their key intervals. Each node records the interval of its subtree that
//! ends last, so a search skips the subtrees that end before its keys. A single key and a prefix
//! are intervals like any other.
//!
//! Source: Cormen et al., Introduction to Algorithms, "Interval trees".

use std::cmp::Ordering;
use std::ops::Bound;
use std::sync::Arc;

use super::feed::Feed;
use crate::filter::WatchFilter;

const LEFT: usize = 0;
const RIGHT: usize = 1;

/// A set of feeds. Inserting and removing one take logarithmic time.
#[derive(Default)]
pub(super) struct IntervalTree(Option<Box<Node>>);

struct Node {
    feed: Arc<Feed>,
    /// The filter in this subtree whose interval ends last.
    last_ending: Arc<WatchFilter>,
    children: [IntervalTree; 2],
    height: u8,
    count: usize,
}

impl IntervalTree {
    /// Returns the number of feeds.
    pub(super) fn count(&self) -> usize {
        self.0.as_ref().map_or(0, |node| node.count)
    }

    pub(super) fn insert(&mut self, feed: Arc<Feed>) {
        let Some(node) = &mut self.0 else {
            let last_ending = feed.filter.clone();
            let node =
                Node { feed, last_ending, children: Default::default(), height: 1, count: 1 };
            self.0 = Some(Box::new(node));
            return;
        };
        let side = if start_of(&feed) < start_of(&node.feed) { LEFT } else { RIGHT };
        node.children[side].insert(feed);
        self.rebalance();
    }

    /// Removes `feed` if it is in the set.
    pub(super) fn remove(&mut self, feed: &Feed) {
        let Some(node) = &mut self.0 else { return };
        match start_of(feed).cmp(&start_of(&node.feed)) {
            Ordering::Less => node.children[LEFT].remove(feed),
            Ordering::Greater => node.children[RIGHT].remove(feed),
            Ordering::Equal => match node.children[RIGHT].pop_first() {
                Some(successor) => node.feed = successor,
                None => self.0 = node.children[LEFT].0.take(),
            },
        }
        self.rebalance();
    }

    /// Adds each feed whose interval contains any of the sorted `keys` to `found`, once. Cost: at
    /// most one path from the root for each key and for each feed that is found.
    pub(super) fn find<'a>(&'a self, keys: &[&[u8]], found: &mut Vec<&'a Arc<Feed>>) {
        let Some(node) = &self.0 else { return };
        let keys = &keys[..keys.partition_point(|key| !node.last_ending.is_after(key))];
        if keys.is_empty() {
            return;
        }
        node.children[LEFT].find(keys, found);
        let filter = &node.feed.filter;
        let keys = &keys[keys.partition_point(|key| filter.is_before(key))..];
        let Some(first) = keys.first() else { return };
        if !filter.is_after(first) {
            found.push(&node.feed);
        }
        node.children[RIGHT].find(keys, found);
    }

    /// Adds every feed to `found`.
    pub(super) fn all<'a>(&'a self, found: &mut Vec<&'a Arc<Feed>>) {
        let Some(node) = &self.0 else { return };
        node.children[LEFT].all(found);
        found.push(&node.feed);
        node.children[RIGHT].all(found);
    }

    /// Removes all feeds, and passes each to `removed`.
    pub(super) fn drain(&mut self, removed: &impl Fn(&Feed)) {
        let Some(mut node) = self.0.take() else { return };
        node.children[LEFT].drain(removed);
        removed(&node.feed);
        node.children[RIGHT].drain(removed);
    }

    fn pop_first(&mut self) -> Option<Arc<Feed>> {
        if let Some(first) = self.0.as_mut()?.children[LEFT].pop_first() {
            self.rebalance();
            return Some(first);
        }
        let Node { feed, children: [_, right], .. } = *self.0.take()?;
        *self = right;
        Some(feed)
    }

    fn height(&self) -> u8 {
        self.0.as_ref().map_or(0, |node| node.height)
    }

    /// Restores the balance of the root after one of its subtrees has gained or lost a feed.
    fn rebalance(&mut self) {
        let Some(node) = &mut self.0 else { return };
        let Some(side) = [LEFT, RIGHT].into_iter().find(|side| node.excess(*side) > 1) else {
            return node.update_aggregates();
        };
        let higher = &mut node.children[side];
        if higher.0.as_ref().is_some_and(|child| child.excess(1 - side) > 0) {
            higher.rotate(1 - side);
        }
        self.rotate(side);
    }

    /// Makes the child at `side` the root.
    fn rotate(&mut self, side: usize) {
        let Some(root) = &mut self.0 else { return };
        let Some(mut child) = root.children[side].0.take() else { return };
        root.children[side].0 = child.children[1 - side].0.take();
        root.update_aggregates();
        child.children[1 - side].0 = self.0.take();
        child.update_aggregates();
        self.0 = Some(child);
    }
}

impl Node {
    /// Returns by how much the subtree at `side` is higher than the other one.
    fn excess(&self, side: usize) -> u8 {
        self.children[side].height().saturating_sub(self.children[1 - side].height())
    }

    /// Computes the fields that describe the whole subtree.
    fn update_aggregates(&mut self) {
        let [left, right] = &self.children;
        self.height = 1 + left.height().max(right.height());
        self.count = 1 + left.count() + right.count();
        let mut last_ending = &self.feed.filter;
        for child in left.0.iter().chain(&right.0) {
            if end_of(&child.last_ending) > end_of(last_ending) {
                last_ending = &child.last_ending;
            }
        }
        self.last_ending = last_ending.clone();
    }
}

/// Returns a unique sort key that orders feeds by the starts of their intervals.
fn start_of(feed: &Feed) -> (&[u8], bool, u64) {
    match &feed.filter.start {
        Bound::Unbounded => (&[], false, feed.id),
        Bound::Included(key) => (key, false, feed.id),
        Bound::Excluded(key) => (key, true, feed.id),
    }
}

/// Returns a sort key that orders filters by the ends of their intervals.
fn end_of(filter: &WatchFilter) -> (bool, &[u8], bool) {
    match &filter.end {
        Bound::Excluded(key) => (false, key, false),
        Bound::Included(key) => (false, key, true),
        Bound::Unbounded => (true, &[], false),
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use holdfast_model::Revision;

    use super::*;

    fn feed(id: u64, filter: WatchFilter) -> Arc<Feed> {
        Feed::new(id, Arc::new(filter), Revision(1), Arc::default())
    }

    /// Checks the properties on which the cost of a search depends.
    fn assert_balanced_and_tight(index: &IntervalTree) {
        let Some(node) = &index.0 else { return };
        let [left, right] = &node.children;
        assert!(left.height().abs_diff(right.height()) <= 1);
        assert_eq!(node.height, 1 + left.height().max(right.height()));
        let ends = left.0.iter().chain(&right.0).map(|child| end_of(&child.last_ending));
        assert_eq!(end_of(&node.last_ending), ends.fold(end_of(&node.feed.filter), Ord::max));
        node.children.iter().for_each(assert_balanced_and_tight);
    }

    #[test]
    fn index_finds_exactly_the_matching_intervals_and_stays_balanced() {
        let mut seed = 1_u64;
        let mut below = |end: usize| {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            usize::try_from(seed >> 33).unwrap() % end
        };
        let key = |number: usize| Bytes::from(format!("{number:03}"));
        let bound = |kind, number| match kind {
            0 => Bound::Unbounded,
            1..20 => Bound::Included(key(number)),
            _ => Bound::Excluded(key(number)),
        };
        let (mut index, mut all) = (IntervalTree::default(), Vec::<Arc<Feed>>::new());
        for id in 0..3_000 {
            if below(400) < all.len() {
                let removed = all.remove(below(all.len()));
                index.remove(&removed);
                index.remove(&removed);
            } else {
                let start = below(100);
                let end = bound(below(40), start + below(4).pow(3));
                let added = feed(id, WatchFilter::range(bound(below(40), start), end));
                index.insert(added.clone());
                all.push(added);
            }
            assert_balanced_and_tight(&index);
            assert_eq!(index.count(), all.len());
            let mut keys: Vec<_> = (0..below(4)).map(|_| key(below(130))).collect();
            keys.sort();
            let mut found = Vec::new();
            index.find(&keys.iter().map(AsRef::as_ref).collect::<Vec<_>>(), &mut found);
            found.sort_by_key(|feed| feed.id);
            let expected = all.iter().filter(|feed| {
                keys.iter().any(|key| !feed.filter.is_before(key) && !feed.filter.is_after(key))
            });
            assert!(found.iter().map(|feed| feed.id).eq(expected.map(|feed| feed.id)), "{id}");
        }
    }
}
