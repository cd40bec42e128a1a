//! Nodes that join and leave a cluster, replicas that move, and the state in which that must end.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use holdfast_wire::v1;
use holdfast_wire::v1::cluster_client::ClusterClient;
use tokio::time::sleep;
use tonic::transport::Channel;

use crate::cluster::Cluster;
use crate::wait::{eventually, extended};

/// Longest time until a node has its share of the replicas, or none any more, for each GB of data …
const LIMIT_PER_GB: Duration = Duration::from_secs(300);
/// … and for none.
const LIMIT: Duration = Duration::from_secs(180);
/// Longest time until a removed node has ended.
const END_LIMIT: Duration = Duration::from_secs(30);
/// Longest time that a range may have two sets of voters if no fault is in the way.
const JOINT_MAX: Duration = Duration::from_secs(10);
/// Pause between two looks at the whole cluster.
const LOOK: Duration = Duration::from_millis(200);
/// Time for which a cluster must stay as it is to count as settled: several rounds of the node that
/// plans the moves.
const SETTLED: Duration = Duration::from_secs(4);
/// The keyspace of range 0, which has as many replicas as the number of nodes allows.
const SYSTEM_KEYSPACE: u64 = 0;
/// Replicas of range 0 in a cluster that has as many nodes.
const SYSTEM_REPLICAS: usize = 3;

/// Returns the time that moves of `bytes` bytes may take.
fn limit(bytes: u64) -> Duration {
    LIMIT + LIMIT_PER_GB.mul_f64(bytes as f64 / 1e9)
}

impl Cluster {
    /// Returns a client of a node that serves. The one with the id `but` is not chosen.
    async fn admin(&self, but: u64) -> Result<ClusterClient<Channel>> {
        for i in 1..=self.size() {
            let status = self.status(i).await;
            if status.is_ok_and(|status| status.state == "serving" && status.node_id != but) {
                return Ok(self.rpc(i).await?.cluster());
            }
        }
        bail!("no node serves")
    }

    /// Returns the moves under way, and the nodes that were not removed.
    ///
    /// # Errors
    /// If no node serves.
    pub async fn moves(&self) -> Result<v1::MovesResponse> {
        let told = self.admin(0).await?.moves(v1::MovesRequest {}).await?;
        let mut moves = told.into_inner();
        moves.nodes.retain(|node| node.state != "removed");
        Ok(moves)
    }

    /// Returns the ids of the nodes that have a replica of `range`, according to the map.
    ///
    /// # Errors
    /// If no node serves, or the map has no such range.
    pub async fn hosts(&self, range: u64) -> Result<Vec<u64>> {
        hosts(&mut self.admin(0).await?, range).await
    }

    /// Begins to move a replica of `range` away from the node with the id `from`.
    ///
    /// # Errors
    /// If the move is refused, as it is while the range is moving.
    pub async fn begin_move(&self, range: u64, from: u64) -> Result<v1::Move> {
        begin_move(&mut self.admin(0).await?, range, from).await
    }

    /// Begins to move the replica of `range` that `pick` selects, and asks only node `i` for it:
    /// others may not answer.
    ///
    /// # Errors
    /// Those of [`Cluster::begin_move`].
    pub async fn begin_move_by(&self, i: usize, range: u64, pick: usize) -> Result<v1::Move> {
        let mut node = self.rpc(i).await?.cluster();
        let hosts = hosts(&mut node, range).await?;
        let from = hosts.get(pick % hosts.len().max(1)).context("a range without replicas")?;
        begin_move(&mut node, range, *from).await
    }

    /// Moves the replica of `range` away from the node with the id `from`, and waits for its end.
    ///
    /// # Errors
    /// If the replica is still there when `bytes` bytes would have moved.
    pub async fn move_away(&self, range: u64, from: u64, bytes: u64) -> Result<()> {
        let moved = eventually(limit(bytes), async || {
            sleep(LOOK).await;
            let moves = self.moves().await?.moves;
            ensure!(moves.iter().all(|other| other.range_id != range), "range {range} moves");
            if self.hosts(range).await?.contains(&from) {
                // It is refused while something is left of the move before.
                self.begin_move(range, from).await?;
                bail!("range {range} has begun to move");
            }
            Ok(())
        });
        moved.await
    }

    /// Has the node with the id `node_id` give its replicas away.
    ///
    /// # Errors
    /// If that is refused for minutes, as it is while no other node can take them.
    pub async fn drain(&self, node_id: u64) -> Result<()> {
        let accepted = eventually(LIMIT, async || {
            sleep(LOOK).await;
            let request = v1::DrainNodeRequest { node_id, cancel: false };
            self.admin(node_id).await?.drain_node(request).await?;
            Ok(())
        });
        accepted.await.with_context(|| format!("draining node {node_id}"))
    }

