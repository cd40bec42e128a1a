//! Code that the test programs `all` and `long` share.

pub mod etcd;
pub mod sample;
pub mod surface;

use holdfast_client::Client;

/// Returns one key for every range of the default keyspace, all beginning with `prefix`.
pub fn key_in_each_range(client: &Client, prefix: &str) -> anyhow::Result<Vec<String>> {
    let map = client.map();
    let count = map.ranges_of("")?.len();
    let mut keys = std::collections::BTreeMap::new();
    for n in 0..10_000 {
        let key = format!("{prefix}{n}");
        let range = map.lookup("", holdfast_model::position(key.as_bytes()))?.id;
        keys.entry(range).or_insert(key);
        if keys.len() == count {
            return Ok(keys.into_values().collect());
        }
    }
    anyhow::bail!("10,000 keys reach {} of {count} ranges", keys.len())
}
