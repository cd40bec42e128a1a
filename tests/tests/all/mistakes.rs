//! Recovery from mistakes on the command line: `undelete` and `keyspace replace`.
//!
//! One node serves each test. The notes of `del --prefix` are kept per cluster.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use holdfast_client::{Client, Error};
use holdfast_tests::{Cli, Finished, Options, eventually, scenario};
use holdfast_wire::v1::ForgetScheduleRequest;
use serde_json::{Value, json};

/// Longest wait on a busy machine.
const PATIENCE: Duration = Duration::from_secs(30);

/// The command line, with a directory of its own for notes.
struct Shell<'a> {
    cli: Cli,
    state: &'a Path,
}

impl Shell<'_> {
    fn run(&self, line: &str, code: i32) -> Result<Finished> {
        let mut command = self.cli.command(["--timeout", "30s"].into_iter().chain(line.split(' ')));
        command.env("XDG_STATE_HOME", self.state);
        holdfast_tests::Running::start(command, b"")?.finish()?.expect_code(code)
    }

    fn json(&self, line: &str) -> Result<Value> {
        Ok(serde_json::from_slice(&self.run(&format!("-o json {line}"), 0)?.stdout)?)
    }

    /// Runs `undelete`, and returns the numbers of restored, kept and left-out keys.
    fn undelete(&self, options: &str) -> Result<Value> {
        let result = self.json(format!("undelete --yes {options}").trim_end())?;
        Ok(json!([result["restored"], result["kept"], result["left_out"]]))
    }
}

async fn fill(client: &Client, prefix: &str, keys: usize) -> Result<()> {
    let batch = (0..keys).fold(client.batch(), |batch, number| {
        batch.put(format!("{prefix}{number:04}"), format!("value {number}"))
    });
    batch.await?.into_iter().try_for_each(|result| result.map(drop))?;
    Ok(())
}

async fn count(client: &Client, prefix: &'static str) -> Result<usize> {
    Ok(client.scan(prefix).collect().await?.len())
}

#[test]
fn undelete_undoes_exactly_the_last_prefix_deletion() {
    // With eight ranges, a deletion has several revisions.
    scenario(Options::single().splits(holdfast_client::Splits::Never), async |cluster| {
        let state = cluster.folder().join("state");
        let shell = Shell { cli: cluster.cli(), state: &state };
        let client = cluster.client().await?.with_deadline(PATIENCE)?;
        ensure!(shell.run("undelete --yes", 2)?.stderr.contains("--since"));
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
        let deleted = shell.run("del --prefix cfg/", 0)?;
        ensure!(deleted.text() == "deleted 1502\n" && deleted.stderr.is_empty(), "{deleted:?}");
        // Neither a deletion of nothing nor later writes change what is undone.
        shell.run("del --prefix other/", 0)?;
        client.put("cfg/0002", "newer").await?;
        client.put("cfg/later", "x").await?;
        client.delete("cfg/later").await?;
        leases.pop().context("two")?.revoke().await?;

        ensure!(shell.run("undelete", 2)?.stderr.contains("--yes"));
        ensure!(shell.json("undelete --dry-run")?["keys"] == 1_502);
        ensure!(count(&client, "cfg/").await? == 1);
        ensure!(shell.undelete("")? == json!([1_500, 1, 1]));
        ensure!(shell.undelete("")?[0] == 0 && count(&client, "cfg/").await? == 1_501);
        let entry = async |key| client.get(key).await?.context("restored");
        ensure!(entry("cfg/0002").await?.value == "newer");
        ensure!(entry("cfg/1499").await?.value == "value 1499");
        ensure!(entry("cfg/leased").await?.lease == Some(leases[0].id()));
        let shifted = entry("cfg/long").await?.expires_at_ms.zip(expires).context("has a TTL")?;
        ensure!(shifted.0.abs_diff(shifted.1) < 30_000, "{shifted:?}");

        // The deletions of single keys, which no note has.
        let plan = shell.json("undelete --prefix cfg/later --since 10m --dry-run")?;
        let (range, revision) = (&plan["deletions"][0]["range"], &plan["deletions"][0]["revision"]);
        ensure!(shell.undelete(&format!("--prefix cfg/ --revision {range}:{revision}"))?[0] == 1);
        ensure!(shell.undelete("--prefix cfg/000 --since 10m")? == json!([1, 9, 0]));
        shell.run("undelete --prefix none/ --since 10m --yes", 1)?;

        // A process that is killed leaves the note that it wrote before its first step.
        shell.run("del --prefix cfg/1", 0)?;
        let note = std::fs::read_dir(state.join("holdfast"))?.next().context("a note")??.path();
        let mut content: Value = serde_json::from_slice(&std::fs::read(&note)?)?;
        (content["is_exact"], content["revisions"]) = (false.into(), json!({}));
        std::fs::write(note, content.to_string())?;
        ensure!(shell.undelete("")? == json!([500, 0, 0]));
        Ok(())
    });
}

