//! Sends the steps of one attempt at a consistent cut to the nodes, and collects their responses.
//!
//! A backup needs a *cut*: one revision of each range (shard), which together are the state at one
//! instant. Asking each range in turn could miss an order in range 1, but include the later invoice
//! in range 2. So all ranges of the cut, its *scope*, briefly pause their writes together:
//!
//! 1. *Prepare* finds the leaders of the ranges.
//! 2. *Close* has each leader hold back new commands at a barrier, its *gate*.
//! 3. *Open* follows once all gates are closed. Each range commits a *mark* command ahead of the
//!    waiting writes. The mark's revision is the range's revision in the cut.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use holdfast_model::{NodeId, millis};
use holdfast_runtime::Deadline;
use holdfast_wire::peer::v1::cut_step_request::Step;
use holdfast_wire::peer::v1::{
    CutClose, CutFailure, CutOpen, CutPrepare, CutRange, CutStepRequest, CutStepResponse,
};

use super::pace::with_response_margin;
use super::participant::CutParticipant;
use super::scope::CutScope;
use crate::shared::Context;

/// Delivers steps to this node and to others.
pub(super) struct StepSender {
    context: Arc<Context>,
    /// Executes the steps on this node.
    participant: Arc<CutParticipant>,
}

/// The leaders that responded to the first step.
#[derive(Debug, Default)]
pub(super) struct Leaders {
    /// By range ID.
    pub(super) ranges: BTreeMap<u64, (NodeId, CutRange)>,
    /// The longest round trip to one of them.
    pub(super) round_trip: Duration,
}

/// The combined responses to a later step.
#[derive(Debug, Default)]
pub(super) struct Responses {
    pub(super) ranges: Vec<CutRange>,
    /// Empty if and only if the step succeeded in all ranges.
    pub(super) failures: Vec<CutFailure>,
    /// The longest time for which a gate was closed, in microseconds.
    pub(super) paused_us: u64,
}

/// The IDs of the ranges that each node leads.
pub(super) type Assignment = BTreeMap<NodeId, Vec<u64>>;

impl StepSender {
    pub(super) fn new(context: &Arc<Context>, participant: &Arc<CutParticipant>) -> Self {
        Self { context: context.clone(), participant: participant.clone() }
    }

    /// Finds the leaders of `scope`, which also opens the connections for the later steps. Returns
    /// as soon as all are found, so a slow node that leads none of them delays nothing. `prepare`
    /// is the step without its ranges.
    pub(super) async fn prepare(
        &self,
        scope: &CutScope,
        prepare: CutPrepare,
        deadline: Deadline,
    ) -> Leaders {
        let mut leaders = Leaders::default();
        self.find_leaders(scope, prepare.clone(), &mut leaders, deadline).await;
        // A leadership that was being transferred may have reached its new node after the step did.
        // So ask once more if a range still has no known leader.
        if !scope.leaderless(|id| leaders.state(id)).is_empty() && !deadline.has_passed() {
            self.find_leaders(scope, prepare, &mut leaders, deadline).await;
        }
        leaders
    }

    /// Asks all nodes for the ranges of `scope` that `leaders` lacks.
    async fn find_leaders(
        &self,
        scope: &CutScope,
        prepare: CutPrepare,
        leaders: &mut Leaders,
        deadline: Deadline,
    ) {
        let mut ranges = scope.range_ids();
        ranges.retain(|id| leaders.state(*id).is_none());
        let began = self.context.clock.monotonic();
        let step =
            Step::Prepare(CutPrepare { range_ids: ranges.iter().copied().collect(), ..prepare });
        let mut responses = FuturesUnordered::new();
        for node in self.context.transport.connected().into_iter().chain([self.context.own.id()]) {
            let response = self.send(node, step.clone(), deadline);
            responses.push(async move { (node, response.await) });
        }
        while !scope.is_complete(|id| leaders.state(id))
            && let Some((node, response)) = responses.next().await
        {
            let elapsed = self.context.clock.monotonic().saturating_sub(began);
            let mut response = response.unwrap_or_default();
            response.ranges.retain(|range| ranges.contains(&range.range_id));
            leaders.add(node, response, elapsed);
        }
    }

    /// Closes the gates. `close` is the step without its ranges.
    pub(super) async fn close(
        &self,
        assignment: &Assignment,
        close: &CutClose,
        deadline: Deadline,
    ) -> Responses {
        let step =
            |ranges: &[u64]| Step::Close(CutClose { range_ids: ranges.to_vec(), ..close.clone() });
        self.send_to_all(assignment, step, deadline).await
    }

