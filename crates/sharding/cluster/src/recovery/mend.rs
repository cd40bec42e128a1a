//! The last step of a disaster recovery: repairs the cluster's metadata, so that it agrees with the
//! remaining nodes and their replicas.
//!
//! By now, each range (shard) that lost its majority has been rebuilt. If that was done from a
//! single replica, the range was *forced*, and may have lost writes. Range 0 stores the metadata
//! (`Records` is a copy of it), so the metadata itself may be outdated.
//!
//! For example, nodes 1 and 2 are lost, and range 0 was forced on node 3, which had not yet
//! received the record of the new node 4. The repair adds node 4, and marks nodes 1 and 2 as
//! removed. It learns the actual state from *surveys*, the nodes' reports on their replicas. The
//! *remains* of a range are its replicas in all surveys.
//!
//! The writes do not fit one transaction. The node that runs the recovery commits a prefix of them,
//! and computes them again from a new read of range 0 and new surveys, until none is left. They
//! have these effects:
//!
//! * The `Lineage` record counts the cluster's recoveries. That count rises once, however often the
//!   recovery is repeated. It then exceeds the count in every node's *map* (routing table), and in
//!   the backups that the operator has supplied. The revisions of new keyspaces start at a minimum
//!   that follows from the time of the recovery.
//! * A forced range 0 gets the users and the settings of a backup, unless its own are newer.
//! * Lost nodes are removed, and remaining nodes that range 0 has forgotten are added.
//! * Each replica of a range that was not forced gets a record, so that its leader can remove it.
//! * Unfinished drops of keyspaces are completed. An unfinished creation is abandoned if a range is
//!   missing and none has data.
//! * A keyspace that is taking another's name, as in a restore, may have lost all replicas of a
//!   range. That replacement is canceled before the range is created again.
//!
//! Invariants:
//! * After any prefix, the [`Inventory`] (the keyspaces and ranges that should exist) is the same.
//! * The ranges of a keyspace are written before the keyspace, so no map shows a part of it.
//! * The *spans* (intervals of key hashes) of the ranges of existing keyspaces change after all
//!   else, in one transaction if they fit.
//! * The keyspace counter is raised last: a lower ID without a record means a dropped keyspace.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use holdfast_model::limits::{NAME_BYTES_MAX, TRANSACTION_OPERATIONS_MAX};
use holdfast_model::{LogIndex, NodeId, RangeId};
use holdfast_placement::recovery::{Fate, RangeRemains, Survivor, next_unused, repaired_records};
use holdfast_placement::{NodeState, RangeRecords, ReplicaRecord};
use holdfast_wire::peer::v1::NodeSurvey;
use holdfast_wire::system::v1::{
    Cluster, ClusterVersion, KeyspaceRecord, Lineage, NodeRecord, RangeRecord, node_record,
};
use holdfast_wire::v1;
use prost::Message;

use super::backups;
use super::inventory::{Inventory, KeyspaceEntry, KeyspaceSource};
use super::plan::unfilled;
use super::surveys::Surveys;
use crate::keyspaces::cancel_replacement;
use crate::system_range::convert;
use crate::system_range::layout::{self, Records};
use crate::system_range::store::{at_revision, delete_step, put_step};
use crate::system_range::transaction::{Transaction, revision_of};
use crate::versions::{BEGUN_BACKUPS, LINEAGE, RECOVERY};

/// The number of recent recoveries for which `Lineage` keeps the highest revision of range 0 that
/// they knew of. If a backup predates a recovery but has a higher revision, that recovery has not
/// compared it with the remaining replicas.
const RECOVERED_REVISIONS_MAX: usize = 16;
/// Operations of a transaction, besides the two for the cluster's own record.
pub(super) const OPERATIONS_MAX: usize = TRANSACTION_OPERATIONS_MAX - 2;
/// The gap that is left in IDs, and in the revision of the users, after range 0 was forced. The
/// lost nodes may have used values that only clients and backups know.
pub(super) const ID_GAP: u64 = 1_000;

/// A change of one record.
#[derive(Debug)]
struct RecordWrite {
    key: Bytes,
    /// `None` deletes it.
    value: Option<Vec<u8>>,
    /// The revision that the record must still have. Records of ranges and replicas need none:
    /// during a recovery, nodes write only what the surveys show anyway.
    unchanged: Option<u64>,
}

