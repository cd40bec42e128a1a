//! Runs every example against a cluster, together with its released versions in
//! `tests/released/examples`: existing programs of users must continue to work.

use anyhow::Result;
use futures_util::future::try_join_all;
use holdfast_client::Splits;
use holdfast_tests::torture::{Example, RELEASED_EXAMPLES, examples_run_through_splits};
use holdfast_tests::{
    Cluster, Options, directory, ensure_eventually, example, in_some_round, scenario,
};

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
    let changed = (name == TIMED).then_some("released_fcd813d4");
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
