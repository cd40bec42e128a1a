//! Releases the marks of one *holder*, such as a backup schedule, in all ranges (shards).
//!
//! Each backup sets a *mark* in every range, at its *cut*: the consistent state that it copies. The
//! range then retains all versions from that revision on, so that the next backup can be
//! incremental. Releasing the mark lets the range compact them.
//!
//! Ranges may split during the release, so progress is tracked by *span*, an interval of key
//! hashes. For example, `Records`, a copy of the cluster's metadata in range 0, lists range 7 with
//! the hashes 0..100. Range 7 releases its marks, but responds that it owns only 0..50. A new range
//! has inherited the marks of 50..100, and gets the request once range 0 lists it.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_gateway::api::ApiError;
use holdfast_kv::Outcome;
use holdfast_kv::command::ReleaseMarks;
use holdfast_model::{RangeId, Span};
use holdfast_runtime::{Deadline, join_limited, sleep};
use holdfast_wire::v1;

use super::BackupSchedules;
use crate::system_range::POLL;
use crate::system_range::layout::Records;

/// Number of concurrent release requests. More are sent if some ranges do not respond.
const CONCURRENT_RELEASES: usize = 64;

/// The spans whose marks are not released yet: the end of each, by keyspace and start.
type Unreleased = BTreeMap<(u64, u64), u64>;

impl BackupSchedules {
    /// Releases marks in every range of the keyspaces. Without names, that includes suspended
    /// keyspaces (those that reject all clients), which may have been marked before a restore gave
    /// their name to another keyspace. The new range of a split inherits the marks, so this waits
    /// until range 0 lists (*publishes*) it.
    ///
    /// # Errors
    /// The first error of a range. The other ranges have released their marks nevertheless.
    pub(crate) async fn release_marks(
        &self,
        request: &v1::ReleaseMarksRequest,
        deadline: Deadline,
    ) -> Result<(), ApiError> {
        assert!(!request.holder.is_empty(), "an empty holder would release all marks");
        // A client that can send commands to any range.
        let store = self.context.system_range.store()?;
        let mut records = self.current_records(deadline).await?;
        let release = ReleaseMarks {
            holder: request.holder.clone().into(),
            // The marks of this cut are kept; 0 keeps none.
            retain_cut: request.retain_cut_id,
        };
        let mut left = spans_of(&records, &request.keyspaces)?;
        let mut failure = None;
        loop {
            let mut releases = Vec::new();
            for (range, keyspace, wanted) in take_published(&mut left, &records) {
                let released = store.command_range(range, release.clone().into(), deadline);
                releases.push(async move { (keyspace, wanted, released.await) });
            }
            let released =
                join_limited(releases.into_iter(), CONCURRENT_RELEASES, |now| now * 2).await;
            for (keyspace, wanted, outcome) in released {
                // `Marked` is also the outcome of a release, and has the range's current span.
                match outcome {
                    Ok(Outcome::Marked { span, .. }) if !span.covers(wanted) => {
                        // The range has split, so the rest of the span belongs to a new range.
                        left.insert((keyspace, span.end), wanted.end);
                    }
                    outcome => failure = failure.or(outcome.err()),
                }
            }
            if left.is_empty() {
                return failure.map_or(Ok(()), Err);
            }
            if deadline.remaining() <= POLL {
                let text = "a range that has the marks is still being split";
                return Err(failure.unwrap_or_else(|| ApiError::NotReady(text.into())));
            }
            sleep(POLL).await;
            records = self.context.system_range.load();
        }
    }
}

/// Removes the spans at which a published range starts, and returns each with that range and its
/// keyspace.
fn take_published(left: &mut Unreleased, records: &Records) -> Vec<(RangeId, u64, Span)> {
    let ranges = records.ranges.values().filter_map(|record| record.value.range.as_ref());
    let taken = ranges.filter_map(|range| {
        let end = left.remove(&(range.keyspace_id, range.start))?;
        Some((RangeId(range.id), range.keyspace_id, Span { start: range.start, end }))
    });
    taken.collect()
}

/// Returns the spans of the keyspaces with these `names`, or of all, except that of range 0.
fn spans_of(records: &Records, names: &[String]) -> Result<Unreleased, ApiError> {
    let id_of = |name: &String| {
        let record = &records.keyspaces.get(name)?.value;
        let keyspace = record.keyspace.as_ref().filter(|_| !record.creating && !record.dropping)?;
        Some(keyspace.id)
    };
    let known = |name: &String| id_of(name).ok_or_else(|| ApiError::UnknownKeyspace(name.clone()));
    let keyspaces: BTreeSet<u64> = if names.is_empty() {
        records.keyspaces.keys().filter_map(id_of).collect()
    } else {
        names.iter().map(known).collect::<Result<_, _>>()?
    };
    let ranges = records.ranges.values().filter_map(|record| record.value.range.as_ref());
    let ranges = ranges.filter(|range| range.id != 0 && keyspaces.contains(&range.keyspace_id));
    Ok(ranges.map(|range| ((range.keyspace_id, range.start), range.end)).collect())
}
