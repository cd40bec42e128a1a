//! Records the *verdicts* of consistency checks: which replicas of a range (shard) differ from the
//! others, and which one is *distrusted*, that is, to be replaced.
//!
//! A *check* compares the data of a range's replicas at one log entry. The records are in the
//! system range (range 0), which stores the cluster's metadata, so they outlive the leader that
//! found the difference. Each later leader reports them, until a comparison finds the replicas
//! equal or the replica is gone. The planner of replica moves reads them to replace the distrusted
//! replica.
//!
//! A comparison can take hours, and its node can stall. So a verdict is recorded only if no other
//! verdict on the range was recorded since before the comparison began: see [`PriorVerdict`].

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use holdfast_gateway::api::ApiError;
use holdfast_kv::command::{Compare, TxnStep};
use holdfast_model::{RangeId, ReplicaId, millis};
use holdfast_placement::ReplacementBlocker;
use holdfast_runtime::Deadline;
use holdfast_wire::system::v1::{DivergenceRecord, ReplacementRecord};
use holdfast_wire::v1;
use prost::Message;

use crate::shared::Context;
use crate::system_range::layout::{self, Records, Versioned};
use crate::system_range::store::{
    ACCESS_TIMEOUT, at_revision, delete_step, exists, not_after, put_step,
};
use crate::system_range::transaction::revision_of;
use crate::versions::AGREEMENTS;

/// Periodic checks replace at most one replica in this time.
const REPLACEMENT_EVERY: Duration = Duration::from_secs(24 * 3600);

/// The verdict on a range that was recorded before a comparison began. It is about an earlier log
/// entry, so it is the only one that the comparison may replace or delete.
#[derive(Debug)]
pub(crate) struct PriorVerdict {
    range: RangeId,
    /// Absent if no difference was recorded.
    record: Option<Versioned<DivergenceRecord>>,
    /// The revision of range 0 at which that was so.
    as_of: u64,
}

/// Another verdict was recorded during a comparison. It may be the newer one, so nothing was
/// written: compare again.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Superseded;

impl PriorVerdict {
    /// Returns the prior verdict of a comparison that has not begun yet. `records` is this node's
    /// copy of range 0. If it lags, the verdict may be [`Superseded`] needlessly.
    pub(crate) fn of(records: &Records, range: RangeId) -> Self {
        Self { range, record: records.divergences.get(&range).cloned(), as_of: records.revision }
    }

    /// Returns the transaction conditions that hold while no other verdict was recorded.
    fn compares(&self) -> Vec<Compare> {
        let key = layout::divergence_key(self.range);
        let mut compares = vec![at_revision(key, revision_of(self.record.as_ref()))];
        if self.record.is_none() {
            // A verdict may have been written and deleted meanwhile. Each such deletion rewrites
            // the key `AGREEMENT`, so check that it is unchanged.
            compares.push(not_after(Bytes::from_static(layout::AGREEMENT), self.as_of));
        }
        compares
    }
}

/// Replicas of a range that were found to differ.
#[derive(Clone, Debug)]
pub(crate) struct Divergence {
    pub(crate) range: RangeId,
    /// The replicas that differ from most others; all of them if no majority agrees.
    pub(crate) replicas: BTreeSet<ReplicaId>,
    /// The others that were compared: a majority that agrees, or none.
    pub(crate) agreeing: BTreeSet<ReplicaId>,
    pub(crate) differences: Vec<v1::Difference>,
    /// The replica to replace, or the reason why none is.
    pub(crate) remedy: Result<ReplicaId, String>,
    /// The revision of the cluster-wide record of the last replacement, as read when the remedy was
    /// chosen. That record limits the rate of replacements.
    pub(crate) last_replacement: u64,
}

