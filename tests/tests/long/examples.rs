//! Runs every example against a cluster, together with its released versions in
//! `tests/released/examples`: existing programs of users must continue to work.

use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use holdfast_client::Splits;
use holdfast_tests::{Options, Running, example, exclusive_scenario, shared, split_into};
use tokio::task::JoinSet;

/// The examples of the releases.
const RELEASED: [&str; 7] = [
    "config_watch",
    "distributed_lock",
    "leader_election",
    "quickstart",
    "session_store",
    "sharded_counter",
    "worker_pool",
];
/// The examples whose code in release fcd813d4 differs from that in the first release.
const CHANGED: [&str; 1] = ["session_store"];
/// Pause before an example runs again, and between two rounds of splits.
const PAUSE: Duration = Duration::from_millis(300);
/// Longest time for a round of splits on a busy machine.
const PATIENCE: Duration = Duration::from_secs(60);

/// Returns the released versions of the example `name`.
fn released(name: &str) -> impl Iterator<Item = String> {
    let changed = CHANGED.contains(&name).then(|| format!("released_fcd813d4_{name}"));
    [format!("released_{name}")].into_iter().chain(changed)
}

fn start(program: &str, endpoints: &[String]) -> Result<Running> {
    let mut command = Command::new(example(program));
    command.env("HOLDFAST_ENDPOINTS", endpoints.join(","));
    Running::start(command, b"")
}

/// Waits for `program`, a version of the example `name`; the last line is the result.
fn succeeds(name: &str, program: &str, running: Result<Running>) -> Result<()> {
    let finished = running.and_then(|running| running.finish()?.expect_code(0));
    let text = finished.with_context(|| program.to_owned())?.text();
    let last = text.lines().last().unwrap_or_default();
    ensure!(last.starts_with(&format!("{name}: done")), "{program} ended with {last:?}\n{text}");
    Ok(())
}

/// Runs the current and the released versions of the example `name`.
fn runs(name: &str) {
    shared(async |cluster| -> Result<()> {
        let programs = [name.to_owned()].into_iter().chain(released(name));
        let started = programs.map(|program| (start(&program, &cluster.endpoints()), program));
        let started: Vec<_> = started.collect();
        started.into_iter().try_for_each(|(running, program)| succeeds(name, &program, running))
    });
}

#[test]
fn released_examples_run_while_their_keyspace_splits() {
    exclusive_scenario(Options::nodes(3).splits(Splits::Auto), async |cluster| {
        let client = cluster.client().await?.keyspace("default");
        let (is_over, mut examples) = (Arc::<AtomicBool>::default(), JoinSet::new());
        for name in RELEASED {
            for program in released(name) {
                let (is_over, endpoints) = (is_over.clone(), cluster.endpoints());
                examples.spawn_blocking(move || {
                    while !is_over.load(Ordering::Relaxed) {
                        succeeds(name, &program, start(&program, &endpoints))?;
                        std::thread::sleep(PAUSE);
                    }
                    anyhow::Ok(())
                });
            }
        }
        let splits = async {
            for ranges in [2, 4, 8, 16] {
                tokio::time::sleep(PAUSE).await;
                split_into(&client, ranges, PATIENCE).await?;
            }
            cluster.splits_finished(&client, None, PATIENCE).await
        };
        let ranges = splits.await;
        is_over.store(true, Ordering::Relaxed);
        examples.join_all().await.into_iter().collect::<Result<()>>()?;
        ensure!(ranges? == 16, "the keyspace has split further");
        Ok(())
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
