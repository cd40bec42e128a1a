//! The files, addresses and ports of local nodes.
//!
//! ```text
//! .cluster/n1/            node 1
//!   holdfast.toml         its configuration, written at the first start
//!   data/                 its data directory
//!   log                   its output
//!   pid                   "PID START_TIME" of the running process
//!   settings              its `--set` arguments, one per line; they override holdfast.toml
//! .cluster/certs/         certificates, if the cluster is encrypted; see `holdfast cert`
//! ```

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use holdfast_model::{Splits, setting};
use holdfast_runtime::tls::Files;
use serde::Deserialize;

use crate::certificates::CLIENT_CERTIFICATES;
use crate::process::Recorded;

/// Maximum number of nodes that are looked for in a directory.
const NODES_MAX: u16 = 64;
/// Highest port base for which the ports of all nodes are valid.
const PORT_BASE_MAX: u16 = 65_500;
/// File names in the certificate directory, and in each node's subdirectory of it.
const CERTIFICATES: &[&str] = &["client.crt", "client.key", "ca.key", "ca.crt"];
const NODE_CERTIFICATES: &[&str] = &["node.crt", "node.key", "ca.crt"];
/// Marker line in the configurations of a cluster that commands may use without `--endpoints`.
const DISCOVERY_MARKER: &str =
    "# Commands beside the folder .cluster find it there without endpoints.";

/// The listen addresses in a node's configuration.
#[derive(Clone, Debug, Default, Deserialize)]
struct Listen {
    client: Option<String>,
    peer: Option<String>,
    http: Option<String>,
}

/// The TLS section of a node's configuration.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct Tls {
    dir: String,
    /// A Boolean in any notation that the server accepts.
    accept_plain: Option<toml::Value>,
}

/// The part of a node's configuration that is read here.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct Config {
    listen: Listen,
    tls: Tls,
}

impl Config {
    /// Reads a node's configuration as the server does. `None` if the file cannot be read.
    fn read(path: &Path) -> Option<Self> {
        let text = setting::decode(&fs::read(path).ok()?).ok()?;
        let mut config: Self = toml::from_str(&text).unwrap_or_default();
        let Listen { client, peer, http } = &mut config.listen;
        for address in [client, peer, http].into_iter().flatten() {
            *address = setting::listen_address(setting::unquoted(address));
        }
        Some(config)
    }
}

/// A set of local nodes: a directory, an address and a port base.
#[derive(Clone, Debug)]
pub struct Layout {
    /// Directory that contains `n1/`, `n2/`, …
    pub root: PathBuf,
    /// Loopback address on which all nodes listen.
    pub address: String,
    /// Node i serves clients on this port + i, peers on + 10 + i, HTTP on + 20 + i.
    pub port_base: u16,
    /// Number of nodes, including those still to be created.
    pub nodes: u16,
    /// The server binary.
    pub server: PathBuf,
    /// Whether connections use TLS.
    pub is_encrypted: bool,
    /// Additional `--set` arguments for every node, besides the saved ones.
    pub settings: Vec<String>,
    /// Whether the ranges (shards) of the keyspace `default` split. It applies only at bootstrap.
    pub splits: Splits,
    /// Configurations of existing nodes; their addresses override address and port base.
    configured: BTreeMap<u16, Config>,
}

impl Layout {
    /// Returns the layout of `make cluster`: `.cluster/` here, 127.0.0.1, ports 740i, 741i, 742i.
    pub fn standard(root: &Path, nodes: u16) -> io::Result<Self> {
        let server = std::env::current_exe()?.with_file_name("holdfastd");
        Ok(Self {
            root: root.to_owned(),
            address: "127.0.0.1".into(),
            port_base: 7400,
            nodes,
            server,
            is_encrypted: false,
            settings: Vec::new(),
            splits: Splits::Never,
            configured: BTreeMap::new(),
        })
    }

