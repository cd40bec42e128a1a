//! Routing and retries: takes each request to a replica that can serve it.
//!
//! A key hashes to a *position* on the ring, and this node's copy of the cluster map gives the
//! range (shard) that owns the position. The request then runs on a local replica, or is forwarded
//! to another node through the peer port. That node serves or rejects it, and never forwards it
//! again. Only the first node retries, and only operations that certainly changed nothing.
//!
//! Terms:
//! * A *direct* request must be served by this node, without forwarding.
//! * A `Locator` states what a request addresses, such as a position. Each attempt resolves it to a
//!   `Target`: a range, with its presumed leader and its *epoch*, which each split increases.
//! * A *hint* is the leader that a replica named when it rejected the previous attempt.
//!
//! Example: node a receives a put for range 7, which it does not host.
//! 1. The map lists b as the leader, so a forwards the put to b.
//! 2. Node b no longer leads, and rejects the put with the hint c. It has appended nothing.
//! 3. Node a retries at c at once. Without a hint, it would back off first.
//! 4. If the connection to c now breaks, the put may have been appended. So a does not retry, and
//!    reports an unknown outcome. A read would be retried.
//!
//! Invariants:
//! * A mutation is resent only after a response that proves that it was not appended.
//! * A direct request never leaves this node. Only the authentication of its caller may, and the
//!   messages of a two-phase commit that this node coordinates.
//! * The map only selects where to send a request. The range itself checks that it owns the key.

mod coordinators;
mod failures;
mod forwarded;
mod leaderless;
mod lock_wait;
mod messages;
mod outcome;
mod pages;
mod retries;
mod scans;
mod seen_revisions;
mod sessions;
mod splits;
mod suspension;
mod unreachable;

use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use holdfast_env::Entropy;
use holdfast_kv as kv;
use holdfast_model::{NodeId, RangeId, ReplicaRole, millis};
use holdfast_replica::{Replica, ReplicationState, Role, encode_command};
use holdfast_runtime::account::{SharedLimit, charge_transfer};
use holdfast_runtime::stages::{self, Stage};
use holdfast_runtime::{Deadline, out_of_line};
use holdfast_wire::peer::v1 as peer;
use holdfast_wire::peer::v1::forward_request::Work;
use prost::Message as _;

use crate::auth::Identity;
use crate::forward::{ForwardError, ForwardSender};
use crate::local::{Executor, RateLimiter};
use crate::memory::{ResponseBudget, too_large};
use crate::parts::GatewayParts;
use crate::permissions::Authorizer;
use crate::query::{CommandResult, ItemResult, Query, QueryResult, ReadResponse, ReadSpec};
use crate::timing::{add_trace_id, reported_times};
use crate::topology::{Locator, Target, Topology, not_hosted, with_id};
use crate::types::{ApiError, CallContext, Header, ReadLevel, SessionTag};
use crate::validation::Validator;
use failures::RecentFailures;
use forwarded::needs_leader;
use leaderless::LeaderlessVoters;
use seen_revisions::SeenRevisions;
pub use seen_revisions::SeenRevisionsView;
use sessions::lacks_session;
use suspension::{MapRefresher, SUSPENDED_WAIT};

pub(crate) use coordinators::CoordinatorResult;
#[cfg(test)]
pub(crate) use outcome::to_message;
pub(crate) use retries::RetryBackoff;
pub(crate) use scans::RangeScan;
pub(crate) use splits::fan_out;

/// Time reserved for sending the response, so that the client receives the error before its own
/// deadline: a tenth of the remaining time, but at most this.
const RESPONSE_MARGIN_MAX: Duration = Duration::from_millis(50);
/// Time limit for a voter without a leader to confirm a read, before another voter is tried.
const CUT_OFF_MAX: Duration = Duration::from_millis(500);

