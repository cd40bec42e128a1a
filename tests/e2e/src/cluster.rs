//! Clusters of real processes.

use std::collections::BTreeMap;
use std::fs;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use holdfast_client::{Client, Environment, Splits};
use holdfast_runtime::net::Net;
use holdfast_wire::v1;

use crate::address::{Addresses, directory, temporary_directory};
use crate::cli::Cli;
use crate::link::{Callers, Links};
use crate::node::Node;
use crate::rpc::Rpc;
use crate::scenario::is_test;
use crate::wait::{PATIENCE, eventually, extended};

/// Longest time until every range has a leader and is fully replicated.
const HEALTHY_LIMIT: Duration = Duration::from_secs(60);
/// Longest wait for the status of a node, which may be paused.
const STATUS_LIMIT: Duration = Duration::from_secs(3);
/// Longest time until a started process answers.
const ANSWER_LIMIT: Duration = Duration::from_secs(30);

/// The folder of a cluster that kept data is unpacked into.
const KEPT: &str = "kept";

/// The configuration of a cluster.
#[derive(Clone, Debug, Default)]
pub struct Options {
    nodes: usize,
    settings: Vec<String>,
    is_single: bool,
    is_left_empty: bool,
    is_linked: bool,
    is_on_disk: bool,
    small_disks: BTreeMap<usize, u64>,
    kept: Option<PathBuf>,
    program: Option<PathBuf>,
    cli_program: Option<PathBuf>,
    splits: Option<Splits>,
    sync_delay: Duration,
}

impl Options {
    /// Returns options for this many nodes that form one cluster. Its keyspace `default` has eight
    /// ranges that never split.
    pub fn nodes(nodes: usize) -> Self {
        Self { nodes, ..Self::default() }
    }

    /// Returns options for one node, started with `--single`. Its keyspace `default` has one range
    /// that splits automatically.
    pub fn single() -> Self {
        Self { nodes: 1, is_single: true, ..Self::default() }
    }

    /// Sets whether the ranges of the keyspace `default` split. It starts with one range if they
    /// may, and with eight otherwise.
    #[must_use]
    pub fn splits(mut self, splits: Splits) -> Self {
        self.splits = Some(splits);
        self.set(format!("cluster.splits={}", splits.name()))
    }

    /// Configures the nodes, but neither starts them nor creates the cluster.
    #[must_use]
    pub fn left_empty(mut self) -> Self {
        self.is_left_empty = true;
        self
    }

    /// Connects the nodes through a network that can inject faults.
    #[must_use]
    pub fn linked(mut self) -> Self {
        self.is_linked = true;
        self
    }

    /// Keeps the data of a test below `target/`, even if `TMPDIR` is set.
    #[must_use]
    pub fn on_disk(mut self) -> Self {
        self.is_on_disk = true;
        self
    }

    /// Makes heartbeats and elections four times as slow. Ranges then need less CPU time, and keep
    /// their leaders on a busy machine.
    #[must_use]
    pub fn slow_elections(self) -> Self {
        self.set("raft.heartbeat_ms=1000")
            .set("raft.election_min_ms=2000")
            .set("raft.election_max_ms=2800")
    }

    /// Puts the data of node `number` on a separate disk of `bytes` bytes. That requires the
    /// permission to mount one; without it [`Node::small_disk`] returns `None`.
    #[must_use]
    pub fn small_disk(mut self, number: usize, bytes: u64) -> Self {
        self.small_disks.insert(number, bytes);
        self
    }

    /// Returns options for nodes of an earlier cluster. `archive` contains their data directories
    /// `n1`, `n2` …, and anything else that [`Cluster::folder`] should contain.
    pub fn kept(nodes: usize, archive: impl Into<PathBuf>) -> Self {
        Self { nodes, kept: Some(archive.into()), ..Self::default() }
    }

    /// Starts every node with `program`, another version of `holdfastd`.
    #[must_use]
    pub fn program(mut self, program: impl Into<PathBuf>) -> Self {
        self.program = Some(program.into());
        self
    }

    /// Uses another build: `holdfast` for commands, and the `holdfastd` beside it for every node.
    #[must_use]
    pub fn binaries(mut self, holdfast: PathBuf) -> Self {
        self.program = Some(holdfast.with_file_name("holdfastd"));
        self.cli_program = Some(holdfast);
        self
    }

