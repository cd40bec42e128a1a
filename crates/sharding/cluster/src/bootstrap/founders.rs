//! Automatic bootstrap from `cluster.founders`, without `holdfast cluster init`.
//!
//! That setting lists the initial nodes of the cluster. All of them start *empty* (as members of no
//! cluster) with the same list, and must create exactly one cluster. For `founders = [a, b, c]`:
//!
//! 1. Each probes a, b, c and the *seeds*, other configured peers that may know an existing
//!    cluster.
//! 2. Once all respond and are empty, a stores a *plan*, which fixes the cluster id, the node ids
//!    and the first ranges (shards). It then executes the plan, while b and c wait.
//! 3. A node is done when it has read *range 0*, which stores the cluster's metadata. Until then,
//!    its cluster map has revision 0, and its status shows why it waits.
//!
//! A bootstrap is *incomplete* while all nodes respond, only some are members, and none has read
//! range 0. That lasts if initial nodes lose their disks during step 2. After 30 s it is reported
//! as *stuck*: it cannot finish, and the operator has to start over.
//!
//! Invariants:
//! * Only the node that responds at the first address makes a plan. It recognizes itself by its
//!   store id (the id of its data directory), so the spelling of its address does not matter.
//! * It makes a plan only while every initial node and every seed responds and is empty. A node
//!   that is down or still recovering may have data, so an unreachable node never causes a second
//!   cluster.
//! * A stored plan is retried until it is finished. It is discarded only if it cannot be executed
//!   unchanged, and no node has joined its cluster.
//! * Until a node has read range 0, it reports what it waits for. It advises starting over only
//!   while all of these nodes respond and none has ever read range 0.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use holdfast_gateway::api::ApiError;
use holdfast_model::ClusterId;
use holdfast_runtime::Deadline;
use holdfast_wire::peer::v1::HandshakeResponse;
use holdfast_wire::system::v1::FoundingPlan as BootstrapPlan;

use super::losses::START_OVER;
use super::{BOOTSTRAP_TIMEOUT, Bootstrap, PlanError, refused, same_set};
use crate::control::{ControlLoop, Trigger};
use crate::own_node::WaitReason;

/// Pause between two attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Time for which a bootstrap may be incomplete before the nodes report the remedy.
const INCOMPLETE_MAX: Duration = Duration::from_secs(30);

/// The response of an initial node, or why there is none.
type ProbeResult = Result<HandshakeResponse, String>;

/// The loop that bootstraps the cluster of the initial nodes, or waits until this node is a member
/// by other means.
pub(crate) struct AutoBootstrap {
    bootstrap: Arc<Bootstrap>,
    /// The time from which an incomplete bootstrap is reported as stuck.
    stuck_deadline: Option<Deadline>,
}

impl AutoBootstrap {
    pub(crate) fn new(bootstrap: &Arc<Bootstrap>) -> Self {
        Self { bootstrap: bootstrap.clone(), stuck_deadline: None }
    }
}

impl ControlLoop for AutoBootstrap {
    fn first_trigger(&self) -> Trigger {
        let is_member = self.bootstrap.context.own.membership().is_some();
        // The loop has no work on an empty node that does not wait for an automatic bootstrap.
        if self.bootstrap.awaits_auto_bootstrap() || is_member {
            Trigger::Now
        } else {
            Trigger::Exit
        }
    }

    async fn step(&mut self) -> Trigger {
        let Err(wait_reason) = self.bootstrap.attempt(&mut self.stuck_deadline).await else {
            return Trigger::Exit;
        };
        let context = &self.bootstrap.context;
        if context.own.set_wait_reason(wait_reason.clone()) && context.map.peek().revision.0 == 0 {
            let WaitReason { reason, is_stuck } = wait_reason;
            if is_stuck {
                tracing::error!(reason, "cannot finish the bootstrap");
            } else {
                tracing::info!(reason, "this node is waiting for its cluster");
            }
        }
        Trigger::After(RETRY_INTERVAL)
    }
}

