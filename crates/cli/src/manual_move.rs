//! `holdfast cluster move`, which moves a replica to another node, and the report of moves that the
//! cluster has cancelled.
//!
//! A *range* is a shard. Range 0, the *system range*, stores the cluster's metadata, and its leader
//! schedules and cancels moves.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::Result;
use futures_util::future::join_all;
use holdfast_admin as admin;
use holdfast_admin::health::{Statuses, health};
use holdfast_client::{Move, NodeId, RangeId};
use holdfast_model::{ClusterMap, ReplicaRole};
use holdfast_wire::v1::CancelledMove;
use serde_json::json;

use crate::args::Cli;
use crate::cluster::{STATUS_LIMIT, changes, say};
use crate::exit::{Exit, refused, unfinished};
use crate::{moves, output, session};

/// Interval at which a move is polled.
const PAUSE: Duration = Duration::from_millis(500);
/// Number of consecutive polls that show neither the move nor its result, after which it counts as
/// cancelled. A node may briefly respond from a stale copy of the system range (range 0).
const MISSING_MIN: u32 = 10;

/// Requests the move of a replica. If `waits` is set, waits until it has finished.
///
/// # Errors
/// The refusal of the cluster, with the remedy; the reason why it cancelled the move; the time
/// limit.
pub async fn start(cli: &Cli, range: u64, from: u64, to: u64, waits: bool) -> Result<Exit> {
    let to = (to != 0).then_some(NodeId(to));
    // A client for requests that change the cluster. `say` prints a result as text or as JSON.
    let cluster = changes(cli, cli.timeout()).await?;
    let planned = cluster.move_replica(RangeId(range), NodeId(from), to).await?;
    let to: Vec<u64> = planned.to.iter().map(|node| node.0).collect();
    let document = json!({"range": range, "from": from, "to": to});
    let what = format!("range {range} from node {from} to node {}", moves::nodes(&planned.to));
    if !waits {
        return say(cli, &format!("moving {what}: see `holdfast cluster moves`"), &document);
    }
    until_moved(cli, &planned, NodeId(from)).await?;
    say(cli, &format!("moved {what}"), &document)
}

async fn until_moved(cli: &Cli, planned: &Move, from: NodeId) -> Result<()> {
    let cluster = session::client(cli)?.cluster();
    let range = planned.range.0;
    let end = cli.given_timeout.map(|limit| Instant::now() + limit);
    // A move is identified by its range and the time at which it was scheduled.
    let is_same = |range_id, since_ms| (range_id, since_ms) == (range, planned.since_ms);
    let (mut missing, mut shown) = (0, BTreeSet::new());
    while end.is_none_or(|end| Instant::now() < end) {
        tokio::time::sleep(PAUSE).await;
        let current = match moves::current(cli, &cluster).await {
            Ok(current) => current.moves,
            Err(error) if error.is_retryable() => continue,
            Err(error) => return Err(error.into()),
        };
        let statuses = health(&cli.endpoints, STATUS_LIMIT).await.answers;
        if current.iter().any(|moved| is_same(moved.range.0, moved.since_ms)) {
            missing = 0;
            let reason = moves::reasons(&statuses).remove(&range);
            if let Some(reason) = reason.filter(|reason| shown.insert(reason.clone())) {
                output::note(&format!("range {range} is waiting: {reason}"));
            }
            continue;
        }
        let Ok(map) = admin::map(&cli.endpoints, STATUS_LIMIT).await else { continue };
        if has_moved(&map, planned, from) {
            return Ok(());
        }
        let is_this = |one: &&CancelledMove| {
            one.planned.as_ref().is_some_and(|one| is_same(one.range_id, one.since_ms))
        };
        let cancelled = cancelled_in(&map, &statuses, STATUS_LIMIT).await;
        if let Some(line) = cancelled.iter().find(is_this).and_then(line) {
            return Err(refused(line));
        }
        missing += 1;
        if missing >= MISSING_MIN {
            return Err(refused(format!(
                "the move of range {range} was cancelled or replaced by another; see `holdfast \
                 cluster ranges` and `holdfast cluster status`"
            )));
        }
    }
    Err(unfinished(format!("range {range} has not moved yet; the move continues")))
}

