//! A keyspace is backed up and restored with the CLI, next to `dump` and `load` of the same keys.

use std::fs::{self, File};
use std::io::{BufWriter, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use holdfast_client::{Client, Operation};
use holdfast_testkit::Random;
use holdfast_wire::v1::CutRequest;

use super::probe::{Probe, quiet};
use super::{Figure, all_of, disk_usage};
use crate::cli::Running;
use crate::cluster::{Cluster, Options};

/// The numbers of keys at full scale. The smaller keyspace also gets a long chain.
const KEYS: [u64; 2] = [1_000_000, 10_000_000];
/// The number of increments in that chain: a day, at one every five minutes.
const INCREMENTS: u64 = 288;
/// The number of keys in a batch of changes.
const TOGETHER: usize = 500;
/// The number of cuts whose pause is measured.
const CUTS: usize = 200;
/// The extension of the file that records a verification.
const VERIFIED: &str = "verified";
const MEMORY_MIB_MAX: f64 = 256.0;
/// The interval at which the memory of a command is read.
const POLL: Duration = Duration::from_millis(5);
const COMMAND_MAX: Duration = Duration::from_secs(3_600);

/// The time and the peak memory of a command.
struct Cost {
    seconds: f64,
    mib: f64,
}

fn key(number: u64) -> String {
    format!("user/{number:010}/profile")
}

/// Returns 96 bytes that compression hardly shortens.
fn value(random: &mut Random) -> String {
    (0..6).map(|_| format!("{:016x}", random.u64())).collect()
}

/// Runs `holdfast LINE PATH`.
async fn run(cluster: &Cluster, line: &str, path: &Path) -> Result<Cost> {
    run_until(cluster, line, path, || false).await
}

/// Runs `holdfast LINE PATH`, and stops it once `is_done`.
async fn run_until(
    cluster: &Cluster,
    line: &str,
    path: &Path,
    is_done: impl Fn() -> bool,
) -> Result<Cost> {
    let mut command = cluster.cli().command(line.split(' '));
    command.arg(path);
    let begun = Instant::now();
    let mut running = Running::start(command, b"")?;
    let mut kib = 0.0;
    while running.is_running() {
        kib = super::counter(running.pid(), "status", "VmHWM").map_or(kib, |peak| peak as f64);
        if is_done() {
            running.terminate()?;
            break;
        }
        ensure!(begun.elapsed() < COMMAND_MAX, "{line} has not finished in {COMMAND_MAX:?}");
        tokio::time::sleep(POLL).await;
    }
    let seconds = begun.elapsed().as_secs_f64();
    running.finish()?.expect_code(0)?;
    Ok(Cost { seconds, mib: kib / 1024.0 })
}

/// Dumps the keyspace into a file, and returns the seconds that this takes.
async fn dump(cluster: &Cluster, file: &Path) -> Result<f64> {
    let mut command = cluster.cli().command(["dump", "--keyspace", "bulk"]);
    command.stdout(File::create(file)?);
    let begun = Instant::now();
    let status = tokio::task::spawn_blocking(move || command.status()).await??;
    ensure!(status.success(), "dump: {status}");
    Ok(begun.elapsed().as_secs_f64())
}

/// Overwrites `count` keys, which are spread evenly.
async fn change(client: &Client, keys: u64, count: u64, round: u64) -> Result<()> {
    let numbers: Vec<u64> = (0..count).map(|at| (at * (keys / count) + round) % keys).collect();
    all_of(numbers.chunks(TOGETHER), 8, async |numbers| {
        let put = |at: &u64| Operation::put(key(*at), value(&mut Random::new(at ^ round)));
        let batch = numbers.iter().map(put).fold(client.batch(), |batch, put| batch.push(put));
        batch.send().await?.into_iter().try_for_each(|response| response.map(drop))?;
        Ok(())
    })
    .await
}

/// Restores the keyspace under another name, checks one key, and drops it.
async fn restore(cluster: &Cluster, client: &Client, store: &Path, name: &str) -> Result<Cost> {
    let cost = run(cluster, &format!("restore --keyspace bulk --as {name} --yes"), store).await?;
    let saved = client.keyspace("bulk").get(key(7)).await?;
    ensure!(saved.is_some() && saved == client.keyspace(name).get(key(7)).await?, "a key differs");
    client.cluster().drop_keyspace(name).await?;
    Ok(cost)
}

/// Runs a schedule that keeps creating full backups, until it has verified the chain in `store`.
async fn schedule(cluster: &Cluster, store: &Path) -> Result<Cost> {
    let verified = || {
        let clusters = fs::read_dir(store).into_iter().flatten().flatten();
        let entries = clusters.flat_map(|of| fs::read_dir(of.path()).into_iter().flatten());
        entries
            .flatten()
            .filter(|entry| entry.path().extension() == Some(VERIFIED.as_ref()))
            .count()
    };
    let before = verified();
    let line = "backup run --keyspace bulk --every 1s --full-every 1s --keep 1m";
    run_until(cluster, line, store, || verified() > before).await
}

/// Measures for how long cuts of all keyspaces hold back the writes of a node.
async fn pauses(client: &Client) -> Result<[Figure; 3]> {
    let probe = Probe::start(client);
    let mut pauses = Vec::new();
    for _ in 0..CUTS {
        let cut = client.backups().cut(CutRequest::default()).await?;
        pauses.push(Duration::from_micros(cut.paused_us));
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    probe.end().await?;
    Ok(Figure::percentiles("pause of writers by a cut", pauses, None, Some(5.0)))
}

async fn measure(keys: u64, has_long_chain: bool) -> Result<Vec<Figure>> {
    let cluster = Cluster::start(&Options::nodes(3)).await?;
    let client = cluster.client().await?.with_deadline(Duration::from_secs(60))?;
    client.cluster().create_keyspace("bulk", 8, 0, None).await?;
    let bulk = client.keyspace("bulk");
    let [file, store] =
        ["keys.tsv", "store"].map(|name| cluster.node(1).folder().with_file_name(name));
    let mut writer = BufWriter::new(File::create(&file)?);
    let mut random = Random::new(keys);
    (0..keys).try_for_each(|number| writeln!(writer, "{}\t{}", key(number), value(&mut random)))?;
    writer.flush()?;

    let load = run(&cluster, "load --keyspace bulk", &file).await?;
    fs::remove_file(&file)?;
    let calm = quiet(&cluster, &client).await?.permille(990);
    let probe = Probe::start(&client);
    let dump = dump(&cluster, &file).await?;
    probe.end().await?;
    fs::remove_file(&file)?;
    let probe = Probe::start(&client);
    let full = run(&cluster, "backup create --keyspace bulk", &store).await?;
    let slower = probe.end().await?.permille(990).as_secs_f64() / calm.as_secs_f64();
    let full_bytes = disk_usage(&store) as f64;
    change(&bulk, keys, keys / 100, 0).await?;
    let increment = run(&cluster, "backup create --keyspace bulk", &store).await?;
    let growth = disk_usage(&store) as f64 / full_bytes - 1.0;
    let verify = run(&cluster, "backup verify", &store).await?;
    let restored = restore(&cluster, &client, &store, "copy").await?;

    let figure = |what: &str, value: f64, limit, unit| {
        Figure::at_most(format!("{keys} keys: {what}"), value, limit, unit)
    };
    let mut figures = vec![
        Figure::measured(format!("{keys} keys: full backup"), full.seconds, "s"),
        figure("full backup, of dump", full.seconds / dump, 1.0, "×"),
        figure("p99 of puts during it, of quiet", slower, 1.5, "×"),
        figure("increment after 1 %, time", 100.0 * increment.seconds / full.seconds, 5.0, "%"),
        figure("increment after 1 %, size", 100.0 * growth, 5.0, "%"),
        figure("restore, of load", restored.seconds / load.seconds, 2.0, "×"),
        figure("memory of backup", full.mib.max(increment.mib), MEMORY_MIB_MAX, "MiB"),
        figure("memory of verify", verify.mib, MEMORY_MIB_MAX, "MiB"),
        figure("memory of restore", restored.mib, MEMORY_MIB_MAX, "MiB"),
    ];
    if has_long_chain {
        for round in 1..INCREMENTS {
            change(&bulk, keys, keys / 1_000, round).await?;
            run(&cluster, "backup create --keyspace bulk", &store).await?;
        }
        let long = restore(&cluster, &client, &store, "later").await?;
        let scheduled = schedule(&cluster, &store).await?;
        figures.extend([
            figure("restore of 288 increments, of load", long.seconds / load.seconds, 2.0, "×"),
            figure("memory of that restore", long.mib, MEMORY_MIB_MAX, "MiB"),
            figure("memory of a schedule that verifies them", scheduled.mib, MEMORY_MIB_MAX, "MiB"),
        ]);
        figures.extend(pauses(&client).await?);
    }
    Ok(figures)
}

pub(super) async fn trial(scale: u64) -> Result<Vec<Figure>> {
    let [small, large] = KEYS.map(|keys| keys * scale / 100);
    let mut figures = measure(small, true).await?;
    figures.extend(measure(large, false).await?);
    Ok(figures)
}
