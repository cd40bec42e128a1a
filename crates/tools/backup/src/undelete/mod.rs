//! Restores deleted keys, from the old versions (*history*) that their ranges retain, and from
//! backups. A *range* is a shard, and counts its own revisions.
//!
//! `timeline` translates the [`Selection`] into revisions, and `sources` decides where each
//! revision is read. `finder` then reads them twice: first for the `dry_run`, which proves that
//! everything can be read, and then to `write` the keys.
//!
//! A *gap* is an interval of revisions that neither the history nor a backup has. A deletion is
//! *uncertain* if too little is known of its time or revision to decide whether it is selected.
//!
//! Invariants:
//! * A key is written only if it does not exist, so a repetition is harmless.
//! * Nothing is written unless the dry run has read every range that is affected.
//! * Nothing is written despite a gap or an uncertain deletion, unless the [`Options`] allow it.
//! * A key never expires later than it would have, apart from the latency of its write.

mod dry_run;
mod finder;
mod select;
mod sources;
mod timeline;
mod write;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use holdfast_client::{Client, ReadPoint, ScanBuilder};
use holdfast_model::limits::KEY_BYTES_MAX;
use holdfast_model::{ClusterMap, KeyspaceId, RangeId};
use holdfast_wire::v1::BackupReadRequest;
use parking_lot::Mutex;

use crate::{Error, Result};
pub use dry_run::{Deletion, DryRun, Gap};
pub use timeline::TimeBounds;

/// The deletions to undo.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Selection {
    /// Those at these revisions of these ranges.
    At(BTreeMap<RangeId, BTreeSet<u64>>),
    /// Like `At`, for the revisions of one command that deleted all keys with the prefix, in one or
    /// more steps. This also tells the undelete that no such key was left after them.
    PrefixDeletion(BTreeMap<RangeId, BTreeSet<u64>>),
    /// Those at this revision of any range.
    AtEverywhere(u64),
    /// Those after these revisions of these ranges.
    After(BTreeMap<RangeId, u64>),
    /// Those after this time since the Unix epoch, on the client's clock.
    Since(Duration),
}

/// The deviations from an exact result that the operator accepts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Options {
    /// Whether to proceed despite gaps, and without the uncertain deletions.
    pub allow_partial: bool,
    /// Whether to undo the uncertain deletions too.
    pub include_uncertain: bool,
}

/// The numbers of keys, by outcome.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Keys that were put back.
    pub restored: u64,
    /// Keys that exist again, and keep their newer value.
    pub kept: u64,
    /// Keys whose TTL or lease has ended.
    pub left_out: u64,
    /// Whether a write had an unknown outcome. Its key may have been put back without being
    /// counted, or be counted as kept.
    pub is_uncertain: bool,
}

/// An undelete of the keys under one prefix of one keyspace.
pub struct Undelete<'a> {
    client: Client,
    keyspace: KeyspaceId,
    prefix: Bytes,
    map: &'a ClusterMap,
    counts: Mutex<Counts>,
    /// Returns the time since the Unix epoch on the client's clock.
    wall: &'a (dyn Fn() -> Duration + Sync),
    progress: &'a (dyn Fn(Counts) + Sync),
}

/// Returns the current revision of each range that can have keys with `prefix`. Cost: one
/// linearizable read of each, which finds nothing.
///
/// # Errors
/// Those of a scan.
pub async fn current_points(client: &Client, prefix: &[u8]) -> Result<Vec<ReadPoint>> {
    let mut scan = empty_scan(client, prefix).start()?;
    Ok(scan.next_page().await?.map(|page| page.points).unwrap_or_default())
}

/// Returns a scan that reaches the same ranges as a scan of `prefix`, but finds nothing. A scan of
/// `prefix` itself would have to step over all deleted keys.
fn empty_scan(client: &Client, prefix: &[u8]) -> ScanBuilder {
    let mut unused = [prefix, &[u8::MAX; 8]].concat();
    unused.truncate(KEY_BYTES_MAX);
    client.scan(unused).keys_only().limit(1)
}

impl<'a> Undelete<'a> {
    /// Prepares to put back keys with `prefix` in a keyspace of `map`. `wall` returns the time
    /// since the Unix epoch on the client's clock. `progress` is called after each batch of writes.
    ///
    /// # Errors
    /// [`Error::Invalid`]: the keyspace was dropped, or is suspended (rejects all clients).
    pub fn new(
        client: &Client,
        map: &'a ClusterMap,
        keyspace: KeyspaceId,
        prefix: Bytes,
        wall: &'a (dyn Fn() -> Duration + Sync),
        progress: &'a (dyn Fn(Counts) + Sync),
    ) -> Result<Self> {
        let client = client.keyspace(serving_name(map, keyspace)?);
        Ok(Self { client, keyspace, prefix, map, counts: Mutex::default(), wall, progress })
    }

    /// Returns the counts so far, which are also valid after an error.
    pub fn counts(&self) -> Counts {
        *self.counts.lock()
    }

    /// Returns a request with the keyspace and the prefix.
    fn template(&self) -> BackupReadRequest {
        let prefix = self.prefix.clone();
        BackupReadRequest { keyspace_id: self.keyspace.0, prefix, ..BackupReadRequest::default() }
    }
}

/// Returns the name of a keyspace that accepts writes.
fn serving_name(map: &ClusterMap, keyspace: KeyspaceId) -> Result<&str> {
    match map.keyspace_with_id(keyspace) {
        Some(found) if !found.suspended => Ok(&found.name),
        Some(found) => Err(Error::Invalid(format!(
            "the keys belong to the keyspace that is called {:?} now, which is suspended; see \
             `holdfast keyspace replace`",
            found.name
        ))),
        None => Err(Error::Invalid(format!(
            "the keyspace with ID {} no longer exists; see `holdfast restore`",
            keyspace.0
        ))),
    }
}