/// Takes operations to a replica that can serve them, and retries them until their deadline. Clones
/// share their state.
#[derive(Clone)]
pub(crate) struct Router {
    /// This node's view of the cluster, which resolves a `Locator`.
    topology: Arc<Topology>,
    validator: Arc<Validator>,
    authorizer: Arc<Authorizer>,
    /// Runs operations on this node's replicas.
    executor: Executor,
    /// Sends operations to other nodes.
    forward: Arc<dyn ForwardSender>,
    entropy: Arc<dyn Entropy>,
    /// The newest revisions that clients have seen through this node, for monotonic reads.
    seen: Arc<SeenRevisions>,
    /// The voters that have reported that their range has no leader.
    leaderless: Arc<LeaderlessVoters>,
    /// The ranges for which forwarding has failed recently.
    failures: Arc<RecentFailures>,
    /// Refreshes the map when a range rejects all clients, since another keyspace may have taken
    /// over the name of its keyspace.
    refresher: Arc<MapRefresher>,
    /// One permit for each wait for a lock that is forwarded to another node.
    forwarded_waits: SharedLimit,
}

/// The node that serves an attempt.
enum Destination {
    Local(Replica),
    Remote(NodeId),
}

impl Router {
    pub(crate) fn new(
        parts: &GatewayParts,
        topology: Arc<Topology>,
        validator: Arc<Validator>,
        authorizer: Arc<Authorizer>,
        executor: Executor,
    ) -> Self {
        let (forward, entropy) = (parts.forward.clone(), parts.entropy.clone());
        let (seen, leaderless) = (Arc::default(), Arc::default());
        let forwarded_waits = SharedLimit::new(lock_wait::FORWARDED_WAITS_MAX);
        Self {
            topology,
            validator,
            authorizer,
            executor,
            forward,
            entropy,
            seen,
            leaderless,
            failures: Arc::default(),
            refresher: Arc::new(MapRefresher::new(parts.admin.clone())),
            forwarded_waits,
        }
    }

    /// Returns a clone of the router for use on one thread. Reads that arrive there together share
    /// one request to their replica.
    pub(crate) fn for_one_thread(&self) -> Self {
        Self { executor: self.executor.for_one_thread(), ..self.clone() }
    }

    /// Returns the topology by which requests are routed.
    pub(crate) fn topology(&self) -> &Topology {
        &self.topology
    }

    /// Returns the rate limits of this node.
    pub(crate) fn rates(&self) -> &RateLimiter {
        &self.executor.rates
    }

    /// Executes one operation, under the sequence number of `session` if there is one.
    pub(crate) async fn execute_operation(
        &self,
        call: &CallContext,
        locator: Locator<'_>,
        session: Option<SessionTag>,
        operation: impl Into<kv::Operation>,
    ) -> Result<(Header, kv::Outcome), ApiError> {
        let command = self.validator.single(call, session, operation.into())?;
        self.execute(call, locator, command).await?.single()
    }

    /// Executes `command` on the range of `locator`; retries until it is appended or time is up.
    ///
    /// All items should belong to the range. If none does, since the range has split meanwhile, the
    /// range is looked up again. If only some were executed, the caller must check each item.
    ///
    /// # Errors
    /// [`ApiError::Split`] at once if no single range holds `locator` any more.
    pub(crate) async fn execute(
        &self,
        call: &CallContext,
        locator: Locator<'_>,
        mut command: kv::Command,
    ) -> Result<CommandResult, ApiError> {
        debug_assert!(
            self.validator.validate(&call.identity, &command).is_ok(),
            "limits unchecked"
        );
        let mut session_provided_to = None;
        let mut retries = RetryBackoff::new(call.deadline);
        let mut hint = None;
        loop {
            let error = match self.topology.resolve(locator) {
                Ok(target) => {
                    command.epoch = target.expected_epoch.0;
                    let attempt =
                        out_of_line(pin!(self.execute_once(call, &target, hint, &mut command)))
                            .await;
                    match attempt {
                        Ok(mut proposed) => match proposed.misrouted_error() {
                            Some(error) if !call.direct => {
                                assert_not_executed(&proposed);
                                error.clone()
                            }
                            _ => {
                                let Some(tag) = &command.session else { return Ok(proposed) };
                                let (range, client) = (target.range, &tag.client);
                                if lacks_session(&proposed)
                                    && session_provided_to.replace(range) != Some(range)
                                {
                                    assert_not_executed(&proposed);
                                    let provided = self.provide_session(call, range, client);
                                    // In a box, so that the state of a put stays small.
                                    if Box::pin(provided).await {
                                        continue;
                                    }
                                }
                                self.defer_expiry(range, &mut proposed);
                                return Ok(proposed);
                            }
                        },
                        Err(error) => self.learn_from_error(target.range, error),
                    }
                }
                Err(error) if error.is_split() => return Err(error),
                Err(error) => error,
            };
            hint = self.back_off_or_fail(call, &mut retries, error).await?;
        }
    }

