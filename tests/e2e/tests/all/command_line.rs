//! The command line program `holdfast`, used as in scripts.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use holdfast_e2e::{Finished, Options, Running, binary, in_some_round, scenario, until};
use serde_json::Value;

use crate::support::{hold, server};

#[test]
fn what_succeeds_ends_with_0_and_prints_the_answer() {
    scenario(Options::nodes(3), async |cluster| {
        let cli = cluster.cli();
        cli.ok("put cli/k v1")?;
        let got = cli.ok("get cli/k")?;
        ensure!(got.stdout == b"v1", "{got:?}");
        cli.ok("cas cli/k v1 v2")?;
        let raw = cli.ok("-o raw get cli/k")?;
        ensure!(raw.stdout == b"v2" && raw.stderr.is_empty(), "{raw:?}");
        let document = cli.json("get cli/k")?;
        ensure!(document["key"] == "cli/k" && document["value"] == "v2", "{document}");
        ensure!(document["version"] == 2 && document["revision"].is_u64(), "{document}");
        let sum = cli.ok("-o raw incr cli/n 40")?;
        ensure!(sum.stdout == b"40", "{sum:?}");
        let sum = cli.ok("incr cli/n -3")?;
        ensure!(sum.stdout == b"37\n", "{sum:?}");
        cli.ok("mset cli/m/a=1 cli/m/b=2=3 cli/m/c=")?;
        let pairs: Vec<_> = (0..1_001).map(|n| format!("cli/many/{n}=x")).collect();
        let many = cli.run(&format!("mset {}", pairs.join(" ")))?.expect_code(2)?;
        ensure!(many.stderr.contains("1001 keys exceeds the limit of 1000"), "{many:?}");
        cli.exits("get cli/many/0", 1)?;
        let keys = cli.ok("scan cli/m/ --keys-only")?;
        ensure!(keys.stdout == b"cli/m/a\ncli/m/b\ncli/m/c\n", "{keys:?}");
        let values = cli.ok("mget cli/m/b cli/m/a")?;
        ensure!(values.stdout == b"cli/m/b\t2=3\ncli/m/a\t1\n", "{values:?}");
        let deleted = cli.ok("-o json del --prefix cli/m/")?;
        ensure!(deleted.json()?["deleted"] == 3, "{deleted:?}");
        cli.ok("del cli/never-was")?;
        Ok(())
    });
}

#[test]
fn exact_bytes_go_in_by_standard_input_and_come_out_of_a_pipe() {
    scenario(Options::nodes(1), async |cluster| {
        let cli = cluster.cli();
        let bytes: Vec<u8> = (0..=255).chain([10, 0, 13, 10]).collect();
        cli.run_with("put cli/bytes -", &bytes)?.expect_code(0)?;
        for line in ["get cli/bytes", "-o raw get cli/bytes"] {
            let got = cli.ok(line)?;
            ensure!(got.stdout == bytes, "{line}: {} bytes came back changed", got.stdout.len());
        }
        let document = cli.json("get cli/bytes")?;
        ensure!(document["value_base64"].is_string(), "{document}");
        Ok(())
    });
}

#[test]
fn keys_of_any_bytes_are_read_and_deleted_as_a_scan_prints_them() {
    scenario(Options::nodes(1), async |cluster| {
        let (cli, client) = (cluster.cli(), cluster.client().await?);
        let keys = [&b"cli/any/lat\xe9"[..], b"cli/any/a\nb", b"cli/any/a\\nb"];
        for key in keys {
            client.put(key, key).await?;
        }
        let printed = cli.ok("scan --keys-only --escaped cli/any/")?.text();
        ensure!(printed.lines().count() == keys.len(), "{printed}");
        for command in ["get", "mget", "del"] {
            let missed = cli.start([command, "cli/any/lat\\xe9"])?.finish()?;
            ensure!(missed.stderr.contains("add --escaped"), "{command}: {missed:?}");
        }
        for key in printed.lines() {
            let value = cli.start(["get", "--escaped", key])?.finish()?.expect_code(0)?.stdout;
            ensure!(keys.contains(&&value[..]), "{key}: {value:?}");
            let line = cli.start(["mget", "--escaped", key])?.finish()?.expect_code(0)?.text();
            ensure!(line == format!("{key}\t{key}\n"), "{line}");
            cli.start(["del", "--escaped", key])?.finish()?.expect_code(0)?;
            ensure!(client.get(value).await?.is_none(), "{key} is still there");
        }
        Ok(())
    });
}

