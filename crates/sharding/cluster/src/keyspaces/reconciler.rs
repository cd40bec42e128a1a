//! Completes the creations, replacements and drops of keyspaces.
//!
//! Requests only record their intent in the system range (range 0). This loop runs on the leader of
//! range 0, and takes the steps that each record still needs. `Records` is a copy of the cluster's
//! metadata in range 0. A *range* is a shard, and is *bootstrapped* once its Raft group has its
//! first members. In a *replacement*, as in a restore, one keyspace takes the name of another.
//!
//! Invariants:
//! * Every step of every keyspace proceeds independently: a node whose disk hangs delays only its
//!   own replicas.
//! * A node that does not know yet that it no longer leads range 0 cannot bring back a dropped
//!   keyspace: ranges are written only while the keyspace's record is unchanged, and every node
//!   asks range 0 before it creates replicas.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use holdfast_env::lock::Mutex;
use holdfast_gateway::api::ApiError;
use holdfast_kv::command::Condition;
use holdfast_model::limits::TRANSACTION_OPERATIONS_MAX;
use holdfast_model::{NodeId, RangeId, revision_floor};
use holdfast_runtime::Deadline;
use holdfast_wire::peer::v1::CreateReplicaRequest;
use holdfast_wire::system::v1::{KeyspaceRecord, RangeRecord, ReplicaDescriptor};
use holdfast_wire::v1;
use prost::Message;

use super::creation::ReplicaCreator;
use super::first_leader::LeaderlessKeyspaces;
use super::ranges::{RangeCommands, kind_of};
use super::replacement::ReplacementProblems;
use crate::control::{ControlLoop, TaskPool, Trigger};
use crate::own_node::NodePhase;
use crate::shared::Context;
use crate::shared::first_placement::{self, descriptors};
use crate::system_range::layout::{self, Records, Versioned, forget_plan, has_published_leader};
use crate::system_range::store::{ACCESS_TIMEOUT, SystemStore, at_revision, put, put_step};

/// The shortest pause between two passes.
const PAUSE: Duration = Duration::from_millis(20);
/// Maximum number of steps of one kind in progress at once.
const STEPS_MAX: usize = 64;
/// Time a node has to create its replicas, per attempt.
const CREATE_TIMEOUT: Duration = Duration::from_secs(20);

/// The next step of an unfinished keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum KeyspaceStep {
    /// Create its ranges and replicas.
    Create,
    /// Make sure that all of its ranges are bootstrapped.
    Bootstrap,
    /// Let clients use it, now that all of its ranges have a leader.
    Open,
    /// Give it the name of another keyspace.
    Replace,
    /// Destroy its replicas, and free its name once none of its ranges can form a quorum.
    Drop,
}

/// Returns the steps that a keyspace needs.
fn steps(records: &Records, record: &KeyspaceRecord) -> Vec<KeyspaceStep> {
    if record.dropping {
        return vec![KeyspaceStep::Drop];
    }
    // `planned` has the ranges chosen at the creation. Their leaders record themselves in range 0.
    let is_bootstrapped = record.planned.iter().all(|range| has_published_leader(records, range));
    let mut steps = Vec::new();
    if record.creating && is_bootstrapped {
        steps.push(KeyspaceStep::Open);
    }
    if record.replacement.is_some() {
        steps.push(KeyspaceStep::Replace);
    }
    // Planned replicas whose creation their nodes have not confirmed yet.
    if !record.unconfirmed_replicas.is_empty() {
        steps.push(KeyspaceStep::Create);
    }
    if record.creating && !is_bootstrapped {
        steps.push(KeyspaceStep::Bootstrap);
    }
    steps
}

/// Returns the steps to begin, in order: first those that a caller waits for, then the creation of
/// the replicas that keyspaces already in use still lack. The keyspaces start after `last`, so that
/// none starves however many hang.
fn due(records: &Records, last: &str) -> Vec<(String, u64, KeyspaceStep)> {
    let behind = (Bound::Excluded(last), Bound::Unbounded);
    let before = (Bound::Unbounded, Bound::Included(last));
    let around = records.keyspaces.range::<str, _>(behind);
    let around = around.chain(records.keyspaces.range::<str, _>(before));
    let mut due = Vec::new();
    for (name, Versioned { value: record, .. }) in around {
        let id = record.keyspace.as_ref().map_or(0, |keyspace| keyspace.id);
        for step in steps(records, record) {
            // A keyspace in use can wait for its last replicas.
            due.push((step == KeyspaceStep::Create && !record.creating, (name.clone(), id, step)));
        }
    }
    due.sort_by_key(|(can_wait, _)| *can_wait);
    due.into_iter().map(|(_, step)| step).collect()
}

