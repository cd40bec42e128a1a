//! Runs every example against a cluster, together with its released versions in
//! `tests/released/examples`: existing programs of users must continue to work.
#![allow(clippy::print_stderr)]

use std::process::Command;

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use holdfast_client::Splits;
use holdfast_tests::torture::{Example, RELEASED_EXAMPLES, examples_run_through_splits};
use holdfast_tests::{
    Cluster, Options, Running, directory, ensure_eventually, example, in_some_round, scenario,
    until,
};
use rustix::process::{Pid, Signal, kill_process};

use crate::checkout::root;

/// The example that fails if it is stalled for 0.8 s, because its sessions have a TTL of 2 s.
const TIMED: &str = "session_store";
/// Its messages if a session has expired, or has not yet.
const MISTIMED: [&str; 7] = [
    "Condition failed",
    "an id is used once",
    "away too long",
    "logged ann out",
    "a duplicate id",
    "must have expired",
    "must keep the session",
];

/// Returns the released versions of the example `name`.
fn released(name: &str) -> Vec<Example> {
    let directory = directory();
    let changed = match name {
        "session_store" => Some("released_fcd813d4"),
        "config_watch" | "quickstart" => Some("released_426d5f07"),
        _ => None,
    };
    let link = |prefix| {
        let program = directory.join(format!("{prefix}_{name}"));
        std::os::unix::fs::symlink(example("released"), &program).expect("the directory is empty");
        Example { name: name.to_owned(), program }
    };
    ["released"].into_iter().chain(changed).map(link).collect()
}

/// Runs an example. It is repeated only if it has failed because of its timing.
async fn succeeds(cluster: &Cluster, example: &Example) -> Result<()> {
    in_some_round("sessions expire when they are idle, and only then", async |_| {
        let mut running = example.start(&cluster.endpoints())?;
        ensure_eventually!(!running.is_running(), "{} does not exit", example.name);
        let Err(error) = example.succeeds(running) else { return Ok(true) };
        let is_mistimed = MISTIMED.iter().any(|text| format!("{error:#}").contains(text));
        if example.name == TIMED && is_mistimed { Ok(false) } else { Err(error) }
    })
    .await
}

/// Runs the current and the released versions of the example `name`.
fn runs(name: &str) {
    // The short TTLs of the examples might not survive an election.
    scenario(Options::nodes(3).slow_elections(), async |cluster| {
        let mut versions = released(name);
        versions.push(Example { name: name.to_owned(), program: example(name) });
        try_join_all(versions.iter().map(|one| succeeds(cluster, one))).await.map(drop)
    });
}

#[test]
fn released_examples_run_while_their_keyspace_splits() {
    scenario(Options::nodes(3).splits(Splits::Auto), async |cluster| {
        let examples = RELEASED_EXAMPLES.into_iter().flat_map(released);
        let (timed, others): (Vec<_>, Vec<_>) = examples.partition(|one| one.name == TIMED);
        let timed = try_join_all(timed.iter().map(|one| succeeds(cluster, one)));
        tokio::try_join!(examples_run_through_splits(cluster, &others, 8), timed).map(drop)
    });
}

#[test]
fn the_quickstart_runs() {
    runs("quickstart");
}

#[test]
fn the_distributed_lock_protects_its_resource() {
    runs("distributed_lock");
}

#[test]
fn the_watched_configuration_arrives() {
    runs("config_watch");
}

#[test]
fn the_election_has_one_leader_at_a_time() {
    runs("leader_election");
}

#[test]
fn the_sharded_counter_counts() {
    runs("sharded_counter");
}

#[test]
fn the_session_store_forgets_in_time() {
    runs("session_store");
}

#[test]
fn the_worker_pool_never_uses_more_machines_than_there_are() {
    runs("worker_pool");
}

