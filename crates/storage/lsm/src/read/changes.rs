//! Collects the changes of client data between two revisions, in the order they were made and in
//! bounded memory. Watches that catch up read these.
//!
//! A `Source` iterates over a memtable, table or level. A record's `seq` is its revision, and its
//! `ordinal` is its position within that revision.

use std::collections::BTreeMap;

use bytes::Bytes;
use holdfast_model::Revision;

use crate::error::Result;
use crate::read::source::Source;
use crate::table::StoredValue;
use crate::tombstone::RangeTombstone;
use crate::types::{Change, Changes, RangeDeletion};

/// Bookkeeping per collected change, bytes.
const CHANGE_OVERHEAD_BYTES: usize = 128;
/// Values from this size on share the memory they were read into, bytes.
const SHARE_BYTES_MIN: usize = 4 * 1024;

/// Collects the changes that `sources` hold of revisions in `(since, upto]`. `range_tombstones` are
/// those of these revisions.
///
/// Tables are in key order, so every source is read to its end. Memory stays bounded because the
/// newest revisions are dropped whenever more than `bytes_max` is held. At least one revision is
/// kept whatever its size, unless it has more than `count_max` changes.
pub(crate) fn collect_changes(
    sources: Vec<Source>,
    range_tombstones: Vec<RangeTombstone>,
    since: Revision,
    upto: Revision,
    bytes_max: usize,
    count_max: usize,
) -> Result<Changes> {
    let mut collected = ChangeCollector { upto: upto.0, count_max, ..ChangeCollector::default() };
    // Oldest source first: once memory is full, newer revisions are skipped without a copy.
    for mut source in sources.into_iter().rev() {
        while source.is_valid() {
            if source.seq() > since.0 && source.seq() <= collected.upto {
                collected.add(&source, bytes_max)?;
            }
            source.advance()?;
        }
    }
    let mut changes = Vec::new();
    for mut revision in collected.revisions.into_values() {
        revision.sort_unstable_by(|a, b| (a.ordinal, &a.key).cmp(&(b.ordinal, &b.key)));
        revision.dedup_by(|a, b| (a.ordinal, &a.key) == (b.ordinal, &b.key));
        // Only the first revision can exceed `bytes_max`, so it is not copied.
        if changes.is_empty() {
            changes = revision;
        } else {
            changes.append(&mut revision);
        }
    }
    let range_deletions = join(range_tombstones, collected.upto);
    Ok(Changes { changes, range_deletions, complete_to: Revision(collected.upto) })
}

/// Joins fragments of range tombstones, as tables store them, into deletions of revisions up to
/// `upto`.
fn join(mut fragments: Vec<RangeTombstone>, upto: u64) -> Vec<RangeDeletion> {
    fragments.retain(|fragment| fragment.seq <= upto);
    fragments.sort_unstable_by(|a, b| (a.stamp(), &a.start).cmp(&(b.stamp(), &b.start)));
    let mut joined: Vec<RangeDeletion> = Vec::with_capacity(fragments.len());
    for RangeTombstone { start, end, seq, ordinal } in fragments {
        let revision = Revision(seq);
        match joined.last_mut() {
            Some(last)
                if (last.revision, last.ordinal) == (revision, ordinal) && last.end >= start =>
            {
                last.end = end.max(last.end.clone());
            }
            _ => joined.push(RangeDeletion { revision, ordinal, start, end }),
        }
    }
    joined
}

#[derive(Default)]
struct ChangeCollector {
    /// The changes of each revision, in the order in which they were found.
    revisions: BTreeMap<u64, Vec<Change>>,
    bytes: usize,
    upto: u64,
    count_max: usize,
}

impl ChangeCollector {
    fn add(&mut self, source: &Source, bytes_max: usize) -> Result<()> {
        let key = Bytes::copy_from_slice(source.key());
        let value = owned_value(source)?;
        self.bytes += cost(&key, value.as_ref());
        let revision = source.seq();
        let ordinal = source.ordinal();
        let change = Change { revision: Revision(revision), ordinal, key, value };
        self.revisions.entry(revision).or_insert_with(|| Vec::with_capacity(1)).push(change);
        while self.bytes > bytes_max && self.drop_newest() {}
        Ok(())
    }

    /// Drops all changes of the newest revision held; false if it must be kept.
    fn drop_newest(&mut self) -> bool {
        if self.revisions.len() < 2
            && self.revisions.values().all(|only| only.len() <= self.count_max)
        {
            return false;
        }
        let Some((newest, changes)) = self.revisions.pop_last() else { return false };
        for change in changes {
            self.bytes -= cost(&change.key, change.value.as_ref());
        }
        self.upto = newest - 1;
        true
    }
}

/// Returns the value; a small one is copied, so that it does not keep a whole block in memory.
pub(super) fn owned_value(source: &Source) -> Result<Option<Bytes>> {
    match source.stored()? {
        StoredValue::Inline(value) if value.len() < SHARE_BYTES_MIN => {
            Ok(Some(Bytes::copy_from_slice(value)))
        }
        _ => source.value_bytes(),
    }
}

fn cost(key: &Bytes, value: Option<&Bytes>) -> usize {
    key.len() + value.map_or(0, Bytes::len) + CHANGE_OVERHEAD_BYTES
}