    /// Returns the numbers of the nodes that the directory already contains. One may be missing: a
    /// removed node's directory is deleted.
    pub fn existing(root: &Path) -> Vec<u16> {
        let is_node = |i: &u16| {
            let folder = root.join(format!("n{i}"));
            folder.join("holdfast.toml").is_file() || folder.join("data").is_dir()
        };
        (1..=NODES_MAX).filter(is_node).collect()
    }

    /// Reads the listen addresses from the configurations of existing nodes, and whether all of
    /// them use TLS. While only some do, clients connect without TLS. The addresses of new nodes
    /// follow from the first node's.
    pub fn read_addresses(&mut self) {
        for i in 1..=NODES_MAX {
            // A node whose configuration cannot be read will refuse to start and report the reason.
            let Some(config) = Config::read(&self.config(i)) else { continue };
            self.configured.insert(i, config);
        }
        self.is_encrypted = self.all_have_certificates();
        let Some((i, config)) = self.configured.first_key_value() else { return };
        let first = config.listen.client.as_deref().and_then(|client| client.rsplit_once(':'));
        let Some((address, port)) = first else { return };
        if let Some(port) = port.parse().ok().filter(|port| (*i..=PORT_BASE_MAX).contains(port)) {
            self.address = address.to_owned();
            self.port_base = port - i;
        }
    }

    /// Whether all existing nodes have certificates, by their configurations or `--set` arguments.
    pub fn all_have_certificates(&self) -> bool {
        let has = |(i, config): (&u16, &Config)| {
            !self.set_value(*i, "tls.dir").unwrap_or_else(|| config.tls.dir.clone()).is_empty()
        };
        !self.configured.is_empty() && self.configured.iter().all(has)
    }

    /// Whether a node also serves connections without encryption.
    pub fn any_accepts_plain(&self) -> bool {
        let accepts = |(i, config): (&u16, &Config)| {
            let in_file = || config.tls.accept_plain.as_ref().map(ToString::to_string);
            let value = self.set_value(*i, "tls.accept_plain").or_else(in_file);
            value.as_deref().and_then(setting::boolean).unwrap_or(false)
        };
        !self.is_encrypted || self.configured.iter().any(accepts)
    }

    /// Returns the value to which `key` was set for node `i`, without quotes.
    fn set_value(&self, i: u16, key: &str) -> Option<String> {
        let settings = self.settings_of(i);
        let mut pairs = settings.iter().filter_map(|setting| setting.split_once('='));
        let (_, value) = pairs.rfind(|(name, _)| name.trim() == key)?;
        Some(setting::unquoted(value).to_owned())
    }

    /// Whether the directory contains a cluster that `holdfast local` created.
    pub fn is_cluster(&self) -> bool {
        (1..=NODES_MAX).any(|i| self.config(i).is_file())
    }

    /// Whether commands may discover the cluster from its directory. That excludes a cluster that
    /// the first release created, where commands without endpoints used the default ports.
    pub fn is_discoverable(&self) -> bool {
        let text = |i| fs::read_to_string(self.config(i)).unwrap_or_default();
        self.numbers().all(|i| text(i).contains(DISCOVERY_MARKER))
    }

    /// Whether the directory of node `i` contains something other than a node.
    pub fn is_taken(&self, i: u16) -> bool {
        let folder = self.folder(i);
        let is_ours = self.config(i).is_file() || folder.join("data").is_dir();
        !is_ours && fs::read_dir(folder).is_ok_and(|mut entries| entries.next().is_some())
    }

    /// Deletes the nodes and nothing else; returns whether the directory is deleted, too.
    pub fn delete(&self) -> io::Result<bool> {
        if (1..=NODES_MAX).any(|i| self.node_certificates(i).is_dir()) {
            self.delete_certificates()?;
        }
        for i in (1..=NODES_MAX).rev().filter(|i| self.config(*i).is_file()) {
            ignore_not_found(fs::remove_dir_all(self.folder(i).join("data")))?;
            for file in self.node_files(i) {
                ignore_not_found(fs::remove_file(file))?;
            }
            // The directory stays if it contains other files.
            let _ = fs::remove_dir(self.folder(i));
        }
        Ok(fs::remove_dir(&self.root).is_ok())
    }

