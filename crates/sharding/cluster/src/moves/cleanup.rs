//! Destroys this node's replicas that were removed from their ranges (shards).
//!
//! A removed replica may never receive the Raft entry that removes it, and destroying a replica
//! that is still a member could lose data. So the node waits for *evidence*, which the range's
//! leader writes to the replica's record in range 0, the shard with the cluster's metadata. The
//! evidence is the log index of a membership without that replica.
//!
//! For example, the record of replica 3 says that it was removed at index 43. The verdict is
//! `Destroy`: the node stores its ID as removed, deletes its data, and then deletes the record.
//! Without evidence, the verdict is `Keep`. If the replica knows a committed membership after 43
//! that includes it, the verdict is `Alarm`, and it is kept too.
//!
//! The `registry` holds this node's replicas by `GroupId`, a range ID with a replica ID. `Records`
//! is the node's cached copy of range 0.
//!
//! Invariants:
//! * A replica is destroyed only on evidence that was read from range 0 itself. This node's cached
//!   copy of range 0 only selects the candidates.
//! * The evidence is deleted only once the replica is gone and its id is stored as removed, so that
//!   no delayed request creates the replica again.
//! * Evidence from before or during a recovery from a lost majority is invalid, because the
//!   recovery may have rebuilt the range from this very replica.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::stream::{self, StreamExt};
use holdfast_env::defect;
use holdfast_gateway::api::ApiError;
use holdfast_placement::{DestroyVerdict, Membership, destroy};
use holdfast_replica::GroupId;
use holdfast_runtime::Deadline;
use holdfast_wire::system::v1::ReplicaRecord;

use crate::control::{ControlLoop, Trigger};
use crate::deps::LocalReplicas;
use crate::shared::Context;
use crate::system_range::layout::{self, Records};
use crate::system_range::store::{ACCESS_TIMEOUT, delete_if};
use crate::system_range::{convert, decode};

/// Pause before a node retries replicas that it failed to destroy.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of concurrent reads of records.
const CONCURRENT_READS: usize = 8;
/// Maximum number of replicas that are destroyed concurrently.
const CONCURRENT_DELETIONS: usize = 8;

/// A removed replica, and the revision of its record.
type ReplicaToDestroy = (GroupId, u64);

/// The loop that destroys removed replicas.
pub(crate) struct ReplicaCleanup {
    context: Arc<Context>,
    /// The removed replicas that were already logged as still being members.
    contradictions: BTreeSet<GroupId>,
}

impl ReplicaCleanup {
    pub(crate) fn new(context: &Arc<Context>) -> Self {
        Self { context: context.clone(), contradictions: BTreeSet::new() }
    }

    /// Destroys the replicas of this node that range 0 marks as removed. Those that are
    /// nevertheless members of their range are kept, and collected in `contradictions`.
    async fn destroy_removed(&self, records: &Records, contradictions: &mut BTreeSet<GroupId>) {
        // `defect!` is a seeded bug that only tests enable: a missing record counts as evidence.
        if defect!(REPLICA_DELETED_ON_NEGATIVE_EVIDENCE) {
            // All replicas that have a log on this node.
            let groups = self.context.registry.replicas_with_log();
            for group in groups.iter().filter(|g| !records.replicas.contains_key(&g.replica)) {
                // The result does not matter: the next pass comes soon.
                let _ = self.context.registry.destroy(*group).await;
            }
        }
        // `own` is this node's state. This number changes with each recovery from a lost majority,
        // and is `None` during one. It is checked again before anything is destroyed.
        let Some(recoveries) = self.context.own.recoveries() else { return };
        // Selected by the records alone: a partly destroyed replica may be neither running nor
        // registered.
        let candidates = records.removed_from(self.context.own.id()).into_iter();
        let read = candidates.map(|group| async move { (group, self.judge(group).await) });
        let read = stream::iter(read).buffer_unordered(CONCURRENT_READS).collect::<Vec<_>>().await;
        let mut to_destroy = Vec::new();
        for (group, judged) in read {
            match judged {
                Ok((DestroyVerdict::Destroy, revision)) => to_destroy.push((group, revision)),
                Ok((DestroyVerdict::Alarm, _)) if contradictions.insert(group) => tracing::error!(
                    range = %group.range,
                    replica = %group.replica,
                    "the system range lists the replica as removed, but it is still a member of \
                     its range; keeping it"
                ),
                Ok(_) => {}
                Err(error) => tracing::debug!(range = %group.range, %error, "no evidence now"),
            }
        }
        if !to_destroy.is_empty() {
            // A simulation may pause the task here.
            holdfast_runtime::stall_point("node destroys replicas").await;
        }
        if self.context.own.recoveries() == Some(recoveries) {
            self.destroy_all(to_destroy, recoveries).await;
        }
    }

    /// Reads the evidence of a replica's removal from range 0 itself. Returns the verdict, and the
    /// revision of the record.
    async fn judge(&self, group: GroupId) -> Result<(DestroyVerdict, u64), ApiError> {
        let deadline = Deadline::after(ACCESS_TIMEOUT);
        let entry = self
            .context
            .system_range
            .store()?
            .get(layout::replica_key(group.replica), deadline)
            .await?;
        let Some(entry) = entry else { return Ok((DestroyVerdict::Keep, 0)) };
        let record = convert::replica(&decode::<ReplicaRecord>(&entry.value)?);
        if record.range != group.range {
            return Ok((DestroyVerdict::Keep, 0));
        }
        let committed = committed(&*self.context.registry, group);
        let verdict = destroy(self.context.own.id(), group.replica, &record, committed.as_ref());
        Ok((verdict, entry.revision.0))
    }

