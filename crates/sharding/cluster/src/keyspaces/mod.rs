//! Creates, alters, replaces and drops keyspaces.
//!
//! A request only writes its intent to the keyspace's record in the system range (range 0), and
//! waits. The leader of range 0 takes the remaining steps (`reconciler.rs`), so any later leader
//! can continue them. A creation takes these steps, each idempotent:
//!
//! 1. One transaction allocates the ids, and writes the planned ranges into the keyspace's record.
//! 2. The records of the ranges and replicas are written.
//! 3. The nodes create their replicas.
//! 4. Once every range has a leader, the record's `creating` flag is cleared, and the cluster map
//!    shows the keyspace. If the keyspace is to start *suspended* (rejecting all clients), its
//!    ranges are suspended before that.
//!
//! A keyspace is a named collection of keys, divided into ranges (shards). To *replace* one is to
//! give its name to another, as in a restore. The *cluster version* is raised at the end of an
//! upgrade. `MOVES`, `SPLITS`, `OWNERS` and the like are the first versions with each feature.

mod creation;
mod dropping;
mod first_leader;
mod ranges;
mod reconciler;
mod replacement;
mod splitting;
mod suspension;

use std::sync::Arc;
use std::time::Duration;

use holdfast_gateway::api::ApiError;
use holdfast_model::limits::RANGES_PER_KEYSPACE_DEFAULT;
use holdfast_model::{History, RequestLimits, Splits};
use holdfast_placement::{ClusterView, initial_nodes};
use holdfast_runtime::Deadline;
use holdfast_wire::system::v1::{Cluster, KeyspaceRecord};
use holdfast_wire::v1;
use prost::Message;

use self::dropping::still_dropping;
use self::splitting::{range_count, stored_splits};
use crate::shared::Context;
use crate::shared::cluster_view::{NodeReports, cluster_view};
use crate::shared::first_placement::{self, NextIds};
use crate::shared::preferences::{keyspaces, leader_preferences};
use crate::system_range::layout::{self, Records, Versioned};
use crate::system_range::store::{SystemStore, at_revision, put_step};
use crate::system_range::transaction::Transaction;
use crate::system_range::{ATTEMPTS_MAX, POLL, TOO_MANY_CONFLICTS, decode};
use crate::versions::{
    LIMITS, MOVES, OLD_VERSION, OLDEST, OWNERS, QUOTAS, REQUEST_LIMITS, RETAINED_QUOTAS, SPLITS,
};

pub(crate) use creation::ReplicaCreator;
pub(crate) use reconciler::KeyspaceReconciler;
pub(crate) use replacement::{ReplacementProblems, cancel_replacement, is_out_of_service};

/// Longest wait for unreachable nodes before a keyspace starts with too few replicas.
/// By default, a node tries to reconnect at least once per second.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Number of pauses into which that wait is divided. A read of range 0 follows each, so time in
/// which this node is cut off does not count.
const RECONNECT_PAUSES: u32 = 8;

/// Serves the requests that create, alter, replace and drop keyspaces.
pub(crate) struct Keyspaces {
    /// The node's shared services. `system_range` gives access to range 0 and to this node's copy
    /// of it, and `metadata_watcher` keeps that copy and the cluster `map` current.
    context: Arc<Context>,
}

impl Keyspaces {
    pub(crate) fn new(context: &Arc<Context>) -> Self {
        Self { context: context.clone() }
    }

    /// Plans a keyspace and waits until all of its ranges have a leader.
    pub(crate) async fn create(
        &self,
        request: v1::CreateKeyspaceRequest,
        deadline: Deadline,
    ) -> Result<v1::Keyspace, ApiError> {
        self.check_disk_responds()?;
        check_kind(request.kind(), request.limits)?;
        self.check_limits(request.quota_bytes, request.limits, deadline).await?;
        let keyspace = self.decide_keyspace(&request, deadline).await?;
        loop {
            if self.context.map.peek().keyspaces.contains_key(&keyspace.name) {
                // Wait briefly for the other nodes' maps, so that the client finds it on each.
                self.context.metadata_watcher.await_peer_maps(deadline).await;
                return Ok(keyspace);
            }
            if deadline.has_passed() {
                let name = &keyspace.name;
                let reason = format!("keyspace {name:?} is still being created");
                return Err(ApiError::OutcomeUnknown { reason, deadline: true });
            }
            holdfast_runtime::sleep(POLL).await;
        }
    }

