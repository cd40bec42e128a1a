//! Nodes that join and leave, and replicas that move between them.
//!
//! Each nemesis ends with all ranges whole, and with as many nodes as before unless there was only
//! one. Nemeses beside it strike while a new node joins, an old one is drained, or replicas move.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use async_trait::async_trait;
use holdfast_wire::v1;
use tokio::time::{sleep, timeout};

use super::{Field, Kind, Nemesis, Proof};
use crate::wait::eventually;
use crate::writers::in_moves;

/// Longest time until a node belongs to the cluster, or a range has a leader.
const LIMIT: Duration = Duration::from_secs(60);
/// Longest wait for a node to begin a move while other faults stand. It waits a second itself for
/// those that are silent.
const PATIENCE: Duration = Duration::from_secs(3);
/// The period in which a single voter becomes three, in milliseconds after the others have joined.
const GROWTH_FROM_MS: u64 = 59_000;
const GROWTH_WITHIN_MS: u64 = 2_500;
/// Maximum number of attempts in a row to begin the first move.
const ATTEMPTS_MAX: usize = 20;
/// Number of moves whose effect on writes is measured.
const MEASURED: usize = 3;
/// Longest time between the beginning of a move and the kill, in milliseconds.
const KILL_AFTER_MAX_MS: u64 = 500;
/// The range whose leader decides about all moves.
const SYSTEM_RANGE: u64 = 0;

pub(super) fn of(kind: Kind) -> Box<dyn Nemesis> {
    match kind {
        Kind::ReplaceNode => Box::new(Replace::default()),
        Kind::DrainNode => Box::new(Drain::default()),
        Kind::KillInMove => Box::new(Kills::default()),
        Kind::GrowFromOne => Box::new(Growth),
        _ => Box::new(Moves::default()),
    }
}

/// Figures about nodes that came and went.
#[derive(Clone, Debug, Default)]
pub struct Turnovers {
    /// Number of nemeses of this family that took effect.
    pub count: usize,
    /// Number of parties of moves that were killed while a strike stood.
    pub kills: usize,
    /// The longest time without an acknowledged write to a range, for each move of a replica.
    pub stalls: Vec<Duration>,
    /// Replicas that each joining node took, as a multiple of the cluster's mean.
    pub shares: Vec<f64>,
}

impl Turnovers {
    /// Adds the figures of another run.
    pub fn add(&mut self, other: Self) {
        self.count += other.count;
        self.kills += other.kills;
        self.stalls.extend(other.stalls);
        self.shares.extend(other.shares);
    }
}

/// Returns the replicas of the node with the id `node_id`, as a multiple of the mean of all nodes.
pub(crate) fn share(nodes: &[v1::NodeStanding], node_id: u64) -> f64 {
    let all: u32 = nodes.iter().map(|node| node.replicas).sum();
    let own = nodes.iter().find(|node| node.node_id == node_id).map_or(0, |node| node.replicas);
    f64::from(own) * nodes.len() as f64 / f64::from(all.max(1))
}

/// Waits until node `i` belongs to the cluster; returns its id.
async fn joined(field: &Field<'_>, i: usize) -> Result<u64> {
    let joined = eventually(LIMIT, async || {
        let status = field.cluster.status(i).await?;
        ensure!(status.state == "serving", "node {i} is {}", status.state);
        Ok(status.node_id)
    });
    joined.await
}

/// Loses a node with its data for good. An empty one takes its place; on healing the lost one is
/// drained and removed.
#[derive(Default)]
struct Replace {
    node: usize,
    lost: u64,
}

#[async_trait(?Send)]
impl Nemesis for Replace {
    async fn install(&mut self, field: &mut Field<'_>) -> Result<()> {
        self.node = field.take(1).first().copied().context("no node is free")?;
        self.lost = field.cluster.status(self.node).await?.node_id;
        field.cluster.node_mut(self.node).kill()?;
        field.cluster.node(self.node).lose_data()?;
        field.cluster.node_mut(self.node).start()?;
        // Others may strike the new one while it joins.
        field.give_back(&[self.node]);
        Ok(())
    }

    async fn heal(&mut self, field: &mut Field<'_>) -> Result<Proof> {
        let new = joined(field, self.node).await?;
        field.cluster.drain(self.lost).await?;
        field.cluster.remove(self.lost, 0).await?;
        field.cluster.settled(0).await?;
        let is_there = new != self.lost;
        field.turnovers.count += usize::from(is_there);
        Ok(Proof::of(is_there, format!("node {new} has replaced {}, which is lost", self.lost)))
    }
}

/// Adds two nodes to a single one. On healing, waits until every range has three voters.
struct Growth;

#[async_trait(?Send)]
impl Nemesis for Growth {
    async fn install(&mut self, field: &mut Field<'_>) -> Result<()> {
        ensure!(field.cluster.size() == 1, "the cluster has {} nodes", field.cluster.size());
        for _ in 0..2 {
            field.cluster.add_node().await?;
        }
        // Another fault strikes shortly before, while or after the voters change.
        sleep(Duration::from_millis(GROWTH_FROM_MS + field.random.below(GROWTH_WITHIN_MS))).await;
        Ok(())
    }

