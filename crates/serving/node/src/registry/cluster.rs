//! Implements [`LocalReplicas`] and [`RecoveringReplicas`], through which the control loops of
//! `holdfast-cluster` inspect, create, destroy and recover this node's replicas. The methods only
//! delegate.
//!
//! The `Registry` holds those replicas. A [`GroupId`] identifies one replica of a range (a shard).
//! The *journal* is the write-ahead log that all replicas share.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use holdfast_cluster::{DiskStatus, LocalReplicas, RecoveringReplicas};
use holdfast_journal::GroupId;
use holdfast_model::{RangeId, ReplicaId};
use holdfast_replica::HostedReplica;
use holdfast_wire::peer::v1::{EmptyRange, EntryId, ForcedRange, ReplicaSurvey, Room};
use holdfast_wire::system::v1::{RemovedReplica, ReplicaDescriptor};

use super::Registry;

impl LocalReplicas for Registry {
    /// Returns the running replicas.
    fn hosted(&self) -> Arc<BTreeMap<RangeId, Arc<HostedReplica>>> {
        self.hosted()
    }

    /// Returns the replicas that exist here but do not run, each with the reason.
    fn not_running(&self) -> BTreeMap<GroupId, String> {
        self.not_running()
    }

    /// Returns the replicas that have lost data, and never run again.
    fn retired(&self) -> Vec<GroupId> {
        self.retired().into_keys().collect()
    }

    /// Returns the replicas that have committed entries which their leader lacks.
    fn forked(&self) -> Vec<(GroupId, String)> {
        self.forked()
    }

    /// Returns the replicas with a bad disk sector.
    fn unreadable(&self) -> BTreeMap<GroupId, String> {
        self.unreadable()
    }

    /// Returns all replicas with a log in the journal, whether or not they run.
    fn replicas_with_log(&self) -> Vec<GroupId> {
        self.journal().groups()
    }

    /// Returns a guard. Until it is dropped, replicas destroyed from now on are not created again.
    fn begin_creation(&self) -> Box<dyn Send + Sync> {
        Box::new(self.begin_creation())
    }

    fn create(&self, replicas: Vec<ReplicaDescriptor>) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move { self.create(replicas).await.map_err(|error| error.to_string()) })
    }

    /// Deletes a replica and its data. The caller must have read in the cluster's metadata that it
    /// was removed from its range.
    fn destroy(&self, group: GroupId) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move { self.destroy(group).await.map_err(|error| error.to_string()) })
    }

    /// Returns the highest replica ID of `range` that was removed from this node.
    fn highest_removed(&self, range: RangeId) -> Option<ReplicaId> {
        self.highest_removed(range)
    }

    /// Records durably that this replica, and lower IDs of its range, must never be created here.
    fn note_removed(&self, group: GroupId) -> BoxFuture<'_, Result<(), String>> {
        let saved = self.note_removed(group);
        Box::pin(async move { saved.await.map_err(|error| error.to_string()) })
    }

    /// Returns free disk space as one of three levels: enough, scarce (other nodes should lead), or
    /// none (writes that add data are rejected).
    fn space_level(&self) -> Room {
        self.space_level()
    }

    /// Returns exact figures of disk space and health.
    fn disk_status(&self) -> DiskStatus {
        DiskStatus {
            // Bytes that can be written before the disk counts as full.
            room_bytes: self.room_bytes(),
            available_bytes: self.available_bytes(),
            scarce_inodes: self.scarce_inodes(),
            // Free inodes and bytes from which a full disk accepts writes again.
            recover_above_inodes: self.inner.options.space.recover_above_inodes(),
            recover_above_bytes: self.inner.options.space.recover_above_bytes,
            is_journal_full: self.is_journal_full(),
            // The Raft logs do not advance because the journal is full.
            do_logs_stand_still: self.do_logs_stand_still(),
            stalled_for: self.stalled_for(),
            // The disk has not responded for seconds.
            does_disk_hang: self.does_disk_hang(),
            // It has not responded for a moment: the node keeps its leaderships, but takes no more.
            is_disk_stalled: self.is_disk_stalled(),
            do_flushes_fail: self.do_flushes_fail(),
        }
    }

    /// Returns the recent latency of a journal sync.
    fn sync_time(&self) -> Option<Duration> {
        self.sync_time()
    }

    /// Returns the journal's size and its limit.
    fn journal_bytes(&self) -> (u64, u64) {
        (self.journal().usage(), self.journal().limit())
    }
}

/// The steps of a disaster recovery, which rebuilds ranges that have lost their majority.
impl RecoveringReplicas for Registry {
    /// Describes the log and state of every replica.
    fn survey(&self) -> BoxFuture<'_, Vec<ReplicaSurvey>> {
        Box::pin(self.survey())
    }

    /// Returns the highest removed replica of each range.
    fn removed(&self) -> Vec<RemovedReplica> {
        self.inner.tombstones.record().0.highest
    }

    /// Restarts the replicas of the ranges that are being rebuilt, cut off from all Raft messages.
    fn hold(&self) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move { self.hold().await.map_err(|error| error.to_string()) })
    }

    /// Forgets which replicas `hold` has restarted, so that the next recovery restarts them again.
    fn end_hold(&self) {
        self.end_hold();
    }

    /// Makes a surviving replica the only member of its range.
    fn force(&self, range: ForcedRange) -> BoxFuture<'_, Result<Option<EntryId>, String>> {
        Box::pin(async move { self.force(&range).await.map_err(|error| error.to_string()) })
    }

    /// Creates the only replica of a range that has no surviving one.
    fn create_empty(&self, range: EmptyRange) -> BoxFuture<'_, Result<EntryId, String>> {
        Box::pin(async move { self.create_empty(&range).await.map_err(|error| error.to_string()) })
    }

    /// Deletes a replica of a range that is being rebuilt. Unlike `destroy`, it does not depend on
    /// the cluster's metadata. It records the replica as removed, even if that is absent.
    fn discard(&self, group: GroupId) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move { self.discard(group).await.map_err(|error| error.to_string()) })
    }
}