    async fn destroy_all(&self, to_destroy: Vec<ReplicaToDestroy>, recoveries: u64) {
        // Store all ids before the first replica is destroyed, so that they share one write.
        let noted = to_destroy.iter().map(|(group, _)| self.context.registry.note_removed(*group));
        let noted = join_all(noted).await;
        let destroyed = to_destroy.into_iter().zip(noted);
        let destroyed = destroyed.map(|((group, revision), noted)| async move {
            if self.context.own.recoveries() != Some(recoveries) {
                return;
            }
            let gone = remove(&*self.context.registry, group, noted).await;
            let ended = match gone {
                Ok(()) => self.forget(group, revision).await,
                Err(problem) => Err(ApiError::Internal(problem)),
            };
            if let Err(error) = ended {
                let range = group.range;
                tracing::warn!(%range, %error, "cannot delete a removed replica; will retry");
            }
        });
        stream::iter(destroyed).buffer_unordered(CONCURRENT_DELETIONS).collect::<()>().await;
    }

    /// Deletes the record of a replica that is gone.
    async fn forget(&self, group: GroupId, revision: u64) -> Result<(), ApiError> {
        let deletion = delete_if(layout::replica_key(group.replica), revision);
        self.context
            .system_range
            .store()?
            .write(vec![deletion], Deadline::after(ACCESS_TIMEOUT))
            .await
    }
}

impl ControlLoop for ReplicaCleanup {
    fn first_trigger(&self) -> Trigger {
        Trigger::MapChangeOrAfter(RETRY_INTERVAL)
    }

    /// Destroys removed replicas of this node whenever range 0 changes. Runs apart from the
    /// upkeep of ranges, since destroying waits for the disk.
    async fn step(&mut self) -> Trigger {
        let records = self.context.system_range.load();
        let mut contradictions = std::mem::take(&mut self.contradictions);
        self.destroy_removed(&records, &mut contradictions).await;
        self.contradictions = contradictions;
        Trigger::MapChangeOrAfter(RETRY_INTERVAL)
    }
}

/// Returns the last committed members of a range, if its replica runs here.
fn committed(replicas: &dyn LocalReplicas, group: GroupId) -> Option<Membership> {
    let hosted = replicas.hosted().get(&group.range).filter(|h| h.group == group).cloned()?;
    let known = hosted.replica.committed_membership();
    let position = known.position?.index;
    Some(Membership { position, voters: known.voters, members: known.members })
}

/// Destroys a replica, after an attempt to store its id as removed.
///
/// # Errors
/// The replica may still exist, or be created again: retry both steps.
async fn remove(
    replicas: &dyn LocalReplicas,
    group: GroupId,
    noted: Result<(), String>,
) -> Result<(), String> {
    // Destroy it even if its id was not stored: on a full disk, storing the id may need the space.
    replicas.destroy(group).await?;
    noted
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use futures_util::future::{BoxFuture, ready};
    use holdfast_env::lock::Mutex;
    use holdfast_model::{RangeId, ReplicaId};
    use holdfast_replica::HostedReplica;
    use holdfast_wire::peer::v1::Room;
    use holdfast_wire::system::v1::ReplicaDescriptor;

    use super::*;
    use crate::deps::DiskStatus;

    /// Replicas that can be destroyed and noted, the latter only if the disk has space.
    #[derive(Default)]
    struct Shelf {
        has_room: bool,
        destroyed: Mutex<Vec<GroupId>>,
    }

    impl LocalReplicas for Shelf {
        fn hosted(&self) -> Arc<BTreeMap<RangeId, Arc<HostedReplica>>> {
            Arc::default()
        }

        fn not_running(&self) -> BTreeMap<GroupId, String> {
            BTreeMap::new()
        }

        fn retired(&self) -> Vec<GroupId> {
            Vec::new()
        }

        fn unreadable(&self) -> BTreeMap<GroupId, String> {
            BTreeMap::new()
        }

        fn replicas_with_log(&self) -> Vec<GroupId> {
            Vec::new()
        }

        fn begin_creation(&self) -> Box<dyn Send + Sync> {
            Box::new(())
        }

        fn create(&self, _: Vec<ReplicaDescriptor>) -> BoxFuture<'_, Result<(), String>> {
            Box::pin(ready(Ok(())))
        }

        fn destroy(&self, group: GroupId) -> BoxFuture<'_, Result<(), String>> {
            self.destroyed.lock().push(group);
            Box::pin(ready(Ok(())))
        }

        fn highest_removed(&self, _: RangeId) -> Option<ReplicaId> {
            None
        }

        fn note_removed(&self, _: GroupId) -> BoxFuture<'_, Result<(), String>> {
            let noted = if self.has_room { Ok(()) } else { Err("no room".into()) };
            Box::pin(ready(noted))
        }

        fn space_level(&self) -> Room {
            Room::Unspecified
        }

        fn disk_status(&self) -> DiskStatus {
            DiskStatus::default()
        }

        fn journal_bytes(&self) -> (u64, u64) {
            (0, 0)
        }
    }

    #[tokio::test]
    async fn a_full_disk_gets_room_although_the_evidence_has_to_stay() {
        let group = GroupId { range: RangeId(7), replica: ReplicaId(1_007) };
        for has_room in [false, true] {
            let shelf = Shelf { has_room, ..Shelf::default() };
            let noted = shelf.note_removed(group).await;
            let removed = remove(&shelf, group, noted).await;
            assert_eq!(removed.is_ok(), has_room);
            assert_eq!(*shelf.destroyed.lock(), [group]);
        }
    }
}
