//! Merges a base backup and its increments into the state of a keyspace at one point in time.
//!
//! Each backup is a *layer*. It has one *run*, a sorted sequence of versions, for each *span* (the
//! arc of the hash ring that a range owns). A *cut* gives the revision to restore for each span.
//! For example, if the base has revision 3 of a key and an increment has 7 and 9, a cut at revision
//! 8 yields the version of revision 7.
//!
//! Each run is read once, one *frame* (a block of about 256 KiB of records) at a time. A large
//! value is loaded only when the merge reaches its key, so the memory of a merge depends on the
//! number of runs and not on the size of the values.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use holdfast_model::limits::VALUE_BYTES_MAX;
use holdfast_model::{Span, position};
use holdfast_wire::v1::{KeyVersion, SavedLease};
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::catalog::Layer;
use crate::format::{FRAME_BYTES, INCREMENTS_MAX, Run, RunReader, SpanBackup, SpanPoint};
use crate::{Error, Result};

/// Maximum number of concurrent merges, if the [`MemoryBudget`] allows them.
pub(crate) const MERGES_MAX: usize = 4;
/// The total size of the frames that one merge holds for a base with the most increments allowed.
pub(crate) const FRAMES_BYTES_MAX: usize = (INCREMENTS_MAX as usize + 1) * FRAME_BYTES;
/// The read-ahead of one merge, which its runs share in proportion to their sizes.
const READ_AHEAD_BYTES: usize = 4 * 1024 * 1024;
/// Minimum read-ahead of a run. With it, most small runs take one request.
const READ_AHEAD_BYTES_MIN: usize = 8 * 1024;
/// The memory of all merges of a restore.
pub(crate) const RESTORE_MEMORY_BYTES: usize = 160 * 1024 * 1024;
/// The memory of all merges of a verification, which a schedule runs while it creates backups.
pub(crate) const VERIFY_MEMORY_BYTES: usize = 64 * 1024 * 1024;
/// The number of runs whose first frames are requested at a time.
const OPENS_IN_FLIGHT: usize = 16;
/// The number of keys after which a merge yields to other tasks.
const YIELD_KEYS: u64 = 1_024;

/// The memory that concurrent merges share. A merge that needs more than all of it runs alone.
pub(crate) struct MemoryBudget {
    free: Semaphore,
    bytes: usize,
}

impl MemoryBudget {
    pub fn new(bytes: usize) -> Self {
        Self { free: Semaphore::new(bytes), bytes }
    }

    /// Waits until `span` can be merged.
    pub async fn reserve(&self, layers: &[Layer], span: Span) -> SemaphorePermit<'_> {
        let largest = runs(layers, span).map(|(_, _, run)| run.versions.bytes).max();
        // A value is in memory as it is stored and as it is decoded. A buffer can keep twice its
        // read-ahead alive.
        let extra = 2 * at_most(largest.unwrap_or(0), VALUE_BYTES_MAX) + 2 * READ_AHEAD_BYTES;
        let bytes = (frames_bytes(layers, span) + extra).min(self.bytes);
        self.free.acquire_many(bytes as u32).await.expect("it is never closed")
    }
}

/// The keys of one span at one cut, in order.
pub(crate) struct Merge<'a> {
    span: Span,
    prefix: &'a [u8],
    /// The cut: the revision to restore for each span, in ring order.
    points: &'a [SpanPoint],
    /// By layer, oldest first.
    inputs: Vec<Input<'a>>,
    /// The next key of each input that has one, with the index of the input. The top is the lowest
    /// key, in the newest input.
    heads: BinaryHeap<(Reverse<Bytes>, usize)>,
    checks_all_values: bool,
    /// The number of keys so far.
    keys: u64,
    /// The number of versions that were read since the last progress report.
    versions: u64,
}

/// The newest version of a key at a cut.
pub(crate) struct Merged {
    /// It shares the memory of a frame.
    pub version: KeyVersion,
    /// The hash of the key, which is its position on the ring.
    pub position: u64,
    /// The revision and clock of the cut at that position on the ring.
    pub point: SpanPoint,
}