impl Bootstrap {
    /// Takes the next step. From `stuck_deadline` on, an incomplete bootstrap is reported as stuck.
    ///
    /// # Errors
    /// The condition that this node is waiting for.
    async fn attempt(
        self: &Arc<Self>,
        stuck_deadline: &mut Option<Deadline>,
    ) -> Result<(), WaitReason> {
        let failed = |error: ApiError| format!("cannot bootstrap the cluster yet: {error}");
        // Probe without the `in_progress` lock, which would block a join and `cluster init`.
        if self.load_plan().await.map_err(failed)?.is_none() {
            if self.context.own.membership().is_some() && self.context.map.peek().revision.0 > 0 {
                return Ok(());
            }
            self.probe_before_planning(stuck_deadline).await?;
        }
        let _guard = self.in_progress.lock().await;
        let Some(plan) = self.load_or_make_plan().await.map_err(failed)? else { return Ok(()) };
        if !self.context.own.is_bootstrap_stuck() {
            self.context.own.set_wait_reason("bootstrapping the cluster");
        }
        let done = self.execute_plan(&plan, Deadline::after(BOOTSTRAP_TIMEOUT)).await;
        done.map_err(|PlanError { error, is_stuck }| WaitReason { reason: failed(error), is_stuck })
    }

    /// Probes the initial nodes and the seeds, and checks that this node is to make a plan now.
    ///
    /// # Errors
    /// The condition that this node is waiting for.
    async fn probe_before_planning(
        &self,
        stuck_deadline: &mut Option<Deadline>,
    ) -> Result<(), WaitReason> {
        let mut addresses = self.context.founders.clone();
        addresses.extend(
            self.context.seeds.iter().filter(|seed| !self.context.founders.contains(seed)).cloned(),
        );
        let probed =
            join_all(addresses.iter().map(|address| self.context.transport.probe(address))).await;
        if !is_incomplete(&probed) {
            *stuck_deadline = None;
        } else if stuck_deadline.get_or_insert_with(|| Deadline::after(INCOMPLETE_MAX)).has_passed()
        {
            let reason = format!(
                "the bootstrap has been incomplete for over {} s, which happens if founders lose \
                 their data during it; {START_OVER}",
                INCOMPLETE_MAX.as_secs()
            );
            return Err(WaitReason { reason, is_stuck: true });
        }
        if self.context.own.membership().is_some() {
            return Err("waiting for the first founder to finish the bootstrap".into());
        }
        let own_store = self.context.files.store().to_bytes();
        Ok(check_may_plan(&addresses, self.context.founders.len(), &probed, &own_store)?)
    }

    async fn probe_initial_nodes(&self) -> Vec<ProbeResult> {
        join_all(self.context.founders.iter().map(|address| self.context.transport.probe(address)))
            .await
    }

    /// Returns the stored plan, or stores a new one; `None` if nothing is left to do.
    async fn load_or_make_plan(&self) -> Result<Option<BootstrapPlan>, ApiError> {
        let stored = self.load_plan().await?;
        if let Some((cluster, _)) = self.context.own.membership() {
            return Ok(stored.filter(|plan| plan.cluster_id == cluster.to_bytes().as_slice()));
        }
        if let Some(plan) = stored {
            if !same_set(&plan.peer_addresses, &self.context.founders) {
                return Err(refused(format!(
                    "a bootstrap with {} was already started on this node; set cluster.founders to \
                     these addresses",
                    plan.peer_addresses.join(", ")
                )));
            }
            if !is_obsolete(&plan, &self.probe_initial_nodes().await)? {
                return Ok(Some(plan));
            }
        }
        // This probes all of them again, and the seeds. The new plan replaces an obsolete one.
        self.make_plan(self.context.founders.clone(), &self.configured_request()).await.map(Some)
    }
}

pub(super) fn cluster_of(response: &HandshakeResponse) -> Option<ClusterId> {
    ClusterId::from_bytes(&response.cluster_id).filter(|cluster| cluster.0 != 0)
}

/// Whether all nodes respond, only some of them are members, and none has ever read range 0.
fn is_incomplete(probed: &[ProbeResult]) -> bool {
    let members = probed.iter().flatten().filter_map(cluster_of).count();
    (1..probed.len()).contains(&members)
        && probed.iter().all(|p| p.as_ref().is_ok_and(|response| response.map_revision == 0))
}

/// Checks that the node with `own_store` is the one to bootstrap the cluster, and may do so now.
/// The first `founders` of the `addresses` are the initial nodes, and the others are seeds.
///
/// # Errors
/// The condition that the node is waiting for.
fn check_may_plan(
    addresses: &[String],
    founders: usize,
    probed: &[ProbeResult],
    own_store: &[u8],
) -> Result<(), String> {
    for (address, response) in addresses.iter().zip(probed) {
        if let Some(cluster) = response.as_ref().ok().and_then(cluster_of) {
            return Err(format!("waiting to join cluster {cluster}, to which {address} belongs"));
        }
    }
    let (of_founders, of_seeds) = probed.split_at(founders.min(probed.len()));
    for (setting, probed) in [("founders", of_founders), ("seeds", of_seeds)] {
        let unreachable: Vec<&str> =
            probed.iter().filter_map(|p| Some(&**p.as_ref().err()?)).collect();
        if !unreachable.is_empty() {
            return Err(format!(
                "waiting for all of cluster.{setting}: {}",
                unreachable.join("; ")
            ));
        }
    }
    match addresses.iter().zip(of_founders).next() {
        Some((_, Ok(first))) if first.store_id == own_store => Ok(()),
        Some((first, _)) => Err(format!("waiting for {first} to bootstrap the cluster")),
        None => Err("cluster.founders is empty".into()),
    }
}