/// A name for a process of the scheduler, and its command line.
type Program = (&'static str, Vec<String>);

/// Runs a script in the checkout. Returns the lines of its output, or `None` if it is skipped.
fn prepared(script: &str) -> Option<Vec<String>> {
    let output =
        Command::new("bash").args(["-c", script]).current_dir(root()).output().expect("bash runs");
    assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    let text = String::from_utf8(output.stdout).expect("the output is UTF-8");
    (!text.contains("SKIPPED")).then(|| text.lines().map(str::to_owned).collect())
}

/// Returns the scheduler in each language, and a spare that replaces the last of them.
fn schedulers() -> Option<[Program; 4]> {
    let rust = vec![example("scheduler").display().to_string()];
    let mut python = prepared("clients/python/check driver")?;
    *python.last_mut()? = root().join("examples/scheduler.py").display().to_string();
    let go = prepared(
        r#"source tests/lib.sh; need_go; program=$target/clients/go/scheduler
        go -C clients/go build -o "$program" ../../examples/scheduler.go; echo "$program""#,
    )?;
    Some([("rust", rust.clone()), ("python", python), ("go", go), ("spare", rust)])
}

fn signal(process: &Running, signal: Signal) -> Result<()> {
    let pid = Pid::from_raw(process.pid().try_into()?).context("a process ID is positive")?;
    Ok(kill_process(pid, signal)?)
}

/// Runs all `programs` in one `role`. Pauses the one that prints `progress` until another has
/// replaced it, and requires that its next write is rejected. Returns the names in the order of
/// their turns, and the spare, which is still running.
async fn take_turns(
    cluster: &Cluster,
    programs: &[Program; 4],
    role: &str,
    progress: &str,
) -> Result<(Vec<&'static str>, Running)> {
    let start = |(name, words): &Program| {
        let mut command = cluster.cli().parent(&words[0]);
        command.args(&words[1..]).args([role, name]);
        anyhow::Ok((*name, Running::start(command, b"")?))
    };
    let mut waiting = programs[..3].iter().map(start).collect::<Result<Vec<_>>>()?;
    let mut names = Vec::new();
    let mut paused: Option<Running> = None;
    loop {
        let index = until(async || {
            let active = waiting.iter().position(|(_, process)| process.has_printed(progress));
            active.with_context(|| format!("no {progress:?} after the turns of {names:?}"))
        });
        let index = index.await?;
        let (name, active) = waiting.remove(index);
        if let Some(mut previous) = paused {
            signal(&previous, Signal::CONT)?;
            ensure_eventually!(!previous.is_running(), "{role}: the last of {names:?} continues");
            let output = previous.finish()?.expect_code(0)?.text();
            ensure!(output.ends_with("replaced, the write was rejected\n"), "{output}");
        }
        names.push(name);
        match names.len() {
            4 => return Ok((names, active)),
            3 => waiting.push(start(&programs[3])?),
            _ => {}
        }
        signal(&active, Signal::STOP)?;
        paused = Some(active);
    }
}

#[test]
fn schedulers_and_workers_in_three_languages_replace_each_other() {
    let Some(programs) = schedulers() else {
        eprintln!("SKIPPED: the SDK for Python or Go cannot be built on this machine");
        return;
    };
    scenario(Options::nodes(3).slow_elections(), async |cluster| {
        let client = cluster.client().await?;
        client.put("{cron}/interval", "1").await?;
        let mut changes = client.watch_prefix("{cron}/").no_deletes().start().await?;
        let ((leaders, _leader), (workers, _worker)) = tokio::try_join!(
            take_turns(cluster, &programs, "schedule", "queued job"),
            take_turns(cluster, &programs, "work", "finished job"),
        )?;
        client.put("{cron}/end", "").await?;

        // A stale write would make a name appear again after that of its successor.
        let (mut queued_by, mut reported_by) = (Vec::new(), Vec::new());
        'history: loop {
            for event in changes.next().await?.events {
                let value = String::from_utf8(event.entry.value.to_vec())?;
                match &event.entry.key[..] {
                    b"{cron}/end" => break 'history,
                    b"{cron}/report" => {
                        reported_by.extend(value.split(' ').nth(3).map(str::to_owned))
                    }
                    _ => queued_by.extend(value.split('-').next().map(str::to_owned)),
                }
            }
        }
        queued_by.dedup();
        reported_by.dedup();
        ensure!(queued_by == leaders, "queued by {queued_by:?}, but led by {leaders:?}");
        ensure!(reported_by == workers, "reported by {reported_by:?}, but locked by {workers:?}");
        Ok(())
    });
}