    /// Delays every `fsync` and `fdatasync` of every node; needs `strace`.
    #[must_use]
    pub fn sync_delay(mut self, delay: Duration) -> Self {
        self.sync_delay = delay;
        self
    }

    /// Sets a configuration value for every node, as `section.key=value`.
    #[must_use]
    pub fn set(mut self, setting: impl Into<String>) -> Self {
        self.settings.push(setting.into());
        self
    }
}

/// A cluster of real processes, numbered from 1. Dropping it kills them and deletes their data.
#[derive(Debug)]
pub struct Cluster {
    root: PathBuf,
    addresses: Addresses,
    /// Arguments that every node starts with.
    arguments: Vec<String>,
    /// The setting that the request for the bootstrap has.
    splits: v1::Splits,
    nodes: Vec<Node>,
    /// The `holdfast` binary, if it is not the one that was built with this program.
    cli_program: Option<PathBuf>,
    /// Number of nodes that there ever were.
    made: usize,
    /// The logs of nodes whose folders were deleted.
    old_logs: Vec<String>,
    links: Option<Links>,
    /// The network to the client ports, if it is not the machine's own.
    net: Option<Arc<dyn Net>>,
    /// Reserves the addresses of nodes that cannot use others.
    _place: Option<TcpListener>,
}

impl Cluster {
    /// Starts the nodes, creates the cluster and waits until it is healthy, depending on `options`.
    pub async fn start(options: &Options) -> Result<Self> {
        let mut cluster = Self::prepare(options).await?;
        let started = cluster.start_and_found(options).await;
        if let Err(error) = started {
            cluster.print_logs();
            return Err(error);
        }
        Ok(cluster)
    }

    async fn prepare(options: &Options) -> Result<Self> {
        let (addresses, place) = match &options.kept {
            Some(_) => Addresses::kept(options.nodes).await.map(|(at, held)| (at, Some(held)))?,
            None => (Addresses::next(), None),
        };
        let root = if options.is_on_disk { directory() } else { temporary_directory() };
        fs::create_dir(root.join(KEPT))?;
        if let Some(archive) = &options.kept {
            unpack(archive, &root)?;
        }
        let settings = options.settings.iter();
        let arguments: Vec<String> =
            settings.flat_map(|setting| ["--set".to_owned(), setting.clone()]).collect();
        let mut nodes = Vec::new();
        let callers = Callers::default();
        let peers: Vec<String> = (1..=options.nodes).map(|i| addresses.peer(i)).collect();
        for i in 1..=options.nodes {
            let ports = [addresses.client(i), addresses.peer(i), addresses.http(i)];
            let mut node = Node::new(root.join(format!("n{i}")), ports);
            node.is_caller(callers.clone(), i);
            node.set_sync_delay(options.sync_delay);
            if let Some(program) = &options.program {
                node.begins_with(program.clone());
            }
            if options.is_linked {
                node.listens_behind(addresses.behind(i));
            }
            let others = peers.iter().filter(|peer| **peer != node.peer).cloned();
            node.write_config(&others.collect::<Vec<_>>())?;
            if options.kept.is_some() {
                fs::rename(root.join(KEPT).join(format!("n{i}")), node.data())?;
            }
            let single = options.is_single.then(|| "--single".to_owned());
            node.set_arguments(arguments.iter().cloned().chain(single).collect());
            if let Some(bytes) = options.small_disks.get(&i) {
                node.mount_small_disk(*bytes)?;
            }
            nodes.push(node);
        }
        let links = options.is_linked.then(|| Links::new(callers));
        Ok(Self {
            root,
            addresses,
            arguments,
            splits: options.splits.map_or(v1::Splits::Unspecified, Into::into),
            made: nodes.len(),
            nodes,
            cli_program: options.cli_program.clone(),
            old_logs: Vec::new(),
            links,
            net: None,
            _place: place,
        })
    }

    async fn start_and_found(&mut self, options: &Options) -> Result<()> {
        if let Some(links) = &self.links {
            for (to, node) in (1..).zip(&self.nodes) {
                links.open(to, &node.peer, &node.peer_inside).await?;
            }
        }
        if options.is_left_empty {
            return Ok(());
        }
        if !options.is_single && options.kept.is_none() {
            return self.bootstrap().await;
        }
        self.start_all().await?;
        self.healthy().await
    }

