//! Counts the served and the rejected operations of keyspaces that have a quota or a rate limit.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use holdfast_env::lock::Mutex;
use holdfast_model::ClusterMap;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;

use super::collect::MetricsWriter;

/// The counters. Clones share them.
#[derive(Clone, Debug, Default)]
pub(super) struct LimitCounters(Arc<Mutex<Counts>>);

#[derive(Debug, Default)]
struct Counts {
    /// Operations, and the bytes in them, by keyspace.
    served: BTreeMap<String, [u64; 2]>,
    /// Operations by keyspace and limit.
    refused: BTreeMap<(String, &'static str), u64>,
}

impl LimitCounters {
    /// Counts operations that were served.
    pub fn serve(&self, keyspace: &str, operations: u64, bytes: u64) {
        let mut counts = self.0.lock();
        if !counts.served.contains_key(keyspace) {
            counts.served.insert(keyspace.to_owned(), [0, 0]);
        }
        if let Some([all_operations, all_bytes]) = counts.served.get_mut(keyspace) {
            *all_operations += operations;
            *all_bytes += bytes;
        }
    }

    /// Removes the counts of the keyspaces that `map` lacks.
    pub fn retain(&self, map: &ClusterMap) {
        let mut counts = self.0.lock();
        counts.served.retain(|name, _| map.keyspaces.contains_key(name));
        counts.refused.retain(|(name, _), _| map.keyspaces.contains_key(name));
    }

    /// Counts an operation that was rejected because of `limit`.
    pub fn refuse(&self, keyspace: &str, limit: &'static str) {
        *self.0.lock().refused.entry((keyspace.to_owned(), limit)).or_default() += 1;
    }
}

impl Collector for LimitCounters {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        let mut page = MetricsWriter(encoder);
        let counts = self.0.lock();
        let served = || counts.served.iter().map(|(name, of)| ([("keyspace", name.as_str())], of));
        let help = "Operations served by this node in a keyspace with a rate limit";
        page.counters("keyspace_operations", help, served().map(|(l, of)| (l, of[0])))?;
        let help = "Key and value bytes transferred by this node in a keyspace with a rate limit";
        page.counters("keyspace_transferred_bytes", help, served().map(|(l, of)| (l, of[1])))?;
        let refused = counts.refused.iter().map(|((name, limit), count)| {
            ([("keyspace", name.as_str()), ("limit", *limit)], *count)
        });
        let help = "Operations rejected by this node because of a quota or rate limit";
        page.counters("keyspace_refused_operations", help, refused)
    }
}
