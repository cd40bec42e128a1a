//! The memory settings of the nodes in `holdfast bench scale`, and the limit of resident memory
//! that follows from them.

use std::fmt;

/// Default size of the read cache.
const CACHE_BYTES: u64 = 256 << 20;
/// Memory for the filters and indexes of one key, and the minimum for all keys.
const INDEX_BYTES_PER_KEY: u64 = 4;
const INDEX_BYTES_MIN: u64 = 64 << 20;
/// The sizes that do not depend on the data.
const FIXED: [(&str, u64); 3] = [
    ("engine.memtable_budget_bytes", 128 << 20),
    ("journal.cache_bytes", 64 << 20),
    ("admission.node_bytes_max", 256 << 20),
];
/// A node may use this much more than the sum of its sizes, in percent.
const OVERHEAD_PERCENT: u64 = 20;

/// The sizes that depend on the data.
#[derive(Clone, Copy, Debug)]
pub struct Memory {
    cache_bytes: u64,
    index_bytes: u64,
}

impl Memory {
    /// Sizes that are too small for the filters and indexes of more than a few million keys.
    pub const LITTLE: Self = Self { cache_bytes: 64 << 20, index_bytes: 16 << 20 };

    /// Returns sizes with which the filters and indexes of `keys` keys fit.
    pub fn for_keys(keys: u64, cache_bytes: Option<u64>) -> Self {
        let index_bytes = (keys * INDEX_BYTES_PER_KEY).max(INDEX_BYTES_MIN);
        Self { cache_bytes: cache_bytes.unwrap_or(CACHE_BYTES), index_bytes }
    }

    /// Returns the `--set` arguments of a node.
    pub fn settings(self) -> Vec<String> {
        self.sizes().map(|(key, bytes)| format!("{key}={bytes}")).collect()
    }

    /// Returns the resident memory that a node must not exceed.
    pub fn budget_bytes(self) -> u64 {
        self.sizes().map(|(_, bytes)| bytes).sum::<u64>() * (100 + OVERHEAD_PERCENT) / 100
    }

    fn sizes(self) -> impl Iterator<Item = (&'static str, u64)> {
        [("engine.cache_bytes", self.cache_bytes), ("engine.index_bytes", self.index_bytes)]
            .into_iter()
            .chain(FIXED)
    }
}

impl fmt::Display for Memory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [cache, index, budget] =
            [self.cache_bytes, self.index_bytes, self.budget_bytes()].map(|bytes| bytes >> 20);
        write!(f, "cache {cache} MiB, indexes {index} MiB, memory budget {budget} MiB")
    }
}