    /// Starts all nodes, which are empty, creates the cluster, and waits until it is healthy.
    ///
    /// # Errors
    /// Those of [`Cluster::start_all`], [`Cluster::found`] and [`Cluster::healthy`].
    pub async fn bootstrap(&mut self) -> Result<()> {
        self.start_all().await?;
        // On a busy machine, a probe may time out. The request can be repeated.
        eventually(HEALTHY_LIMIT, async || self.found().await).await?;
        self.healthy().await
    }

    /// Starts all nodes, and waits until they respond.
    ///
    /// # Errors
    /// Those of [`Cluster::start_node`].
    pub async fn start_all(&mut self) -> Result<()> {
        self.nodes.iter_mut().try_for_each(Node::start)?;
        for i in 1..=self.size() {
            self.answers(i).await?;
        }
        Ok(())
    }

    /// Starts node `i`, and waits until it responds.
    ///
    /// # Errors
    /// If it is already running, exits, or does not respond.
    pub async fn start_node(&mut self, i: usize) -> Result<()> {
        self.node_mut(i).start()?;
        self.answers(i).await.map(drop)
    }

    /// Kills `nodes`.
    ///
    /// # Errors
    /// If one of them is not running.
    pub fn kill(&mut self, nodes: impl IntoIterator<Item = usize>) -> Result<()> {
        nodes.into_iter().try_for_each(|i| self.node_mut(i).kill())
    }

    /// Creates the cluster through node 1.
    ///
    /// # Errors
    /// The error from node 1.
    pub async fn found(&self) -> Result<v1::InitResponse> {
        let request = v1::InitRequest {
            peer_addresses: self.nodes.iter().map(|node| node.peer.clone()).collect(),
            replication_factor: 0,
            splits: self.splits.into(),
        };
        let mut request = tonic::Request::new(request);
        request.set_timeout(HEALTHY_LIMIT);
        let rpc = self.rpc(1).await?;
        Ok(rpc.cluster().init(request).await.context("founding")?.into_inner())
    }

    /// Starts one more node, which is empty and has the others as seeds; returns its number. It
    /// joins the cluster by itself.
    ///
    /// # Errors
    /// If the node does not answer.
    pub async fn add_node(&mut self) -> Result<usize> {
        self.made += 1;
        let (number, at) = (self.made, &self.addresses);
        let ports = [at.client(number), at.peer(number), at.http(number)];
        let mut node = Node::new(self.root.join(format!("n{number}")), ports);
        if let Some(links) = &self.links {
            node.is_caller(links.callers(), number);
            node.listens_behind(at.behind(number));
            links.open(number, &node.peer, &node.peer_inside).await?;
        }
        let seeds: Vec<String> = self.nodes.iter().map(|node| node.peer.clone()).collect();
        node.write_config(&seeds)?;
        node.set_arguments(self.arguments.clone());
        node.start()?;
        self.nodes.push(node);
        let i = self.size();
        self.answers(i).await?;
        Ok(i)
    }

    /// Configures as many other nodes, with their own addresses and seeds, and starts none.
    ///
    /// # Errors
    /// Errors of the file system.
    pub async fn neighbor(&self) -> Result<Self> {
        Self::prepare(&Options::nodes(self.size())).await
    }

    /// Takes node `i` out of the cluster's nodes. The numbers of later ones decrease by one.
    ///
    /// # Panics
    /// If there is no such node, or the links of later ones would be those of others.
    pub fn take_out(&mut self, i: usize) -> Node {
        assert!(self.links.is_none() || i == self.size(), "links keep the numbers of their nodes");
        self.nodes.remove(i - 1)
    }

    /// Whether the nodes keep less of each log than by default, so that a node that was away for
    /// some seconds needs a snapshot.
    pub fn has_short_logs(&self) -> bool {
        self.arguments.iter().any(|set| set.starts_with("journal.retention_range_bytes="))
    }