    /// Reads from the range of `locator`, retrying until a replica responds or the deadline passes.
    ///
    /// # Errors
    /// [`ApiError::Split`] at once if no single range holds `locator` any more.
    pub(crate) async fn read(
        &self,
        call: &CallContext,
        locator: Locator<'_>,
        spec: &ReadSpec,
        query: &Query,
    ) -> Result<ReadResponse, ApiError> {
        let mut retries = RetryBackoff::new(call.deadline);
        let mut hint = None;
        let mut at_leader = spec.level == ReadLevel::Lease;
        let mut too_stale = None;
        loop {
            let error = match self.topology.resolve(locator) {
                Ok(target) => {
                    let destination = self.route_read(call, &target, hint, at_leader);
                    let spec = spec.at_range(target.range, target.expected_epoch);
                    match self.read_once(call, &target, destination, &spec, query).await {
                        Ok(served) => {
                            self.record_epoch(&target, served.header.epoch);
                            return Ok(served);
                        }
                        Err(error) => self.learn_from_error(target.range, error),
                    }
                }
                Err(error) if error.is_split() => return Err(error),
                Err(error) => error,
            };
            let lagging = matches!(error, ApiError::TooStale { .. } | ApiError::Behind { .. });
            if matches!(error, ApiError::TooStale { .. }) {
                too_stale = Some(error.clone());
            }
            if lagging && !at_leader && !call.direct {
                // The leader has every acknowledged write and can prove the lowest staleness.
                at_leader = true;
                continue;
            }
            hint = match self.back_off_or_fail(call, &mut retries, error).await {
                Ok(hint) => hint,
                // "Too stale" is more informative than that another replica is unreachable.
                Err(error) if error.may_retry_elsewhere() => return Err(too_stale.unwrap_or(error)),
                Err(error) => return Err(error),
            };
            // A replica that cannot confirm a read may be the only one cut off from the leader.
            at_leader = spec.level == ReadLevel::Lease || hint.is_some() || !at_leader;
        }
    }

    /// Backs off before the next attempt, or returns `error` if the request must not be retried.
    /// Returns the leader to try next, if the error has a hint.
    pub(crate) async fn back_off_or_fail(
        &self,
        call: &CallContext,
        retries: &mut RetryBackoff,
        error: ApiError,
    ) -> Result<Option<NodeId>, ApiError> {
        if call.direct || !error.may_retry_elsewhere() {
            return Err(error);
        }
        assert!(!error.is_unknown(), "an operation that may have happened is retried: {error}");
        self.topology.local.check_serving()?;
        let is_suspended = error == ApiError::Suspended;
        let _wait = stages::wait(if is_suspended { Stage::Admission } else { Stage::Forwarding });
        if is_suspended {
            // A refusal that reached the caller late would leave the outcome unknown to it.
            if !retries.is_within(SUSPENDED_WAIT.min(call.deadline.remaining() / 2)) {
                return Err(error);
            }
            Box::pin(self.refresher.refresh(call)).await;
        }
        if error.is_split() && self.topology.map.routes.misses_a_split() {
            Box::pin(self.refresher.refresh(call)).await;
        }
        let hint = error.leader();
        if retries.pause(hint.is_some(), &*self.entropy).await { Ok(hint) } else { Err(error) }
    }