impl Divergence {
    /// Returns the replica that is no longer trusted. It is the one in the `known` record for as
    /// long as that one differs, since its replacement may have to wait.
    fn distrusted(&self, known: &DivergenceRecord) -> Result<ReplicaId, &str> {
        let known = ReplicaId(known.distrusted_replica_id);
        match self.replicas.contains(&known) {
            true => Ok(known),
            false => self.remedy.as_ref().copied().map_err(String::as_str),
        }
    }

    /// Describes what happens because of the difference.
    fn consequence(&self, distrusted: Result<ReplicaId, &str>) -> String {
        let replica = match distrusted {
            Ok(replica) => replica,
            Err(why) => return format!("no replica is replaced: {why}"),
        };
        let difference = self.differences.iter().find(|one| one.replica_id == replica.0);
        let node = difference.map_or(0, |difference| difference.node_id);
        format!("the replica on node {node} is being replaced")
    }

    /// Returns the conditions and the writes of the transaction that records this verdict, and its
    /// consequence as a text for operators.
    fn writes(&self, prior: &PriorVerdict, now_ms: u64) -> (Vec<Compare>, Vec<TxnStep>, String) {
        let known = &prior.record.clone().map(|record| record.value).unwrap_or_default();
        let distrusted = self.distrusted(known);
        let consequence = self.consequence(distrusted);
        let record = DivergenceRecord {
            replica_ids: self.replicas.iter().map(|replica| replica.0).collect(),
            sentence: sentence(&self.differences, &consequence),
            distrusted_replica_id: distrusted.map_or(0, |replica| replica.0),
            agreeing_replica_ids: self.agreeing.iter().map(|replica| replica.0).collect(),
        };
        let mut compares = prior.compares();
        // Nothing would ever delete the record of a range that was dropped meanwhile.
        compares.push(exists(layout::range_key(self.range)));
        let mut steps = vec![put_step(layout::divergence_key(self.range), record.encode_to_vec())];
        let is_new = record.distrusted_replica_id != known.distrusted_replica_id;
        if is_new && distrusted.is_ok() {
            // Two leaders that find a difference at the same time do not both replace a replica.
            let key = Bytes::from_static(layout::REPLACEMENT);
            let record = ReplacementRecord { replaced_at_ms: now_ms };
            compares.push(at_revision(key.clone(), self.last_replacement));
            steps.push(put_step(key, record.encode_to_vec()));
        }
        (compares, steps, consequence)
    }
}

/// Reads and writes the results of comparisons in range 0.
pub struct ConsistencyVerdicts {
    context: Arc<Context>,
}

impl ConsistencyVerdicts {
    pub(crate) fn new(context: &Arc<Context>) -> Self {
        Self { context: context.clone() }
    }

    /// Returns whether a replica was replaced within a day (true if that cannot be found out), and
    /// the revision of the record that says so.
    pub(crate) async fn has_replaced_lately(&self) -> (bool, u64) {
        let Ok((revision, last)) = self.last_replacement().await else { return (true, 0) };
        let last = last.map(|record| Duration::from_millis(record.replaced_at_ms));
        let since = last.map(|last| self.context.clock.wall().saturating_sub(last));
        (since.is_some_and(|since| since < REPLACEMENT_EVERY), revision)
    }

    /// Reads the record of the last replacement, with its revision.
    async fn last_replacement(&self) -> Result<(u64, Option<ReplacementRecord>), ApiError> {
        let key = Bytes::from_static(layout::REPLACEMENT);
        let stored =
            self.context.system_range.store()?.get(key, Deadline::after(ACCESS_TIMEOUT)).await?;
        let Some(entry) = stored else { return Ok((0, None)) };
        let record = ReplacementRecord::decode(entry.value);
        let record = record.map_err(|error| ApiError::Internal(error.to_string()))?;
        Ok((entry.revision.0, Some(record)))
    }

