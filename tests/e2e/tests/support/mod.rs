//! Code that the tests of `make test` share with those in `tests/tests/long`.

pub mod etcd;
pub mod sample;
pub mod surface;

use std::process::Command;

use anyhow::{Result, ensure};
use holdfast_client::Client;
use holdfast_e2e::{Cluster, Finished, Running, binary, ensure_eventually, until};

/// Writes all `pairs` in one batch, of which every item must succeed.
pub async fn put_batch<V: Into<bytes::Bytes>>(
    client: &Client,
    pairs: impl Iterator<Item = (String, V)>,
) -> Result<()> {
    let batch = pairs.fold(client.batch(), |batch, (key, value)| batch.put(key, value.into()));
    Ok(batch.await?.into_iter().try_for_each(|result| result.map(drop))?)
}

/// Starts `holdfast LINE` with a command that prints its fencing token, and exits with code 7 once
/// the file `release` is in the cluster's folder. Returns when the command runs.
pub async fn hold(cluster: &Cluster, line: &str) -> Result<Running> {
    // The folder is deleted after the test.
    let script = r#"echo $HOLDFAST_FENCING_TOKEN
        while [ -d "$PWD" ] && [ ! -e release ]; do sleep 0.1; done; exit 7"#;
    // After a stall, a lock with a short TTL is lost before the command starts.
    until(async || {
        let mut holder = cluster.cli().start(line.split(' ').chain(["--", "sh", "-c", script]))?;
        ensure_eventually!(holder.has_printed("\n") || !holder.is_running());
        ensure!(holder.is_running(), "{:?}", holder.finish()?);
        Ok(holder)
    })
    .await
}

/// Whether `output` is what a page has `shown`, where `…` matches any text.
pub fn is_as_shown(shown: &str, output: &str) -> bool {
    let (shown, output) = (shown.trim_end(), output.trim_end());
    let Some((first, others)) = shown.split_once('…') else { return shown == output };
    let (middle, last) = others.rsplit_once('…').unwrap_or(("", others));
    let Some(rest) = output.strip_prefix(first) else { return false };
    let rest = middle.split('…').try_fold(rest, |rest, part| Some(rest.split_once(part)?.1));
    rest.is_some_and(|rest| rest.ends_with(last))
}

/// Runs `holdfastd` with `arguments` until it exits.
pub fn server(arguments: &[&str]) -> Result<Finished> {
    let mut command = Command::new(binary("holdfastd"));
    command.args(arguments);
    Running::start(command, b"")?.finish()
}

/// Returns one key for every range of the default keyspace, all beginning with `prefix`.
pub fn key_in_each_range(client: &Client, prefix: &str) -> Result<Vec<String>> {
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
