//! Rolling upgrades: raises the cluster version, which limits what every node may write.
//!
//! The cluster version is stored in the system range (range 0). Nodes with a newer binary keep
//! writing the old formats until an administrator *finalizes* the upgrade. Until then, the older
//! binary can be restored. A node has *reached* a version once its data directory records it.
//!
//! # Example
//!
//! A cluster is at version 6, and its nodes restart one by one with a binary that supports 7.
//!
//! 1. `holdfast cluster upgrade --finalize` checks that every node supports 7, and writes 7 to
//!    range 0.
//! 2. Each node's [`VersionFollower`] sees that, and records 7 in its data directory. The old
//!    binary no longer starts there, and the node may use the new formats in its own files.
//! 3. Once all nodes have reached 7, it is the *common* version, and they use it with each other.
//!
//! Invariants:
//! * The version is raised only once every node has reported that it supports it. Raising it and
//!   admitting a node are both *decisions*: transactions that rewrite the same record of range 0.
//!   So each fails if the other was made meanwhile.
//! * A node's data directory records the version before the node uses its formats, and every other
//!   node's does before anything is written that those nodes have to read.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use holdfast_gateway::api::ApiError;
use holdfast_model::{NodeDescriptor, NodeId};
use holdfast_runtime::Deadline;
use holdfast_wire::system::v1::ClusterVersion;

use crate::control::{ControlLoop, Trigger};
use crate::shared::Context;
use crate::system_range::layout::VERSION;
use crate::system_range::store::ACCESS_TIMEOUT;
use crate::system_range::transaction::{Transaction, revision_of};
use crate::system_range::{ATTEMPTS_MAX, TOO_MANY_CONFLICTS};
use crate::versions::{AnnouncedVersions, OLDEST, REACHED_RECORD};

/// Pause before probing again the nodes that have not reached the version or are unreachable.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Reports and raises the cluster's version.
pub struct Upgrades {
    /// The node's shared services: its own `versions`, its copy of range 0 (`system_range`), and
    /// its connections to other nodes.
    context: Arc<Context>,
}

impl Upgrades {
    pub(crate) fn new(context: &Arc<Context>) -> Self {
        Self { context: context.clone() }
    }

    /// Returns the version that the cluster is at, as far as this node knows. The node itself
    /// follows a moment later.
    pub fn cluster_version(&self) -> u32 {
        self.context.system_range.peek().cluster_version().max(self.context.versions.current())
    }

    /// Returns the version that all nodes are known to have reached.
    pub fn common_version(&self) -> u32 {
        self.context.versions.common()
    }

    /// Raises the cluster to the newest version that any node supports; returns that version. The
    /// nodes in `without` need not respond.
    pub(crate) async fn finalize_upgrade(
        &self,
        without: &[u64],
        deadline: Deadline,
    ) -> Result<u32, ApiError> {
        // Each node is asked once. Waiting for an unreachable one in every attempt would let other
        // decisions win each time.
        let mut responses = BTreeMap::new();
        for _ in 0..ATTEMPTS_MAX {
            // `true`: the copy of range 0 must include all writes, not only the decisions.
            let records = self.context.system_range.current_records(true, deadline).await?;
            let map = records.map().map_err(|error| ApiError::Internal(error.to_string()))?;
            responses.retain(|node, _| map.nodes.contains_key(node));
            let unprobed = map.nodes.values().filter(|node| !responses.contains_key(&node.id));
            let probes = unprobed.map(|node| async {
                (node.id, self.versions_of(node).await.map(|announced| announced.newest))
            });
            let probes = join_all(probes).await;
            responses.extend(probes);
            let version = supported_by_all(&Vec::from_iter(responses.clone()), without)?;
            if records.cluster.is_some() && version <= records.cluster_version() {
                return Ok(records.cluster_version());
            }
            let mut transaction = Transaction::new(&records);
            // The write requires an unchanged record. `reached: 0` leaves the common version
            // unknown.
            let known = revision_of(records.version.as_ref());
            transaction.put(
                Bytes::from_static(VERSION),
                known,
                &ClusterVersion { version, reached: 0 },
            );
            if self.context.system_range.commit(&records, transaction, deadline).await? {
                return Ok(version);
            }
        }
        Err(ApiError::FailedPrecondition(TOO_MANY_CONFLICTS.into()))
    }

    async fn versions_of(&self, node: &NodeDescriptor) -> Result<AnnouncedVersions, String> {
        if node.id == self.context.own.id() {
            return Ok(self.context.versions.announced());
        }
        let response = self.context.transport.probe_member(node.id, &node.peer_address).await?;
        Ok(AnnouncedVersions::from(&response))
    }
}

/// The loop that keeps this node at the cluster's version.
pub(crate) struct VersionFollower {
    context: Arc<Context>,
    upgrades: Arc<Upgrades>,
    /// Whether the last attempt to raise this node's version failed.
    is_late: bool,
}

impl VersionFollower {
    pub(crate) fn new(context: &Arc<Context>, upgrades: &Arc<Upgrades>) -> Self {
        Self { context: context.clone(), upgrades: upgrades.clone(), is_late: false }
    }

