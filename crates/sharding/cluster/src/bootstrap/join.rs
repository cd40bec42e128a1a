//! Joins an empty node to a running cluster through a seed (a peer in `cluster.seeds`).
//!
//! The node sends a join request with its store id, the id of its data directory, to any member.
//! The member first looks for a node with that store id, so a retry returns the same node id, even
//! through another member. The node may crash at any moment. It is a member once its stored
//! identity names the cluster, and it retries until then.
//!
//! The *map* lists the cluster's nodes, keyspaces and shards. The *cluster version* determines
//! which formats and features are enabled, and each node stores it durably.

use std::time::Duration;

use holdfast_model::{ClusterId, ClusterMap, NodeId};
use holdfast_wire::peer::v1::{JoinRequest, JoinResponse};
use holdfast_wire::system::v1::FoundingPlan as BootstrapPlan;
use holdfast_wire::v1;

use super::seeds::{Joiner, Seed};

/// Timeout of a join request.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

/// The reason why the cluster does not admit this node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Refusal {
    /// A sentence, with the remedy if there is one.
    pub(super) reason: String,
    /// Whether an operator has to act first.
    pub(super) is_final: bool,
}

impl From<String> for Refusal {
    fn from(reason: String) -> Self {
        Self { reason, is_final: false }
    }
}

impl Joiner {
    /// Sends a join request to a seed, and makes this empty node a member of the seed's cluster.
    ///
    /// # Errors
    /// [`Refusal`]: the node is still empty, or a retry makes it a member.
    pub(super) async fn join_through(&self, seed: &Seed) -> Result<(), Refusal> {
        // A stored plan means that this node has begun to bootstrap a cluster itself.
        if let Some(plan) = self.bootstrap.load_plan().await.map_err(|error| error.to_string())? {
            return Err(bootstrap_refusal(&plan, seed.cluster));
        }
        let (map, node) = accepted(self.send_join_request(&seed.address).await?, seed.cluster)?;
        // Raise the version first: once this node is a member, its peers send it everything that
        // this cluster version allows.
        let files = self.context.files.clone();
        let version = seed.version;
        // A newcomer may be replacing an unreachable node, so its readiness check also waits until
        // that node's replicas are replaced. The flag is cleared once it has first been ready.
        let raised = self
            .context
            .pool
            .run(move || files.raise_version(version).and_then(|()| files.set_newcomer(true)));
        raised.await.map_err(|error| error.to_string())??;
        self.bootstrap.become_member(map, node).await?;
        tracing::info!(cluster = %seed.cluster, %node, seed = seed.address, "joined the cluster");
        Ok(())
    }

    async fn send_join_request(&self, seed: &str) -> Result<JoinResponse, String> {
        let request = JoinRequest {
            store_id: self.context.files.store().to_bytes().to_vec().into(),
            node: Some(v1::Node { id: 0, ..self.context.description.clone() }),
            newest_version: self.context.versions.newest(),
        };
        let response =
            holdfast_runtime::timeout(JOIN_TIMEOUT, self.context.transport.join(seed, request)?);
        response.await.map_err(|_| format!("{seed} is not responding"))?
    }
}

/// Returns the reason why a node on which a bootstrap was begun does not join `cluster`.
fn bootstrap_refusal(plan: &BootstrapPlan, cluster: ClusterId) -> Refusal {
    let reason = if plan.cluster_id == cluster.to_bytes().as_slice() {
        "the bootstrap of this cluster was started on this node but has not finished; run \
         `holdfast cluster init` again"
    } else {
        "the bootstrap of another cluster was started on this node; check cluster.seeds, or, to \
         join anyway, move the node's files elsewhere and start it with an empty data directory"
    };
    Refusal { reason: reason.into(), is_final: true }
}

/// Returns the map and the node id in the response of a member of `cluster`.
fn accepted(response: JoinResponse, cluster: ClusterId) -> Result<(ClusterMap, NodeId), Refusal> {
    if !response.refusal.is_empty() {
        return Err(Refusal { reason: response.refusal, is_final: response.is_final });
    }
    let node = NodeId(response.node_id);
    let map = ClusterMap::try_from(response.map.unwrap_or_default());
    let map = map.map_err(|error| error.to_string())?;
    if response.cluster_id != cluster.to_bytes().as_slice() || map.cluster != cluster {
        return Err(format!("the response is not from cluster {cluster}").into());
    }
    if !map.nodes.contains_key(&node) {
        return Err(
            format!("the cluster map in the response does not contain node {}", node.0).into()
        );
    }
    Ok((map, node))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response(cluster: u128, node_id: u64) -> JoinResponse {
        let cluster_id = bytes::Bytes::copy_from_slice(&ClusterId(cluster).to_bytes());
        let nodes = [1, 4].map(|id| v1::Node { id, ..v1::Node::default() }).to_vec();
        let map = v1::MapResponse {
            cluster_id: cluster_id.clone(),
            revision: 9,
            nodes,
            ..v1::MapResponse::default()
        };
        JoinResponse { cluster_id, node_id, map: Some(map), ..JoinResponse::default() }
    }

    #[test]
    fn a_founder_finishes_its_own_cluster_and_keeps_its_directory() {
        let cluster_id = ClusterId(7).to_bytes().to_vec().into();
        let plan = BootstrapPlan { cluster_id, ..BootstrapPlan::default() };
        assert!(
            bootstrap_refusal(&plan, ClusterId(7))
                .reason
                .contains("run `holdfast cluster init` again")
        );
        assert!(bootstrap_refusal(&plan, ClusterId(8)).reason.contains("empty data directory"));
    }

    #[test]
    fn an_answer_is_followed_only_if_its_map_has_this_node_in_the_cluster_of_the_seed() {
        let cluster = ClusterId(7);
        let (map, node) = accepted(response(7, 4), cluster).unwrap();
        assert_eq!((map.cluster, map.revision.0, node), (cluster, 9, NodeId(4)));
        for other in [response(8, 4), response(7, 5), response(7, 0), JoinResponse::default()] {
            assert!(!accepted(other, cluster).unwrap_err().is_final);
        }
        let refusal = Refusal { reason: "finish the upgrade first".into(), is_final: true };
        let refused = JoinResponse {
            refusal: refusal.reason.clone(),
            is_final: true,
            ..JoinResponse::default()
        };
        assert_eq!(accepted(refused, cluster), Err(refusal));
    }
}
