//! Changes the members of a range: bootstrap, learners, and changes of voters by joint consensus.
//!
//! A *learner* receives the log but does not vote. To move a replica from node C to node D, the
//! caller adds a learner on D, and later calls [`Replica::change_voters`]. That commits the *joint*
//! membership {A, B, C} + {A, B, D}, which needs a majority of both sets, and then {A, B, D}.
//!
//! Every change names the membership entry that it was *planned on*, and is refused if that is no
//! longer the last one. A delayed request therefore cannot undo a later change.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::try_join_all;
use holdfast_env::defect;
use holdfast_kv::LogPosition;
use holdfast_model::{LogIndex, NodeId, ReplicaId};
use holdfast_runtime::{BoxFuture, sleep, timeout};
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, InitializeError, PreconditionFailed, RaftError};
use openraft::raft::ClientWriteResponse;
use openraft::{ChangeMembers, Precondition};

use crate::error::{Error, Result};
use crate::pace;
use crate::peers::PeerAddress;
use crate::raft::codec;
use crate::raft::runtime;
use crate::raft::types::{LeaderId, Membership, Payload, RaftNode, StoredMembership, TypeConfig};
use crate::replica::{Replica, ReplicaState};

/// Longest duration of one step of a change. openraft itself would wait forever.
const CHANGE_MAX: Duration = Duration::from_secs(10);

/// Entries that a learner may lack and still become a voter. The limit does not apply to one that
/// *keeps pace*: its lag has stayed within a few seconds for a while (`pace.rs`).
const NEWCOMER_LAG_MAX: u64 = 500;
/// Time within which the learner must have applied what is applied at the leader, unless it keeps
/// pace.
const NEWCOMER_DELAY_MAX: Duration = Duration::from_secs(1);
/// Interval at which its progress is polled.
const NEWCOMER_POLL: Duration = Duration::from_millis(50);

/// The reason to refuse a change while another one needs to be finished.
const UNFINISHED: &str = "a membership change is in progress; finish it first";

/// The members of a range.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MembershipInfo {
    /// The entry that set it; changes are planned on it. `None` before the bootstrap.
    pub position: Option<LogPosition>,
    /// Whether that entry is committed.
    pub committed: bool,
    /// One set of voters, or two while a change is in progress (joint consensus).
    pub voters: Vec<BTreeSet<ReplicaId>>,
    /// All members, learners included, and the nodes that host them.
    pub members: BTreeMap<ReplicaId, NodeId>,
}

impl MembershipInfo {
    pub(crate) fn of(stored: &StoredMembership, committed: bool) -> Self {
        let membership = stored.membership();
        Self {
            position: stored.log_id().as_ref().map(codec::to_kv),
            committed,
            voters: membership.get_joint_config().clone(),
            members: membership.nodes().map(|(id, host)| (*id, host.0)).collect(),
        }
    }

    /// Whether a change is in progress.
    pub fn is_joint(&self) -> bool {
        self.voters.len() > 1
    }
}

impl Replica {
    /// The members as this replica knows them.
    pub fn membership(&self) -> MembershipInfo {
        let metrics = self.inner.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let (effective, committed) =
            (&metrics.membership_config, &metrics.committed_membership_config);
        MembershipInfo::of(effective, effective.log_id() == committed.log_id())
    }

    /// The entry that set the members, and whether it is committed. Allocates nothing.
    pub fn membership_position(&self) -> (Option<LogPosition>, bool) {
        let metrics = self.inner.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let position = metrics.membership_config.log_id();
        let is_committed = position == metrics.committed_membership_config.log_id();
        (position.as_ref().map(codec::to_kv), is_committed)
    }

    /// Returns the index of the last membership entry that is applied here. If the range's epoch
    /// (which increases with each split) is read afterwards, it includes every split before that
    /// entry.
    pub fn applied_membership_index(&self) -> Option<LogIndex> {
        let index = self.inner.progress.membership_index.load(Ordering::Acquire);
        (index != u64::MAX).then_some(LogIndex(index))
    }

    /// The last members that this replica knows to be committed.
    pub fn committed_membership(&self) -> MembershipInfo {
        let metrics = self.inner.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        MembershipInfo::of(&metrics.committed_membership_config, true)
    }

