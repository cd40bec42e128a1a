//! A round trip through a real S3 server. `make test-s3` provides the server.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::Bytes;
use holdfast_client::Client;
use holdfast_tests::{Cluster, Options, Running, Seaweed, scenario};

use crate::fixtures::incompressible;

/// Enough values for several objects. At [`SLOW`], reading them outlasts a restart of the store.
const VALUES: u64 = 480;
const VALUE_BYTES: usize = 128 << 10;
const SLOW: &str = "backup.bytes_per_second=1048576";

/// Starts `holdfast LINE` for the store, with static credentials.
fn start(cluster: &Cluster, store: &Seaweed, key: &Path, line: &str) -> Result<Running> {
    let mut command = cluster.cli().command(line.split(' '));
    for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("AWS_")) {
        command.env_remove(name);
    }
    command.env("AWS_ACCESS_KEY_ID", Seaweed::KEY_ID).env("AWS_SECRET_ACCESS_KEY", Seaweed::SECRET);
    command.env("NO_PROXY", "127.0.0.0/8");
    command.arg(format!("s3://{}/in/here", Seaweed::BUCKET)).arg("--backup-key").arg(key);
    command.args(["--store-endpoint", &store.url()]);
    Running::start(command, b"")
}

/// Returns all keys with their values and revisions.
async fn content(client: &Client) -> Result<Vec<(Bytes, Bytes, u64)>> {
    let entries = client.scan("").collect().await?.into_iter();
    Ok(entries.map(|entry| (entry.key, entry.value, entry.revision.0)).collect())
}

#[test]
fn a_backup_outlasts_a_restart_of_the_store_and_restores_into_a_new_cluster() -> Result<()> {
    let Some(mut store) = Seaweed::prepare()? else { return Ok(()) };
    let key = store.directory().join("backup.key");
    std::fs::write(&key, "5a".repeat(32))?;
    let mut saved = Vec::new();
    scenario(Options::nodes(3).set(SLOW), async |cluster| {
        store.start().await?;
        let client = cluster.client().await?;
        for number in 0..VALUES {
            client.put(format!("key/{number}"), incompressible(number, VALUE_BYTES)).await?;
        }
        let mut backup = start(cluster, &store, &key, "backup create")?;
        tokio::time::sleep(Duration::from_secs(2)).await;
        store.stop().await?;
        // Long enough for an object to be due.
        tokio::time::sleep(Duration::from_secs(25)).await;
        ensure!(backup.is_running(), "{:?}", backup.finish()?);
        store.start().await?;
        backup.finish()?.expect_code(0)?;

        client.delete_prefix("key/1").send().await?;
        client.put("key/2", "changed").send().await?;
        let increment = start(cluster, &store, &key, "backup create")?.finish()?.expect_code(0)?;
        ensure!(increment.text().contains("incremental"), "{increment:?}");
        saved = content(&client).await?;
        Ok(())
    });
    scenario(Options::single(), async |cluster| {
        let run = |line| start(cluster, &store, &key, line)?.finish()?.expect_code(0);
        run("backup verify")?;
        run("backup prune --keep 1s --yes")?;
        run("restore --yes")?;
        let restored = content(&cluster.client().await?).await?;
        ensure!(restored == saved, "{} keys differ from the {} saved", restored.len(), saved.len());
        Ok(())
    });
    Ok(())
}
