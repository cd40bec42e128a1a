//! Runs every example against a cluster, together with its released versions in
//! `tests/released/examples`: existing programs of users must continue to work.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use holdfast_tests::{Running, example, shared};

/// The examples whose code in release fcd813d4 differs from that in the first release.
const CHANGED: [&str; 1] = ["session_store"];

/// Runs the current and the released versions of the example `name`; the last line is the result.
fn runs(name: &str) {
    shared(async |cluster| -> Result<()> {
        let start = |program: &str| {
            let mut command = Command::new(example(program));
            command.env("HOLDFAST_ENDPOINTS", cluster.endpoints().join(","));
            Running::start(command, b"")
        };
        let mut programs = vec![name.to_owned(), format!("released_{name}")];
        programs.extend(CHANGED.contains(&name).then(|| format!("released_fcd813d4_{name}")));
        let started: Vec<_> = programs.iter().map(|program| (start(program), program)).collect();
        for (running, program) in started {
            let finished = running.and_then(|running| running.finish()?.expect_code(0));
            let text = finished.with_context(|| program.clone())?.text();
            let last = text.lines().last().unwrap_or_default();
            let is_done = last.starts_with(&format!("{name}: done"));
            ensure!(is_done, "{program} ended with {last:?}\n{text}");
        }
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
