//! The temporary cluster that a benchmark starts for itself, usually of three nodes. It has its own
//! addresses and directory, so it does not disturb a running local cluster.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, bail};
use holdfast_admin::{self as admin, network};
use holdfast_local::{Layout, cpu_seconds, lifecycle, resident_bytes};
use holdfast_model::Splits;
use rustix::process::Signal;

/// Loopback address and ports of the nodes; they do not collide with a running local cluster.
const ADDRESS: &str = "127.0.0.77";
const PORT_BASE: u16 = 17_400;
const DIRECTORY: &str = "target/bench-cluster";
/// The same for the nodes that use TLS.
const ENCRYPTED_ADDRESS: &str = "127.0.0.78";
const ENCRYPTED_DIRECTORY: &str = "target/bench-cluster-tls";
/// Longest wait for the status of a node.
const STATUS_LIMIT: Duration = Duration::from_secs(5);

/// The nodes, with their addresses and directories. Dropping this stops them and deletes their
/// data.
pub struct Nodes(Layout);

impl Nodes {
    /// Starts three empty nodes with `settings` on top of the defaults, bootstraps the cluster and
    /// waits until it is healthy.
    ///
    /// # Errors
    /// The nodes do not start or do not become healthy.
    pub async fn start(settings: Vec<String>) -> Result<Self> {
        Self::start_some(3, settings).await
    }

    /// Does the same for `count` nodes.
    ///
    /// # Errors
    /// Those of [`Nodes::start`].
    pub async fn start_some(count: u16, settings: Vec<String>) -> Result<Self> {
        let mut nodes = Self::at(ADDRESS, DIRECTORY)?;
        nodes.0.nodes = count;
        nodes.0.settings = settings;
        nodes.launch()?;
        lifecycle::bootstrap_and_wait(&nodes.0).await?;
        Ok(nodes)
    }

    /// Starts a second cluster of three nodes with TLS. From then on, this process can connect only
    /// to them and to the nodes of [`Nodes::start`].
    ///
    /// # Errors
    /// Those of [`Nodes::start`].
    pub async fn start_encrypted() -> Result<Self> {
        let mut nodes = Self::at(ENCRYPTED_ADDRESS, ENCRYPTED_DIRECTORY)?;
        nodes.0.is_encrypted = true;
        // Launching creates the certificates.
        nodes.launch()?;
        network::encrypt_all_but(ADDRESS, &nodes.0.files())?;
        lifecycle::bootstrap_and_wait(&nodes.0).await?;
        Ok(nodes)
    }

    /// Returns three empty nodes that do not run; those of an interrupted measurement are deleted.
    fn at(address: &str, folder: &str) -> Result<Self> {
        let mut layout = Layout::standard(&PathBuf::from(folder), 3)?;
        layout.address = address.into();
        layout.port_base = PORT_BASE;
        // The idle benchmark assumes that the keyspace `default` keeps its eight ranges.
        layout.splits = Splits::Never;
        lifecycle::stop_all(&layout);
        let _ = std::fs::remove_dir_all(folder);
        Ok(Self(layout))
    }

    /// Starts the nodes that are not running, without waiting for them.
    ///
    /// # Errors
    /// A port is taken, or the binary is missing.
    pub fn launch(&self) -> Result<()> {
        lifecycle::launch_missing(&self.0).map(|_| ())
    }

    /// Replaces the settings with which nodes are launched.
    pub fn configure(&mut self, settings: Vec<String>) {
        self.0.settings = settings;
    }

    /// Stops all nodes gracefully.
    pub fn stop(&self) {
        lifecycle::stop_all(&self.0);
    }

    /// Sends SIGKILL to all nodes at once.
    pub fn kill(&self) {
        lifecycle::kill_all(&self.0);
    }

    /// Sends SIGKILL to node `i`.
    pub fn kill_one(&self, i: u16) {
        if let Some(process) = self.0.process(i) {
            // An error means that the process has already exited.
            let _ = process.signal(Signal::KILL);
        }
    }

