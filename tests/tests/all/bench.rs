//! `holdfast bench` on a cluster that has users and their keys.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use holdfast_client::Client;
use holdfast_tests::{Cli, Options, eventually, scenario};

/// Longest time until a benchmark has written a key.
const PATIENCE: Duration = Duration::from_secs(30);
/// Keys of the user that look like those of a benchmark.
const OWN: &str = "bench-00000000000001=mine bench-cas-0000000000=mine bench-marks/1=mine";

fn stored(cli: &Cli) -> Result<String> {
    Ok(cli.run("scan")?.expect_code(0)?.text())
}

/// Waits until the keyspace differs from `before`.
async fn has_changed(cli: &Cli, before: &str) -> Result<()> {
    eventually(PATIENCE, async || {
        ensure!(cli.run("scan --limit 9")?.expect_code(0)?.text() != before);
        Ok(())
    })
    .await
}

/// Returns the arguments of the command that `message` recommends.
fn remedy(message: &str) -> Result<&str> {
    let (_, rest) = message.rsplit_once("run `holdfast ").context(message.to_owned())?;
    rest.split('`').next().context("the command ends")
}

#[test]
fn a_benchmark_leaves_the_keyspace_as_it_was() {
    scenario(Options::single(), async |cluster| {
        let cli = cluster.cli();
        cli.run(&format!("mset {OWN}"))?.expect_code(0)?;
        let before = stored(&cli)?;
        let start =
            |workload| cli.start(["bench", workload, "--clients=2", "--seconds=1", "--keys=50"]);
        for running in ["put", "get", "mixed", "cas"].map(start) {
            let finished = running?.finish()?.expect_code(0)?;
            ensure!(finished.stderr.contains("deleted the benchmark's"), "{finished:?}");
        }
        ensure!(stored(&cli)? == before);
        // The signal arrives during the measurement, and then while the keys are filled.
        for line in ["put --seconds 1h", "get --keys 100000000"] {
            let running = cli.start(format!("bench {line}").split(' '))?;
            has_changed(&cli, &before).await?;
            running.terminate()?;
            running.finish()?.expect_code(143)?;
            ensure!(stored(&cli)? == before, "{line}");
        }
        let kept = cli.run("bench get --clients 1 --seconds 1 --keys 5 --keep-keys")?;
        ensure!(stored(&cli)?.lines().count() == before.lines().count() + 5, "{kept:?}");
        cli.run(remedy(&kept.stderr)?)?.expect_code(0)?;
        ensure!(stored(&cli)? == before);
        // Such keys leave one character for the prefix, and the user has keys with each of them.
        let taken = ('0'..='9').chain('a'..='z').map(|id| format!("bench-{id}/mine=1"));
        cli.start(std::iter::once("mset".to_owned()).chain(taken))?.finish()?.expect_code(0)?;
        let before = stored(&cli)?;
        let refused = cli.run("bench put --key-bytes 16 --keys 100000000")?.expect_code(2)?;
        ensure!(refused.stderr.contains("--key-bytes") && stored(&cli)? == before, "{refused:?}");
        Ok(())
    });
}

#[test]
fn a_benchmark_that_fails_deletes_its_keys() {
    scenario(Options::single(), async |cluster| {
        let cli = cluster.cli();
        cli.run("keyspace create small --ranges 1 --quota-keys 20")?.expect_code(0)?;
        let failed = cli.run("--keyspace small bench get --keys 100000000")?;
        ensure!(failed.code != 0 && failed.stderr.contains("quota"), "{failed:?}");
        let left = cli.run("--keyspace small scan")?.expect_code(0)?;
        ensure!(left.stdout.is_empty(), "{left:?}");
        Ok(())
    });
}

#[test]
fn secrets_work_with_their_line_ends_and_a_benchmark_reports_the_keys_that_it_cannot_delete() {
    scenario(Options::single(), async |cluster| {
        let open = cluster.cli();
        open.run_with("auth user add root --password", b"secret\n")?.expect_code(0)?;
        open.run("auth enable")?.expect_code(0)?;
        let token = format!("{}\r\n", open.login("root", "secret\n")?);
        let client = Client::builder(cluster.endpoints()).token(&token).connect().await?;
        client.put("k", "v").send().await?;
        Client::builder(cluster.endpoints()).build()?.login("root", "secret\n").await?;
        let root = open.with_token(&token);
        let before = stored(&root)?;
        root.run("auth role add writer")?.expect_code(0)?;
        root.run("auth role grant writer read,write default --prefix bench-")?.expect_code(0)?;
        root.run("auth user add anna --role writer")?.expect_code(0)?;
        let anna = open.with_token(&root.run("auth key add anna")?.expect_code(0)?.text());
        let running = anna.start(["bench", "put", "--clients=1", "--seconds=1h"])?;
        has_changed(&root, &before).await?;
        root.run("auth user revoke anna writer")?.expect_code(0)?;
        running.terminate()?;
        let finished = running.finish()?.expect_code(143)?;
        ensure!(finished.stderr.contains("may remain in keyspace default"), "{finished:?}");
        root.run(remedy(&finished.stderr)?)?.expect_code(0)?;
        ensure!(stored(&root)? == before);
        Ok(())
    });
}