    /// Raises this node to `version`, which cannot be undone. Refuses while another node runs a
    /// binary that does not support `version`, since that node would be cut off.
    async fn raise_version(&self, version: u32) -> Result<(), String> {
        assert!(version <= self.context.versions.newest(), "this binary supports the version");
        let map = self.context.map.load();
        let announced =
            join_all(map.nodes.values().map(|node| self.upgrades.versions_of(node))).await;
        if let Some(older) = announced.iter().flatten().find(|peer| peer.newest < version) {
            return Err(format!("another node only supports up to version {}", older.newest));
        }
        let files = self.context.files.clone();
        self.context
            .pool
            .run(move || files.raise_version(version))
            .await
            .map_err(|error| error.to_string())?
    }

    /// Records that all nodes have reached this node's version; returns false if some have not.
    async fn check_all_reached(&self) -> bool {
        let versions = &self.context.versions;
        let map = self.context.map.load();
        let current = versions.current();
        let recorded =
            self.context.system_range.peek().version.as_ref().map_or(0, |of| of.value.reached);
        versions.all_reached(current.min(recorded));
        if versions.common() < current {
            let announced =
                join_all(map.nodes.values().map(|node| self.upgrades.versions_of(node))).await;
            let has_reached = |peer: &Result<AnnouncedVersions, String>| {
                peer.as_ref().is_ok_and(|peer| peer.cluster >= current)
            };
            if map.nodes.is_empty() || !announced.iter().all(has_reached) {
                return false;
            }
            versions.all_reached(current);
        }
        current < REACHED_RECORD || recorded >= current || self.record_reached(current).await
    }

    /// Records in range 0 that all nodes have reached `version`. Without the record, a node that
    /// restarts while another one is down would refuse backups until that one is back.
    async fn record_reached(&self, version: u32) -> bool {
        assert!(version <= self.context.versions.common(), "all nodes have reached the version");
        let records = self.context.system_range.load();
        // A copy that is too old is followed by a newer one, which begins another round.
        let known = records.version.as_ref().filter(|known| known.value.version == version);
        let Some(known) = known else { return true };
        let mut transaction = Transaction::new(&records);
        let record = ClusterVersion { version, reached: version };
        transaction.put(Bytes::from_static(VERSION), known.revision, &record);
        let deadline = Deadline::after(ACCESS_TIMEOUT);
        self.context.system_range.commit(&records, transaction, deadline).await == Ok(true)
    }
}

impl ControlLoop for VersionFollower {
    fn first_trigger(&self) -> Trigger {
        Trigger::Now
    }

    /// Raises this node to the cluster's version, if it is behind.
    async fn persist(&mut self) {
        let wanted = self.context.system_range.peek().cluster_version();
        let versions = &self.context.versions;
        self.is_late = false;
        if wanted > versions.current() && versions.outdated(wanted).is_none() {
            match self.raise_version(wanted).await {
                Ok(()) => tracing::info!(version = wanted, "upgraded to the cluster version"),
                Err(problem) => {
                    self.is_late = true;
                    tracing::warn!(version = wanted, problem, "cannot upgrade yet; will retry");
                }
            }
        }
    }

    async fn step(&mut self) -> Trigger {
        let wanted = self.context.system_range.peek().cluster_version();
        if let Some(problem) = self.context.versions.outdated(wanted) {
            self.context.transport.outdated(problem);
            return Trigger::Exit;
        }
        let have_all_reached = self.check_all_reached().await;
        if have_all_reached && !self.is_late {
            Trigger::Round
        } else {
            Trigger::After(RETRY_INTERVAL)
        }
    }
}

/// Returns the newest version that any node supports, if all nodes support it. Only those in
/// `without` need not respond: a node whose binary is too old is rejected when it returns.
fn supported_by_all(
    responses: &[(NodeId, Result<u32, String>)],
    without: &[u64],
) -> Result<u32, ApiError> {
    let (mut supported, mut unreachable) = (Vec::new(), Vec::new());
    for (node, response) in responses {
        match response {
            Ok(newest) => supported.push((node.0, *newest)),
            Err(problem) => unreachable.push((node.0, problem)),
        }
    }
    if let Some((node, problem)) = unreachable.iter().find(|(node, _)| !without.contains(node)) {
        let lost: Vec<_> = unreachable.iter().map(|(node, _)| node.to_string()).collect();
        return Err(ApiError::FailedPrecondition(format!(
            "node {node} is unreachable: {problem}; if it is permanently lost, run `holdfast \
             cluster upgrade --finalize --without {}`",
            lost.join(",")
        )));
    }
    let version = supported.iter().map(|(_, newest)| *newest).max().unwrap_or(OLDEST);
    match supported.into_iter().find(|(_, newest)| *newest < version) {
        None => Ok(version),
        Some((node, newest)) => Err(ApiError::FailedPrecondition(format!(
            "node {node} supports up to version {newest}, but other nodes support version \
             {version}; restart it with the newer binary first"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_upgrade_waits_for_every_node_that_is_not_given_up() {
        let lost = || Err("connection refused".to_owned());
        let responses = [(NodeId(1), Ok(3)), (NodeId(2), lost()), (NodeId(4), lost())];
        for without in [vec![], vec![2]] {
            let refused = supported_by_all(&responses, &without).unwrap_err().to_string();
            assert!(refused.contains("--finalize --without 2,4"), "{refused}");
        }
        assert_eq!(supported_by_all(&responses, &[2, 4]), Ok(3));
        let responses = [(NodeId(1), Ok(3)), (NodeId(2), Ok(2))];
        let refused = supported_by_all(&responses, &[2]).unwrap_err().to_string();
        assert!(refused.contains("node 2 supports up to version 2"), "it answers: {refused}");
    }
}
