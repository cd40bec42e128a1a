//! Drops keyspaces. A name is freed only when no range can serve requests under it any more.
//!
//! A range does not read the system range (range 0) before it serves a request. Replicas that are
//! cut off from range 0 keep serving for as long as they form a quorum, so a drop takes these
//! steps, each idempotent:
//!
//! 1. The keyspace's record is marked. The map hides the keyspace, and no more moves or splits are
//!    planned.
//! 2. Its replicas are marked as removed. Each node destroys its own and deletes their records.
//! 3. A range is *closed* once the replicas that still have a record cannot form a quorum. If any
//!    are left, one of them may hold a leader's lease, which is waited out.
//! 4. The records of the ranges and of the keyspace are deleted, which frees the name.
//!
//! The child of a planned split (its new range) may serve requests before it is in the map. It
//! counts as a range in all steps, so the record of its split stays until the last step.
//!
//! A *range* is a shard, and range 0 stores the cluster's metadata as `Records`. The *map* is each
//! node's routing table, derived from them. A *tenant* is an etcd keyspace with its own CA. A
//! *forced* drop frees the name although unreachable replicas may still serve the old keyspace.
//!
//! Invariants:
//! * Only a forced drop frees the name of a keyspace with a range that is not closed.
//! * The record of a destroyed replica is not written again, so a closed range stays closed.
//! * Every record is one that all cluster versions have.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use holdfast_env::defect;
use holdfast_gateway::api::{ApiError, ReadLevel};
use holdfast_kv::Operation;
use holdfast_kv::command::{Compare, Condition, Delete};
use holdfast_model::{NodeId, RangeId, ReplicaId, SYSTEM_KEYSPACE};
use holdfast_runtime::Deadline;
use holdfast_wire::system::v1::{KeyspaceRecord, MoveRecord, ReplicaRecord, replica_record};
use holdfast_wire::v1;
use prost::Message;

use super::Keyspaces;
use super::reconciler::KeyspaceReconciler;
use super::replacement::check_not_in_replacement;
use crate::system_range::layout::{self, Records, Versioned};
use crate::system_range::store::{ACCESS_TIMEOUT, at_revision, delete_if, put, put_step};
use crate::system_range::{
    ATTEMPTS_MAX, POLL, SystemRange, TOO_MANY_CONFLICTS, decode, read_cluster,
};

/// Longest time that a forced drop gives the ranges to close.
const FORCE_AFTER: Duration = Duration::from_secs(3);

/// A range of a dropped keyspace that still has replicas which may vote.
#[derive(Debug, PartialEq, Eq)]
struct RemainingReplicas {
    range: RangeId,
    /// The nodes of these replicas.
    nodes: BTreeSet<NodeId>,
    /// Whether these replicas cannot form a quorum.
    is_closed: bool,
}

/// Fails if the keyspace belongs to a tenant, because the tenant's credentials would be valid for
/// the next keyspace of this name. `flags` complete the command in the error message. Returns a
/// transaction condition that fails if the users have changed since `records`, as by a new tenant.
pub(super) fn no_tenant(records: &Records, name: &str, flags: &str) -> Result<Compare, ApiError> {
    if records.has_tenant(name) {
        return Err(ApiError::FailedPrecondition(format!(
            "keyspace {name:?} belongs to a tenant; use `holdfast tenant remove {name}{flags}`"
        )));
    }
    Ok(at_revision(layout::AUTH.into(), records.auth.as_ref().map_or(0, |auth| auth.revision)))
}

