//! One client's only address: a TCP load balancer that, like a Kubernetes Service, picks a node for
//! each new connection and never closes an open one.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use anyhow::Result;

use super::{Break, Callers, Count, Links, Rule};

/// The number of the client in the links; nodes count from 1.
const CLIENT: usize = 0;

/// A running balancer. Dropping it closes its connections.
pub struct Balancer {
    pub address: String,
    links: Links,
    nodes: usize,
    rotation: Arc<Mutex<Rotation>>,
}

struct Rotation {
    /// The nodes that get connections, the next one first.
    nodes: VecDeque<usize>,
    connections: usize,
}

impl Balancer {
    /// Starts a balancer for the nodes at `endpoints`, which sends all connections to node 1.
    pub async fn start(endpoints: Vec<String>) -> Result<Self> {
        let links = Links::new(Callers::default());
        let rotation = Arc::new(Mutex::new(Rotation { nodes: [1].into(), connections: 0 }));
        let (nodes, shared) = (endpoints.len(), rotation.clone());
        let pick = move || {
            let mut rotation = locked(&shared);
            rotation.connections += 1;
            let node = rotation.nodes.pop_front()?;
            rotation.nodes.push_back(node);
            Some((node, endpoints[node - 1].clone()))
        };
        Ok(Self { address: links.relay_to(CLIENT, pick).await?, links, nodes, rotation })
    }

    /// Sends new connections to `nodes` in turn. Without a node, they are closed.
    pub fn route(&self, nodes: &[usize]) {
        locked(&self.rotation).nodes = nodes.iter().copied().collect();
    }

    /// Returns the number of connections that the client has opened.
    pub fn connections(&self) -> usize {
        locked(&self.rotation).connections
    }

    /// Sets the rule for bytes from the client.
    pub fn set_requests(&self, rule: Rule) {
        (1..=self.nodes).for_each(|node| self.links.set(CLIENT, node, rule));
    }

    /// Sets the rule for bytes to the client.
    pub fn set_responses(&self, rule: Rule) {
        (1..=self.nodes).for_each(|node| self.links.set(node, CLIENT, rule));
    }

    /// Resets all open connections.
    pub fn reset(&self) {
        (1..=self.nodes).for_each(|node| self.links.sever(CLIENT, node, Break::Reset));
    }

    /// Returns the sum of a count for the direction from the client.
    pub fn counted(&self, what: fn(Count) -> u64) -> u64 {
        (1..=self.nodes).map(|node| what(self.links.counted(CLIENT, node))).sum()
    }
}

impl Drop for Balancer {
    fn drop(&mut self) {
        self.links.close();
    }
}

fn locked(rotation: &Mutex<Rotation>) -> MutexGuard<'_, Rotation> {
    rotation.lock().unwrap_or_else(PoisonError::into_inner)
}
