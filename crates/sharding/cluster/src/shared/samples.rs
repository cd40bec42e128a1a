//! The latest samples of the keys of ranges that are led here, which show how evenly a split would
//! divide them.
//!
//! A sample reads from the disk, and a node's report must not wait for that. So samples are taken
//! in the background, and reports include the latest one.
//!
//! A range is a shard, and its *epoch* increases with each split. A node's *report* describes its
//! ranges to the planner of splits.

use std::collections::BTreeMap;

use holdfast_env::lock::Mutex;
use holdfast_model::{RangeEpoch, RangeId};

/// A range is sampled again once its size has changed by more than one part in this many.
const CHANGE_DIVISOR: u64 = 16;

/// The result of one sample, and the state of the range at that time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Sample {
    pub(crate) epoch: RangeEpoch,
    pub(crate) stored_bytes: u64,
    /// The evenness of a split, as the share of the keys in its smaller half, in thousandths. See
    /// [`holdfast_model::smaller_half_milli`].
    pub(crate) smaller_half_milli: u32,
}

/// The samples, by range.
#[derive(Debug, Default)]
pub(crate) struct Samples(Mutex<BTreeMap<RangeId, Sample>>);

impl Samples {
    /// Returns how evenly splits would divide the keys of a range, if it was sampled at `epoch`.
    pub(crate) fn smaller_half_milli(&self, range: RangeId, epoch: RangeEpoch) -> Option<u32> {
        let sample = self.0.lock().get(&range).copied();
        sample.filter(|sample| sample.epoch == epoch).map(|sample| sample.smaller_half_milli)
    }

    /// Whether the range has a sample from this epoch and about this size.
    pub(crate) fn is_current(&self, range: RangeId, epoch: RangeEpoch, stored_bytes: u64) -> bool {
        self.0.lock().get(&range).is_some_and(|sample| {
            let change = sample.stored_bytes.abs_diff(stored_bytes);
            sample.epoch == epoch && change <= sample.stored_bytes / CHANGE_DIVISOR
        })
    }

    /// Stores a sample in place of the previous one.
    pub(crate) fn put(&self, range: RangeId, sample: Sample) {
        self.0.lock().insert(range, sample);
    }

    /// Forgets the samples of all ranges that are not `is_wanted`.
    pub(crate) fn retain(&self, is_wanted: impl Fn(RangeId) -> bool) {
        self.0.lock().retain(|range, _| is_wanted(*range));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sample_lasts_until_its_range_splits_or_changes_its_size() {
        let (samples, range, epoch) = (Samples::default(), RangeId(4), RangeEpoch(1));
        samples.put(range, Sample { epoch, stored_bytes: 1_600, smaller_half_milli: 480 });
        let sizes = [1_499, 1_500, 1_700, 1_701].map(|size| samples.is_current(range, epoch, size));
        assert_eq!(sizes, [false, true, true, false]);
        assert!(!samples.is_current(range, RangeEpoch(2), 1_600));
        assert_eq!(samples.smaller_half_milli(range, epoch), Some(480));
        assert_eq!(samples.smaller_half_milli(range, RangeEpoch(2)), None);
    }
}
