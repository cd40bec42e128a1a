//! The checks with other nodes that must pass before a starting node serves requests.
//!
//! A node cannot tell by itself that its data directory was wiped, rolled back or copied. So it
//! *introduces* itself: it sends each peer a handshake, which the peer compares with what it
//! remembers. For example, a peer saw this node's write-ahead log reach position 900, but the node
//! restarts at 850. The peer refuses it, and the node records that (`store_refusal`) and exits.
//!
//! A node has *moved* if its address differs from that in its cached cluster map (`map`). It may
//! then be a *clone*, which runs on a copy of the directory and so has the same *store id*. It
//! checks:
//! 1. Before it introduces itself, that the *original* is not still running at the old address.
//! 2. Afterwards, that its peers can reach it at the new one.
//!
//! The *seeds* are the peer addresses in the configuration. The *boot delay* is the time after a
//! start during which the node's replicas do not vote.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::{join, join_all};
use holdfast_model::{ClusterMap, NodeId};
use holdfast_runtime::Deadline;

use super::options::{timings, transport_options};
use super::refusal::with_remedy;
use super::{Node, StartError};
use crate::config::Config;
use crate::identity::IdentityError;
use crate::peers::PeerVerdict;

/// Interval at which a node that has moved checks whether a peer has reached it.
const REACHABILITY_POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Node {
    /// Returns the id of this node and its peer address in the map, if it now advertises another
    /// one and has peers.
    fn moved_from(&self) -> Option<(NodeId, String)> {
        let (_, own) = self.identity.membership()?;
        let map = self.map.load();
        let known = &map.nodes.get(&own)?.peer_address;
        let has_moved = *known != self.transport.description().peer_address;
        (has_moved && map.nodes.len() > 1).then(|| (own, known.clone()))
    }

    /// Marks the advertised address as this node's true one, unless the map has another one.
    ///
    /// This protects an original from a cloned cluster. If an unknown peer refuses it because it
    /// has seen this node's ID at another address, that peer has talked to a clone, and is ignored.
    /// A node that has moved must obey such a refusal: it may itself run on an old copy, even if
    /// its map lists no peers.
    pub(super) fn confirm_address_unless_moved(&self) {
        let map = self.map.load();
        let known = self.identity.membership().and_then(|(_, own)| map.nodes.get(&own));
        if known.is_none_or(|node| node.peer_address == self.transport.description().peer_address) {
            self.confirm_address();
        }
    }

    /// Records that the cluster knows this node at its advertised address.
    fn confirm_address(&self) {
        self.identity.confirm_address(&self.transport.description().peer_address);
    }

    /// Checks that a node that has moved is not a copy of one that runs at its previous address.
    /// This must precede any introduction, which would make the peers refuse the original.
    pub(super) async fn check_not_clone(&self) -> Result<(), StartError> {
        let Some((node, address)) = self.moved_from() else { return Ok(()) };
        match self.transport.node_at(&address).await {
            Some(found) if self.identity.is_duplicated_by(&found) => {
                let copied = IdentityError::Copied { node, original: node, address };
                return Err(StartError::Refused(self.store_refusal(copied.to_string()).await));
            }
            Some(found) if found.node == node => self.confirm_address(),
            // No original responds. The whole cluster may have been copied, so the seeds get to
            // refuse this node first. Once clones have accepted each other, they can no longer be
            // mistaken for nodes that have moved.
            _ => self.introduce_to_seeds().await,
        }
        Ok(())
    }

    async fn introduce_to_seeds(&self) {
        let wait_max = timings(&self.config).boot_delay();
        self.transport.introduce_at(&self.config.cluster.seeds_and_founders(), wait_max).await;
    }

    /// Introduces the node to all nodes it knows, before it participates in anything. It waits for
    /// unreachable nodes only for the boot delay, during which a restarted node cannot vote anyway.
    pub(super) async fn introduce(&self) -> Result<(), StartError> {
        let map = self.map.load();
        let wait_max = timings(&self.config).boot_delay();
        if map.nodes.len() <= 1 {
            // An old copy of the directory may not know that others have joined.
            self.introduce_to_seeds().await;
        }
        let nodes = peers_to_contact(&map, self.identity.known_addresses());
        self.transport.introduce(&nodes, wait_max).await;
        let verdict = self.transport.verdict().borrow().clone();
        match verdict {
            PeerVerdict::Refused(reason) => {
                Err(StartError::Refused(self.store_refusal(reason).await))
            }
            PeerVerdict::Outdated(reason) => Err(StartError::Outdated(reason)),
            PeerVerdict::Unknown | PeerVerdict::Accepted => Ok(()),
        }
    }

    /// Checks that peers can reach this node if it has moved, since it would otherwise receive no
    /// log entries. Peers learn the new address from its introduction. Those that are still
    /// starting forget the address, so the introduction is repeated.
    pub(super) async fn check_reachable_after_move(&self) -> Result<(), StartError> {
        let Some((own, known)) = &self.moved_from() else { return Ok(()) };
        let map = self.map.load();
        let given = &self.transport.description().peer_address;
        let store = self.identity.store_id().to_bytes();
        let deadline = Deadline::after(reachability_timeout(&self.config));
        while !deadline.has_passed() {
            // The old address may be another name for the new one, which is fine too.
            let probing = join(self.transport.probe(known), self.introduce());
            let (response, introduced) = probing.await;
            introduced?;
            let is_here = response.is_ok_and(|response| response.store_id == store.as_slice());
            if is_here || self.transport.is_reached() {
                return Ok(());
            }
            holdfast_runtime::sleep(REACHABILITY_POLL_INTERVAL).await;
        }
        let others = map.nodes.values().filter(|node| node.id != *own);
        let probing = others.map(|node| self.transport.probe_member(node.id, &node.peer_address));
        if join_all(probing).await.iter().all(Result::is_err) {
            tracing::warn!(
                known,
                given,
                "cannot verify that this node is reachable at its new address: no other node is \
                 responding"
            );
            return Ok(());
        }
        Err(StartError::Moved { known: known.clone(), given: given.clone() })
    }

    /// Waits until another node refuses this one, and returns the reason. The process must then
    /// exit without participating in anything more. Either its data was lost or rolled back, which
    /// is stored until an operator clears it, or the binary is too old for the cluster.
    pub async fn refused(&self) -> String {
        let mut verdict = self.transport.verdict();
        loop {
            let now = verdict.borrow_and_update().clone();
            match now {
                PeerVerdict::Refused(reason) => return self.store_refusal(reason).await,
                PeerVerdict::Outdated(reason) => return reason,
                PeerVerdict::Unknown | PeerVerdict::Accepted => {}
            }
            if verdict.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    async fn store_refusal(&self, refusal: String) -> String {
        let identity = self.identity.clone();
        let reason = refusal.clone();
        let stored = self.pool.run(move || identity.refuse(&reason)).await;
        if !matches!(stored, Ok(Ok(()))) {
            tracing::warn!(
                "cannot record that the cluster refused this node; the next start will be refused \
                 again"
            );
        }
        with_remedy(&refusal)
    }
}

/// Returns the nodes that have to accept this one, with their addresses.
///
/// These are the nodes of the map. Other nodes in `known_nodes` have left the cluster, and would
/// delay every start. They are included only if the map may be incomplete: it lists just this node,
/// or it is the provisional map of a bootstrap.
fn peers_to_contact(
    map: &ClusterMap,
    known_nodes: Vec<(NodeId, String)>,
) -> BTreeMap<NodeId, String> {
    let is_complete = map.revision.0 > 0 && map.nodes.len() > 1;
    let known_nodes = known_nodes.into_iter().filter(|_| !is_complete);
    known_nodes.chain(map.nodes.values().map(|node| (node.id, node.peer_address.clone()))).collect()
}

/// Returns the longest time until a peer reaches a node that has moved, if both start at once. The
/// peer first waits for unreachable nodes. It then has to learn the new address, time out on the
/// old one, and connect.
fn reachability_timeout(config: &Config) -> Duration {
    let options = transport_options(config);
    timings(config).boot_delay() + 3 * options.connect_timeout + options.reconnect_max
}

#[cfg(test)]
mod tests {
    use holdfast_model::{ClusterId, Revision};
    use holdfast_wire::v1;

    use super::*;

    #[test]
    fn nodes_that_have_left_the_cluster_are_not_waited_for() {
        let probing = |revision, ids: &[u64]| -> Vec<u64> {
            let mut map = ClusterMap::new(ClusterId(7), Revision(revision));
            for id in ids {
                let node = v1::Node { id: *id, ..v1::Node::default() };
                map.nodes.insert(NodeId(*id), node.try_into().unwrap());
            }
            let known_nodes = vec![(NodeId(2), "b".to_owned()), (NodeId(3), "c".to_owned())];
            peers_to_contact(&map, known_nodes).into_keys().map(|id| id.0).collect()
        };
        assert_eq!(probing(9, &[1, 3, 4]), [1, 3, 4]);
        assert_eq!(probing(0, &[1, 4]), [1, 2, 3, 4]);
        assert_eq!(probing(9, &[1]), [1, 2, 3]);
    }
}
