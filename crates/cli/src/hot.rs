//! `holdfast cluster hot`: lists the keys that get the most requests, with advice for each.
//!
//! Each node reports request rates for its hottest keys and for their ranges (shards).

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::Result;
use futures_util::future::join_all;
use holdfast_admin as admin;
use holdfast_model::NodeId;
use holdfast_wire::v1::{HotKey, HotKeysResponse};
use serde_json::{Value, json};

use crate::args::{Cli, Output};
use crate::cluster::keyspace_of;
use crate::data::bytes_json;
use crate::exit::{Exit, unavailable};
use crate::output::{self, Table};

/// The response of each node.
type Responses = BTreeMap<NodeId, Result<HotKeysResponse>>;

/// Shows the `keys_max` hottest keys of the cluster, as its nodes report them within `limit`.
///
/// # Errors
/// No node responds, the caller lacks the permission, or the keyspace does not exist.
pub async fn run(cli: &Cli, keys_max: usize, limit: Duration) -> Result<Exit> {
    let map = admin::map(&cli.endpoints, limit).await?;
    let keyspace =
        if cli.is_keyspace_given { Some(keyspace_of(&map, &cli.keyspace)?) } else { None };
    let requests = map
        .nodes
        .values()
        .map(async |node| (node.id, admin::Member::of(&map, node).hot_keys(limit).await));
    let responses: Responses = join_all(requests).await.into_iter().collect();
    let failures = failures(&responses);
    if failures.len() == responses.len() {
        let mut errors = responses.into_values().filter_map(Result::err);
        if let Some(denied) = errors.find(|error| Exit::from(error) == Exit::Usage) {
            return Err(denied.context("cannot list hot keys, which requires `admin` on `*`"));
        }
        let reasons: Vec<_> = failures.into_values().collect();
        return Err(unavailable(format!("no node reported its hot keys: {}", reasons.join("; "))));
    }
    let found = HotKeys::of(&responses, keyspace.map(|keyspace| keyspace.name.as_str()), keys_max);
    match cli.output {
        Output::Json => output::line(&found.document(&failures).to_string())?,
        _ if found.keys.is_empty() => output::line("no hot keys")?,
        _ => output::emit(found.table().render().as_bytes())?,
    }
    for (node, reason) in &failures {
        output::note(&format!("requests to node {node} are not included: {reason}"));
    }
    for keyspace in &found.withheld {
        output::note(&format!("only administrators of keyspace {keyspace} can see its keys"));
    }
    Ok(Exit::Done)
}

/// Returns the nodes that did not respond, with their errors.
fn failures(responses: &Responses) -> BTreeMap<u64, String> {
    let failed =
        responses.iter().filter_map(|(node, response)| Some((node, response.as_ref().err()?)));
    failed.map(|(node, error)| (node.0, format!("{error:#}"))).collect()
}

/// The hot keys of the nodes that responded.
struct HotKeys {
    /// The hottest first.
    keys: Vec<HotKey>,
    /// Requests per second, by range.
    ranges: BTreeMap<u64, u64>,
    /// Keyspaces whose keys the caller must not see.
    withheld: BTreeSet<String>,
}

impl HotKeys {
    /// Sums the responses. Followers serve reads too, so several nodes may report the same key.
    fn of(responses: &Responses, keyspace: Option<&str>, keys_max: usize) -> Self {
        let is_shown = |name: &String| keyspace.is_none_or(|keyspace| name == keyspace);
        let mut keys: BTreeMap<(u64, u64), HotKey> = BTreeMap::new();
        let (mut ranges, mut withheld) = (BTreeMap::new(), BTreeSet::new());
        for response in responses.values().flatten() {
            for key in response.keys.iter().filter(|key| is_shown(&key.keyspace)) {
                let Some(sum) = keys.get_mut(&(key.range_id, key.key_hash)) else {
                    keys.insert((key.range_id, key.key_hash), key.clone());
                    continue;
                };
                sum.reads_per_s += key.reads_per_s;
                sum.linearizable_reads_per_s += key.linearizable_reads_per_s;
                sum.writes_per_s += key.writes_per_s;
                sum.increments_per_s += key.increments_per_s;
            }
            for range in &response.ranges {
                *ranges.entry(range.range_id).or_insert(0) += range.calls_per_s;
            }
            let names = response.withheld_keyspaces.iter().filter(|name| is_shown(name));
            withheld.extend(names.cloned());
        }
        let mut keys: Vec<HotKey> = keys.into_values().collect();
        keys.sort_by_key(|key| Reverse(request_rate(key)));
        keys.truncate(keys_max);
        Self { keys, ranges, withheld }
    }

    /// Returns a key's share of the requests to its range, in percent.
    fn share(&self, key: &HotKey) -> u64 {
        let all = self.ranges.get(&key.range_id).copied().unwrap_or(0).max(request_rate(key));
        (request_rate(key) * 100).checked_div(all).unwrap_or(0)
    }