#[test]
fn undelete_refuses_a_partial_history_and_reads_a_backup_instead() {
    scenario(Options::single(), async |cluster| {
        let (state, store) = (cluster.folder().join("state"), cluster.folder().join("store"));
        let shell = Shell { cli: cluster.cli(), state: &state };
        let etcd = cluster.client().await?.with_deadline(PATIENCE)?.keyspace("etcd");
        fill(&etcd, "a/", 20).await?;
        shell.run("--keyspace etcd del --all", 0)?;
        let plan = shell.json("--keyspace etcd undelete --prefix a/ --since 1h --dry-run")?;
        ensure!(plan["deletions"][0]["revision"] == 22, "{plan}");
        ensure!(shell.undelete("")? == json!([20, 0, 0]));
        ensure!(
            shell.undelete("--keyspace etcd --prefix a/001 --revision 22")? == json!([0, 10, 0])
        );

        shell.run("keyspace create brief --ranges 2 --history 2", 0)?;
        let client = etcd.keyspace("brief");
        fill(&client, "b/", 50).await?;
        shell.run(&format!("backup create {}", store.display()), 0)?;
        // The marks of a backup would retain the history.
        for schedule in client.backups().list_schedules().await?.schedules {
            client.backups().forget_schedule(ForgetScheduleRequest { name: schedule.name }).await?;
        }
        shell.run("--keyspace brief del --prefix b/", 0)?;
        // Only one of the two ranges loses its history.
        eventually(PATIENCE, async || {
            client.put("busy", "x").await?;
            shell.run("undelete --dry-run", 2).map(drop)
        })
        .await?;
        let refusal = shell.run("undelete --yes", 2)?;
        ensure!(refusal.stderr.contains("--from STORE"), "{refusal:?}");
        ensure!(count(&client, "b/").await? == 0);
        client.put("b/0007", "newer").await?;
        ensure!(shell.undelete(&format!("--from {}", store.display()))? == json!([49, 1, 0]));
        Ok(())
    });
}

#[test]
fn clients_continue_after_a_replacement_and_count_no_increment_twice() {
    scenario(Options::single(), async |cluster| {
        let state = cluster.folder().join("state");
        let shell = Shell { cli: cluster.cli(), state: &state };
        shell.run("keyspace create shop --ranges 2", 0)?;
        shell.run("keyspace create copy --ranges 4", 0)?;
        let client = cluster.client().await?.with_deadline(PATIENCE)?.keyspace("shop");
        client.keyspace("copy").put("origin", "copy").await?;
        let mut watch = client.watch_prefix("quiet/").start().await?;
        ensure!(shell.run("keyspace replace shop --with copy", 2)?.stderr.contains("--yes"));
        ensure!(shell.json("keyspace replace shop --with copy --dry-run")?["replaced"] == "copy");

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
            let running = shell.cli.start("keyspace replace shop --with copy --yes".split(' '));
            let finished = tokio::task::spawn_blocking(|| running?.finish()).await;
            is_done.store(true, Ordering::Relaxed);
            finished??.expect_code(0)
        };
        let (acknowledged, _) = tokio::try_join!(increments, replace)?;
        ensure!(matches!(watch.next().await, Err(Error::Compacted { .. })));
        ensure!(client.get("origin").await?.is_some());
        ensure!(shell.run("keyspace list", 0)?.text().contains("suspended"));
        let in_new = client.increment("n", 0).await?.value;
        shell.run("keyspace replace shop --with copy --yes", 0)?;
        let in_old = client.increment("n", 0).await?.value;
        ensure!(in_old + in_new == acknowledged, "{in_old} + {in_new} of {acknowledged}");
        ensure!(shell.json("keyspace show copy")?["suspended"] == true);
        shell.run("keyspace drop copy --yes", 0).map(drop)
    });
}
