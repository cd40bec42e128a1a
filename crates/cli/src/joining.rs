//! Starts a drain (`holdfast cluster drain`), waiting for a replacement node that is still joining.
//!
//! A drain moves all replicas off a node. The cluster rejects it until another node can take them,
//! because otherwise the system range (range 0, which stores the cluster's metadata) would shrink
//! to the remaining nodes. The command therefore retries the request while a node is joining.

use std::fmt;
use std::time::{Duration, Instant};

use anyhow::Result;
use holdfast_admin::health::health;
use holdfast_client::{Cluster, Error, NodeId, NodeStanding};
use holdfast_health::Presence;

use crate::args::Cli;
use crate::cluster::{STATUS_LIMIT, changes};
use crate::exit::late;
use crate::occupant::Occupant;
use crate::{moves, output};

/// Pause between two requests for the drain.
const PAUSE: Duration = Duration::from_millis(500);
/// Number of consecutive rejections with no joining node, after which the rejection is final. A
/// node may have finished joining just after the request, or may not have opened its port yet.
const REFUSALS_MIN: u32 = 4;
/// Longest wait for a node to join if `--timeout` is not set.
const JOIN_LIMIT: Duration = Duration::from_secs(120);

/// A node that is joining the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum JoiningNode {
    /// It has this ID.
    Joining(NodeId),
    /// It has no ID yet, and responds at the address of this node.
    InPlaceOf(NodeId),
}

impl fmt::Display for JoiningNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Joining(NodeId(node)) => write!(f, "node {node}"),
            Self::InPlaceOf(NodeId(node)) => {
                write!(f, "the node at the address of node {node}")
            }
        }
    }
}

/// Starts the drain of `node`. If `waits` is set, it waits for a joining node until `end`.
///
/// # Errors
/// The refusal of the cluster, with the remedy; the time limit.
pub async fn start_drain(cli: &Cli, node: NodeId, waits: bool, end: Option<Instant>) -> Result<()> {
    let cluster = changes(cli, cli.timeout()).await?;
    let end = end.unwrap_or_else(|| Instant::now() + JOIN_LIMIT);
    let (mut refusals, mut shown) = (0, None);
    loop {
        let started = cluster.drain_node(node).await;
        let is_late = Instant::now() >= end;
        let refusal = match started {
            Err(Error::FailedPrecondition(refusal)) => refusal,
            // The old node may have led range 0 a moment ago, so there may be an election.
            // Repeating the request is harmless.
            Err(error) if waits && !is_late && (error.is_retryable() || error.is_unknown()) => {
                tokio::time::sleep(PAUSE).await;
                continue;
            }
            started => return started.map_err(crate::recover::with_remedy),
        };
        match find_joining_node(cli, &cluster, node).await {
            Some(arrival) if !waits => {
                let text =
                    format!("{arrival} has not joined yet; add --wait to wait for it ({refusal})");
                return Err(Error::FailedPrecondition(text).into());
            }
            Some(arrival) if is_late => {
                return Err(late(format!(
                    "{arrival} has not joined in time, so the drain has not started; check the log \
                     of that node ({refusal})"
                )));
            }
            Some(arrival) => {
                refusals = 0;
                if shown.replace(arrival) != Some(arrival) {
                    output::note(&format!("waiting for {arrival} to join"));
                }
            }
            None => refusals += 1,
        }
        if !waits || is_late || refusals >= REFUSALS_MIN {
            return Err(Error::FailedPrecondition(refusal).into());
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Looks for a node that may soon take the replicas of `node`.
async fn find_joining_node(cli: &Cli, cluster: &Cluster, node: NodeId) -> Option<JoiningNode> {
    let nodes = moves::current(cli, cluster).await.ok()?.nodes;
    let limit = STATUS_LIMIT.min(cli.timeout());
    // The occupant is the node that now runs at the address of `node`.
    let (occupant, health) =
        tokio::join!(Occupant::of(&cli.endpoints, node, limit), health(&cli.endpoints, limit));
    let down = health.assessment.nodes.iter().filter(|(_, one)| one.presence == Presence::Down);
    arrival(&nodes, &down.map(|(id, _)| *id).collect::<Vec<_>>(), node, occupant)
}

/// Returns the joining node, if any. Nodes that went `down` while joining do not count.
fn arrival(
    nodes: &[NodeStanding],
    down: &[NodeId],
    node: NodeId,
    occupant: Occupant,
) -> Option<JoiningNode> {
    // A node that is not a member cannot be drained, whichever node joins.
    nodes.iter().find(|known| known.node == node && known.state != "removed")?;
    let mut others = nodes.iter().filter(|other| other.node != node && !down.contains(&other.node));
    let joining = others.rfind(|other| other.state == "joining");
    match (joining, occupant) {
        (_, Occupant::Member(new)) if nodes.iter().all(|known| known.node != new) => {
            Some(JoiningNode::Joining(new))
        }
        (Some(joining), _) => Some(JoiningNode::Joining(joining.node)),
        (None, Occupant::Empty | Occupant::Starting) => Some(JoiningNode::InPlaceOf(node)),
        (None, _) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replacement_is_on_its_way_from_its_start_until_it_is_active() {
        let (old, new) = (NodeId(3), NodeId(4));
        let found = |states: &[&str], occupant| {
            let standing = |(id, state): (u64, &&str)| NodeStanding {
                node: NodeId(id),
                state: (*state).into(),
                ..NodeStanding::default()
            };
            arrival(
                &(3..).zip(states).map(standing).collect::<Vec<_>>(),
                &[NodeId(5)],
                old,
                occupant,
            )
        };
        let joining = Some(JoiningNode::Joining(new));
        assert_eq!(found(&["active"], Occupant::Unknown), None);
        assert_eq!(found(&["active"], Occupant::Starting), Some(JoiningNode::InPlaceOf(old)));
        assert_eq!(found(&["active"], Occupant::Empty), Some(JoiningNode::InPlaceOf(old)));
        assert_eq!(found(&["active"], Occupant::Member(new)), joining, "the list is older");
        assert_eq!(found(&["active", "joining"], Occupant::Member(new)), joining);
        assert_eq!(found(&["active", "joining"], Occupant::Itself), joining, "another machine");
        assert_eq!(found(&["active", "active"], Occupant::Member(new)), None);
        assert_eq!(found(&["active", "active", "joining"], Occupant::Itself), None, "5 is down");
        assert_eq!(found(&["removed", "joining"], Occupant::Unknown), None);
        assert_eq!(found(&["joining"], Occupant::Itself), None, "it does not wait for itself");
    }
}