    /// Rejects changes whose completion this node could not observe: while its disk hangs, its copy
    /// of range 0 does not advance. Another node can make them.
    fn check_disk_responds(&self) -> Result<(), ApiError> {
        if self.context.registry.disk_status().does_disk_hang {
            Err(ApiError::NotReady("this node's disk is not responding".into()))
        } else {
            Ok(())
        }
    }

    /// Step 1 of a creation: plans the ranges, and writes the keyspace's record.
    async fn decide_keyspace(
        &self,
        request: &v1::CreateKeyspaceRequest,
        deadline: Deadline,
    ) -> Result<v1::Keyspace, ApiError> {
        // Range 0 itself accepts writes when disks are full, so that keyspaces can be dropped.
        // So check here that at least half of the reachable nodes have free disk space.
        self.context.fitness.check_disk_space()?;
        let store = self.context.system_range.store()?;
        let mut reports = NodeReports::default();
        // If the cluster version can move replicas, placement also uses the nodes' reports on their
        // disks and load.
        let known = self.context.system_range.records_for_version(MOVES, deadline).await?;
        if known.allows_moves() {
            self.context.reporter.gather(&known, &mut reports).await;
        }
        let pause = RECONNECT_TIMEOUT.min(deadline.remaining() / 2) / RECONNECT_PAUSES;
        let mut pauses = 0;
        let mut attempt = 0;
        while attempt < ATTEMPTS_MAX {
            let key = layout::keyspace_key(&request.name);
            if let Some(entry) = store.get(key.clone(), deadline).await? {
                let name = &request.name;
                return Err(match decode::<KeyspaceRecord>(&entry.value)?.dropping {
                    true => ApiError::FailedPrecondition(still_dropping(
                        &self.context.system_range.peek(),
                        name,
                    )),
                    false => ApiError::AlreadyExists(format!("keyspace {name:?}")),
                });
            }
            // This node's copy may not show a finished upgrade yet. If the request needs a newer
            // cluster version than the copy has, read all of range 0.
            let version = self.context.system_range.peek().cluster_version();
            let may_be_old = Splits::from(request.splits()).may_split() && version < SPLITS
                || !request.owner.is_empty() && version < OWNERS;
            let records = self
                .context
                .system_range
                .current_records(attempt > 0 || may_be_old, deadline)
                .await?;
            // Refuse a name that a replacement is giving to another keyspace.
            replacement::check_unreserved(&records, &request.name)?;
            // Refresh which nodes are unreachable. This node may have been cut off until it could
            // read range 0. If all others still counted as unreachable, it would get the only
            // replica of each range.
            self.context.reporter.update_downtimes(&records, &mut reports);
            let mut transaction = Transaction::new(&records);
            let record =
                self.plan_keyspace(request, &records, &reports, &mut transaction.cluster)?;
            if lacks_replicas(&record) && !reports.downtimes.is_empty() && pauses < RECONNECT_PAUSES
            {
                pauses += 1;
                holdfast_runtime::sleep(pause).await;
                continue;
            }
            transaction.put(key, 0, &record);
            if self.context.system_range.commit(&records, transaction, deadline).await? {
                return Ok(described(&records, record));
            }
            attempt += 1;
        }
        Err(ApiError::FailedPrecondition(TOO_MANY_CONFLICTS.into()))
    }