struct Input<'a> {
    reader: RunReader<KeyVersion>,
    layer: &'a Layer,
    /// Whether the run is of the last layer, the only one with versions after the cut.
    is_last: bool,
}

impl<'a> Merge<'a> {
    /// Opens the runs of `layers` that overlap `span`. `points` are the cut.
    pub async fn open(
        layers: &'a [Layer],
        points: &'a [SpanPoint],
        span: Span,
        prefix: &'a [u8],
    ) -> Result<Self> {
        let total: u64 = runs(layers, span).map(|(_, _, run)| stored_bytes(&run.versions)).sum();
        let mut opening = Vec::new();
        for (index, layer, run) in runs(layers, span) {
            let share = u128::from(stored_bytes(&run.versions)) * READ_AHEAD_BYTES as u128;
            let share = (share / u128::from(total.max(1))) as usize;
            let reader = layer.objects.versions(run, share.max(READ_AHEAD_BYTES_MIN));
            opening.push(Input { reader, layer, is_last: index + 1 == layers.len() }.opened());
        }
        let inputs: Vec<Input<'a>> =
            stream::iter(opening).buffered(OPENS_IN_FLIGHT).try_collect().await?;
        let heads = inputs.iter().enumerate().filter_map(|(index, input)| {
            input.reader.head().map(|head| (Reverse(head.key.clone()), index))
        });
        let heads = heads.collect();
        let checks_all_values = false;
        Ok(Self { span, prefix, points, inputs, heads, checks_all_values, keys: 0, versions: 0 })
    }

    /// Makes the merge also read the large values that it does not need.
    pub fn check_all_values(&mut self) {
        self.checks_all_values = true;
    }

    /// Returns the number of versions that were read since the last call.
    pub fn take_progress(&mut self) -> u64 {
        std::mem::take(&mut self.versions)
    }

    /// Returns the next key that exists at the cut, even if it has expired, and that `is_wanted`
    /// accepts with its position.
    pub async fn next(&mut self, is_wanted: impl Fn(&[u8], u64) -> bool) -> Result<Option<Merged>> {
        while let Some((Reverse(key), _)) = self.heads.peek() {
            let key = key.clone();
            let has_prefix = key.starts_with(self.prefix);
            if !has_prefix && key[..] > *self.prefix {
                break;
            }
            let position = position(&key);
            let is_wanted = has_prefix && self.span.contains(position) && is_wanted(&key, position);
            let after = self.points.partition_point(|point| point.span.start <= position);
            let point = *self.points.get(after.wrapping_sub(1)).expect("a cut covers the ring");
            let newest = self.consume(&key, is_wanted.then_some(point.revision)).await?;
            self.keys += 1;
            if self.keys.is_multiple_of(YIELD_KEYS) {
                holdfast_runtime::yield_now().await;
            }
            // Version 0 is a deletion.
            if let Some(version) = newest.filter(|version| version.version != 0) {
                return Ok(Some(Merged { version, position, point }));
            }
        }
        Ok(None)
    }

    /// Consumes `key` in all runs, and returns its newest version up to `upto`, if that is set.
    async fn consume(&mut self, key: &Bytes, upto: Option<u64>) -> Result<Option<KeyVersion>> {
        let mut newest = None;
        while self.heads.peek().is_some_and(|(Reverse(head), _)| head == key) {
            let (_, index) = self.heads.pop().expect("there is a head");
            let input = &mut self.inputs[index];
            let bound = if input.is_last { upto } else { upto.and(Some(u64::MAX)) };
            // Older runs are irrelevant once a newer one has supplied the version.
            let bound = bound.filter(|_| newest.is_none());
            let mut previous = None;
            while let Some(head) = input.reader.peek().await? {
                let revision = head.revision;
                if head.key > *key {
                    self.heads.push((Reverse(head.key.clone()), index));
                    break;
                }
                if head.key < *key || previous >= Some(revision) {
                    return Err(out_of_order(input.layer));
                }
                previous = Some(revision);
                self.versions += 1;
                if bound.is_some_and(|bound| revision <= bound) {
                    drop(newest.take());
                    newest = input.reader.next().await?;
                } else if self.checks_all_values {
                    input.reader.next().await?;
                } else {
                    input.reader.skip();
                }
            }
        }
        Ok(newest)
    }
}

