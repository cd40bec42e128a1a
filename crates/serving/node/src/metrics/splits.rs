//! The metrics of range splits, and of the file rewrites that follow them.
//!
//! A split divides a range (a shard) into two. It is *published* once the cluster map shows both
//! halves, and *void* if it was given up before it took effect.
//!
//! A split is *requested* by an operator, *planned* once it has begun, and *waiting* while it
//! cannot begin or continue.

use holdfast_cluster::SplitStats;

use super::collect::{EncodeResult, MetricsWriter};

/// Writes the splits that concern this node. `foreign_bytes` is the total size of the files that
/// its replicas must rewrite, because they contain keys of the other half of a split.
pub(super) fn encode(
    figures: SplitStats,
    foreign_bytes: u64,
    page: &mut MetricsWriter<'_>,
) -> EncodeResult {
    let SplitStats { requested, planned, waiting, published_total, void_total } = figures;
    let states = [("requested", requested), ("splitting", planned), ("waiting", waiting)];
    let states = states.map(|(state, count)| ([("state", state)], count));
    page.gauges("splits", "Splits that are requested, in progress or waiting", states)?;
    let results = [("published", published_total), ("void", void_total)];
    let results = results.map(|(result, count)| ([("result", result)], count));
    page.counters("finished_splits", "Splits that this node has published or found void", results)?;
    let help = "Size of the files that replicas have yet to rewrite after a split";
    page.gauge("foreign_bytes", help, foreign_bytes)
}
