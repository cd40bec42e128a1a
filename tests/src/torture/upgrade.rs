//! A cluster that changes to another version node by node, then back, and forward again.
//!
//! ```text
//!  1 1 1 → 2 1 1 → 2 2 1 → 2 2 2 → 1 2 2 → 1 1 2 → 1 1 1 → 2 1 1 → 2 2 1 → 2 2 2 → finalized
//! ```
//!
//! First, the older command line client runs the backup step of the upgrade guide.
//!
//! Every arrow is a separate run with that mixture of versions. It has a load of every kind in a
//! keyspace that is created and dropped, and clients of the etcd API. Every node leads every range
//! once, a node that was down receives a snapshot, and the hashes of all replicas are compared.
//! If the older version knows users, they are changed and checked in every mixture, and across
//! their migration. Once the upgrade is finalized, the older version must refuse to start and leave
//! the data as it is. Its command line client and its example programs must then work in keyspaces
//! whose ranges split. Transactions across ranges run in every mixture if the older version has
//! them, and are otherwise refused until the upgrade is finalized.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, ensure};
use holdfast_client::{SplitChanges, Splits};

use super::etcd::Traffic;
use super::examples::{Example, built_with, examples_run_through_splits};
use super::guide::back_up_as_documented;
use super::hashes;
use super::released_cli::runs_through_splits;
use super::run::{Strike, run};
use super::sum::{RunCounts, Sum};
use super::transactions;
use super::users::Users;
use crate::cli::Cli;
use crate::cluster::{Cluster, Options};
use crate::nemesis::Kind;
use crate::node::files;
use crate::report::Report;
use crate::splits::alter_splits;
use crate::trials::transfers::upgrade::Deposits;

const NODES: usize = 3;
/// The nemeses that each mixture must survive.
const KINDS: [Kind; 2] = [Kind::OtherVersion, Kind::KillInSnapshot];
/// Number of complete changes of version: forward, back, forward.
const ROLLS: usize = 3;
/// Duration of each strike.
const STAND: Duration = Duration::from_secs(2);
/// Permanent keyspaces: that of the etcd API, and that of the cluster itself.
const KEYSPACES: [&str; 2] = ["etcd", "sys"];
/// Longest time until a program has refused to start.
const REFUSAL_LIMIT: Duration = Duration::from_secs(30);
/// Maximum number of failed calls in an error message.
const SHOWN_MAX: usize = 3;
/// The number of ranges into which the eight of the keyspace `default` split.
const DEFAULT_RANGES: usize = 64;

/// Changes three nodes from `released`, an older `holdfastd`, to the current version, back, and
/// forward again. Prints the result of every step. No call may fail that the client can retry.
///
/// # Errors
/// If the directory of `released` lacks the `holdfast` or an example of that version, the cluster
/// cannot be started, or a step after the last change of version fails.
pub async fn upgrade(released: &Path, seed: u64) -> Result<Report> {
    let cli = released.with_file_name("holdfast");
    let examples = built_with(released);
    for path in examples.iter().map(|example| &example.program).chain([&cli]) {
        ensure!(path.is_file(), "{} is missing; `tests/released/build` builds it", path.display());
    }
    let options = Options::nodes(NODES)
        .linked()
        .program(released)
        // Small limits, so that flushes, tables and snapshots occur.
        .set("engine.memtable_bytes=1048576")
        .set("journal.retention_range_bytes=1048576");
    let mut cluster = Cluster::start(&options).await?;
    let mut users = Users::create(&cluster).await?;
    let version = cluster.status(1).await?.cluster_version;
    let older = cluster.cli().with_program(&cli);
    older.run("put before-upgrade yes")?.expect_code(0)?;
    println!("{}", back_up_as_documented(&older, version, &cluster.folder())?);
    let mut sum = Sum::new(seed);
    let mut deposits = Deposits::default();
    for number in 1..=ROLLS * NODES {
        let seed = seed.wrapping_mul(1_000_003).wrapping_add(number as u64);
        let done = exchange(&mut cluster, users.as_mut(), &mut deposits, seed).await;
        let is_good = done.is_ok();
        println!("{}", sum.add(seed, NODES, &KINDS.map(|kind| kind.to_string()).join(", "), done));
        if !is_good {
            cluster.keep_logs(seed)?.iter().for_each(|path| println!("{path}"));
            return Ok(sum.report("upgrade-test"));
        }
    }
    match &mut users {
        Some(users) => println!("{}", users.migrate(&cluster, finalize).await?),
        None => println!("{}", finalize(&cluster.cli())?),
    }
    println!("{}", deposits.is_accepted(&cluster).await?);
    println!("{}", stays_out(&mut cluster).await?);
    if let Some(users) = &mut users {
        users.change_and_check(&cluster).await.context("users after the restart")?;
    }
    println!(
        "{}",
        runs_through_splits(&cluster, &cli).await.inspect_err(|_| cluster.print_logs())?
    );
    println!("{}", run_examples(&cluster, &examples).await.inspect_err(|_| cluster.print_logs())?);
    Ok(sum.report("upgrade-test"))
}

