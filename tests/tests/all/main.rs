//! Tests of real processes, sockets and disks. Each states a fact about Holdfast in use.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

// The same authority as in the tests of the crate that encrypts.
#[allow(clippy::unwrap_used)]
#[path = "../../../crates/runtime/tests/all/authority.rs"]
mod authority;
mod bad_input;
mod borders;
mod clocks;
mod command_line;
mod configuration;
mod console;
mod crashes;
mod cut_off;
mod damage;
mod disk;
mod dropping;
mod elections;
mod encryption;
mod etcd;
mod examples;
mod founding;
mod hot_keys;
mod http;
mod journal;
mod json;
mod keys;
mod late_maps;
mod local;
mod locks;
mod logs;
mod metrics;
mod minority;
mod one_way;
mod overheard;
mod panics;
mod pauses;
mod released;
mod released_fcd813d4;
mod removals;
mod rest;
mod restarts;
mod roles;
mod semaphores;
mod snapshots;
mod spread;
mod surfaces;
mod torture;
mod transfers;
mod ttl;
mod turnover;
mod watches;
mod workloads;

use holdfast_client::Client;

/// Returns one key for every range of the default keyspace, all beginning with `prefix`.
fn key_in_each_range(client: &Client, prefix: &str) -> anyhow::Result<Vec<String>> {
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
