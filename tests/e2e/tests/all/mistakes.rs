//! Recovery from mistakes on the command line: `undelete` and `keyspace replace`.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use holdfast_client::{Client, Error};
use holdfast_e2e::{Cli, Options, scenario, until};
use holdfast_wire::v1::ForgetScheduleRequest;
use serde_json::{Value, json};

use crate::support::put_batch;

/// Runs `undelete`, and returns the numbers of restored, kept and left-out keys.
fn undelete(cli: &Cli, options: &str) -> Result<Value> {
    let result = cli.json(&format!("undelete --yes {options}"))?;
    Ok(json!([result["restored"], result["kept"], result["left_out"]]))
}

async fn fill(client: &Client, prefix: &str, keys: usize) -> Result<()> {
    put_batch(client, (0..keys).map(|n| (format!("{prefix}{n:04}"), format!("value {n}")))).await
}

async fn count(client: &Client, prefix: &'static str) -> Result<usize> {
    Ok(client.scan(prefix).collect().await?.len())
}

#[test]
fn undelete_undoes_exactly_the_last_prefix_deletion() {
    // With eight ranges, a deletion has several revisions.
    scenario(Options::single().splits(holdfast_client::Splits::Never), async |cluster| {
        let cli = cluster.cli();
        let client = cluster.client().await?;
        ensure!(cli.exits("undelete --yes", 2)?.stderr.contains("--since"));
        fill(&client, "cfg/", 1_500).await?;
        client.delete("cfg/0001").await?;
        client.put("cfg/long", "x").ttl(Duration::from_secs(600)).await?;
        let expires = client.get("cfg/long").await?.context("exists")?.expires_at_ms;
        let mut leases = Vec::new();
        for key in ["cfg/leased", "cfg/revoked"] {
            let lease = client.grant_lease(key, Duration::from_secs(600)).await?;
            client.put(key, "x").lease(lease.id()).await?;
            leases.push(lease);
        }
        let deleted = cli.ok("del --prefix cfg/")?;
        ensure!(deleted.text() == "deleted 1502\n" && deleted.stderr.is_empty(), "{deleted:?}");
        // Neither a deletion of nothing nor later writes change what is undone.
        cli.ok("del --prefix other/")?;
        client.put("cfg/0002", "newer").await?;
        client.put("cfg/later", "x").await?;
        client.delete("cfg/later").await?;
        leases.pop().context("two")?.revoke().await?;

        ensure!(cli.exits("undelete", 2)?.stderr.contains("--yes"));
        ensure!(cli.json("undelete --dry-run")?["keys"] == 1_502);
        ensure!(count(&client, "cfg/").await? == 1);
        ensure!(undelete(&cli, "")? == json!([1_500, 1, 1]));
        ensure!(undelete(&cli, "")?[0] == 0 && count(&client, "cfg/").await? == 1_501);
        let entry = async |key| client.get(key).await?.context("restored");
        ensure!(entry("cfg/0002").await?.value == "newer");
        ensure!(entry("cfg/1499").await?.value == "value 1499");
        ensure!(entry("cfg/leased").await?.lease == Some(leases[0].id()));
        let shifted = entry("cfg/long").await?.expires_at_ms.zip(expires).context("has a TTL")?;
        ensure!(shifted.0.abs_diff(shifted.1) < 30_000, "{shifted:?}");

        // The deletions of single keys, which no note has.
        let plan = cli.json("undelete --prefix cfg/later --since 10m --dry-run")?;
        let (range, revision) = (&plan["deletions"][0]["range"], &plan["deletions"][0]["revision"]);
        ensure!(undelete(&cli, &format!("--prefix cfg/ --revision {range}:{revision}"))?[0] == 1);
        ensure!(undelete(&cli, "--prefix cfg/000 --since 10m")? == json!([1, 9, 0]));
        cli.exits("undelete --prefix none/ --since 10m --yes", 1)?;

        // A process that is killed leaves the note that it wrote before its first step.
        cli.ok("del --prefix cfg/1")?;
        let note = std::fs::read_dir(cluster.folder().join("state/holdfast"))?
            .next()
            .context("a note")??
            .path();
        let mut content: Value = serde_json::from_slice(&std::fs::read(&note)?)?;
        (content["is_exact"], content["revisions"]) = (false.into(), json!({}));
        std::fs::write(note, content.to_string())?;
        ensure!(undelete(&cli, "")? == json!([500, 0, 0]));
        Ok(())
    });
}