/// Lets the keyspace `default` split, and runs the examples of the older version meanwhile; returns
/// a description. They present no token, so users must be disabled.
async fn run_examples(cluster: &Cluster, examples: &[Example]) -> Result<String> {
    let client = cluster.client().await?.keyspace("default");
    let changes = SplitChanges { splits: Some(Splits::Manual), ..SplitChanges::default() };
    alter_splits(&client, changes).await?;
    let done = examples_run_through_splits(cluster, examples, DEFAULT_RANGES).await;
    Ok(format!("the older examples: {}", done.context("the older examples")?))
}

/// Restarts one node with the other version; no call of a client may fail.
async fn exchange(
    cluster: &mut Cluster,
    users: Option<&mut Users>,
    deposits: &mut Deposits,
    seed: u64,
) -> Result<RunCounts> {
    let traffic = Traffic::start(cluster.endpoints(), seed);
    let strikes = KINDS.map(|kind| Strike { kinds: vec![kind] });
    let counts = run(cluster, seed, &strikes, STAND).await;
    let answered = traffic.ended().await?;
    let mut counts = counts?;
    let failed = &counts.failed;
    let shown = failed.get(..SHOWN_MAX).unwrap_or(failed);
    ensure!(failed.is_empty(), "{} calls failed, such as {shown:#?}", failed.len());
    if transactions::are_supported(cluster).await? {
        deposits.is_accepted(cluster).await?;
    } else {
        deposits.is_refused(cluster).await?;
    }
    let mut replicas = 0;
    for keyspace in KEYSPACES {
        replicas += hashes::are_equal(cluster, keyspace).await.context(keyspace)?;
    }
    if let Some(users) = users {
        users.change_and_check(cluster).await.context("users")?;
    }
    if let Some(proof) = counts.proofs.first_mut() {
        proof.push_str(&format!("; {answered} calls of etcd's clients, {replicas} equal replicas"));
    }
    Ok(counts)
}

/// Finalizes the upgrade, after which no node can go back; returns a description.
fn finalize(cli: &Cli) -> Result<String> {
    let done = cli.run("cluster upgrade --finalize")?.expect_code(0)?;
    Ok(format!("finalized: {}", done.text().trim()))
}

/// Starts the older version on the data of a node after the upgrade was finalized, and then the
/// current one again; returns a description.
async fn stays_out(cluster: &mut Cluster) -> Result<String> {
    let node = cluster.node_mut(NODES);
    let stopped = node.stop().await?;
    ensure!(stopped.success(), "node {NODES} ended with {stopped}");
    let before = written(&node.data())?;
    node.exchange_program();
    node.start()?;
    let refused = node.ended(REFUSAL_LIMIT).await?;
    ensure!(refused.code() == Some(1), "the older version ended with {refused}");
    ensure!(written(&node.data())? == before, "the older version has changed the data");
    node.exchange_program();
    node.start()?;
    cluster.answers(NODES).await?;
    cluster.healthy().await?;
    Ok("the older version no longer starts, and has changed nothing".to_owned())
}

/// Returns every file below `folder` with its length and the time of its last change.
fn written(folder: &Path) -> Result<Vec<(PathBuf, u64, SystemTime)>> {
    let file = |path: PathBuf| {
        let metadata = path.metadata()?;
        Ok((path, metadata.len(), metadata.modified()?))
    };
    files(folder)?.into_iter().map(file).collect()
}
