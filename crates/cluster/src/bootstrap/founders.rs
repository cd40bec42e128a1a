//! The bootstrap that `cluster.founders` asks for, without a command.
//!
//! Invariants:
//! * Only the node that responds at the first address makes a plan. It recognizes itself by its
//!   store id, so the spelling of its address does not matter.
//! * It makes one only while every founder responds and is empty. A founder that is down or still
//!   recovering may have data, so silence never leads to a second cluster.
//! * A stored plan is retried until it is finished. It is discarded only if it cannot be carried
//!   out as it is, and no node has joined its cluster.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use holdfast_gateway::api::ApiError;
use holdfast_model::ClusterId;
use holdfast_runtime::Deadline;
use holdfast_wire::peer::v1::HandshakeResponse;
use holdfast_wire::system::v1::FoundingPlan;

use super::{BOOTSTRAP_TIMEOUT, Bootstrap, refused, same_set};

/// Pause between two attempts.
const ROUND: Duration = Duration::from_millis(500);

/// The response of a founder, or why there is none.
type Probed = Result<HandshakeResponse, String>;

impl Bootstrap {
    /// Bootstraps the cluster of the founders, or waits until this node is a member by other means.
    pub(crate) async fn follow_founders(self: Arc<Self>) {
        while let Err(reason) = self.attempt().await {
            if self.own.set_awaited(&reason) && self.own.membership().is_none() {
                tracing::info!(reason, "this node does not belong to a cluster yet");
            }
            holdfast_runtime::sleep(ROUND).await;
        }
    }

    /// Takes the next step.
    ///
    /// # Errors
    /// What this node waits for.
    async fn attempt(self: &Arc<Self>) -> Result<(), String> {
        let failed = |error: ApiError| format!("cannot bootstrap the cluster yet: {error}");
        // Probed without the lock, which a node needs to join, and `cluster init` too.
        if self.load_plan().await.map_err(failed)?.is_none() {
            if self.own.membership().is_some() {
                return Ok(());
            }
            let own_store = self.files.store().to_bytes();
            check_turn(&self.founders, &self.probe_founders().await, &own_store)?;
        }
        let _guard = self.in_progress.lock().await;
        let Some(plan) = self.plan_for_founders().await.map_err(failed)? else { return Ok(()) };
        self.own.set_awaited("bootstrapping the cluster");
        self.carry_out(&plan, Deadline::after(BOOTSTRAP_TIMEOUT)).await.map_err(failed)
    }

    async fn probe_founders(&self) -> Vec<Probed> {
        join_all(self.founders.iter().map(|address| self.transport.probe(address))).await
    }

    /// Returns the stored plan, or stores a new one; `None` if nothing is left to do.
    async fn plan_for_founders(&self) -> Result<Option<FoundingPlan>, ApiError> {
        let stored = self.load_plan().await?;
        if let Some((cluster, _)) = self.own.membership() {
            return Ok(stored.filter(|plan| plan.cluster_id == cluster.to_bytes().as_slice()));
        }
        if let Some(plan) = stored {
            if !same_set(&plan.peer_addresses, &self.founders) {
                return Err(refused(format!(
                    "a bootstrap with {} was already started on this node; set cluster.founders to \
                     these addresses",
                    plan.peer_addresses.join(", ")
                )));
            }
            if !is_obsolete(&plan, &self.probe_founders().await)? {
                return Ok(Some(plan));
            }
        }
        // This probes all of them again, and the seeds. The new plan replaces an obsolete one.
        self.decide(self.founders.clone(), 0).await.map(Some)
    }

    /// Whether the founder `node` of `plan` has lost its data directory since the plan was made. It
    /// may have voted under that id, so it must not get it again. It joins as a new node instead.
    pub(super) async fn has_lost_its_data(
        &self,
        plan: &FoundingPlan,
        node: u64,
        address: &str,
    ) -> Result<bool, ApiError> {
        let found = self.transport.probe(address).await.map_err(ApiError::NotReady)?;
        let mut planned = plan.nodes.iter().zip(&plan.store_ids);
        let Some((planned, store)) = planned.find(|(planned, _)| planned.id == node) else {
            return Ok(false);
        };
        if found.store_id == *store {
            return Ok(false);
        }
        let is_in_its_place = found.node.is_some_and(|n| n.peer_address == planned.peer_address);
        if is_in_its_place && !plan.store_ids.contains(&found.store_id) {
            return Ok(true);
        }
        // A name may still resolve to an IP address that another node has taken over.
        Err(ApiError::NotReady(format!("a different node responds at {address}")))
    }
}

fn cluster_of(response: &HandshakeResponse) -> Option<ClusterId> {
    ClusterId::from_bytes(&response.cluster_id).filter(|cluster| cluster.0 != 0)
}

/// Checks that the node with `own_store` is the one to bootstrap the cluster, and may do so now.
///
/// # Errors
/// What it waits for.
fn check_turn(founders: &[String], probed: &[Probed], own_store: &[u8]) -> Result<(), String> {
    for (address, response) in founders.iter().zip(probed) {
        if let Some(cluster) = response.as_ref().ok().and_then(cluster_of) {
            return Err(format!("waiting to join cluster {cluster}, to which {address} belongs"));
        }
    }
    let silent: Vec<&str> = probed.iter().filter_map(|p| Some(&**p.as_ref().err()?)).collect();
    if !silent.is_empty() {
        return Err(format!("waiting for all of cluster.founders: {}", silent.join("; ")));
    }
    match founders.iter().zip(probed).next() {
        Some((_, Ok(first))) if first.store_id == own_store => Ok(()),
        Some((first, _)) => Err(format!("waiting for {first} to bootstrap the cluster")),
        None => Err("cluster.founders is empty".into()),
    }
}

/// Whether a founder has lost its data directory before any node joined the cluster of `plan`.
///
/// # Errors
/// A founder does not respond.
fn is_obsolete(plan: &FoundingPlan, probed: &[Probed]) -> Result<bool, ApiError> {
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

    fn silent() -> Probed {
        Err("c:1 is not responding".into())
    }

    fn turn(probed: &[Probed], own: u8) -> Result<(), String> {
        check_turn(&["a:1", "b:1", "c:1"].map(String::from), probed, &[own; 16])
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
        let reason = turn(&[Ok(empty(1)), Ok(empty(2)), silent()], 1).unwrap_err();
        assert_eq!(reason, "waiting for all of cluster.founders: c:1 is not responding");
        let reason = turn(&[Ok(empty(1)), Ok(member(2)), silent()], 1).unwrap_err();
        assert!(reason.starts_with("waiting to join") && reason.contains("b:1"), "{reason}");
    }

    #[test]
    fn a_plan_is_discarded_only_if_no_node_can_have_followed_it() {
        let store_ids = [1, 2, 3].map(|store| empty(store).store_id).to_vec();
        let plan = FoundingPlan { store_ids, ..FoundingPlan::default() };
        let judge = |second, third| is_obsolete(&plan, &[Ok(empty(1)), Ok(second), third]).ok();
        assert_eq!(judge(empty(2), Ok(empty(3))), Some(false));
        assert_eq!(judge(empty(9), Ok(empty(3))), Some(true));
        assert_eq!(judge(empty(9), Ok(member(3))), Some(false));
        assert_eq!(judge(empty(9), silent()), None);
    }
}