/// Whether an initial node has lost its data directory before any node joined the cluster of
/// `plan`.
///
/// # Errors
/// An initial node does not respond.
fn is_obsolete(plan: &BootstrapPlan, probed: &[ProbeResult]) -> Result<bool, ApiError> {
    let responses: Result<Vec<_>, _> = probed.iter().map(Result::as_ref).collect();
    let responses = responses.map_err(|problem| ApiError::NotReady(problem.clone()))?;
    Ok(responses.iter().all(|response| cluster_of(response).is_none())
        && responses.iter().any(|response| !plan.store_ids.contains(&response.store_id)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn empty(store: u8) -> HandshakeResponse {
        HandshakeResponse { store_id: vec![store; 16].into(), ..HandshakeResponse::default() }
    }

    fn member(store: u8) -> HandshakeResponse {
        HandshakeResponse { cluster_id: ClusterId(7).to_bytes().to_vec().into(), ..empty(store) }
    }

    fn unreachable() -> ProbeResult {
        Err("c:1 is not responding".into())
    }

    fn turn(probed: &[ProbeResult], own: u8) -> Result<(), String> {
        check_may_plan(&["a:1", "b:1", "c:1", "d:1"].map(String::from), 3, probed, &[own; 16])
    }

    #[test]
    fn only_the_first_founder_bootstraps() {
        let all = [1, 2, 3].map(|store| Ok(empty(store)));
        assert_eq!(turn(&all, 1), Ok(()));
        for other in [2, 3, 4] {
            assert_eq!(turn(&all, other).unwrap_err(), "waiting for a:1 to bootstrap the cluster");
        }
    }

    #[test]
    fn a_founder_that_is_silent_or_has_data_prevents_the_bootstrap() {
        let reason = turn(&[Ok(empty(1)), Ok(empty(2)), unreachable()], 1).unwrap_err();
        assert_eq!(reason, "waiting for all of cluster.founders: c:1 is not responding");
        let reason = turn(&[Ok(empty(1)), Ok(member(2)), unreachable()], 1).unwrap_err();
        assert!(reason.starts_with("waiting to join") && reason.contains("b:1"), "{reason}");
    }

    #[test]
    fn a_seed_that_is_silent_or_has_data_prevents_the_bootstrap() {
        let with = |seed| turn(&[Ok(empty(1)), Ok(empty(2)), Ok(empty(3)), seed], 1);
        assert_eq!(with(Ok(empty(4))), Ok(()));
        let reason = with(Err("d:1 is not responding".into())).unwrap_err();
        assert_eq!(reason, "waiting for all of cluster.seeds: d:1 is not responding");
        assert!(with(Ok(member(4))).unwrap_err().ends_with("to which d:1 belongs"));
    }

    #[test]
    fn nobody_is_told_to_start_over_if_the_cluster_may_have_been_used() {
        let judge = |second, third| is_incomplete(&[Ok(empty(1)), Ok(second), third]);
        assert!(judge(member(2), Ok(empty(3))));
        assert!(!judge(empty(2), Ok(empty(3))));
        assert!(!judge(member(2), unreachable()));
        assert!(!judge(member(2), Ok(HandshakeResponse { map_revision: 9, ..member(3) })));
    }

    #[test]
    fn a_plan_is_discarded_only_if_no_node_can_have_followed_it() {
        let store_ids = [1, 2, 3].map(|store| empty(store).store_id).to_vec();
        let plan = BootstrapPlan { store_ids, ..BootstrapPlan::default() };
        let judge = |second, third| is_obsolete(&plan, &[Ok(empty(1)), Ok(second), third]).ok();
        assert_eq!(judge(empty(2), Ok(empty(3))), Some(false));
        assert_eq!(judge(empty(9), Ok(empty(3))), Some(true));
        assert_eq!(judge(empty(9), Ok(member(3))), Some(false));
        assert_eq!(judge(empty(9), unreachable()), None);
    }
}