#[test]
fn undelete_refuses_a_partial_history_and_reads_a_backup_instead() {
    scenario(Options::single(), async |cluster| {
        let store = cluster.folder().join("store");
        let cli = cluster.cli();
        let etcd = cluster.client().await?.keyspace("etcd");
        fill(&etcd, "a/", 20).await?;
        cli.ok("--keyspace etcd del --all")?;
        let plan = cli.json("--keyspace etcd undelete --prefix a/ --since 1h --dry-run")?;
        ensure!(plan["deletions"][0]["revision"] == 22, "{plan}");
        ensure!(undelete(&cli, "")? == json!([20, 0, 0]));
        ensure!(
            undelete(&cli, "--keyspace etcd --prefix a/001 --revision 22")? == json!([0, 10, 0])
        );

        cli.ok("keyspace create brief --ranges 2 --history 2")?;
        let client = etcd.keyspace("brief");
        fill(&client, "b/", 50).await?;
        cli.ok(&format!("backup create {}", store.display()))?;
        // The marks of a backup would retain the history.
        for schedule in client.backups().list_schedules().await?.schedules {
            client.backups().forget_schedule(ForgetScheduleRequest { name: schedule.name }).await?;
        }
        cli.ok("--keyspace brief del --prefix b/")?;
        // Only one of the two ranges loses its history.
        until(async || {
            client.put("busy", "x").await?;
            cli.exits("undelete --dry-run", 2).map(drop)
        })
        .await?;
        cli.reports("undelete --yes", 2, "--from STORE")?;
        ensure!(count(&client, "b/").await? == 0);
        client.put("b/0007", "newer").await?;
        ensure!(undelete(&cli, &format!("--from {}", store.display()))? == json!([49, 1, 0]));
        Ok(())
    });
}

#[test]
fn clients_continue_after_a_replacement_and_count_no_increment_twice() {
    scenario(Options::single(), async |cluster| {
        let cli = cluster.cli();
        cli.ok("keyspace create shop --ranges 2")?;
        cli.ok("keyspace create copy --ranges 4")?;
        let client = cluster.client().await?.keyspace("shop");
        client.keyspace("copy").put("origin", "copy").await?;
        let mut watch = client.watch_prefix("quiet/").start().await?;
        ensure!(cli.exits("keyspace replace shop --with copy", 2)?.stderr.contains("--yes"));
        ensure!(cli.json("keyspace replace shop --with copy --dry-run")?["replaced"] == "copy");

        let is_done = AtomicBool::new(false);
        let increments = async {
            let (mut acknowledged, mut revision) = (0, 0);
            while !is_done.load(Ordering::Relaxed) {
                let answer = client.increment("n", 1).await?;
                ensure!(answer.revision.0 > revision, "revisions only grow");
                (acknowledged, revision) = (acknowledged + 1, answer.revision.0);
            }
            Ok(acknowledged)
        };
        let replace = async {
            let replaced = cli.json_async("keyspace replace shop --with copy --yes").await;
            is_done.store(true, Ordering::Relaxed);
            replaced
        };
        let (acknowledged, _) = tokio::try_join!(increments, replace)?;
        ensure!(matches!(watch.next().await, Err(Error::Compacted { .. })));
        ensure!(client.get("origin").await?.is_some());
        ensure!(cli.ok("keyspace list")?.text().contains("suspended"));
        let in_new = client.increment("n", 0).await?.value;
        cli.ok("keyspace replace shop --with copy --yes")?;
        let in_old = client.increment("n", 0).await?.value;
        ensure!(in_old + in_new == acknowledged, "{in_old} + {in_new} of {acknowledged}");
        ensure!(cli.json("keyspace show copy")?["suspended"] == true);
        cli.ok("keyspace drop copy --yes").map(drop)
    });
}
