//! Manual leadership transfers: routes a user's request to the range's leader, and returns the
//! result.
//!
//! A node that does not lead responds with a redirect to the node that it believes to lead. After
//! the transfer, the new leader *pins* its leadership, so that the balancer, which spreads leaders
//! over the nodes, does not undo it. A drain or a fault of the node overrides the pin.
//!
//! A *range* is a shard, and `HostedReplica` is its replica on this node. In the `context`, `own`
//! is this node's identity, `registry` lists its replicas, and `map` is its cached list of all
//! ranges and their leaders.
//!
//! Invariants:
//! * A transfer succeeds only if the node that it returns has led the range during the request. A
//!   node's cached leader only determines where the request is sent.
//! * A leader's refusal to transfer to the requested node is returned only if a quorum confirms
//!   that it still leads.
//!
//! A leader that runs Holdfast's first release does not consult a quorum, and is trusted in both
//! cases.

use std::time::Duration;

use holdfast_gateway::api::ApiError;
use holdfast_model::{NodeId, RangeId};
use holdfast_replica::{Error, HostedReplica, LeaderInfo, ReadError, ReadLevel, ReadRequest, Role};
use holdfast_runtime::{Deadline, sleep};
use holdfast_wire::peer::v1 as wire;
use holdfast_wire::v1::{ErrorInfo, TransferLeaderResponse};

use super::{LeaderTransfers, TransferError};

/// Timeout of a transfer request to another node.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of successive leaders that one transfer contacts.
const REDIRECTS_MAX: usize = 8;
/// Timeout for a quorum to confirm a leader. After a second, the SDK tries another node.
const CONFIRM_TIMEOUT: Duration = Duration::from_millis(750);
/// Time for which a node that gets a request but no longer leads waits to learn the new leader.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval at which it polls for the new leader.
const SUCCESSOR_POLL: Duration = Duration::from_millis(10);
/// Longest wait for a new leader to pin its leadership.
const PIN_TIMEOUT: Duration = Duration::from_secs(3);
/// The error of a leader of the first release that is asked to transfer the leadership to itself.
const LEADS_ALREADY: &str = "membership change refused: there is no other voter to hand over to";

/// The successful response to a transfer request.
#[derive(Debug, PartialEq, Eq)]
enum TransferOutcome {
    /// This node has led at some time since the request was sent.
    Leads(NodeId),
    /// The responding node does not lead, and believes that this one does.
    Redirect(NodeId),
}

impl LeaderTransfers {
    /// Transfers the leadership of a range to node `to` (0: any other). A node that was named
    /// explicitly also pins the leadership.
    pub(crate) async fn transfer_and_pin(
        &self,
        range: RangeId,
        to: NodeId,
        deadline: Deadline,
    ) -> Result<TransferLeaderResponse, ApiError> {
        let leader = deadline.limit(self.transfer(range, to)).await.map_err(|_| {
            let reason = "the leadership transfer timed out".into();
            ApiError::OutcomeUnknown { reason, deadline: true }
        })??;
        let unpinned_reason = if to.0 == 0 {
            "the request did not name a node".into()
        } else {
            let limit = PIN_TIMEOUT.min(deadline.remaining() / 2);
            let reason = holdfast_runtime::timeout(limit, self.request_pin(range, to)).await;
            reason.ok().flatten().unwrap_or_else(|| {
                format!("node {} did not confirm it in time, or runs a version before 0.4.0", to.0)
            })
        };
        let pinned = unpinned_reason.is_empty();
        if !pinned && to.0 != 0 {
            // Logged, because the response of the etcd API has no field for it.
            tracing::warn!(%range, reason = unpinned_reason, "the transfer may not last");
        }
        Ok(TransferLeaderResponse { leader_node_id: leader.0, pinned, unpinned_reason })
    }

    /// Returns why `leader` has not pinned its leadership: empty if it has, `None` if unknown.
    async fn request_pin(&self, range: RangeId, leader: NodeId) -> Option<String> {
        if leader == self.context.own.id() {
            return self.pin_if_named(range, leader);
        }
        let pending =
            self.context.transport.transfer_leadership(leader, self.request(range, leader));
        pending.ok()?.await.ok()?.unpinned_reason
    }

