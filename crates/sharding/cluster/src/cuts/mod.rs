//! Consistent cuts: one revision of each range (shard), which together are the state at one
//! instant.
//!
//! Each range counts its own revisions. Backups and snapshot scans read at a cut. Asking each range
//! for its revision is not enough: a write to one range could be missed while a later write to
//! another range is included.
//!
//! # Terms
//!
//! * A *gate* is a barrier at which a range's leader holds back new commands.
//! * A *mark* is the command that waits first at the gate. Its revision is the range's share of the
//!   cut, and the range retains the data of that revision for a backup.
//! * The *coordinator* is the leader of the system range (range 0), which stores the cluster's
//!   metadata. Any node accepts a request for a cut, and forwards it there.
//! * A *participant* is a node that leads ranges of the cut.
//! * The *scope* is the set of keyspaces and ranges that the cut must cover.
//!
//! # Example
//!
//! A keyspace has the ranges 1 and 2. The coordinator sends three steps to their leaders, and to
//! the leader of range 0:
//!
//! 1. *Prepare.* Each leader confirms its leadership, and *drains*: it delays the commit decisions
//!    of cross-range transactions, and waits for the decided ones to finish.
//! 2. *Close.* Each leader closes its gate. A client's order for range 1 now waits behind the mark.
//! 3. *Open.* Once all gates are closed, each range commits its mark. The order is acknowledged,
//!    and the client writes an invoice to range 2, where it also lands behind the mark.
//!
//! The cut has neither write, and can never have the invoice alone. The coordinator finally checks
//! the marks against the scope, and retries if they do not cover it. `docs/internals/backups.md`
//! has the proof.
//!
//! Invariants:
//! * No gate is opened for a mark before the gates of all ranges of the cut have closed.
//! * The keyspaces of a cut are those that range 0 has at its own mark.
//! * A cut has each transaction across ranges completely or not at all.
//! * Timers bound the waiting. The validity of a cut depends on none of them.

mod coordinator;
mod pace;
mod participant;
mod scope;
mod sharing;
mod steps;

use std::sync::Arc;
use std::time::Duration;

use holdfast_gateway::api::ApiError;
use holdfast_model::limits::REQUEST_DEADLINE_MAX;
use holdfast_model::{NodeId, RangeId};
use holdfast_runtime::{Deadline, sleep};
use holdfast_wire::peer::v1::cut_step_request::Step;
use holdfast_wire::peer::v1::{CutStepRequest, CutStepResponse};
use holdfast_wire::v1;

use self::coordinator::{CutCoordinator, CutPurpose};
use self::pace::with_response_margin;
use self::participant::CutParticipant;
use self::sharing::SharedCuts;
use self::steps::StepSender;
use crate::shared::Context;

/// Interval at which a node that waits for a cut checks which node leads range 0.
const LEADER_POLL: Duration = Duration::from_millis(50);

/// Serves the requests for cuts, and the steps that other nodes send.
pub(crate) struct Cuts {
    context: Arc<Context>,
    participant: Arc<CutParticipant>,
    /// Sends the coordinator's steps to the participants.
    steps: Arc<StepSender>,
    coordinator: CutCoordinator,
    /// Lets concurrent snapshot scans share one cut.
    shared: SharedCuts,
}

impl Cuts {
    pub(crate) fn new(context: &Arc<Context>) -> Self {
        let participant = Arc::new(CutParticipant::new(context));
        let steps = Arc::new(StepSender::new(context, &participant));
        Self {
            context: context.clone(),
            coordinator: CutCoordinator::new(context, &steps),
            shared: SharedCuts::new(),
            participant,
            steps,
        }
    }

    /// Requests a cut from the leader of range 0.
    pub(crate) async fn cut(
        &self,
        request: v1::CutRequest,
        deadline: Deadline,
    ) -> Result<v1::CutResponse, ApiError> {
        self.request(Step::Coordinate(request), deadline).await
    }

