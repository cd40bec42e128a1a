//! Measures the size of a keyspace for `holdfast keyspace show`.
//!
//! A node counts the keys of all ranges (shards) and streams its progress. If the nodes are too old
//! for that, the figures come from the statuses of the range leaders. A figure that does not cover
//! all ranges is left out.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use holdfast_admin as admin;
use holdfast_admin::health::{Statuses, health};
use holdfast_model::{ClusterMap, RangeDescriptor};
use holdfast_wire::{cluster_id, v1};
use tonic::{Code, Status, Streaming};

use super::voters;
use crate::args::Cli;
use crate::cluster::STATUS_LIMIT;
use crate::output;

/// Time beyond the limit of a step in which a node can still report why the step failed.
const MARGIN: Duration = Duration::from_secs(1);
/// Interval between two reports of progress on a terminal.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// The size of a keyspace; `None` for figures that are not known for all its ranges.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Size {
    pub live_keys: Option<u64>,
    /// The size of the newest versions only.
    pub live_bytes: Option<u64>,
    /// The size on disk.
    pub data_bytes: Option<u64>,
}

/// Returns the size of the keyspace `name`. Reports on standard error why figures are missing.
pub async fn measure(cli: &Cli, map: &ClusterMap, name: &str) -> Size {
    let count = Count { map, name, limit: cli.timeout(), is_unsupported: AtomicBool::new(false) };
    let error = match count.run(&cli.endpoints).await {
        Ok(size) => return size,
        Err(error) => error,
    };
    if !count.is_unsupported.into_inner() {
        output::note(&format!("cannot count the keys: {error:#}"));
        return Size::default();
    }
    let health = health(&cli.endpoints, cli.given_timeout.unwrap_or(STATUS_LIMIT)).await;
    let size = reported(&map.ranges_of(name).unwrap_or_default(), &health.answers);
    if size.data_bytes.is_none() {
        output::note("cannot count the keys: some ranges have no reachable leader with a quorum");
    } else if size.live_keys.is_none() {
        output::note(
            "cannot count the keys: some nodes run an older version, which counts them only in \
             keyspaces with a quota, in the background",
        );
    }
    size
}

/// A request that makes the cluster count the keys of a keyspace.
struct Count<'a> {
    map: &'a ClusterMap,
    name: &'a str,
    /// Time limit of each step.
    limit: Duration,
    /// Whether a node has rejected the request because its release cannot count keys.
    is_unsupported: AtomicBool,
}

type Progress = Streaming<v1::CountKeysResponse>;

impl Count<'_> {
    /// Follows the count of the endpoint that makes progress first.
    async fn run(&self, endpoints: &[String]) -> Result<Size> {
        let (mut totals, mut progress) =
            admin::first_of(endpoints, |address| self.begin(address)).await?;
        let mut reported_at = Instant::now();
        while !totals.complete {
            if output::is_stderr_terminal() && reported_at.elapsed() >= PROGRESS_INTERVAL {
                output::note(&format!("{} keys counted …", totals.live_keys));
                reported_at = Instant::now();
            }
            totals = self.next(&mut progress).await?;
        }
        Ok(Size {
            live_keys: Some(totals.live_keys),
            live_bytes: Some(totals.live_bytes),
            data_bytes: Some(totals.data_bytes),
        })
    }

    async fn begin(&self, address: &str) -> Result<(v1::CountKeysResponse, Progress)> {
        let mut client = admin::connect(address, self.limit).await?;
        let keyspace = self.name.to_owned();
        let mut request = admin::within(self.limit, v1::CountKeysRequest { keyspace });
        request.metadata_mut().insert(cluster_id::KEY, cluster_id::value(self.map.cluster));
        let progress = client.count_keys(request).await.map_err(|status| self.failed(&status));
        let mut progress = progress.with_context(|| address.to_owned())?.into_inner();
        let first = self.next(&mut progress).await.with_context(|| address.to_owned())?;
        Ok((first, progress))
    }

    async fn next(&self, progress: &mut Progress) -> Result<v1::CountKeysResponse> {
        let next = tokio::time::timeout(self.limit + MARGIN, progress.message()).await;
        let next = next.map_err(|_| anyhow!("the node stopped responding"))?;
        next.map_err(|status| self.failed(&status))?.context("the count ended early")
    }

    fn failed(&self, status: &Status) -> anyhow::Error {
        self.is_unsupported.fetch_or(status.code() == Code::Unimplemented, Ordering::Relaxed);
        let is_late = status.code() == Code::DeadlineExceeded;
        anyhow!("{}{}", status.message(), if is_late { "; try a longer --timeout" } else { "" })
    }
}

/// Returns the size of `ranges` as their leaders report it, which every release does.
fn reported(ranges: &[&RangeDescriptor], answers: &Statuses) -> Size {
    let leaders: Option<Vec<_>> = ranges.iter().map(|range| leader(range, answers)).collect();
    let Some(leaders) = leaders.filter(|leaders| !leaders.is_empty()) else {
        return Size::default();
    };
    let is_counted = leaders.iter().all(|leader| leader.is_counted);
    Size {
        live_keys: is_counted.then(|| leaders.iter().map(|leader| leader.live_keys).sum()),
        live_bytes: is_counted.then(|| leaders.iter().map(|leader| leader.live_bytes).sum()),
        data_bytes: Some(leaders.iter().map(|leader| leader.data_bytes).sum()),
    }
}

/// Returns the report of the leader of `range`, unless it lacks a quorum and so may be outdated.
fn leader<'a>(range: &RangeDescriptor, answers: &'a Statuses) -> Option<&'a v1::ReplicaStatus> {
    let replicas = answers.values().flatten().flat_map(|status| &status.replicas);
    let leaders = replicas.filter(|one| one.range_id == range.id.0 && one.role == "leader");
    let leader = leaders.max_by_key(|leader| leader.term)?;
    let behind = voters(range).filter(|node| leader.behind_node_ids.contains(&node.0)).count();
    (2 * behind < voters(range).count()).then_some(leader)
}

#[cfg(test)]
mod tests {
    use holdfast_model::NodeId;

    use super::*;
    use crate::keyspace::tests::range;

    fn leading(range_id: u64, is_counted: bool, behind: &[u64]) -> v1::ReplicaStatus {
        v1::ReplicaStatus {
            range_id,
            role: "leader".into(),
            is_counted,
            live_keys: 1,
            live_bytes: 10,
            data_bytes: 100,
            behind_node_ids: behind.to_vec(),
            ..<_>::default()
        }
    }

    #[test]
    fn reports_of_leaders_give_a_figure_only_if_they_cover_every_range() {
        let size = |second: Option<v1::ReplicaStatus>| {
            let replicas = [leading(1, true, &[3])].into_iter().chain(second).collect();
            let status = v1::StatusResponse { replicas, ..<_>::default() };
            reported(&[&range(1, 3), &range(2, 3)], &Statuses::from([(NodeId(1), Ok(status))]))
        };
        let whole = Size { live_keys: Some(2), live_bytes: Some(20), data_bytes: Some(200) };
        assert_eq!(size(Some(leading(2, true, &[]))), whole);
        let uncounted = Size { data_bytes: Some(200), ..Size::default() };
        assert_eq!(size(Some(leading(2, false, &[]))), uncounted);
        assert_eq!(size(None), Size::default());
        assert_eq!(size(Some(leading(2, true, &[2, 3]))), Size::default(), "without a quorum");
    }
}
