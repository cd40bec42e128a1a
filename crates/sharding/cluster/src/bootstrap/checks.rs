//! Checks that the settings of a node (`cluster.id`, `cluster.initial_auth` and `cluster.founders`)
//! allow a bootstrap.
//!
//! The node that makes the bootstrap plan runs these checks for all nodes, before any node has
//! stored anything. Every participating node checks its own settings again, so that it never
//! becomes a member of a cluster that it would reject.
//!
//! `cluster.founders` lists the initial nodes. `cluster.id` restricts a node to one existing
//! cluster, and `cluster.initial_auth` enables authentication from the start.

use futures_util::future::join_all;
use holdfast_gateway::api::ApiError;
use holdfast_model::ClusterId;
use holdfast_wire::peer::v1::HandshakeResponse;

use super::founders::cluster_of;
use super::{Bootstrap, refused};
use crate::deps::BootstrapSettings;
use crate::versions::INITIAL_AUTH;

impl BootstrapSettings {
    /// Checks that the node at `address`, which sent `response`, would take part in a bootstrap
    /// with these settings.
    pub(super) fn check_peer(
        &self,
        address: &str,
        response: &HandshakeResponse,
        version: u32,
    ) -> Result<(), ApiError> {
        let expected = ClusterId::from_bytes(&response.expected_cluster_id);
        let peer = Self { expected, has_auth: response.initial_auth, ..*self };
        let checked = peer.check_expected(None).and(peer.check_auth(self.has_auth, version));
        checked.map_err(|error| refused(format!("{address} refused the request: {error}")))
    }

    /// Checks `cluster.id`. `planned` is the new cluster, if it has an ID yet.
    pub(super) fn check_expected(&self, planned: Option<ClusterId>) -> Result<(), ApiError> {
        match self.expected {
            Some(expected) if Some(expected) != planned => Err(refused(format!(
                "cannot bootstrap a new cluster: this node expects cluster {expected}; if that \
                 cluster is permanently lost, unset cluster.id and restart the node"
            ))),
            _ => Ok(()),
        }
    }

    /// Checks `cluster.initial_auth` against a new cluster that begins at `version`.
    pub(super) fn check_auth(&self, has_auth: bool, version: u32) -> Result<(), ApiError> {
        if self.has_auth && !has_auth {
            return Err(refused(
                "cluster.initial_auth is set on this node, but not on the one that bootstraps the \
                 cluster; set it on all nodes",
            ));
        }
        if has_auth && version < INITIAL_AUTH {
            return Err(refused(format!(
                "cluster.initial_auth requires cluster version {INITIAL_AUTH}, but a node supports \
                 only version {version}; upgrade all nodes"
            )));
        }
        Ok(())
    }
}

impl Bootstrap {
    /// Probes the initial nodes, and fails if one is unreachable or already belongs to a cluster
    /// other than `planned`, the one being bootstrapped. It skips the `listed` addresses, which
    /// take part in the bootstrap and are checked when the plan is made.
    pub(super) async fn check_initial_nodes(
        &self,
        listed: &[String],
        planned: Option<ClusterId>,
    ) -> Result<(), ApiError> {
        let mut others = self.context.founders.clone();
        others.retain(|founder| !listed.contains(founder));
        let probed =
            join_all(others.iter().map(|address| self.context.transport.probe(address))).await;
        for (address, response) in others.iter().zip(probed) {
            let problem = match response.as_ref().map(cluster_of) {
                Ok(Some(cluster)) if Some(cluster) != planned => {
                    format!("belongs to cluster {cluster}, which this node will join automatically")
                }
                Ok(_) => continue,
                Err(problem) => format!(
                    "is unreachable and may have data ({problem}); start it, or remove it from \
                     cluster.founders if it is permanently lost"
                ),
            };
            return Err(refused(format!(
                "cannot bootstrap a new cluster: the founder {address} {problem}"
            )));
        }
        Ok(())
    }
}