#[test]
fn when_the_answer_is_no_the_exit_code_is_1_and_standard_output_is_empty() {
    scenario(Options::nodes(1), async |cluster| {
        let cli = cluster.cli();
        cli.ok("put cli/no v2")?;
        let refused = cli.exits("cas cli/no v1 v3", 1)?;
        ensure!(refused.stdout.is_empty() && refused.stderr.contains("v2"), "{refused:?}");
        for line in [
            "get cli/missing",
            "-o raw get cli/missing",
            "put cli/no v3 --if-absent",
            "put cli/no v3 --if-revision 1",
            "put cli/missing v3 --if-value v2",
            "del cli/no --if-revision 1",
            "mget cli/missing",
        ] {
            let refused = cli.exits(line, 1)?;
            ensure!(refused.stdout.is_empty(), "{line}: {refused:?}");
        }
        let kept = cli.ok("-o raw get cli/no")?;
        ensure!(kept.stdout == b"v2", "{kept:?}");
        Ok(())
    });
}

#[test]
fn usage_and_refused_input_end_with_2() {
    scenario(Options::nodes(1), async |cluster| {
        let cli = cluster.cli();
        for line in [
            "put cli/only-a-key",
            "conjure",
            "get cli/k --read sometimes",
            "get cli/k --max-staleness 1s",
            "get cli/k --revision 1000000000",
            "lock cli/k --permits 0 -- true",
            "load no-such-file.tsv",
            "cluster transfer 1000000",
            "keyspace drop default --yes",
            "put cli/k v --ttl 2x",
            "put cli/k v --ttl 0s",
            "--keyspace no-such-keyspace put cli/k v",
            "--timeout 2h get cli/k",
            "keyspace create Capital",
            "keyspace create three --ranges 3",
        ] {
            let refused = cli.run(line)?;
            let words = refused.stderr.lines().count() > 0 && refused.stdout.is_empty();
            ensure!(refused.code == 2 && words, "{line}: {refused:?}");
        }
        let empty = Running::start(cli.command(["put", "", "v"]), b"")?.finish()?;
        ensure!(empty.code == 2, "an empty key: {empty:?}");
        cli.ok("put cli/word seven")?;
        cli.reports("incr cli/word", 2, "number")?;
        Ok(())
    });
}

#[test]
fn a_cluster_that_cannot_be_reached_ends_with_3_within_the_timeout() {
    scenario(Options::nodes(1).left_empty(), async |cluster| {
        for line in ["get k", "put k v", "scan"] {
            in_some_round("it exits before the default time limit", async |_| {
                let begun = Instant::now();
                cluster.cli().exits(&format!("--timeout 1s {line}"), 3)?;
                Ok(begun.elapsed() < Duration::from_secs(5))
            })
            .await?;
        }
        Ok(())
    });
}

#[test]
fn a_write_nobody_can_confirm_ends_with_4() {
    scenario(Options::nodes(3), async |cluster| {
        let client = cluster.client().await?;
        // A leader that has just lost its followers accepts a write but cannot commit it. If it
        // notices the loss first, it refuses the write without effect; then the test tries again.
        let mut refusal = String::new();
        for _ in 0..40 {
            let (leader, _) = cluster.leader_of(&client, "unknown").await?;
            // A leader that sleeps asks its followers before it accepts anything.
            client.put("unknown", "awake").await?;
            let others: Vec<usize> = (1..=3).filter(|i| *i != leader).collect();
            for i in &others {
                cluster.node(*i).pause()?;
            }
            // Without a session: opening one would fail too, and then the write would have no
            // effect.
            let put = cluster.cli_at(leader).run("--direct --timeout 1s put unknown v");
            for i in &others {
                cluster.node(*i).resume()?;
            }
            let put = put?;
            ensure!(put.code == 3 || put.code == 4, "{put:?}");
            cluster.healthy().await?;
            if put.code == 4 {
                ensure!(put.stderr.contains("unknown") && put.stdout.is_empty(), "{put:?}");
                return Ok(());
            }
            refusal = put.stderr;
        }
        anyhow::bail!("forty writes without followers were all refused, the last one so: {refusal}")
    });
}

