//! `holdfast cluster hot`: the keys that get the most calls, and what helps them.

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

/// The answers of all nodes, by node.
type Answers = BTreeMap<NodeId, Result<HotKeysResponse>>;

/// Shows the `most` hottest keys of the cluster, as its nodes report them within `limit`.
///
/// # Errors
/// No node answers; the caller lacks the permission; there is no such keyspace.
pub async fn run(cli: &Cli, most: usize, limit: Duration) -> Result<Exit> {
    let map = admin::map(&cli.endpoints, limit).await?;
    let keyspace = match cli.names_keyspace {
        true => Some(keyspace_of(&map, &cli.keyspace)?),
        false => None,
    };
    let asked = map
        .nodes
        .values()
        .map(async |node| (node.id, admin::Member::of(&map, node).hot_keys(limit).await));
    let answers: Answers = join_all(asked).await.into_iter().collect();
    let silent = silent(&answers);
    if silent.len() == answers.len() {
        let mut errors = answers.into_values().filter_map(Result::err);
        if let Some(denied) = errors.find(|error| Exit::from(error) == Exit::Usage) {
            return Err(denied.context("cannot list hot keys, which requires `admin` on `*`"));
        }
        let reasons: Vec<_> = silent.into_values().collect();
        return Err(unavailable(format!("no node reported its hot keys: {}", reasons.join("; "))));
    }
    let found = HotKeys::of(&answers, keyspace.map(|keyspace| keyspace.name.as_str()), most);
    match cli.output {
        Output::Json => output::line(&found.document(&silent).to_string())?,
        _ if found.keys.is_empty() => output::line("no hot keys")?,
        _ => output::emit(found.table().render().as_bytes())?,
    }
    for (node, reason) in &silent {
        output::note(&format!("requests to node {node} are not included: {reason}"));
    }
    for keyspace in &found.withheld {
        output::note(&format!("only administrators of keyspace {keyspace} can see its keys"));
    }
    Ok(Exit::Done)
}

/// Returns the nodes that do not answer, and why.
fn silent(answers: &Answers) -> BTreeMap<u64, String> {
    let failed = answers.iter().filter_map(|(node, answer)| Some((node, answer.as_ref().err()?)));
    failed.map(|(node, error)| (node.0, format!("{error:#}"))).collect()
}

/// The hot keys of the nodes that answered.
struct HotKeys {
    /// The hottest first.
    keys: Vec<HotKey>,
    /// Calls a second by range.
    ranges: BTreeMap<u64, u64>,
    /// Keyspaces whose keys the caller must not see.
    withheld: BTreeSet<String>,
}

impl HotKeys {
    /// Adds up the answers. Followers serve reads too, so several nodes may report the same key.
    fn of(answers: &Answers, keyspace: Option<&str>, most: usize) -> Self {
        let is_shown = |name: &String| keyspace.is_none_or(|keyspace| name == keyspace);
        let mut keys: BTreeMap<(u64, u64), HotKey> = BTreeMap::new();
        let (mut ranges, mut withheld) = (BTreeMap::new(), BTreeSet::new());
        for answer in answers.values().flatten() {
            for key in answer.keys.iter().filter(|key| is_shown(&key.keyspace)) {
                let Some(sum) = keys.get_mut(&(key.range_id, key.key_hash)) else {
                    keys.insert((key.range_id, key.key_hash), key.clone());
                    continue;
                };
                sum.reads_per_s += key.reads_per_s;
                sum.linearizable_reads_per_s += key.linearizable_reads_per_s;
                sum.writes_per_s += key.writes_per_s;
                sum.increments_per_s += key.increments_per_s;
            }
            for range in &answer.ranges {
                *ranges.entry(range.range_id).or_insert(0) += range.calls_per_s;
            }
            let names = answer.withheld_keyspaces.iter().filter(|name| is_shown(name));
            withheld.extend(names.cloned());
        }
        let mut keys: Vec<HotKey> = keys.into_values().collect();
        keys.sort_by_key(|key| Reverse(calls(key)));
        keys.truncate(most);
        Self { keys, ranges, withheld }
    }