    /// Adds learners, all in one entry: they receive the log and have no vote. Returns when the
    /// entry is applied here, not when they have caught up.
    ///
    /// Like every change of members, this one is made only if the last membership is still the one
    /// set by the entry at `planned_on`, and is committed.
    ///
    /// # Errors
    /// [`Error::NotLeader`], also from a new leader that no quorum has acknowledged yet: try again;
    /// [`Error::Membership`], also while a change of voters is in progress or the cluster map lacks
    /// the range's last split; [`Error::Timeout`]: it may still happen.
    pub fn add_learners(
        &self,
        learners: BTreeMap<ReplicaId, NodeId>,
        planned_on: LogPosition,
    ) -> BoxFuture<'_, Result<()>> {
        let nodes = learners.into_iter().map(|(id, node)| (id, RaftNode(node))).collect();
        Box::pin(self.change_learners(ChangeMembers::AddNodes(nodes), planned_on))
    }

    /// Adds one learner; see [`Replica::add_learners`]. Only tests call it.
    ///
    /// # Errors
    /// As [`Replica::add_learners`].
    pub fn add_learner(
        &self,
        replica: ReplicaId,
        node: NodeId,
        planned_on: LogPosition,
    ) -> BoxFuture<'_, Result<()>> {
        self.add_learners([(replica, node)].into(), planned_on)
    }

    /// Removes a learner, whether it responds or not.
    ///
    /// # Errors
    /// As [`Replica::add_learners`]; [`Error::Membership`] also if it votes.
    pub fn remove_learner(
        &self,
        learner: ReplicaId,
        planned_on: LogPosition,
    ) -> BoxFuture<'_, Result<()>> {
        Box::pin(self.change_learners(ChangeMembers::RemoveNodes([learner].into()), planned_on))
    }

    async fn change_learners(
        &self,
        change: ChangeMembers<ReplicaId, RaftNode>,
        planned_on: LogPosition,
    ) -> Result<()> {
        // openraft would finish a change of voters as a side effect, and keep those that leave.
        let membership = self.planned(planned_on)?;
        let [voters] = membership.voters.as_slice() else { return Err(refused(UNFINISHED)) };
        self.check_stays(voters)?;
        self.change(change, planned_on).await
    }

    /// Makes `voters` the voters, by joint consensus. Previous voters are removed. Newcomers must
    /// be learners that have caught up: otherwise a quorum could have to wait long for one that
    /// lags.
    ///
    /// If no voter stays, the change is only begun: transfer leadership to one of the newcomers,
    /// which finishes it with [`Replica::finish_joint`].
    ///
    /// # Errors
    /// As [`Replica::add_learners`]; [`Error::Membership`] also if a newcomer is not a learner or
    /// has not caught up, or if this replica leaves and others stay: transfer leadership to one of
    /// them.
    pub fn change_voters(
        &self,
        voters: BTreeSet<ReplicaId>,
        planned_on: LogPosition,
    ) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let membership = self.planned(planned_on)?;
            let [before] = membership.voters.as_slice() else { return Err(refused(UNFINISHED)) };
            let is_exchange = before.is_disjoint(&voters);
            if !is_exchange {
                self.check_stays(&voters)?;
            }
            self.check_newcomers(voters.difference(before).copied().collect()).await?;
            // openraft would skip the joint membership where the quorums of both sets intersect,
            // but placement and the leaders of earlier releases take the same steps for every
            // change.
            let mut position = planned_on;
            if *before != voters {
                position = self.begin_joint(membership, voters.clone(), planned_on).await?;
            }
            if is_exchange {
                Ok(())
            } else {
                self.change(ChangeMembers::ReplaceAllVoters(voters), position).await
            }
        })
    }

    /// Finishes a change of voters that was begun: the new ones remain, all others are removed.
    ///
    /// # Errors
    /// As [`Replica::add_learners`]; [`Error::Membership`] also if no change is in progress, or if
    /// this replica leaves with it: transfer leadership to one of the new voters.
    pub fn finish_joint(&self, planned_on: LogPosition) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let membership = self.planned(planned_on)?;
            let [_, .., voters] = membership.voters.as_slice() else {
                return Err(refused("no membership change is in progress"));
            };
            self.check_stays(voters)?;
            self.change(ChangeMembers::ReplaceAllVoters(voters.clone()), planned_on).await
        })
    }

    /// Returns the membership that a change was planned on, if it is still the last one.
    pub(crate) fn planned(&self, planned_on: LogPosition) -> Result<MembershipInfo> {
        let leadership = &self.inner.leadership;
        if !leadership.is_leader() {
            return Err(Error::NotLeader { leader: leadership.leader() });
        }
        let membership = self.membership();
        if membership.position == Some(planned_on) {
            Ok(membership)
        } else {
            Err(refused("the membership has changed since the change was planned"))
        }
    }

    /// Refuses to propose `voters` as the only set if this replica is not among them: openraft lets
    /// an only voter campaign at once, even if it has granted a lease to the leader that leaves.
    fn check_stays(&self, voters: &BTreeSet<ReplicaId>) -> Result<()> {
        match voters.contains(&self.inner.options.replica) {
            true => Ok(()),
            false => Err(refused(
                "this replica is being removed; first transfer leadership to a remaining replica",
            )),
        }
    }

    /// Adds `voters` as a second set. Returns the position of that entry once it is applied here.
    async fn begin_joint(
        &self,
        membership: MembershipInfo,
        voters: BTreeSet<ReplicaId>,
        planned_on: LogPosition,
    ) -> Result<LogPosition> {
        let members = membership.members.into_iter();
        let nodes: BTreeMap<_, _> = members.map(|(id, node)| (id, RaftNode(node))).collect();
        let sets = membership.voters.into_iter().chain([voters]).collect();
        let joint = Membership::new(sets, nodes);
        let joint = joint.map_err(|error| Error::Membership(error.to_string()))?;
        let raft = &self.inner.raft;
        let conditions = self.conditions(planned_on);
        self.await_change(raft.append_membership(joint, Payload::Blank, conditions)).await
    }

    async fn change(
        &self,
        change: ChangeMembers<ReplicaId, RaftNode>,
        planned_on: LogPosition,
    ) -> Result<()> {
        let raft = &self.inner.raft;
        let changing = raft.change_membership_if(change, false, self.conditions(planned_on));
        self.await_change(changing).await.map(drop)
    }

    /// Returns the conditions of a change. One is that this leadership lasts: another leader could
    /// append a split after the log was checked for one.
    fn conditions(&self, planned_on: LogPosition) -> [Precondition<TypeConfig>; 2] {
        let term = self.inner.leadership.info().term.0;
        let committed_leader_id = LeaderId { term, node_id: self.inner.options.replica };
        [Precondition::CommittedLeaderId { committed_leader_id }, unchanged(planned_on)]
    }

    /// Waits until a change is made or refused, but not forever. Returns the position of its entry.
    async fn await_change(&self, changing: impl Future<Output = Changed>) -> Result<LogPosition> {
        let changing = async {
            self.inner.sleep.wake_for_entry().await;
            // `defect!` is true only if a test enables a seeded bug, in which the members change
            // before the cluster map has the last split.
            if defect!(MOVE_BEFORE_PUBLISHED) {
                return position_or_error(changing.await);
            }
            let _permit = self.inner.acquire_change_permit().await?;
            self.inner.check_published()?;
            position_or_error(changing.await)
        };
        let changing = runtime::scope(self.inner.context.clone(), changing);
        timeout(CHANGE_MAX, changing).await.map_err(|_| Error::Timeout("membership change"))?
    }

    /// Refuses newcomers for which the new quorum could have to wait: they must be close behind
    /// this leader, respond, and soon have applied what is applied here now.
    async fn check_newcomers(&self, newcomers: BTreeSet<ReplicaId>) -> Result<()> {
        let inner = &*self.inner;
        let clock_ms = inner.reader.point().clock_ms;
        let checks = self.close_learners(newcomers)?.into_iter().map(|(id, node)| async move {
            let to = inner.network.address(id, node);
            let limit = if self.keeps_pace(id) { pace::LAG_MAX } else { NEWCOMER_DELAY_MAX };
            let reached = timeout(limit, reached(inner, to, clock_ms)).await;
            let late =
                format!("replica {} is not responding or is more than {limit:?} behind", id.0);
            reached.map_err(|_| Error::Membership(late))
        });
        try_join_all(checks).await.map(drop)
    }

    /// Returns the nodes of `newcomers` if this leader knows their logs to be close behind its own.
    fn close_learners(&self, newcomers: BTreeSet<ReplicaId>) -> Result<Vec<(ReplicaId, NodeId)>> {
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        let Some(replication) = &metrics.replication else {
            return Err(Error::NotLeader { leader: self.inner.leadership.leader() });
        };
        let members = metrics.membership_config.membership();
        let last = metrics.last_log_index.unwrap_or(0);
        let close = |id: ReplicaId| {
            let matched = replication.get(&id).copied().flatten()?;
            let node = members.get_node(&id)?.0;
            (matched.index + NEWCOMER_LAG_MAX >= last || self.keeps_pace(id)).then_some((id, node))
        };
        let lags = |id: ReplicaId| Error::Membership(format!("replica {} has not caught up", id.0));
        newcomers.into_iter().map(|id| close(id).ok_or_else(|| lags(id))).collect()
    }
}

