//! The versions of a single key, the newest first.
//!
//! A merge of all sources yields the records in order, and its `head` is the next one. A record's
//! sequence number (`seq`) is its revision, and its `ordinal` is the position of the operation
//! within that revision.

use bytes::Bytes;
use holdfast_model::Revision;

use crate::error::Result;
use crate::read::merge::Merge;
use crate::read::source::{Direction, Source};
use crate::types::Change;

/// Collects the newest versions of `key` from `sources`: forward iterators over memtables and
/// tables, positioned at that key.
///
/// At most `limit`, and no more once they hold `bytes_max` bytes.
pub(crate) fn collect_versions(
    sources: Vec<Source>,
    key: &Bytes,
    limit: usize,
    bytes_max: usize,
) -> Result<Vec<Change>> {
    let mut merge = Merge::new(sources, Direction::Forward);
    let (mut versions, mut bytes): (Vec<Change>, usize) = (Vec::new(), 0);
    while versions.len() < limit && bytes < bytes_max {
        let Some(head) = merge.head().filter(|head| head.key() == *key) else { break };
        let revision = Revision(head.seq());
        let ordinal = head.ordinal();
        if versions.last().is_none_or(|newer| newer.revision > revision) {
            let value = head.value_bytes()?;
            bytes += key.len() + value.as_ref().map_or(0, Bytes::len);
            versions.push(Change { revision, ordinal, key: key.clone(), value });
        }
        merge.advance()?;
    }
    Ok(versions)
}
