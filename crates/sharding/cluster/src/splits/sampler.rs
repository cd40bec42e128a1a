//! Samples the keys of the ranges led here that are large enough to split automatically.
//!
//! A sample estimates how a split would divide the keys. The node includes it in its report, so
//! that the planner can skip a split that would leave almost all keys in one half.
//!
//! A range is a shard, and `HostedReplica` is its replica on this node. The range's *epoch*
//! increases with each split, which outdates a sample.
//!
//! The *planner* decides which ranges split. The `registry` holds this node's replicas. This is a
//! background loop, and `Trigger::Round` runs its next step in the node's next pass over such
//! loops.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use holdfast_model::{ClusterMap, RangeEpoch, Splits};
use holdfast_placement::split::size_to_sample;
use holdfast_replica::HostedReplica;
use holdfast_runtime::Deadline;

use crate::control::{ControlLoop, Trigger};
use crate::shared::Context;
use crate::shared::samples::Sample;

/// Shortest pause between two polls of the sizes of the ranges.
const PAUSE: Duration = Duration::from_secs(1);

/// The loop that keeps the samples in this node's report current.
pub(crate) struct KeySampler {
    context: Arc<Context>,
    next_sample: Deadline,
}

impl KeySampler {
    pub(crate) fn new(context: &Arc<Context>) -> Self {
        Self { context: context.clone(), next_sample: Deadline::after(Duration::ZERO) }
    }

    async fn sample(&self) {
        let (hosted, map) = (self.context.registry.hosted(), self.context.map.load());
        let large =
            hosted.iter().filter_map(|(id, hosted)| Some((*id, (hosted, large(hosted, &map)?))));
        let large: BTreeMap<_, _> = large.collect();
        let samples = &self.context.reporter.samples;
        samples.retain(|range| large.contains_key(&range));
        for (range, (hosted, (epoch, stored_bytes))) in large {
            // The sample is the share of the smaller half in the keys, in thousandths.
            if !samples.is_current(range, epoch, stored_bytes)
                && let Some(smaller_half_milli) = hosted.parted_keys_milli().await
            {
                samples.put(range, Sample { epoch, stored_bytes, smaller_half_milli });
            }
        }
    }
}

impl ControlLoop for KeySampler {
    fn first_trigger(&self) -> Trigger {
        Trigger::Round
    }

    async fn step(&mut self) -> Trigger {
        if self.next_sample.has_passed() {
            self.sample().await;
            self.next_sample = Deadline::after(PAUSE);
        }
        Trigger::Round
    }
}

/// Returns the epoch and the size of a range that is led here and may be due for a split.
fn large(hosted: &HostedReplica, map: &ClusterMap) -> Option<(RangeEpoch, u64)> {
    let keyspace = map.keyspace_with_id(hosted.range.keyspace)?;
    if keyspace.splits != Splits::Auto || !hosted.leads() {
        return None;
    }
    let has_other_nodes = map.nodes.len() > map.ranges.get(&hosted.group.range)?.replicas.len();
    let (epoch, stored_bytes) = (hosted.range_config()?.epoch, hosted.stored_bytes());
    let is_large = stored_bytes > size_to_sample(keyspace.range_bytes, has_other_nodes);
    // Foreign bytes belong to the other half of an earlier split, and inflate the size.
    (is_large && hosted.foreign_bytes() == 0).then_some((epoch, stored_bytes))
}