/// Completes creations, replacements and drops of keyspaces.
pub(crate) struct KeyspaceReconciler {
    pub(super) context: Arc<Context>,
    creator: Arc<ReplicaCreator>,
    /// The last logged reason why a node has not created its replicas of a keyspace.
    uncreated: Mutex<BTreeMap<(NodeId, String), String>>,
    /// The new keyspaces whose ranges still wait for their first leaders.
    pub(super) leaderless: LeaderlessKeyspaces,
    pub(super) problems: Arc<ReplacementProblems>,
}

impl KeyspaceReconciler {
    pub(crate) fn new(
        context: &Arc<Context>,
        creator: &Arc<ReplicaCreator>,
        problems: &Arc<ReplacementProblems>,
    ) -> Self {
        Self {
            context: context.clone(),
            creator: creator.clone(),
            uncreated: Mutex::default(),
            leaderless: LeaderlessKeyspaces::default(),
            problems: problems.clone(),
        }
    }

    pub(crate) fn into_loop(self) -> impl ControlLoop {
        ReconcilerLoop { reconciler: Arc::new(self), tasks: TaskPool::new(), cursor: String::new() }
    }

    async fn take_step(self: Arc<Self>, records: Arc<Records>, name: String, step: KeyspaceStep) {
        let Some(record) = records.keyspaces.get(&name) else { return };
        if matches!(step, KeyspaceStep::Open | KeyspaceStep::Drop) {
            self.leaderless.forget(record.value.keyspace.as_ref().map_or(0, |k| k.id));
        }
        let taken = match step {
            KeyspaceStep::Create => self.finish_creation(&records, record).await,
            KeyspaceStep::Bootstrap => {
                // Lets other replicas bootstrap the ranges that have long been without a leader.
                self.bootstrap_elsewhere(&records, &record.value).await;
                Ok(())
            }
            KeyspaceStep::Open => self.open(&records, record).await,
            KeyspaceStep::Replace => self.continue_replacement(&records, &name).await,
            KeyspaceStep::Drop => self.finish_drop(&records, record).await,
        };
        if let Err(error) = taken {
            tracing::debug!(keyspace = name, ?step, %error, "keyspace is not finished now");
        }
    }

    /// Shows a new keyspace in the map. No client can reach its ranges before that.
    async fn open(
        &self,
        records: &Records,
        record: &Versioned<KeyspaceRecord>,
    ) -> Result<(), ApiError> {
        if record.value.keyspace.as_ref().is_some_and(|keyspace| keyspace.suspended) {
            let store = self.context.system_range.store()?;
            let commands = RangeCommands { store: &store, records, order: record.revision };
            commands.suspend(&record.value).await?;
        } else if let Some(lineage) = &records.lineage {
            // The lost history may have had a keyspace of this name. The floor is that of a fixed
            // time, so that a late repetition of the command changes nothing.
            let began = Duration::from_millis(lineage.value.began_at_ms);
            let floor = revision_floor(kind_of(&record.value), began, 0);
            let store = self.context.system_range.store()?;
            let commands = RangeCommands { store: &store, records, order: record.revision };
            commands.advance(&record.value, floor, false).await?;
        }
        self.update(record, |next| next.creating = false).await
    }

    /// Changes a keyspace's record, unless the record has changed since it was read.
    async fn update(
        &self,
        record: &Versioned<KeyspaceRecord>,
        change: impl FnOnce(&mut KeyspaceRecord),
    ) -> Result<(), ApiError> {
        let mut next = record.value.clone();
        change(&mut next);
        forget_plan(&mut next);
        if next == record.value {
            return Ok(());
        }
        let name = next.keyspace.as_ref().map(|k| k.name.clone()).unwrap_or_default();
        let condition = Some(Condition::IfRevision(record.revision));
        let write = put(layout::keyspace_key(&name), next.encode_to_vec(), condition);
        self.context.system_range.store()?.write(vec![write], Deadline::after(ACCESS_TIMEOUT)).await
    }

