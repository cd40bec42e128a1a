//! The status of splits on this node: the list for operators, the reasons to wait, and statistics.
//!
//! A split is *requested* by an operator, *planned* once its new range (the child) has an ID, and
//! *published* once the cluster map has both halves. It is *void* if it can never be applied,
//! because the range's members have changed first.
//!
//! A range is a shard, and `HostedReplica` is its replica on this node. The range that splits is
//! the *parent*, and its *epoch* increases when it does. The *planner* of splits runs on the leader
//! of range 0, which stores the cluster's metadata.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use holdfast_env::lock::Mutex;
use holdfast_model::{RangeEpoch, RangeId};
use holdfast_placement::split::SplitWait;
use holdfast_replica::HostedReplica;
use holdfast_wire::system::v1::SplitRecord;
use holdfast_wire::system::v1::split_record::Cause;
use holdfast_wire::v1;

use crate::shared::Context;
use crate::system_range::layout::Records;

/// Statistics of splits on one node. Each split counts on one node only.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SplitStats {
    /// Ranges led here whose split was requested and has not begun.
    pub requested: u64,
    /// Ranges led here whose split has begun and is not published.
    pub planned: u64,
    /// Ranges led here whose split cannot continue. The leader of range 0 adds all whose split
    /// cannot begin.
    pub waiting: u64,
    /// Splits that this node has published since its start.
    pub published_total: u64,
    /// Planned splits that this node has found void since its start.
    pub void_total: u64,
}

/// The splits in progress, and the reasons why others wait.
pub struct SplitStatus {
    /// The node's copies of range 0 (`system_range`) and of the cluster map, and its replicas
    /// (`registry`).
    context: Arc<Context>,
    /// The reasons of the planner; empty on other nodes.
    waiting: Mutex<BTreeMap<RangeId, SplitWait>>,
    /// The errors of planned splits whose steps keep failing here, by parent.
    failing: Mutex<BTreeMap<RangeId, String>>,
    /// The time at which a parent here was first seen to have split, by parent and child.
    applied: Mutex<BTreeMap<(RangeId, RangeId), Duration>>,
    published: AtomicU64,
    void: AtomicU64,
}

impl SplitStatus {
    pub(crate) fn new(context: &Arc<Context>) -> Self {
        Self {
            context: context.clone(),
            waiting: Mutex::default(),
            failing: Mutex::default(),
            applied: Mutex::default(),
            published: AtomicU64::new(0),
            void: AtomicU64::new(0),
        }
    }

    /// Returns the statistics of splits. Cost: a pass over the records of all splits.
    pub fn figures(&self) -> SplitStats {
        let (records, hosted) = (self.context.system_range.load(), self.context.registry.hosted());
        let is_led = |range: &RangeId| hosted.get(range).is_some_and(|hosted| hosted.leads());
        let led = records.splits.iter().filter(|(range, _)| is_led(range));
        let (planned, requested): (Vec<_>, Vec<_>) =
            led.partition(|(_, r)| r.value.child.is_some());
        let waiting = self.waiting.lock().len();
        SplitStats {
            requested: requested.len() as u64,
            planned: planned.len() as u64,
            waiting: (waiting + self.failing.lock().len()) as u64,
            published_total: self.published.load(Ordering::Relaxed),
            void_total: self.void.load(Ordering::Relaxed),
        }
    }

    /// Returns the requested and the planned splits.
    pub(crate) fn list(&self) -> Vec<v1::Split> {
        let records = self.context.system_range.load();
        records
            .splits
            .iter()
            .map(|(range, known)| describe(&records, *range, &known.value))
            .collect()
    }

    /// Returns the ranges whose split has to wait, each with its reason.
    pub(crate) fn waiting(&self) -> Vec<v1::RangeWait> {
        let planner = self.waiting.lock().clone().into_iter();
        let mut reasons: BTreeMap<_, _> =
            planner.map(|(id, wait)| (id, wait.to_string())).collect();
        reasons.extend(self.failing.lock().clone());
        let to_wait = |(range, reason): (RangeId, String)| v1::RangeWait {
            range_id: range.0,
            // Programs of version 0.3.0 recognize a split by these words.
            reason: format!("cannot split yet: {reason}"),
            is_split: Some(true),
        };
        reasons.into_iter().map(to_wait).collect()
    }

    /// Returns the child of `parent` if this replica has split and the map does not show that yet,
    /// with the time since that was first seen.
    pub(crate) fn unpublished_child(&self, parent: &HostedReplica) -> Option<(RangeId, Duration)> {
        let id = parent.group.range;
        let (child, epoch) = self.planned_child(id)?;
        if parent.range_config()?.epoch < epoch {
            return None;
        }
        let now = self.context.clock.monotonic();
        let since = *self.applied.lock().entry((id, child)).or_insert(now);
        Some((child, now.saturating_sub(since)))
    }

    /// Records when the parents on this node have split, so that their age is measured from then
    /// and not from the first status request.
    pub(super) fn note_applied(&self, records: &Records) {
        self.applied.lock().retain(|(parent, child), _| {
            self.planned_child(*parent).is_some_and(|(planned, _)| planned == *child)
        });
        let hosted = self.context.registry.hosted();
        for parent in records.planned_splits().filter_map(|(id, _)| hosted.get(&id)) {
            self.unpublished_child(parent);
        }
    }

    fn planned_child(&self, parent: RangeId) -> Option<(RangeId, RangeEpoch)> {
        self.context
            .map
            .peek()
            .ranges
            .get(&parent)?
            .child
            .as_ref()
            .map(|child| (child.id, child.epoch))
    }

    pub(super) fn set_waiting(&self, reasons: BTreeMap<RangeId, SplitWait>) {
        *self.waiting.lock() = reasons;
    }

    pub(super) fn set_failing(&self, problems: BTreeMap<RangeId, String>) {
        *self.failing.lock() = problems;
    }

    pub(super) fn count_published(&self) {
        self.published.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn count_void(&self) {
        self.void.fetch_add(1, Ordering::Relaxed);
    }
}

/// Returns the split of `range` for clients.
pub(super) fn describe(records: &Records, range: RangeId, record: &SplitRecord) -> v1::Split {
    let keyspace = records.published(range).and_then(|r| records.keyspace_with_id(r.keyspace_id));
    let cause = match record.cause() {
        Cause::Unspecified | Cause::Manual => "manual",
        Cause::Ranges => "ranges",
        Cause::Size => "size",
        Cause::Nodes => "nodes",
        Cause::Load => "load",
    };
    v1::Split {
        range_id: range.0,
        keyspace: keyspace.map(|(_, keyspace)| keyspace.name.clone()).unwrap_or_default(),
        epoch: record.epoch,
        child_range_id: record.child.as_ref().map_or(0, |child| child.id),
        cause: cause.into(),
        since_ms: record.since_ms,
    }
}