    /// Pins the leadership of a range if `to` is this node and leads it; see [`Self::request_pin`].
    fn pin_if_named(&self, range: RangeId, to: NodeId) -> Option<String> {
        let hosted = self.context.registry.hosted().get(&range).cloned();
        let hosted = hosted.filter(|hosted| to == self.context.own.id() && hosted.leads())?;
        Some(self.pin(&hosted).err().unwrap_or_default())
    }

    fn request(&self, range: RangeId, to: NodeId) -> wire::TransferLeadershipRequest {
        let cluster_id = self.context.own.cluster().to_bytes().to_vec().into();
        wire::TransferLeadershipRequest { cluster_id, range_id: range.0, to_node_id: to.0 }
    }

    /// Transfers the leadership of a range to node `to` (0: any other).
    ///
    /// A leader that gets two concurrent requests, as from a user and from the balancer, executes
    /// one of them. The other request then continues at the new leader, as does one that arrives
    /// just after the transfer.
    async fn transfer(&self, range: RangeId, to: NodeId) -> Result<NodeId, ApiError> {
        let mut leader = self.leader_of(range)?;
        for _ in 0..REDIRECTS_MAX {
            leader = match self.request_transfer(leader, range, to).await {
                Ok(TransferOutcome::Leads(next)) if next == to || to.0 == 0 => return Ok(next),
                Ok(TransferOutcome::Leads(next) | TransferOutcome::Redirect(next)) => next,
                Err(error) if to.0 != 0 && error.is_not_leader => return Err(leaderless(range)),
                Err(failed) => return Err(failed.error),
            };
        }
        Err(ApiError::FailedPrecondition(format!(
            "other leadership transfers of range {} are in progress",
            range.0
        )))
    }

    /// Returns the node that leads a range, as far as this one knows.
    fn leader_of(&self, range: RangeId) -> Result<NodeId, ApiError> {
        let hosted = self.context.registry.hosted();
        let local = hosted.get(&range);
        let leader = local.and_then(|h| h.replica.leader().leader).map(|(_, node)| node);
        let leader =
            leader.or_else(|| self.context.map.peek().ranges.get(&range).and_then(|r| r.leader));
        leader.ok_or_else(|| match self.context.map.peek().ranges.contains_key(&range) {
            true => leaderless(range),
            false => ApiError::Invalid(format!("range {} does not exist", range.0)),
        })
    }

    /// Asks `leader` to transfer a range to `to`, or to confirm that it leads if it is that node.
    async fn request_transfer(
        &self,
        leader: NodeId,
        range: RangeId,
        to: NodeId,
    ) -> Result<TransferOutcome, TransferError> {
        if leader == self.context.own.id() {
            return match self.transfer_here(range, to).await {
                Err(error) if to.0 != 0 => {
                    self.redirect(range, &error).await.map(TransferOutcome::Redirect).ok_or(error)
                }
                outcome => outcome.map(TransferOutcome::Leads),
            };
        }
        let pending = self.context.transport.transfer_leadership(leader, self.request(range, to));
        let pending = pending.map_err(ApiError::NotReady)?;
        let response = holdfast_runtime::timeout(TRANSFER_TIMEOUT, pending).await;
        let no_response = |reason: String, deadline| match leader == to {
            true => ApiError::NoQuorum(reason),
            false => ApiError::OutcomeUnknown { reason, deadline },
        };
        let response = response
            .map_err(|_| no_response(format!("node {} is not responding", leader.0), true))?
            .map_err(|problem| no_response(problem, false))?;
        decode(response, leader, to)
    }

    pub(crate) async fn on_transfer(
        &self,
        request: wire::TransferLeadershipRequest,
    ) -> wire::TransferLeadershipResponse {
        let (range, to) = (RangeId(request.range_id), NodeId(request.to_node_id));
        let unpinned_reason = self.pin_if_named(range, to);
        let result = self.transfer_here(range, to).await;
        let leader = match &result {
            Ok(leader) => *leader,
            Err(failed) => self.redirect(range, failed).await.unwrap_or_default(),
        };
        let failed = result.err();
        wire::TransferLeadershipResponse {
            leader_node_id: leader.0,
            // A redirect has the error too: the first release takes a response without one for a
            // success.
            error: failed.as_ref().map(|failed| failed.error.info()),
            is_not_leader: failed.map(|failed| failed.is_not_leader),
            unpinned_reason,
        }
    }

