//! Ranges that split: requests for splits, and the state in which they must end.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use holdfast_client::{Client, ClusterMap, KeyspaceChanges, Split, SplitChanges};
use holdfast_model::RangeDescriptor;
use holdfast_wire::v1;
use tokio::time::sleep;

use crate::cluster::Cluster;

/// Longest time until the splits of a small keyspace have finished, once no fault is in the way.
pub const SPLITS_LIMIT: Duration = Duration::from_secs(180);
/// Pause between two looks at the cluster, whose map may have a thousand ranges.
const LOOK: Duration = Duration::from_millis(100);

/// Requests the split of the range that `pick` selects in the keyspace of `client`.
pub async fn request_split(client: &Client, pick: u64) -> Result<Split> {
    let map = client.cluster().map().await?;
    let ranges = map.ranges_of(client.keyspace_name())?;
    let range = ranges.get(pick as usize % ranges.len().max(1)).context("there is no range")?;
    Ok(client.cluster().split_range(range.id, Some(range.epoch)).await?)
}

/// Changes the settings for splits of the keyspace of `client`.
pub async fn alter_splits(client: &Client, changes: SplitChanges) -> Result<()> {
    let (cluster, name) = (client.cluster(), client.keyspace_name());
    cluster.alter_keyspace_with_splits(name, KeyspaceChanges::default(), changes).await?;
    Ok(())
}

/// Splits the keyspace of `client` into `ranges` ranges, and waits until the map has them.
///
/// # Errors
/// If the request is refused, a map has a hole, or ranges are missing after `limit`.
pub async fn split_into(client: &Client, ranges: u32, limit: Duration) -> Result<()> {
    alter_splits(client, SplitChanges { ranges: Some(ranges), ..SplitChanges::default() }).await?;
    let has_all = async |map: &ClusterMap| {
        let present = map.ranges_of(client.keyspace_name())?.len();
        ensure!(present >= ranges as usize, "the keyspace has {present} of {ranges} ranges");
        Ok(())
    };
    map_when(client, limit, has_all).await.map(drop)
}

/// Returns a map in which no range of the keyspace of `client` is being split. It has every range
/// that has responded so far.
pub async fn published_map(client: &Client) -> Result<ClusterMap> {
    map_when(client, SPLITS_LIMIT, async |map| is_published(map, client.keyspace_name())).await
}

/// Returns the first current map that `is_due` accepts. In every map until then, the spans of the
/// keyspace of `client` must cover the ring.
async fn map_when(
    client: &Client,
    limit: Duration,
    is_due: impl AsyncFn(&ClusterMap) -> Result<()>,
) -> Result<ClusterMap> {
    let end = Instant::now() + crate::wait::extended(limit);
    loop {
        let problem = match client.backups().current_map().await {
            Ok(map) => {
                let map = ClusterMap::try_from(map)?;
                covers_ring(&map.ranges_of(client.keyspace_name())?)?;
                match is_due(&map).await {
                    Ok(()) => return Ok(map),
                    Err(problem) => problem,
                }
            }
            Err(error) => error.into(),
        };
        if Instant::now() >= end {
            return Err(problem.context(format!("still after {limit:?}")));
        }
        sleep(LOOK).await;
    }
}

/// Requires that every position belongs to exactly one of `ranges`.
fn covers_ring(ranges: &[&RangeDescriptor]) -> Result<()> {
    let mut spans: Vec<_> = ranges.iter().map(|range| range.span).collect();
    spans.sort_unstable();
    let mut end = 0;
    for span in &spans {
        ensure!(u128::from(span.start) == end, "a span starts at {span}, not at {end:x}");
        end += span.width();
    }
    ensure!(end == 1 << 64, "the spans end at {end:x}");
    Ok(())
}

fn is_published(map: &ClusterMap, keyspace: &str) -> Result<()> {
    let ranges = map.ranges_of(keyspace)?;
    let parent = ranges.iter().find(|range| range.child.is_some());
    ensure!(parent.is_none(), "a range is being split: {parent:?}");
    Ok(())
}

impl Cluster {
    /// Waits until every split in the keyspace of `client` has finished and has left nothing
    /// behind: no file with keys of the other half, and no replica that the cluster does not know.
    /// The node `lost` is not asked. Returns the number of ranges.
    ///
    /// # Errors
    /// If a map has a hole. Otherwise returns the problem that remains after `limit`.
    pub async fn splits_finished(
        &self,
        client: &Client,
        lost: Option<usize>,
        limit: Duration,
    ) -> Result<usize> {
        let keyspace = client.keyspace_name();
        let is_finished = async |map: &ClusterMap| {
            is_published(map, keyspace)?;
            let ranges = map.ranges_of(keyspace)?.iter().map(|range| range.id.0).collect();
            let nodes = (1..=self.size()).filter(|i| Some(*i) != lost);
            for i in nodes.clone() {
                self.has_no_split(i, keyspace, &ranges).await.context(format!("node {i}"))?;
            }
            nodes.into_iter().try_for_each(|i| self.has_no_unrecorded_replica(i))
        };
        let map = map_when(client, limit, is_finished).await?;
        Ok(map.ranges_of(keyspace)?.len())
    }

    /// Requires that node `i` has no work left from splits of `keyspace`, which has `ranges`.
    async fn has_no_split(&self, i: usize, keyspace: &str, ranges: &BTreeSet<u64>) -> Result<()> {
        let status = self.status(i).await?;
        let moves = self.rpc(i).await?.cluster().moves(v1::MovesRequest {}).await?.into_inner();
        let split = moves.splits.iter().find(|split| split.keyspace == keyspace);
        ensure!(split.is_none(), "{split:?} has not finished; waits: {:?}", status.waits);
        for replica in status.replicas.iter().filter(|replica| replica.keyspace == keyspace) {
            ensure!(ranges.contains(&replica.range_id), "the map lacks the range of {replica:?}");
            ensure!(replica.foreign_bytes == 0, "files are not rewritten yet: {replica:?}");
        }
        Ok(())
    }

    fn has_no_unrecorded_replica(&self, i: usize) -> Result<()> {
        let count = self.node(i).metric("holdfast_unrecorded_replicas")?;
        ensure!(count == 0.0, "node {i} has {count:?} unrecorded replicas");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ring_with_a_hole_or_an_overlap_is_not_covered() {
        let covers = |quarters: &[(u64, u64)]| {
            let range = |&(start, end): &(u64, u64)| {
                let (start, end) = (start << 62, end << 62);
                let range = v1::Range { id: 1, start, end, epoch: 1, ..<_>::default() };
                RangeDescriptor::try_from(range).unwrap()
            };
            let ranges: Vec<_> = quarters.iter().map(range).collect();
            covers_ring(&ranges.iter().collect::<Vec<_>>()).is_ok()
        };
        assert!(covers(&[(0, 0)]) && covers(&[(2, 0), (0, 1), (1, 2)]));
        assert!(!covers(&[]) && !covers(&[(0, 2)]) && !covers(&[(0, 1), (2, 0)]));
        assert!(!covers(&[(0, 0), (2, 0)]));
    }
}
