//! The backup that `restore`, `verify` and `prune` choose, among salvages and damaged ones.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use holdfast_tests::{Cli, Cluster, Options, directory, scenario, until};
use serde_json::Value;

use crate::support::put_batch;

/// Enough keys that every range has some.
const KEYS: usize = 96;

/// Runs `line` on a store, and checks its exit code and that it prints `text`.
fn says(cli: &Cli, store: &Path, line: &str, code: i32, text: &str) -> Result<String> {
    let words = line.split(' ').map(|word| word.replace("STORE", &store.to_string_lossy()));
    let finished = cli.start(words)?.finish()?.expect_code(code).context(line.to_owned())?;
    ensure!((finished.text() + &finished.stderr).contains(text), "{line}: {finished:?}");
    Ok(finished.text())
}

/// Creates a backup, and returns its ID and its directory.
fn create(cli: &Cli, store: &Path, flag: &str, code: i32) -> Result<(String, PathBuf)> {
    let line = format!("-o json backup create STORE {flag}");
    let created: Value = serde_json::from_str(&says(cli, store, &line, code, "")?)?;
    let field = |name: &str| created[name].as_str().context("a field is missing");
    Ok((field("id")?.to_owned(), store.join(field("cluster_id")?).join(field("id")?)))
}

async fn write(cluster: &Cluster, keyspace: &str, value: &'static str) -> Result<()> {
    let client = cluster.client().await?.keyspace(keyspace);
    put_batch(&client, (0..KEYS).map(|key| (format!("key-{key}"), value))).await
}

/// Returns the numbers of keys with the values "old" and "new".
async fn count(cluster: &Cluster, keyspace: &str) -> Result<[usize; 2]> {
    let entries = cluster.client().await?.keyspace(keyspace).scan("").collect().await?;
    Ok(["old", "new"].map(|value| entries.iter().filter(|entry| entry.value == value).count()))
}

#[test]
fn salvage_adds_to_a_backup_and_never_hides_it() {
    let directory = directory().join("store");
    let (store, mut backup, mut salvage) = (&*directory, String::new(), String::new());
    scenario(Options::nodes(3), async |cluster| {
        let cli = cluster.cli();
        cli.ok("keyspace create shop --ranges 16 --replication-factor 1")?;
        write(cluster, "shop", "old").await?;
        backup = create(&cli, store, "--timeout 30s", 0)?.0;
        write(cluster, "shop", "new").await?;
        cluster.kill([2, 3])?;
        salvage = create(&cluster.cli_at(1), store, "--salvage", 1)?.0;
        Ok(())
    });
    scenario(Options::nodes(1), async |cluster| {
        let cli = cluster.cli();
        let restore = |flags: &str, code, text| {
            says(&cli, store, &format!("restore STORE --yes --timeout 30s {flags}"), code, text)
        };
        restore("--keyspace shop", 2, "Combine the two with --salvage")?;
        restore(&format!("--at {salvage}"), 2, "no source has the keys of")?;
        restore(&format!("--at {salvage} --salvage"), 2, "must name a backup")?;
        says(&cli, store, "backup verify STORE --backup latest", 1, "ranges are missing")?;

        let one = "--keyspace shop --ranges 1 --as";
        restore(&format!("{one} whole --at {backup}"), 0, "")?;
        ensure!(count(cluster, "whole").await? == [KEYS, 0]);
        restore(&format!("{one} part --at {salvage} --allow-partial"), 0, "incomplete")?;
        let [old, salvaged] = count(cluster, "part").await?;
        ensure!(old == 0 && 0 < salvaged && salvaged < KEYS, "{old} and {salvaged}");
        restore("--salvage", 0, "% of keyspace \"shop\" is as of")?;
        ensure!(count(cluster, "shop").await? == [KEYS - salvaged, salvaged]);
        create(&cli, store, "--timeout 30s", 0)?;
        restore("--replace", 2, "Z); choose one with --cluster")?;
        says(&cli, store, "backup verify STORE", 0, "the connected cluster")?;
        Ok(())
    });
}