    async fn execute_once(
        &self,
        call: &CallContext,
        target: &Target,
        hint: Option<NodeId>,
        command: &mut kv::Command,
    ) -> Result<CommandResult, ApiError> {
        match self.route_to_leader(call, target, hint)? {
            Destination::Local(replica) => {
                let who = &call.identity;
                let proposed = self.executor.propose(&replica, who, command, call.deadline).await?;
                self.record_epochs(target, &proposed);
                Ok(proposed)
            }
            Destination::Remote(node) => {
                let work = Work::Command(encode_command(command).await);
                let response = self.send(call, target.range, node, work).await;
                let response = response.map_err(|error| forward_error(error, call))?;
                let proposed = messages::proposed(response)?;
                self.record_epochs(target, &proposed);
                self.record_seen_revision(&proposed.header);
                Ok(proposed)
            }
        }
    }

    async fn read_once(
        &self,
        call: &CallContext,
        target: &Target,
        destination: Result<Destination, ApiError>,
        spec: &ReadSpec,
        query: &Query,
    ) -> Result<ReadResponse, ApiError> {
        match destination? {
            Destination::Local(replica) if call.direct => {
                let who = &call.identity;
                let read =
                    self.executor.query(&replica, who, spec, query, call.deadline, pending());
                out_of_line(pin!(read)).await
            }
            Destination::Local(replica) => {
                self.read_locally(&replica, &call.identity, spec, query, call.deadline).await
            }
            Destination::Remote(node) => {
                let work = Work::Read(messages::read_message(spec, query));
                let response = self.send(call, target.range, node, work).await;
                let response = response.map_err(|error| ApiError::NotHere(error.to_string()))?;
                let served = messages::served(response, query)?;
                self.record_epoch(target, served.header.epoch);
                self.record_seen_revision(&served.header);
                charge_response(&spec.size_budget, &served.reply)?;
                Ok(served)
            }
        }
    }

    /// Reads from a local voter. If that voter has lost contact with its leader or is lagging, a
    /// read that has to wait fails early, with an error that makes the caller try another voter.
    async fn read_locally(
        &self,
        replica: &Replica,
        who: &Identity,
        spec: &ReadSpec,
        query: &Query,
        deadline: Deadline,
    ) -> Result<ReadResponse, ApiError> {
        let waits_for_leader = spec.level == ReadLevel::Linearizable
            && replica.replication_state() != ReplicationState::Current;
        let limit =
            if waits_for_leader { deadline.min(Deadline::after(CUT_OFF_MAX)) } else { deadline };
        let wait_until_disconnected = self.wait_until_disconnected(replica, spec);
        let served = out_of_line(pin!(self.executor.query(
            replica,
            who,
            spec,
            query,
            limit,
            wait_until_disconnected
        )))
        .await;
        served.map_err(|error| match error {
            ApiError::Deadline(reason) if waits_for_leader && !deadline.has_passed() => {
                ApiError::NoQuorum(reason)
            }
            error => error,
        })
    }

    /// Chooses the node that executes a command: the leader, as far as it is known.
    fn route_to_leader(
        &self,
        call: &CallContext,
        target: &Target,
        hint: Option<NodeId>,
    ) -> Result<Destination, ApiError> {
        self.route_to_leader_with(call, target, hint, self.topology.local_voter(target.range))
    }

    /// Does the same for a caller that has looked up this node's voter.
    fn route_to_leader_with(
        &self,
        call: &CallContext,
        target: &Target,
        hint: Option<NodeId>,
        local: Option<Replica>,
    ) -> Result<Destination, ApiError> {
        if let Some(replica) = local.as_ref().filter(|replica| call.direct || leads(replica)) {
            return Ok(Destination::Local(replica.clone()));
        }
        if call.direct {
            return Err(not_hosted(target.range));
        }
        let here = self.topology.local.node();
        let known = local.as_ref().and_then(leader_of).filter(|node| *node != here);
        let elsewhere = hint.filter(|node| *node != here).or(known);
        match (elsewhere, local) {
            (Some(node), _) => Ok(Destination::Remote(node)),
            // The replica responds with what it knows, even if only that it is not the leader.
            (None, Some(replica)) => Ok(Destination::Local(replica)),
            (None, None) => self.likely_leader(target).map(Destination::Remote),
        }
    }