    /// Ends the node that was added last and deletes its folder, but keeps its log for
    /// [`Cluster::keep_logs`]. The next one gets its addresses.
    ///
    /// # Errors
    /// If the folder cannot be deleted.
    pub fn discard_last(&mut self) -> Result<()> {
        let mut node = self.take_out(self.size());
        self.made -= 1;
        if node.is_running() {
            node.kill()?;
        }
        self.old_logs.push(node.log());
        node.discard()
    }

    /// Returns the network between the nodes.
    ///
    /// # Panics
    /// If the cluster was created without [`Options::linked`].
    pub fn links(&self) -> &Links {
        self.links.as_ref().expect("the cluster was made with links")
    }

    /// Cuts node `alone` off from all others, or reconnects it. Clients can reach it at all times.
    ///
    /// # Panics
    /// Those of [`Cluster::links`].
    pub fn cut_off(&self, alone: usize, is_cut: bool) {
        for other in (1..=self.size()).filter(|other| *other != alone) {
            for (from, to) in [(alone, other), (other, alone)] {
                self.links().change(from, to, |rule| rule.cut = is_cut);
            }
        }
    }

    /// Returns a folder for the files of a test. It has those that came with [`Options::kept`].
    pub fn folder(&self) -> PathBuf {
        self.root.join(KEPT)
    }

    /// Unpacks `archive` into [`Cluster::folder`], without giving its data to the nodes.
    ///
    /// # Errors
    /// If GNU tar fails.
    pub fn unpack(&self, archive: &Path) -> Result<()> {
        unpack(archive, &self.root)
    }

    /// Returns the number of nodes.
    pub fn size(&self) -> usize {
        self.nodes.len()
    }

    /// Returns node `i`, counted from 1.
    ///
    /// # Panics
    /// If there is no such node.
    pub fn node(&self, i: usize) -> &Node {
        self.nodes.get(i.wrapping_sub(1)).expect("nodes are numbered from 1")
    }

    /// Returns node `i`, counted from 1.
    ///
    /// # Panics
    /// If there is no such node.
    pub fn node_mut(&mut self, i: usize) -> &mut Node {
        self.nodes.get_mut(i.wrapping_sub(1)).expect("nodes are numbered from 1")
    }