    /// Waits until a draining node is empty, and removes it for good. It may hold `bytes` bytes.
    ///
    /// # Errors
    /// If the node still has replicas when they should have moved.
    pub async fn remove(&self, node_id: u64, bytes: u64) -> Result<()> {
        let removed = eventually(limit(bytes), async || {
            sleep(LOOK).await;
            self.admin(node_id).await?.remove_node(v1::RemoveNodeRequest { node_id }).await?;
            Ok(())
        });
        removed.await.with_context(|| format!("removing node {node_id}"))
    }

    /// Waits until the process of node `i`, which was removed, has ended by itself.
    ///
    /// # Errors
    /// If it still runs after half a minute, its exit code is not 1, or it names another reason.
    pub async fn ends_removed(&mut self, i: usize) -> Result<()> {
        let status = self.node_mut(i).ended(END_LIMIT).await?;
        ensure!(status.code() == Some(1), "removed node {i} ended with {status}");
        let log = self.node(i).log();
        let reason = reason_of_end(&log);
        ensure!(reason.contains(" was removed "), "removed node {i} ended because of {reason:?}");
        Ok(())
    }

    /// Drains and removes the node that was added last, and deletes its folder.
    ///
    /// # Errors
    /// If the node cannot leave, or does not end by itself.
    pub async fn dismiss_last(&mut self) -> Result<()> {
        let last = self.size();
        let node_id = self.status(last).await?.node_id;
        self.drain(node_id).await?;
        self.remove(node_id, 0).await?;
        self.ends_removed(last).await?;
        self.discard_last()
    }

    /// Waits until every node has its share, no replica moves, and every range has all replicas
    /// that it should have, all of it for some seconds without a break. `bytes` bytes may have to
    /// move until then.
    ///
    /// # Errors
    /// Returns the remaining problem, or names a range that has had two sets of voters for more
    /// than ten seconds since the call.
    pub async fn settled(&self, bytes: u64) -> Result<()> {
        let (begun, limit, mut since) = (Instant::now(), limit(bytes), None);
        loop {
            sleep(LOOK).await;
            if begun.elapsed() > extended(JOINT_MAX) {
                let joint = self.joint_for();
                ensure!(joint <= JOINT_MAX, "a range has had two sets of voters for {joint:?}");
            }
            let look = self.is_settled().await;
            if unbroken(&mut since, look.is_ok(), Instant::now()) >= SETTLED {
                return Ok(());
            }
            if begun.elapsed() >= limit {
                look.with_context(|| format!("still after {limit:?}"))?;
            }
        }
    }

    /// Waits until every range is whole without the node with the id `lost`, which is silent for
    /// good. `bytes` bytes may have to move until then.
    ///
    /// # Errors
    /// Returns the remaining problem.
    pub async fn whole_without(&self, lost: u64, bytes: u64) -> Result<()> {
        let whole = eventually(limit(bytes), async || {
            sleep(LOOK).await;
            let map = self.admin(lost).await?.map(v1::MapRequest::default()).await?.into_inner();
            let mut replicas = map.ranges.iter().flat_map(|range| &range.replicas);
            let is_missed = replicas.any(|replica| replica.node_id == lost);
            ensure!(!is_missed, "ranges have replicas on node {lost}");
            is_whole(&map)
        });
        whole.await
    }

    async fn is_settled(&self) -> Result<()> {
        let v1::MovesResponse { moves, nodes, .. } = self.moves().await?;
        ensure!(moves.is_empty(), "replicas move: {moves:?}");
        let has_share = |node: &v1::NodeStanding| node.state == "active" && node.replicas > 0;
        let have_shares = nodes.len() == self.size() && nodes.iter().all(has_share);
        ensure!(have_shares, "not all of {} nodes have a share: {nodes:?}", self.size());
        is_whole(&self.admin(0).await?.map(v1::MapRequest::default()).await?.into_inner())?;
        self.healthy_now().await
    }

    /// Returns the age of the oldest membership with two sets of voters, as the nodes report it.
    fn joint_for(&self) -> Duration {
        // A node that does not answer is a problem of its own.
        let of_node = |i| self.node(i).metric("holdfast_joint_membership_seconds").ok();
        let oldest = (1..=self.size()).filter_map(of_node).fold(0.0, f64::max);
        Duration::from_secs_f64(oldest)
    }
}