impl Keyspaces {
    /// Marks a keyspace as dropped; waits until its name is free and other nodes do not show it.
    /// A keyspace that is marked already is waited for in the same way.
    pub(crate) async fn drop_keyspace(
        &self,
        request: &v1::DropKeyspaceRequest,
        deadline: Deadline,
    ) -> Result<(), ApiError> {
        let name = request.name.as_str();
        if name == SYSTEM_KEYSPACE {
            return Err(ApiError::FailedPrecondition(
                "the system range (range 0) cannot be dropped".into(),
            ));
        }
        // Fails while this node's disk hangs, because its copy of range 0 would not advance.
        self.check_disk_responds()?;
        let id = self.mark_dropped(name, request.id, deadline).await?;
        let forced_from = Deadline::after(FORCE_AFTER.min(deadline.remaining() / 2));
        let is_known = || async {
            if request.force && forced_from.has_passed() {
                self.force_drop(name, id, deadline).await?;
            }
            self.is_known(name, id, deadline).await
        };
        until_gone(deadline, is_known, || still_dropping(&self.context.system_range.peek(), name))
            .await?;
        // Waits briefly until the maps of the other nodes are as new as this one.
        self.context.metadata_watcher.await_peer_maps(deadline).await;
        Ok(())
    }

    /// Decides that a keyspace is dropped, and returns its id. From then on its ranges get no more
    /// replicas.
    async fn mark_dropped(
        &self,
        name: &str,
        expected_id: u64,
        deadline: Deadline,
    ) -> Result<u64, ApiError> {
        let store = self.context.system_range.store()?;
        let mut records = self.context.system_range.load();
        for _ in 0..ATTEMPTS_MAX {
            let has_no_tenant = no_tenant(&records, name, "")?;
            let (cluster, revision) = read_cluster(&store, deadline).await?;
            let key = layout::keyspace_key(name);
            let entry = store.get(key.clone(), deadline).await?;
            let entry = entry.ok_or_else(|| ApiError::UnknownKeyspace(name.into()))?;
            let known = decode::<KeyspaceRecord>(&entry.value)?;
            let id = id_of(&known);
            if expected_id != 0 && expected_id != id {
                let text = format!("keyspace {name:?} has the ID {id}, not {expected_id}");
                return Err(ApiError::FailedPrecondition(text));
            }
            if known.dropping {
                return Ok(id);
            }
            // Refuse a keyspace that is swapping names with another one, as in a restore.
            check_not_in_replacement(&known)?;
            let compares = vec![at_revision(key.clone(), entry.revision.0), has_no_tenant];
            let next = KeyspaceRecord { dropping: true, ..known };
            let steps = vec![put_step(key, next.encode_to_vec())];
            // Writes only if the compares hold and the cluster's record is still at `revision`.
            if store.decide((&cluster, revision), compares, steps, deadline).await? {
                return Ok(id);
            }
            records = self.context.system_range.current_records(true, deadline).await?;
        }
        Err(ApiError::FailedPrecondition(TOO_MANY_CONFLICTS.into()))
    }

    /// Whether range 0, or this node's copy of it, still has keyspace `id`. Another keyspace may
    /// have taken the name by now.
    async fn is_known(&self, name: &str, id: u64, deadline: Deadline) -> Result<bool, ApiError> {
        if self.context.map.peek().keyspaces.get(name).is_some_and(|keyspace| keyspace.id.0 == id) {
            return Ok(true);
        }
        let Some(entry) =
            self.context.system_range.store()?.get(layout::keyspace_key(name), deadline).await?
        else {
            return Ok(false);
        };
        Ok(id_of(&decode(&entry.value)?) == id)
    }

    /// Frees the name of the marked keyspace `id`, whether or not its ranges are closed.
    async fn force_drop(&self, name: &str, id: u64, deadline: Deadline) -> Result<(), ApiError> {
        let records =
            self.context.system_range.store()?.records(ReadLevel::Linearizable, deadline).await?;
        let record = records.keyspaces.get(name).filter(|record| id_of(&record.value) == id);
        let Some(record) = record else { return Ok(()) };
        free_name(&self.context.system_range, &records, record).await?;
        for RemainingReplicas { range, nodes, .. } in open_ranges(&records, &record.value) {
            tracing::warn!(
                keyspace = name,
                %range,
                ?nodes,
                "keyspace was force-dropped; the range may still serve requests on these nodes \
                 until they reconnect to the cluster"
            );
        }
        Ok(())
    }
}

