//! Imports a backed-up keyspace into ranges (shards) that reject clients meanwhile, and verifies
//! them.
//!
//! The backup is divided into *spans*, intervals of key hashes, which need not match those of the
//! target ranges. To read all data only once, overlapping spans and ranges form a *group*. For
//! example, the backup has 0..50 and 50..100, and the ranges own 0..25, 25..50 and 50..100. The
//! first span and the first two ranges are one group, and the rest is another. Groups share
//! nothing, and are filled concurrently:
//!
//! 1. *Probe* each range for its *cursor*, the stored position of the import, so that an
//!    interrupted restore continues there. Its `Stage` is leases, then keys, then etcd's users.
//! 2. Read the group's spans in order from the `Snapshot`, the backed-up keyspace. That merges its
//!    *layers*: a full backup and the increments after it.
//! 3. Pass each record to the `Batcher` of its range, which builds batches for a sender to import.
//!
//! Finally each range's data is compared with the *digest* in its cursor, a count and hash of the
//! imported records.

use futures_util::future::{try_join, try_join_all};
use futures_util::{StreamExt, TryStreamExt, stream};
use holdfast_model::{LeaseId, Span};
use holdfast_wire::v1::KeyVersion;
use tokio::sync::Semaphore;

use super::cursor::{Cursor, RestoreId, Stage};
use super::import::{BatchLimits, Batcher, QUEUED_BYTES_MAX, TtlOrigin, pipeline};
use super::target::{RangeClient, TargetRange};
use super::{Observer, Step};
use crate::merge::{self, MERGES_MAX, MemoryBudget, overlap};
use crate::snapshot::detached;
use crate::{Result, Snapshot};

/// The size of a batch, which keeps the entries of the Raft log small.
pub(super) const BATCH: BatchLimits = BatchLimits { records: 5_000, bytes: 1024 * 1024 };
/// The size of the batches that one group packs at a time.
const PACKING_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Maximum numbers of concurrent requests for a range's cursor, and of concurrent verifications.
const PROBES_IN_FLIGHT: usize = 16;
const READS_IN_FLIGHT: usize = 4;

/// The inputs for filling the ranges of one keyspace.
pub(super) struct Fill<'a> {
    /// The client for requests to the ranges.
    pub ranges: &'a dyn RangeClient,
    /// The keyspace as the backup has it.
    pub snapshot: &'a Snapshot,
    pub restore: RestoreId,
    /// Whether TTLs count from the import, and not from the time that was backed up.
    pub shift_ttls: bool,
    pub batch: BatchLimits,
    /// The name of the keyspace for the observer.
    pub name: &'a str,
    pub observer: &'a dyn Observer,
}

/// The numbers of keys of a complete import, by all processes that have worked on it.
#[derive(Clone, Copy, Debug)]
pub(super) struct FillCounts {
    pub keys: u64,
    /// Those that were not imported, because their lease ended before a backup could list it.
    pub left_out: u64,
}

/// The memory that all groups share.
struct Budget {
    merges: MemoryBudget,
    /// One permit for each byte of the batches that are queued or in flight.
    queues: Semaphore,
}

#[derive(Debug, Default, PartialEq, Eq)]
struct FillGroup {
    /// The spans of the backup.
    sources: Vec<Span>,
    /// The ranges of the cluster that they overlap.
    targets: Vec<TargetRange>,
}

