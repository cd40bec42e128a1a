//! Routes a transaction across ranges (shards) to its *coordinator*, which runs the two-phase
//! commit.
//!
//! Any node accepts a transaction, but the coordinator is the leader of its *home*, the range of
//! its first key. For example, node 1 receives a transaction whose home is led by node 3.
//! `ask_coordinator` on node 1 forwards it, and `serve_coordinated` on node 3 runs it. If node 3
//! responds that node 2 leads now, node 1 sends it there. If the response is lost, node 1 does not
//! retry, because the transaction may have committed. Requests for the outcome of a transaction
//! take the same path.
//!
//! A `Locator` is an address that resolves to a range. A *session* is the state with which a range
//! deduplicates a client's writes. A range's `epoch` increases with each split.
//!
//! The router learns from the responses. It records a split that an error reports, and the revision
//! of a response, so that later reads here return nothing older.

use std::time::Duration;

use holdfast_kv as kv;
use holdfast_model::RangeId;
use holdfast_replica::{ProposeError, Replica, encode_command};
use holdfast_runtime::{BoxFuture, Deadline};
use holdfast_wire::peer::v1::forward_request::Work;
use holdfast_wire::peer::v1::{ForwardRequest, ForwardResponse};

use super::{Destination, RetryBackoff, Router, forward_error, messages, response_deadline};
use crate::auth::Identity;
use crate::query::CommandResult;
use crate::topology::Locator;
use crate::types::{ApiError, ApiResponse, CallContext};

/// The response of a coordinator.
pub(crate) type CoordinatorResult = Result<ApiResponse<kv::Outcome>, ApiError>;

/// The function that runs a command as the coordinator, at a replica of this node. If its error
/// names a leader or a split, that must be about the range of this replica.
pub(crate) type Coordinate<'a> =
    &'a (dyn Fn(Replica, CallContext, kv::Command) -> BoxFuture<'static, CoordinatorResult> + Sync);

impl Router {
    /// Sends `command` to the coordinator at the leader of `locator`, or passes it to `here` if
    /// this node leads. It is retried only if it certainly changed nothing.
    pub(crate) async fn ask_coordinator(
        &self,
        call: &CallContext,
        locator: Locator<'_>,
        command: &kv::Command,
        here: Coordinate<'_>,
    ) -> CoordinatorResult {
        // `hint` is the leader that the last rejection named.
        let (mut retries, mut hint) = (RetryBackoff::new(call.deadline), None);
        loop {
            let attempt = async {
                let target = self.topology.resolve(locator)?;
                let served = match self.route_to_leader(call, &target, hint)? {
                    Destination::Local(home) => here(home, call.clone(), command.clone()).await,
                    Destination::Remote(node) => {
                        let work = Work::Command(encode_command(command).await);
                        let left = call.deadline.remaining();
                        let request = self.forward_request(call, target.range, work, left);
                        let request = ForwardRequest { coordinate: true, ..request };
                        let sent = self.send_request(node, request, left);
                        self.decode_coordinator_response(
                            sent.await.map_err(|error| forward_error(error, call))?,
                        )
                    }
                };
                match served {
                    // `defers_expiry` is true for a range that a split has just created. It may
                    // lack the session, which the client has opened in the range that split.
                    // Reporting the split makes the client refresh its map and retry.
                    Err(ApiError::SessionExpired) if self.defers_expiry(target.range) => {
                        Ok(Err(ApiError::Split { epoch: target.epoch }))
                    }
                    served => served.map(Ok).map_err(|e| self.learn_from_error(target.range, e)),
                }
            };
            match attempt.await {
                Ok(response) => return response,
                Err(error) => hint = self.back_off_or_fail(call, &mut retries, error).await?,
            }
        }
    }

    /// Serves a command that another node has forwarded to the coordinator `here`.
    pub(crate) async fn serve_coordinated(
        &self,
        request: ForwardRequest,
        here: Coordinate<'_>,
    ) -> Result<ForwardResponse, ApiError> {
        self.topology.local.check_serving()?;
        let home = self.topology.require_local_voter(RangeId(request.range_id))?;
        self.redirect_if_deposed(&home)?;
        let time = Duration::from_millis(request.deadline_ms);
        // Slightly before the sender's deadline, so that the response arrives in time.
        let deadline = response_deadline(self.validator.limits.deadline(Some(time)));
        let identity = Identity::of_peer(&request.user, request.token.as_deref());
        let Some(Work::Command(bytes)) = request.work else {
            return Err(ApiError::Malformed("a forwarded request has no command".into()));
        };
        let command = self.forwarded_command(&identity, bytes)?;
        // `direct: false` allows forwarding to other nodes.
        let call = CallContext { identity, deadline, direct: false };
        let ApiResponse { header, value } = here(home, call, command).await?;
        Ok(messages::command_result_message(CommandResult { header, items: vec![Ok(value)] }))
    }

    /// Proposes a command of one item at `replica`, once.
    pub(crate) async fn propose_at(
        &self,
        replica: &Replica,
        call: &CallContext,
        mut command: kv::Command,
    ) -> CoordinatorResult {
        let proposing = self.executor.propose(replica, &call.identity, &mut command, call.deadline);
        let ran = Box::pin(proposing).await.and_then(CommandResult::single);
        let (header, value) = ran.map_err(|e| self.learn_from_error(replica.options().range, e))?;
        Ok(ApiResponse { header, value })
    }

    /// Converts an error of this node's replica of `range`.
    pub(crate) fn proposal_error(
        &self,
        range: RangeId,
        error: ProposeError,
        deadline: Deadline,
    ) -> ApiError {
        self.executor.proposal_error(range, error, deadline)
    }

    /// Decodes the response of a coordinator on another node.
    fn decode_coordinator_response(&self, response: ForwardResponse) -> CoordinatorResult {
        let proposed = messages::proposed(response)?;
        // The revision of the outcome may be that of another range.
        let header = proposed.header;
        self.record_seen_revision(&header);
        Ok(ApiResponse { header, value: proposed.single()?.1 })
    }
}
