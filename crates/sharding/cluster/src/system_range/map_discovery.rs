//! Fetches the cluster map from another node if this node cannot find the system range (range 0).
//!
//! A node that was down knows where the replicas of range 0 were when it stopped. If all of them
//! have moved since, the nodes that it contacts no longer host the range, and do not forward its
//! requests. But each has a map that shows where the replicas are now.
//!
//! Range 0 is the shard that stores the cluster's metadata, including the *cluster map*, which
//! lists all nodes, ranges and replicas. The `MetadataWatcher` keeps this node's map current by
//! watching range 0. *Seeds* are the peer addresses in the configuration.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, StreamExt};
use holdfast_model::{ClusterMap, NodeId, Revision};
use holdfast_wire::peer::v1::ReadMapRequest;

use super::follow::MetadataWatcher;
use crate::control::{ControlLoop, Trigger};
use crate::deps::SystemDeps;
use crate::own_node::{NodePhase, OwnNode};

/// Interval between two polls of this node's map. A map that follows range 0 lags by less.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Longest wait for the map of another node.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of concurrent probes.
const CONCURRENT_PROBES: usize = 64;

/// The loop that asks other nodes for their maps.
pub(crate) struct MapDiscovery {
    deps: Arc<SystemDeps>,
    own: Arc<OwnNode>,
    metadata_watcher: Arc<MetadataWatcher>,
    /// The revision of the map at the previous step.
    last_revision: Option<Revision>,
}

impl MapDiscovery {
    pub(crate) fn new(
        deps: &Arc<SystemDeps>,
        own: &Arc<OwnNode>,
        metadata_watcher: &Arc<MetadataWatcher>,
    ) -> Self {
        Self {
            deps: deps.clone(),
            own: own.clone(),
            metadata_watcher: metadata_watcher.clone(),
            last_revision: None,
        }
    }

    async fn fetch_newer_map(&self) -> Result<(), String> {
        let own = self.deps.map.peek().revision.0;
        let reported = self.deps.transport.map_revisions().into_iter().max();
        // No connected node has reported a map, or this node's watch of range 0 is not open.
        let is_cut_off = reported.is_none() || !self.metadata_watcher.is_watching();
        let is_newer = |(revision, _): &(u64, String)| *revision > own;
        let newest = match reported.filter(is_newer) {
            None if is_cut_off => self.probe_known_addresses().await.filter(is_newer),
            newest => newest,
        };
        let Some((revision, address)) = newest else { return Ok(()) };
        let cluster = self.own.cluster();
        let request = ReadMapRequest { cluster_id: cluster.to_bytes().to_vec().into() };
        let read = self.deps.transport.read_map(&address, request)?;
        let read = holdfast_runtime::timeout(READ_TIMEOUT, read).await;
        let map = read.map_err(|_| format!("{address} is not responding"))??;
        let map = ClusterMap::try_from(map).map_err(|error| error.to_string())?;
        if map.cluster != cluster {
            return Err(format!("{address} belongs to cluster {}", map.cluster));
        }
        tracing::info!(address, revision, "adopted the cluster map of another node");
        self.metadata_watcher.install_map(map);
        Ok(())
    }

    /// Probes all known addresses and the seeds. Returns the newest map revision, with the address
    /// of its node. It also records the address at which each node responded, in case it has moved.
    async fn probe_known_addresses(&self) -> Option<(u64, String)> {
        let mut addresses: BTreeSet<String> =
            self.deps.files.known_addresses().into_iter().collect();
        addresses.extend(self.deps.seeds.iter().cloned());
        addresses.remove(&self.deps.description.peer_address);
        let cluster = self.own.cluster().to_bytes();
        let probes = addresses.into_iter().map(|address| async move {
            let response = self.deps.transport.probe(&address).await.ok()?;
            if response.cluster_id != cluster.as_slice() {
                return None;
            }
            self.deps.transport.note_address(NodeId(response.node_id), &address);
            Some((response.map_revision, address))
        });
        let responses =
            stream::iter(probes).buffer_unordered(CONCURRENT_PROBES).collect::<Vec<_>>();
        responses.await.into_iter().flatten().max()
    }
}

impl ControlLoop for MapDiscovery {
    fn first_trigger(&self) -> Trigger {
        Trigger::Tick(POLL_INTERVAL)
    }

    /// Fetches a newer map whenever this node's map has not changed between two polls.
    async fn step(&mut self) -> Trigger {
        let revision = self.deps.map.peek().revision;
        let is_unchanged = self.last_revision.replace(revision) == Some(revision);
        if is_unchanged
            && self.own.phase() == NodePhase::Serving
            && let Err(problem) = self.fetch_newer_map().await
        {
            tracing::debug!(problem, "no map from another node");
        }
        Trigger::Tick(POLL_INTERVAL)
    }
}