/// Whether the targets of `planned` vote, and `from` has no replica of the range any more.
fn has_moved(map: &ClusterMap, planned: &Move, from: NodeId) -> bool {
    map.ranges.get(&planned.range).is_some_and(|range| {
        let votes = |node: &NodeId| {
            range.replicas.iter().any(|one| one.node == *node && one.role == ReplicaRole::Voter)
        };
        planned.to.iter().all(votes) && range.replicas.iter().all(|one| one.node != from)
    })
}

/// Returns the recently cancelled moves. The `statuses` of the nodes show the
/// reachable ones.
pub async fn cancelled(cli: &Cli, statuses: &Statuses, limit: Duration) -> Vec<CancelledMove> {
    match admin::map(&cli.endpoints, limit).await {
        Ok(map) => cancelled_in(&map, statuses, limit).await,
        Err(_) => Vec::new(),
    }
}

/// Queries the nodes that may have led range 0: only the one that cancelled a move knows of it.
async fn cancelled_in(
    map: &ClusterMap,
    statuses: &Statuses,
    limit: Duration,
) -> Vec<CancelledMove> {
    let system_range = map.ranges.get(&RangeId(0));
    let may_know = |node: NodeId| {
        statuses.get(&node).is_some_and(Result::is_ok)
            && system_range.is_none_or(|range| range.replicas.iter().any(|one| one.node == node))
    };
    let requests = map.nodes.values().filter(|node| may_know(node.id));
    let requests = requests.map(|node| admin::Member::of(map, node).moves(limit));
    join_all(requests).await.into_iter().flatten().flat_map(|response| response.cancelled).collect()
}

/// Describes a cancelled move.
pub fn line(cancelled: &CancelledMove) -> Option<String> {
    let planned = cancelled.planned.as_ref()?;
    Some(format!(
        "the move of range {} from node {} to node {} was cancelled: {}",
        planned.range_id,
        planned.remove.first()?.node_id,
        planned.add.first()?.node_id,
        cancelled.reason
    ))
}

/// Returns a cancelled move as JSON.
pub fn document(cancelled: &CancelledMove) -> Option<serde_json::Value> {
    let planned = cancelled.planned.as_ref()?;
    let [from, to] = [&planned.remove, &planned.add]
        .map(|replicas| replicas.iter().map(|replica| replica.node_id).collect::<Vec<_>>());
    Some(json!({"range": planned.range_id, "from": from, "to": to, "reason": cancelled.reason}))
}

#[cfg(test)]
mod tests {
    use holdfast_model::{ClusterId, Revision};
    use holdfast_wire::v1::{Range, Replica};

    use super::*;

    #[test]
    fn a_replica_has_moved_once_the_target_votes_and_the_source_is_gone() {
        let planned = Move { range: RangeId(7), to: vec![NodeId(4)], ..Move::default() };
        let is_done = |replicas: &[(u64, bool)]| {
            let replica = |&(node_id, voter): &(u64, bool)| Replica { id: node_id, node_id, voter };
            let replicas = replicas.iter().map(replica).collect();
            let range = Range { id: 7, epoch: 1, replicas, ..Range::default() };
            let mut map = ClusterMap::new(ClusterId(1), Revision(1));
            map.put_range(range.try_into().unwrap());
            has_moved(&map, &planned, NodeId(2))
        };
        assert!(is_done(&[(1, true), (4, true)]));
        assert!(!is_done(&[(1, true), (2, true)]));
        assert!(!is_done(&[(1, true), (4, false)]));
        assert!(!is_done(&[(1, true), (2, true), (4, true)]));
    }
}
