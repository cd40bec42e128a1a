//! One range is split into 1,024 under every workload of the torture.

use std::time::Duration;

use anyhow::Result;

use crate::cluster::{Cluster, Options};
use crate::figure::Figure;
use crate::torture::Growth;

/// Number of ranges at full scale, and at least.
const RANGES: u64 = 1_024;
const RANGES_MIN: u64 = 16;
/// Longest time until the map has all of them.
const TIME_MAX: Duration = Duration::from_secs(120);
/// Deadline of each request, as in the torture.
const DEADLINE: Duration = Duration::from_secs(10);

pub(crate) async fn trial(scale: u64) -> Result<Vec<Figure>> {
    let ranges = u32::try_from((RANGES * scale / 100).max(RANGES_MIN))?;
    let mut cluster = Cluster::start(&Options::nodes(3)).await?;
    let growth = Growth { seed: 1, ranges, deadline: DEADLINE, has_kill: false };
    let grown = growth.run(&mut cluster).await.inspect_err(|_| cluster.print_logs())?;
    let failed = Figure::zero("failed requests", grown.failed.len());
    Ok(vec![
        Figure::seconds(format!("time to split one range into {ranges}"), grown.took, TIME_MAX),
        Figure::count("operations", grown.operations),
        Figure { note: grown.failed.first().map(|first| format!("such as {first}")), ..failed },
    ])
}
