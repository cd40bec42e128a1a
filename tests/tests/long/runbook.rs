//! Runs the commands of the disaster runbook, each in the situation that its section describes.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use holdfast_client::{Client, Revision};
use holdfast_tests::{Cli, Cluster, Finished, Options, PATIENCE, directory, scenario, until};
use serde_json::Value;

/// The shortest time after which nodes can be declared lost.
const QUICK: &str = "cluster.dead_after_ms=10000";
/// The number of keys in each keyspace.
const KEYS: usize = 40;

const DELETED: &str = "Keys were deleted by mistake";
const BAD_DATA: &str = "A program wrote bad data";
const MAJORITY: &str = "A majority is permanently lost";
const NO_SYSTEM: &str = "If no replica of the system range remains";
const EVERYTHING: &str = "Everything is lost";

/// Returns the commands of the page, each with the heading above it.
fn commands() -> Result<Vec<(String, String)>> {
    let page =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/how-to/recover-from-disaster.md");
    let page = fs::read_to_string(page)?;
    let (mut heading, mut is_script) = ("", false);
    let mut commands = Vec::new();
    for line in page.lines().map(str::trim) {
        if line.starts_with("```") {
            is_script = line == "```sh";
        } else if is_script {
            let command = line.strip_prefix("holdfast ").context("only holdfast is run")?;
            commands.push((heading.to_owned(), command.to_owned()));
        } else if line.starts_with('#') {
            heading = line.trim_start_matches(['#', ' ']);
        }
    }
    Ok(commands)
}

/// An operator who follows the page.
struct Operator {
    cli: Cli,
    store: PathBuf,
    /// The backup before the bad writes, which `--at` takes like a time.
    good_time: String,
}

impl Operator {
    fn new(cli: Cli, store: &Path) -> Self {
        Self { cli, store: store.to_owned(), good_time: String::new() }
    }

    fn run(&self, line: &str, code: i32) -> Result<Finished> {
        let line = line.replace("/mnt/backups", &self.store.to_string_lossy());
        let line = line.replace("2026-05-04T12:30:00Z", &self.good_time);
        self.cli.exits(&line, code)
    }

    /// Runs the first commands of a section and confirms them. They must exit with `codes`.
    fn follow_some(&self, section: &str, codes: &[i32]) -> Result<Vec<Finished>> {
        let commands = commands()?.into_iter().filter(|(heading, _)| heading == section);
        let run = |((_, line), code): ((String, String), &i32)| {
            let asks = ["undelete", "restore", "replace", "recover"];
            let asks = line.split(' ').any(|word| asks.contains(&word));
            self.run(&format!("{line} {}", if asks { "--yes" } else { "" }), *code)
        };
        commands.zip(codes).map(run).collect()
    }

    /// Does the same with all commands of a section.
    fn follow(&self, section: &str, codes: &[i32]) -> Result<Vec<Finished>> {
        let count = commands()?.iter().filter(|(heading, _)| heading == section).count();
        ensure!(count == codes.len(), "{section:?} has {count} commands");
        self.follow_some(section, codes)
    }

    /// Returns the plan, as soon as the lost nodes have been unreachable for long enough.
    async fn plan(&self) -> Result<Value> {
        until(async || {
            let plan = self.run("-o json cluster recover --lost 2,3 --dry-run", 0)?;
            Ok(serde_json::from_slice(&plan.stdout)?)
        })
        .await
    }
}

/// Writes `value` to all keys, and returns the highest revision.
async fn fill(client: &Client, value: &'static str) -> Result<Revision> {
    let mut highest = Revision(0);
    for key in 0..KEYS {
        highest = highest.max(client.put(format!("orders/{key}"), value).await?.revision);
    }
    Ok(highest)
}

/// Returns the number of keys that have `value`.
async fn count(client: &Client, value: &str) -> Result<usize> {
    let entries = client.scan("orders/").collect().await?;
    Ok(entries.iter().filter(|entry| entry.value == value).count())
}

/// Kills nodes 2 and 3, once node 1 has everything.
async fn lose_two(cluster: &mut Cluster) -> Result<()> {
    let mut newest = Vec::new();
    for node in [2, 3] {
        newest.extend(cluster.status(node).await?.replicas);
    }
    until(async || {
        for own in cluster.status(1).await?.replicas {
            let mut others = newest.iter().filter(|other| other.range_id == own.range_id);
            ensure!(others.all(|other| other.revision <= own.revision), "node 1 lags");
        }
        Ok(())
    })
    .await?;
    cluster.kill([2, 3])
}

#[test]
fn every_section_with_commands_is_tested() -> Result<()> {
    let headings: BTreeSet<String> = commands()?.into_iter().map(|(heading, _)| heading).collect();
    let tested = [DELETED, BAD_DATA, MAJORITY, NO_SYSTEM, EVERYTHING].map(str::to_owned);
    ensure!(headings == tested.into(), "{headings:?}");
    Ok(())
}