    /// Transfers a range to `to` at the request of a user. If that is this node, it confirms its
    /// leadership with a quorum.
    async fn transfer_here(&self, range: RangeId, to: NodeId) -> Result<NodeId, TransferError> {
        let hosted = self.context.registry.hosted().get(&range).cloned();
        let Some(hosted) = hosted.filter(|_| to.0 != 0) else {
            return self.transfer_if_stable(range, to).await;
        };
        if !hosted.leads() {
            return Err(Error::NotLeader { leader: None }.into());
        }
        if to == self.context.own.id() {
            return confirm(&hosted).await.map(|()| to);
        }
        match self.transfer_if_stable(range, to).await {
            // The reasons of a leader that has been deposed do not count: `to` may even lead.
            Err(refusal) if !refusal.error.is_unknown() => confirm(&hosted).await.and(Err(refusal)),
            outcome => outcome,
        }
    }

    /// Returns the leader of a range, if this node has rejected a transfer only because it does not
    /// lead.
    async fn redirect(&self, range: RangeId, refusal: &TransferError) -> Option<NodeId> {
        let hosted = self.context.registry.hosted().get(&range).cloned();
        let hosted = hosted.filter(|_| refusal.is_not_leader)?;
        let deadline = Deadline::after(SUCCESSOR_TIMEOUT);
        while !deadline.has_passed() {
            match hosted.replica.leader() {
                LeaderInfo { role: Role::Stopped, .. } => break,
                LeaderInfo { leader: Some((_, node)), .. } => return Some(node),
                _ => sleep(SUCCESSOR_POLL).await,
            }
        }
        None
    }
}

fn leaderless(range: RangeId) -> ApiError {
    ApiError::NoQuorum(format!("range {} has no known leader", range.0))
}

/// Confirms with a quorum that a replica leads. A partitioned leader does not know that it was
/// deposed.
async fn confirm(hosted: &HostedReplica) -> Result<(), TransferError> {
    let request = ReadRequest::new(ReadLevel::Linearizable, Deadline::after(CONFIRM_TIMEOUT));
    let before = hosted.replica.leader();
    let read = hosted.replica.read(&request).await.map(drop);
    confirmation(hosted.group.range, before, read, hosted.replica.leader())
}

/// Interprets a replica's linearizable read, given its view of the leader before and after it.
fn confirmation(
    range: RangeId,
    before: LeaderInfo,
    read: Result<(), ReadError>,
    after: LeaderInfo,
) -> Result<(), TransferError> {
    if after.role != Role::Leader || after != before {
        return Err(Error::NotLeader { leader: after.leader }.into());
    }
    match read {
        // `Behind` is only returned once the quorum has responded.
        Ok(()) | Err(ReadError::Behind { .. }) => Ok(()),
        Err(error) => Err(ApiError::NoQuorum(format!(
            "cannot confirm the leader of range {}: {error}",
            range.0
        ))
        .into()),
    }
}

/// Decodes the response of node `asked` to a transfer to `to`. A request that names no node does
/// not follow a redirect, because it would then move the leadership a second time.
fn decode(
    response: wire::TransferLeadershipResponse,
    asked: NodeId,
    to: NodeId,
) -> Result<TransferOutcome, TransferError> {
    let leader = NodeId(response.leader_node_id);
    match response.error {
        None => Ok(TransferOutcome::Leads(leader)),
        Some(_) if leader.0 != 0 && to.0 != 0 => Ok(TransferOutcome::Redirect(leader)),
        Some(error) => {
            let legacy = response.is_not_leader.is_none().then(|| legacy_refusal(&error)).flatten();
            if asked == to && legacy == Some(LegacyRefusal::LeadsAlready) {
                return Ok(TransferOutcome::Leads(to));
            }
            let is_not_leader =
                response.is_not_leader.unwrap_or(legacy == Some(LegacyRefusal::NotLeader));
            Err(TransferError { error: ApiError::from_info(error), is_not_leader })
        }
    }
}