    /// Chooses the node that serves a read. With `at_leader`, that is the leader, or any other host
    /// if this node is cut off from the leader. Otherwise it is this node if it hosts a voter of
    /// the range, or else another host.
    fn route_read(
        &self,
        call: &CallContext,
        target: &Target,
        hint: Option<NodeId>,
        at_leader: bool,
    ) -> Result<Destination, ApiError> {
        let local = self.topology.local_voter(target.range);
        if at_leader {
            let is_cut_off =
                |r: &Replica| r.replication_state() == ReplicationState::CutOff && !leads(r);
            if call.direct || hint.is_some() || !local.as_ref().is_some_and(is_cut_off) {
                return self.route_to_leader_with(call, target, hint, local);
            }
            // The leader that the replica remembers is the one that it does not hear.
            let anyone = Target::anywhere(target.range);
            return self.any_host(&anyone).map(Destination::Remote);
        }
        match local {
            Some(replica) => Ok(Destination::Local(replica)),
            None if call.direct => Err(not_hosted(target.range)),
            None => self.likely_leader(target).map(Destination::Remote),
        }
    }

    /// Chooses the leader according to the map, or any host after a recent failure.
    fn likely_leader(&self, target: &Target) -> Result<NodeId, ApiError> {
        match self.connected_leader(target) {
            Some(leader) if !self.failures.contains(target.range) => Ok(leader),
            _ => self.any_host(target),
        }
    }

    fn connected_leader(&self, target: &Target) -> Option<NodeId> {
        let here = self.topology.local.node();
        target.leader.filter(|node| *node != here && self.forward.is_connected(*node))
    }

    /// Chooses another node that hosts a voter of the range: usually its leader according to the
    /// map, otherwise a random one. Nodes that are connected are preferred.
    pub(crate) fn any_host(&self, target: &Target) -> Result<NodeId, ApiError> {
        if let Some(leader) = self.connected_leader(target) {
            // One attempt in four picks a random host, since the map may be outdated.
            if !self.entropy.u64().is_multiple_of(4) {
                return Ok(leader);
            }
        }
        let nodes = self.other_hosts(target);
        let count = nodes.len().max(1) as u64;
        let chosen = usize::try_from(self.entropy.u64() % count).unwrap_or_default();
        nodes.get(chosen).copied().ok_or_else(|| not_hosted(target.range))
    }

    /// Returns the other nodes with a voter of the range: the connected ones, if there are any.
    pub(crate) fn other_hosts(&self, target: &Target) -> Vec<NodeId> {
        let here = self.topology.local.node();
        let is_connected = |node: &NodeId| self.forward.is_connected(*node);
        let map = self.topology.routes();
        let replicas = with_id(&map, target.range).map(|range| range.replicas.as_slice());
        let voters = replicas.unwrap_or_default().iter();
        let voters = voters.filter(|replica| replica.role == ReplicaRole::Voter);
        let nodes = voters.map(|replica| replica.node);
        let mut nodes: Vec<NodeId> = nodes.filter(|node| *node != here).collect();
        if nodes.iter().any(is_connected) {
            nodes.retain(is_connected);
        }
        nodes
    }

    /// Sends `work` to `node`, with the remaining time of the request.
    async fn send(
        &self,
        call: &CallContext,
        range: RangeId,
        node: NodeId,
        work: Work,
    ) -> Result<peer::ForwardResponse, ForwardError> {
        let left = call.deadline.remaining();
        let needs_leader = needs_leader(&work);
        let request = self.forward_request(call, range, work, left);
        let response = self.send_request(node, request, left).await;
        if let (true, Ok(response)) = (needs_leader, &response) {
            self.leaderless.record(range, node, response);
        }
        response
    }

