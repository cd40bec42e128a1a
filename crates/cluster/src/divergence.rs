//! The records in range 0 of replicas whose content differs from that of the others, and their
//! replacement.
//!
//! The records outlive the leader that found the difference. Each later leader shows them,
//! until a comparison finds its replicas equal or the replica is gone. The driver finds in them
//! which replica to replace.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use holdfast_gateway::api::ApiError;
use holdfast_kv::command::{Compare, TxnStep};
use holdfast_model::{NodeId, RangeId, ReplicaId};
use holdfast_placement::Doubt;
use holdfast_runtime::Deadline;
use holdfast_wire::system::v1::{DivergenceRecord, ReplacementRecord};
use holdfast_wire::v1;
use prost::Message;

use super::System;
use super::layout::{self, Records};
use super::store::{ACCESS_TIMEOUT, at_revision, delete_if, put_step};

/// Time in which one replica may be replaced without a command.
const REPLACEMENT_EVERY: Duration = Duration::from_secs(24 * 3600);

/// Replicas of a range that were found to differ.
#[derive(Clone, Debug)]
pub(super) struct Found {
    pub(super) range: RangeId,
    /// The replicas that differ from most others; all of them if no majority agrees.
    pub(super) replicas: BTreeSet<ReplicaId>,
    /// The others that were compared: a majority that agrees, or none.
    pub(super) agreeing: BTreeSet<ReplicaId>,
    pub(super) differences: Vec<v1::Difference>,
    /// The replica to replace, or the reason why none is.
    pub(super) remedy: Result<ReplicaId, String>,
    /// Revision of the record of the last replacement on which the remedy depends.
    pub(super) last_replacement: u64,
}