    /// Records a difference for `cluster status`, and for the planner if a replica is to be
    /// replaced. This continues if the caller is cancelled. Returns the consequence, for operators.
    pub(crate) async fn report_difference(
        self: &Arc<Self>,
        divergence: Divergence,
        prior: PriorVerdict,
    ) -> Result<String, Superseded> {
        let verdicts = self.clone();
        let work = async move { verdicts.record_difference(divergence, &prior).await };
        let unknown = |_| {
            Ok("it is unknown whether a replica will be replaced: the node is stopping".to_owned())
        };
        holdfast_runtime::spawn(work).await.unwrap_or_else(unknown)
    }

    /// Records a difference whose remedy is not chosen yet, unless the range has a record already.
    /// The text in place of the remedy must identify the comparison: `prior` advances only to a
    /// record with that text, so the final verdict replaces no other.
    pub(crate) async fn report_preliminary(
        &self,
        divergence: Divergence,
        prior: &mut PriorVerdict,
    ) {
        if prior.record.is_some() {
            return;
        }
        let Ok(consequence) = self.record_difference(divergence, prior).await else { return };
        let deadline = Deadline::after(ACCESS_TIMEOUT);
        let Ok(records) = self.context.system_range.current_records(true, deadline).await else {
            return;
        };
        let current = PriorVerdict::of(&records, prior.range);
        if current.record.as_ref().is_some_and(|one| one.value.sentence.ends_with(&consequence)) {
            *prior = current;
        }
    }

    async fn record_difference(
        &self,
        mut divergence: Divergence,
        prior: &PriorVerdict,
    ) -> Result<String, Superseded> {
        let mut written = self.write_difference(&divergence, prior).await;
        if matches!(written, Ok(None)) {
            // The leader of another range may have found a difference at the same time.
            divergence.remedy = Err(ReplacementBlocker::RateLimited.to_string());
            written = self.write_difference(&divergence, prior).await;
        }
        let consequence = match written {
            Ok(consequence) => consequence,
            Err(error) if error.is_unknown() => {
                Some(format!("it is unknown whether a replica will be replaced: {error}"))
            }
            Err(error) => Some(format!("no replica is replaced: {error}")),
        };
        let superseded =
            "this result was not recorded because the range's metadata changed during the check";
        let sentence =
            sentence(&divergence.differences, consequence.as_deref().unwrap_or(superseded));
        tracing::error!(range = %divergence.range, sentence, "replicas of a range differ");
        consequence.ok_or(Superseded)
    }

    /// Returns what happens, in a sentence; `None` if nothing was written because a record has
    /// changed.
    async fn write_difference(
        &self,
        divergence: &Divergence,
        prior: &PriorVerdict,
    ) -> Result<Option<String>, ApiError> {
        let now_ms = millis(self.context.clock.wall());
        let (compares, steps, consequence) = divergence.writes(prior, now_ms);
        let deadline = Deadline::after(ACCESS_TIMEOUT);
        let is_written =
            self.context.system_range.store()?.transact(compares, steps, deadline).await?;
        Ok(is_written.then_some(consequence))
    }

    /// Deletes the record of a difference that has gone.
    pub(crate) async fn forget_difference(&self, prior: &PriorVerdict) -> Result<(), Superseded> {
        let range = prior.range;
        if prior.record.is_none() {
            let is_recorded = self.context.system_range.peek().divergences.contains_key(&range);
            return if is_recorded { Err(Superseded) } else { Ok(()) };
        }
        let mut steps = vec![delete_step(layout::divergence_key(range))];
        if self.context.versions.common() >= AGREEMENTS {
            steps.push(put_step(Bytes::from_static(layout::AGREEMENT), Vec::new()));
        }
        let deadline = Deadline::after(ACCESS_TIMEOUT);
        let deleted = async {
            self.context.system_range.store()?.transact(prior.compares(), steps, deadline).await
        };
        match deleted.await {
            Ok(true) => {}
            Ok(false) => return Err(Superseded),
            Err(error) => tracing::warn!(
                %range,
                %error,
                "the replicas of the range match again but are still reported as different; the \
                 next check will correct this"
            ),
        }
        Ok(())
    }