impl KeyspaceReconciler {
    /// Takes the next step for a marked keyspace, if there is one now.
    pub(super) async fn finish_drop(
        &self,
        records: &Records,
        record: &Versioned<KeyspaceRecord>,
    ) -> Result<(), ApiError> {
        assert!(
            record.value.dropping,
            "only a keyspace that is marked as dropped loses its ranges"
        );
        // A keyspace that was never in the map has served no request.
        // `defect!` is a seeded bug that only tests enable: open ranges are not waited for.
        if record.value.creating || defect!(NAME_FREED_BEFORE_CLOSE) {
            return free_name(&self.context.system_range, records, record).await;
        }
        let removal_marks = removal_marks(records, &record.value);
        if !removal_marks.is_empty() {
            return self
                .context
                .system_range
                .store()?
                .write(removal_marks, Deadline::after(ACCESS_TIMEOUT))
                .await;
        }
        if !open_ranges(records, &record.value).is_empty() {
            return Ok(());
        }
        // No quorum renews a lease any more. Usually the last replicas are gone before it expires.
        let leases_end = Deadline::after(self.context.lease_max);
        while !leases_end.has_passed()
            && !remaining_replicas(&self.context.system_range.peek(), &record.value).is_empty()
        {
            holdfast_runtime::sleep(POLL).await;
        }
        free_name(&self.context.system_range, records, record).await
    }
}

/// Marks the remaining replicas as removed and deletes the ranges' records, then the keyspace's
/// own.
async fn free_name(
    system_range: &SystemRange,
    records: &Records,
    record: &Versioned<KeyspaceRecord>,
) -> Result<(), ApiError> {
    let store = system_range.store()?;
    store.write(removal(records, &record.value), Deadline::after(ACCESS_TIMEOUT)).await?;
    let name = record.value.keyspace.as_ref().map_or("", |keyspace| keyspace.name.as_str());
    let gone = delete_if(layout::keyspace_key(name), record.revision);
    store.write(vec![gone], Deadline::after(ACCESS_TIMEOUT)).await
}

/// Returns the message that keyspace `name` is being dropped, with what it waits for and the
/// remedy.
pub(super) fn still_dropping(records: &Records, name: &str) -> String {
    let text = format!("keyspace {name:?} is still being dropped");
    let record = records.keyspaces.get(name).filter(|record| record.value.dropping);
    let open = record.map(|record| open_ranges(records, &record.value)).unwrap_or_default();
    let Some(first) = open.first() else { return text };
    let ranges = match open.len() - 1 {
        0 => format!("range {}", first.range.0),
        more => format!("range {} and {more} more", first.range.0),
    };
    let nodes: BTreeSet<_> = open.iter().flat_map(|range| &range.nodes).collect();
    let word = if nodes.len() == 1 { "node" } else { "nodes" };
    let nodes: Vec<_> = nodes.iter().map(|node| node.0.to_string()).collect();
    format!(
        "{text}: {ranges} may still serve requests on {word} {}, and the name stays reserved until \
         the replicas there are deleted; if they are permanently lost, run `holdfast keyspace drop \
         {name} --yes --force`",
        nodes.join(", ")
    )
}

/// Waits until a keyspace that is marked as dropped no longer exists. The mark is irreversible, so
/// a failed check does not mean that the drop failed. Its outcome is then unknown, for `reason`.
async fn until_gone<F: Future<Output = Result<bool, ApiError>>>(
    deadline: Deadline,
    is_known: impl Fn() -> F,
    reason: impl Fn() -> String,
) -> Result<(), ApiError> {
    loop {
        let (last, is_late) = match is_known().await {
            Ok(false) => return Ok(()),
            Ok(true) if deadline.remaining() > 2 * POLL => {
                holdfast_runtime::sleep(POLL).await;
                continue;
            }
            Ok(true) => (String::new(), true),
            Err(error) => (format!(" ({error})"), error.is_late()),
        };
        return Err(ApiError::OutcomeUnknown { reason: reason() + &last, deadline: is_late });
    }
}