    async fn heal(&mut self, field: &mut Field<'_>) -> Result<Proof> {
        field.cluster.settled(0).await.context("two nodes join")?;
        let mut is_there = true;
        for range in field.ranges()?.into_iter().chain([SYSTEM_RANGE]) {
            is_there &= field.cluster.hosts(range).await?.len() == field.cluster.size();
        }
        field.turnovers.count += usize::from(is_there);
        Ok(Proof::of(is_there, "one node has become three"))
    }
}

/// Adds a node, then drains an older one. On healing the older one is removed and joins again with
/// an empty directory; then the added one leaves.
#[derive(Default)]
struct Drain {
    node: usize,
    drained: u64,
    share: f64,
}

#[async_trait(?Send)]
impl Nemesis for Drain {
    async fn install(&mut self, field: &mut Field<'_>) -> Result<()> {
        let older = field.cluster.size() as u64;
        let added = field.cluster.add_node().await?;
        field.cluster.settled(0).await.context("a node joins")?;
        let added = field.cluster.status(added).await?.node_id;
        self.share = share(&field.cluster.moves().await?.nodes, added);
        self.node = 1 + field.random.below(older) as usize;
        self.drained = field.cluster.status(self.node).await?.node_id;
        field.cluster.drain(self.drained).await
    }

    async fn heal(&mut self, field: &mut Field<'_>) -> Result<Proof> {
        field.cluster.remove(self.drained, 0).await?;
        field.cluster.ends_removed(self.node).await?;
        field.cluster.node(self.node).lose_data()?;
        field.cluster.node_mut(self.node).start()?;
        let new = joined(field, self.node).await?;
        // What the added node gives away has room on the new one alone.
        field.cluster.dismiss_last().await?;
        field.cluster.settled(0).await.context("the added node has left")?;
        field.turnovers.count += 1;
        field.turnovers.shares.push(self.share);
        let words = format!(
            "a node joined and took {:.2} of an even share; node {} left and came back as {new}",
            self.share, self.drained
        );
        Ok(Proof::of(new != self.drained, words))
    }
}

/// Adds a node and moves replicas of the load's ranges. On healing, measures how long a range
/// accepts no write while its replicas move; then the node leaves.
#[derive(Default)]
struct Moves {
    /// The node that was asked last.
    asked: usize,
    begun: u32,
}

#[async_trait(?Send)]
impl Nemesis for Moves {
    async fn install(&mut self, field: &mut Field<'_>) -> Result<()> {
        field.cluster.add_node().await?;
        // Until it has its share, the ranges move anyway, and nothing can be begun.
        field.cluster.settled(0).await.context("a node joins")
    }

    async fn step(&mut self, field: &mut Field<'_>) -> Result<()> {
        let is_due = self.begun == 0 && field.has_majority;
        let attempts = if is_due { ATTEMPTS_MAX } else { 1 };
        for _ in 0..attempts {
            // Refused while the range moves, or if its only other place is a node that is silent.
            let (range, pick) = any_replica(field)?;
            // Each in turn, since other faults may keep any of them from answering.
            self.asked = self.asked % field.cluster.size() + 1;
            let begun = field.cluster.begin_move_by(self.asked, range, pick);
            if let Ok(Ok(_)) = timeout(PATIENCE, begun).await {
                self.begun += 1;
                break;
            }
        }
        Ok(())
    }

    async fn heal(&mut self, field: &mut Field<'_>) -> Result<Proof> {
        field.cluster.settled(0).await?;
        let name = format!("moves-{:x}", field.random.u64());
        let admin = field.client.with_deadline(LIMIT)?;
        // One node is without a replica, so that there is a place to move to.
        let replicas = u32::try_from(field.cluster.size() - 1)?;
        admin.cluster().create_keyspace(&name, 1, replicas, None).await?;
        let stalls = in_moves(field.cluster, &admin.keyspace(&name), MEASURED, 0).await?;
        admin.cluster().drop_keyspace(&name).await?;
        field.cluster.dismiss_last().await?;
        field.cluster.settled(0).await.context("the added node has left")?;
        let words = format!(
            "{} moves under load, {} more with writes that stood still for {:.0?} at most",
            self.begun,
            stalls.len(),
            stalls.iter().max().copied().unwrap_or_default()
        );
        field.turnovers.count += 1;
        let is_there = !stalls.is_empty() && (self.begun > 0 || !field.has_majority);
        field.turnovers.stalls.extend(stalls);
        Ok(Proof::of(is_there, words))
    }
}

/// A node that takes part in a move.
#[derive(Clone, Copy, Debug)]
enum Party {
    /// The leader of range 0, which decides about moves.
    Driver,
    /// The leader of the range that moves.
    Leader,
    /// The node that gives the replica away.
    Source,
    /// The node that gets it.
    Target,
}

