//! The skeleton of a transaction: the same compares and writes, without entries in its response.
//!
//! The entries are read afterwards, at the revision before the transaction. That revision does not
//! show what an earlier step has written, so a step that may see such a write stays as it is.
//!
//! This lets a transaction commit even if its response is too large for one read. An *entry* is a
//! key with its value, and a *step* is one operation, such as a `Range` (a read of an interval).

use std::collections::BTreeMap;

use bytes::Bytes;
use holdfast_kv::command::{EtcdKeys, EtcdOperation, EtcdStep, EtcdTxn};

use super::reader::successor;

/// Written keys, as intervals that do not overlap: the start, and the end if there is one.
#[derive(Default)]
struct WrittenKeys(BTreeMap<Bytes, Option<Bytes>>);

/// Returns the skeleton of `txn`.
pub(super) fn of(txn: &EtcdTxn) -> EtcdTxn {
    let mut skeleton = txn.clone();
    strip(&mut skeleton, &[]);
    skeleton
}

/// Strips both branches, and returns the keys that either of them writes. `earlier` has the writes
/// of the enclosing transactions so far.
fn strip(txn: &mut EtcdTxn, earlier: &[&WrittenKeys]) -> WrittenKeys {
    let mut written = strip_steps(&mut txn.success, earlier);
    written.extend(strip_steps(&mut txn.failure, earlier));
    written
}

fn strip_steps(steps: &mut [EtcdStep], earlier: &[&WrittenKeys]) -> WrittenKeys {
    let mut written = WrittenKeys::default();
    for operation in steps.iter_mut().filter_map(|step| step.operation.as_mut()) {
        let is_written = |keys: EtcdKeys| {
            let (start, end) = bounds(keys);
            let overlaps = |some: &WrittenKeys| some.overlapping(&start, end.as_ref()).is_some();
            overlaps(&written) || earlier.iter().copied().any(overlaps)
        };
        match operation {
            EtcdOperation::Range(range) => {
                range.count_only |= range.revision > 0 || !is_written(range.keys());
            }
            EtcdOperation::Put(put) => {
                // No other step may write the key of a put.
                put.return_previous = false;
                written.add(bounds(EtcdKeys::One(put.key.clone())));
            }
            EtcdOperation::DeleteRange(delete) => {
                delete.return_previous = delete.return_previous && is_written(delete.keys());
                written.add(bounds(delete.keys()));
            }
            EtcdOperation::Txn(nested) => {
                let of_nested = strip(nested, &[earlier, &[&written]].concat());
                written.extend(of_nested);
            }
        }
    }
    written
}

fn bounds(keys: EtcdKeys) -> (Bytes, Option<Bytes>) {
    match keys {
        EtcdKeys::One(key) => (key.clone(), Some(successor(&key))),
        EtcdKeys::Interval(start, end) => (start, Some(end).filter(|end| !end.is_empty())),
    }
}

impl WrittenKeys {
    /// Returns the start of the last interval that overlaps the given one.
    fn overlapping(&self, start: &Bytes, end: Option<&Bytes>) -> Option<Bytes> {
        let (first, until) = match end {
            Some(end) => self.0.range::<Bytes, _>(..end).next_back(),
            None => self.0.last_key_value(),
        }?;
        until.as_ref().is_none_or(|until| start < until).then(|| first.clone())
    }

    fn add(&mut self, (mut start, mut end): (Bytes, Option<Bytes>)) {
        if end.as_ref().is_some_and(|end| *end <= start) {
            return;
        }
        while let Some(first) = self.overlapping(&start, end.as_ref()) {
            end = end.zip(self.0.remove(&first).flatten()).map(|(a, b)| a.max(b));
            start = start.min(first);
        }
        self.0.insert(start, end);
    }

    fn extend(&mut self, other: Self) {
        other.0.into_iter().for_each(|interval| self.add(interval));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merged_intervals_have_exactly_the_keys_of_their_parts() {
        let key = |byte: u8| Bytes::from(vec![byte]);
        let all: Vec<_> = (1..5).flat_map(|start| (1..6).map(move |end| start..end)).collect();
        for choice in 0..all.len().pow(3) {
            let parts = [0, 1, 2].map(|at| &all[choice / all.len().pow(at) % all.len()]);
            let mut written = WrittenKeys::default();
            for part in parts {
                written.add((key(part.start), (part.end < 5).then(|| key(part.end))));
            }
            for byte in 0..5 {
                let found = written.overlapping(&key(byte), Some(&key(byte + 1)));
                assert_eq!(found.is_some(), parts.iter().any(|part| part.contains(&byte)));
            }
        }
    }
}
