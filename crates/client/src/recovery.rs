//! Recovery after a majority of the replicas of some ranges (shards) is permanently lost.
//!
//! The operator requests a *plan* and confirms it. Each range is then rebuilt from its *survivor*,
//! the remaining replica with the newest log. A range without one is created empty, and can stay
//! *suspended* (rejecting clients) until it has been *filled* from a backup. The *system range*
//! stores the cluster's own metadata.

use std::time::Duration;

use holdfast_model::{KeyspaceId, NodeId, RangeId, Revision, Span};
use holdfast_wire::v1;

use crate::call::{Kind, Limit, Plan, Prefer, ResponseMessage, Target};
use crate::client::Client;
use crate::error::Error;
use crate::method::{self, Method};

/// Minimum time limit of a request for a plan, which waits for all remaining nodes.
const PLAN_TIMEOUT: Duration = Duration::from_secs(15);
/// Minimum time limit of a recovery, which waits for all remaining nodes several times.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// Rebuilds ranges that have lost their quorum. Created by [`Client::recovery`].
#[derive(Clone, Debug)]
pub struct Recovery {
    client: Client,
}

/// The actions of a recovery, and the data that it may lose.
#[derive(Clone, Debug, PartialEq)]
pub struct RecoveryPlan {
    /// The nodes that will never return, ascending.
    pub lost: Vec<NodeId>,
    /// The shortest time for which any remaining node has not heard from any of them.
    pub silent_for: Duration,
    /// The number of ranges in the cluster.
    pub range_count: u32,
    /// The ranges that need recovery. The others lose nothing.
    pub ranges: Vec<RangeRecovery>,
    /// Whether a recovery has begun and is not finished.
    pub is_unfinished: bool,
    /// The plan as it was received, which is what [`Recovery::recover`] confirms.
    message: v1::RecoveryPlan,
}

/// The recovery of one range.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RangeRecovery {
    /// The range.
    pub range: RangeId,
    /// The name of its keyspace.
    pub keyspace: String,
    /// The ID of its keyspace.
    pub keyspace_id: KeyspaceId,
    /// The interval of key hashes that it owns.
    pub span: Span,
    /// The action that the recovery takes.
    pub action: RecoveryAction,
    /// The remaining replica with the newest log, if there is one.
    pub survivor: Option<Survivor>,
    /// Whether every acknowledged write is certain to be kept.
    pub is_lossless: bool,
    /// The number of revisions that remaining nodes have seen, but the survivor has not applied.
    pub lost_revisions: u64,
    /// The result of the comparison with the backups of [`Recovery::plan_with_backups`].
    pub backup: v1::BackupComparison,
}

/// The action of a recovery on a range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RecoveryAction {
    /// The survivor becomes the only replica.
    Force,
    /// The range has no survivor or an outdated one, and is created again without data.
    Recreate,
    /// An unfinished recovery has already made the survivor the only replica.
    Finish,
    /// An earlier recovery has created the range again. It is suspended until it has been filled.
    Fill,
}

/// The replica from which a range is rebuilt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Survivor {
    /// The node that hosts it.
    pub node: NodeId,
    /// The revision that it has applied. All writes up to this revision are kept.
    pub revision: Revision,
    /// The time at which it last heard from a leader, in milliseconds since the Unix epoch.
    pub kept_until_ms: Option<u64>,
}

/// The treatment of ranges that have no survivor.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Unrecoverable {
    /// The request fails if there are any.
    #[default]
    Refuse,
    /// They are created empty, and serve clients.
    Empty,
    /// They are created suspended, so that they can be filled from a backup.
    Suspended,
}

/// The result of [`Recovery::recover`].
#[derive(Clone, Debug, PartialEq)]
pub enum RecoveryOutcome {
    /// The recovery is complete.
    Done {
        /// The plan that was carried out.
        plan: RecoveryPlan,
        /// Consequences that need the operator's attention.
        warnings: Vec<String>,
    },
    /// The recovery has stopped, because it would lose more than the confirmed plan said. Pass this
    /// plan to [`Recovery::recover`] to continue.
    Worse(RecoveryPlan),
}

impl RecoveryPlan {
    /// Whether the node that made the plan compares backups, which version 0.2.0 does not.
    pub fn compares_backups(&self) -> bool {
        self.message.backups.is_some()
    }

    /// Whether a rebuilt system range gets the users and settings from the backups that were passed
    /// to `Recovery::plan_with_backups`. Nodes before version 0.4.0 ignore these.
    pub fn fills_system_range(&self) -> bool {
        self.message.backups.as_ref().is_some_and(|backups| backups.system_revision > 0)
    }
}

impl Client {
    /// Returns the API for recovery after a lost majority.
    pub fn recovery(&self) -> Recovery {
        Recovery { client: self.clone() }
    }
}

impl Recovery {
    /// Returns what a recovery from the loss of the nodes `lost` would keep and may lose. It
    /// changes nothing.
    ///
    /// # Errors
    /// Returns [`Error::FailedPrecondition`] if a named node was heard from recently, another node
    /// does not respond, or too little remains. The message names the remedy.
    pub async fn plan(&self, lost: &[NodeId]) -> Result<RecoveryPlan, Error> {
        self.plan_with_backups(lost, v1::RecoveryBackups::default()).await
    }