    /// Returns a sentence for each range led here whose replicas differ.
    pub fn divergent_ranges(&self) -> Vec<String> {
        let records = self.context.system_range.peek();
        let hosted = self.context.registry.hosted();
        let leading = records.divergences.iter().filter_map(|(range, record)| {
            let hosted = hosted.get(range).filter(|hosted| hosted.leads())?;
            let members = hosted.replica.membership().members;
            let mut differing = record.value.replica_ids.iter().copied().map(ReplicaId);
            let is_there = differing.any(|replica| members.contains_key(&replica));
            is_there.then(|| format!("range {}: {}", range.0, record.value.sentence))
        });
        leading.collect()
    }
}

/// Describes what differs, and what happens because of it.
fn sentence(differences: &[v1::Difference], consequence: &str) -> String {
    let difference = |difference: &v1::Difference| {
        let v1::Difference { node_id, parts, .. } = difference;
        match parts.is_empty() {
            true => format!("the replica on node {node_id} differs"),
            false => format!("the replica on node {node_id} differs in {}", parts.join(", ")),
        }
    };
    let differences: Vec<String> = differences.iter().map(difference).collect();
    format!("{}; {consequence}", differences.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn difference(node_id: u64, parts: &[&str]) -> v1::Difference {
        let parts = parts.iter().map(ToString::to_string).collect();
        v1::Difference { replica_id: 1_000 + node_id, node_id, parts, ..<_>::default() }
    }

    /// Returns that the replica on a node differs, found after the replacement at revision 7.
    fn divergence(node: u64, remedy: Result<u64, &str>) -> Divergence {
        Divergence {
            range: RangeId(4),
            replicas: [ReplicaId(1_000 + node)].into(),
            agreeing: BTreeSet::new(),
            differences: vec![difference(node, &[])],
            remedy: remedy.map(ReplicaId).map_err(str::to_owned),
            last_replacement: 7,
        }
    }

    fn prior(value: &DivergenceRecord) -> PriorVerdict {
        let record = Some(Versioned { value: value.clone(), revision: 5 });
        PriorVerdict { range: RangeId(4), record, as_of: 9 }
    }

    #[test]
    fn a_replica_stays_distrusted_until_it_is_found_equal() {
        let new = DivergenceRecord::default();
        assert_eq!(divergence(3, Ok(1_003)).distrusted(&new), Ok(ReplicaId(1_003)));
        assert_eq!(divergence(3, Err("it moves")).distrusted(&new), Err("it moves"));
        let known = DivergenceRecord { distrusted_replica_id: 1_003, ..new };
        let (_, _, consequence) = divergence(3, Err("it moves")).writes(&prior(&known), 0);
        assert_eq!(consequence, "the replica on node 3 is being replaced");
        let (_, _, consequence) = divergence(2, Err("it moves")).writes(&prior(&known), 0);
        assert_eq!(consequence, "no replica is replaced: it moves");
    }

    #[test]
    fn a_replica_is_replaced_only_if_no_other_was_since_the_verdict() {
        let known = DivergenceRecord::default();
        let last = at_revision(Bytes::from_static(layout::REPLACEMENT), 7);
        let (compares, steps, _) = divergence(3, Ok(1_003)).writes(&prior(&known), 0);
        assert!(compares.contains(&last) && steps.len() == 2, "{compares:?}");
        let (compares, steps, _) = divergence(3, Err("it moves")).writes(&prior(&known), 0);
        assert!(!compares.contains(&last) && steps.len() == 1, "{compares:?}");
    }

    #[test]
    fn an_alarm_names_the_replica_its_parts_and_what_happens() {
        let one = sentence(&[difference(3, &["leases", "locks"])], "it is replaced");
        assert_eq!(one, "the replica on node 3 differs in leases, locks; it is replaced");
        let all = sentence(&[difference(1, &[]), difference(2, &[])], "it is kept");
        assert!(all.ends_with("node 1 differs, the replica on node 2 differs; it is kept"));
    }
}
