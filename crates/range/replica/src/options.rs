//! The options and timings of a replica, its fixed limits, and the configuration of openraft.
//!
//! A *range* is the shard that the replica belongs to, a *command* is one write request, and the
//! *journal* is the write-ahead log that all replicas of the node share.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use holdfast_env::defect;
use holdfast_model::{ClusterId, NodeId, RangeId, ReplicaId, millis};
use openraft::SnapshotPolicy;

use crate::error::{Error, Result};

/// Largest payload of one Raft entry or one append, bytes; a larger command goes alone.
pub const ENTRY_BYTES_MAX: usize = 1 << 20;
const _: () = assert!(holdfast_watch::ZERO_COPY_BYTES_MIN == ENTRY_BYTES_MAX / 2);
/// Entries of one range that may be proposed and not yet applied, on a fast network.
///
/// Commands that wait meanwhile become one entry, so that batches grow with the load by themselves.
/// A limit of one would leave the disk idle while an entry is on the network; a limit of more than
/// a few would only split what one entry, one append and one sync could carry. After a small entry
/// the limit is one: see [`PIPELINE_COMMANDS_MIN`] and [`PIPELINE_BYTES_MIN`].
pub const ENTRIES_IN_FLIGHT_MAX: usize = 2;
/// Number of commands that justify the fixed cost of an entry, which is that of several commands on
/// each of the three nodes. A second entry is sent only behind an entry this large. After a smaller
/// one, the range is probably one of many on the node, and its next commands should share an entry.
pub const PIPELINE_COMMANDS_MIN: usize = 16;
/// Number of bytes that do the same for an entry of few commands. Sending and writing them
/// dominates its cost, and the next entry should not wait for that.
pub const PIPELINE_BYTES_MIN: usize = 64 << 10;
/// Commands that may wait to be packed, per range.
pub const PROPOSALS_WAITING_MAX: usize = 4_096;
/// Reads that may wait for a quorum to confirm the leader, per range.
pub const READS_WAITING_MAX: usize = 16_384;
/// Time without any sync of the journal after which a disk that was fast counts as hanging.
pub(crate) const DISK_HANG_TIMEOUT: Duration = Duration::from_secs(5);
/// Messages from openraft's own tasks that may wait for its core, which may wait for a disk for
/// hours. Only queued messages use memory.
const NOTIFICATIONS_MAX: u64 = 1 << 20;
/// Time beyond the longest election timeout for which a restarted voter withholds its
/// vote, percent.
const BOOT_DELAY_MARGIN_PERCENT: u32 = 20;

/// Timings of the Raft group. All replicas of a range must use the same.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Timings {
    /// Interval between a leader's heartbeats.
    pub heartbeat: Duration,
    /// A follower that has acknowledged an append within this time gets no extra heartbeat.
    pub heartbeat_min: Duration,
    /// Shortest election timeout.
    pub election_min: Duration,
    /// Longest election timeout; also the leader's lease.
    pub election_max: Duration,
    /// Largest difference between wall clocks that still count as agreeing.
    pub clock_offset_max: Duration,
    /// Time without a response after which a replication session or a request for a vote is given
    /// up. Both end with their stream if it breaks or stalls: this limit is for a peer that is
    /// alive but has lost them. It must leave enough time for a slow link or a stalled disk.
    pub session_idle_max: Duration,
}

impl Default for Timings {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(250),
            heartbeat_min: Duration::from_millis(125),
            election_min: Duration::from_millis(500),
            election_max: Duration::from_millis(700),
            clock_offset_max: Duration::from_millis(500),
            session_idle_max: Duration::from_secs(900),
        }
    }
}

impl Timings {
    /// Returns the time for which a restarted voter neither votes nor campaigns: it has forgotten
    /// which leases it granted, so it waits until any lease has expired.
    pub fn boot_delay(&self) -> Duration {
        self.election_max * (100 + BOOT_DELAY_MARGIN_PERCENT) / 100
    }

    /// The age of a quorum's acknowledgement up to which lease reads are served: three quarters of
    /// the lease, so that clocks may drift apart by 10 % and more.
    pub fn lease_ack_age_max(&self) -> Duration {
        // `defect!` is true only if a test enables a seeded bug, in which the lease has no margin
        // for clock drift.
        if defect!(LEASE_WITHOUT_DRIFT_MARGIN) {
            return self.election_max;
        }
        self.election_max * 3 / 4
    }
}

/// Options of one replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaOptions {
    pub cluster: ClusterId,
    /// This node.
    pub node: NodeId,
    pub range: RangeId,
    /// This replica. Its log must exist in the journal.
    pub replica: ReplicaId,
    /// Directory of the engine; snapshots are staged beside it, in directories that end
    /// in `.staging-` and a number. The caller removes those that an earlier process has left.
    pub dir: PathBuf,
    /// Whether it was created empty, to receive half of a range that splits. It then never
    /// bootstraps its range.
    pub is_child: bool,
    pub timings: Timings,
    /// Bytes of commands of this range that may be in flight.
    pub in_flight_bytes_max: u64,
    /// Log kept for followers that are down or behind, bytes; beyond it they get a snapshot.
    pub retention_bytes: u64,
    /// Events buffered for one watch before it falls back to reading history, bytes.
    pub watch_buffer_bytes: usize,
    /// Events buffered for all watches of this replica together, bytes; beyond it a watch gets live
    /// events only while its own buffer is empty.
    pub watch_total_bytes: usize,
}