impl Found {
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
        let difference = self.differences.iter().find(|found| found.replica_id == replica.0);
        let node = difference.map_or(0, |difference| difference.node_id);
        format!("the replica on node {node} is being replaced")
    }

    /// Returns the writes of the range's record, which is `known` and at `revision`, with their
    /// comparisons, and what happens because of them.
    fn writes(
        &self,
        revision: u64,
        known: &DivergenceRecord,
        now_ms: u64,
    ) -> (Vec<Compare>, Vec<TxnStep>, String) {
        let distrusted = self.distrusted(known);
        let consequence = self.consequence(distrusted);
        let record = DivergenceRecord {
            replica_ids: self.replicas.iter().map(|replica| replica.0).collect(),
            sentence: sentence(&self.differences, &consequence),
            distrusted_replica_id: distrusted.map_or(0, |replica| replica.0),
            agreeing_replica_ids: self.agreeing.iter().map(|replica| replica.0).collect(),
        };
        let key = layout::divergence_key(self.range);
        let mut compares = vec![at_revision(key.clone(), revision)];
        let mut steps = vec![put_step(key, record.encode_to_vec())];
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

impl System {
    /// Returns whether a replica was replaced within a day (true if that cannot be found out), and
    /// the revision of the record that says so.
    pub(super) async fn has_replaced_lately(&self) -> (bool, u64) {
        let Ok((revision, last)) = self.last_replacement().await else { return (true, 0) };
        let last = last.map(|record| Duration::from_millis(record.replaced_at_ms));
        let since = last.map(|last| self.clock.wall().saturating_sub(last));
        (since.is_some_and(|since| since < REPLACEMENT_EVERY), revision)
    }

    /// Reads the record of the last replacement, with its revision.
    async fn last_replacement(&self) -> Result<(u64, Option<ReplacementRecord>), ApiError> {
        let key = Bytes::from_static(layout::REPLACEMENT);
        let found = self.store()?.get(key, Deadline::after(ACCESS_TIMEOUT)).await?;
        let Some(entry) = found else { return Ok((0, None)) };
        let record = ReplacementRecord::decode(entry.value);
        let record = record.map_err(|error| ApiError::Internal(error.to_string()))?;
        Ok((entry.revision.0, Some(record)))
    }

    /// Records a difference for `cluster status`, and for the driver if a replica is to be
    /// replaced. This goes on if the caller leaves. Returns what happens, in a sentence for people.
    pub(super) async fn report_difference(self: &Arc<Self>, found: Found) -> String {
        let system = self.clone();
        let work = holdfast_runtime::spawn(async move { system.record_difference(found).await });
        let unknown = |_| "the consequence is unknown: the node is stopping".to_owned();
        work.await.unwrap_or_else(unknown)
    }

    async fn record_difference(&self, mut found: Found) -> String {
        let mut written = self.write_difference(&found).await;
        if matches!(written, Ok(None)) {
            // Most likely another leader has found a difference at the same time.
            found.remedy = Err(Doubt::Spent.to_string());
            written = self.write_difference(&found).await;
        }
        let consequence = match written {
            Ok(Some(consequence)) => consequence,
            Ok(None) => "no replica is replaced: other leaders write the same records".to_owned(),
            Err(error) if error.is_unknown() => {
                format!("it is unknown whether a replica is replaced: {error}")
            }
            Err(error) => format!("no replica is replaced: {error}"),
        };
        let sentence = sentence(&found.differences, &consequence);
        tracing::error!(range = %found.range, sentence, "replicas of a range differ");
        consequence
    }

    /// Returns what happens, in a sentence; `None` if nothing was written because a record has
    /// changed.
    async fn write_difference(&self, found: &Found) -> Result<Option<String>, ApiError> {
        let store = self.store()?;
        let deadline = Deadline::after(2 * ACCESS_TIMEOUT);
        let key = layout::divergence_key(found.range);
        let entry = store.get(key, deadline).await?;
        let revision = entry.as_ref().map_or(0, |entry| entry.revision.0);
        let known = entry.map(|entry| DivergenceRecord::decode(entry.value)).transpose();
        let known = known.map_err(|error| ApiError::Internal(error.to_string()))?;
        let known = known.unwrap_or_default();
        let now_ms = u64::try_from(self.clock.wall().as_millis()).unwrap_or(u64::MAX);
        let (compares, steps, consequence) = found.writes(revision, &known, now_ms);
        let is_written = store.transact(compares, steps, deadline).await?;
        Ok(is_written.then_some(consequence))
    }

    /// Deletes the record of a difference that has gone.
    pub(super) async fn forget_difference(&self, range: RangeId) {
        let known = self.records.load().divergences.get(&range).map(|record| record.revision);
        let Some(revision) = known else { return };
        let deleted = vec![delete_if(layout::divergence_key(range), revision)];
        let written = match self.store() {
            Ok(store) => store.write(deleted, Deadline::after(ACCESS_TIMEOUT)).await,
            Err(error) => Err(error),
        };
        if let Err(error) = written {
            tracing::warn!(
                %range,
                %error,
                "the replicas of the range are equal again, but are still reported as different; \
                 the next comparison corrects it"
            );
        }
    }

    /// Returns a sentence for each range led here whose replicas differ.
    pub fn divergent_ranges(&self) -> Vec<String> {
        let records = self.records.load();
        let hosted = self.registry.hosted();
        let led = records.divergences.iter().filter_map(|(range, record)| {
            let hosted = hosted.get(range).filter(|hosted| hosted.leads())?;
            let members = hosted.replica.membership().members;
            let mut differing = record.value.replica_ids.iter().copied().map(ReplicaId);
            let is_there = differing.any(|replica| members.contains_key(&replica));
            is_there.then(|| format!("range {}: {}", range.0, record.value.sentence))
        });
        led.collect()
    }

    /// Keeps the replicas here that are replaced because they differ from leading, from answering
    /// reads and from sending snapshots. They go on voting.
    pub(super) async fn shun_divergent(&self, records: &Records) {
        for (range, hosted) in &*self.registry.hosted() {
            let is_distrusted = records.distrusted(*range) == Some(hosted.group.replica);
            hosted.replica.distrust(is_distrusted);
            if !is_distrusted || !hosted.leads() {
                continue;
            }
            self.rounds.go_on();
            // One that waits for a disk that hangs cannot hand over.
            if hosted.replica.waits_for_disk() {
                continue;
            }
            let differing = records.divergences.get(range).map(|record| &record.value.replica_ids);
            let differing = differing.map(Vec::as_slice).unwrap_or_default();
            let members = hosted.replica.membership().members;
            let is_short = |node: &NodeId| self.has_less_room(*node);
            let short = members.values().copied().filter(is_short).collect();
            for to in successors(&members, differing, &self.staying_voters(hosted), &short) {
                match self.give_away(*range, to).await {
                    Ok(_) => break,
                    Err(error) => tracing::debug!(%range, %error, "a replica that differs leads"),
                }
            }
        }
    }
}

/// Returns the nodes that are asked, in order, to lead instead of a replica that differs: those
/// whose replicas agree, last any other (0). One that is about to go would hand the range back, so
/// those that are `staying` come first. Those `short` of room come after all others that agree: a
/// leader that refuses growth does less harm than one with wrong data.
fn successors(
    members: &BTreeMap<ReplicaId, NodeId>,
    differing: &[u64],
    staying: &BTreeSet<NodeId>,
    short: &BTreeSet<NodeId>,
) -> Vec<NodeId> {
    let agreeing = members.iter().filter(|(id, _)| !differing.contains(&id.0));
    let mut successors: Vec<NodeId> = agreeing.map(|(_, node)| *node).collect();
    successors.sort_by_key(|node| (short.contains(node), !staying.contains(node)));
    successors.push(NodeId(0));
    successors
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
        v1::Difference { replica_id: 1_000 + node_id, node_id, parts }
    }

    /// Returns that the replica on a node differs, found after the replacement at revision 7.
    fn found(node: u64, remedy: Result<u64, &str>) -> Found {
        Found {
            range: RangeId(4),
            replicas: [ReplicaId(1_000 + node)].into(),
            agreeing: BTreeSet::new(),
            differences: vec![difference(node, &[])],
            remedy: remedy.map(ReplicaId).map_err(str::to_owned),
            last_replacement: 7,
        }
    }

    #[test]
    fn a_replica_stays_distrusted_until_it_is_found_equal() {
        let new = DivergenceRecord::default();
        assert_eq!(found(3, Ok(1_003)).distrusted(&new), Ok(ReplicaId(1_003)));
        assert_eq!(found(3, Err("it moves")).distrusted(&new), Err("it moves"));
        let known = DivergenceRecord { distrusted_replica_id: 1_003, ..new };
        let (_, _, consequence) = found(3, Err("it moves")).writes(5, &known, 0);
        assert_eq!(consequence, "the replica on node 3 is being replaced");
        let (_, _, consequence) = found(2, Err("it moves")).writes(5, &known, 0);
        assert_eq!(consequence, "no replica is replaced: it moves");
    }

    #[test]
    fn a_replica_is_replaced_only_if_no_other_was_since_the_verdict() {
        let known = DivergenceRecord::default();
        let last = at_revision(Bytes::from_static(layout::REPLACEMENT), 7);
        let (compares, steps, _) = found(3, Ok(1_003)).writes(5, &known, 0);
        assert!(compares.contains(&last) && steps.len() == 2, "{compares:?}");
        let (compares, steps, _) = found(3, Err("it moves")).writes(5, &known, 0);
        assert!(!compares.contains(&last) && steps.len() == 1, "{compares:?}");
    }

    #[test]
    fn a_replica_that_differs_hands_over_to_one_that_agrees_and_stays_if_need_be_without_room() {
        let members = (1..=4).map(|id| (ReplicaId(id), NodeId(10 + id))).collect();
        let asked = |short: &[u64]| {
            let short = short.iter().copied().map(NodeId).collect();
            successors(&members, &[3], &[12, 14].map(NodeId).into(), &short)
        };
        assert_eq!(asked(&[]), [12, 14, 11, 0].map(NodeId));
        assert_eq!(asked(&[12, 13]), [14, 11, 12, 0].map(NodeId));
    }

    #[test]
    fn an_alarm_names_the_replica_its_parts_and_what_happens() {
        let one = sentence(&[difference(3, &["leases", "locks"])], "it is replaced");
        assert_eq!(one, "the replica on node 3 differs in leases, locks; it is replaced");
        let all = sentence(&[difference(1, &[]), difference(2, &[])], "it is kept");
        assert!(all.ends_with("node 1 differs, the replica on node 2 differs; it is kept"));
    }
}
