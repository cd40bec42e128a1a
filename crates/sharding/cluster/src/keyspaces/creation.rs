//! Creates replicas on this node, for a new keyspace, a move or a split.
//!
//! A request can arrive late, so the node first checks that the system range (range 0) still wants
//! the replicas.
//!
//! Range 0 stores the cluster's metadata. `system_range.store()` is a client that reads range 0
//! itself, while `load()` and `peek()` return this node's copy (`Records`), which may lag. The
//! `registry` holds the replicas of this node. A split divides a *parent* range (shard), and its
//! upper half becomes a new range, the *child*.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use holdfast_gateway::api::{ApiError, ReadLevel};
use holdfast_model::{RangeId, ReplicaId};
use holdfast_runtime::{Deadline, sleep};
use holdfast_wire::system::v1::{KeyspaceRecord, ReplicaDescriptor, SplitRecord};

use super::dropping::id_of;
use crate::shared::Context;
use crate::system_range::layout::{self, Records};
use crate::system_range::store::ACCESS_TIMEOUT;
use crate::system_range::{POLL, decode};

/// Longest time for which the creation of a child waits in `yield_to_cuts`.
const CUT_WAIT_MAX: Duration = Duration::from_secs(3);

/// Creates the replicas that range 0 still wants.
pub(crate) struct ReplicaCreator {
    context: Arc<Context>,
}

impl ReplicaCreator {
    pub(crate) fn new(context: &Arc<Context>) -> Self {
        Self { context: context.clone() }
    }

    /// Creates replicas on this node, unless they were removed, their split was cancelled or their
    /// keyspace was dropped. The requesting node may not know that yet.
    pub(crate) async fn create_here(&self, replicas: Vec<ReplicaDescriptor>) -> Result<(), String> {
        if replicas.iter().any(|replica| replica.parent_range_id != 0) {
            self.yield_to_cuts().await;
        }
        // While this guard lives, a replica that is destroyed cannot be created again. It is taken
        // before range 0 is read, so that a removal after that read is not undone.
        let _creating = self.context.registry.begin_creation();
        let keyspace = |d: &ReplicaDescriptor| {
            (d.keyspace.clone(), d.range.as_ref().map_or(0, |range| range.keyspace_id))
        };
        let keyspaces: BTreeSet<_> = replicas.iter().map(keyspace).collect();
        for (name, id) in keyspaces {
            if !self.is_wanted(&name, id).await.map_err(|error| error.to_string())? {
                return Err(format!("keyspace {name:?} was dropped"));
            }
        }
        let children = replicas.iter().filter(|replica| replica.parent_range_id != 0);
        try_join_all(children.map(|child| self.check_planned(child)).collect::<Vec<_>>()).await?;
        check_not_removed(&self.context.system_range.peek(), &replicas)?;
        // A simulation may pause the task here.
        holdfast_runtime::stall_point("node creates replicas").await;
        self.context.registry.create(replicas).await
    }

    /// Waits while this node takes part in a consistent cut, which captures all ranges at one
    /// instant for a backup or a scan. A cut needs every child to have a leader, and during a long
    /// series of splits that would never be the case.
    async fn yield_to_cuts(&self) {
        let deadline = Deadline::after(CUT_WAIT_MAX);
        while self.context.cut_pause.is_active() && !deadline.has_passed() {
            sleep(POLL).await;
        }
    }

    /// Checks that range 0 plans the split for which `child` is to be created.
    async fn check_planned(&self, child: &ReplicaDescriptor) -> Result<(), String> {
        let key = layout::split_key(RangeId(child.parent_range_id));
        let read = async {
            let entry = self
                .context
                .system_range
                .store()?
                .get(key, Deadline::after(ACCESS_TIMEOUT))
                .await?;
            entry.map(|entry| decode::<SplitRecord>(&entry.value)).transpose()
        };
        match read.await.map_err(|error| error.to_string())? {
            Some(split) if creates(&split, child) => Ok(()),
            _ => Err(format!("the split of range {} is no longer planned", child.parent_range_id)),
        }
    }

