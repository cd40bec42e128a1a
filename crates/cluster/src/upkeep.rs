//! Maintains this node's ranges as range 0 wants them.
//!
//! Every node maintains the ranges it leads: it gives a new range its span, applies changed
//! settings, publishes the copy for the map, and hands leadership to the node that should have it.
//! Each round does whatever is missing, so it does not matter which node did the round before.
//! While its disk hangs, a node only refuses growth and hands over what it leads.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use holdfast_gateway::api::ApiError;
use holdfast_kv::command::{Condition, Configure};
use holdfast_kv::{Command, Operation};
use holdfast_model::{History, NodeId, RangeId};
use holdfast_placement::NodeState;
use holdfast_replica::{Error, Hosted, LeaderInfo, MembershipInfo};
use holdfast_runtime::{Deadline, Stop};
use holdfast_wire::system::v1::RangeRecord;
use holdfast_wire::v1;
use prost::Message;

use super::layout::{self, Records};
use super::leaders::Targets;
use super::store::{ACCESS_TIMEOUT, put};
use super::{Phase, System, convert};

/// The shortest pause between two rounds, even if many changes arrive.
const PAUSE: Duration = Duration::from_millis(20);
/// A proposal of the steward takes at most this long; the next round tries again.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(2);
/// Leaders moved per round, so that a new balance does not stop many ranges at once.
const TRANSFERS_PER_ROUND: usize = 1;

impl System {
    /// Looks after this node's ranges until the node stops.
    pub(super) async fn look_after(self: Arc<Self>, stop: Stop) {
        let (mut targets, mut leaders) = (Targets::default(), BTreeMap::new());
        let mut rounds = self.rounds.follow();
        while !stop.is_wanted() {
            // A change of range 0 does not wait for the next look.
            let woken = async {
                tokio::select! {
                    biased;
                    () = self.changed.notified() => {}
                    () = rounds.due() => {}
                }
            };
            if stop.or(woken).await.is_none() {
                return;
            }
            if self.state() != Phase::Serving {
                continue;
            }
            self.note_leaders(&mut leaders);
            if stop.or(self.round(&mut targets)).await.is_none() {
                return;
            }
            stop.or(holdfast_runtime::sleep(PAUSE)).await;
        }
    }

    /// Logs the leader of each of this node's ranges when it changes.
    fn note_leaders(&self, known: &mut BTreeMap<RangeId, LeaderInfo>) {
        for (range, hosted) in &*self.registry.hosted() {
            let now = hosted.replica.leader();
            if known.get(range) != Some(&now) {
                let leader = now.leader.map(|(_, node)| node.0);
                tracing::debug!(%range, leader, term = now.term.0, role = ?now.role, "leader");
                known.insert(*range, now);
            }
        }
        known.retain(|range, _| self.registry.hosted().contains_key(range));
    }

    async fn round(&self, targets: &mut Targets) {
        // These come first: the later steps may write to ranges that refuse writes now.
        self.refuse_growth_without_room();
        self.leave_for_room().await;
        let records = self.records.load_full();
        self.shun_divergent(&records).await;
        if self.registry.space().does_disk_hang {
            // Nothing that follows can be written here, and waiting for it would keep the ranges
            // that are still led here from their next leader.
            return;
        }
        let hosted = self.registry.hosted();
        let leading = hosted.values().filter(|h| h.leads());
        join_all(leading.map(|hosted| self.configure(hosted, &records))).await;
        if let Err(error) = self.publish_copies(&records).await {
            tracing::debug!(%error, "copies are not published now");
        }
        if self.balance_leaders || is_draining(&records, self.node()) {
            self.balance(targets).await;
        }
    }

    /// Configures a range that has no configuration yet, whose keyspace's settings have changed, or
    /// for which the cluster's version allows newer apply behaviour.
    async fn configure(&self, hosted: &Hosted, records: &Records) {
        let range = &hosted.range;
        let keyspace = records
            .keyspaces
            .values()
            .filter_map(|r| r.value.keyspace.as_ref())
            .find(|k| k.id == range.keyspace.0);
        let wanted = keyspace.and_then(|k| k.history).or(hosted.descriptor.history);
        let wanted = wanted.and_then(|h| History::try_from(h).ok()).unwrap_or_default();
        let apply_version = self.versions().apply_version();
        let (span, epoch) = match hosted.range_config() {
            Some(config) if config.history == wanted && config.apply_version >= apply_version => {
                return;
            }
            Some(config) => (config.span, config.epoch),
            None => (range.span, range.epoch),
        };
        let configure = Configure::new(range.id, range.keyspace, span, epoch, wanted)
            .with_apply_version(apply_version);
        let command = Command::single(Operation::Configure(configure));
        self.rounds.go_on();
        let proposed = hosted.replica.propose(&command, Deadline::after(PROPOSAL_TIMEOUT)).await;
        if let Err(error) = proposed {
            tracing::debug!(range = %range.id, %error, "range is not configured now");
        }
    }