    fn table(&self) -> Table {
        let heads = ["keyspace", "key", "reads/s", "writes/s", "share", "range", "what helps"];
        let mut table = Table::new(heads);
        for key in &self.keys {
            let mut name = output::readable(&key.key);
            if is_truncated(key) {
                name += &format!("… ({} bytes)", key.key_bytes);
            }
            table.row(vec![
                key.keyspace.clone(),
                name,
                key.reads_per_s.to_string(),
                key.writes_per_s.to_string(),
                format!("{} %", self.share(key)),
                key.range_id.to_string(),
                remedy(key).to_owned(),
            ]);
        }
        table
    }

    fn document(&self, failures: &BTreeMap<u64, String>) -> Value {
        let key = |key: &HotKey| {
            let mut object = serde_json::Map::new();
            object.insert("keyspace".into(), json!(key.keyspace));
            bytes_json(&mut object, "key", &key.key);
            object.insert("key_is_cut".into(), json!(is_truncated(key)));
            object.insert("reads_per_s".into(), json!(key.reads_per_s));
            object.insert("writes_per_s".into(), json!(key.writes_per_s));
            object.insert("share_percent".into(), json!(self.share(key)));
            object.insert("range".into(), json!(key.range_id));
            object.insert("what_helps".into(), json!(remedy(key)));
            Value::Object(object)
        };
        let keys: Value = self.keys.iter().map(key).collect();
        let failures =
            failures.iter().map(|(node, reason)| json!({"node": node, "reason": reason}));
        let failures: Value = failures.collect();
        json!({"keys": keys, "no_answer": failures, "withheld_keyspaces": self.withheld})
    }
}

fn request_rate(key: &HotKey) -> u64 {
    key.reads_per_s + key.writes_per_s
}

/// Whether the node has truncated the key.
fn is_truncated(key: &HotKey) -> bool {
    key.key_bytes as usize > key.key.len()
}

/// Returns advice for a hot key, depending on the kind of most of its requests.
fn remedy(key: &HotKey) -> &'static str {
    let is_majority = |part: u64| part * 2 > request_rate(key);
    if is_majority(key.linearizable_reads_per_s) {
        "lease or follower reads"
    } else if is_majority(key.increments_per_s) {
        "a counter in several keys"
    } else {
        "spread the data over several keys, or cache it"
    }
}

#[cfg(test)]
mod tests {
    use holdfast_wire::v1::RangeCalls;

    use super::*;

    fn key(name: &'static str, reads_per_s: u64, writes_per_s: u64) -> HotKey {
        HotKey {
            keyspace: "default".to_owned(),
            range_id: 4,
            key: name.into(),
            key_bytes: name.len() as u32,
            key_hash: name.bytes().map(u64::from).sum(),
            reads_per_s,
            writes_per_s,
            ..HotKey::default()
        }
    }

    fn response(
        node_id: u64,
        keys: Vec<HotKey>,
        calls_per_s: u64,
    ) -> (NodeId, Result<HotKeysResponse>) {
        let ranges = vec![RangeCalls { range_id: 4, calls_per_s, writes_per_s: 0 }];
        let response = HotKeysResponse { node_id, keys, ranges, ..<_>::default() };
        (NodeId(node_id), Ok(response))
    }

    #[test]
    fn the_calls_of_all_nodes_that_answer_are_added_up() {
        let down = (NodeId(3), Err(anyhow::anyhow!("Connection refused")));
        let first = response(1, vec![key("a", 300, 0), key("b", 0, 350)], 800);
        let responses = Responses::from([first, response(2, vec![key("a", 100, 0)], 200), down]);
        let found = HotKeys::of(&responses, None, 10);
        let shown: Vec<_> = found.keys.iter().map(|k| (&k.key[..], found.share(k))).collect();
        assert_eq!(shown, [(&b"a"[..], 40), (&b"b"[..], 35)]);
        assert_eq!(HotKeys::of(&responses, None, 1).keys.len(), 1);
        assert!(HotKeys::of(&responses, Some("orders"), 10).keys.is_empty());
        let failures = failures(&responses);
        assert_eq!(failures, BTreeMap::from([(3, "Connection refused".to_owned())]));
        let document = found.document(&failures);
        assert_eq!(document["no_answer"][0]["node"], 3, "{document}");
        assert_eq!(document["keys"][0]["reads_per_s"], 400, "{document}");
    }

    #[test]
    fn a_cut_key_says_how_long_it_is() {
        let long = HotKey { key_bytes: 4_000, ..key("long", 10, 0) };
        let responses = Responses::from([response(1, vec![long], 10)]);
        let found = HotKeys::of(&responses, None, 10);
        let table = found.table().render();
        assert!(table.contains("long… (4000 bytes)") && table.contains("100 %"), "{table}");
        assert_eq!(found.document(&BTreeMap::new())["keys"][0]["key_is_cut"], true);
    }

    #[test]
    fn the_remedy_fits_what_most_calls_do() {
        let read = key("k", 100, 10);
        let strongest = HotKey { linearizable_reads_per_s: 90, ..read.clone() };
        let counter = HotKey { increments_per_s: 80, ..key("k", 10, 100) };
        assert_eq!(remedy(&strongest), "lease or follower reads");
        assert_eq!(remedy(&counter), "a counter in several keys");
        for other in [read, key("k", 10, 100), HotKey::default()] {
            assert_eq!(remedy(&other), "spread the data over several keys, or cache it");
        }
    }
}