impl Input<'_> {
    async fn opened(mut self) -> Result<Self> {
        self.reader.peek().await?;
        Ok(self)
    }
}

/// Merges the leases of several layers by ID, from their runs that overlap one span.
pub(crate) struct LeaseMerge<'a> {
    /// For each layer, the remaining runs in reverse order.
    layers: Vec<(&'a Layer, Vec<RunReader<SavedLease>>)>,
    previous: u64,
}

impl<'a> LeaseMerge<'a> {
    pub fn new(layers: &'a [Layer], span: Span) -> Self {
        let readers = |layer: &'a Layer| {
            let runs = overlapping(layer, span).iter().rev();
            (layer, runs.map(|run| layer.objects.leases(run, FRAME_BYTES)).collect())
        };
        Self { layers: layers.iter().map(readers).collect(), previous: 0 }
    }

    /// Returns the next lease, as the newest layer has it.
    pub async fn next(&mut self) -> Result<Option<SavedLease>> {
        let mut lowest: Option<SavedLease> = None;
        for (layer, readers) in &mut self.layers {
            while let Some(reader) = readers.last_mut() {
                let Some(lease) = reader.peek().await? else {
                    readers.pop();
                    continue;
                };
                if lease.id < self.previous {
                    return Err(out_of_order(layer));
                }
                if lease.id == self.previous {
                    reader.skip();
                    continue;
                }
                if lowest.as_ref().is_none_or(|lowest| lease.id <= lowest.id) {
                    lowest = Some(lease.clone());
                }
                break;
            }
        }
        self.previous = lowest.as_ref().map_or(self.previous, |lease| lease.id);
        Ok(lowest)
    }
}

/// Returns the part of the ring that two spans share.
pub(crate) fn overlap(a: Span, b: Span) -> Option<Span> {
    // An end of 0 stands for the top of the ring.
    let end = a.end.wrapping_sub(1).min(b.end.wrapping_sub(1)).wrapping_add(1);
    Span::new(a.start.max(b.start), end)
}

/// Returns the spans of `layer` that overlap `span`. Cost: two binary searches.
pub(crate) fn overlapping(layer: &Layer, span: Span) -> &[SpanBackup] {
    let up_to = |position: u64| layer.spans.partition_point(|run| run.start <= position);
    &layer.spans[up_to(span.start).saturating_sub(1)..up_to(span.end.wrapping_sub(1))]
}

/// Returns the number of versions that a merge of `span` reads.
pub(crate) fn versions(layers: &[Layer], span: Span) -> u64 {
    runs(layers, span).map(|(_, _, run)| run.versions.records).sum()
}

/// Returns the size of the frames that a merge of `span` holds.
pub(crate) fn frames_bytes(layers: &[Layer], span: Span) -> usize {
    runs(layers, span).map(|(_, _, run)| at_most(run.versions.bytes, FRAME_BYTES)).sum()
}

/// Returns the size of a run in the store.
pub(crate) fn stored_bytes(run: &Run) -> u64 {
    run.extents.iter().map(|extent| extent.bytes).sum()
}

/// Returns the error for a run whose records do not ascend.
pub(crate) fn out_of_order(layer: &Layer) -> Error {
    Error::corrupt(format!("backup {}", layer.backup), "the records of a run are out of order")
}

/// Returns the spans with versions that overlap `span`, each with its layer and the index of that.
fn runs(layers: &[Layer], span: Span) -> impl Iterator<Item = (usize, &Layer, &SpanBackup)> {
    layers.iter().enumerate().flat_map(move |(index, layer)| {
        let runs = overlapping(layer, span).iter();
        runs.filter(|run| run.versions.records > 0).map(move |run| (index, layer, run))
    })
}

fn at_most(bytes: u64, bytes_max: usize) -> usize {
    bytes.min(bytes_max as u64) as usize
}