    /// Refuses a quota or other limits before the cluster version that has them: nodes of the
    /// earlier release would lose them when they rewrite the record.
    async fn check_limits(
        &self,
        quota_bytes: u64,
        limits: Option<v1::KeyspaceLimits>,
        deadline: Deadline,
    ) -> Result<(), ApiError> {
        let (what, needed) = match with_limits(None, limits) {
            Some(set) if set.retained_bytes.is_some() => {
                ("a quota on retained bytes", RETAINED_QUOTAS)
            }
            Some(set) if RequestLimits::from(set) != RequestLimits::default() => {
                ("a limit of transaction operations, deleted keys or watches", REQUEST_LIMITS)
            }
            Some(_) => ("a key quota or rate limit", LIMITS),
            None if quota_bytes > 0 => ("a quota", QUOTAS),
            None => return Ok(()),
        };
        let records = self.context.system_range.records_for_version(needed, deadline).await?;
        if records.cluster_version() < needed {
            let text = format!("{what} requires cluster version {needed}; {OLD_VERSION}");
            return Err(ApiError::FailedPrecondition(text));
        }
        Ok(())
    }

    /// Returns how many of the replicas wanted for each range the current nodes could hold.
    fn possible_replicas(&self, wanted: u32) -> u32 {
        let most = u32::try_from(self.context.map.load().nodes.len()).unwrap_or(u32::MAX);
        wanted.clamp(1, most.max(1))
    }

    /// Plans a keyspace with its ranges, and allocates their ids from `cluster`.
    fn plan_keyspace(
        &self,
        request: &v1::CreateKeyspaceRequest,
        records: &Records,
        reports: &NodeReports,
        cluster: &mut Cluster,
    ) -> Result<KeyspaceRecord, ApiError> {
        let factor = match request.replication_factor {
            0 => cluster.replication_factor,
            given => given,
        };
        let (splits, range_bytes) = splitting::at_creation(request, records.cluster_version())?;
        let (ranges, history) = match request.kind() {
            v1::KeyspaceKind::Etcd => (1, History::Manual),
            _ if splits.may_split() => (1, History::default()),
            _ => (RANGES_PER_KEYSPACE_DEFAULT, History::default()),
        };
        let may_have_owner = records.has_owners() && request.kind() == v1::KeyspaceKind::Etcd;
        let keyspace = v1::Keyspace {
            id: cluster.next_keyspace_id,
            name: request.name.clone(),
            ranges: match request.ranges {
                0 => ranges,
                given => given,
            },
            replication_factor: self.possible_replicas(factor),
            // The record has its own field for it.
            replication_factor_requested: 0,
            original_name: String::new(),
            history: Some(request.history.unwrap_or_else(|| history.into())),
            compaction: request.compaction,
            kind: request.kind,
            quota_bytes: request.quota_bytes,
            limits: with_limits(None, request.limits),
            suspended: request.suspended,
            splits: stored_splits(splits),
            range_bytes,
            ranges_requested: 0,
            owner: if may_have_owner { request.owner.clone() } else { String::new() },
        };
        let mut next = NextIds { range: cluster.next_range_id, replica: cluster.next_replica_id };
        let allows_moves = records.allows_moves();
        let planned = match cluster_view(records, reports).filter(|_| allows_moves) {
            Some(view) => self.place(&keyspace, factor, &view, &mut next)?,
            None => self.place_permanently(&keyspace, &mut next)?,
        };
        cluster.next_keyspace_id += 1;
        (cluster.next_range_id, cluster.next_replica_id) = (next.range, next.replica);
        let replicas = planned.iter().flat_map(|r| r.replicas.iter().map(|r| r.id)).collect();
        Ok(KeyspaceRecord {
            keyspace: Some(keyspace),
            dropping: false,
            creating: true,
            planned,
            unconfirmed_replicas: replicas,
            replicas_wanted: if allows_moves { factor } else { 0 },
            ..KeyspaceRecord::default()
        })
    }