    /// Returns the ids of the ranges that node `i` leads, according to its own status.
    ///
    /// # Errors
    /// The node does not respond.
    pub async fn ranges_led_by(&self, i: u16) -> Result<BTreeSet<u64>> {
        let status = admin::status(&self.0.client(i), STATUS_LIMIT).await?;
        let led = status.replicas.iter().filter(|replica| replica.role == "leader");
        Ok(led.map(|replica| replica.range_id).collect())
    }

    /// Returns the client address of node `i`.
    pub fn endpoint(&self, i: u16) -> String {
        self.0.client(i)
    }

    /// Returns the client addresses.
    pub fn endpoints(&self) -> Vec<String> {
        self.0.numbers().map(|i| self.0.client(i)).collect()
    }

    /// Returns the HTTP address of the node that leads a range of `keyspace`.
    ///
    /// # Errors
    /// A node does not respond, or none leads one.
    pub async fn http_of_leader(&self, keyspace: &str) -> Result<String> {
        for i in self.0.numbers() {
            let status = admin::status(&self.0.client(i), STATUS_LIMIT).await?;
            let mut replicas = status.replicas.iter();
            if replicas.any(|replica| replica.role == "leader" && replica.keyspace == keyspace) {
                return Ok(self.0.http(i));
            }
        }
        bail!("no node leads a range of {keyspace}")
    }

    /// Returns the path of a file beside the data of the nodes, which is deleted with them.
    pub fn file(&self, name: &str) -> PathBuf {
        self.0.root.join(name)
    }

    /// Returns the ids of the running processes.
    pub fn pids(&self) -> Vec<i32> {
        self.0.numbers().filter_map(|i| self.0.process(i).map(|p| p.pid)).collect()
    }

    /// Returns the resident memory of the largest process, in bytes.
    pub fn resident_bytes_max(&self) -> u64 {
        self.pids().into_iter().filter_map(resident_bytes).max().unwrap_or(0)
    }

    /// Returns the size of all range files on the node where it is largest, in bytes.
    pub fn range_bytes_max(&self) -> u64 {
        self.0.numbers().map(|i| bytes_of(&self.ranges(i))).max().unwrap_or(0)
    }

    /// Drops the files of all ranges from the page cache.
    pub fn evict_ranges(&self) {
        self.0.numbers().for_each(|i| evict(&self.ranges(i)));
    }

    fn ranges(&self, i: u16) -> PathBuf {
        self.0.folder(i).join("data").join("ranges")
    }
}

impl Drop for Nodes {
    fn drop(&mut self) {
        lifecycle::stop_all(&self.0);
        let _ = std::fs::remove_dir_all(&self.0.root);
    }
}

/// Returns the total CPU time of these processes, in seconds.
pub fn cpu_of(pids: &[i32]) -> f64 {
    pids.iter().filter_map(|pid| cpu_seconds(*pid)).sum()
}

/// Drops the files at or below `path` from the page cache; files that vanish are skipped.
fn evict(path: &Path) {
    if let Ok(entries) = std::fs::read_dir(path) {
        return entries.flatten().for_each(|entry| evict(&entry.path()));
    }
    #[cfg(target_os = "linux")]
    if let Ok(file) = std::fs::File::open(path) {
        // This is only advice. The reported disk reads show whether the kernel followed it.
        let _ = rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed);
    }
}

/// Returns the size of all files below `folder`; files that vanish meanwhile count as 0.
fn bytes_of(folder: &Path) -> u64 {
    let Ok(entries) = std::fs::read_dir(folder) else { return 0 };
    let size = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(meta) if meta.is_dir() => bytes_of(&entry.path()),
        Ok(meta) => meta.len(),
        Err(_) => 0,
    };
    entries.flatten().map(size).sum()
}
