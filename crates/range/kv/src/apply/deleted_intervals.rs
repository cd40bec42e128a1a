//! A set of the key intervals that a transaction has deleted so far, which its later steps skip.
//!
//! Only *bulk* transactions use it: etcd transactions of a keyspace that has raised the default
//! limit of 100,000 deleted keys or 128 operations. They can delete millions of keys. Skipping a
//! tombstone counts against no limit, so each later step could otherwise scan all of them again.
//! The set depends only on the transaction, not on how log entries are batched, so it is the same
//! on all replicas.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::reader::successor;

/// Disjoint intervals, as a map from start to end. An empty end means no upper bound.
#[derive(Default)]
pub(super) struct DeletedIntervals(BTreeMap<Bytes, Bytes>);

impl DeletedIntervals {
    /// Adds `[start, end)`, and merges it with the intervals that it touches.
    pub fn insert(&mut self, mut start: Bytes, mut end: Bytes) {
        if !is_before(&start, &end) {
            return;
        }
        if let Some((first, last)) = self.0.range::<Bytes, _>(..=&start).next_back()
            && (last.is_empty() || start <= *last)
        {
            start = first.clone();
        }
        while let Some((first, last)) = self.0.range::<Bytes, _>(&start..).next()
            && (end.is_empty() || *first <= end)
        {
            if !end.is_empty() && is_before(&end, last) {
                end = last.clone();
            }
            let joined = first.clone();
            self.0.remove(&joined);
        }
        self.0.insert(start, end);
    }

    /// Removes a key that the transaction has written again, which splits its interval.
    pub fn remove(&mut self, key: &Bytes) {
        let Some((start, end)) = self.around(key) else { return };
        self.0.remove(&start);
        if start < *key {
            self.insert(start, key.clone());
        }
        self.insert(successor(key), end);
    }

    /// Returns the first part of `[start, end)` that may have keys.
    pub fn first_gap(&self, start: &Bytes, end: &Bytes) -> Option<(Bytes, Bytes)> {
        let start = match self.around(start) {
            Some((_, last)) if last.is_empty() => return None,
            Some((_, last)) => last,
            None => start.clone(),
        };
        let next = self.0.range::<Bytes, _>(&start..).next().map(|(next, _)| next);
        let end = next.filter(|next| is_before(next, end)).unwrap_or(end);
        is_before(&start, end).then(|| (start, end.clone()))
    }

    fn around(&self, key: &Bytes) -> Option<(Bytes, Bytes)> {
        let (start, end) = self.0.range::<Bytes, _>(..=key).next_back()?;
        is_before(key, end).then(|| (start.clone(), end.clone()))
    }
}

fn is_before(key: &Bytes, end: &Bytes) -> bool {
    end.is_empty() || key < end
}
