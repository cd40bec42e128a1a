//! Takes the cluster map from another node if this one does not find range 0.
//!
//! A node that was away knows where the replicas of range 0 were when it stopped. If all of them
//! have moved since then, the nodes it asks do not host the range any more, and none of them sends
//! the question on. But each has a map that says where the replicas are now.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, StreamExt};
use holdfast_model::{ClusterMap, NodeId, Revision};
use holdfast_wire::peer::v1::ReadMapRequest;

use super::follow::Follower;
use crate::control::{ControlLoop, Trigger};
use crate::deps::SystemDeps;
use crate::own_node::{OwnNode, Phase};

/// Interval between two looks at the own map. One that follows range 0 is never behind for longer.
const LOOK: Duration = Duration::from_secs(2);
/// Longest wait for the map of another node.
const ANSWER_MAX: Duration = Duration::from_secs(5);
/// Addresses asked at once.
const ASKED_AT_ONCE: usize = 64;

/// The loop that asks other nodes for their maps.
pub(crate) struct MapDiscovery {
    deps: Arc<SystemDeps>,
    own: Arc<OwnNode>,
    follower: Arc<Follower>,
    /// The revision of the map at the previous step.
    last_revision: Option<Revision>,
}

impl MapDiscovery {
    pub(crate) fn new(
        deps: &Arc<SystemDeps>,
        own: &Arc<OwnNode>,
        follower: &Arc<Follower>,
    ) -> Self {
        Self {
            deps: deps.clone(),
            own: own.clone(),
            follower: follower.clone(),
            last_revision: None,
        }
    }

    async fn take_newer_map(&self) -> Result<(), String> {
        let own = self.deps.map.peek().revision.0;
        let told = self.deps.transport.maps().into_iter().max();
        let is_cut_off = told.is_none() || !self.follower.is_following();
        let is_newer = |(revision, _): &(u64, String)| *revision > own;
        let newest = match told.filter(is_newer) {
            None if is_cut_off => self.ask_around().await.filter(is_newer),
            newest => newest,
        };
        let Some((revision, address)) = newest else { return Ok(()) };
        let cluster = self.own.cluster();
        let request = ReadMapRequest { cluster_id: cluster.to_bytes().to_vec().into() };
        let read = self.deps.transport.read_map(&address, request)?;
        let read = holdfast_runtime::timeout(ANSWER_MAX, read).await;
        let map = read.map_err(|_| format!("{address} is not responding"))??;
        let map = ClusterMap::try_from(map).map_err(|error| error.to_string())?;
        if map.cluster != cluster {
            return Err(format!("{address} belongs to cluster {}", map.cluster));
        }
        tracing::info!(address, revision, "adopted the cluster map of another node");
        self.follower.take_map(map);
        Ok(())
    }

    /// Asks at the addresses where nodes were met, and the seeds; returns the newest revision of a
    /// map with the address of its node. Nodes that have moved are called where they answered.
    async fn ask_around(&self) -> Option<(u64, String)> {
        let mut addresses: BTreeSet<String> =
            self.deps.files.known_addresses().into_iter().collect();
        addresses.extend(self.deps.seeds.iter().cloned());
        addresses.remove(&self.deps.description.peer_address);
        let cluster = self.own.cluster().to_bytes();
        let asked = addresses.into_iter().map(|address| async move {
            let answer = self.deps.transport.probe(&address).await.ok()?;
            if answer.cluster_id != cluster.as_slice() {
                return None;
            }
            self.deps.transport.note_address(NodeId(answer.node_id), &address);
            Some((answer.map_revision, address))
        });
        let answers = stream::iter(asked).buffer_unordered(ASKED_AT_ONCE).collect::<Vec<_>>();
        answers.await.into_iter().flatten().max()
    }
}

impl ControlLoop for MapDiscovery {
    fn first_trigger(&self) -> Trigger {
        Trigger::Tick(LOOK)
    }

    /// Takes a newer map whenever this node's own has stood still between two looks.
    async fn step(&mut self) -> Trigger {
        let revision = self.deps.map.peek().revision;
        let stands_still = self.last_revision.replace(revision) == Some(revision);
        if stands_still
            && self.own.phase() == Phase::Serving
            && let Err(problem) = self.take_newer_map().await
        {
            tracing::debug!(problem, "no map from another node");
        }
        Trigger::Tick(LOOK)
    }
}