    /// Sends `request` to `node`, and records a failure.
    fn send_request(
        &self,
        node: NodeId,
        mut request: peer::ForwardRequest,
        left: Duration,
    ) -> impl Future<Output = Result<peer::ForwardResponse, ForwardError>> {
        let attempt = self.failures.attempt(RangeId(request.range_id));
        let range = request.range_id;
        add_trace_id(&mut request);
        charge_transfer(|| request.encoded_len());
        let sent = self.forward.forward(node, request, left);
        async move {
            let _attempt = stages::attempt(range, node.0);
            let wait = stages::wait(Stage::Forwarding);
            let response = sent.await;
            charge_transfer(|| response.as_ref().map_or(0, |response| response.encoded_len()));
            wait.end_with(reported_times(response.as_ref().ok().and_then(|it| it.stages)));
            attempt.finish(response.as_ref().is_ok_and(|response| response.error.is_none()));
            response
        }
    }

    fn forward_request(
        &self,
        call: &CallContext,
        range: RangeId,
        work: Work,
        left: Duration,
    ) -> peer::ForwardRequest {
        assert!(!call.direct, "a direct request is forwarded");
        peer::ForwardRequest {
            range_id: range.0,
            deadline_ms: millis(left),
            user: self.authorizer.authenticated_name(&call.identity).to_owned(),
            token: call.identity.token().map(Bytes::copy_from_slice),
            users_revision: self.authorizer.roles.revision(),
            work: Some(work),
            ..peer::ForwardRequest::default()
        }
    }
}

/// Whether a replica of this node leads, as far as it knows.
fn leads(replica: &Replica) -> bool {
    replica.leader().role == Role::Leader
}

/// The node that leads a replica's range, as far as it knows.
fn leader_of(replica: &Replica) -> Option<NodeId> {
    replica.leader().leader.map(|(_, node)| node)
}

/// Returns the deadline for the work on a request whose response is due in `time`.
pub fn response_deadline(time: Duration) -> Deadline {
    Deadline::after(time - (time / 10).min(RESPONSE_MARGIN_MAX))
}

/// Asserts that every item of a command that is about to be sent again was rejected.
fn assert_not_executed(proposed: &CommandResult) {
    let is_rejected = |item: &ItemResult| item.as_ref().is_err_and(|error| !error.is_unknown());
    assert!(proposed.items.iter().all(is_rejected), "a command that may have run is repeated");
}

/// Converts the error of a forwarded mutation that got no response.
fn forward_error(error: ForwardError, call: &CallContext) -> ApiError {
    match error {
        ForwardError::NotSent(..) => ApiError::NoQuorum(error.to_string()),
        ForwardError::Unknown(..) => ApiError::OutcomeUnknown {
            reason: error.to_string(),
            deadline: call.deadline.has_passed(),
        },
    }
}

/// Charges another node's response to the request's size budget, as a local read would have done.
///
/// # Errors
/// [`ApiError::TooLarge`].
fn charge_response(size_budget: &ResponseBudget, reply: &QueryResult) -> Result<(), ApiError> {
    let QueryResult::GetMany(found) = reply else { return Ok(()) };
    let bytes = found.iter().flatten().map(|entry| entry.key.len() + entry.value.len()).sum();
    let taken = size_budget.begin();
    if !taken.add(bytes) {
        return Err(too_large());
    }
    taken.keep();
    Ok(())
}

#[cfg(test)]
mod tests {
    use holdfast_model::limits::REQUEST_BYTES_MAX;

    use super::*;

    #[test]
    fn answers_of_other_nodes_take_room_until_there_is_none() {
        let value = Bytes::from(vec![0; REQUEST_BYTES_MAX / 2]);
        let entry = kv::Entry { key: "k".into(), value, ..kv::Entry::default() };
        let (size_budget, reply) =
            (ResponseBudget::default(), QueryResult::GetMany(vec![None, Some(entry)]));
        assert_eq!(charge_response(&size_budget, &reply), Ok(()));
        assert!(matches!(charge_response(&size_budget, &reply), Err(ApiError::TooLarge { .. })));
    }
}