    /// Plans the ranges of a keyspace on the nodes that take replicas and have the least load.
    fn place(
        &self,
        keyspace: &v1::Keyspace,
        factor: u32,
        view: &ClusterView,
        next: &mut NextIds,
    ) -> Result<Vec<v1::Range>, ApiError> {
        let ids = first_placement::next_ranges(keyspace, *next);
        let wanted: Vec<_> = ids.iter().map(|id| (*id, factor.max(1) as usize)).collect();
        let initial_nodes = initial_nodes(view, &wanted);
        if initial_nodes.len() < ids.len() {
            let text = "no node can accept replicas: every node has node.weight 0, is draining, is \
                        unreachable or is out of disk space";
            return Err(ApiError::FailedPrecondition(text.into()));
        }
        let map = self.context.map.load();
        let existing = leader_preferences(&map);
        let mut keyspaces = keyspaces(&map);
        keyspaces.extend(ids.iter().map(|id| (*id, holdfast_model::KeyspaceId(keyspace.id))));
        let best_leaders = self.context.fitness.ranking().best_of_all();
        Ok(first_placement::ranges_at(
            keyspace,
            &initial_nodes,
            &existing,
            &keyspaces,
            &best_leaders,
            next,
        ))
    }

    /// Plans the ranges of a keyspace in a cluster whose version does not let replicas move.
    fn place_permanently(
        &self,
        keyspace: &v1::Keyspace,
        next: &mut NextIds,
    ) -> Result<Vec<v1::Range>, ApiError> {
        let map = self.context.map.load();
        let nodes: Vec<v1::Node> = map.nodes.values().map(Into::into).collect();
        let downtime = |node| self.context.transport.unreachable_for(node).unwrap_or_default();
        let nodes = first_placement::hosts(nodes, keyspace.replication_factor, downtime)?;
        let existing = leader_preferences(&map);
        let best_leaders = self.context.fitness.ranking().best_of_all();
        Ok(first_placement::ranges(keyspace, &nodes, &existing, &best_leaders, next))
    }

    /// Changes the given settings; the leaders of the ranges apply them when they see the record.
    pub(crate) async fn alter(
        &self,
        request: &v1::AlterKeyspaceRequest,
        deadline: Deadline,
    ) -> Result<v1::Keyspace, ApiError> {
        let quota_bytes = request.quota_bytes.unwrap_or_default();
        self.check_limits(quota_bytes, request.limits, deadline).await?;
        let needed = if request.replication_factor.is_some() { MOVES } else { OLDEST };
        let records = match splitting::needs_splits(request) || request.disown {
            // This node's copy may lack the last splits or tenants.
            true => self.context.system_range.current_records(true, deadline).await?,
            false => self.context.system_range.records_for_version(needed, deadline).await?,
        };
        if records.cluster_version() < needed {
            let text = format!("the replication factor cannot be changed yet: {OLD_VERSION}");
            return Err(ApiError::FailedPrecondition(text));
        }
        let change = |record: &mut KeyspaceRecord| -> Result<(), ApiError> {
            // With two nodes, the factor shows as 2 although 3 is wanted. Setting 2 then changes
            // nothing.
            let shown = record.keyspace.as_ref().map_or(0, |k| k.replication_factor);
            let factor = request.replication_factor.filter(|factor| [*factor, shown] != [2, 2]);
            if let Some(factor) = factor {
                check_factor(factor, records.replicas_wanted(record))?;
            }
            let keyspace = record.keyspace.get_or_insert_default();
            check_kind(keyspace.kind(), request.limits)?;
            keyspace.history = request.history.or(keyspace.history);
            alter_limits(keyspace, request);
            splitting::alter(keyspace, request, &records)?;
            if request.disown {
                disown(keyspace, &records)?;
            }
            if let Some(factor) = factor {
                keyspace.replication_factor = self.possible_replicas(factor);
                record.replicas_wanted = factor;
            }
            Ok(())
        };
        let record = self.update_keyspace(&request.name, deadline, change).await?;
        let keyspace = described(&records, record);
        if RequestLimits::from(request.limits.unwrap_or_default()) != RequestLimits::default() {
            self.await_request_limits(&keyspace, deadline).await;
        }
        Ok(keyspace)
    }