#[test]
fn runbook_brings_the_data_back_after_one_disaster_after_another() {
    let store = directory().join("store");
    scenario(Options::nodes(3).set(QUICK), async |cluster| {
        let mut operator = Operator::new(cluster.cli(), &store);
        operator.run("keyspace create shop --ranges 4", 0)?;
        let shop = cluster.client().await?.keyspace("shop");
        fill(&shop, "good").await?;

        operator.run("--keyspace shop del --prefix orders/", 0)?;
        operator.follow(DELETED, &[0, 0])?;
        ensure!(count(&shop, "good").await? == KEYS);

        let created = operator.run("backup create /mnt/backups", 0)?.text();
        let id = created.split([' ', ':']).find(|word| word.contains("Z-"));
        id.context("the ID of the backup")?.clone_into(&mut operator.good_time);
        fill(&shop, "bad").await?;
        operator.follow(BAD_DATA, &[0, 0, 0, 0, 0])?;
        ensure!(count(&shop, "good").await? == KEYS);

        let before = fill(&shop, "latest").await?;
        let alive = operator.run("cluster recover --lost 2,3 --yes", 2)?;
        ensure!(alive.stderr.contains("leave it out of --lost"), "{alive:?}");
        lose_two(cluster).await?;
        let early = operator.run("cluster recover --lost 2 --yes", 2)?;
        ensure!(early.stderr.contains("--lost 2,3"), "{early:?}");
        let plan = operator.plan().await?;
        ensure!(plan["ranges"].as_array().map(Vec::len) == Some(18), "{plan}");
        ensure!(operator.run("cluster recover --from /mnt/backups", 2)?.stderr.contains("--yes"));
        let steps = operator.follow(MAJORITY, &[3, 0, 0, 0])?;
        ensure!(steps[0].stderr.contains("holdfast cluster recover"), "{:?}", steps[0]);
        ensure!(count(&shop, "latest").await? == KEYS);
        ensure!(shop.put("orders/0", "latest").await?.revision > before);
        ensure!(operator.run("cluster recover --lost 2,3", 0)?.text().contains("nothing to do"));
        operator.run("keyspace create later --ranges 1", 0)?;

        cluster.node_mut(2).start()?;
        ensure!(cluster.node_mut(2).ended(PATIENCE).await?.code() == Some(1));
        ensure!(cluster.node(2).log().contains("lost"), "{}", cluster.node(2).log());
        Ok(())
    });
    scenario(Options::single(), async |cluster| {
        Operator::new(cluster.cli(), &store).follow(EVERYTHING, &[0, 0, 0])?;
        let shop = cluster.client().await?.keyspace("shop");
        ensure!(count(&shop, "latest").await? == KEYS);
        Ok(())
    });
}

#[test]
fn administrator_recovers_ranges_without_a_survivor_from_a_backup() {
    let store = directory().join("store");
    scenario(Options::nodes(3).set(QUICK), async |cluster| {
        let anybody = Operator::new(cluster.cli_at(1), &store);
        anybody.run("keyspace create shop --ranges 8 --replication-factor 1", 0)?;
        let shop = cluster.client().await?.keyspace("shop");
        fill(&shop, "saved").await?;
        anybody.run("backup create /mnt/backups", 0)?;
        fill(&shop, "latest").await?;
        anybody.cli.run_with("auth user add root --password", b"secret")?.expect_code(0)?;
        let key = anybody.run("auth key add root", 0)?.text();
        anybody.run("auth enable", 0)?;
        let root = Operator::new(anybody.cli.with_token(key.trim()), &store);
        // Node 1 has the users when `auth enable` returns. It restarts without range 0.
        for node in [2, 3, 1] {
            cluster.node_mut(node).kill()?;
        }
        cluster.node_mut(1).start()?;
        let plan = root.plan().await?;
        let ranges = plan["ranges"].as_array().context("ranges")?;
        ensure!(ranges.iter().any(|range| range["action"] == "recreate"), "{plan}");
        anybody.run("cluster recover --lost 2,3 --dry-run", 2)?;
        let session = anybody.cli.with_token(&anybody.cli.login("root", "secret")?);
        session.run("cluster recover --lost 2,3 --dry-run")?.expect_code(0)?;

        let refused = root.run("cluster recover --lost 2,3 --yes", 2)?;
        ensure!(refused.stderr.contains("ALL DATA") && refused.stderr.contains("--from"));
        root.follow_some(NO_SYSTEM, &[1])?;
        // The recovery revokes this token, but finishes nevertheless.
        Operator::new(session.clone(), &store).follow_some(MAJORITY, &[3, 0])?;
        has_both_sources(&root)?;
        let late = root.run("cluster recover --lost 2,3 --from /mnt/backups", 0)?;
        ensure!(late.text().contains("nothing to do") && late.stderr.contains("STORE --at 2"));
        session.run("cluster nodes")?.expect_code(2)?;
        root.run("cluster wait", 0)?;
        Ok(fs::write(store.join("key"), key)?)
    });
    scenario(Options::single(), async |cluster| {
        let key = fs::read_to_string(store.join("key"))?;
        let (_, restore) = commands()?.into_iter().rfind(|it| it.0 == NO_SYSTEM).context("none")?;
        Operator::new(cluster.cli(), &store).run(&format!("{restore} --yes"), 0)?;
        has_both_sources(&Operator::new(cluster.cli().with_token(key.trim()), &store))?;
        Ok(())
    });
}

/// Requires that some keys are from the backup, and all others from the survivors.
fn has_both_sources(operator: &Operator) -> Result<()> {
    let values = operator.run("--keyspace shop scan orders/", 0)?.text();
    let [saved, latest] = ["saved", "latest"].map(|value| values.matches(value).count());
    ensure!(saved > 0 && latest > 0 && saved + latest == KEYS, "{values}");
    Ok(())
}