    /// Returns a plan that prefers `backups` wherever they are newer than the remaining replicas.
    /// Carrying it out deletes those replicas, so read the backups back first.
    ///
    /// # Errors
    /// Those of [`Recovery::plan`].
    pub async fn plan_with_backups(
        &self,
        lost: &[NodeId],
        backups: v1::RecoveryBackups,
    ) -> Result<RecoveryPlan, Error> {
        let lost_node_ids = lost.iter().map(|node| node.0).collect();
        let backups = Some(backups);
        self.plan_for(v1::PlanRecoveryRequest { lost_node_ids, backups, find_lost: false }).await
    }

    /// Returns the plan in which every node that does not respond is lost. If all respond, it
    /// rebuilds the ranges that have lost their majority to corruption. It changes nothing.
    ///
    /// # Errors
    /// Those of [`Recovery::plan`], and [`Error::Invalid`] from a node before version 0.4.0.
    pub async fn find_plan(&self) -> Result<RecoveryPlan, Error> {
        self.plan_for(v1::PlanRecoveryRequest { find_lost: true, ..<_>::default() }).await
    }

    async fn plan_for(&self, request: v1::PlanRecoveryRequest) -> Result<RecoveryPlan, Error> {
        let limit = Limit::after(self.client.deadline.max(PLAN_TIMEOUT));
        Ok(self.ask(&method::RECOVERY_PLAN, &request, Kind::Read, limit).await?.into())
    }

    /// Carries out `plan`. The lost nodes are permanently refused from its first step on. If the
    /// recovery revokes the login token of this client, the client receives a new one.
    ///
    /// # Errors
    /// Those of [`Recovery::plan`], and [`Error::Unknown`] if the recovery is not finished. Request
    /// a new plan and call this again: the recovery continues where it stopped.
    pub async fn recover(
        &self,
        plan: &RecoveryPlan,
        unrecoverable: Unrecoverable,
    ) -> Result<RecoveryOutcome, Error> {
        let without_survivor = match unrecoverable {
            Unrecoverable::Refuse => v1::WithoutSurvivor::Unspecified,
            Unrecoverable::Empty => v1::WithoutSurvivor::Empty,
            Unrecoverable::Suspended => v1::WithoutSurvivor::Suspended,
        };
        let request = v1::RecoverRequest {
            plan: Some(plan.message.clone()),
            without_survivor: without_survivor.into(),
        };
        let limit = Limit::after(self.client.deadline.max(RECOVERY_TIMEOUT));
        let response = self.ask(&method::RECOVERY_RECOVER, &request, Kind::Once, limit).await?;
        if let Some(login) = &response.login {
            self.client.set_token(&login.token)?;
        }
        let plan = response.plan.unwrap_or_default().into();
        if response.worse {
            return Ok(RecoveryOutcome::Worse(plan));
        }
        // The cached map names the lost nodes. If this fails, the next request fetches the map.
        let cache = &self.client.inner.cache;
        let _ = cache.refresh(cache.version(), self.client.limit().deadline).await;
        Ok(RecoveryOutcome::Done { plan, warnings: response.warnings })
    }

    async fn ask<Q: prost::Message, S: ResponseMessage>(
        &self,
        method: &Method<Q, S>,
        request: &Q,
        kind: Kind,
        limit: Limit,
    ) -> Result<S, Error> {
        // The node waits for other nodes, so a slow response does not mean that it has failed.
        let plan =
            Plan { target: Target::Anyone, prefer: Prefer::Endpoint, kind, limit, waits: true };
        self.client.inner.call(method, request, plan).await.map_err(|ended| ended.error)
    }
}

impl ResponseMessage for v1::RecoveryPlan {
    fn header(&self) -> Option<&v1::Header> {
        None
    }
}

impl ResponseMessage for v1::RecoverResponse {
    fn header(&self) -> Option<&v1::Header> {
        None
    }
}

impl From<v1::RecoveryPlan> for RecoveryPlan {
    fn from(message: v1::RecoveryPlan) -> Self {
        Self {
            lost: message.lost_node_ids.iter().copied().map(NodeId).collect(),
            silent_for: Duration::from_millis(message.silent_ms),
            range_count: message.range_count,
            ranges: message.ranges.iter().map(RangeRecovery::from).collect(),
            is_unfinished: message.unfinished,
            message,
        }
    }
}

impl From<&v1::RangeRecovery> for RangeRecovery {
    fn from(range: &v1::RangeRecovery) -> Self {
        let survivor = |survivor: &v1::Survivor| Survivor {
            node: NodeId(survivor.node_id),
            revision: Revision(survivor.revision),
            kept_until_ms: Some(survivor.kept_until_ms).filter(|time| *time > 0),
        };
        Self {
            range: RangeId(range.range_id),
            keyspace: range.keyspace.clone(),
            keyspace_id: KeyspaceId(range.keyspace_id),
            span: Span { start: range.start, end: range.end },
            action: match range.action() {
                v1::RecoveryAction::Force | v1::RecoveryAction::Unspecified => {
                    RecoveryAction::Force
                }
                v1::RecoveryAction::Recreate => RecoveryAction::Recreate,
                v1::RecoveryAction::Finish => RecoveryAction::Finish,
                v1::RecoveryAction::Fill => RecoveryAction::Fill,
            },
            survivor: range.survivor.as_ref().map(survivor),
            is_lossless: range.lossless,
            lost_revisions: range.lost_revisions,
            backup: range.backup(),
        }
    }
}