/// The writes that are left.
pub(super) struct MetadataRepair<'a> {
    records: &'a Records,
    surveys: &'a Surveys,
    /// The nodes that this recovery or an earlier one has lost.
    gone: BTreeSet<NodeId>,
    /// The replicas and the planned move that range 0 records for each range.
    by_range: BTreeMap<RangeId, RangeRecords>,
    writes: Vec<RecordWrite>,
    /// The writes that finish or undo splits. They follow the others.
    span_writes: Vec<RecordWrite>,
    /// The consequences of the writes that the operator should know.
    pub(super) warnings: Vec<String>,
}

impl<'a> MetadataRepair<'a> {
    /// Computes the writes. `records` was read before `surveys`, and no range needs recovery any
    /// more.
    pub(super) fn new(records: &'a Records, surveys: &'a Surveys, inventory: &Inventory) -> Self {
        let mut mending = Self {
            records,
            surveys,
            gone: surveys.gone(),
            by_range: records.by_range(),
            writes: Vec::new(),
            span_writes: Vec::new(),
            warnings: Vec::new(),
        };
        mending.lineage();
        mending.nodes();
        let remains = surveys.remains();
        // Each `listed` is a keyspace with all its ranges. The *abandoned* ones were being dropped,
        // or are incomplete and never had data.
        inventory.abandoned.values().for_each(|listed| mending.abandon(listed, &remains));
        for listed in inventory.kept.values() {
            // Ranges that splits have created come first: if the writes do not fit one transaction,
            // spans then overlap and leave no gap.
            let ranges = listed.ranges.iter().rev();
            for (range, remains) in
                ranges.filter_map(|(id, r)| Some((r, inventory.remains.get(id)?)))
            {
                mending.range(listed, range, remains);
            }
            mending.splits(listed, &remains);
            mending.keyspace(listed, inventory);
        }
        // Delete the markers of recreated ranges that no longer wait for data from a backup.
        let waiting = unfilled(records, surveys);
        let is_done = |id: &&RangeId| !waiting.contains(id) || !inventory.remains.contains_key(id);
        for id in records.unfilled.iter().filter(is_done) {
            mending.delete(layout::unfilled_key(*id));
        }
        mending
    }

    /// Returns as many writes as fit one transaction; `None` if none is left.
    pub(super) fn next_transaction(&self) -> Option<Transaction> {
        let mut transaction = Transaction::new(self.records);
        let mut keys = BTreeSet::new();
        let writes = if self.writes.is_empty() { &self.span_writes } else { &self.writes };
        for RecordWrite { key, value, unchanged } in writes {
            let operations = transaction.compares.len() + transaction.steps.len();
            if operations + 2 > OPERATIONS_MAX || !keys.insert(key) {
                break;
            }
            transaction.compares.extend(unchanged.map(|known| at_revision(key.clone(), known)));
            transaction.steps.push(match value {
                Some(value) => put_step(key.clone(), value.clone()),
                None => delete_step(key.clone()),
            });
        }
        (!transaction.is_empty()).then_some(transaction)
    }

    fn put(&mut self, key: Bytes, unchanged: Option<u64>, record: &impl Message) {
        self.writes.push(RecordWrite { key, value: Some(record.encode_to_vec()), unchanged });
    }

    fn delete(&mut self, key: Bytes) {
        self.writes.push(RecordWrite { key, value: None, unchanged: None });
    }

    /// Counts this recovery, unless range 0 has done so already.
    fn lineage(&mut self) {
        let (records, surveys) = (self.records, self.surveys);
        let version = surveys.cluster_version().max(records.cluster_version());
        let known = records.lineage.as_ref().map(|known| known.value.clone()).unwrap_or_default();
        let mut lost: BTreeSet<u64> = known.lost_node_ids.iter().copied().collect();
        lost.extend(surveys.lost.iter().map(|node| node.0));
        // A recovery from corruption loses no node.
        let started_at_ms = surveys.started_at_ms().filter(|_| surveys.holds_ranges()).unwrap_or(0);
        let is_new = lost.len() > known.lost_node_ids.len() || known.began_at_ms < started_at_ms;
        if version < LINEAGE || !is_new {
            return;
        }
        let seen = surveys.best_map().map_or(0, |map| map.revision);
        let seen = seen.max(surveys.backups.system_revision);
        let recoveries = known.recoveries.max(surveys.recoveries()).saturating_add(1);
        let revisions =
            (known.recoveries..recoveries).map(|_| seen).chain(known.recovered_revisions);
        let count = if version >= BEGUN_BACKUPS { RECOVERED_REVISIONS_MAX } else { 0 };
        let next = Lineage {
            recoveries,
            lost_node_ids: lost.into_iter().collect(),
            began_at_ms: known.began_at_ms.max(surveys.wall_ms()).max(started_at_ms),
            recovered_revisions: revisions.take(count).collect(),
        };
        let unchanged = Some(revision_of(records.lineage.as_ref()));
        self.put(Bytes::from_static(layout::LINEAGE), unchanged, &next);
    }

