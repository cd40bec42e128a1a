//! Releases the marks that cuts have kept for a holder.

use std::collections::BTreeSet;

use holdfast_gateway::api::ApiError;
use holdfast_kv::command::ReleaseMarks;
use holdfast_model::RangeId;
use holdfast_runtime::{Deadline, few_at_once};
use holdfast_wire::v1;

use super::BackupSchedules;
use crate::system_range::layout::Records;

/// Number of ranges that are asked at once, unless some do not respond.
const RELEASES_AT_ONCE: usize = 64;

impl BackupSchedules {
    /// Releases marks in every range of the keyspaces. Without names, that includes suspended
    /// keyspaces, which may have been marked before they were replaced.
    ///
    /// # Errors
    /// The first error of a range. The other ranges have released their marks nevertheless.
    pub(crate) async fn release_marks(
        &self,
        request: &v1::ReleaseMarksRequest,
        deadline: Deadline,
    ) -> Result<(), ApiError> {
        assert!(!request.holder.is_empty(), "an empty holder would release all marks");
        let store = self.system_range.store()?;
        let records = self.current_records(deadline).await?;
        let release = ReleaseMarks {
            holder: request.holder.clone().into(),
            retain_cut: request.retain_cut_id,
        };
        let mut releases = Vec::new();
        for range in ranges_of(&records, &request.keyspaces)? {
            releases.push(store.command_range(range, release.clone().into(), deadline));
        }
        let released = few_at_once(releases.into_iter(), RELEASES_AT_ONCE, |now| now * 2).await;
        released.into_iter().try_for_each(|outcome| outcome.map(drop))
    }
}

/// Returns the ranges of the keyspaces with these `names`, or of all, except range 0.
fn ranges_of(records: &Records, names: &[String]) -> Result<Vec<RangeId>, ApiError> {
    let id_of = |name: &String| {
        let record = &records.keyspaces.get(name)?.value;
        let keyspace = record.keyspace.as_ref().filter(|_| !record.creating && !record.dropping)?;
        Some(keyspace.id)
    };
    let known = |name: &String| id_of(name).ok_or_else(|| ApiError::UnknownKeyspace(name.clone()));
    let keyspaces: BTreeSet<u64> = match names.is_empty() {
        true => records.keyspaces.keys().filter_map(id_of).collect(),
        false => names.iter().map(known).collect::<Result<_, _>>()?,
    };
    let ranges = records.ranges.values().filter_map(|record| record.value.range.as_ref());
    let ranges = ranges.filter(|range| range.id != 0 && keyspaces.contains(&range.keyspace_id));
    Ok(ranges.map(|range| RangeId(range.id)).collect())
}
