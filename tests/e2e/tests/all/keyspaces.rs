//! The size and the replication factor of keyspaces on the command line.

use std::fs::File;
use std::io::{Read, Write};
use std::process::Stdio;

use anyhow::{Result, ensure};
use holdfast_e2e::{Cli, Options, scenario, until};
use rustix::fs::{Mode, OFlags};
use rustix::pty::{OpenptFlags, openpt, ptsname, unlockpt};
use serde_json::Value;

fn shown(cli: &Cli, name: &str) -> Result<Value> {
    cli.json(&format!("keyspace show {name}"))
}

/// Waits until `name` is shown with the replication factor `requested`.
async fn has_requested(cli: &Cli, name: &str, requested: u32) -> Result<()> {
    until(async || {
        let shown = shown(cli, name)?;
        ensure!(shown["replication_factor_requested"] == requested, "{shown}");
        Ok(())
    })
    .await
}

#[test]
fn every_node_counts_a_keyspace_without_a_quota_exactly() {
    scenario(Options::nodes(3), async |cluster| {
        let cli = cluster.cli();
        // Each node has to ask others for some ranges, and some ranges take more than one part.
        let create = "keyspace create counted --ranges 2 --replication-factor 1 --history latest";
        cli.ok(create)?;
        let empty = shown(&cli, "counted")?;
        ensure!(empty["live_keys"] == 0 && empty["live_bytes"] == 0, "{empty}");
        let client = cluster.client().await?.keyspace("counted");
        for number in 0..320 {
            client.put(format!("{number:03}"), vec![b'v'; 30 << 10]).await?;
        }
        client.put("000", "short").await?;
        client.delete("001").await?;
        for i in 1..=3 {
            let shown = shown(&cluster.cli_at(i), "counted")?;
            ensure!(shown["live_keys"] == 319, "node {i}: {shown}");
            let beyond_values = shown["live_bytes"].as_i64().unwrap_or(0) - 318 * (30 << 10);
            ensure!((319 * 3..319 * 40).contains(&beyond_values), "node {i}: {shown}");
            ensure!(shown["data_bytes"].as_u64() > Some(0), "node {i}: {shown}");
        }
        cli.ok("keyspace drop counted --yes")?;
        Ok(())
    });
}

#[test]
fn a_replication_factor_beyond_the_nodes_is_shown_beside_the_possible_one() {
    scenario(Options::nodes(3), async |cluster| {
        let cli = cluster.cli();
        let created = cli.run("keyspace create wide --ranges 1 --replication-factor 4")?;
        ensure!(created.expect_code(0)?.stderr.contains("4 replicas requested"));
        cli.ok("keyspace alter wide --replication-factor 5")?;
        has_requested(&cli, "wide", 5).await?;
        ensure!(shown(&cli, "wide")?["replication_factor"] == 3);
        for line in ["keyspace show wide", "keyspace list"] {
            let table = cli.ok(line)?.text();
            ensure!(table.contains("3 (5 requested)"), "{table}");
        }
        cli.ok("keyspace drop wide --yes")?;
        Ok(())
    });
}

/// Runs `holdfast LINE` on a terminal on which `typed` is entered; returns its exit code and all
/// that the terminal shows.
fn on_terminal(cli: &Cli, line: &str, typed: &str) -> Result<(Option<i32>, String)> {
    let user = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC)?;
    unlockpt(&user)?;
    let flags = OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC;
    let program = rustix::fs::open(ptsname(&user, Vec::new())?, flags, Mode::empty())?;
    let mut user = File::from(user);
    user.write_all(typed.as_bytes())?;
    let mut command = cli.command(line.split(' '));
    let status =
        command.stdin(program.try_clone()?).stderr(program).stdout(Stdio::null()).status()?;
    // It holds the program's end, and the reader waits for more until that is closed.
    drop(command);
    let mut shown = Vec::new();
    // The end of a terminal is an error.
    let _ = user.read_to_end(&mut shown);
    Ok((status.code(), String::from_utf8(shown)?))
}

#[test]
fn a_replication_factor_of_1_is_confirmed_on_a_terminal_and_warned_of_in_a_script() {
    scenario(Options::nodes(3), async |cluster| {
        let cli = cluster.cli();
        let lower = |name| format!("keyspace alter {name} --replication-factor 1");
        for name in ["asked", "warned"] {
            cli.ok(&format!("keyspace create {name} --ranges 1"))?;
        }
        // An empty line, a refusal, and the end of the input.
        for typed in ["\n", "n\n", "\x04"] {
            let (code, said) = on_terminal(&cli, &lower("asked"), typed)?;
            ensure!(code == Some(2) && said.contains("[y/N]"), "{code:?}: {said}");
            ensure!(said.contains("loses their data permanently"), "{said}");
        }
        ensure!(shown(&cli, "asked")?["replication_factor"] == 3);
        let (code, said) = on_terminal(&cli, &lower("asked"), "y\n")?;
        ensure!(code == Some(0), "{code:?}: {said}");
        let script = cli.run(&lower("warned"))?.expect_code(0)?;
        ensure!(script.stderr.contains("warning: a replication factor of 1"), "{script:?}");
        for name in ["asked", "warned"] {
            has_requested(&cli, name, 1).await?;
            cli.ok(&format!("keyspace drop {name} --yes"))?;
        }
        Ok(())
    });
}