/// Returns once the replica at `to` has applied everything up to the range time `clock_ms`.
async fn reached(inner: &ReplicaState, to: PeerAddress, clock_ms: u64) {
    loop {
        // Only a leader has a read index, but every replica responds with its clock.
        let response = inner.network.peers.read_index(&to, NEWCOMER_DELAY_MAX).await;
        if response.is_ok_and(|response| response.clock_ms >= clock_ms) {
            return;
        }
        sleep(NEWCOMER_POLL).await;
    }
}

/// Whether `replica` votes by `membership`; `None` if there is none yet.
pub(crate) fn votes(membership: &StoredMembership, replica: ReplicaId) -> Option<bool> {
    membership.log_id().as_ref()?;
    let sets = membership.membership().get_joint_config();
    Some(sets.iter().any(|voters| voters.contains(&replica)))
}

/// See [`Replica::initialize`].
pub(crate) async fn initialize(
    inner: &ReplicaState,
    voters: BTreeMap<ReplicaId, NodeId>,
) -> Result<()> {
    // Two empty children would elect one of themselves, and the upper half would be lost.
    if inner.options.is_child && !defect!(CHILD_FOUNDED_EMPTY) {
        return Ok(());
    }
    let members: BTreeMap<_, _> =
        voters.into_iter().map(|(id, node)| (id, RaftNode(node))).collect();
    let initializing = inner.raft.initialize(members);
    match runtime::scope(inner.context.clone(), initializing).await {
        // The group was bootstrapped before, so there is nothing left to do.
        Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
        Err(RaftError::APIError(error)) => Err(Error::Membership(error.to_string())),
        Err(RaftError::Fatal(fatal)) => Err(Error::Stopped(fatal.to_string())),
    }
}