#[test]
fn one_node_answers_itself_with_direct_and_prints_how_old_it_may_be() {
    scenario(Options::nodes(3), async |cluster| {
        let client = cluster.client().await?;
        client.put("cli/direct", "v").await?;
        for i in 1..=3 {
            let cli = cluster.cli_at(i);
            let got = cli.ok("--direct -o raw get cli/direct")?;
            ensure!(got.stdout == b"v", "node {i}: {got:?}");
            let got = cli.ok("--direct get cli/direct --read follower")?;
            ensure!(got.stderr.contains("ms old"), "node {i}: {got:?}");
            let document = cli.run("--direct -o json get cli/direct --read follower")?;
            ensure!(document.json()?["staleness_ms"].is_u64(), "node {i}: {document:?}");
            let lease = cli.ok("--direct -o raw get cli/direct --read lease")?;
            ensure!(lease.stdout == b"v", "node {i}: {lease:?}");
        }
        Ok(())
    });
}

#[test]
fn a_command_under_a_lock_gets_its_token_and_excludes_others() {
    scenario(Options::nodes(1), async |cluster| {
        let cli = cluster.cli();
        let holder = hold(cluster, "lock cli/lock --ttl 10m").await?;
        // A slow node leaves the outcome unknown, which has another exit code.
        until(async || {
            let second = cli.run("--timeout 500ms lock cli/lock -- echo in")?;
            assert!(second.stdout.is_empty(), "two ran at once: {second:?}");
            second.expect_code(1)
        })
        .await?;
        fs::write(cluster.folder().join("release"), "")?;
        let first = holder.finish()?.expect_code(7)?;
        let print = "echo $HOLDFAST_FENCING_TOKEN";
        let next = cli.start(["lock", "cli/lock", "--", "sh", "-c", print])?.finish()?;
        let next = next.expect_code(0)?;
        let token = |finished: &Finished| finished.text().trim().parse::<u64>();
        ensure!(token(&next)? > token(&first)?, "{next:?} after {first:?}");
        Ok(())
    });
}

#[test]
fn the_lock_of_a_killed_command_line_goes_to_the_next_after_its_ttl() {
    scenario(Options::nodes(1), async |cluster| {
        let client = cluster.client().await?;
        let token = until(async || {
            let mut holder = hold(cluster, "lock cli/dead --ttl 3s").await?;
            let state = client.lock("cli/dead").inspect().await?;
            holder.kill()?;
            state.held.then_some(state.fencing_token).context("it has expired already")
        })
        .await?;
        let next = client.lock("cli/dead").acquire().await?;
        ensure!(next.fencing_token() > token, "{} after {token}", next.fencing_token());
        Ok(())
    });
}

#[test]
fn a_transaction_script_runs_whole_or_says_why_not() {
    scenario(Options::nodes(1), async |cluster| {
        let cli = cluster.cli();
        let script = b"if {cli}/a missing\nthen\nput {cli}/a 1\nput {cli}/b 2\n";
        cli.run_with("txn", script)?.expect_code(0)?;
        cli.run_with("txn", script)?.expect_code(1)?;
        let wrong = cli.run_with("txn", b"put {cli}/a")?.expect_code(2)?;
        ensure!(wrong.stderr.contains("line 1"), "{wrong:?}");
        Ok(())
    });
}

#[test]
fn a_watch_prints_changes_as_they_happen_and_ends_after_its_limit() {
    scenario(Options::nodes(1), async |cluster| {
        let cli = cluster.cli();
        let put = cli.ok("-o json put cli/watch/a 1")?;
        let from = put.json()?["revision"].to_string();
        let arguments = ["-o", "json", "watch", "cli/watch/a", "--from", &from, "--limit", "3"];
        let watch = cli.start(arguments)?;
        cli.ok("put cli/watch/a 2")?;
        cli.ok("del cli/watch/a")?;
        let told = watch.finish()?.expect_code(0)?;
        let text = told.text();
        let events: Vec<Value> =
            text.lines().map(serde_json::from_str).collect::<Result<_, _>>()?;
        let kinds: Vec<_> = events.iter().map(|event| event["event"].clone()).collect();
        ensure!(kinds == ["put", "put", "delete"], "{text}");
        Ok(())
    });
}