    /// Returns the share of a key in the calls of its range, in percent.
    fn share(&self, key: &HotKey) -> u64 {
        let all = self.ranges.get(&key.range_id).copied().unwrap_or(0).max(calls(key));
        (calls(key) * 100).checked_div(all).unwrap_or(0)
    }

    fn table(&self) -> Table {
        let heads = ["keyspace", "key", "reads/s", "writes/s", "share", "range", "what helps"];
        let mut table = Table::new(heads);
        for key in &self.keys {
            let mut name = output::readable(&key.key);
            if is_cut(key) {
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

    fn document(&self, silent: &BTreeMap<u64, String>) -> Value {
        let key = |key: &HotKey| {
            let mut object = serde_json::Map::new();
            object.insert("keyspace".into(), json!(key.keyspace));
            bytes_json(&mut object, "key", &key.key);
            object.insert("key_is_cut".into(), json!(is_cut(key)));
            object.insert("reads_per_s".into(), json!(key.reads_per_s));
            object.insert("writes_per_s".into(), json!(key.writes_per_s));
            object.insert("share_percent".into(), json!(self.share(key)));
            object.insert("range".into(), json!(key.range_id));
            object.insert("what_helps".into(), json!(remedy(key)));
            Value::Object(object)
        };
        let keys: Value = self.keys.iter().map(key).collect();
        let silent = silent.iter().map(|(node, reason)| json!({"node": node, "reason": reason}));
        let silent: Value = silent.collect();
        json!({"keys": keys, "no_answer": silent, "withheld_keyspaces": self.withheld})
    }
}

fn calls(key: &HotKey) -> u64 {
    key.reads_per_s + key.writes_per_s
}

/// Whether the node has left out the end of a key.
fn is_cut(key: &HotKey) -> bool {
    key.key_bytes as usize > key.key.len()
}

/// Returns what helps a key that gets most of its calls in one way.
fn remedy(key: &HotKey) -> &'static str {
    let is_most = |part: u64| part * 2 > calls(key);
    if is_most(key.linearizable_reads_per_s) {
        "lease or follower reads"
    } else if is_most(key.increments_per_s) {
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

    fn answer(
        node_id: u64,
        keys: Vec<HotKey>,
        calls_per_s: u64,
    ) -> (NodeId, Result<HotKeysResponse>) {
        let ranges = vec![RangeCalls { range_id: 4, calls_per_s, writes_per_s: 0 }];
        let answer = HotKeysResponse { node_id, keys, ranges, ..<_>::default() };
        (NodeId(node_id), Ok(answer))
    }

    #[test]
    fn the_calls_of_all_nodes_that_answer_are_added_up() {
        let down = (NodeId(3), Err(anyhow::anyhow!("Connection refused")));
        let first = answer(1, vec![key("a", 300, 0), key("b", 0, 350)], 800);
        let answers = Answers::from([first, answer(2, vec![key("a", 100, 0)], 200), down]);
        let found = HotKeys::of(&answers, None, 10);
        let shown: Vec<_> = found.keys.iter().map(|k| (&k.key[..], found.share(k))).collect();
        assert_eq!(shown, [(&b"a"[..], 40), (&b"b"[..], 35)]);
        assert_eq!(HotKeys::of(&answers, None, 1).keys.len(), 1);
        assert!(HotKeys::of(&answers, Some("orders"), 10).keys.is_empty());
        let silent = silent(&answers);
        assert_eq!(silent, BTreeMap::from([(3, "Connection refused".to_owned())]));
        let document = found.document(&silent);
        assert_eq!(document["no_answer"][0]["node"], 3, "{document}");
        assert_eq!(document["keys"][0]["reads_per_s"], 400, "{document}");
    }

    #[test]
    fn a_cut_key_says_how_long_it_is() {
        let long = HotKey { key_bytes: 4_000, ..key("long", 10, 0) };
        let answers = Answers::from([answer(1, vec![long], 10)]);
        let found = HotKeys::of(&answers, None, 10);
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
