//! The JSON document of the console's page of hot keys: the most requested keys, with the rates of
//! all nodes added up. In each node's report, `calls` has the request rates of its keys and ranges
//! (shards).

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use holdfast_wire::v1::HotKey;
use serde::Serialize;

use super::Snapshot;
use super::nodes::NodeReports;

/// Maximum number of keys that are shown.
const KEYS_MAX: usize = 100;

/// The whole document.
#[derive(Debug, Serialize)]
pub(crate) struct HotKeys<'a> {
    keys: Vec<Key<'a>>,
    /// Keyspaces that show their keys to their administrators alone.
    withheld: BTreeSet<&'a str>,
    /// Nodes whose requests are missing from the sums.
    missing: Vec<u64>,
}

#[derive(Debug, Serialize)]
struct Key<'a> {
    keyspace: &'a str,
    /// The key, or its beginning, if it is UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Option<String>,
    /// Length of the whole key.
    key_bytes: u32,
    /// Whether only the beginning of the key is shown.
    is_cut: bool,
    range: u64,
    reads_per_s: u64,
    writes_per_s: u64,
    /// Its share of the requests to its range.
    share_percent: u64,
    /// The kind of most requests: linearizable, increments or other.
    mostly: &'static str,
}

/// The requests for a key, summed over all nodes, since followers serve reads too.
#[derive(Debug)]
struct Sum<'a> {
    key: &'a HotKey,
    reads: u64,
    linearizable: u64,
    writes: u64,
    increments: u64,
}

impl<'a> HotKeys<'a> {
    pub fn of(snapshot: &'a Snapshot) -> Self {
        Self::of_reports(&snapshot.reports)
    }

    fn of_reports(reports: &'a NodeReports) -> Self {
        let calls = || reports.values().flat_map(|report| &report.calls);
        let mut sums: BTreeMap<(u64, u64), Sum<'a>> = BTreeMap::new();
        for key in calls().flat_map(|calls| &calls.keys) {
            let none = Sum { key, reads: 0, linearizable: 0, writes: 0, increments: 0 };
            let sum = sums.entry((key.range_id, key.key_hash)).or_insert(none);
            sum.reads += key.reads_per_s;
            sum.linearizable += key.linearizable_reads_per_s;
            sum.writes += key.writes_per_s;
            sum.increments += key.increments_per_s;
        }
        let mut ranges: BTreeMap<u64, u64> = BTreeMap::new();
        for range in calls().flat_map(|calls| &calls.ranges) {
            *ranges.entry(range.range_id).or_default() += range.calls_per_s;
        }
        let mut sums: Vec<_> = sums.into_values().collect();
        sums.sort_by_key(|sum| Reverse(sum.reads + sum.writes));
        sums.truncate(KEYS_MAX);
        let all = |sum: &Sum<'_>| ranges.get(&sum.key.range_id).copied().unwrap_or(0);
        let withheld = calls().flat_map(|calls| &calls.withheld_keyspaces);
        let missing = reports.iter().filter(|(_, report)| report.calls.is_none());
        Self {
            keys: sums.iter().map(|sum| sum.describe(all(sum))).collect(),
            withheld: withheld.map(String::as_str).collect(),
            missing: missing.map(|(id, _)| id.0).collect(),
        }
    }
}

impl<'a> Sum<'a> {
    /// Describes the key, whose range gets `of_range` requests per second.
    fn describe(&self, of_range: u64) -> Key<'a> {
        let key = self.key;
        let calls = self.reads + self.writes;
        let is_cut = key.key_bytes as usize > key.key.len();
        let text = text_of(&key.key, is_cut);
        let is_most = |part: u64| part * 2 > calls;
        let mostly = if is_most(self.linearizable) {
            "linearizable"
        } else if is_most(self.increments) {
            "increments"
        } else {
            "other"
        };
        Key {
            keyspace: &key.keyspace,
            key: text,
            key_base64: text.is_none().then(|| STANDARD.encode(&key.key)),
            key_bytes: key.key_bytes,
            is_cut,
            range: key.range_id,
            reads_per_s: self.reads,
            writes_per_s: self.writes,
            share_percent: (calls * 100).checked_div(of_range.max(calls)).unwrap_or(0),
            mostly,
        }
    }
}

/// Returns a key as text, if it is UTF-8. If it was cut within a character, that one is left out.
fn text_of(key: &[u8], is_cut: bool) -> Option<&str> {
    let end = match std::str::from_utf8(key) {
        Ok(text) => return Some(text),
        Err(error) if is_cut && error.error_len().is_none() => error.valid_up_to(),
        Err(_) => return None,
    };
    std::str::from_utf8(key.get(..end)?).ok()
}

#[cfg(test)]
mod tests {
    use holdfast_model::NodeId;
    use holdfast_wire::v1::{HotKeysResponse, RangeCalls, StatusResponse};

    use super::super::nodes::NodeReport;
    use super::*;

    fn report(calls: Option<HotKeysResponse>) -> NodeReport {
        NodeReport {
            client_port_error: None,
            status: Ok(StatusResponse::default()),
            calls,
            moves: None,
        }
    }

    fn hot(key: &'static [u8], reads_per_s: u64, calls_per_s: u64) -> NodeReport {
        let key = HotKey {
            keyspace: "default".into(),
            range_id: 4,
            key: key.into(),
            key_bytes: 9,
            key_hash: key.iter().copied().map(u64::from).sum(),
            reads_per_s,
            ..HotKey::default()
        };
        let ranges = vec![RangeCalls { range_id: 4, calls_per_s, writes_per_s: 0 }];
        report(Some(HotKeysResponse { keys: vec![key], ranges, ..HotKeysResponse::default() }))
    }

    #[test]
    fn calls_on_a_key_are_added_up_over_all_nodes() {
        let nodes = [hot(b"a", 300, 700), hot(b"a", 100, 100), hot(b"\xff", 500, 200)];
        let reports: NodeReports =
            (1..).map(NodeId).zip(nodes.into_iter().chain([report(None)])).collect();
        let found = HotKeys::of_reports(&reports);
        assert_eq!(found.missing, [4]);
        let keys: Vec<_> =
            found.keys.iter().map(|k| (k.key, k.reads_per_s, k.share_percent)).collect();
        assert_eq!(keys, [(None, 500, 50), (Some("a"), 400, 40)]);
        assert_eq!(found.keys[0].key_base64.as_deref(), Some("/w=="));
        assert!(found.keys[1].is_cut);
    }

    #[test]
    fn a_key_that_was_cut_within_a_character_is_still_text() {
        assert_eq!(text_of("aé".as_bytes(), true), Some("aé"));
        assert_eq!(text_of(b"a\xc3", true), Some("a"));
        assert_eq!(text_of(b"a\xc3", false), None);
        assert_eq!(text_of(b"\xffa", true), None);
    }
}