    /// Removes the lost nodes, and adds the remaining ones that range 0 has forgotten.
    fn nodes(&mut self) {
        let (records, surveys) = (self.records, self.surveys);
        for NodeId(id) in self.gone.clone() {
            let known = records.nodes.get(&id);
            if known.is_some_and(|known| convert::node_state(&known.value) == NodeState::Removed) {
                continue;
            }
            let removed = NodeRecord {
                node: Some(v1::Node { id, ..v1::Node::default() }),
                store_id: known.map(|known| known.value.store_id.clone()).unwrap_or_default(),
                state: node_record::State::Removed.into(),
                joined_at_ms: known.map_or(surveys.wall_ms(), |known| known.value.joined_at_ms),
                ..NodeRecord::default()
            };
            self.put(layout::node_key(id), Some(revision_of(known)), &removed);
        }
        for node in surveys.nodes.values().filter(|n| !records.nodes.contains_key(&n.node_id)) {
            self.put(layout::node_key(node.node_id), Some(0), &joined(node));
        }
        if records.cluster_version() < RECOVERY {
            let known = Some(revision_of(records.version.as_ref()));
            let version = ClusterVersion { version: RECOVERY, reached: 0 };
            self.put(Bytes::from_static(layout::VERSION), known, &version);
        }
    }

    /// Drops a keyspace. Its ranges need not be closed first: every node gets the new map before it
    /// is released, and the lost ones are refused.
    fn abandon(&mut self, listed: &KeyspaceEntry, remains: &BTreeMap<RangeId, RangeRemains>) {
        let name = &listed.keyspace.name;
        let known = self.records.keyspaces.get(name);
        let known = known.filter(|_| matches!(listed.source, KeyspaceSource::Record { .. }));
        if let Some(known) = known.filter(|known| !known.value.dropping) {
            if known.value.creating {
                let text = "was still being created, and has been dropped; create it again";
                self.warnings.push(format!("keyspace {name:?} {text}"));
            }
            let dropping = KeyspaceRecord { dropping: true, ..known.value.clone() };
            return self.put(layout::keyspace_key(name), Some(known.revision), &dropping);
        }
        for id in &listed.leftovers {
            self.mark_removed(*id, remains);
        }
        for id in listed.leftovers.iter().chain(listed.ranges.keys()).copied() {
            if listed.ranges.contains_key(&id) {
                self.mark_removed(id, remains);
            }
            if self.records.splits.contains_key(&id) {
                self.delete(layout::split_key(id));
            }
            if self.records.ranges.contains_key(&id) {
                self.delete(layout::range_key(id));
            }
        }
        if let Some(known) = known {
            let key = layout::keyspace_key(name);
            self.writes.push(RecordWrite { key, value: None, unchanged: Some(known.revision) });
        }
    }

    /// Marks all replicas of a range as removed.
    fn mark_removed(&mut self, id: RangeId, remains: &BTreeMap<RangeId, RangeRemains>) {
        let old = self.by_range.remove(&id).unwrap_or_default();
        let found = remains.get(&id).into_iter().flat_map(|range| &range.replicas);
        let hosts = old.replicas.iter().map(|(replica, record)| (*replica, record.node));
        let hosts = hosts.chain(found.map(|remnant| (remnant.replica, remnant.node)));
        let removed_at = Some(LogIndex(u64::MAX));
        let condemned = hosts.filter(|(_, node)| !self.gone.contains(node)).map(|(one, node)| {
            (one, ReplicaRecord { range: id, node, planned_on: None, removed_at })
        });
        let new = RangeRecords { planned_move: None, replicas: condemned.collect() };
        self.replicas(id, &old, &new);
        self.forget_divergence(id);
    }