    /// Waits briefly for the nodes to learn of changed limits, since the request that needed them
    /// is likely to follow. A node that takes longer learns of them later.
    async fn await_request_limits(&self, keyspace: &v1::Keyspace, deadline: Deadline) {
        let deadline = Deadline::after(RECONNECT_TIMEOUT.min(deadline.remaining() / 2));
        let id = holdfast_model::KeyspaceId(keyspace.id);
        let is_known = || self.context.map.peek().request_limits(id) == keyspace.request_limits();
        while !is_known() && !deadline.has_passed() {
            holdfast_runtime::sleep(POLL).await;
        }
        self.context.metadata_watcher.await_peer_maps(deadline).await;
    }

    async fn update_keyspace(
        &self,
        name: &str,
        deadline: Deadline,
        change: impl Fn(&mut KeyspaceRecord) -> Result<(), ApiError>,
    ) -> Result<KeyspaceRecord, ApiError> {
        let store = self.context.system_range.store()?;
        let key = layout::keyspace_key(name);
        for _ in 0..ATTEMPTS_MAX {
            let Versioned { value: mut record, revision } =
                read_keyspace(&store, name, deadline).await?;
            replacement::check_not_in_replacement(&record)?;
            change(&mut record)?;
            let compares = vec![at_revision(key.clone(), revision)];
            let steps = vec![put_step(key.clone(), record.encode_to_vec())];
            if store.transact(compares, steps, deadline).await? {
                return Ok(record);
            }
        }
        Err(ApiError::FailedPrecondition(TOO_MANY_CONFLICTS.into()))
    }
}

/// Whether a planned range has fewer replicas than the nodes of the cluster could hold.
fn lacks_replicas(record: &KeyspaceRecord) -> bool {
    let possible = record.keyspace.as_ref().map_or(0, |keyspace| keyspace.replication_factor);
    record.planned.iter().any(|range| range.replicas.len() < possible as usize)
}

/// Returns the keyspace of `record` for a response.
fn described(records: &Records, record: KeyspaceRecord) -> v1::Keyspace {
    let requested = if records.allows_moves() { records.replicas_wanted(&record) } else { 0 };
    let keyspace = record.keyspace.unwrap_or_default();
    let ranges = range_count(records, &keyspace);
    let owner = records.owner_of(&keyspace);
    v1::Keyspace { replication_factor_requested: requested, ranges, owner, ..keyspace }
}

/// Clears the owner of a keyspace, unless a tenant would get it by that.
fn disown(keyspace: &mut v1::Keyspace, records: &Records) -> Result<(), ApiError> {
    keyspace.owner.clear();
    match records.owner_of(keyspace).split_once(':') {
        None => Ok(()),
        Some((tenant, _)) => Err(ApiError::FailedPrecondition(format!(
            "keyspace {:?} would belong to tenant {tenant:?}; run `holdfast tenant remove {tenant} \
             --keep-data` first",
            keyspace.name
        ))),
    }
}

/// Changes the quotas and limits that `request` names. Equal quotas on live and on retained bytes
/// act as one, or raising the first would have no effect.
fn alter_limits(keyspace: &mut v1::Keyspace, request: &v1::AlterKeyspaceRequest) {
    if let Some(quota_bytes) = request.quota_bytes {
        let retained = keyspace.limits.as_mut().and_then(|limits| limits.retained_bytes.as_mut());
        if let Some(retained) = retained.filter(|bytes| **bytes == keyspace.quota_bytes) {
            *retained = quota_bytes;
        }
        keyspace.quota_bytes = quota_bytes;
    }
    keyspace.limits = with_limits(keyspace.limits, request.limits);
}

