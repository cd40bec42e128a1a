//! Derives the options of the node's components from the configuration: the registry of local
//! replicas, the journal (their shared write-ahead log), the storage engine and the transport.
//!
//! `squeezed!(name, usual, small)` is `usual`, except in simulations that choose `small` to reach
//! rare states.

use std::path::PathBuf;
use std::time::Duration;

use holdfast_env::squeezed;
use holdfast_journal::JournalOptions;
use holdfast_lsm::SharedOptions;
use holdfast_replica::Timings;

use crate::config::Config;
use crate::peers::TransportOptions;
use crate::registry::{RegistryOptions, SpaceOptions};

/// The journal may use segment files shorter than `segment_bytes` only if its limit holds this many
/// full-size ones. Earlier releases limit the number of files instead of their size. After a
/// downgrade, they could not append to a journal with many short files.
const SEGMENTS_FOR_SHORT: u64 = 24;

/// Missed heartbeats after which a peer counts as lost.
const HEARTBEATS_MISSED_MAX: u32 = 3;
/// One in this many bytes of the engine's cache holds single rows instead of table blocks.
const ROW_CACHE_SHARE: u64 = 8;

/// Returns the options of the registry.
pub(super) fn registry_options(config: &Config) -> RegistryOptions {
    RegistryOptions {
        data_dir: PathBuf::from(&config.node.data_dir),
        timings: timings(config),
        awake_ranges: usize::try_from(config.raft.awake_ranges).unwrap_or(usize::MAX),
        node_bytes_max: config.admission.node_bytes_max,
        range_bytes_max: config.admission.range_bytes_max,
        journal: journal_options(config),
        memory: shared_options(config),
        memtable_bytes: config.engine.memtable_bytes,
        job_threads: config.runtime.job_thread_count(),
        scrub_bytes_per_second: config.engine.scrub_bytes_per_second,
        space: SpaceOptions {
            read_only_below_bytes: config.disk.read_only_below_bytes,
            recover_above_bytes: config.disk.recover_above_bytes,
            read_only_below_inodes: config.disk.read_only_below_inodes,
            check_interval: Duration::from_millis(config.disk.check_interval_ms),
        },
    }
}

/// Returns the timings of every replica.
pub(super) fn timings(config: &Config) -> Timings {
    Timings {
        heartbeat: Duration::from_millis(config.raft.heartbeat_ms),
        heartbeat_min: Duration::from_millis(config.raft.heartbeat_ms / 2),
        election_min: Duration::from_millis(config.raft.election_min_ms),
        election_max: Duration::from_millis(config.raft.election_max_ms),
        clock_offset_max: Duration::from_millis(config.cluster.max_clock_offset_ms),
        ..Timings::default()
    }
}

fn journal_options(config: &Config) -> JournalOptions {
    let segment_bytes = config.journal.segment_bytes;
    // The few clients of a simulation would hardly ever fill the queue, even if the disk hangs.
    let queue_bytes = squeezed!("journal queue", segment_bytes, segment_bytes / 8);
    let has_short_segments =
        config.journal.limit_bytes / segment_bytes.max(1) >= SEGMENTS_FOR_SHORT;
    let short_bytes = JournalOptions::default().segment_bytes_min;
    JournalOptions {
        segment_bytes,
        segment_bytes_min: if has_short_segments {
            short_bytes
        } else {
            short_bytes.max(segment_bytes)
        },
        limit_bytes: config.journal.limit_bytes,
        cache_bytes: config.journal.cache_bytes,
        queue_bytes_max: JournalOptions::default().queue_bytes_max.min(queue_bytes),
        retention_group_bytes: config.journal.retention_range_bytes,
        ..JournalOptions::default()
    }
}

fn shared_options(config: &Config) -> SharedOptions {
    SharedOptions {
        cache_bytes: config.engine.cache_bytes,
        // The few keys of a simulation would all be in the row cache, and hardly a read would reach
        // a table.
        row_cache_bytes: squeezed!("rows", config.engine.cache_bytes / ROW_CACHE_SHARE, 0),
        index_bytes: config.engine.index_bytes,
        open_files_max: config.engine.open_files_max,
        memtable_budget_bytes: config.engine.memtable_budget_bytes,
        write_bytes_per_second: config.engine.write_bytes_per_second,
        rewrite_bytes_per_second: config.engine.rewrite_bytes_per_second,
        // With less free space, the node gives up leadership. A compaction alone should not cause
        // that.
        reserve_bytes: config.disk.recover_above_bytes,
    }
}

