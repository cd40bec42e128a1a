//! `holdfast bench` on a cluster that has users and their keys.

use anyhow::{Context, Result, ensure};
use holdfast_e2e::{Cli, Options, ensure_eventually, scenario};

/// Keys of the user that look like those of a benchmark.
const OWN: &str = "bench-00000000000001=mine bench-cas-0000000000=mine bench-marks/1=mine";

fn stored(cli: &Cli) -> Result<String> {
    Ok(cli.ok("scan")?.text())
}

/// Waits until the keyspace differs from `before`.
async fn has_changed(cli: &Cli, before: &str) -> Result<()> {
    ensure_eventually!(cli.ok("scan --limit 9")?.text() != before);
    Ok(())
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
        cli.ok(&format!("mset {OWN}"))?;
        let before = stored(&cli)?;
        let start =
            |workload| cli.start(["bench", workload, "--clients=2", "--seconds=1", "--keys=50"]);
        for running in ["put", "get", "mixed", "cas", "txn"].map(start) {
            let finished = running?.finish()?.expect_code(0)?;
            ensure!(finished.stderr.contains("deleted the benchmark's"), "{finished:?}");
        }
        ensure!(stored(&cli)? == before);
        cli.reports("bench txn-across", 2, "only one range")?;
        cli.ok("keyspace create wide --ranges 2")?;
        cli.exits("--keyspace wide bench txn-across --clients=2 --seconds=1 --keys=50", 0)?;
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
        let refused = cli.exits("bench put --key-bytes 16 --keys 100000000", 2)?;
        ensure!(refused.stderr.contains("--key-bytes") && stored(&cli)? == before, "{refused:?}");
        Ok(())
    });
}

#[test]
fn a_benchmark_that_fails_deletes_its_keys() {
    scenario(Options::single(), async |cluster| {
        let cli = cluster.cli();
        cli.ok("keyspace create small --ranges 1 --quota-keys 20")?;
        let failed = cli.run("--keyspace small bench get --keys 100000000")?;
        ensure!(failed.code != 0 && failed.stderr.contains("quota"), "{failed:?}");
        let left = cli.ok("--keyspace small scan")?;
        ensure!(left.stdout.is_empty(), "{left:?}");
        Ok(())
    });
}

#[test]
fn secrets_work_with_their_line_ends_and_a_benchmark_reports_the_keys_that_it_cannot_delete() {
    scenario(Options::single(), async |cluster| {
        let open = cluster.cli();
        open.run_with("auth user add root --password", b"secret\n")?.expect_code(0)?;
        open.ok("auth enable")?;
        let token = format!("{}\r\n", open.login("root", "secret\n")?);
        let client = cluster.client_at(1).token(&token).connect().await?;
        client.put("k", "v").send().await?;
        cluster.client_at(1).build()?.login("root", "secret\n").await?;
        let root = open.with_token(&token);
        let before = stored(&root)?;
        root.ok("auth role add writer")?;
        root.ok("auth role grant writer read,write default --prefix bench-")?;
        root.ok("auth user add anna --role writer")?;
        let anna = open.with_token(&root.ok("auth key add anna")?.text());
        let running = anna.start(["bench", "put", "--clients=1", "--seconds=1h"])?;
        has_changed(&root, &before).await?;
        root.ok("auth user revoke anna writer")?;
        running.terminate()?;
        let finished = running.finish()?.expect_code(143)?;
        ensure!(finished.stderr.contains("may remain in keyspace default"), "{finished:?}");
        root.run(remedy(&finished.stderr)?)?.expect_code(0)?;
        ensure!(stored(&root)? == before);
        Ok(())
    });
}