/// A refusal that a node before version 0.4.0 identifies only by its text.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LegacyRefusal {
    NotLeader,
    /// A leader of the first release was asked to transfer the leadership to itself.
    LeadsAlready,
}

/// Classifies the error of a node before version 0.4.0, whose response has no `is_not_leader`. The
/// texts are copies of what those releases send, and must never be reworded.
fn legacy_refusal(error: &ErrorInfo) -> Option<LegacyRefusal> {
    match error.message.as_str() {
        "not the leader" => Some(LegacyRefusal::NotLeader),
        LEADS_ALREADY => Some(LegacyRefusal::LeadsAlready),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use holdfast_model::{LogIndex, Revision, Term};

    use super::*;

    const FOLLOWER: LeaderInfo = LeaderInfo { role: Role::Follower, leader: None, term: Term(2) };
    const LEADER: LeaderInfo = LeaderInfo { role: Role::Leader, ..FOLLOWER };

    #[test]
    fn a_leader_is_confirmed_by_its_quorum_even_if_it_applies_slowly() {
        let of = |read| confirmation(RangeId(1), LEADER, read, LEADER);
        assert_eq!(of(Ok(())), Ok(()));
        let behind = ReadError::Behind { revision: Revision(1), index: LogIndex(1) };
        assert_eq!(of(Err(behind)), Ok(()));
        assert!(matches!(of(Err(ReadError::Deadline)).unwrap_err().error, ApiError::NoQuorum(_)));
    }

    #[test]
    fn a_read_that_another_leader_may_have_answered_confirms_nothing() {
        let later = LeaderInfo { term: Term(4), ..LEADER };
        for (before, after) in [(FOLLOWER, FOLLOWER), (LEADER, FOLLOWER), (LEADER, later)] {
            let refusal = confirmation(RangeId(1), before, Ok(()), after).unwrap_err();
            assert!(refusal.is_not_leader, "{refusal}");
        }
    }

    /// Decodes a refusal of node 1, which runs a version before 0.4.0.
    fn refused(why: &str, leader_node_id: u64, to: u64) -> Result<TransferOutcome, TransferError> {
        let error = Some(ApiError::FailedPrecondition(why.into()).info());
        let response = wire::TransferLeadershipResponse { leader_node_id, error, ..<_>::default() };
        decode(response, NodeId(1), NodeId(to))
    }

    #[test]
    fn a_referral_is_followed_only_on_the_way_to_a_named_node() {
        let refusal = ApiError::FailedPrecondition("not the leader".into()).info();
        let refusal =
            Err(TransferError { error: ApiError::from_info(refusal), is_not_leader: true });
        assert_eq!(refused("not the leader", 2, 3), Ok(TransferOutcome::Redirect(NodeId(2))));
        assert_eq!(refused("not the leader", 3, 3), Ok(TransferOutcome::Redirect(NodeId(3))));
        assert_eq!(refused("not the leader", 2, 0), refusal);
        assert_eq!(refused("not the leader", 0, 3), refusal);
    }

    #[test]
    fn code_of_a_refusal_takes_precedence_over_its_text() {
        for (text, code) in [("reworded", true), ("not the leader", false)] {
            let error = Some(ApiError::FailedPrecondition(text.into()).info());
            let response = wire::TransferLeadershipResponse {
                error,
                is_not_leader: Some(code),
                ..<_>::default()
            };
            assert_eq!(decode(response, NodeId(1), NodeId(2)).unwrap_err().is_not_leader, code);
        }
    }

    #[test]
    fn a_leader_of_the_first_release_confirms_by_finding_no_other_voter_on_its_node() {
        assert_eq!(refused(LEADS_ALREADY, 0, 1), Ok(TransferOutcome::Leads(NodeId(1))));
        assert!(refused(LEADS_ALREADY, 0, 2).is_err());
        assert!(refused("not the leader", 0, 1).is_err());
    }
}