impl Fill<'_> {
    /// Continues at the cursors of `targets`, which are sorted. Returns once all are verified.
    pub async fn run(&self, targets: &[TargetRange]) -> Result<FillCounts> {
        let groups = groups(&self.snapshot.sources(), targets);
        let sources = groups.iter().flat_map(|group| &group.sources);
        let versions = sources.map(|span| merge::versions(self.snapshot.layers(), *span)).sum();
        self.observer.step(self.name, Step::Import(versions));
        let merges = MemoryBudget::new(merge::RESTORE_MEMORY_BYTES);
        let budget = Budget { merges, queues: Semaphore::new(QUEUED_BYTES_MAX) };
        // A key can have a lease of any span.
        let (mut all, mut leases) = (self.snapshot.leases(Span::ALL), Vec::new());
        while let Some(lease) = all.next().await? {
            leases.push(lease.id);
        }
        let mut imports = Vec::new();
        for group in &groups {
            imports.push(self.import(group, &leases, &budget));
        }
        let imported: Vec<Vec<(TargetRange, Cursor)>> =
            stream::iter(imports).buffer_unordered(MERGES_MAX).try_collect().await?;
        let keys = imported.iter().flatten().map(|(_, cursor)| cursor.digest.entries).sum();
        let left_out = imported.iter().flatten().map(|(_, cursor)| cursor.left_out).sum();
        self.observer.step(self.name, Step::Verify(keys));
        let mut checks = Vec::new();
        for (target, cursor) in imported.into_iter().flatten() {
            checks.push(target.verify(self.ranges, cursor, self.observer));
        }
        stream::iter(checks).buffer_unordered(READS_IN_FLIGHT).try_collect::<()>().await?;
        Ok(FillCounts { keys, left_out })
    }

    /// Imports what the ranges of a group lack, and returns their cursors. `leases` has the sorted
    /// IDs of all leases of the keyspace.
    async fn import(
        &self,
        group: &FillGroup,
        leases: &[u64],
        budget: &Budget,
    ) -> Result<Vec<(TargetRange, Cursor)>> {
        let mut probes = Vec::new();
        for target in &group.targets {
            probes.push(target.probe(self.ranges));
        }
        let states: Vec<_> = stream::iter(probes).buffered(PROBES_IN_FLIGHT).try_collect().await?;
        let bytes = self.batch.bytes.min(PACKING_BYTES_MAX / group.targets.len());
        let limits = BatchLimits { bytes, ..self.batch };
        let origin = if self.shift_ttls {
            TtlOrigin::Import
        } else {
            // TTLs count from the *cut*, the instant whose state the backup has.
            TtlOrigin::Cut(self.snapshot.wall_ms())
        };
        let mut batchers = Vec::new();
        let mut senders = Vec::new();
        for (target, state) in group.targets.iter().zip(states) {
            let cursor = target.cursor(&state, self.restore)?;
            let (batcher, sender) = pipeline(*target, (state, cursor), limits, &budget.queues);
            batchers.push(batcher);
            senders.push(sender.run(self.ranges, origin));
        }
        let packing = self.pack(&group.sources, leases, batchers, &budget.merges);
        Ok(try_join(packing, try_join_all(senders)).await?.0)
    }

    /// Reads the leases, keys and etcd users of `sources`, and passes each to the [`Batcher`] that
    /// builds the batches of its range.
    async fn pack(
        &self,
        sources: &[Span],
        leases: &[u64],
        mut batchers: Vec<Batcher<'_>>,
        memory: &MemoryBudget,
    ) -> Result<Vec<(TargetRange, Cursor)>> {
        if batchers.iter().any(|batcher| batcher.cursor.stage <= Stage::Keys) {
            self.pack_leases(sources, &mut batchers).await?;
        }
        for source in sources {
            let mut unread = merge::versions(self.snapshot.layers(), *source);
            if !batchers.iter().all(|batcher| batcher.cursor.is_past(Stage::Keys, source.start)) {
                let _memory = memory.reserve(self.snapshot.layers(), *source).await;
                unread -= self.pack_keys(*source, leases, &mut batchers).await?;
            }
            self.observer.advanced(unread);
        }
        // Only an etcd keyspace has users, and it has a single range.
        if let [batcher] = batchers.as_mut_slice() {
            let mut records = self.snapshot.auth();
            while let Some(record) = records.next().await? {
                batcher.auth(record).await;
            }
            batcher.flush().await;
        }
        let mut cursors = Vec::new();
        for batcher in batchers {
            cursors.push((batcher.target, batcher.finish().await));
        }
        Ok(cursors)
    }

    async fn pack_leases(&self, sources: &[Span], batchers: &mut [Batcher<'_>]) -> Result<()> {
        let (Some(first), Some(last)) = (sources.first(), sources.last()) else {
            return Ok(());
        };
        let mut leases = self.snapshot.leases(Span { start: first.start, end: last.end });
        while let Some(lease) = leases.next().await? {
            if let Some(owner) = owner(batchers, LeaseId(lease.id).position()) {
                batchers[owner].lease(lease).await;
            }
        }
        for batcher in batchers {
            batcher.flush().await;
        }
        Ok(())
    }

    /// Returns the number of versions that it has reported to the observer.
    async fn pack_keys(
        &self,
        source: Span,
        leases: &[u64],
        batchers: &mut [Batcher<'_>],
    ) -> Result<u64> {
        let mut merge = self.snapshot.merge(source).await?;
        let mut reported = 0;
        loop {
            let lacks = |key: &[u8], position| {
                let owner = owner(batchers, position).map(|owner| &batchers[owner]);
                owner.is_some_and(|batcher| !batcher.cursor.covers(Stage::Keys, source.start, key))
            };
            let Some(merged) = merge.next(lacks).await? else { break };
            let progress = merge.take_progress();
            reported += progress;
            self.observer.advanced(progress);
            let left_ms = self.snapshot.time_left_ms(&merged);
            let lease = merged.version.lease_id;
            if left_ms == Some(0) {
                continue;
            }
            let owner = owner(batchers, merged.position).expect("the key was wanted");
            let batcher = &mut batchers[owner];
            if lease != 0 && leases.binary_search(&lease).is_err() {
                batcher.left_out += 1;
                continue;
            }
            let version = KeyVersion { expires_at_ms: left_ms.unwrap_or(0), ..merged.version };
            batcher.key(source.start, detached(version)).await;
        }
        for batcher in batchers {
            batcher.flush().await;
        }
        Ok(reported)
    }
}

/// Returns the index of the batcher whose range owns `position`.
fn owner(batchers: &[Batcher<'_>], position: u64) -> Option<usize> {
    let after = batchers.partition_point(|batcher| batcher.target.span.start <= position);
    after.checked_sub(1).filter(|index| batchers[*index].target.span.contains(position))
}

/// Divides sorted `targets`, and the `sources` that they overlap, into groups.
fn groups(sources: &[Span], targets: &[TargetRange]) -> Vec<FillGroup> {
    let mut groups: Vec<FillGroup> = Vec::new();
    for target in targets {
        let overlaps = |source: &&Span| overlap(**source, target.span).is_some();
        let mut own = sources.iter().filter(overlaps).peekable();
        let last = groups.last().and_then(|group| group.sources.last());
        if own.next_if(|first| Some(*first) == last).is_none() {
            groups.push(FillGroup::default());
        }
        let group = groups.last_mut().expect("there is a group");
        group.sources.extend(own);
        group.targets.push(*target);
    }
    groups
}