    /// Removes the leftovers of a keyspace, and the splits that are finished or void.
    fn splits(&mut self, listed: &KeyspaceEntry, remains: &BTreeMap<RangeId, RangeRemains>) {
        let deletion = |key| RecordWrite { key, value: None, unchanged: None };
        for id in &listed.leftovers {
            self.mark_removed(*id, remains);
            if self.records.ranges.contains_key(id) {
                self.span_writes.push(deletion(layout::range_key(*id)));
            }
        }
        for id in &listed.rejoined {
            self.warnings.push(format!(
                "range {} of keyspace {:?} has taken back keys that had been split from it, \
                 because only its survivor had a copy of them, from before the split",
                id.0, listed.keyspace.name
            ));
        }
        for (parent, record) in &self.records.splits {
            let child = record.value.child.as_ref().map(|child| RangeId(child.id));
            let is_void = child.is_some_and(|child| listed.leftovers.contains(&child));
            let epoch = listed.ranges.get(parent).map(|range| range.epoch);
            let is_outdated = epoch.is_some_and(|epoch| epoch != record.value.epoch);
            if is_void || is_outdated || listed.leftovers.contains(parent) {
                self.span_writes.push(deletion(layout::split_key(*parent)));
            }
        }
    }

    fn range(&mut self, listed: &KeyspaceEntry, range: &v1::Range, remains: &RangeRemains) {
        let id = RangeId(range.id);
        let old = self.by_range.remove(&id).unwrap_or_default();
        let new = repaired_records(id, remains, &old, &self.gone, self.surveys.is_rolled_back());
        self.replicas(id, &old, &new);
        let published = self.records.ranges.get(&id).and_then(|known| known.value.range.as_ref());
        let (start, end, epoch) = (range.start, range.end, range.epoch);
        let is_reshaped = published.is_none_or(|known| (known.end, known.epoch) != (end, epoch));
        let next = match (remains.fate(), published) {
            (Fate::Forced(survivor), _) => {
                self.forget_divergence(id);
                let members =
                    |of: &v1::Range| (of.membership_term, of.membership_index, of.replicas.clone());
                let forced = forced_copy(self.surveys, range, survivor);
                Some(forced)
                    .filter(|forced| is_reshaped || published.map(members) != Some(members(forced)))
            }
            // Without a leader, the planner waits until the range has published itself.
            (_, None) => Some(unpublished_copy(range, remains)),
            (_, Some(known)) => {
                is_reshaped.then(|| v1::Range { start, end, epoch, ..known.clone() })
            }
        };
        if next.is_none() {
            return;
        }
        let value = Some(RangeRecord { range: next }.encode_to_vec());
        let write = RecordWrite { key: layout::range_key(id), value, unchanged: None };
        match is_reshaped
            && listed.has_split
            && matches!(listed.source, KeyspaceSource::Record { .. })
        {
            true => self.span_writes.push(write),
            false => self.writes.push(write),
        }
    }

    /// Adds the writes that turn the `old` records of a range into the `new` ones.
    fn replicas(&mut self, id: RangeId, old: &RangeRecords, new: &RangeRecords) {
        if old.planned_move.is_some() && new.planned_move.is_none() {
            self.delete(layout::move_key(id));
        }
        for (replica, record) in &new.replicas {
            if old.replicas.get(replica) != Some(record) {
                self.put(layout::replica_key(*replica), None, &convert::replica_record(record));
            }
        }
        for replica in old.replicas.keys().filter(|one| !new.replicas.contains_key(one)) {
            self.delete(layout::replica_key(*replica));
        }
    }

    fn forget_divergence(&mut self, id: RangeId) {
        if self.records.divergences.contains_key(&id) {
            self.delete(layout::divergence_key(id));
        }
    }

    fn keyspace(&mut self, listed: &KeyspaceEntry, inventory: &Inventory) {
        let name = &listed.keyspace.name;
        let known = self.records.keyspaces.get(name);
        let Some(known) = known.filter(|_| matches!(listed.source, KeyspaceSource::Record { .. }))
        else {
            return self.restore_keyspace(listed, inventory);
        };
        // First leaders that can no longer be members must not be created.
        let may_join = |range: &&v1::Range| {
            inventory.remains.get(&RangeId(range.id)).is_some_and(|range| !range.is_held)
        };
        let founders = known.value.planned.iter().filter(may_join).flat_map(|one| &one.replicas);
        let founders = founders.filter(|replica| !self.gone.contains(&NodeId(replica.node_id)));
        let founders: BTreeSet<u64> = founders.map(|replica| replica.id).collect();
        let mut next = known.value.clone();
        next.unconfirmed_replicas.retain(|replica| founders.contains(replica));
        backups::fill_settings(self.records, self.surveys, &mut next, known.revision);
        if next != known.value {
            layout::forget_plan(&mut next);
            self.put(layout::keyspace_key(name), Some(known.revision), &next);
        }
    }