impl ReplicaOptions {
    /// Options of `replica` of `range` on `node`, with defaults for everything else.
    pub fn new(
        cluster: ClusterId,
        node: NodeId,
        range: RangeId,
        replica: ReplicaId,
        dir: PathBuf,
    ) -> Self {
        Self {
            cluster,
            node,
            range,
            replica,
            dir,
            is_child: false,
            timings: Timings::default(),
            in_flight_bytes_max: 32 << 20,
            retention_bytes: 64 << 20,
            watch_buffer_bytes: 1 << 20,
            watch_total_bytes: 32 << 20,
        }
    }

    /// Checks every option against its bounds.
    ///
    /// # Errors
    /// [`Error::Option`] names the first one that is out of its bounds.
    pub fn validate(&self) -> Result<()> {
        let t = &self.timings;
        // About a fifth of the heartbeat interval.
        let spare = t.heartbeat * 13 / 64;
        let checks = [
            (self.replica.0 != 0, "replica", "must not be 0"),
            (self.node.0 != 0, "node", "must not be 0"),
            (t.heartbeat >= Duration::from_millis(10), "heartbeat", "must be at least 10 ms"),
            (
                t.heartbeat + t.heartbeat_min + spare < t.election_min,
                "election_min",
                "must exceed the sum of heartbeat and heartbeat_min by a fifth of heartbeat",
            ),
            (t.election_max > t.election_min, "election_max", "must be greater than election_min"),
            (
                t.session_idle_max >= t.election_max,
                "session_idle_max",
                "must be at least election_max",
            ),
            (
                self.in_flight_bytes_max >= 64 << 10,
                "in_flight_bytes_max",
                "must be at least 64 KiB",
            ),
            (self.watch_buffer_bytes >= 4 << 10, "watch_buffer_bytes", "must be at least 4 KiB"),
            (
                self.watch_total_bytes >= self.watch_buffer_bytes,
                "watch_total_bytes",
                "must be at least watch_buffer_bytes",
            ),
        ];
        for (holds, option, reason) in checks {
            if !holds {
                return Err(Error::Option { option, reason });
            }
        }
        self.to_raft().map(drop)
    }

    /// openraft's configuration.
    pub(crate) fn to_raft(&self) -> Result<Arc<openraft::Config>> {
        let t = &self.timings;
        let config = openraft::Config {
            cluster_name: format!("{}/{}", self.range, self.replica),
            heartbeat_interval: millis(t.heartbeat),
            heartbeat_min_interval: Some(millis(t.heartbeat_min)),
            election_timeout_min: millis(t.election_min),
            election_timeout_max: millis(t.election_max),
            // Elections wait until leases granted before the start have certainly expired.
            enable_elect: false,
            enable_pre_vote: Some(true),
            enable_leader_restore: Some(false),
            allow_log_reversion: None,
            // A leader that gets no responses stops sending, but by the rule of `raft::acks`.
            quorum_loss_probe_interval: None,
            max_payload_entries: 1_024,
            max_append_entries: Some(1_024),
            replication_lag_threshold: 500,
            // `background.rs` triggers snapshots and purges, never openraft's own rule.
            snapshot_policy: SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: u64::MAX / 2,
            purge_batch_size: 1,
            api_channel_size: Some(4_096),
            api_batch_capacity: Some(1_024),
            api_batch_linger_ms: Some(0),
            notification_channel_size: Some(NOTIFICATIONS_MAX),
            state_machine_channel_size: Some(256),
            install_snapshot_timeout: 600_000,
            ..Default::default()
        };
        let reason = "Raft rejects these timings";
        config.validate().map(Arc::new).map_err(|_| Error::Option { option: "timings", reason })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options() -> ReplicaOptions {
        let (range, replica) = (RangeId(3), ReplicaId(1000));
        ReplicaOptions::new(ClusterId(1), NodeId(1), range, replica, PathBuf::from("x"))
    }

    #[test]
    fn the_defaults_are_valid_for_us_and_for_openraft() {
        options().validate().unwrap();
        options().to_raft().unwrap();
    }

    #[test]
    fn the_boot_delay_outlives_every_lease() {
        let timings = Timings::default();
        assert!(timings.boot_delay() > timings.election_max);
        assert!(timings.lease_ack_age_max() < timings.election_max);
    }

    #[test]
    fn timings_under_which_a_healthy_leader_is_deposed_are_refused() {
        let mut options = options();
        options.timings.heartbeat = Duration::from_millis(400);
        let error = options.validate().unwrap_err();
        assert!(matches!(error, Error::Option { option: "election_min", .. }));
    }
}