    /// Returns the client addresses of all nodes.
    pub fn endpoints(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.client.clone()).collect()
    }

    /// Returns a command line client for all nodes. It runs in [`Cluster::folder`].
    pub fn cli(&self) -> Cli {
        self.cli_for(&self.endpoints())
    }

    /// Returns a command line client for node `i`.
    pub fn cli_at(&self, i: usize) -> Cli {
        self.cli_for(std::slice::from_ref(&self.node(i).client))
    }

    fn cli_for(&self, endpoints: &[String]) -> Cli {
        let cli = Cli::new(endpoints).within(self.folder());
        self.cli_program.iter().fold(cli, |cli, program| cli.with_program(program))
    }

    /// Returns a client of the cluster.
    ///
    /// # Errors
    /// If the cluster cannot be reached.
    pub async fn client(&self) -> Result<Client> {
        let builder = Client::builder(self.endpoints());
        let builder = if is_test() { builder.deadline(PATIENCE) } else { builder };
        let builder = match self.net.clone() {
            Some(net) => builder.environment(Environment { net, ..Environment::default() }),
            None => builder,
        };
        Ok(builder.connect().await?)
    }

    /// Returns the builder of a client whose only endpoint is node `i`.
    pub fn client_at(&self, i: usize) -> holdfast_client::ClientBuilder {
        Client::builder([self.node(i).client.clone()]).deadline(PATIENCE)
    }

    /// Connects to the client ports over `net` from now on; `None` is the machine's own network.
    pub fn connects_over(&mut self, net: Option<Arc<dyn Net>>) {
        self.net = net;
    }

    /// Returns a connection to node `i` that sends messages unchanged.
    ///
    /// # Errors
    /// If the node does not listen.
    pub async fn rpc(&self, i: usize) -> Result<Rpc> {
        match self.net.clone() {
            Some(net) => Rpc::over(net, &self.node(i).client),
            None => Rpc::connect(&self.node(i).client).await,
        }
    }

    /// Returns the status of node `i`.
    ///
    /// # Errors
    /// If the node does not answer.
    pub async fn status(&self, i: usize) -> Result<v1::StatusResponse> {
        let asked = async {
            let mut cluster = self.rpc(i).await?.cluster();
            Ok(cluster.status(v1::StatusRequest::default()).await?.into_inner())
        };
        let is_paused = self.node(i).is_paused().unwrap_or(false);
        let limit = if is_test() && !is_paused { PATIENCE } else { STATUS_LIMIT };
        tokio::time::timeout(limit, asked).await.context("no status in time")?
    }

    /// Returns the status of the replica of `range` on node `i`.
    ///
    /// # Errors
    /// If the node does not respond, or has no such replica.
    pub async fn replica(&self, i: usize, range: u64) -> Result<v1::ReplicaStatus> {
        let replicas = self.status(i).await?.replicas;
        replicas.into_iter().find(|one| one.range_id == range).context("no replica there")
    }

    /// Waits until node `i` answers, and returns its status.
    ///
    /// # Errors
    /// If the node does not answer within half a minute, or has ended.
    pub async fn answers(&mut self, i: usize) -> Result<v1::StatusResponse> {
        let end = Instant::now() + extended(ANSWER_LIMIT);
        loop {
            let error = match self.status(i).await {
                Ok(status) => return Ok(status),
                Err(error) => error,
            };
            ensure!(self.node_mut(i).is_running(), "node {i} has ended");
            if Instant::now() >= end {
                return Err(error).with_context(|| format!("node {i} does not answer"));
            }
            tokio::time::sleep(Duration::from_millis(25)).await;
        }
    }

    /// Returns the number, counted from 1, of the node with the id `id`.
    ///
    /// # Errors
    /// If no node that answers has this id.
    pub async fn number_of(&self, id: u64) -> Result<usize> {
        for i in 1..=self.size() {
            if self.status(i).await.is_ok_and(|status| status.node_id == id) {
                return Ok(i);
            }
        }
        bail!("no node answers that has the id {id}")
    }

    /// Returns the node that leads the range of `key` in the keyspace of `client`, and the range.
    ///
    /// # Errors
    /// If the range has no leader within half a minute.
    pub async fn leader_of(&self, client: &Client, key: &str) -> Result<(usize, u64)> {
        let map = client.map();
        let range =
            map.lookup(client.keyspace_name(), holdfast_model::position(key.as_bytes()))?.id.0;
        let leader = eventually(ANSWER_LIMIT, async || self.leader(range).await).await?;
        Ok((leader, range))
    }

    /// Returns the node that reports leading `range` in the newest term.
    ///
    /// # Errors
    /// If no node leads it now.
    pub async fn leader(&self, range: u64) -> Result<usize> {
        let mut newest = None;
        for i in 1..=self.size() {
            let Ok(status) = self.status(i).await else { continue };
            let mut led = status.replicas.iter().filter(|r| r.role == "leader");
            if let Some(replica) = led.find(|r| r.range_id == range) {
                newest = newest.max(Some((replica.term, i)));
            }
        }
        newest.map(|(_, i)| i).with_context(|| format!("range {range} has no leader"))
    }

    /// Returns the ranges that node `i` leads.
    ///
    /// # Errors
    /// If the node does not answer.
    pub async fn led_by(&self, i: usize) -> Result<Vec<u64>> {
        let replicas = self.status(i).await?.replicas;
        Ok(replicas.into_iter().filter(|r| r.role == "leader").map(|r| r.range_id).collect())
    }

    /// Waits until every node serves and every range has a leader and is fully replicated.
    ///
    /// # Errors
    /// Returns the remaining problem after a minute.
    pub async fn healthy(&self) -> Result<()> {
        self.healthy_but_for(None).await
    }

    /// Like [`Cluster::healthy`], for a cluster whose node `lost` has lost its data: that node need
    /// not serve, and ranges need not be replicated there.
    ///
    /// # Errors
    /// Returns the remaining problem after a minute.
    pub async fn healthy_but_for(&self, lost: Option<usize>) -> Result<()> {
        eventually(HEALTHY_LIMIT, async || self.is_healthy(lost).await).await
    }

    /// Checks once for the state that [`Cluster::healthy`] waits for.
    ///
    /// # Errors
    /// Returns the problem.
    pub async fn healthy_now(&self) -> Result<()> {
        self.is_healthy(None).await
    }

    async fn is_healthy(&self, lost: Option<usize>) -> Result<()> {
        let mut led = BTreeMap::new();
        for i in 1..=self.size() {
            let status = match self.status(i).await {
                // A node that answers may still lead ranges whose data it has not lost.
                Err(_) if Some(i) == lost => continue,
                status => status?,
            };
            let is_serving = status.state == "serving" || Some(i) == lost;
            ensure!(is_serving, "node {i} is {}", status.state);
            ensure!(status.unready.is_empty() || lost.is_some(), "node {i}: {}", status.unready);
            for replica in status.replicas.into_iter().filter(|r| r.role == "leader") {
                led.insert(replica.range_id, replica.fully_replicated || lost.is_some());
            }
        }
        let whole = if lost == Some(1) { 2 } else { 1 };
        let map =
            self.rpc(whole).await?.cluster().map(v1::MapRequest::default()).await?.into_inner();
        ensure!(map.ranges.len() > 1, "the map names {} ranges", map.ranges.len());
        for range in map.ranges {
            match led.get(&range.id) {
                None => bail!("range {} has no leader", range.id),
                Some(false) => bail!("range {} is not fully replicated", range.id),
                Some(true) => {}
            }
        }
        Ok(())
    }

    /// Waits until a node has logged that it migrated the users to separate records. Clients cannot
    /// read the records themselves.
    ///
    /// # Errors
    /// If no node has after a minute.
    pub async fn users_migrated(&self) -> Result<()> {
        let has_logged = |node: &Node| node.log().contains("migrated users and roles");
        eventually(HEALTHY_LIMIT, async || {
            ensure!(self.nodes.iter().any(has_logged), "no node has migrated the users");
            Ok(())
        })
        .await
    }

    /// Keeps the nodes' logs of the run with `seed`, including those of nodes that have left;
    /// returns lines that name the files.
    pub fn keep_logs(&self, seed: u64) -> Result<Vec<String>> {
        let present = (1..).zip(&self.nodes).map(|(i, node)| (format!("node {i}"), node.log()));
        let gone = (1..).zip(&self.old_logs);
        let gone = gone.map(|(i, log)| (format!("former node {i}"), log.clone()));
        let logs = present.chain(gone).map(|(node, log)| {
            let name = format!("log-{}-{seed}-{}.txt", std::process::id(), node.replace(' ', "-"));
            let path = crate::keep(&name, log.as_bytes())?;
            Ok(format!("    log of {node}: {}", path.display()))
        });
        logs.collect()
    }

    /// Prints the end of every node's log.
    pub fn print_logs(&self) {
        for (i, node) in self.nodes.iter().enumerate() {
            eprintln!(
                "--- end of the log of node {} ({})\n{}",
                i + 1,
                node.client,
                node.log_tail()
            );
        }
    }
}