    /// Writes the record of a keyspace that range 0 has forgotten.
    fn restore_keyspace(&mut self, listed: &KeyspaceEntry, inventory: &Inventory) {
        let mut keyspace = listed.keyspace.clone();
        let old_name = &listed.keyspace.name;
        let is_free = |name: &String| {
            let holder = self.records.keyspaces.get(name).and_then(|r| r.value.keyspace.as_ref());
            holder.is_none_or(|holder| inventory.abandoned.contains_key(&holder.id))
        };
        let stem: String = old_name.chars().take(NAME_BYTES_MAX / 2).collect();
        let others = (keyspace.id..).map(|number| format!("{stem}-{number}"));
        keyspace.name =
            [old_name.clone()].into_iter().chain(others).find(is_free).unwrap_or_default();
        let name = keyspace.name.clone();
        if self.records.keyspaces.contains_key(&name) {
            // The abandoned keyspace has to be deleted first.
            return;
        }
        // The caller swaps the names as its backups have them, once it has filled the ranges.
        let mut saved = self.surveys.backups.keyspaces.iter().flat_map(|one| &one.keyspace);
        if name != *old_name && !saved.any(|one| (one.id, &one.name) == (keyspace.id, old_name)) {
            self.warnings.push(format!(
                "two keyspaces had the name {old_name:?}; the newer one is now {name:?}; `holdfast \
                 keyspace replace {old_name} --with {name}` swaps them"
            ));
        }
        if listed.source == KeyspaceSource::Replicas {
            self.warnings.push(format!(
                "the settings of keyspace {name:?} were lost; check them with `holdfast keyspace \
                 show {name}`"
            ));
        }
        if !self.records.has_owners() {
            keyspace.owner.clear();
        }
        let requested = std::mem::take(&mut keyspace.replication_factor_requested);
        let replicas_wanted = requested.max(keyspace.replication_factor);
        let record = KeyspaceRecord { keyspace: Some(keyspace), replicas_wanted, ..<_>::default() };
        self.put(layout::keyspace_key(&name), Some(0), &record);
    }
}

fn joined(node: &NodeSurvey) -> NodeRecord {
    NodeRecord {
        node: node.node.clone(),
        store_id: node.store_id.clone(),
        newest_version: node.newest_version,
        state: node_record::State::Active.into(),
        joined_at_ms: node.wall_ms,
        ..NodeRecord::default()
    }
}

/// Returns the copy that a forced range publishes.
fn forced_copy(surveys: &Surveys, range: &v1::Range, survivor: Survivor) -> v1::Range {
    let replica = surveys.replica(survivor.node, survivor.replica);
    let position = replica.and_then(|one| one.membership.as_ref()?.position).unwrap_or_default();
    v1::Range {
        membership_term: position.term,
        membership_index: position.index,
        replicas: vec![v1::Replica {
            id: survivor.replica.0,
            node_id: survivor.node.0,
            voter: true,
        }],
        leader_node_id: survivor.node.0,
        ..range.clone()
    }
}

/// Returns a copy of a running range that any copy of its leader replaces.
fn unpublished_copy(range: &v1::Range, remains: &RangeRemains) -> v1::Range {
    let newest = remains.replicas.iter().max_by_key(|remnant| remnant.last);
    let replicas = newest.into_iter().flat_map(|newest| {
        let membership = &newest.membership;
        membership.members.iter().map(|(id, node)| v1::Replica {
            id: id.0,
            node_id: node.0,
            voter: membership.is_voter(*id),
        })
    });
    v1::Range {
        membership_term: 0,
        membership_index: 0,
        replicas: replicas.collect(),
        leader_node_id: 0,
        ..range.clone()
    }
}

/// Returns a keyspace that is about to replace another one although one of its ranges is `lost`,
/// and the transaction that cancels this. Otherwise the empty range would be put into service.
pub(super) fn cancellation<'a>(
    records: &Records,
    inventory: &'a Inventory,
    lost: &[RangeId],
) -> Option<(&'a str, Transaction)> {
    let is_affected = |listed: &&KeyspaceEntry| {
        matches!(listed.source, KeyspaceSource::Record { .. })
            && listed.ranges.keys().any(|id| lost.contains(id))
    };
    let mut names = inventory.kept.values().filter(is_affected).map(|one| &*one.keyspace.name);
    names.find_map(|name| Some((name, cancel_replacement(records, name)?)))
}