#[test]
fn watch_exits_when_its_reader_does() {
    scenario(Options::nodes(1), async |cluster| {
        let cli = cluster.cli();
        cli.ok("put job/1 done")?;
        let mut shell = cli.parent("bash");
        let script = r#"set -o pipefail; "$0" watch job/ --from 1 | grep -m 1 done"#;
        shell.args(["-c", script]).arg(binary("holdfast"));
        let mut pipeline = Running::start(shell, b"")?;
        holdfast_e2e::ensure_eventually!(!pipeline.is_running(), "the watch does not exit");
        ensure!(pipeline.finish()?.expect_code(0)?.text() == "put\tjob/1\tdone\n");
        Ok(())
    });
}

#[test]
fn argument_that_only_begins_like_help_or_version_is_refused() {
    scenario(Options::nodes(1), async |cluster| {
        let cli = cluster.cli();
        cli.ok("put opts old")?;
        for line in [
            "cas opts old -hostname",
            "put opts -h=db1",
            "get -hx",
            "keyspace drop -history",
            "-Verbose del opts",
        ] {
            let refused = cli.exits(line, 2)?;
            ensure!(refused.text().is_empty() && refused.stderr.contains("'-- -"), "{refused:?}");
        }
        cli.start(["put", "opts", "-h db1 -p 5432"])?.finish()?.expect_code(2)?;
        let refused = cli.exits("-o json get -hx", 2)?;
        ensure!(serde_json::from_str::<Value>(&refused.stderr)?.is_object(), "{refused:?}");
        ensure!(cli.json("get opts")?["value"] == "old");

        cli.ok("cas opts old -- -hostname")?;
        ensure!(cli.json("get opts")?["value"] == "-hostname");
        for line in ["-h", "-V", "cas -h", "cas --help", "help cas", "put -h -- opts -hostname"] {
            ensure!(cli.ok(line)?.text().contains("holdfast"), "{line}");
        }
        Ok(())
    });
}

#[test]
fn server_refuses_an_argument_that_only_begins_like_help_or_version() -> Result<()> {
    server(&["--check-config", "-holdfast.toml"])?.expect_code(2)?;
    server(&["--check-config", "-Verbose"])?.expect_code(2)?;
    server(&["--probe", "-holdfast.toml"])?.expect_code(1)?;
    for flag in ["-h", "--help", "-V", "--version"] {
        ensure!(server(&[flag])?.expect_code(0)?.text().contains("holdfastd"), "{flag}");
    }
    Ok(())
}

#[test]
fn the_state_of_the_cluster_is_shown_for_people_and_for_programs() {
    scenario(Options::nodes(3), async |cluster| {
        let cli = cluster.cli();
        cli.ok("cluster wait --healthy")?;
        for line in ["cluster status", "cluster nodes", "cluster ranges", "keyspace list"] {
            // On a busy machine, a range can be without a leader for a moment.
            let shown = until(async || {
                let table = cli.ok(line)?;
                ensure!(table.text().lines().count() > 1, "{line}: {table:?}");
                let document = cli.ok(&format!("-o json {line}"))?;
                document.json().with_context(|| line.to_owned())
            });
            shown.await?;
        }
        let map = cli.ok("cluster map")?.json()?;
        ensure!(map.is_object(), "{map}");
        let version = cli.ok("version")?;
        ensure!(version.text().contains(env!("CARGO_PKG_VERSION")), "{version:?}");
        let script = cli.ok("completion bash")?;
        ensure!(script.text().contains("holdfast"), "no completion");
        Ok(())
    });
}

#[test]
fn a_keyspace_is_created_altered_listed_and_dropped() {
    scenario(Options::nodes(3), async |cluster| {
        let cli = cluster.cli();
        let create =
            "-o json keyspace create cli-space --ranges 2 --history 90s --compaction tiered";
        let created = cli.ok(create)?.json()?;
        ensure!(created["keyspace"] == "cli-space", "{created}");
        let history = || -> Result<Option<Value>> {
            let list = cli.json("keyspace list")?;
            let mut spaces = list.as_array().into_iter().flatten();
            Ok(spaces.find(|space| space["name"] == "cli-space").map(|s| s["history"].clone()))
        };
        ensure!(history()? == Some("90s".into()), "{:?}", history()?);
        let list = cli.json("keyspace list")?;
        let compaction = |name: &str| {
            let mut spaces = list.as_array().into_iter().flatten();
            spaces.find(|space| space["name"] == name).map(|s| s["compaction"].clone())
        };
        ensure!(compaction("cli-space") == Some("tiered".into()), "{list}");
        ensure!(compaction("default") == Some("leveled".into()), "{list}");
        cli.ok("keyspace alter cli-space --history latest")?;
        ensure!(history()? == Some("latest".into()), "{:?}", history()?);
        cli.ok("--keyspace cli-space put k v")?;
        cli.exits("keyspace create cli-space", 2)?;
        cli.exits("keyspace drop cli-space", 2)?;
        cli.ok("keyspace drop cli-space --yes")?;
        ensure!(history()?.is_none(), "it is still listed");
        cli.exits("--keyspace cli-space put k v", 2)?;
        Ok(())
    });
}

