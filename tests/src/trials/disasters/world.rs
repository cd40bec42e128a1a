//! The real clusters of one run next to their model, and the means to compare the two.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::time::Duration;

use anyhow::{Result, ensure};
use holdfast_client::{Client, Splits};
use serde_json::Value;

use super::deletions::History;
use super::model::{EXTRA, SHOP, State, Store, Values};
use super::schedule::Step;
use crate::cli::{Cli, Running};
use crate::cluster::{Cluster, Options};
use crate::node::Node;

/// Longest wait on a busy machine.
pub(super) const PATIENCE: Duration = Duration::from_secs(60);
/// The shortest time after which nodes can be declared lost.
pub(super) const DEAD_AFTER: Duration = Duration::from_secs(10);
/// The store, relative to the directory in which commands run.
pub(super) const STORE: &str = "store";

pub(super) struct World {
    pub cluster: Cluster,
    /// The empty cluster that backups are restored into.
    pub spare: Cluster,
    /// The data of `cluster`. After a loss, it is that of the survivor.
    pub live: State,
    pub store: Store,
    pub histories: BTreeMap<&'static str, History>,
    /// Whether a restore has replaced a keyspace, which stays under another name.
    pub has_replaced: bool,
    /// The wall time in the middle of the last pause.
    pub pause_ms: Option<u64>,
    /// The number of the stopped node, and its data.
    pub stopped: Option<(usize, State)>,
    /// The nodes that were lost last.
    pub lost: Option<Lost>,
    /// The steps and commands so far, with their results.
    pub trace: String,
    /// The number of checked results of each kind.
    pub counts: BTreeMap<&'static str, usize>,
}

pub(super) struct Lost {
    pub nodes: Vec<Node>,
    /// Their IDs, as `--lost` takes them.
    pub ids: String,
    pub state: State,
}

/// The result of a command.
pub(super) struct Outcome {
    pub code: i32,
    pub json: Value,
}

impl World {
    pub async fn start() -> Result<Self> {
        let dead_after = format!("cluster.dead_after_ms={}", DEAD_AFTER.as_millis());
        let options = Options::nodes(3).splits(Splits::Manual).set(dead_after);
        let mut world = Self {
            cluster: Cluster::start(&options).await?,
            spare: Cluster::start(&Options::single()).await?,
            live: State::empty(),
            store: Store::default(),
            histories: BTreeMap::new(),
            has_replaced: false,
            pause_ms: None,
            stopped: None,
            lost: None,
            trace: String::new(),
            counts: BTreeMap::new(),
        };
        std::fs::create_dir_all(world.cluster.folder())?;
        world.create(SHOP, 3).await?;
        Ok(world)
    }

    /// Runs a step, and checks that the cluster then has exactly the keys of the model.
    pub async fn step(&mut self, number: usize, step: Step) -> Result<()> {
        if self.has_quorum() {
            self.live.step = number;
        }
        match step {
            // A recovery can lose the second keyspace.
            Step::Write { keyspace, .. }
            | Step::Delete { keyspace, .. }
            | Step::Split { keyspace, .. }
            | Step::Undelete { keyspace, .. }
                if !self.live.keyspaces.contains(keyspace) => {}
            Step::Create { replicas } => self.create(EXTRA, replicas).await?,
            Step::Write { keyspace, pick } => self.write(keyspace, pick).await?,
            Step::Delete { keyspace, prefix } => self.delete(keyspace, prefix).await?,
            Step::Split { keyspace, pick } => self.split(keyspace, pick).await?,
            Step::History { setting } => self.set_history(setting).await?,
            Step::Pause => self.pause().await,
            Step::Undelete { keyspace, selection, uses_store } => {
                self.undelete(keyspace, selection, uses_store).await?;
            }
            Step::Backup { is_full } => self.back_up(is_full).await?,
            Step::Salvage => self.salvage().await?,
            Step::Damage { damage, pick } => self.damage(damage, pick)?,
            Step::Verify { flags } => self.verify(flags).await?,
            Step::Prune { keeps_all } => self.prune(keeps_all).await?,
            Step::Restore { uses_salvage } => self.restore(uses_salvage).await?,
            Step::RollBack { pick } => self.roll_back(pick).await?,
            Step::Stop { node } => self.stop_node(node).await?,
            Step::Start => self.start_node().await?,
            Step::Lose { survivor } => self.lose(survivor).await?,
            Step::Recover { uses_store } => self.recover(number, uses_store).await?,
            Step::Revive => self.revive().await?,
        }
        if self.has_quorum() {
            self.live.check(&scan(&self.client().await?).await?.1)?;
        }
        self.count("steps");
        Ok(())
    }