#[test]
fn damage_is_remembered_until_it_is_repaired_and_protects_the_older_backup() {
    scenario(Options::nodes(1), async |cluster| {
        let (cli, store) = (cluster.cli(), cluster.folder().join("store"));
        let says = |line: &str, code, text: &str| says(&cli, &store, line, code, text);
        write(cluster, "default", "old").await?;
        let (_, older) = create(&cli, &store, "--full --timeout 30s", 0)?;
        write(cluster, "default", "new").await?;
        let (id, newer) = create(&cli, &store, "--full --timeout 30s", 0)?;
        says("backup verify STORE --backup latest", 0, "all can be restored")?;
        let object = newer.join("000001.data");
        let sound = fs::read(&object)?;
        let mut corrupt = sound.clone();
        corrupt[sound.len() / 2] ^= 1;
        fs::write(&object, corrupt)?;

        says("backup prune STORE --keep 0s --yes", 1, "no sound successor")?;
        says("backup list STORE", 1, "damaged")?;
        says("backup verify STORE --quick", 1, &id)?;
        let restore = "restore STORE --keyspace default --as copy --yes --timeout 30s";
        says(restore, 3, "--allow-partial")?;
        says(&format!("{restore} --allow-partial"), 0, &id)?;
        ensure!(count(cluster, "copy").await? == [KEYS, 0]);

        fs::write(&object, sound)?;
        says("backup verify STORE", 0, "all can be restored")?;
        says("backup list STORE", 0, "verified")?;
        says("backup prune STORE --keep 0s --yes", 0, "deleted 1 backup")?;
        ensure!(!older.join("MANIFEST").exists());
        Ok(())
    });
}

#[test]
fn unreadable_backup_matters_only_if_it_may_be_the_newest() {
    scenario(Options::nodes(1), async |cluster| {
        let (cli, store) = (cluster.cli(), cluster.folder().join("store"));
        let says = |line: &str, code, text: &str| says(&cli, &store, line, code, text);
        let full = || create(&cli, &store, "--full --timeout 30s", 0);
        let [first, second, third] = [full()?, full()?, full()?];
        // Unlike permissions, a link to itself keeps even root from reading.
        let lock = |directory: &Path| {
            fs::remove_file(directory.join("MANIFEST"))?;
            std::os::unix::fs::symlink("MANIFEST", directory.join("MANIFEST"))
        };
        lock(&first.1)?;
        says("restore STORE --dry-run", 0, &third.0)?;
        says("backup list STORE", 1, &second.0)?;
        says("backup prune STORE --keep 1h --yes", 0, "1 unreadable backup")?;
        lock(&third.1)?;
        says("restore STORE --dry-run", 3, &third.0)?;
        says("restore STORE --dry-run --allow-partial", 0, &second.0)?;
        says(&format!("restore STORE --dry-run --at {}", second.0), 0, "")?;
        fs::remove_file(third.1.join("MANIFEST"))?;
        says("restore STORE --dry-run", 2, "has recorded")?;
        says("restore STORE --dry-run --allow-partial", 0, "has no manifest")?;
        Ok(())
    });
}

#[test]
fn newer_backup_of_one_keyspace_is_not_passed_over() {
    scenario(Options::nodes(1), async |cluster| {
        let (cli, store) = (cluster.cli(), cluster.folder().join("store"));
        create(&cli, &store, "--timeout 30s", 0)?;
        create(&cli, &store, "--keyspace default --timeout 30s", 0)?;
        let restore = "restore STORE --replace --dry-run";
        says(&cli, &store, restore, 0, "")?;
        cli.ok("put key new")?;
        create(&cli, &store, "--keyspace default --timeout 30s", 0)?;
        says(&cli, &store, restore, 2, "has newer data of keyspace \"default\"")?;
        cli.ok("put key newer")?;
        create(&cli, &store, "--keyspace default --prefix k --timeout 30s", 0)?;
        says(
            &cli,
            &store,
            &format!("{restore} --keyspace default"),
            2,
            "with --keyspace and --prefix",
        )?;
        Ok(())
    });
}

#[test]
fn mistaken_times_and_directories_are_explained() {
    scenario(Options::nodes(1), async |cluster| {
        let (cli, store) = (cluster.cli(), cluster.folder().join("store"));
        let (id, directory) = create(&cli, &store, "--timeout 30s", 0)?;
        for (at, code, text) in [
            ("2999-01-01T00:00:00Z", 2, "is in the future"),
            ("latest", 0, &id),
            ("-0s", 0, "stores later times with its next backup"),
            ("-20h", 2, "the earliest is of"),
        ] {
            says(&cli, &store, &format!("restore STORE --dry-run --at {at}"), code, text)?;
        }
        let mut runner = cli.start(["backup", "run", &store.to_string_lossy()])?;
        let now = "restore STORE --dry-run --at 0s";
        until(async || says(&cli, &store, now, 2, "has not stored")).await?;
        runner.kill()?;
        let remedy = format!("give the store, {}\n", store.canonicalize()?.display());
        for inside in directory.ancestors().take(2) {
            says(&cli, inside, "restore STORE --dry-run", 2, &remedy)?;
        }
        Ok(())
    });
}