    /// Whether range 0 has keyspace `id` and is not dropping it. It had `name` when its ranges were
    /// created, and may have got another name since.
    async fn is_wanted(&self, name: &str, id: u64) -> Result<bool, ApiError> {
        let store = self.context.system_range.store()?;
        let deadline = Deadline::after(ACCESS_TIMEOUT);
        let own = self.context.system_range.load();
        let name = find(&own, id).map_or(name, |(name, _)| name);
        if let Some(entry) = store.get(layout::keyspace_key(name), deadline).await? {
            let record = decode::<KeyspaceRecord>(&entry.value)?;
            if id_of(&record) == id {
                return Ok(!record.dropping);
            }
        }
        let newest = store.records(ReadLevel::Linearizable, deadline).await?;
        Ok(find(&newest, id).is_some_and(|(_, record)| !record.dropping))
    }
}

/// Whether `split` plans the replica `child`. A later split of the same range has other IDs.
fn creates(split: &SplitRecord, child: &ReplicaDescriptor) -> bool {
    let mut planned = split.child.iter().flat_map(|range| &range.replicas);
    planned.any(|replica| (replica.id, replica.node_id) == (child.replica_id, child.node_id))
}

/// Returns the name and the record of keyspace `id`.
fn find(records: &Records, id: u64) -> Option<(&str, &KeyspaceRecord)> {
    let mut all = records.keyspaces.iter().map(|(name, known)| (name.as_str(), &known.value));
    all.find(|(_, record)| id_of(record) == id)
}

/// Checks that this node's copy of range 0 marks none of the replicas as removed.
///
/// A node normally refuses a removed replica because it has stored its id on disk. On a full disk
/// it cannot store the id, and the record in range 0 stays until it can. A missing record is no
/// reason to refuse, because the copy may be older than the replica.
fn check_not_removed(records: &Records, replicas: &[ReplicaDescriptor]) -> Result<(), String> {
    if records.cluster.is_none() {
        return Err("the node has not read the system range (range 0) yet".into());
    }
    let is_removed = |replica: &&ReplicaDescriptor| {
        let record = records.replicas.get(&ReplicaId(replica.replica_id));
        record.is_some_and(|record| layout::is_removed(&record.value))
    };
    match replicas.iter().find(is_removed) {
        Some(removed) => Err(format!("replica {} was permanently removed", removed.replica_id)),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use holdfast_model::{LogIndex, NodeId, RangeId};
    use holdfast_placement as placement;

    use super::*;
    use crate::system_range::convert;
    use crate::system_range::layout::Versioned;

    #[test]
    fn child_of_a_void_split_is_not_created_for_the_next_one() {
        let replicas = vec![holdfast_wire::v1::Replica { id: 8, node_id: 1, voter: true }];
        let child = Some(holdfast_wire::v1::Range { replicas, ..Default::default() });
        let planned = SplitRecord { child, ..Default::default() };
        let replica = |replica_id| ReplicaDescriptor { replica_id, node_id: 1, ..<_>::default() };
        assert!(creates(&planned, &replica(8)));
        assert!(!creates(&planned, &replica(5)));
        assert!(!creates(&SplitRecord::default(), &replica(8)), "it is only requested");
    }

    #[test]
    fn a_removed_replica_is_not_created_again_although_its_id_was_not_noted() {
        let (late, range) = (ReplicaId(1_001), RangeId(7));
        let wanted = [ReplicaDescriptor { replica_id: late.0, ..Default::default() }];
        let mut records = Records::default();
        assert!(check_not_removed(&records, &wanted).is_err(), "range 0 was not read yet");
        let cluster = holdfast_wire::system::v1::Cluster::default();
        records.cluster = Some(Versioned { value: cluster, revision: 1 });
        assert_eq!(check_not_removed(&records, &wanted), Ok(()), "it may be new");
        for removed_at in [None, Some(LogIndex(9))] {
            let node = NodeId(1);
            let record = placement::ReplicaRecord { range, node, planned_on: None, removed_at };
            let value = convert::replica_record(&record);
            records.replicas.insert(late, Versioned { value, revision: 2 });
            assert_eq!(check_not_removed(&records, &wanted).is_ok(), removed_at.is_none());
        }
    }
}