    async fn finish_creation(
        &self,
        records: &Records,
        record: &Versioned<KeyspaceRecord>,
    ) -> Result<(), ApiError> {
        if !self.write_plan(&self.context.system_range.store()?, records, record).await? {
            return Ok(());
        }
        let confirmed = self.create_replicas(records, &record.value).await;
        let confirm = |next: &mut KeyspaceRecord| {
            next.unconfirmed_replicas.retain(|id| !confirmed.contains(id));
        };
        self.update(record, confirm).await
    }

    /// Writes the planned ranges that are missing. Returns false if the keyspace or one of the
    /// ranges has changed since it was read; the next pass sees the current records.
    async fn write_plan(
        &self,
        store: &SystemStore,
        records: &Records,
        record: &Versioned<KeyspaceRecord>,
    ) -> Result<bool, ApiError> {
        let name = record.value.keyspace.as_ref().map(|k| k.name.as_str()).unwrap_or_default();
        let planned = record.value.planned.iter();
        let missing: Vec<_> =
            planned.filter(|r| !records.ranges.contains_key(&RangeId(r.id))).collect();
        for ranges in missing.chunks(ranges_per_transaction(&record.value.planned)) {
            let mut compares = vec![at_revision(layout::keyspace_key(name), record.revision)];
            let mut steps = Vec::new();
            for &range in ranges {
                let key = layout::range_key(RangeId(range.id));
                compares.push(at_revision(key.clone(), 0));
                let replicas = layout::replica_records(range).into_iter();
                steps.extend(replicas.map(|(key, value)| put_step(key, value.to_vec())));
                let leaderless = v1::Range { leader_node_id: 0, ..range.clone() };
                let record = RangeRecord { range: Some(leaderless) };
                steps.push(put_step(key, record.encode_to_vec()));
            }
            if !store.transact(compares, steps, Deadline::after(ACCESS_TIMEOUT)).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Asks every node for the planned replicas it has not confirmed; returns those that now exist.
    async fn create_replicas(&self, records: &Records, record: &KeyspaceRecord) -> BTreeSet<u64> {
        let (cluster, _) = self.context.own.membership().unwrap_or_default();
        let cluster = Bytes::copy_from_slice(&cluster.to_bytes());
        let keyspaces: Vec<_> = record.keyspace.iter().cloned().collect();
        let missing: BTreeSet<u64> = record.unconfirmed_replicas.iter().copied().collect();
        let nodes = first_placement::by_node(&record.planned).into_keys();
        let name = keyspaces.first().map(|k| k.name.clone()).unwrap_or_default();
        let requests = nodes.map(|node| {
            let name = name.clone();
            let mut wanted = descriptors(&cluster, &keyspaces, &record.planned, node);
            wanted.retain(|d| missing.contains(&d.replica_id));
            for replica in &mut wanted {
                // Another replica has bootstrapped the range meanwhile, and a second bootstrap
                // would depose its leader.
                replica.founder &=
                    !replica.range.as_ref().is_some_and(|r| has_published_leader(records, r));
            }
            async move {
                if wanted.is_empty() {
                    return Vec::new();
                }
                let ids = wanted.iter().map(|d| d.replica_id).collect();
                let created = self.create_on(node, wanted).await;
                let is_created = created.is_ok();
                self.note_creation(node, name, created.err());
                if is_created { ids } else { Vec::new() }
            }
        });
        join_all(requests).await.into_iter().flatten().collect()
    }

    /// Asks a node to create replicas. The node continues after a timeout, and a retry is safe.
    pub(super) async fn create_on(
        &self,
        node: NodeId,
        replicas: Vec<ReplicaDescriptor>,
    ) -> Result<(), String> {
        let (cluster, own) = self.context.own.membership().unwrap_or_default();
        let creating = async {
            if node == own {
                return self.creator.create_here(replicas).await;
            }
            let cluster = Bytes::copy_from_slice(&cluster.to_bytes());
            self.request_creation(node, cluster, replicas).await
        };
        let created = holdfast_runtime::timeout(CREATE_TIMEOUT, creating).await;
        created.unwrap_or_else(|_| Err("the request timed out".into()))
    }

    /// Logs that a node has not created its replicas of a keyspace, once per reason, and when it
    /// has.
    fn note_creation(&self, node: NodeId, keyspace: String, problem: Option<String>) {
        let mut uncreated = self.uncreated.lock();
        let entry_key = (node, keyspace);
        let Some(problem) = problem else {
            if uncreated.remove(&entry_key).is_some() {
                tracing::info!(%node, keyspace = entry_key.1, "created the replicas");
            }
            return;
        };
        if uncreated.get(&entry_key) != Some(&problem) {
            tracing::warn!(
                %node,
                keyspace = entry_key.1,
                problem,
                "cannot create the replicas yet; will retry"
            );
            uncreated.insert(entry_key, problem);
        }
    }

    async fn request_creation(
        &self,
        node: NodeId,
        cluster_id: Bytes,
        replicas: Vec<ReplicaDescriptor>,
    ) -> Result<(), String> {
        if !self.context.transport.is_connected(node) {
            return Err("the node is not connected".into());
        }
        holdfast_runtime::stall_point("node requests replicas").await;
        let request = CreateReplicaRequest { cluster_id, replicas, from_node: 0 };
        self.context.transport.create_replicas(node, request)?.await
    }
}

/// The control loop of a [`KeyspaceReconciler`].
struct ReconcilerLoop {
    reconciler: Arc<KeyspaceReconciler>,
    /// The steps in progress, by the ID of the keyspace and the kind of step.
    tasks: TaskPool<(u64, KeyspaceStep)>,
    /// The keyspace whose creation was started last. The next pass begins after it.
    cursor: String,
}

impl ReconcilerLoop {
    /// Starts a task for each step that is due and not in progress.
    fn start_tasks(&mut self) {
        let reconciler = &self.reconciler;
        let records = reconciler.context.system_range.load();
        reconciler.uncreated.lock().retain(|(_, name), _| records.keyspaces.contains_key(name));
        let due = due(&records, &self.cursor);
        let is_due = |id| due.iter().any(|due| (due.1, due.2) == (id, KeyspaceStep::Replace));
        reconciler.problems.retain(is_due);
        for (name, id, step) in due {
            let running = self.tasks.running();
            let of_kind = running.iter().filter(|(_, other)| *other == step).count();
            if of_kind >= STEPS_MAX || running.contains(&(id, step)) {
                continue;
            }
            if step == KeyspaceStep::Create {
                self.cursor.clone_from(&name);
            }
            self.tasks.start((id, step), reconciler.clone().take_step(records.clone(), name, step));
        }
        if !self.tasks.running().is_empty() {
            // A step that fails is taken again.
            reconciler.context.rounds.request_more();
        }
    }
}

impl ControlLoop for ReconcilerLoop {
    fn first_trigger(&self) -> Trigger {
        Trigger::RoundOrMapChange
    }

    async fn while_waiting(&mut self) {
        self.tasks.drive(drop).await;
    }

    /// Completes unfinished keyspaces while this node leads range 0.
    async fn step(&mut self) -> Trigger {
        let context = &self.reconciler.context;
        let leads = context.registry.hosted().get(&RangeId(0)).is_some_and(|h| h.leads());
        if leads && context.own.phase() == NodePhase::Serving && context.own.recoveries().is_some()
        {
            self.start_tasks();
        } else {
            self.tasks = TaskPool::new();
            self.reconciler.leaderless.clear();
            self.reconciler.problems.retain(|_| false);
        }
        // The tasks continue during the pause.
        let _ = holdfast_runtime::timeout(PAUSE, self.while_waiting()).await;
        Trigger::RoundOrMapChange
    }
}

/// Returns the number of planned ranges written in one transaction. Each takes a compare, its own
/// record and one for each replica; one more compare is for the keyspace.
fn ranges_per_transaction(planned: &[v1::Range]) -> usize {
    let operations = planned.iter().map(|range| range.replicas.len() + 2).max().unwrap_or(2);
    ((TRANSACTION_OPERATIONS_MAX - 1) / operations).max(1)
}

#[cfg(test)]
mod tests {
    use holdfast_model::{LogIndex, ReplicaId};
    use holdfast_placement as placement;
    use holdfast_placement::{Decision, Reason};

    use super::*;
    use crate::system_range::convert;
    use crate::system_range::transaction::tests::{apply, planned_move};
    use crate::system_range::transaction::{Transaction, transaction_for};

    fn records(led: &[u64]) -> Records {
        let mut records = Records::default();
        for &id in led {
            let range = Some(v1::Range { id, leader_node_id: 1, ..Default::default() });
            let record = Versioned { value: RangeRecord { range }, revision: 1 };
            records.ranges.insert(RangeId(id), record);
        }
        records
    }

    #[test]
    fn keyspace_is_opened_once_it_is_led_whatever_its_slowest_node_does() {
        let planned = [7, 8].map(|id| v1::Range { id, ..Default::default() }).to_vec();
        let mut record = KeyspaceRecord {
            creating: true,
            planned,
            unconfirmed_replicas: vec![1_000],
            ..Default::default()
        };
        assert_eq!(steps(&records(&[7]), &record), [KeyspaceStep::Create, KeyspaceStep::Bootstrap]);
        assert_eq!(steps(&records(&[7, 8]), &record), [KeyspaceStep::Open, KeyspaceStep::Create]);
        record.creating = false;
        assert_eq!(steps(&records(&[7, 8]), &record), [KeyspaceStep::Create]);
        record.unconfirmed_replicas.clear();
        assert_eq!(steps(&records(&[7, 8]), &record), []);
        record.dropping = true;
        assert_eq!(steps(&records(&[7, 8]), &record), [KeyspaceStep::Drop]);
    }

    #[test]
    fn a_late_replica_is_created_until_its_range_is_without_it() {
        let (late, range) = (ReplicaId(1_001), RangeId(7));
        let mut records = records(&[range.0]);
        let value = KeyspaceRecord { unconfirmed_replicas: vec![late.0], ..Default::default() };
        records.keyspaces.insert("a".into(), Versioned { value, revision: 2 });
        let founder =
            placement::ReplicaRecord { range, node: NodeId(1), planned_on: None, removed_at: None };
        let value = convert::replica_record(&founder);
        records.replicas.insert(late, Versioned { value, revision: 2 });
        let is_asked_for = |records: &Records| !due(records, "").is_empty();

        let wanted = transaction_for(&records, &planned_move(range.0, 1_003, late.0));
        apply(&mut records, &wanted);
        assert!(is_asked_for(&records), "it still votes");
        let mut withdrawn = records.clone();
        let withdrawal = Decision::Withdraw { range, reason: Reason::NotNeeded };
        apply(&mut withdrawn, &transaction_for(&records, &withdrawal));
        assert!(withdrawn.moves.is_empty() && is_asked_for(&withdrawn), "it votes for good");

        let (compares, steps) = crate::moves::evidence(&records, late, LogIndex(9)).unwrap();
        assert!(compares.contains(&at_revision(layout::keyspace_key("a"), 2)));
        let condemned = Transaction { steps, ..Transaction::new(&records) };
        apply(&mut records, &condemned);
        assert!(!is_asked_for(&records));
    }

    #[test]
    fn keyspaces_that_hang_leave_a_turn_to_the_others() {
        let mut records = records(&[]);
        let mut add = |name: &str, id, creating| {
            let keyspace = Some(v1::Keyspace { id, name: name.to_owned(), ..Default::default() });
            let unconfirmed_replicas = vec![1_000 + id];
            let planned = vec![v1::Range { id, ..Default::default() }];
            let value = KeyspaceRecord {
                keyspace,
                creating,
                planned,
                unconfirmed_replicas,
                ..Default::default()
            };
            records.keyspaces.insert(name.to_owned(), Versioned { value, revision: 1 });
        };
        for (id, name) in (1..).zip(["a", "b", "c", "d"]) {
            add(name, id, id > 2);
        }
        let order = |last| {
            let due = due(&records, last).into_iter();
            let created = due.filter(|(.., step)| *step == KeyspaceStep::Create);
            created.map(|(name, ..)| name).collect::<String>()
        };
        assert_eq!(order(""), "cdab");
        assert_eq!(order("c"), "dcab");
        assert_eq!(order("a"), "cdba");
        assert_eq!(order("z"), "cdab");
    }

    #[test]
    fn planned_ranges_fit_a_transaction() {
        for copies in 1..=9 {
            let replicas = vec![v1::Replica::default(); copies];
            let planned = vec![v1::Range { replicas, ..Default::default() }; 256];
            let operations = 1 + ranges_per_transaction(&planned) * (copies + 2);
            assert!(operations <= TRANSACTION_OPERATIONS_MAX, "{copies} copies: {operations}");
        }
    }
}
