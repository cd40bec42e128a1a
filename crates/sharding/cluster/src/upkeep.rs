//! Keeps the ranges that this node leads in the state that the system range (range 0) describes.
//!
//! For each such range, the loop sets the span (arc of the hash ring) if the range is new, applies
//! changed settings, publishes the range's members and leader in the cluster map, and transfers the
//! leadership if another node should have it. Each round does whatever is missing, so it does not
//! matter which node did the previous round.
//!
//! While its disk hangs, a node only rejects writes that add data, and transfers its leaderships.
//!
//! Terms:
//! * A *range* is a shard. Range 0 stores the cluster's metadata. `Records` is this node's view of
//!   it, from which the node derives its routing table, the *cluster map*.
//! * A range's *copy* is the record of its members and leader in range 0. To *publish* is to write
//!   it.
//! * A range's *apply version* selects how its state machine executes commands. It follows the
//!   *cluster version*, the feature level of all nodes.
//! * The *child* of a split is its new range.
//! * A *round* is one pass of this loop.
//! * The `registry` holds this node's replicas, each as a `HostedReplica`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use holdfast_gateway::api::ApiError;
use holdfast_kv::command::{Condition, Configure};
use holdfast_kv::{Command, Operation};
use holdfast_model::{History, RangeId, Splits};
use holdfast_replica::{HostedReplica, LeaderInfo};
use holdfast_runtime::Deadline;
use holdfast_wire::system::v1::RangeRecord;
use prost::Message;

use crate::consistency::Quarantine;
use crate::control::{ControlLoop, TICK, Trigger};
use crate::leaders::{Balancer, Evacuation, LeaderTransfers};
use crate::own_node::NodePhase;
use crate::quotas::Quotas;
use crate::shared::Context;
use crate::system_range::layout::{self, Records, may_publish};
use crate::system_range::store::{ACCESS_TIMEOUT, put};
use crate::versions::APPLY_SPLITS;

/// The shortest pause between two rounds, even if many changes arrive.
const PAUSE: Duration = Duration::from_millis(20);
/// The same for each replica of the node, up to [`TICK`], because a round visits all of them.
const PAUSE_PER_REPLICA: Duration = Duration::from_micros(250);
/// A proposal takes at most this long; the next round tries again.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(2);

/// The loop that maintains the ranges that this node leads.
pub(crate) struct RangeUpkeep {
    context: Arc<Context>,
    quotas: Arc<Quotas>,
    /// Transfers leaderships away if this node has a fault.
    evacuation: Evacuation,
    /// Keeps a local replica whose data differs from the others' from leading, serving reads and
    /// sending snapshots.
    quarantine: Quarantine,
    /// Transfers leaderships to the nodes that should have them.
    balancer: Balancer,
    /// The last logged leader of each range.
    leaders: BTreeMap<RangeId, LeaderInfo>,
}

impl RangeUpkeep {
    pub(crate) fn new(
        context: &Arc<Context>,
        quotas: &Arc<Quotas>,
        transfers: &Arc<LeaderTransfers>,
    ) -> Self {
        Self {
            context: context.clone(),
            quotas: quotas.clone(),
            evacuation: Evacuation::new(context, transfers),
            quarantine: Quarantine::new(context, transfers),
            balancer: Balancer::new(context, transfers),
            leaders: BTreeMap::new(),
        }
    }

    /// Logs the leader of each of this node's ranges when it changes.
    fn note_leaders(&mut self) {
        let known = &mut self.leaders;
        for (range, hosted) in &*self.context.registry.hosted() {
            let now = hosted.replica.leader();
            if known.get(range) != Some(&now) {
                let leader = now.leader.map(|(_, node)| node.0);
                tracing::debug!(%range, leader, term = now.term.0, role = ?now.role, "leader");
                known.insert(*range, now);
            }
        }
        known.retain(|range, _| self.context.registry.hosted().contains_key(range));
    }

    async fn round(&mut self) {
        // These come first: the later steps may write to ranges that refuse writes now. A range
        // refuses writes that add data if its quota or its disk space is used up.
        self.quotas.round();
        self.evacuation.evacuate().await;
        let records = self.context.system_range.load();
        self.quarantine.enforce(&records).await;
        if self.context.registry.disk_status().does_disk_hang {
            // Nothing that follows can be written here, and waiting for it would keep the ranges
            // that are still led here from their next leader.
            return;
        }
        let hosted = self.context.registry.hosted();
        let leading = hosted.values().filter(|h| h.leads());
        join_all(leading.clone().map(|hosted| self.configure(hosted, &records))).await;
        // Where disk space is short, drop the history that is retained for backups.
        join_all(leading.map(|hosted| self.quotas.release_marks_if_low_on_space(hosted))).await;
        if let Err(error) = self.publish_copies(&records).await {
            tracing::debug!(%error, "copies are not published now");
        }
        self.balancer.balance(&records).await;
    }