/// Returns the limits in `old` with those that `change` names, 0 being none; `None` if nothing is
/// limited then.
fn with_limits(
    old: Option<v1::KeyspaceLimits>,
    change: Option<v1::KeyspaceLimits>,
) -> Option<v1::KeyspaceLimits> {
    let limit = |of: fn(v1::KeyspaceLimits) -> Option<u64>| {
        change.and_then(of).or_else(|| old.and_then(of)).filter(|limit| *limit > 0)
    };
    let limits = v1::KeyspaceLimits {
        keys: limit(|limits| limits.keys),
        operations_per_second: limit(|limits| limits.operations_per_second),
        bytes_per_second: limit(|limits| limits.bytes_per_second),
        transaction_operations: limit(|limits| limits.transaction_operations),
        deleted_keys: limit(|limits| limits.deleted_keys),
        watches: limit(|limits| limits.watches),
        retained_bytes: limit(|limits| limits.retained_bytes),
    };
    (limits != v1::KeyspaceLimits::default()).then_some(limits)
}

/// Refuses limits of the etcd API for a keyspace that does not offer it.
fn check_kind(kind: v1::KeyspaceKind, limits: Option<v1::KeyspaceLimits>) -> Result<(), ApiError> {
    let set = with_limits(None, limits).unwrap_or_default();
    if kind != v1::KeyspaceKind::Etcd && set.transaction_operations.or(set.deleted_keys).is_some() {
        let text = "the limits of transaction operations and deleted keys apply to the etcd API, \
                    so a native keyspace cannot set them; use a keyspace of the kind etcd";
        return Err(ApiError::Invalid(text.into()));
    }
    Ok(())
}

/// Refuses a change to two replicas: both would have to vote, and a range with two voters needs
/// both. A keyspace that was created with two keeps them.
fn check_factor(wanted: u32, present: u32) -> Result<(), ApiError> {
    if wanted == 2 && present != 2 {
        let text = "a range with 2 voters is unavailable if either one fails, so 2 replicas are \
                    less available than 1; choose 1 or 3";
        return Err(ApiError::FailedPrecondition(text.into()));
    }
    Ok(())
}

/// Reads the record of a keyspace that is not being dropped.
async fn read_keyspace(
    store: &SystemStore,
    name: &str,
    deadline: Deadline,
) -> Result<Versioned<KeyspaceRecord>, ApiError> {
    let unknown = || ApiError::UnknownKeyspace(name.into());
    let entry = store.get(layout::keyspace_key(name), deadline).await?.ok_or_else(unknown)?;
    let value = decode::<KeyspaceRecord>(&entry.value)?;
    if value.dropping {
        return Err(unknown());
    }
    Ok(Versioned { value, revision: entry.revision.0 })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_keyspace_is_altered_to_two_replicas_unless_it_has_them() {
        for (wanted, present) in [(1, 2), (1, 3), (2, 2), (3, 1), (3, 2), (4, 3)] {
            assert_eq!(check_factor(wanted, present), Ok(()));
        }
        for present in [1, 3] {
            let refusal = check_factor(2, present).unwrap_err().to_string();
            assert!(refusal.contains("choose 1 or 3"), "{refusal}");
        }
    }

    #[test]
    fn limits_stay_until_they_are_changed_and_end_with_0() {
        let limits = |keys, operations_per_second| v1::KeyspaceLimits {
            keys,
            operations_per_second,
            ..v1::KeyspaceLimits::default()
        };
        let old = limits(Some(7), None);
        for (change, expected) in [
            (None, Some(old)),
            (Some(limits(None, Some(9))), Some(limits(Some(7), Some(9)))),
            (Some(limits(Some(0), Some(9))), Some(limits(None, Some(9)))),
            (Some(limits(Some(0), None)), None),
        ] {
            assert_eq!(with_limits(Some(old), change), expected);
        }
        assert_eq!(with_limits(None, Some(limits(Some(0), Some(0)))), None);
    }
}