    /// Deletes the certificates of the nodes, the CA and the administrator.
    fn delete_certificates(&self) -> io::Result<()> {
        let nodes = (1..=NODES_MAX).map(|i| (self.node_certificates(i), NODE_CERTIFICATES));
        for (folder, files) in nodes.chain([(self.certificates(), CERTIFICATES)]) {
            files
                .iter()
                .try_for_each(|file| ignore_not_found(fs::remove_file(folder.join(file))))?;
            // The directory stays if it contains other files.
            let _ = fs::remove_dir(folder);
        }
        Ok(())
    }

    /// The numbers of all nodes: those that exist, and the lowest free ones for those to create.
    pub fn numbers(&self) -> impl Iterator<Item = u16> + use<> {
        let mut numbers = Self::existing(&self.root);
        let missing = usize::from(self.nodes).saturating_sub(numbers.len());
        let free: Vec<u16> =
            (1..=NODES_MAX).filter(|i| !numbers.contains(i)).take(missing).collect();
        numbers.extend(free);
        numbers.sort_unstable();
        numbers.into_iter()
    }

    /// Directory of node `i`.
    pub fn folder(&self, i: u16) -> PathBuf {
        self.root.join(format!("n{i}"))
    }

    /// Log file of node `i`.
    pub fn log(&self, i: u16) -> PathBuf {
        self.folder(i).join("log")
    }

    /// Configuration file of node `i`.
    pub fn config(&self, i: u16) -> PathBuf {
        self.folder(i).join("holdfast.toml")
    }

    /// Directory of the certificates, if the cluster is encrypted.
    pub fn certificates(&self) -> PathBuf {
        self.root.join("certs")
    }

    /// Directory of the certificate of node `i`.
    pub fn node_certificates(&self, i: u16) -> PathBuf {
        self.certificates().join(format!("node{i}"))
    }

    /// The files of an administrator of an encrypted cluster.
    pub fn files(&self) -> Files {
        let file = |name| Some(self.certificates().join(name));
        Files {
            ca: file("ca.crt"),
            certificate: file("client.crt"),
            key: file("client.key"),
            revoked: None,
        }
    }

    /// The files of node `i` beside its data. The configuration is the last one, so that an
    /// interrupted deletion can be repeated.
    fn node_files(&self, i: u16) -> [PathBuf; 4] {
        [self.log(i), self.pid_file(i), self.settings_file(i), self.config(i)]
    }

    fn pid_file(&self, i: u16) -> PathBuf {
        self.folder(i).join("pid")
    }

    fn settings_file(&self, i: u16) -> PathBuf {
        self.folder(i).join("settings")
    }

    /// Returns a message for each unreadable settings file or pid file, with the remedy. Such a
    /// node would start without its settings, such as its certificates, or count as stopped while
    /// it runs.
    pub fn damage(&self) -> Vec<String> {
        let of_node = |i| [read_record(&self.settings_file(i)).err(), self.unknown_process(i)];
        Self::existing(&self.root).into_iter().flat_map(of_node).flatten().collect()
    }

    /// The reason why it is unknown whether node `i` runs; `None` if that is known.
    pub fn unknown_process(&self, i: u16) -> Option<String> {
        let path = self.pid_file(i);
        match read_record(&path) {
            // A power failure can leave the pid file empty.
            Ok(record) if record.is_empty() || Recorded::parse(&record).is_some() => None,
            Ok(_) => {
                let path = path.display();
                Some(format!(
                    "{path} is corrupt; stop node {i} if it is running, then delete the file"
                ))
            }
            Err(problem) => Some(problem),
        }
    }

