//! `holdfast load` and `holdfast dump`.

use std::time::Duration;

use anyhow::ensure;
use holdfast_e2e::{Options, scenario};

use crate::support::sample::{records, same, write};

#[test]
fn a_dump_gives_back_what_was_loaded_byte_for_byte() {
    scenario(Options::nodes(3), async |cluster| {
        let cli = cluster.cli();
        cli.ok("keyspace create loaded --ranges 8")?;
        let (file, expected) = records(1);
        let path = write(cluster, "sample.tsv", &file)?;
        let count = file.lines().count();
        let load = format!("--keyspace loaded load {}", path.display());
        let loaded = cli.ok(&load)?;
        ensure!(
            loaded.text().contains(&format!("{count} records loaded, 0 rejected")),
            "{loaded:?}"
        );
        same(&cli.ok("--keyspace loaded dump")?, &expected)?;
        // Also through the other format, with a second keyspace.
        cli.ok("keyspace create copied --ranges 2")?;
        let lines = cli.ok("--keyspace loaded dump --format jsonl")?;
        let path = write(cluster, "sample.jsonl", &lines.text())?;
        cli.ok(&format!("--keyspace copied load {}", path.display()))?;
        same(&cli.ok("--keyspace copied dump")?, &expected)?;
        Ok(())
    });
}

#[test]
fn lines_that_hold_no_record_are_rejected_by_number_and_the_others_loaded() {
    scenario(Options::nodes(1), async |cluster| {
        let cli = cluster.cli();
        cli.ok("keyspace create rejected --ranges 1")?;
        let path = write(cluster, "bad.tsv", "a\t1\nno tab\n\tno key\nb\t2\tstill the value\n")?;
        let loaded = cli.run(&format!("--keyspace rejected load {}", path.display()))?;
        let loaded = loaded.expect_code(2)?;
        ensure!(loaded.text().contains("2 records loaded, 2 rejected"), "{loaded:?}");
        for line in ["line 2", "line 3"] {
            ensure!(loaded.stderr.contains(line), "{line}: {loaded:?}");
        }
        let again = cli.run(&format!("-o json --keyspace rejected load {}", path.display()))?;
        let again: serde_json::Value = serde_json::from_slice(&again.expect_code(2)?.stdout)?;
        ensure!(again["loaded"] == 2 && again["rejected"] == 2, "{again}");
        let dump = cli.ok("--keyspace rejected dump")?;
        ensure!(dump.stdout == b"a\t1\nb\t2\tstill the value\n", "{dump:?}");
        let bytes = b"two\nlines";
        cli.run_with("--keyspace rejected put c -", bytes)?.expect_code(0)?;
        let cut = write(cluster, "cut.tsv.gz", "not compressed\n")?;
        cli.reports(&format!("load {}", cut.display()), 2, "no TAB")?;
        let rest = cli.exits("--keyspace rejected dump --format tsv", 2)?;
        ensure!(rest.stdout == dump.stdout && rest.stderr.contains("jsonl"), "{rest:?}");
        Ok(())
    });
}

#[test]
fn of_lines_with_one_key_the_last_is_what_stays() {
    scenario(Options::nodes(1), async |cluster| {
        let cli = cluster.cli();
        cli.ok("keyspace create repeated --ranges 8")?;
        let lines = |from: usize, to: usize| -> String {
            (from..to).map(|n| format!("{:03}\t{n}\n", n * 7 % 500)).collect()
        };
        let first = write(cluster, "first.tsv", &lines(0, 30_000))?;
        let second = write(cluster, "second.tsv", &lines(30_000, 40_000))?;
        let load = format!("--keyspace repeated load {} {}", first.display(), second.display());
        cli.ok(&load)?;
        let mut last: Vec<String> = lines(39_500, 40_000).lines().map(str::to_owned).collect();
        last.sort_unstable();
        let expected: String = last.iter().map(|line| format!("{line}\n")).collect();
        same(&cli.ok("--keyspace repeated dump")?, &expected)
    });
}

#[test]
fn a_pipe_copies_every_value_and_what_is_left_of_its_life() {
    scenario(Options::nodes(1), async |cluster| {
        let cli = cluster.cli();
        cli.ok("keyspace create whole --ranges 4")?;
        cli.ok("keyspace create copy --ranges 2")?;
        let client = cluster.client().await?;
        let (whole, copy) = (client.keyspace("whole"), client.keyspace("copy"));
        let values = [&b"two\nlines"[..], b"\xff\r", b"", b"C:\\new", &[0; 4_000_000]];
        for (n, value) in values.iter().enumerate() {
            whole.put(format!("{n}"), value.to_vec()).await?;
        }
        whole.put("long", "v").ttl(Duration::from_secs(600)).await?;
        let lease = whole.grant_lease("leased", Duration::from_secs(60)).await?;
        whole.put("leased", "v").lease(lease.id()).await?;
        let dump = cli.ok("--keyspace whole dump")?;
        ensure!(dump.stderr.contains("--with-leased"), "{}", dump.stderr);
        let ended = b"{\"key\":\"short\",\"value\":\"v\",\"expires_at_ms\":1}\n";
        let file = [&dump.stdout[..], ended].concat();
        let loaded = cli.run_with("--keyspace copy load -", &file)?.expect_code(0)?;
        ensure!(loaded.stderr.contains("have expired"), "{loaded:?}");
        ensure!(loaded.stderr.contains("--with-leased"), "{loaded:?}");
        for (n, value) in values.iter().enumerate() {
            let entry = copy.get(format!("{n}")).await?;
            ensure!(entry.is_some_and(|entry| entry.value == **value), "value {n} has changed");
        }
        let end = |entry: Option<holdfast_client::Entry>| entry.and_then(|e| e.expires_at_ms);
        let (was, is) = (end(whole.get("long").await?), end(copy.get("long").await?));
        let apart = was.zip(is).map(|(was, is)| was.abs_diff(is));
        ensure!(apart.is_some_and(|apart| apart < 10_000), "{was:?} became {is:?}");
        for key in ["short", "leased"] {
            ensure!(copy.get(key).await?.is_none(), "{key} was loaded");
        }
        cli.run_with("--keyspace copy load --with-leased -", &dump.stdout)?.expect_code(0)?;
        ensure!(copy.get("leased").await?.is_some(), "it was not loaded");
        Ok(())
    });
}
