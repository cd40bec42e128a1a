//! Assembles the responses of a watch on etcd into whole revisions, and detects missing ones. The
//! *copy* is the Holdfast keyspace that these revisions are imported into.
//!
//! The watch starts at the last revision that the copy has, not at the next one. If it started at
//! the compacted revision, etcd 3.4 would silently leave out the deletions of that revision. The
//! overlap also shows whether etcd still has the history that was copied.

use std::collections::{HashSet, VecDeque};

use holdfast_wire::etcd::etcdserverpb::WatchResponse;
use holdfast_wire::etcd::mvccpb::event::EventType;
use holdfast_wire::v1::KeyVersion;

use crate::error::quoted;
use crate::etcd::version_of;
use crate::limits::{RECORD_OVERHEAD_BYTES, size};
use crate::scan::hash;
use crate::{Error, Result};

/// The size above which a revision is not held in memory. A snapshot is taken instead.
const REVISION_BYTES_MAX: usize = 256 << 20;

/// All changes of one revision.
#[derive(Debug)]
pub struct Revision {
    pub number: u64,
    /// The last change of each key, in etcd's order.
    pub changes: Vec<KeyVersion>,
    /// The number of changes that a later one of the same key replaces.
    pub superseded: u64,
    /// The sum of the hashes of the puts.
    pub digest: u64,
}

/// The state of the assembly.
#[derive(Debug, Default)]
pub struct RevisionAssembler {
    /// The last complete revision.
    last: u64,
    /// The expected digest of the revision at which the watch starts, until it has been seen.
    overlap: Option<u64>,
    /// The changes of the revision that is not complete yet.
    open: Vec<KeyVersion>,
    open_bytes: usize,
    /// The complete revisions that have not been imported.
    pub ready: VecDeque<Revision>,
}

impl RevisionAssembler {
    /// Prepares for a watch that starts at `last`, which must have `digest` unless that is 0.
    pub fn after(last: u64, digest: u64) -> Self {
        Self { last, overlap: Some(digest), ..Self::default() }
    }

    /// Adds a response, and returns the size of its events.
    pub fn push(&mut self, response: WatchResponse) -> Result<usize> {
        if response.compact_revision > 0 {
            let (compacted, last) = (response.compact_revision, self.last);
            return Err(Error::Gap(format!(
                "etcd has compacted up to revision {compacted}, and the copy is at {last}"
            )));
        }
        if response.canceled {
            let reason = quoted(response.cancel_reason.as_bytes());
            return Err(Error::Unavailable(format!("the watch was canceled: {reason}")));
        }
        let (is_complete, mut bytes) = (!response.fragment && !response.events.is_empty(), 0);
        for event in response.events {
            let is_deletion = event.r#type() == EventType::Delete;
            let mut change = version_of(event.kv.unwrap_or_default());
            if is_deletion {
                change =
                    KeyVersion { key: change.key, revision: change.revision, ..<_>::default() };
            }
            if self.open.first().is_some_and(|open| open.revision != change.revision) {
                self.close()?;
            }
            bytes += size(&change) + RECORD_OVERHEAD_BYTES;
            self.open_bytes += size(&change) + RECORD_OVERHEAD_BYTES;
            if self.open_bytes > REVISION_BYTES_MAX {
                let (number, limit) = (change.revision, REVISION_BYTES_MAX >> 20);
                return Err(Error::Gap(format!("revision {number} exceeds {limit} MiB")));
            }
            change.ordinal = u32::try_from(self.open.len()).unwrap_or(u32::MAX);
            self.open.push(change);
        }
        if is_complete {
            self.close()?;
        }
        Ok(bytes)
    }

    /// Completes the open revision, and checks that it directly follows the last one.
    fn close(&mut self) -> Result<()> {
        self.open_bytes = 0;
        let revision = Revision::of(std::mem::take(&mut self.open));
        let (number, last) = (revision.number, self.last);
        let overlap = self.overlap.take();
        let seen = if number == last { revision.digest } else { 0 };
        if overlap.is_some_and(|expected| expected != 0 && expected != seen) {
            return Err(Error::Mismatch(format!(
                "revision {last} of etcd differs from the one that was copied, so etcd was \
                 restored or replaced"
            )));
        }
        if number == last && overlap.is_some() {
            return Ok(());
        }
        if number <= last {
            return Err(Error::Unavailable(format!("the watch repeated revision {number}")));
        }
        if number > last + 1 {
            return Err(Error::Gap(format!(
                "etcd's watch skipped from revision {last} to {number}"
            )));
        }
        self.last = number;
        self.ready.push_back(revision);
        Ok(())
    }
}

impl Revision {
    fn of(all: Vec<KeyVersion>) -> Self {
        let (number, count) = (all.first().map_or(0, |first| first.revision), all.len());
        let mut keys = HashSet::new();
        let last = all.into_iter().rev().filter(|change| keys.insert(change.key.clone()));
        let mut changes: Vec<KeyVersion> = last.collect();
        changes.reverse();
        let puts = changes.iter().filter(|change| change.version > 0);
        let digest = puts.map(hash).fold(0, u64::wrapping_add);
        Self { number, superseded: (count - changes.len()) as u64, changes, digest }
    }
}