    pub fn has_quorum(&self) -> bool {
        self.cluster.size() > 1
    }

    pub fn count(&mut self, kind: &'static str) {
        *self.counts.entry(kind).or_default() += 1;
    }

    /// Returns the numbers of the running nodes.
    pub fn running(&self) -> Vec<usize> {
        let stopped = self.stopped.as_ref().map(|stopped| stopped.0);
        (1..=self.cluster.size()).filter(|node| Some(*node) != stopped).collect()
    }

    fn endpoints(&self) -> Vec<String> {
        self.running().into_iter().map(|node| self.cluster.node(node).client.clone()).collect()
    }

    pub async fn client(&self) -> Result<Client> {
        connect(self.endpoints()).await
    }

    /// Runs a command against the running nodes.
    pub async fn run(&mut self, line: &str) -> Result<Outcome> {
        self.run_at(&self.endpoints(), line).await
    }

    /// Runs a command that must succeed, and returns its document.
    pub async fn must(&mut self, line: &str) -> Result<Value> {
        let outcome = self.run(line).await?;
        ensure!(outcome.code == 0, "`{line}` is possible, but failed");
        Ok(outcome.json)
    }

    pub async fn run_at(&mut self, endpoints: &[String], line: &str) -> Result<Outcome> {
        let mut command = Cli::new(endpoints).command(line.split_whitespace());
        command.args(["-o", "json"]).current_dir(self.cluster.folder());
        command.env("HOLDFAST_TIMEOUT", format!("{}s", PATIENCE.as_secs()));
        command.env("XDG_STATE_HOME", self.cluster.folder());
        let running = Running::start(command, b"")?;
        let finished = tokio::task::spawn_blocking(|| running.finish()).await??;
        let code = finished.code;
        let output = finished.text() + &finished.stderr;
        writeln!(self.trace, "  $ holdfast {line}\n  exit code {code}: {}", output.trim())?;
        ensure!((0..100).contains(&code), "`{line}` has crashed");
        // A negative result is printed on standard error.
        let json = output.lines().find_map(|line| serde_json::from_str(line).ok());
        Ok(Outcome { code, json: json.unwrap_or_default() })
    }
}

pub(super) async fn connect(endpoints: Vec<String>) -> Result<Client> {
    let connect = async || Ok(Client::builder(endpoints.clone()).connect().await?);
    Ok(crate::eventually(PATIENCE, connect).await?.with_deadline(PATIENCE)?)
}

/// Returns the keyspaces of the model that a cluster has, and their keys.
pub(super) async fn scan(client: &Client) -> Result<(BTreeSet<&'static str>, Values)> {
    let map = client.backups().current_map().await?;
    let exists = |name: &&str| map.keyspaces.iter().any(|keyspace| keyspace.name == *name);
    let keyspaces: BTreeSet<_> = [SHOP, EXTRA].into_iter().filter(exists).collect();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let mut values = Values::new();
    for &keyspace in &keyspaces {
        let entries = client.keyspace(keyspace).scan("").collect().await?;
        values.extend(entries.iter().map(|one| ((keyspace, text(&one.key)), text(&one.value))));
    }
    Ok((keyspaces, values))
}
