//! Releases the history that backups retain in a range whose disks are short of space.
//!
//! A *mark* is a revision whose data a range retains, so that the next backup can be incremental.
//! Without marks, the range discards the history before its *compacted* revision.
//!
//! A range is a shard, and `HostedReplica` is its replica on this node. `Quotas` is the service
//! that limits the space of keyspaces. A background task of the node, a *control loop*, calls this
//! in each of its *rounds*.

use std::time::Duration;

use holdfast_kv::Command;
use holdfast_kv::command::ReleaseMarks;
use holdfast_replica::HostedReplica;
use holdfast_runtime::Deadline;

use super::Quotas;

/// Timeout of the proposal. The next round of the control loop tries again.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(2);

impl Quotas {
    /// Releases all marks of a range that this node leads, if a disk is short of space and the
    /// marks keep old versions from being removed.
    pub(crate) async fn release_marks_if_low_on_space(&self, hosted: &HostedReplica) {
        let reader = hosted.replica.reader();
        let Some(oldest) = reader.kept_marks().iter().map(|mark| mark.revision).min() else {
            return;
        };
        // `fitness` has the reported state of all nodes' disks.
        let node = self.context.fitness.voter_short_of_space(hosted).map(|node| node.0);
        let usage = self.usage(hosted.range.keyspace).unwrap_or_default();
        if node.is_none() && !usage.crowds_disk {
            return;
        }
        // The marks may begin to retain data later, when history is compacted. That would not wake
        // the control loop, so ask it to call this again.
        self.context.rounds.request_more();
        // Marks at or after the compacted revision retain nothing extra.
        if oldest >= reader.compacted().0 {
            return;
        }
        let range = hosted.range.id;
        let command = Command::single(ReleaseMarks::default());
        match hosted.replica.propose(&command, Deadline::after(PROPOSAL_TIMEOUT)).await {
            Ok(_) => tracing::warn!(
                %range,
                node,
                "disk space is low: released the history that was kept for incremental backups; \
                 the next backup of the keyspace is a full one"
            ),
            Err(error) => tracing::debug!(%range, %error, "kept marks are not released now"),
        }
    }
}
