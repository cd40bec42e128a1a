//! Runs every example against a cluster, together with its released versions in
//! `tests/released/examples`: existing programs of users must continue to work.

use anyhow::Result;
use holdfast_client::Splits;
use holdfast_tests::torture::{Example, RELEASED_EXAMPLES, examples_run_through_splits};
use holdfast_tests::{Options, example, exclusive_scenario, shared};

/// The examples whose code in release fcd813d4 differs from that in the first release.
const CHANGED: [&str; 1] = ["session_store"];

/// Returns the version of the example `name` whose build target starts with `prefix`.
fn version(prefix: &str, name: &str) -> Example {
    let program = example(&format!("{prefix}{name}"));
    Example { name: name.to_owned(), program }
}

/// Returns the released versions of the example `name`.
fn released(name: &str) -> Vec<Example> {
    let changed = CHANGED.contains(&name).then(|| version("released_fcd813d4_", name));
    [version("released_", name)].into_iter().chain(changed).collect()
}

/// Runs the current and the released versions of the example `name`.
fn runs(name: &str) {
    shared(async |cluster| -> Result<()> {
        let versions = [version("", name)].into_iter().chain(released(name));
        let started: Vec<_> = versions.map(|one| (one.start(&cluster.endpoints()), one)).collect();
        started.into_iter().try_for_each(|(running, one)| one.succeeds(running?))
    });
}

#[test]
fn released_examples_run_while_their_keyspace_splits() {
    exclusive_scenario(Options::nodes(3).splits(Splits::Auto), async |cluster| {
        let examples: Vec<Example> = RELEASED_EXAMPLES.into_iter().flat_map(released).collect();
        examples_run_through_splits(cluster, &examples, 16).await.map(drop)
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