pub(super) fn id_of(record: &KeyspaceRecord) -> u64 {
    record.keyspace.as_ref().map_or(0, |keyspace| keyspace.id)
}

/// Returns the ranges of a keyspace as they were published, or else planned by its creation or by a
/// split.
fn ranges_of<'a>(
    records: &'a Records,
    dropped: &'a KeyspaceRecord,
) -> BTreeMap<RangeId, &'a v1::Range> {
    let published = records.ranges.values().filter_map(|record| record.value.range.as_ref());
    let children = records.splits.values().filter_map(|record| record.value.child.as_ref());
    let known = children.chain(published).filter(|range| range.keyspace_id == id_of(dropped));
    dropped.planned.iter().chain(known).map(|range| (RangeId(range.id), range)).collect()
}

/// Returns the writes that mark the active replicas of a keyspace as removed, including those that
/// were to join its ranges.
fn removal_marks(records: &Records, dropped: &KeyspaceRecord) -> Vec<Operation> {
    let ranges = ranges_of(records, dropped);
    let active = records.replicas.iter().filter(|(_, Versioned { value, .. })| {
        ranges.contains_key(&RangeId(value.range_id)) && !layout::is_removed(value)
    });
    let condemn = |(id, known): (&ReplicaId, &Versioned<ReplicaRecord>)| {
        let removed = ReplicaRecord { state: replica_record::State::Removed.into(), ..known.value };
        let unchanged = Some(Condition::IfRevision(known.revision));
        put(layout::replica_key(*id), removed.encode_to_vec(), unchanged)
    };
    active.map(condemn).collect()
}

/// Returns the writes that remove the ranges of a dropped keyspace.
fn removal(records: &Records, dropped: &KeyspaceRecord) -> Vec<Operation> {
    // Mark the replicas first: a range whose record is deleted is never processed again.
    let mut writes = removal_marks(records, dropped);
    let ranges = ranges_of(records, dropped);
    // Then the splits, so that no child is published after its record was deleted.
    let splits = records.splits.keys().filter(|parent| ranges.contains_key(parent));
    let splits =
        splits.map(|parent| Delete { key: layout::split_key(*parent), ..Delete::default() });
    writes.extend(splits.map(Operation::Delete));
    for range in ranges.into_keys() {
        let keys = [layout::range_key(range), layout::divergence_key(range)];
        writes.extend(keys.map(|key| Operation::Delete(Delete { key, ..Delete::default() })));
        if let Some(planned_move) = records.moves.get(&range) {
            writes.push(delete_if(layout::move_key(range), planned_move.revision));
        }
    }
    writes
}

/// Returns the ranges of a dropped keyspace that may still serve requests.
fn open_ranges(records: &Records, dropped: &KeyspaceRecord) -> Vec<RemainingReplicas> {
    remaining_replicas(records, dropped).into_iter().filter(|range| !range.is_closed).collect()
}

/// Returns the ranges of a dropped keyspace that still have replicas which may vote.
fn remaining_replicas(records: &Records, dropped: &KeyspaceRecord) -> Vec<RemainingReplicas> {
    let ranges = ranges_of(records, dropped);
    let mut left: BTreeMap<RangeId, BTreeMap<u64, NodeId>> = BTreeMap::new();
    for (id, Versioned { value: replica, .. }) in &records.replicas {
        let range = RangeId(replica.range_id);
        // One that a committed membership has left out counts in no quorum.
        if ranges.contains_key(&range) && replica.removed_at.is_none() {
            left.entry(range).or_default().insert(id.0, NodeId(replica.node_id));
        }
    }
    let wants_one = records.replicas_wanted(dropped) == 1;
    let remainder = |(range, left): (RangeId, BTreeMap<u64, NodeId>)| {
        let planned_move = records.moves.get(&range).map(|record| &record.value);
        let replicas = left.keys().copied().collect();
        let is_closed = !wants_one && !may_be_quorum(&replicas, ranges[&range], planned_move);
        RemainingReplicas { range, nodes: left.into_values().collect(), is_closed }
    };
    left.into_iter().map(remainder).collect()
}