/// Unpacks `archive` into its folder below `root`. Sparse files remain sparse: journals are
/// preallocated, and would otherwise take a hundred times the space.
fn unpack(archive: &Path, root: &Path) -> Result<()> {
    let folder = root.join(KEPT);
    let mut command = Command::new("tar");
    command.args(["--extract", "--gzip", "--no-same-owner", "--file"]).arg(archive);
    let done = command.arg("--directory").arg(&folder).output().context("GNU tar is needed")?;
    ensure!(done.status.success(), "{command:?}: {}", String::from_utf8_lossy(&done.stderr));
    Ok(())
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.print_logs();
        }
        self.nodes.clear();
        // Anything left is deleted by the guardian.
        let _ = fs::remove_dir_all(&self.root);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_log_of_a_node_that_has_left_is_kept() {
        let mut cluster = Cluster::start(&Options::nodes(2).left_empty()).await.unwrap();
        for i in [1, 2] {
            fs::write(cluster.node(i).folder().join("log"), format!("node {i} speaks")).unwrap();
        }
        cluster.discard_last().unwrap();
        let lines = cluster.keep_logs(7).unwrap();
        let paths = lines.iter().filter_map(|line| line.rsplit_once(": "));
        let texts: Vec<String> = paths.map(|(_, path)| fs::read_to_string(path).unwrap()).collect();
        assert_eq!(texts, ["node 1 speaks", "node 2 speaks"]);
    }
}