    /// Configures a range that has no configuration yet, whose keyspace's settings have changed, or
    /// for which the cluster version allows a newer apply version.
    async fn configure(&self, hosted: &HostedReplica, records: &Records) {
        let range = &hosted.range;
        let keyspace = records.keyspace_with_id(range.keyspace.0).map(|(_, keyspace)| keyspace);
        let wanted = keyspace.and_then(|k| k.history).or(hosted.descriptor.history);
        let wanted = wanted.and_then(|h| History::try_from(h).ok()).unwrap_or_default();
        let config = hosted.range_config();
        let given = config.map_or(0, |config| config.apply_version);
        let apply_version = self.context.versions.apply_version().max(given);
        let may_split = apply_version >= APPLY_SPLITS && self.may_split(hosted, records);
        let settings = (wanted, apply_version, may_split);
        // The epoch increases with each split. If the range splits meanwhile, it refuses this
        // command for its old epoch.
        let (span, epoch) = match config {
            Some(now) if (now.history, now.apply_version, now.may_split) == settings => return,
            Some(config) => (config.span, config.epoch),
            // A child gets its configuration with the data of its parent.
            None if hosted.descriptor.parent_range_id != 0 => return,
            None => (range.span, range.epoch),
        };
        let configure = Configure::new(range.id, range.keyspace, span, epoch, wanted)
            .with_apply_version(apply_version)
            .with_may_split(may_split);
        let command = Command::single(Operation::Configure(configure));
        // Schedules further rounds, which retry this if it fails.
        self.context.rounds.request_more();
        let proposed = hosted.replica.propose(&command, Deadline::after(PROPOSAL_TIMEOUT)).await;
        if let Err(error) = proposed {
            tracing::debug!(range = %range.id, %error, "range is not configured now");
        }
    }

    /// Whether a range should accept splits. One that is planned finishes whatever the setting is.
    fn may_split(&self, hosted: &HostedReplica, records: &Records) -> bool {
        let range = &hosted.range;
        if let Some((_, keyspace)) = records.keyspace_with_id(range.keyspace.0) {
            let splits = Splits::from(keyspace.splits());
            return splits.may_split() || records.planned_child(range.id).is_some();
        }
        // Range 0 has not been read yet. The map of a bootstrap has its keyspaces before that.
        match hosted.range_config().filter(|config| config.apply_version >= APPLY_SPLITS) {
            Some(config) => config.may_split,
            None => self
                .context
                .map
                .peek()
                .keyspace_with_id(range.keyspace)
                .is_some_and(|k| k.splits.may_split()),
        }
    }

    /// Publishes the state of led ranges if the copy in range 0 differs. The halves of a split are
    /// left to the leader of the child, which has no record before.
    async fn publish_copies(&self, records: &Records) -> Result<(), ApiError> {
        if records.cluster.is_none() {
            return Ok(());
        }
        let node = self.context.own.id();
        let mut writes = Vec::new();
        for hosted in self.context.registry.hosted().values().filter(|h| h.leads()) {
            let Some(known) = records.ranges.get(&hosted.group.range) else { continue };
            let Some(range) = hosted.copy(node) else { continue };
            let old = known.value.range.clone().unwrap_or_default();
            if range == old || !may_publish(&range, &old) {
                continue;
            }
            let record = RangeRecord { range: Some(range) }.encode_to_vec();
            let condition = Some(Condition::IfRevision(known.revision));
            writes.push(put(layout::range_key(hosted.group.range), record, condition));
        }
        if writes.is_empty() {
            return Ok(());
        }
        self.context.rounds.request_more();
        self.context.system_range.store()?.write(writes, Deadline::after(ACCESS_TIMEOUT)).await
    }
}

impl ControlLoop for RangeUpkeep {
    fn first_trigger(&self) -> Trigger {
        Trigger::Round
    }

    /// A change of range 0 does not wait for the next round.
    async fn while_waiting(&mut self) {
        self.context.metadata_watcher.changed().await;
    }

    async fn step(&mut self) -> Trigger {
        if self.context.own.phase() == NodePhase::Serving {
            self.note_leaders();
            self.round().await;
            let replicas = u32::try_from(self.context.registry.hosted().len()).unwrap_or(u32::MAX);
            holdfast_runtime::sleep((PAUSE_PER_REPLICA * replicas).clamp(PAUSE, TICK)).await;
        }
        Trigger::Round
    }
}