/// Whether the replicas `left` may be a quorum of a range with the published `copy`.
///
/// The range may be one move ahead of its copy, even a move that was withdrawn since. So replicas
/// are counted whether or not the copy has them as voters. Fewer than half of its voters are no
/// majority even if the range has removed one voter. It removes more only for a replication factor
/// of 1, for which the caller waits for all replicas.
fn may_be_quorum(left: &BTreeSet<u64>, copy: &v1::Range, moving: Option<&MoveRecord>) -> bool {
    let voters = copy.replicas.iter().filter(|replica| replica.voter).map(|replica| replica.id);
    let mut voters: BTreeSet<u64> = voters.collect();
    let is_half = 2 * left.len() >= voters.len();
    let Some(moving) = moving else { return is_half };
    let newcomers: BTreeSet<u64> = moving.add.iter().map(|replica| replica.id).collect();
    // Newcomers vote only once the move has taken place.
    let is_half = is_half && !left.is_subset(&newcomers);
    voters.retain(|id| !moving.remove_replica_ids.contains(id));
    voters.extend(newcomers);
    is_half || 2 * left.len() > voters.len()
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use holdfast_wire::system::v1::{RangeRecord, SplitRecord};

    use super::*;

    fn replica(id: u64) -> v1::Replica {
        v1::Replica { id, node_id: id, voter: true }
    }

    fn range(voters: u64) -> v1::Range {
        let replicas = (1..=voters).map(replica).collect();
        v1::Range { id: 9, keyspace_id: 7, replicas, ..Default::default() }
    }

    /// Keyspace `t`, marked as dropped, whose range had three voters and has records of `left`.
    fn dropped(left: &[u64]) -> (Records, KeyspaceRecord) {
        let keyspace = v1::Keyspace { id: 7, name: "t".into(), ..layout::system_keyspace(3) };
        let keyspace = Some(keyspace);
        let record =
            KeyspaceRecord { keyspace, dropping: true, replicas_wanted: 3, ..Default::default() };
        let mut records = Records::default();
        records.keyspaces.insert("t".into(), Versioned { value: record.clone(), revision: 1 });
        let value = RangeRecord { range: Some(range(3)) };
        records.ranges.insert(RangeId(9), Versioned { value, revision: 1 });
        for &id in left {
            let value = ReplicaRecord { range_id: 9, node_id: id, ..Default::default() };
            records.replicas.insert(ReplicaId(id), Versioned { value, revision: 1 });
        }
        (records, record)
    }

    #[test]
    fn a_range_is_closed_once_no_set_of_voters_that_it_may_have_has_a_majority_left() {
        let moving = |add: &[u64], remove: &[u64]| {
            let add = add.iter().copied().map(replica).collect();
            Some(MoveRecord { add, remove_replica_ids: remove.to_vec(), ..Default::default() })
        };
        let cases: [(u64, Option<MoveRecord>, &[u64], bool); 12] = [
            (1, None, &[1], true),
            (3, None, &[1], false),
            (3, None, &[1, 2], true),
            (5, None, &[1, 2], false),
            // A withdrawn move may have removed a voter, or made one of replica 8.
            (4, None, &[1, 2], true),
            (3, None, &[1, 8], true),
            (3, moving(&[8], &[3]), &[3], false),
            (3, moving(&[8], &[3]), &[1, 8], true),
            (3, moving(&[], &[2, 3]), &[1], true),
            (1, moving(&[8], &[1]), &[8], true),
            (1, moving(&[8, 9], &[]), &[8], false),
            (1, moving(&[8, 9], &[]), &[8, 9], true),
        ];
        for (voters, moving, left, expected) in cases {
            let left = left.iter().copied().collect();
            let may_be = may_be_quorum(&left, &range(voters), moving.as_ref());
            assert_eq!(may_be, expected, "{left:?} of {voters} with {moving:?}");
        }
    }

    #[test]
    fn a_former_member_does_not_keep_a_range_open_but_a_possible_single_voter_does() {
        let (mut records, record) = dropped(&[1, 8]);
        assert_eq!(open_ranges(&records, &record).len(), 1);
        records.replicas.get_mut(&ReplicaId(8)).unwrap().value.removed_at = Some(5);
        assert_eq!(open_ranges(&records, &record), []);
        assert_eq!(remaining_replicas(&records, &record).len(), 1, "its lease is waited out");
        let shrinking = KeyspaceRecord { replicas_wanted: 1, ..record };
        assert_eq!(open_ranges(&records, &shrinking).len(), 1);
    }

    #[test]
    fn removal_condemns_newcomers_and_does_not_bring_back_destroyed_replicas() {
        let (records, record) = dropped(&[2, 8]);
        let writes = removal(&records, &record);
        let condemned = writes.iter().filter_map(|write| match write {
            Operation::Put(put) => Some((put.key.clone(), put.condition.clone())),
            _ => None,
        });
        let expected = |id| (layout::replica_key(ReplicaId(id)), Some(Condition::IfRevision(1)));
        assert_eq!(condemned.collect::<Vec<_>>(), [2, 8].map(expected));
        let key = layout::divergence_key(RangeId(9));
        assert!(writes.iter().any(|write| matches!(write, Operation::Delete(d) if d.key == key)));
    }

    #[test]
    fn unpublished_child_keeps_the_name_reserved_and_is_removed_with_its_split() {
        let (mut records, record) = dropped(&[]);
        let child = v1::Range { id: 10, replicas: [4, 5, 6].map(replica).into(), ..range(3) };
        for (key, value) in layout::replica_records(&child) {
            records.set(&key, Some(&value), 2).unwrap();
        }
        let value = SplitRecord { child: Some(child), ..Default::default() };
        records.splits.insert(RangeId(9), Versioned { value, revision: 2 });
        assert_eq!(open_ranges(&records, &record)[0].range, RangeId(10));
        assert_eq!(removal_marks(&records, &record).len(), 3);
        let writes = removal(&records, &record);
        let deletion = |key: bytes::Bytes| {
            writes.iter().position(|write| matches!(write, Operation::Delete(d) if d.key == key))
        };
        assert_eq!(deletion(layout::split_key(RangeId(9))), Some(3));
        assert!(deletion(layout::range_key(RangeId(10))) > Some(3), "it may be published by now");
    }

    #[test]
    fn a_drop_that_waits_names_the_range_its_nodes_and_the_remedy() {
        let text = still_dropping(&dropped(&[2, 3]).0, "t");
        assert!(text.contains("range 9 may still serve requests on nodes 2, 3,"), "{text}");
        assert!(text.ends_with("`holdfast keyspace drop t --yes --force`"), "{text}");
        assert_eq!(still_dropping(&dropped(&[2]).0, "t"), "keyspace \"t\" is still being dropped");
    }

    #[tokio::test(start_paused = true)]
    async fn a_drop_whose_end_cannot_be_seen_is_not_said_to_have_failed() {
        let deadline = Deadline::after(Duration::from_secs(5));
        let reason = || "orders".to_owned();
        for error in [
            ApiError::NotReady("this node is draining".into()),
            ApiError::NoQuorum("range 0".into()),
            ApiError::Deadline("range 0".into()),
        ] {
            let looks = Cell::new(0);
            let is_known = || async {
                looks.set(looks.get() + 1);
                if looks.get() < 3 { Ok(true) } else { Err(error.clone()) }
            };
            let ended = until_gone(deadline, is_known, reason).await.unwrap_err();
            assert!(ended.is_unknown(), "{ended}");
            assert!(ended.to_string().contains("orders"), "{ended}");
        }
        assert_eq!(until_gone(deadline, || async { Ok(false) }, reason).await, Ok(()));
        let ended = until_gone(deadline, || async { Ok(true) }, reason).await;
        assert!(ended.is_err_and(|error| error.is_unknown()));
    }
}
