//! A replica together with its storage, as the rest of the node sees it: its size, its status, and
//! its entry for the *cluster map*, which lists all ranges (shards) and their replicas.
//!
//! A range owns a *span* of the hash ring, and its *epoch* increases with each split. After a
//! split, the files of each half still contain records of the other one.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use holdfast_env::defect;
use holdfast_journal::{GroupId, Journal};
use holdfast_kv::{LiveData, RangeConfig, RetainedData};
use holdfast_lsm::{Engine, Stats};
use holdfast_model::{NodeId, RangeDescriptor, ReplicaId, Span, position, smaller_half_milli};
use holdfast_runtime::BoxFuture;
use holdfast_wire::system::v1::ReplicaDescriptor;
use holdfast_wire::v1;

use crate::leadership::Role;
use crate::replica::Replica;
use crate::status::Status;

/// A follower counts as caught up if it is at most this many entries behind, or has stayed within a
/// few seconds of the leader. It must also be within [`LAG_BYTES_MAX`].
const LAG_ENTRIES_MAX: u64 = 500;
/// The most bytes that a caught-up follower may lack: a few of the largest values.
const LAG_BYTES_MAX: u64 = 64 << 20;
/// Keys from which the evenness of a split is estimated.
const SAMPLED_KEYS: usize = 256;

/// A replica of this node, with its descriptors and its storage.
pub struct HostedReplica {
    pub group: GroupId,
    /// The stored description from which the replica was created.
    pub descriptor: ReplicaDescriptor,
    /// Its range as of its creation. Splits change span and epoch: see
    /// [`HostedReplica::range_config`].
    pub range: RangeDescriptor,
    pub replica: Replica,
    /// The storage engine that holds its data.
    pub engine: Arc<Engine>,
    /// The write-ahead log that all replicas of the node share.
    pub journal: Arc<Journal>,
}

impl fmt::Debug for HostedReplica {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Hosted").field("group", &self.group).finish_non_exhaustive()
    }
}

impl HostedReplica {
    /// Whether this replica leads its range, as far as it knows.
    pub fn leads(&self) -> bool {
        self.replica.leader().role == Role::Leader
    }

    /// Returns the range's own configuration as applied here; `None` before the first one.
    pub fn range_config(&self) -> Option<RangeConfig> {
        self.replica.reader().range_config()
    }

    /// Returns the range's entry that its leader publishes in the cluster map; `None` if the range
    /// is not configured, or its membership is not committed or is changing.
    pub fn copy(&self, leader: NodeId) -> Option<v1::Range> {
        let config = self.range_config()?;
        let membership = self.replica.membership();
        let position = membership.position?;
        if !membership.committed || membership.is_joint() {
            return None;
        }
        let voters = membership.voters.first()?;
        let replica = |(id, node): (&holdfast_model::ReplicaId, &NodeId)| v1::Replica {
            id: id.0,
            node_id: node.0,
            voter: voters.contains(id),
        };
        Some(v1::Range {
            id: config.range.0,
            keyspace_id: config.keyspace.0,
            start: config.span.start,
            end: config.span.end,
            epoch: config.epoch.0,
            membership_term: position.term.0,
            membership_index: position.index.0,
            replicas: membership.members.iter().map(replica).collect(),
            leader_node_id: leader.0,
            child: None,
        })
    }

    /// Whether this replica leads and every other member is among `connected`, responds and has
    /// caught up.
    pub fn is_fully_replicated(&self, connected: &BTreeSet<NodeId>) -> bool {
        let status = self.replica.status();
        status.role == Role::Leader
            && self.behind(&status, connected).is_empty()
            && self.replica.is_acked_by_all()
    }

    /// Returns the nodes of other members that are not among `connected` or not caught up. Only the
    /// leader knows that; on other replicas the result means nothing.
    fn behind(&self, status: &Status, connected: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let last = status.last_log.map_or(0, |index| index.0);
        let is_close = |id: &ReplicaId| {
            let matched = status.followers.get(id).copied().flatten();
            matched.is_some_and(|index| {
                (index.0 + LAG_ENTRIES_MAX >= last || self.replica.keeps_pace(*id))
                    && self.journal.bytes_after(self.group, index.0) <= LAG_BYTES_MAX
            })
        };
        let own = self.group.replica;
        let others = status.membership.members.iter().filter(|(id, _)| **id != own);
        let behind = others.filter(|(id, node)| !connected.contains(node) || !is_close(id));
        behind.map(|(_, node)| *node).collect()
    }

    /// Returns the bytes the replica holds in memory and on disk. Files from before a split count
    /// by the share that it still owns. Cost: a sum over its tables.
    pub fn data_bytes(&self) -> u64 {
        own_bytes(&self.engine.stats())
    }