    /// Opens the gates, and waits for the marks.
    pub(super) async fn open(
        &self,
        assignment: &Assignment,
        open: CutOpen,
        deadline: Deadline,
    ) -> Responses {
        self.send_to_all(assignment, |_| Step::Open(open), deadline).await
    }

    async fn send_to_all(
        &self,
        assignment: &Assignment,
        step: impl Fn(&[u64]) -> Step,
        deadline: Deadline,
    ) -> Responses {
        let sent = assignment.iter().map(|(node, ranges)| self.send(*node, step(ranges), deadline));
        let received = join_all(sent.collect::<Vec<_>>()).await;
        let mut responses = Responses::default();
        for ((node, ranges), response) in assignment.iter().zip(received) {
            responses.add(*node, ranges, response);
        }
        responses
    }

    /// Executes a step on `node`. An error says why there is no response.
    pub(super) async fn send(
        &self,
        node: NodeId,
        step: Step,
        deadline: Deadline,
    ) -> Result<CutStepResponse, String> {
        if node == self.context.own.id() {
            return Ok(self.participant.execute(step, deadline).await);
        }
        let request = CutStepRequest {
            cluster_id: self.context.own.cluster().to_bytes().to_vec().into(),
            timeout_ms: millis(with_response_margin(deadline).remaining()),
            step: Some(step),
        };
        let response = self.context.transport.cut_step(node, request)?;
        deadline.limit(response).await.map_err(|_| "the request timed out".to_owned())?
    }
}

impl Leaders {
    /// Adds the response that `node` sent after `elapsed`.
    fn add(&mut self, node: NodeId, response: CutStepResponse, elapsed: Duration) {
        for range in response.ranges {
            if self.ranges.get(&range.range_id).is_none_or(|(_, known)| known.term < range.term) {
                self.ranges.insert(range.range_id, (node, range));
                let round_trip = elapsed.saturating_sub(Duration::from_micros(response.elapsed_us));
                self.round_trip = self.round_trip.max(round_trip);
            }
        }
    }

    /// Returns the report of the leader of a range.
    pub(super) fn state(&self, range: u64) -> Option<&CutRange> {
        self.ranges.get(&range).map(|(_, state)| state)
    }

    /// Returns the ranges of each node.
    pub(super) fn assignment(&self) -> Assignment {
        let mut assignment = Assignment::new();
        for (range, (node, _)) in &self.ranges {
            assignment.entry(*node).or_default().push(*range);
        }
        assignment
    }
}

impl Responses {
    /// Adds the response of `node`, which was asked about `ranges`.
    fn add(&mut self, node: NodeId, ranges: &[u64], response: Result<CutStepResponse, String>) {
        let reason = match &response {
            Ok(_) => format!("its leader, node {}, has left the cut", node.0),
            Err(error) => format!("its leader, node {}, did not respond: {error}", node.0),
        };
        let response = response.unwrap_or_default();
        let done: BTreeSet<u64> = response.ranges.iter().map(|range| range.range_id).collect();
        if let Some(&range_id) = ranges.iter().find(|range| !done.contains(range))
            && response.failures.is_empty()
        {
            self.failures.push(CutFailure { range_id, reason, expired: false });
        }
        self.ranges.extend(response.ranges);
        self.failures.extend(response.failures);
        self.paused_us = self.paused_us.max(response.elapsed_us);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response(ranges: &[u64], term: u64) -> CutStepResponse {
        let range = |id: &u64| CutRange { range_id: *id, term, ..CutRange::default() };
        CutStepResponse { ranges: ranges.iter().map(range).collect(), ..<_>::default() }
    }

    #[test]
    fn leader_with_the_later_term_wins_and_other_nodes_do_not_count() {
        let mut leaders = Leaders::default();
        leaders.add(NodeId(1), response(&[0, 1], 3), Duration::from_millis(1));
        leaders.add(NodeId(2), response(&[1], 4), Duration::from_millis(2));
        leaders.add(NodeId(3), response(&[1], 2), Duration::from_secs(1));
        assert_eq!(leaders.assignment(), [(NodeId(1), vec![0]), (NodeId(2), vec![1])].into());
        assert_eq!(leaders.round_trip, Duration::from_millis(2));
    }

    #[test]
    fn step_fails_unless_every_range_is_confirmed() {
        let failed = |response| {
            let mut responses = Responses::default();
            responses.add(NodeId(2), &[4, 5], response);
            responses.failures.iter().map(|failure| failure.range_id).collect::<Vec<_>>()
        };
        assert!(failed(Ok(response(&[4, 5], 1))).is_empty());
        assert_eq!(failed(Ok(response(&[4], 1))), [5]);
        assert_eq!(failed(Ok(CutStepResponse::default())), [4]);
        assert_eq!(failed(Err("connection refused".into())), [4]);
    }
}