    /// Publishes the state of led ranges if the copy in range 0 differs.
    async fn publish_copies(&self, records: &Records) -> Result<(), ApiError> {
        if records.cluster.is_none() {
            return Ok(());
        }
        let node = self.node();
        let mut writes = Vec::new();
        for hosted in self.registry.hosted().values().filter(|h| h.leads()) {
            let Some(known) = records.ranges.get(&hosted.group.range) else { continue };
            let Some(range) = hosted.copy(node) else { continue };
            let old = known.value.range.clone().unwrap_or_default();
            if range == old || is_older(&range, &old) {
                continue;
            }
            let record = RangeRecord { range: Some(range) }.encode_to_vec();
            let condition = Some(Condition::IfRevision(known.revision));
            writes.push(put(layout::range_key(hosted.group.range), record, condition));
        }
        if writes.is_empty() {
            return Ok(());
        }
        self.rounds.go_on();
        self.store()?.write(writes, Deadline::after(ACCESS_TIMEOUT)).await
    }

    /// Hands led ranges to the nodes that should lead them, a few at a time.
    async fn balance(&self, targets: &mut Targets) {
        let node = self.node();
        let connected = self.answering();
        let able = able_for_long(&self.records.load(), self.able_to_lead());
        let targets = targets.update(&self.map.load(), able, self.clock.monotonic());
        let hosted = self.registry.hosted();
        let misplaced = hosted.values().filter(|h| h.leads()).filter_map(|h| {
            let target = *targets.get(&h.group.range)?;
            (target != node).then_some((h, target))
        });
        let misplaced: Vec<_> = misplaced.collect();
        if !misplaced.is_empty() {
            // Some have to wait until a replica has caught up, which no look shows.
            self.rounds.go_on();
        }
        let may_go = misplaced
            .into_iter()
            .filter(|(h, _)| !self.is_changing(h) && h.is_fully_replicated(&connected))
            .map(|(h, target)| (h.group.range, target));
        for (range, target) in may_go.take(TRANSFERS_PER_ROUND).collect::<Vec<_>>() {
            match self.hand_over(range, target).await {
                Ok(_) => tracing::info!(%range, to = %target, "leadership moved for balance"),
                Err(error) => tracing::debug!(%range, %error, "leadership stays"),
            }
        }
    }

    /// Whether the members of a led range change, or are about to. Its leader then hands leadership
    /// over if the change needs it, and balancing leaders would undo that.
    fn is_changing(&self, hosted: &Hosted) -> bool {
        is_changing(&self.records.load(), hosted.group.range, &hosted.replica.membership())
    }

    /// Hands a range led here to node `to` (0: any), at the request of another node or of this one,
    /// unless its members change, or `to` is poorly connected or has less room on its disk.
    pub(super) async fn hand_over(&self, range: RangeId, to: NodeId) -> Result<NodeId, ApiError> {
        if let Some(hosted) = self.registry.hosted().get(&range) {
            let refused = |why| Err(ApiError::FailedPrecondition(why));
            if self.is_changing(hosted) {
                let why = "is moving: its leader stays until that has ended";
                return refused(format!("range {} {why}", range.0));
            }
            if to.0 != 0 && !hosted.replica.membership().members.values().any(|node| *node == to) {
                return refused(format!("node {} has no replica of range {}", to.0, range.0));
            }
            if self.is_poorly_connected(to) && self.strain(to) > self.strain(self.node()) {
                return refused(format!("node {} has lost its connection to other nodes", to.0));
            }
            if self.has_less_room(to) {
                return refused(format!("node {} has no room on its disk", to.0));
            }
        }
        self.give_away(range, to).await
    }

    /// Hands a range led here to node `to` (0: any), whether or not its members change, and however
    /// little room `to` has.
    pub(super) async fn give_away(&self, range: RangeId, to: NodeId) -> Result<NodeId, ApiError> {
        let hosted = self.registry.hosted().get(&range).cloned();
        let hosted =
            hosted.ok_or_else(|| ApiError::NotHere(format!("range {} is not here", range.0)))?;
        let mut ended = ApiError::FailedPrecondition("no other replica was asked".to_owned());
        for to in self.successors(&hosted, (to.0 != 0).then_some(to)) {
            let refusal = if let Some(to) = to.filter(|to| *to != self.node())
                && !self.transport.can_lead_more(to).await
            {
                let why = "does not answer, is about to stop, or waits for its disk";
                ApiError::FailedPrecondition(format!("node {} {why}", to.0))
            } else {
                match hosted.replica.transfer_leader(to).await {
                    Ok(leader) => {
                        let host = hosted.replica.membership().members.get(&leader).copied();
                        return Ok(host.unwrap_or_default());
                    }
                    Err(error) => untaken(&error),
                }
            };
            // A replica that was asked before may lead by now.
            if !ended.is_unknown() {
                ended = refusal;
            }
        }
        Err(ended)
    }
}