    /// The `--set` arguments of node `i`: the saved ones, overridden by those in `settings`.
    pub fn settings_of(&self, i: u16) -> Vec<String> {
        let kept = fs::read_to_string(self.settings_file(i)).unwrap_or_default();
        let key = |setting: &str| setting.split('=').next().map(|key| key.trim().to_owned());
        let is_new = |line: &&str| self.settings.iter().all(|setting| key(setting) != key(line));
        let kept = kept.lines().filter(|line| !line.trim().is_empty()).filter(is_new);
        kept.map(str::to_owned).chain(self.settings.iter().cloned()).collect()
    }

    /// Saves the `--set` arguments of node `i` for its next start. Call this only when the node
    /// runs with them, so that arguments with which it cannot start are not saved.
    pub fn keep_settings(&self, i: u16) -> io::Result<()> {
        if self.settings.is_empty() {
            return Ok(());
        }
        fs::write(self.settings_file(i), self.settings_of(i).join("\n") + "\n")
    }

    /// Client address of node `i`.
    pub fn client(&self, i: u16) -> String {
        let known = self.configured.get(&i).and_then(|config| config.listen.client.clone());
        known.unwrap_or_else(|| format!("{}:{}", self.address, self.port_base + i))
    }

    /// Peer address of node `i`.
    pub fn peer(&self, i: u16) -> String {
        let known = self.configured.get(&i).and_then(|config| config.listen.peer.clone());
        known.unwrap_or_else(|| format!("{}:{}", self.address, self.port_base + 10 + i))
    }

    /// HTTP address of node `i`.
    pub fn http(&self, i: u16) -> String {
        let known = self.configured.get(&i).and_then(|config| config.listen.http.clone());
        known.unwrap_or_else(|| format!("{}:{}", self.address, self.port_base + 20 + i))
    }

    /// Client addresses of all nodes, comma-separated.
    pub fn endpoints(&self) -> String {
        self.numbers().map(|i| self.client(i)).collect::<Vec<_>>().join(",")
    }

    /// The running process of node `i`, if there is one.
    pub fn process(&self, i: u16) -> Option<Recorded> {
        let text = fs::read_to_string(self.pid_file(i)).ok()?;
        Recorded::parse(&text).filter(|p| p.is_alive())
    }

    /// Writes the pid file of node `i`.
    pub fn record(&self, i: u16, process: Recorded) -> io::Result<()> {
        fs::write(self.pid_file(i), process.to_string())
    }

    /// Deletes the pid file of node `i`.
    pub fn forget(&self, i: u16) {
        // It does not matter if the file is missing.
        let _ = fs::remove_file(self.pid_file(i));
    }

    /// Creates the directory of node `i` and its configuration, unless that exists.
    pub fn prepare(&self, i: u16) -> io::Result<()> {
        let folder = self.folder(i);
        fs::create_dir_all(&folder)?;
        if !self.config(i).exists() {
            fs::write(self.config(i), self.config_text(i)?)?;
        }
        Ok(())
    }

    fn config_text(&self, i: u16) -> io::Result<String> {
        let data = std::path::absolute(self.folder(i).join("data"))?;
        let seeds: Vec<String> = self
            .numbers()
            .filter(|other| *other != i && self.nodes > 1)
            .map(|other| format!("{:?}", self.peer(other)))
            .collect();
        let tls = match self.is_encrypted {
            false => String::new(),
            true => format!(
                "\n# Client certificates are optional so that browsers can open the console.\n\
                 [tls]\ndir = {:?}\nclient_certificates = {CLIENT_CERTIFICATES:?}\n",
                std::path::absolute(self.node_certificates(i))?.display().to_string()
            ),
        };
        Ok(format!(
            "# Node {i} of a local cluster; every key is described in config/reference.toml.\n\
             {DISCOVERY_MARKER}\n\
             [node]\ndata_dir = {:?}\n\n\
             [listen]\nclient = {:?}\npeer = {:?}\nhttp = {:?}\n\n\
             [cluster]\nseeds = [{}]\n{tls}",
            data.display().to_string(),
            self.client(i),
            self.peer(i),
            self.http(i),
            seeds.join(", ")
        ))
    }
}

