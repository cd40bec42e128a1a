//! The real clusters of one run next to their model, and the means to compare the two.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use holdfast_client::{Client, Splits};
use serde_json::Value;

use super::access::{Credential, MONITOR};
use super::deletions::History;
use super::model::{EXTRA, SHOP, State, Store, Values};
use super::points::{Point, Recording};
use super::schedule::Step;
use super::setbacks::Loss;
use crate::cli::{Cli, Running};
use crate::cluster::{Cluster, Options};
use crate::fleet::Dialer;
use crate::node::Node;

/// Longest wait on a busy machine.
pub(super) const PATIENCE: Duration = Duration::from_secs(60);
/// The shortest time after which nodes can be declared lost.
pub(super) const DEAD_AFTER: Duration = Duration::from_secs(10);
/// The store, relative to the directory in which commands run.
pub(super) const STORE: &str = "store";

pub(super) struct World {
    pub cluster: Cluster,
    /// The cluster that backups are restored into. It is empty, unless a restore was interrupted.
    pub spare: Cluster,
    pub is_interrupted: bool,
    /// The directory with the CA of both clusters, and their certificates.
    pub certificates: PathBuf,
    /// All credentials that ever existed, except that of the administrator.
    pub credentials: Vec<Credential>,
    /// The data of `cluster`. After a loss, it is that of the survivor.
    pub live: State,
    pub store: Store,
    pub histories: BTreeMap<&'static str, History>,
    /// Whether a keyspace was dropped, which newer backups then lack.
    pub has_dropped: bool,
    pub recording: Option<Recording>,
    pub points: Vec<Point>,
    /// The state of which the data directories were last copied.
    pub snapshot: Option<State>,
    /// Set if the cluster may have lost changes since its last backup.
    pub loss: Option<Loss>,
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
        let certificates = crate::directory();
        let tls = format!("tls.dir={}/node", certificates.display());
        let options = Options::nodes(3).splits(Splits::Manual).set(dead_after);
        let mut world = Self {
            cluster: Cluster::start(&options.set(&tls).left_empty()).await?,
            spare: Cluster::start(&Options::single().set(tls).left_empty()).await?,
            is_interrupted: false,
            certificates,
            credentials: Vec::new(),
            live: State::empty(),
            store: Store::default(),
            histories: BTreeMap::new(),
            has_dropped: false,
            recording: None,
            points: Vec::new(),
            snapshot: None,
            loss: None,
            pause_ms: None,
            stopped: None,
            lost: None,
            trace: String::new(),
            counts: BTreeMap::new(),
        };
        world.issue_certificates()?;
        let administrator = Arc::new(Dialer::of_directory(&world.certificates)?);
        world.cluster.connects_over(Some(administrator.clone()));
        world.spare.connects_over(Some(administrator));
        world.cluster.bootstrap().await?;
        world.spare.start_all().await?;
        world.spare.healthy().await?;
        world.must_in_spare("auth enable").await?;
        world.must("auth enable").await?;
        world.must(&format!("auth user add {MONITOR}")).await?;
        world.create(SHOP, 3).await?;
        Ok(world)
    }

    /// Runs a step, and checks that the cluster then has exactly the keys and grants of the model.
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
            Step::Grant { user, keyspace } => self.grant(user, keyspace).await?,
            Step::Revoke { user } => self.revoke(user).await?,
            Step::AddTenant { has_users } => self.add_tenant(has_users).await?,
            Step::RemoveTenant { keeps_data } => self.remove_tenant(keeps_data).await?,
            Step::CopyTenant { is_in_place } => self.copy_tenant(is_in_place).await?,
            Step::Backup { is_full } => self.back_up(is_full).await?,
            Step::BusyBackup => self.back_up_beside_writes().await?,
            Step::InterruptedBackup { pick } => self.interrupt_backup(pick).await?,
            Step::Outage => self.back_up_during_outage().await?,
            Step::Record => self.record().await?,
            Step::Point => self.point().await,
            Step::Salvage => self.salvage().await?,
            Step::Damage { damage, pick } => self.damage(damage, pick)?,
            Step::Verify { flags } => self.verify(flags).await?,
            Step::Prune { keeps_all } => self.prune(keeps_all).await?,
            Step::Restore { uses_salvage, has_user } => {
                self.restore(uses_salvage, has_user).await?
            }
            Step::InterruptedRestore => self.interrupt_restore().await?,
            Step::RestorePoint { pick } => self.restore_point(pick).await?,
            Step::Snapshot => self.take_snapshot().await?,
            Step::SetBack => self.set_back().await?,
            Step::RollBack { pick } => self.roll_back(pick).await?,
            Step::Stop { node } => self.stop_node(node).await?,
            Step::Start => self.start_node().await?,
            Step::Lose { survivor } => self.lose(survivor).await?,
            Step::Recover(how) => self.recover(number, how).await?,
            Step::Revive => self.revive().await?,
        }
        if self.has_quorum() {
            self.live.check(&scan(&self.client().await?).await?.1)?;
            let endpoints = self.endpoints();
            self.check_readings(&endpoints[number % endpoints.len()], self.live.alone(), true)
                .await?;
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

    pub fn endpoints(&self) -> Vec<String> {
        self.running().into_iter().map(|node| self.cluster.node(node).client.clone()).collect()
    }

    pub async fn client(&self) -> Result<Client> {
        self.connect(self.endpoints()).await
    }

    /// Returns a client of the administrator.
    pub async fn connect(&self, endpoints: Vec<String>) -> Result<Client> {
        let file = |name| self.certificates.join(name);
        let connect = async || {
            let builder = Client::builder(endpoints.clone()).ca(file("ca.crt"));
            Ok(builder.certificate(file("client.crt"), file("client.key")).connect().await?)
        };
        Ok(crate::eventually(PATIENCE, connect).await?.with_deadline(PATIENCE)?)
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

    pub async fn must_in_spare(&mut self, line: &str) -> Result<Value> {
        let outcome = self.run_at(&self.spare.endpoints(), line).await?;
        ensure!(outcome.code == 0, "`{line}` is possible, but failed");
        Ok(outcome.json)
    }

    pub async fn run_at(&mut self, endpoints: &[String], line: &str) -> Result<Outcome> {
        let running = self.launch(endpoints, line)?;
        self.finish(running, line).await
    }

    /// Starts a command of the administrator.
    pub fn launch(&self, endpoints: &[String], line: &str) -> Result<Running> {
        let cli = Cli::new(endpoints).with_certificates(&self.certificates);
        let mut command = cli.within(self.cluster.folder()).command(line.split_whitespace());
        command.args(["-o", "json"]).env("HOLDFAST_TIMEOUT", format!("{}s", PATIENCE.as_secs()));
        Running::start(command, b"")
    }

    /// Sends SIGKILL or SIGTERM to a command, and waits until it has ended.
    pub async fn interrupt(&mut self, mut running: Running, line: &str, kills: bool) -> Result<()> {
        if running.is_running() {
            if kills {
                running.kill()?
            } else {
                running.terminate()?
            }
            self.count("interrupted commands");
        }
        let finished = tokio::task::spawn_blocking(|| running.finish()).await??;
        let output = finished.text() + &finished.stderr;
        Ok(writeln!(self.trace, "  $ holdfast {line}\n  interrupted: {}", output.trim())?)
    }

    pub async fn finish(&mut self, running: Running, line: &str) -> Result<Outcome> {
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

/// Returns the keyspaces of the model that a cluster has, and their keys.
pub(super) async fn scan(client: &Client) -> Result<(BTreeSet<&'static str>, Values)> {
    let map = client.backups().current_map().await?;
    let exists = |name: &&str| map.keyspaces.iter().any(|keyspace| keyspace.name == *name);
    let keyspaces: BTreeSet<_> = [SHOP, EXTRA].into_iter().filter(exists).collect();
    let mut values = Values::new();
    for &keyspace in &keyspaces {
        values.extend(scan_as(client, keyspace, keyspace).await?);
    }
    Ok((keyspaces, values))
}

/// Returns the keys of the keyspace `name`, as those of `original`.
pub(super) async fn scan_as(client: &Client, name: &str, original: &'static str) -> Result<Values> {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let entries = client.keyspace(name).scan("").collect().await?;
    Ok(entries.iter().map(|one| ((original, text(&one.key)), text(&one.value))).collect())
}