/// Returns the error of an attempt to hand leadership over.
pub(super) fn untaken(error: &Error) -> ApiError {
    let reason = error.to_string();
    match error {
        // A replica may stop after it has asked its successor.
        Error::Unconfirmed(_) | Error::Stopped(_) => {
            ApiError::OutcomeUnknown { reason, deadline: false }
        }
        _ => ApiError::FailedPrecondition(reason),
    }
}

/// Whether leadership was not handed over because the replica, here or on another node, did not
/// have it.
pub(super) fn is_not_leader(refusal: &ApiError) -> bool {
    refusal.info() == untaken(&Error::NotLeader { leader: None }).info()
}

/// Whether publishing `new` would go back in (epoch, membership).
pub(super) fn is_older(new: &v1::Range, old: &v1::Range) -> bool {
    let order = |r: &v1::Range| (r.epoch, r.membership_term, r.membership_index);
    order(new) < order(old)
}

/// Whether the members of `range` change, or are about to: no move is planned yet for a while after
/// a member was found to differ.
fn is_changing(records: &Records, range: RangeId, membership: &MembershipInfo) -> bool {
    let is_member = |replica| membership.members.contains_key(&replica);
    records.moves.contains_key(&range)
        || membership.voters.len() > 1
        || records.distrusted(range).is_some_and(is_member)
}

fn is_draining(records: &Records, node: NodeId) -> bool {
    let record = records.nodes.get(&node.0).map(|record| convert::node_state(&record.value));
    record == Some(NodeState::Draining)
}

/// Returns those of the nodes `able` to lead that are not about to leave; all if there is no other.
fn able_for_long(records: &Records, able: BTreeSet<NodeId>) -> BTreeSet<NodeId> {
    let staying = able.iter().copied().filter(|node| !is_draining(records, *node));
    let staying: BTreeSet<_> = staying.collect();
    if staying.is_empty() { able } else { staying }
}

#[cfg(test)]
mod tests {
    use holdfast_model::ReplicaId;
    use holdfast_wire::system::v1::{DivergenceRecord, NodeRecord, node_record};

    use super::*;
    use crate::layout::Versioned;

    #[test]
    fn a_leadership_that_may_have_changed_hands_is_not_called_refused() {
        assert!(untaken(&Error::Unconfirmed("the disk does not answer")).is_unknown());
        assert!(untaken(&Error::Stopped("while leadership was handed over".into())).is_unknown());
        assert!(!untaken(&Error::Timeout("no other voter has caught up")).is_unknown());
    }

    #[test]
    fn only_a_replica_that_does_not_lead_refers_to_another() {
        let leader = Some((ReplicaId(1_001), NodeId(2)));
        let refusal = untaken(&Error::NotLeader { leader });
        assert!(is_not_leader(&refusal));
        assert!(is_not_leader(&ApiError::from_info(refusal.info())));
        assert!(!is_not_leader(&untaken(&Error::Timeout("the successor did not take over"))));
    }

    #[test]
    fn a_node_that_is_drained_leads_only_if_no_other_can() {
        let mut records = Records::default();
        for (id, state) in [(1, node_record::State::Draining), (2, node_record::State::Active)] {
            let value = NodeRecord { state: state.into(), ..NodeRecord::default() };
            records.nodes.insert(id, Versioned { value, revision: 1 });
        }
        let able = |ids: &[u64]| able_for_long(&records, ids.iter().copied().map(NodeId).collect());
        assert_eq!(able(&[1, 2, 3]), [2, 3].map(NodeId).into());
        assert_eq!(able(&[1]), [NodeId(1)].into());
    }

    #[test]
    fn a_range_is_left_alone_from_the_finding_that_a_member_differs_until_it_has_gone() {
        let (range, altered) = (RangeId(4), ReplicaId(3));
        let mut membership = MembershipInfo {
            voters: vec![(1..=3).map(ReplicaId).collect()],
            members: (1..=3).map(|id| (ReplicaId(id), NodeId(id))).collect(),
            ..MembershipInfo::default()
        };
        let mut records = Records::default();
        assert!(!is_changing(&records, range, &membership));
        let distrusted_replica_id = altered.0;
        let value = DivergenceRecord { distrusted_replica_id, ..DivergenceRecord::default() };
        records.divergences.insert(range, Versioned { value, revision: 1 });
        assert!(is_changing(&records, range, &membership));
        membership.members.remove(&altered);
        assert!(!is_changing(&records, range, &membership));
    }
}