    /// Returns the next cut that the leader of range 0 takes for the snapshot scans of `keyspace`.
    pub(crate) async fn shared_cut(
        &self,
        keyspace: &str,
        deadline: Deadline,
    ) -> Result<v1::CutResponse, ApiError> {
        self.request(Step::Share(keyspace.to_owned()), deadline).await
    }

    async fn request(
        &self,
        request: Step,
        deadline: Deadline,
    ) -> Result<v1::CutResponse, ApiError> {
        // Shorten the deadline, so that the reason for a failure reaches the client in time.
        let deadline = with_response_margin(deadline);
        loop {
            let cut = match self.system_leader() {
                Some(node) if node == self.context.own.id() => {
                    self.coordinate(&request, deadline).await?
                }
                Some(node) => self.forward(node, &request, deadline).await?,
                None => None,
            };
            if let Some(cut) = cut {
                return Ok(cut);
            }
            if deadline.remaining() <= LEADER_POLL {
                return Err(scope::system_unavailable());
            }
            sleep(LEADER_POLL).await;
        }
    }

    /// Executes a step for another node.
    pub(crate) async fn on_step(&self, request: CutStepRequest) -> CutStepResponse {
        let timeout = Duration::from_millis(request.timeout_ms).min(REQUEST_DEADLINE_MAX);
        let deadline = Deadline::after(timeout);
        let done = match request.step {
            Some(step @ (Step::Coordinate(_) | Step::Share(_))) => {
                self.coordinate(&step, deadline).await
            }
            Some(step) => return self.participant.execute(step, deadline).await,
            None => Err(ApiError::Unimplemented("this step of a cut".into())),
        };
        match done {
            Ok(cut) => CutStepResponse { cut, ..CutStepResponse::default() },
            Err(error) => CutStepResponse { error: Some(error.info()), ..<_>::default() },
        }
    }

    /// Serves a request for a whole cut. Returns `None` if this node does not lead range 0.
    async fn coordinate(
        &self,
        request: &Step,
        deadline: Deadline,
    ) -> Result<Option<v1::CutResponse>, ApiError> {
        match request {
            Step::Coordinate(request) => {
                self.coordinator.cut(request, CutPurpose::Backup, deadline).await
            }
            Step::Share(keyspace) if self.system_leader() == Some(self.context.own.id()) => {
                let request =
                    v1::CutRequest { keyspaces: vec![keyspace.clone()], ..<_>::default() };
                let take = Box::pin(self.coordinator.cut(&request, CutPurpose::Scan, deadline));
                self.shared.next(keyspace, deadline, take).await
            }
            _ => Ok(None),
        }
    }

    /// Returns the node that leads range 0 as far as this one knows, if it is reachable.
    fn system_leader(&self) -> Option<NodeId> {
        let hosted = self.context.registry.hosted();
        let local = hosted.get(&RangeId(0)).filter(|hosted| hosted.replica.is_led());
        let leader = local.and_then(|hosted| hosted.replica.leader().leader).map(|(_, node)| node);
        let leader = leader.or_else(|| self.context.map.peek().ranges.get(&RangeId(0))?.leader);
        leader.filter(|node| {
            *node == self.context.own.id() || self.context.transport.is_connected(*node)
        })
    }

    /// Asks `node` for a cut. Returns `None` if it does not respond or does not lead range 0.
    async fn forward(
        &self,
        node: NodeId,
        request: &Step,
        deadline: Deadline,
    ) -> Result<Option<v1::CutResponse>, ApiError> {
        let lost = async {
            while self.context.transport.is_connected(node) {
                sleep(LEADER_POLL).await;
            }
        };
        let response = tokio::select! {
            biased;
            response = self.steps.send(node, request.clone(), deadline) => {
                response.unwrap_or_default()
            }
            () = lost => CutStepResponse::default(),
        };
        response.error.map_or(Ok(response.cut), |error| Err(ApiError::from_info(error)))
    }
}
