//! Nodes that continue with another version of the executable.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use async_trait::async_trait;
use holdfast_model::{NodeId, RangeId};

use super::{Field, Nemesis, Proof};
use crate::wait::eventually;

/// The system range, which holds the cluster map and the keyspaces.
const SYSTEM_RANGE: u64 = 0;
/// Longest time until a node leads the requested range.
const LEAD_LIMIT: Duration = Duration::from_secs(30);

/// Shuts one node down and restarts it with the other version; then makes every node lead every
/// range once. Nodes take turns: in a cluster of n nodes that started with one version, n exchanges
/// convert it to the other, and n more convert it back.
#[derive(Default)]
pub(super) struct Other {
    node: usize,
}

#[async_trait(?Send)]
impl Nemesis for Other {
    async fn install(&mut self, field: &mut Field<'_>) -> Result<()> {
        let size = field.cluster.size();
        let last = field.cluster.node(size).program();
        // Nodes change in order, so the next one is the first that still has the program of the
        // last.
        let next = (1..=size).find(|i| field.cluster.node(*i).program() == last);
        self.node = next.context("at least the last node is what it is")?;
        ensure!(field.take_this(self.node), "node {} is not free", self.node);
        let status = field.cluster.node_mut(self.node).stop().await?;
        ensure!(status.success(), "node {} ended with {status}", self.node);
        field.cluster.node_mut(self.node).exchange_program();
        field.cluster.node_mut(self.node).start()?;
        field.cluster.answers(self.node).await?;
        field.cluster.healthy().await
    }

    async fn heal(&mut self, field: &mut Field<'_>) -> Result<Proof> {
        let size = field.cluster.size();
        let ranges = [field.ranges()?, vec![SYSTEM_RANGE]].concat();
        for node in 1..=size {
            for range in &ranges {
                lead(field, node, *range).await?;
            }
        }
        let node = field.cluster.node(self.node);
        let process = node.pid().context("it was started")?;
        let is = fs::read_link(format!("/proc/{process}/exe"))?;
        let is_there = is == fs::canonicalize(node.program())?;
        field.give_back(&[self.node]);
        let ranges = ranges.len();
        let words =
            format!("node {} is {}, {size} nodes led {ranges} ranges", self.node, is.display());
        Ok(Proof::of(is_there, words))
    }
}

/// Transfers the leadership of `range` to `node`.
async fn lead(field: &Field<'_>, node: usize, range: u64) -> Result<()> {
    let id = NodeId(field.cluster.status(node).await?.node_id);
    let admin = field.client.cluster();
    let led = eventually(LEAD_LIMIT, async || {
        // Even if it leads: nodes of both versions must confirm that.
        admin.transfer_leader(RangeId(range), Some(id)).await?;
        ensure!(field.cluster.leader(range).await? == node, "it is led by another one");
        Ok(())
    });
    led.await.with_context(|| format!("node {node} does not lead range {range}"))
}