/// Returns the counters of `known`, above every ID that a node has stored.
pub(super) fn raised(known: &Cluster, surveys: &Surveys) -> Cluster {
    let highest = surveys.highest_ids();
    let margin = if surveys.is_rolled_back() { ID_GAP } else { 0 };
    Cluster {
        // A node that no remaining one has contacted is refused by the ID of its data directory.
        next_node_id: next_unused(known.next_node_id, highest.node_id),
        next_keyspace_id: next_unused(known.next_keyspace_id, highest.keyspace_id + margin),
        next_range_id: next_unused(known.next_range_id, highest.range_id + margin),
        next_replica_id: next_unused(known.next_replica_id, highest.replica_id + margin),
        ..known.clone()
    }
}

/// Returns the last transaction of a recovery. It raises the counters, and if range 0 was forced,
/// it replaces the key for tokens: a token may stem from a password that range 0 has lost.
pub(super) fn last_transaction(records: &Records, surveys: &Surveys, key: Bytes) -> Transaction {
    let mut transaction = Transaction::new(records);
    transaction.cluster = raised(&transaction.cluster, surveys);
    let seen = surveys.nodes.values().map(|node| node.users_revision).max().unwrap_or(0);
    let saved = backups::newer_users(records, surveys);
    if !surveys.is_rolled_back() || (records.auth.is_none() && seen == 0 && saved.is_none()) {
        return transaction;
    }
    let mut auth = records.users();
    // Nodes ignore users with a lower revision than they know.
    auth.revision = auth.revision.max(seen) + ID_GAP;
    if let Some(saved) = saved {
        saved.replace(&mut auth, records.has_owners());
    }
    (auth.token_key, auth.former_token_key) = (key, Bytes::new());
    auth.token_key_since_ms = surveys.wall_ms();
    auth.users.iter_mut().for_each(|user| user.tokens_from = auth.revision);
    transaction.require(Bytes::from_static(layout::AUTH), revision_of(records.auth.as_ref()));
    transaction.steps.extend(records.change_of_users(auth, OPERATIONS_MAX - 1));
    transaction
}

/// Returns the losses that the repair cannot undo, and that the plan does not show.
pub(super) fn remaining_problems(
    records: &Records,
    surveys: &Surveys,
    inventory: &Inventory,
) -> Vec<String> {
    let mut problems = Vec::new();
    let had_users = surveys.best_map().is_some_and(|map| map.has_users);
    if had_users && !records.auth.as_ref().is_some_and(|auth| auth.value.enabled) {
        let text = "the change that enabled authentication was lost, so every client has full \
                    access; see `holdfast auth list`, and run `holdfast auth enable`";
        problems.push(text.to_owned());
    }
    let replicas = surveys.by_range();
    for (name, known) in &records.keyspaces {
        let KeyspaceRecord { keyspace: Some(keyspace), replacement: None, successor_id: 0, .. } =
            &known.value
        else {
            continue;
        };
        let newer = surveys.best_map().filter(|map| map.revision >= known.revision);
        let mut mapped = newer.into_iter().flat_map(|map| &map.keyspaces);
        if let Some(later) = mapped.find(|one| one.id == keyspace.id && one.name != *name) {
            problems.push(format!(
                "keyspace {:?} has its earlier name {name:?} again, because a replacement was \
                 lost; see `holdfast keyspace list`, and repeat `holdfast keyspace replace`",
                later.name
            ));
        }
        let listed = inventory.kept.get(&keyspace.id);
        let listed = listed.filter(|one| !backups::is_superseded(one, surveys, inventory));
        let ranges = listed.into_iter().flat_map(|one| one.ranges.keys());
        let is_stuck = |id: &RangeId| {
            let newest =
                replicas.get(id).into_iter().flatten().max_by_key(|(_, r)| r.applied_index);
            newest.is_some_and(|(_, replica)| replica.suspended) && !records.unfilled.contains(id)
        };
        if !keyspace.suspended && ranges.into_iter().any(is_stuck) {
            problems.push(format!(
                "keyspace {name:?} rejects clients, because a part of its replacement was lost; \
                 repeat `holdfast keyspace replace`, or run `holdfast restore --replace`"
            ));
        }
    }
    problems
}