async fn hosts(node: &mut ClusterClient<Channel>, range: u64) -> Result<Vec<u64>> {
    let map = node.map(v1::MapRequest::default()).await?.into_inner();
    let found = map.ranges.into_iter().find(|found| found.id == range);
    let found = found.with_context(|| format!("the map has no range {range}"))?;
    Ok(found.replicas.into_iter().map(|replica| replica.node_id).collect())
}

async fn begin_move(node: &mut ClusterClient<Channel>, range: u64, from: u64) -> Result<v1::Move> {
    let request = v1::MoveReplicaRequest { range_id: range, from_node_id: from, to_node_id: 0 };
    let answer = node.move_replica(request).await?.into_inner();
    answer.wished.context("an answer without the move")
}

/// Returns the reason that a node gave for its last end, or nothing.
fn reason_of_end(log: &str) -> &str {
    log.lines().rev().find_map(|line| line.strip_prefix("holdfastd: ")).unwrap_or_default()
}

/// Returns for how long every look has been good, `now` that another one `is_good` or not. `since`
/// holds the time of the first of them.
fn unbroken(since: &mut Option<Instant>, is_good: bool, now: Instant) -> Duration {
    *since = is_good.then(|| since.unwrap_or(now));
    since.map_or(Duration::ZERO, |since| now.saturating_duration_since(since))
}

/// Requires that the ranges of `map` have as many replicas as wanted, all of them voters on nodes
/// that are there.
fn is_whole(map: &v1::MapResponse) -> Result<()> {
    for range in &map.ranges {
        // Keyspaces that are being created or dropped are not in the map.
        let mut keyspaces = map.keyspaces.iter();
        let Some(keyspace) = keyspaces.find(|k| k.id == range.keyspace_id) else { continue };
        let count = range.replicas.len();
        let is_enough = match keyspace.id {
            SYSTEM_KEYSPACE => count >= SYSTEM_REPLICAS.min(map.nodes.len()),
            _ => count == keyspace.replication_factor as usize,
        };
        let is_there = |replica: &v1::Replica| {
            replica.voter && map.nodes.iter().any(|node| node.id == replica.node_id)
        };
        let is_whole = is_enough && range.replicas.iter().all(is_there);
        ensure!(is_whole, "range {} is not whole: {:?}", range.id, range.replicas);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_between_two_rounds_of_moves_is_not_the_end() {
        let (begun, mut since) = (Instant::now(), None);
        let looks = [(0, true), (1, true), (2, false), (3, true), (5, true), (7, true)];
        let unbroken = looks.map(|(second, is_good)| {
            let now = begun + Duration::from_secs(second);
            unbroken(&mut since, is_good, now).as_secs()
        });
        assert_eq!(unbroken, [0, 1, 0, 0, 2, 4]);
    }

    #[test]
    fn only_the_last_end_of_a_node_counts() {
        let removed = "serving\nholdfastd: node 1 refuses this node: node 4 was removed from it\n";
        assert!(reason_of_end(removed).contains(" was removed "));
        let damaged = format!("{removed}serving\nholdfastd: damaged\nbye\n");
        assert_eq!(reason_of_end(&damaged), "damaged");
        assert_eq!(reason_of_end("serving\n"), "");
    }

    #[test]
    fn a_range_is_whole_with_as_many_voters_as_wanted_on_nodes_that_are_there() {
        let is_whole = |replicas: &[(u64, bool)]| {
            let replica = |(node_id, voter): &(u64, bool)| v1::Replica {
                id: 1_000 + node_id,
                node_id: *node_id,
                voter: *voter,
            };
            let keyspace = v1::Keyspace { id: 1, replication_factor: 3, ..Default::default() };
            let range = v1::Range {
                id: 4,
                keyspace_id: 1,
                replicas: replicas.iter().map(replica).collect(),
                ..Default::default()
            };
            let node = |id| v1::Node { id, ..Default::default() };
            is_whole(&v1::MapResponse {
                nodes: [1, 2, 4].map(node).to_vec(),
                keyspaces: vec![keyspace],
                ranges: vec![range],
                ..Default::default()
            })
            .is_ok()
        };
        assert!(is_whole(&[(1, true), (2, true), (4, true)]));
        assert!(!is_whole(&[(1, true), (2, true)]), "one is missing");
        assert!(!is_whole(&[(1, true), (2, true), (4, false)]), "one has no vote");
        assert!(!is_whole(&[(1, true), (2, true), (3, true)]), "a node was removed");
        assert!(!is_whole(&[(1, true), (2, true), (4, true), (3, true)]), "one is left");
    }
}