/// Reads a file of a node; one that does not exist is empty.
fn read_record(path: &Path) -> Result<String, String> {
    match fs::read_to_string(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        read => read.map_err(|error| {
            format!("cannot read {}: {error}; repair or delete it", path.display())
        }),
    }
}

fn ignore_not_found(done: io::Result<()>) -> io::Result<()> {
    match done {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        done => done,
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn a_new_node_continues_the_addresses_of_the_cluster_and_knows_its_nodes() {
        let dir = tempfile::tempdir().unwrap();
        let mut layout = Layout::standard(dir.path(), 3).unwrap();
        layout.address = "127.0.0.2".into();
        layout.port_base = 7600;
        layout.numbers().for_each(|i| layout.prepare(i).unwrap());
        let mut grown = Layout::standard(dir.path(), 5).unwrap();
        grown.read_addresses();
        assert_eq!(grown.client(5), "127.0.0.2:7605");
        grown.prepare(4).unwrap();
        let text = fs::read_to_string(grown.config(4)).unwrap();
        assert!(text.contains("seeds = [\"127.0.0.2:7611\", \"127.0.0.2:7612\""), "{text}");
        assert_eq!(Layout::existing(dir.path()), [1, 2, 3, 4]);
    }

    #[test]
    fn a_deleted_node_is_not_created_again_unless_more_are_asked_for() {
        let dir = tempfile::tempdir().unwrap();
        let mut layout = Layout::standard(dir.path(), 4).unwrap();
        layout.port_base = 7600;
        layout.numbers().for_each(|i| layout.prepare(i).unwrap());
        for i in [1, 3] {
            fs::remove_dir_all(layout.folder(i)).unwrap();
        }
        let numbers = |nodes| {
            let mut layout = Layout::standard(dir.path(), nodes).unwrap();
            layout.read_addresses();
            assert_eq!(layout.client(3), "127.0.0.1:7603");
            layout.numbers().collect::<Vec<_>>()
        };
        assert_eq!(numbers(2), [2, 4]);
        assert_eq!(numbers(3), [1, 2, 4]);
        assert_eq!(numbers(5), [1, 2, 3, 4, 5]);
    }

    #[test]
    fn a_node_that_is_added_is_encrypted_as_the_others_are() {
        let dir = tempfile::tempdir().unwrap();
        for is_encrypted in [false, true] {
            let root = dir.path().join(is_encrypted.to_string());
            let mut layout = Layout::standard(&root, 1).unwrap();
            layout.is_encrypted = is_encrypted;
            layout.prepare(1).unwrap();
            let mut grown = Layout::standard(&root, 2).unwrap();
            grown.read_addresses();
            assert_eq!(grown.is_encrypted, is_encrypted);
            grown.prepare(2).unwrap();
            let text = fs::read_to_string(grown.config(2)).unwrap();
            let folder = format!("dir = {:?}", root.join("certs/node2"));
            assert_eq!(text.contains(&folder), is_encrypted, "{text}");
            assert_eq!(toml::from_str::<Config>(&text).unwrap().tls.dir.is_empty(), !is_encrypted);
        }
    }

    #[test]
    fn a_cluster_is_encrypted_once_all_of_its_nodes_are() {
        let dir = tempfile::tempdir().unwrap();
        let mut layout = Layout::standard(dir.path(), 2).unwrap();
        layout.numbers().for_each(|i| layout.prepare(i).unwrap());
        let mut set = |i, setting: &str| {
            layout.settings = vec![setting.to_owned()];
            layout.keep_settings(i).unwrap();
            let mut read = Layout::standard(dir.path(), 2).unwrap();
            read.read_addresses();
            (read.is_encrypted, read.any_accepts_plain())
        };
        assert_eq!(set(1, "tls.dir=certs/node1"), (false, true));
        assert_eq!(set(2, "tls.dir = \"certs/node2\""), (true, false));
        assert_eq!(set(2, "tls.accept_plain = true"), (true, true));
        assert_eq!(set(2, "tls.accept_plain=false"), (true, false));
        assert_eq!(set(1, "tls.dir="), (false, true));
    }

    #[test]
    fn a_deleted_cluster_leaves_no_certificates_but_those_of_others() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("cluster");
        let layout = Layout::standard(&root, 1).unwrap();
        let make = |layout: &Layout| {
            layout.prepare(1).unwrap();
            fs::create_dir_all(layout.node_certificates(1)).unwrap();
            for file in ["ca.crt", "ca.key", "client.crt", "node1/node.key", "node1/ca.crt"] {
                fs::write(layout.certificates().join(file), "").unwrap();
            }
        };
        make(&layout);
        assert!(layout.delete().unwrap() && !root.exists());
        make(&layout);
        let other = layout.certificates().join("ann");
        fs::create_dir(&other).unwrap();
        assert!(!layout.delete().unwrap() && other.exists());
        assert_eq!(fs::read_dir(layout.certificates()).unwrap().count(), 1);
    }

    #[test]
    fn make_deletes_the_same_files_where_the_program_is_not_built() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::standard(dir.path(), 0).unwrap();
        // Every file of a cluster is in every directory, even in those that belong to others.
        let fill = || {
            let node_files = layout.node_files(1);
            let mut names = [CERTIFICATES, NODE_CERTIFICATES, &["data/file"]].concat();
            names.extend(node_files.iter().map(|file| file.file_name().unwrap().to_str().unwrap()));
            let folders = [1, NODES_MAX].map(|i| [layout.folder(i), layout.node_certificates(i)]);
            let mut files = Vec::new();
            for folder in folders.iter().flatten().chain([&layout.certificates()]) {
                files.extend(names.iter().map(|name| folder.join(name)));
            }
            for file in &files {
                fs::create_dir_all(file.parent().unwrap()).unwrap();
                fs::write(file, "").unwrap();
            }
            files
        };
        let left = |files: Vec<PathBuf>| -> Vec<PathBuf> {
            files.into_iter().filter(|file| file.exists()).collect()
        };
        let files = fill();
        layout.delete().unwrap();
        let left_by_program = left(files);
        let files = fill();
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/src/delete.sh");
        let deleted = Command::new("sh").arg(script).arg(dir.path()).output().unwrap();
        assert!(deleted.status.success(), "{deleted:?}");
        assert_eq!(left(files), left_by_program);
    }

    #[test]
    fn unreadable_settings_and_process_records_are_not_taken_for_none() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::standard(dir.path(), 1).unwrap();
        layout.prepare(1).unwrap();
        let settings: &[u8] = b"tls.dir=certs\n\xff";
        for (file, damaged) in [(layout.settings_file(1), settings), (layout.pid_file(1), b"4711")]
        {
            assert!(layout.damage().is_empty());
            fs::write(&file, damaged).unwrap();
            assert!(layout.damage().concat().contains(file.to_str().unwrap()));
            fs::write(&file, "").unwrap();
        }
    }

    #[test]
    fn what_was_set_stays_until_it_is_set_anew() {
        let dir = tempfile::tempdir().unwrap();
        let mut layout = Layout::standard(dir.path(), 1).unwrap();
        layout.prepare(1).unwrap();
        let mut start = |settings: &[&str]| {
            layout.settings = settings.iter().map(|&setting| setting.to_owned()).collect();
            let used = layout.settings_of(1);
            layout.keep_settings(1).unwrap();
            used
        };
        let first = ["log.level=debug", "raft.heartbeat_ms=50"];
        assert_eq!(start(&first), first);
        assert_eq!(start(&[]), first);
        let last = ["raft.heartbeat_ms=50", "log.level=info"];
        assert_eq!(start(&["log.level=info"]), last);
        assert_eq!(start(&[]), last);
        assert!(layout.delete().unwrap());
    }
}