pub(crate) fn refused(reason: &str) -> Error {
    Error::Membership(reason.to_owned())
}

/// Returns the precondition that the last membership is still that of `planned_on`.
fn unchanged(planned_on: LogPosition) -> Precondition<TypeConfig> {
    let planned = codec::log_id(planned_on.term.0, planned_on.leader.0, planned_on.index.0);
    Precondition::LastMembershipLogId { last_membership_log_id: Some(planned) }
}

type ChangeError = RaftError<TypeConfig, ClientWriteError<TypeConfig>>;
type Changed = std::result::Result<ClientWriteResponse<TypeConfig>, ChangeError>;

fn position_or_error(changed: Changed) -> Result<LogPosition> {
    changed.map(|response| codec::to_kv(&response.log_id)).map_err(|error| match error {
        RaftError::APIError(ClientWriteError::ForwardToLeader(forward)) => {
            Error::NotLeader { leader: crate::proposer::leader_of(&forward) }
        }
        RaftError::APIError(ClientWriteError::PreconditionFailed(
            PreconditionFailed::CommittedLeaderIdMismatch { .. },
        )) => Error::NotLeader { leader: None },
        RaftError::APIError(ClientWriteError::LogEntryDiscarded(_)) => {
            Error::Timeout("leadership was lost during the membership change")
        }
        RaftError::APIError(error) => Error::Membership(error.to_string()),
        RaftError::Fatal(fatal) => Error::Stopped(fatal.to_string()),
    })
}