#[test]
fn limits_of_a_keyspace_are_set_shown_and_removed() {
    scenario(Options::nodes(3), async |cluster| {
        let cli = cluster.cli();
        cli.ok("keyspace create limited --ranges 1 --quota-keys 1000 --rate 500")?;
        let shown = || cli.json("keyspace show limited");
        let limits = |document: &Value| {
            ["quota_bytes", "quota_keys", "operations_per_second", "bytes_per_second"]
                .map(|name| document[name].as_u64())
        };
        let first = shown()?;
        ensure!(limits(&first) == [0, 1_000, 500, 0].map(Some), "{first}");
        let alter = "keyspace alter limited --quota 1GiB --rate 0 --rate-bytes 10MiB";
        cli.ok(alter)?;
        let second = shown()?;
        ensure!(limits(&second) == [1 << 30, 1_000, 0, 10 << 20].map(Some), "{second}");
        let list = cli.ok("keyspace list")?;
        ensure!(list.text().contains("1000 keys, 10MiB/s"), "{list:?}");
        cli.ok("--keyspace limited put k value")?;
        until(async || {
            let shown = shown()?;
            ensure!(shown["live_keys"] == 1 && shown["live_bytes"] == 23, "{shown}");
            Ok(())
        })
        .await?;
        cli.ok("keyspace drop limited --yes")?;
        Ok(())
    });
}

#[test]
fn a_leadership_goes_to_the_node_that_is_named() {
    scenario(Options::nodes(3), async |cluster| {
        let cli = cluster.cli();
        for node in [1, 2, 3, 1] {
            let line = format!("-o json cluster transfer 9 --to {node}");
            // On a busy machine a successor may answer too late; it must never be another one.
            let done = async || cli.ok(&line);
            let moved = until(done).await?.json()?;
            ensure!(moved["leader"] == node, "{line}: {moved}");
        }
        Ok(())
    });
}

#[test]
fn a_reader_that_goes_away_is_not_an_error() {
    scenario(Options::nodes(1), async |cluster| {
        let cli = cluster.cli();
        let client = cluster.client().await?;
        for n in 0..20 {
            // Together the values exceed the capacity of a pipe.
            client.put(format!("cli/pipe/{n:02}"), "x".repeat(20_000)).await?;
        }
        let mut shell = cli.parent("bash");
        let script = "\"$0\" scan cli/pipe/ | head -c 1 >/dev/null; echo ${PIPESTATUS[0]}";
        shell.arg("-c").arg(script).arg(binary("holdfast"));
        let finished = Running::start(shell, b"")?.finish()?.expect_code(0)?;
        ensure!(finished.text().trim() == "0", "{finished:?}");
        ensure!(finished.stderr.is_empty(), "{finished:?}");
        Ok(())
    });
}

#[test]
fn a_measurement_is_printed_and_written_as_a_page() {
    scenario(Options::nodes(1), async |cluster| {
        let cli = cluster.cli();
        let page = cluster.node(1).folder().join("bench.html");
        let line = "-o json bench get --clients 4 --seconds 1 --keys 50 --key-bytes 24";
        let line = format!("{line} --report {}", page.display());
        let document = cli.ok(&line)?.json()?;
        let row = &document["rows"][0];
        ensure!(row["operations_per_second"].as_f64().is_some_and(|rate| rate > 0.0), "{row}");
        ensure!(row["errors"] == 0 && row["p999_ms"].is_f64(), "{row}");
        let page = std::fs::read_to_string(page)?;
        ensure!(page.contains("<td>get linearizable</td>"), "{page}");
        let table = cli.ok("bench put --clients 4 --seconds 1 --keys 50")?;
        ensure!(table.text().contains("p999 ms"), "{table:?}");
        Ok(())
    });
}