impl Party {
    const ALL: [Self; 4] = [Self::Driver, Self::Leader, Self::Source, Self::Target];

    /// Returns the number of this party of `moved`. Nodes that other faults affect are not asked,
    /// since they may not answer.
    async fn node(self, field: &mut Field<'_>, moved: &v1::Move) -> Result<usize> {
        let is_among = |replicas: &[v1::Replica], id| replicas.iter().any(|r| r.node_id == id);
        for i in field.free() {
            let Ok(status) = field.cluster.status(i).await else { continue };
            let leads =
                |range| status.replicas.iter().any(|r| r.range_id == range && r.role == "leader");
            let is_it = match self {
                Self::Driver => leads(SYSTEM_RANGE),
                Self::Leader => leads(moved.range_id),
                Self::Source => is_among(&moved.remove, status.node_id),
                Self::Target => is_among(&moved.add, status.node_id),
            };
            if is_it {
                return Ok(i);
            }
        }
        bail!("no free node is the {self:?}")
    }
}

/// Adds a node, and kills a party of each move that it can begin, whatever other faults stand. On
/// healing kills each party once more, one in each move. Then the node leaves.
#[derive(Default)]
struct Kills {
    /// Number of kills before the healing.
    count: usize,
}

#[async_trait(?Send)]
impl Nemesis for Kills {
    async fn install(&mut self, field: &mut Field<'_>) -> Result<()> {
        field.cluster.add_node().await?;
        field.cluster.settled(0).await.context("a node joins")
    }

    async fn step(&mut self, field: &mut Field<'_>) -> Result<()> {
        let (range, pick) = any_replica(field)?;
        let free = field.free();
        let asked = free.get(field.random.below(free.len().max(1) as u64) as usize);
        let Some(asked) = asked else { return Ok(()) };
        let begun = field.cluster.begin_move_by(*asked, range, pick);
        let Ok(Ok(moved)) = timeout(PATIENCE, begun).await else { return Ok(()) };
        let party = Party::ALL[field.random.below(Party::ALL.len() as u64) as usize];
        let Ok(node) = party.node(field, &moved).await else { return Ok(()) };
        if field.take_this(node) {
            field.cluster.node_mut(node).kill()?;
            field.cluster.node_mut(node).start()?;
            // It may end again on a full disk; that nemesis starts it then.
            let _ = field.cluster.answers(node).await;
            field.give_back(&[node]);
            self.count += 1;
        }
        Ok(())
    }

    async fn heal(&mut self, field: &mut Field<'_>) -> Result<Proof> {
        field.cluster.settled(0).await?;
        let mut is_under_way = false;
        for party in Party::ALL {
            let killed = kill(field, party).await;
            is_under_way |= killed.with_context(|| format!("{party:?} killed in a move"))?;
        }
        field.cluster.dismiss_last().await?;
        field.cluster.settled(0).await.context("the added node has left")?;
        field.turnovers.count += usize::from(is_under_way);
        field.turnovers.kills += self.count;
        let words = format!(
            "{} kills in moves; then driver, leader, source and target, each in another move",
            self.count
        );
        Ok(Proof::of(is_under_way, words))
    }
}

/// Kills and restarts `party` of a new move, and waits for its end. Returns whether the move was
/// still under way.
async fn kill(field: &mut Field<'_>, party: Party) -> Result<bool> {
    let (range, pick) = any_replica(field)?;
    let moved = eventually(LIMIT, async || {
        // Nothing else is in the way, so any node will do.
        field.cluster.begin_move_by(1, range, pick).await
    });
    let moved = moved.await?;
    sleep(Duration::from_millis(field.random.below(KILL_AFTER_MAX_MS))).await;
    let moves = field.cluster.moves().await?.moves;
    let node = eventually(LIMIT, async || party.node(field, &moved).await).await?;
    field.cluster.node_mut(node).kill()?;
    field.cluster.node_mut(node).start()?;
    field.cluster.answers(node).await?;
    field.cluster.settled(0).await?;
    Ok(moves.iter().any(|other| other.range_id == range))
}

/// Returns a random range of the load, and a number that selects one of its replicas.
fn any_replica(field: &mut Field<'_>) -> Result<(u64, usize)> {
    let ranges = field.ranges()?;
    let range = ranges[field.random.below(ranges.len() as u64) as usize];
    Ok((range, field.random.below(field.cluster.size() as u64) as usize))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_share_is_measured_against_the_mean_of_all_nodes() {
        let node = |(node_id, replicas)| v1::NodeStanding { node_id, replicas, ..<_>::default() };
        let nodes = [(1, 10), (2, 10), (5, 4)].map(node);
        assert_eq!([1, 5, 7].map(|id| share(&nodes, id)), [1.25, 0.5, 0.0]);
    }
}