    /// Like `data_bytes`, but includes the records that a split has given to other ranges.
    pub fn stored_bytes(&self) -> u64 {
        self.engine.stats().held_bytes()
    }

    /// Returns the size of the files that may still contain records of other ranges.
    pub fn foreign_bytes(&self) -> u64 {
        self.engine.stats().foreign_bytes
    }

    /// Returns how evenly a split would divide the keys, as the smaller half's share in thousandths
    /// ([`smaller_half_milli`]). It is estimated from a sample of the range's keys; `None` if the
    /// span cannot be halved, or no key could be read. Reads on a blocking thread.
    pub fn parted_keys_milli(&self) -> BoxFuture<'_, Option<u32>> {
        Box::pin(async move {
            let span = self.range_config()?.span;
            let engine = self.engine.clone();
            let sampled = self.replica.inner.pool.run(move || engine.sample_keys(SAMPLED_KEYS));
            let keys = sampled.await.ok()?.ok()?;
            smaller_half_milli(span, &keys.iter().map(|key| position(key)).collect::<Vec<_>>())
        })
    }

    /// Returns the span, and the data in it that counts towards the quotas of the keyspace; `None`
    /// if the replica is empty.
    ///
    /// Until the live data is counted, the size of the files stands in for it, with a key count of
    /// 0. Files that hold only tombstones do not count: the last tombstones stay until the next
    /// write, which the quota would refuse.
    pub fn counted(&self) -> Option<(Span, RetainedData)> {
        if let Some(counted) = self.replica.reader().counted() {
            return Some((counted.span, counted.retained()));
        }
        let span = self.range_config()?.span;
        let stats = self.engine.stats();
        let counted = u128::from(stats.held_bytes().saturating_sub(stats.deletion_bytes));
        let own = counted * u128::from(own_bytes(&stats)) / u128::from(stats.held_bytes().max(1));
        let live = LiveData { keys: 0, bytes: u64::try_from(own).unwrap_or(u64::MAX) };
        Some((span, RetainedData { live, ..RetainedData::default() }))
    }

    /// Sets whether the space of dead data has to be reclaimed soon. Never waits for a disk.
    pub fn want_space(&self, is_wanted: bool) {
        self.engine.want_space(is_wanted);
    }

    /// Returns the replica's state for status responses.
    pub fn status(&self, connected: &BTreeSet<NodeId>) -> v1::ReplicaStatus {
        let status = self.replica.status();
        let behind = match status.role {
            Role::Leader => self.behind(&status, connected),
            _ => BTreeSet::new(),
        };
        let live = self.replica.reader().live();
        let stats = self.engine.stats();
        v1::ReplicaStatus {
            range_id: self.group.range.0,
            replica_id: self.group.replica.0,
            role: role_name(status.role).into(),
            term: status.term.0,
            leader_node_id: status.leader.map_or(0, |(_, node)| node.0),
            last_log_index: status.last_log.map_or(0, |index| index.0),
            committed_index: status.committed.map_or(0, |position| position.index.0),
            applied_index: status.point.index.0,
            durable_index: status.durable.0,
            revision: status.point.revision.0,
            clock_ms: status.point.clock_ms,
            data_bytes: own_bytes(&stats),
            foreign_bytes: stats.foreign_bytes,
            fully_replicated: status.role == Role::Leader && behind.is_empty(),
            keyspace: self.descriptor.keyspace.clone(),
            failure: String::new(),
            behind_node_ids: behind.into_iter().map(|node| node.0).collect(),
            suspended: self.replica.reader().is_suspended(),
            is_counted: live.is_some(),
            live_bytes: live.map_or(0, |live| live.bytes),
            live_keys: live.map_or(0, |live| live.keys),
            ..v1::ReplicaStatus::default()
        }
    }
}

fn own_bytes(stats: &Stats) -> u64 {
    // `defect!` is true only if a test enables a seeded bug, in which both halves of a split report
    // the whole size.
    if defect!(HALVES_COUNT_DOUBLE) { stats.held_bytes() } else { stats.own_bytes() }
}

/// Returns the name of a role in status responses and metrics.
pub fn role_name(role: Role) -> &'static str {
    match role {
        Role::Learner => "learner",
        Role::Follower => "follower",
        Role::Candidate => "candidate",
        Role::Leader => "leader",
        Role::Stopped => "stopped",
    }
}

#[cfg(test)]
mod tests {
    use holdfast_lsm::Stats;

    #[test]
    fn the_size_of_a_replica_includes_the_files_of_long_values() {
        let mut stats = Stats { memtable_bytes: 1, blob_bytes: 100, ..Stats::default() };
        stats.level_bytes[0] = 10;
        assert_eq!(stats.held_bytes(), 111);
    }
}