/// Returns the options of the connections to other nodes.
pub(super) fn transport_options(config: &Config) -> TransportOptions {
    let heartbeat = Duration::from_millis(config.raft.heartbeat_ms);
    TransportOptions {
        heartbeat_batch: config.peers.heartbeat_batch(),
        ping: heartbeat,
        unreachable_after: heartbeat * HEARTBEATS_MISSED_MAX,
        clock_offset_max: Duration::from_millis(config.cluster.max_clock_offset_ms),
        connect_timeout: Duration::from_millis(config.peers.connect_timeout_ms),
        reconnect_max: Duration::from_millis(config.peers.reconnect_max_ms),
        snapshot_bytes_per_second: config.peers.snapshot_bytes_per_second,
        snapshots_out_max: config.peers.snapshots_out_max,
        snapshots_in_max: config.peers.snapshots_in_max,
    }
}

#[cfg(test)]
mod tests {
    use holdfast_model::{ClusterId, NodeId, RangeId, ReplicaId};
    use holdfast_replica::ReplicaOptions;

    use super::*;
    use crate::config::Sources;

    /// Whether a configuration with these settings loads. If it does, replicas and journal must
    /// accept its values.
    fn loads(sets: &[(&str, u64)]) -> bool {
        let sets = sets.iter().map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>();
        let Ok(config) = Config::load(&Sources { sets: sets.clone(), ..Sources::default() }) else {
            return false;
        };
        let (node, range, replica) = (NodeId(1), RangeId(1), ReplicaId(1));
        let options = ReplicaOptions::new(ClusterId(1), node, range, replica, PathBuf::from("r"));
        let options = ReplicaOptions { timings: timings(&config), ..options };
        assert_eq!(options.validate().map_err(|e| e.to_string()), Ok(()), "{sets:?}");
        let journal = journal_options(&config).validate();
        assert_eq!(journal.map_err(|e| e.to_string()), Ok(()), "{sets:?}");
        true
    }

    #[test]
    fn journal_has_only_long_segments_under_a_low_limit() {
        let mut config = Config::load(&Sources::default()).unwrap();
        let long_bytes = config.journal.segment_bytes;
        config.journal.limit_bytes = SEGMENTS_FOR_SHORT * long_bytes;
        assert!(journal_options(&config).segment_bytes_min < long_bytes);
        config.journal.limit_bytes -= 1;
        assert_eq!(journal_options(&config).segment_bytes_min, long_bytes);
    }

    #[test]
    fn timings_that_load_are_taken_by_replicas() {
        let mut loaded = 0;
        for heartbeat in [9, 10, 11, 250, 10_000, 10_001] {
            for least in [2 * heartbeat - 1, 2 * heartbeat, 500, 60_000, 60_001] {
                for most in [least, least + 1, 3_000, 3_001, 120_000, 120_001] {
                    loaded += u32::from(loads(&[
                        ("raft.heartbeat_ms", heartbeat),
                        ("raft.election_min_ms", least),
                        ("raft.election_max_ms", most),
                    ]));
                }
            }
        }
        assert!(loaded > 20, "{loaded} loaded");
    }

    #[test]
    fn sizes_of_the_journal_that_load_are_taken_by_it() {
        const MIB: u64 = 1 << 20;
        let mut loaded = 0;
        for segment in [68 * MIB - 1, 68 * MIB, 100_000_000, 1024 * MIB, 1024 * MIB + 1] {
            for limit in [4 * segment - 1, 4 * segment, MIB << 20, (MIB << 20) + 1] {
                for cache in [MIB - 1, MIB, 65_536 * MIB, 65_536 * MIB + 1] {
                    for retention in [MIB - 1, MIB, limit / 4, limit / 4 + 1] {
                        loaded += u32::from(loads(&[
                            ("journal.segment_bytes", segment),
                            ("journal.limit_bytes", limit),
                            ("journal.cache_bytes", cache),
                            ("journal.retention_range_bytes", retention),
                        ]));
                    }
                }
            }
        }
        assert!(loaded > 10, "{loaded} loaded");
    }
}
